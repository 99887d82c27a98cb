use super::*;
use pgherd_config::fixtures::config;

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn parameters_are_adapted_to_the_version() {
    let config = config(&[
        ("wal_keep_segments", "10"),
        ("wal_level", "hot_standby"),
        ("Recovery_Target", "immediate"),
        ("port", "1"),
        ("work_mem", "1kB"),
        ("autovacuum", "perhaps"),
        ("pg_stat_statements.max", "5"),
        ("no_such_thing", "1"),
        ("a_new_thing", "1"),
    ]);
    let mut fitted = effective(&config, 150_018, None);
    fitted.keep_known(&["a_new_thing".to_owned()].into());
    let expected = map(&[
        ("a_new_thing", "1"),
        ("cluster_name", "demo"),
        ("listen_addresses", "127.0.0.1"),
        ("pg_stat_statements.max", "5"),
        ("port", "5432"),
        ("wal_keep_size", "160MB"),
        ("wal_level", "replica"),
        ("work_mem", "64"),
    ]);
    assert_eq!(fitted.parameters, expected);
    let warnings = [
        "Removing bool parameter=autovacuum from the config due to the invalid value=perhaps",
        "Value=1kB of parameter=work_mem is too low, increasing to 64kB",
        "Removing unexpected parameter=no_such_thing value=1 from the config",
    ];
    assert_eq!(fitted.warnings, warnings);
}

#[test]
fn managed_synchronous_standbys_have_priority() {
    let config = config(&[(SYNCHRONOUS, "*")]);
    assert_eq!(effective(&config, 150_000, Some("\"a\"")).parameters[SYNCHRONOUS], "\"a\"");
    assert_eq!(effective(&config, 150_000, None).parameters[SYNCHRONOUS], "*");
}

#[test]
fn a_standby_has_the_minimum_values_of_its_data() {
    let report = ControlReport::parse(
        "max_connections setting: 200\nmax_worker_processes setting: 8\nmax_wal_senders setting: 10\n\
         max_prepared_xacts setting: 0\n",
    );
    let config = config(&[("max_connections", "100"), ("max_worker_processes", "16"), ("max_wal_senders", "10")]);
    let mut wanted = effective(&config, 150_000, None).parameters;
    let pending = raise_for_standby(&mut wanted, &report);
    assert_eq!((wanted["max_connections"].as_str(), wanted["max_worker_processes"].as_str()), ("200", "16"));
    let value = PendingValue { old_value: "200".to_owned(), new_value: "100".to_owned() };
    assert_eq!(pending, [("max_connections".to_owned(), value)].into());
}

#[test]
fn the_command_line_has_a_fixed_order() {
    let config = config(&[("max_connections", "100"), ("wal_log_hints", "on"), ("work_mem", "4MB")]);
    let wanted = effective(&config, 150_000, None).parameters;
    let args = command_line(&config, Path::new("/etc/pg/postgresql.conf"), &wanted);
    let expected = [
        "-D",
        "/data",
        "--config-file=/etc/pg/postgresql.conf",
        "--listen_addresses=127.0.0.1",
        "--port=5432",
        "--cluster_name=demo",
        "--max_connections=100",
        "--wal_log_hints=on",
    ];
    assert_eq!(args, expected);
}

#[test]
fn the_standby_slots_follow_from_the_standby_names() {
    const NAME: &str = "synchronized_standby_slots";
    for (is_managed, version, names, expected) in [
        (true, 170_000, Some("\"postgres-1\""), Some("postgres_1")),
        (true, 180_000, Some("2 (\"postgres-2\",\"Postgres.1\")"), Some("postgres_2,postgres_1")),
        (true, 170_000, Some("ANY 1 (\"postgres-1\",\"postgres-2\")"), Some("postgres_1,postgres_2")),
        (true, 170_000, Some(PLACEHOLDER), Some(PLACEHOLDER)),
        (true, 170_000, Some(""), None),
        (true, 170_000, None, None),
        (false, 170_000, Some("a"), Some("mine")),
    ] {
        let config = PostgresConfig { manages_standby_slots: is_managed, ..config(&[(NAME, "mine")]) };
        assert_eq!(effective(&config, version, names).parameters.get(NAME).map(String::as_str), expected, "{names:?}");
    }
    let old = effective(&PostgresConfig { manages_standby_slots: true, ..config(&[]) }, 160_000, Some("a"));
    assert!(!old.parameters.contains_key(NAME) && old.warnings.is_empty(), "{old:?}");
}
