use super::*;
use crate::recommended::weaknesses;
use crate::{Dynamic, LocalConfig, PostgresConfig};

/// The variables without which no member starts.
const REQUIRED: [(&str, &str); 4] = [
    ("SCOPE", "demo"),
    ("PGPASSWORD_SUPERUSER", "s1"),
    ("PGPASSWORD_STANDBY", "s2"),
    ("ETCD3_HOSTS", "'e1:2379','e2:2379'"),
];

fn translated(variables: &[(&str, &str)]) -> SpiloConfig {
    let environment = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let host = Host { name: "demo-0".to_owned(), address: "10.0.0.7".to_owned() };
    translate(&environment, &ContainerFacts { host, memory: Some(6000), user: Some("postgres".to_owned()) })
}

/// The configuration with these variables in addition to the required ones.
fn with(variables: &[(&str, &str)]) -> SpiloConfig {
    translated(&[&REQUIRED[..], variables].concat())
}

/// The setting with these keys; null if there is none.
fn setting(config: &SpiloConfig, path: &str) -> Value {
    let document = Value::Object(config.document.clone());
    document.pointer(&format!("/{}", path.replace('.', "/"))).cloned().unwrap_or_default()
}

#[test]
fn a_member_can_run_with_the_required_variables() {
    let config = with(&[]);
    assert_eq!((&config.problems, &config.ignored), (&vec![], &vec![]));
    let (local, findings) = LocalConfig::from_document(config.document.clone()).unwrap();
    assert_eq!(findings, []);
    assert!(local.log.is_json && local.log.is_on_stdout && !local.restapi.is_open());
    let dynamic = &local.bootstrap.as_ref().unwrap().dcs;
    let (postgres, findings) = PostgresConfig::build(&local, dynamic).unwrap();
    assert_eq!(findings, []);
    assert_eq!(weaknesses(&local, &postgres, &Dynamic::from_document(dynamic).0), []);
    assert_eq!(postgres.parameters["max_connections"], "200");
    assert_eq!(postgres.parameters["ssl_key_file"], "/run/certs/server.key");
    assert!(config.self_signed.is_some());
}

#[test]
fn variables_set_what_they_set_in_spilo() {
    let replication = json!({"username": "rep", "password": "s2"});
    let initdb = json!(["data-checksums", {"encoding": "UTF8"}, {"locale": "de_DE.UTF-8"}]);
    let kubernetes = json!({
        "namespace": "default", "labels": {"application": "spilo"}, "scope_label": "version",
        "role_label": "spilo-role", "leader_label_value": "master", "standby_leader_label_value": "master",
        "bypass_api_service": true, "use_endpoints": true, "pod_ip": "10.0.0.7",
        "ports": [{"name": "postgresql", "port": 5432}],
    });
    let upstream =
        json!({"host": "h", "port": 5432, "create_replica_methods": ["basebackup"], "primary_slot_name": "s"});
    for (variables, path, expected) in [
        ("", "scope", json!("demo")),
        ("", "name", json!("demo-0")),
        ("PATRONI_NAME=n1", "name", json!("n1")),
        ("", "postgresql.data_dir", json!("/home/postgres/pgdata/pgroot/data")),
        ("PGROOT=/pg", "postgresql.data_dir", json!("/pg/data")),
        ("PGROOT=/pg PGDATA=/d", "postgresql.data_dir", json!("/d")),
        ("RW_DIR=/rw/", "postgresql.pgpass", json!("/rw/pgherd/pgpass")),
        ("POD_IP=fd00::7 PGPORT=5433", "postgresql.connect_address", json!("[fd00::7]:5433")),
        ("RESTAPI_CONNECT_ADDRESS=x APIPORT=1", "restapi.connect_address", json!("x:1")),
        ("RESTAPI_CONNECT_ADDRESS=db1.example:8008", "restapi.connect_address", json!("db1.example:8008")),
        ("PG_CONNECT_ADDRESS=db1.example:5433", "postgresql.connect_address", json!("db1.example:5433")),
        ("PGUSER_STANDBY=rep", "postgresql.authentication.replication", replication),
        ("", "postgresql.parameters.shared_buffers", json!("1500MB")),
        ("IN_POD", "postgresql.parameters.shared_buffers", json!("1200MB")),
        ("", "postgresql.parameters.archive_command", json!("/bin/true")),
        ("INITDB_LOCALE=de_DE", "bootstrap.initdb", initdb),
        ("", "postgresql.pg_hba.7", json!("hostssl all all all md5")),
        ("ALLOW_NOSSL=1", "postgresql.pg_hba.7", json!("host all all all md5")),
        ("SSL_CA_FILE=/tls/ca", "postgresql.parameters.ssl_ca_file", json!("/tls/ca")),
        ("SSL_RESTAPI_CERTIFICATE_FILE=/tls/c", "restapi.certfile", json!("/tls/c")),
        ("PATRONI_RESTAPI_USERNAME=u PATRONI_RESTAPI_PASSWORD=p", "restapi.allowlist_include_members", json!(null)),
        ("NAMESPACE=prod", "namespace", json!("prod")),
        ("NAMESPACE=default", "namespace", json!(null)),
        ("", "etcd3", json!({"hosts": ["e1:2379", "e2:2379"]})),
        ("CONSUL_HOST=c:8500", "consul", json!({"host": "c:8500"})),
        ("CONSUL_HOST=c:8500", "etcd3", json!(null)),
        ("CONSUL_PORT=tcp://10.1.2.3:8500", "consul", json!(null)),
        ("ZOOKEEPER_HOSTS=z1:2181,z2:2181", "zookeeper.hosts", json!(["z1:2181", "z2:2181"])),
        ("IN_POD", "etcd3", json!(null)),
        ("IN_POD", "kubernetes", kubernetes),
        ("", "bootstrap.dcs.ttl", json!(10)),
        ("IN_POD", "bootstrap.dcs.ttl", json!(15)),
        ("CONSUL_HOST=c:8500", "bootstrap.dcs.ttl", json!(20)),
        (r#"IN_POD KUBERNETES_LABELS={"app":"x"}"#, "kubernetes.labels", json!({"app": "x"})),
        ("IN_POD KUBERNETES_USE_CONFIGMAPS=true", "kubernetes.use_endpoints", json!(null)),
        ("IN_POD POD_NAMESPACE=pg", "kubernetes.namespace", json!("pg")),
        ("STANDBY_HOST=h STANDBY_PRIMARY_SLOT_NAME=s", "bootstrap.dcs.standby_cluster", upstream),
        ("CLONE_METHOD=CLONE_WITH_WALE", "bootstrap", json!(null)),
    ] {
        let variables = variables.replace("IN_POD", "KUBERNETES_SERVICE_HOST=k DCS_ENABLE_KUBERNETES_API=1");
        let pairs: Vec<_> = variables.split(' ').filter_map(|variable| variable.split_once('=')).collect();
        let config = with(&pairs);
        assert_eq!(setting(&config, path), expected, "{path} with {variables}");
        assert_eq!(config.problems, [""; 0], "{variables}");
    }
}

#[test]
fn the_operators_document_is_merged_as_in_spilo() {
    let document = "
postgresql:
  bin_dir: /usr/lib/postgresql/16/bin
  parameters: {shared_buffers: 32MB, work_mem: 8MB}
  pg_hba: [local all all trust, hostssl all all 10.0.0.0/8 md5]
  listen: null
bootstrap:
  initdb: [{auth-host: md5}]
  dcs: {ttl: 40, slots: {copy: null}}
";
    let config =
        with(&[("SPILO_CONFIGURATION", document), ("PGVERSION", "17"), ("PATRONI_CONFIGURATION", "scope: no")]);
    for (path, expected) in [
        ("scope", json!("demo")),
        ("postgresql.bin_dir", json!(null)),
        ("postgresql.listen", json!("*:5432")),
        ("postgresql.parameters.shared_buffers", json!("32MB")),
        ("postgresql.parameters.ssl", json!("on")),
        ("bootstrap.initdb", json!([{"auth-host": "md5"}])),
        ("bootstrap.dcs.ttl", json!(40)),
        ("bootstrap.dcs.loop_wait", json!(2)),
        ("bootstrap.dcs.slots", json!({"copy": null})),
        (
            "postgresql.pg_hba",
            json!([
                "local replication \"postgres\" peer",
                "local replication all md5",
                "hostssl replication all all md5",
                "local all all trust",
                "hostssl all all 10.0.0.0/8 md5"
            ]),
        ),
    ] {
        assert_eq!(setting(&config, path), expected, "{path}");
    }
    assert_eq!(config.version.as_deref(), Some("16"));
    let old = with(&[("SPILO_CONFIGURATION", "bootstrap: {pg_hba: [host replication all all md5]}")]);
    assert_eq!(setting(&old, "postgresql.pg_hba"), json!(["host replication all all md5"]));
}

#[test]
fn missing_and_contradictory_variables_are_problems() {
    let problems = translated(&[]).problems;
    for (problem, start) in problems.iter().zip(["SCOPE", "no DCS", "PGPASSWORD_SUPERUSER", "PGPASSWORD_STANDBY"]) {
        assert!(problem.starts_with(start), "{problem}");
    }
    assert_eq!(problems.len(), 4);
    for (name, value, message) in [
        ("PGPORT", "0", "PGPORT is not a port"),
        ("SSL_CERTIFICATE", "text", "SSL_PRIVATE_KEY"),
        ("SPILO_CONFIGURATION", "a: [", "not valid YAML"),
        ("SPILO_CONFIGURATION", "text", "not a mapping"),
        ("WAL_S3_BUCKET", "b", "engine: none"),
        ("WALG_S3_PREFIX", "s3://b", "engine: none"),
    ] {
        let problems = with(&[(name, value)]).problems;
        assert!(problems.len() == 1 && problems[0].contains(message), "{name}: {problems:?}");
    }
    for backup in ["{engine: none}", "{engine: pgbackrest, repository: /backups}"] {
        let document = format!("backup: {backup}");
        assert_eq!(with(&[("WAL_S3_BUCKET", "b"), ("SPILO_CONFIGURATION", document.as_str())]).problems, [""; 0]);
    }
}

#[test]
fn variables_without_effect_are_listed_with_the_next_step() {
    let variables =
        ["BACKUP_SCHEDULE", "CLONE_SCOPE", "LOG_S3_BUCKET", "PGPASSWORD_ADMIN", "STANDBY_METHOD", "USE_WALG_BACKUP"];
    let config = with(&variables.map(|name| (name, "secret")));
    let names: Vec<&str> = config.ignored.iter().filter_map(|line| Some(line.split_once(": ")?.0)).collect();
    assert_eq!(names, variables);
    assert!(!config.describe().contains("secret\n"), "{}", config.describe());
    assert!(with(&[("STANDBY_HOST", "h"), ("HUMAN_ROLE", ""), ("OTHER", "x")]).ignored.is_empty());
}

#[test]
fn the_description_has_comments_but_no_secrets() {
    let document = "backup: {engine: pgbackrest, repository: {type: azure, key: hidden1}}\n\
                    bootstrap: {users: {boss: {password: hidden2}}}";
    let key = "-----BEGIN PRIVATE KEY-----\nhidden3";
    let tls = [("SSL_CERTIFICATE", "cert"), ("SSL_PRIVATE_KEY", key)];
    let config = with(&[("SPILO_CONFIGURATION", document), ("DEBUG", "1"), tls[0], tls[1]]);
    assert_eq!(config.files["/run/certs/server.key"].reveal(), key);
    assert_eq!(config.self_signed, None);
    let text = config.describe();
    assert!(["hidden", "s1", "s2"].iter().all(|secret| !text.contains(secret)), "{text}");
    assert!(text.starts_with("# Variables without effect, and what to do instead:\n#   DEBUG: set "), "{text}");
    assert!(
        text.contains("  # Only members may send commands. ") && text.contains("    # Without fast failover, "),
        "{text}"
    );
    let mut expected = Value::Object(config.document);
    for path in
        ["/postgresql/authentication/superuser", "/postgresql/authentication/replication", "/bootstrap/users/boss"]
    {
        expected.pointer_mut(path).unwrap()["password"] = json!("***");
    }
    expected["backup"]["repository"]["key"] = json!("***");
    assert_eq!(yaml::read(&text).unwrap(), expected);
}
