use super::*;
use pgherd_cluster::builder::ClusterBuilder;

fn pooler(text: &str) -> Pooler {
    Pooler::parse(text).unwrap()
}

#[test]
fn addresses() {
    let parts = |text: &str| {
        let Pooler { user, host, port, databases, .. } = pooler(text);
        (user.unwrap_or_default(), host, port, databases.join(","))
    };
    let expected =
        |user: &str, host: &str, port, database: &str| (user.to_owned(), host.to_owned(), port, database.to_owned());
    assert_eq!(parts("db1"), expected("", "db1", 6432, ""));
    assert_eq!(parts("postgres://ann@db1:7000/app"), expected("ann", "db1", 7000, "app"));
    assert_eq!(parts("[::1]:7000"), expected("", "::1", 7000, ""));
    for text in ["", "db1:x", "db1,db2", "ann@"] {
        assert!(Pooler::parse(text).is_err(), "{text}");
    }
    let error = Pooler::parse("postgres://ann:SECRET@db1/app").unwrap_err();
    assert!(error.why.contains("password") && !format!("{error:?}").contains("SECRET"), "{error:?}");
}

/// The answer to `SHOW DATABASES`, with the console and these databases: name, host, port, and whether it is paused.
fn shown(found: &[(&str, Option<&str>, u16, bool)]) -> Vec<SqlOutput> {
    let columns = ["name", "host", "port", "database", "force_user", "paused"].map(str::to_owned).to_vec();
    let text = |text: &str| Value::Text(text.to_owned());
    let row = |&(name, host, port, is_paused): &(&str, Option<&str>, u16, bool)| {
        let (host, port) = (host.map_or(Value::Null, text), Value::Int(port.to_string()));
        vec![text(name), host, port, text(name), Value::Null, Value::Int(u8::from(is_paused).to_string())]
    };
    let console = ("pgbouncer", None, 6432, false);
    vec![SqlOutput::Rows { columns, rows: [console].iter().chain(found).map(row).collect() }]
}

#[test]
fn logins_to_the_server_are_recognized() {
    let columns = ["database", "user", "sv_login"].map(str::to_owned).to_vec();
    let row = |database: &str, user: &str, logins: &str| {
        vec![Value::Text(database.to_owned()), Value::Text(user.to_owned()), Value::Int(logins.to_owned())]
    };
    let rows = vec![row("app", "ann", "0"), row("app", "bob", "1"), row("crm", "ann", "0")];
    let answers = [SqlOutput::Rows { columns, rows }];
    assert!(has_login(&answers, "app") && !has_login(&answers, "crm"));
}

#[test]
fn only_a_pooler_that_follows_the_leader_is_paused() {
    let view =
        ClusterBuilder::new(&["pg1", "pg2"]).member_field("pg2", "conn_url", "postgres://db2:5432/postgres".into());
    let view = view.build();
    let routes = |text: &str, found_databases: &[(&str, Option<&str>, u16, bool)]| {
        check(&pooler(text), &databases(&shown(found_databases)), &view)
    };
    let route = |host: &str, database: &str| Route { host: host.to_owned(), port: 5000, database: database.to_owned() };
    let found = [("app", Some("127.0.0.1"), 5000, false), ("crm", Some("lb"), 5000, false)];
    assert_eq!(routes("bouncer", &found).unwrap(), [route("bouncer", "app"), route("lb", "crm")]);

    let refused = |text: &str, found_databases: &[(&str, Option<&str>, u16, bool)]| {
        routes(text, found_databases).unwrap_err().message
    };
    assert!(refused("bouncer", &[("app", Some("lb"), 5000, true)]).contains("app is paused already"));
    assert!(refused("bouncer", &[("app", Some("db2"), 5432, false)]).contains("app leads to pg2"));
    assert!(refused("bouncer", &[("app", Some("db1,db2"), 5432, false)]).contains("app leads to pg2"));
    assert!(refused("db2", &[("app", None, 5432, false)]).contains("app leads to pg2"), "through the Unix socket");
    assert!(refused("bouncer", &[]).contains("no databases yet"));
    assert!(routes("bouncer/app", &[]).unwrap().is_empty(), "PgBouncer adds it at the first use");
}
