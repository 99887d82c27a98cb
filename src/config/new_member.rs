//! The configuration of a member of a new cluster, in which all connections use TLS, and everything needs a password
//! or a certificate. `pgherd init` writes it, and `deploy/tls.yml` shows it with comments.

use serde_json::{Map, Value, json};

use super::address::join_host_port;
use super::generate::{dynamic_settings, map_at, wait_for_a_standby};
use super::parameters::controlled;
use super::{BackupPolicy, merge};

/// The settings of `pgherd etcd`, beside the configuration of the member. No cluster may have this name.
pub const ETCD_SETTINGS: &str = "etcd.yml";

/// The configuration of `pgherdctl` on a host that has only an etcd server. No cluster may have this name either.
pub const ARBITER_SETTINGS: &str = "witness.yml";

/// How the configuration of a member begins that `pgherd init` or `pgherd join` has written. The packages install
/// another one beside it.
pub const HEADING: &str = "# This member of the cluster";

/// The files with the passwords, below the directory `secrets`.
pub const PASSWORDS: [&str; 4] = ["superuser", "replication", "rewind", "restapi"];

/// What [`is_name`] accepts, as advice.
pub const NAME_RULE: &str = "use up to 63 letters, digits, `.`, `-` and `_`, and begin with a letter or digit";

/// The names of clusters and members become file names, names of services and of replication slots.
pub fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
        && name.len() <= 63
}

/// What differs between the members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostSettings {
    /// The member's name.
    pub name: String,
    /// Where the member runs.
    pub site: Option<String>,
    /// The address that the other hosts reach.
    pub address: String,
    /// The address to listen on, such as `0.0.0.0`.
    pub listen: String,
    /// The port of PostgreSQL.
    pub port: u16,
    /// The port of the REST API.
    pub api_port: u16,
    /// PostgreSQL's data directory.
    pub data_dir: String,
    /// The directory of PostgreSQL's programs; `None`: the agent finds them.
    pub bin_dir: Option<String>,
    /// The directory of PostgreSQL's sockets; `None`: that of its programs.
    pub socket_dir: Option<String>,
    /// The file into which the agent writes passwords for PostgreSQL's programs; `None`: one in its home directory.
    pub pgpass: Option<String>,
}

impl HostSettings {
    /// The settings of this host, as a patch for the configuration of another member: `null` removes a setting.
    pub fn settings(&self) -> Map<String, Value> {
        let address = |port| join_host_port(&self.address, port);
        let listen = |port| join_host_port(&self.listen, port);
        object(json!({
            "name": self.name,
            "site": self.site,
            "restapi": {"listen": listen(self.api_port), "connect_address": address(self.api_port)},
            "postgresql": {
                "listen": listen(self.port),
                "connect_address": address(self.port),
                "data_dir": self.data_dir,
                "bin_dir": self.bin_dir,
                "pgpass": self.pgpass,
                "proxy_address": null,
                "parameters": {"unix_socket_directories": self.socket_dir},
            },
            "tags": null,
        }))
    }
}

/// The configuration of the first member of a cluster.
///
/// `tls` is the directory with `ca.pem`, `node.pem` and `node.key`, `secrets` that with the [`PASSWORDS`]. `etcd` is
/// how the members find etcd: `hosts` or `hosts_file`.
pub fn new_member(
    scope: &str,
    host: &HostSettings,
    tls: &str,
    secrets: &str,
    etcd: (&str, Value),
) -> Map<String, Value> {
    let file = |name: &str| format!("{tls}/{name}");
    let password = |name: &str| format!("{secrets}/{name}");
    let user = |name: &str, password_of: &str| {
        json!({
            "username": name,
            "password_file": password(password_of),
            "sslmode": "verify-ca",
            "sslrootcert": file("ca.pem"),
        })
    };
    let mut dynamic = dynamic_settings(&object(json!({"etcd3": {}})));
    let rules = [
        "local all postgres peer",
        "local all all scram-sha-256",
        "hostssl all all all scram-sha-256",
        "hostssl replication replicator all scram-sha-256",
    ];
    dynamic.insert("postgresql".to_owned(), json!({"use_pg_rewind": true, "pg_hba": rules}));
    let mut document = object(json!({
        "scope": scope,
        "restapi": {
            "certfile": file("node.pem"),
            "keyfile": file("node.key"),
            "authentication": {"username": "operator", "password_file": password("restapi")},
        },
        "ctl": {"cacert": file("ca.pem")},
        "etcd3": etcd_section(tls, etcd),
        "bootstrap": {
            "dcs": dynamic,
            "initdb": ["data-checksums", {"encoding": "UTF8"}, {"locale": "C.UTF-8"}],
        },
        "postgresql": {
            "remove_data_directory_on_rewind_failure": true,
            "authentication": {
                "superuser": user("postgres", "superuser"),
                "replication": user("replicator", "replication"),
                "rewind": user("rewind_user", "rewind"),
            },
            "parameters": {
                "ssl": "on",
                "ssl_cert_file": file("node.pem"),
                "ssl_key_file": file("node.key"),
                "password_encryption": "scram-sha-256",
            },
        },
    }));
    wait_for_a_standby(&mut document);
    merge::patch(&mut document, &host.settings());
    document
}

/// The section `etcd3` for servers that accept the certificate in the directory `tls`.
pub fn etcd_section(tls: &str, (setting, servers): (&str, Value)) -> Value {
    let file = |name: &str| format!("{tls}/{name}");
    json!({setting: servers, "protocol": "https", "cacert": file("ca.pem"), "cert": file("node.pem"), "key": file("node.key")})
}

/// The roles that the agents use in a server that existed before, by their passwords. Its own roles stay as they are.
pub const OWN_ROLES: [(&str, &str); 3] =
    [("superuser", "pgherd"), ("replication", "pgherd_replicator"), ("rewind", "pgherd_rewind")];

/// What a server has that existed before its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inheritance {
    /// The lines of `pg_hba.conf`.
    pub access_rules: Vec<String>,
    /// The lines of `pg_ident.conf`.
    pub user_maps: Vec<String>,
    /// The parameters that differ from their defaults, with their values.
    pub parameters: Vec<(String, String)>,
    /// The names of the replication slots.
    pub slots: Vec<String>,
}

/// Lets the agents log in with [`OWN_ROLES`].
pub fn use_own_roles(document: &mut Map<String, Value>) {
    for (password, role) in OWN_ROLES {
        map_at(document, &["postgresql", "authentication", password]).insert("username".to_owned(), role.into());
    }
}

/// Lets the cluster continue such a server: its users log in as before, its limits and its slots stay.
pub fn inherit(document: &mut Map<String, Value>, old: &Inheritance) {
    use_own_roles(document);
    let roles = OWN_ROLES.map(|(_, role)| role);
    let ours = ["all", "replication"].into_iter().flat_map(|database| {
        let roles = if database == "all" { roles.join(",") } else { roles[1].to_owned() };
        [format!("local {database} {roles} scram-sha-256"), format!("hostssl {database} {roles} all scram-sha-256")]
    });
    let section = map_at(document, &["bootstrap", "dcs", "postgresql"]);
    section.insert("pg_hba".to_owned(), ours.chain(old.access_rules.iter().cloned()).collect());
    if !old.user_maps.is_empty() {
        section.insert("pg_ident".to_owned(), old.user_maps.clone().into());
    }
    let dynamic = map_at(document, &["bootstrap", "dcs"]);
    for (name, value) in &old.parameters {
        // pg_rewind needs the hints.
        if name != "wal_log_hints" && controlled(name).is_some_and(|it| it.accept(&value.as_str().into()).is_some()) {
            map_at(dynamic, &["postgresql", "parameters"]).insert(name.clone(), value.as_str().into());
        }
    }
    if !old.slots.is_empty() {
        dynamic.insert("ignore_slots".to_owned(), old.slots.iter().map(|name| json!({"name": name})).collect());
    }
}

/// Replaces the cluster's own etcd by the DCS of these settings, with the timing that suits it.
pub fn replace_dcs(document: &mut Map<String, Value>, settings: Map<String, Value>) {
    document.shift_remove("etcd3");
    map_at(document, &["bootstrap", "dcs"]).extend(dynamic_settings(&settings));
    document.extend(settings);
}

/// Adds this section `backup`, with the usual schedule and a test each month. The archive lacks at most the last
/// minute.
pub fn add_backups(document: &mut Map<String, Value>, section: Value) {
    map_at(document, &["bootstrap", "dcs", "postgresql", "parameters"]).insert("archive_timeout".to_owned(), 60.into());
    document.insert("backup".to_owned(), section);
    let usual = BackupPolicy::default().schedule.into_iter().map(|line| (line.cron, line.kind.as_str()));
    let lines = usual.chain([("H 4 1 * *".to_owned(), "test")]).map(|(cron, kind)| json!({"cron": cron, "type": kind}));
    map_at(document, &["bootstrap", "dcs", "backup"]).insert("schedule".to_owned(), lines.collect());
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => Map::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recommended::weaknesses;
    use crate::{Dynamic, LocalConfig, PostgresConfig, yaml};

    fn host(address: &str) -> HostSettings {
        HostSettings {
            site: None,
            name: "node1".to_owned(),
            address: address.to_owned(),
            listen: if address.contains(':') { "::" } else { "0.0.0.0" }.to_owned(),
            port: 5432,
            api_port: 8008,
            data_dir: "/var/lib/postgresql/main".to_owned(),
            bin_dir: None,
            socket_dir: None,
            pgpass: None,
        }
    }

    #[test]
    fn the_packaged_example_has_the_same_settings() {
        let example = yaml::read(include_str!("../../deploy/tls.yml")).unwrap();
        let etcd = ("hosts", json!(["10.0.0.11:2379", "10.0.0.12:2379", "10.0.0.13:2379"]));
        let ours = new_member("main", &host("10.0.0.1"), "/etc/pgherd/tls", "secrets", etcd);
        assert_eq!(Value::Object(ours), example);
    }

    #[test]
    fn it_is_valid_and_has_no_weakness() {
        for address in ["10.0.0.1", "fd00::1"] {
            let etcd = ("hosts", json!(["10.0.0.11:2379"]));
            let mut document = new_member("main", &host(address), "/tls", "/secrets", etcd);
            for name in ["superuser", "replication", "rewind"] {
                let user = &mut document["postgresql"]["authentication"][name];
                user["password"] = user.as_object_mut().unwrap().remove("password_file").unwrap();
            }
            let api = &mut document["restapi"]["authentication"];
            api["password"] = api.as_object_mut().unwrap().remove("password_file").unwrap();
            let (local, findings) = LocalConfig::from_document(document).unwrap();
            assert_eq!(findings, []);
            let dynamic = &local.bootstrap.as_ref().unwrap().dcs;
            let (postgres, findings) = PostgresConfig::build(&local, dynamic).unwrap();
            assert_eq!(findings, []);
            let settings = Dynamic::from_document(dynamic).0;
            assert_eq!(weaknesses(&local, &postgres, &settings), [], "{address}");
        }
    }

    #[test]
    fn another_dcs_has_its_own_timing_and_backups_are_tested() {
        let mut document = new_member("main", &host("10.0.0.1"), "/tls", "secrets", ("hosts", json!(["a:1"])));
        replace_dcs(&mut document, object(json!({"consul": {"host": "a:8500"}})));
        add_backups(&mut document, json!({"engine": "pgbackrest", "repository": "/backups"}));
        assert!(document.contains_key("consul") && !document.contains_key("etcd3"));
        let (settings, findings) = Dynamic::from_document(document["bootstrap"]["dcs"].as_object().unwrap());
        assert_eq!((settings.ttl.as_secs(), findings), (20, Vec::new()));
        assert_eq!((settings.backup.schedule, settings.backup.tests.len()), (BackupPolicy::default().schedule, 1));
    }

    #[test]
    fn an_existing_server_keeps_its_rules_limits_and_slots() {
        let mut document = new_member("main", &host("10.0.0.1"), "/tls", "secrets", ("hosts", json!(["a:1"])));
        let parameters =
            [("max_connections", "300"), ("wal_level", "minimal"), ("wal_log_hints", "off"), ("work_mem", "1MB")];
        let old = Inheritance {
            access_rules: vec!["host all all all reject".to_owned()],
            parameters: parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            slots: vec!["feed".to_owned()],
            ..Inheritance::default()
        };
        inherit(&mut document, &old);
        let rules = document["bootstrap"]["dcs"]["postgresql"]["pg_hba"].as_array().unwrap();
        let (theirs, ours) = rules.split_last().unwrap();
        assert!(theirs == "host all all all reject" && ours.iter().all(|it| it.to_string().contains(" pgherd")));
        assert_eq!(document["postgresql"]["authentication"]["superuser"]["username"], "pgherd");
        assert_eq!(document["bootstrap"]["dcs"]["postgresql"]["parameters"], json!({"max_connections": "300"}));
        assert_eq!(document["bootstrap"]["dcs"]["ignore_slots"], json!([{"name": "feed"}]));
    }

    #[test]
    fn a_host_replaces_only_its_own_settings() {
        let first = HostSettings { socket_dir: Some("/home/me/1".to_owned()), ..host("127.0.0.1") };
        let mut document = new_member("main", &first, "/tls", "secrets", ("hosts", json!(["a:1"])));
        document.insert("tags".to_owned(), json!({"nofailover": true}));
        merge::patch(&mut document, &HostSettings { name: "node2".to_owned(), ..host("fd00::2") }.settings());
        assert_eq!(document["restapi"]["listen"], "[::]:8008");
        assert_eq!(document["postgresql"]["connect_address"], "[fd00::2]:5432");
        assert_eq!(document["restapi"]["certfile"], "/tls/node.pem");
        assert!(document.get("tags").is_none());
        assert!(document["postgresql"]["parameters"].get("unix_socket_directories").is_none());
    }
}
