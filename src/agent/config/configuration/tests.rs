//! Reads, changes and breaks configuration files, and reads them again.

use super::*;
use pgherd_config::DcsConfig;

const NODE: &str = "
scope: demo
name: n1
restapi: {listen: 127.0.0.1:8008}
etcd3: {host: 127.0.0.1:2379}
tags: {nosync: true}
postgresql:
  listen: 127.0.0.1:5432
  data_dir: /nowhere/data
  authentication: {superuser: {username: s}, replication: {username: r}}
";

impl ConfigFiles {
    /// As in the loop: combines the settings, and then reads the certificates.
    fn effective(&self, dynamic: &Map<String, Value>, before: &Dynamic) -> EffectiveConfig {
        let configured = self.combine(dynamic, before);
        self.update_file_status();
        configured
    }
}

fn written(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.yml");
    fs::write(&path, text).unwrap();
    (dir, path)
}

fn read(path: &Path) -> ConfigFiles {
    ConfigFiles::read(Some(path), BTreeMap::new(), SecretScope::Agent).unwrap()
}

#[test]
fn a_data_directory_that_others_can_replace_is_reported() {
    let (dir, path) = written(NODE);
    fs::write(&path, NODE.replace("/nowhere", &dir.path().display().to_string())).unwrap();
    for (mode, is_reported) in [(0o755, false), (0o1777, false), (0o777, true)] {
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        let findings = merge(Some(&path), &BTreeMap::new()).unwrap().findings;
        let found = findings.iter().any(|finding| format!("{finding:?}").contains("may rename what is in it"));
        assert_eq!(found, is_reported, "{mode:o}");
    }
}

#[test]
fn an_invalid_file_changes_nothing() {
    let (_dir, path) = written(NODE);
    let files = read(&path);
    let before = files.local();
    let settings = Dynamic::default();
    let node_before = files.effective(&Map::new(), &settings).node;
    let broken = [
        (NODE.replace("scope: demo", "scope: [demo"), "node.yml: line "),
        (NODE.replace("name: n1", ""), "name is not defined"),
        (NODE.replace("listen: 127.0.0.1:5432", "listen: 127.0.0.1:many"), "postgresql.listen: '127.0.0.1:many'"),
        (NODE.replace("127.0.0.1:5432", "127.0.0.1:5433\n  connect_address: a:b"), "node.yml line 9)"),
        (
            NODE.replace("8008}", "8008, authentication: {username: u}}"),
            "restapi.authentication: needs both username and password",
        ),
        ("- scope".to_owned(), "does not contain a dict"),
        (String::new(), "does not contain a dict"),
    ];
    for (text, expected) in broken {
        fs::write(&path, text.replace("nosync: true", "nosync: false")).unwrap();
        let error = files.reload(ReloadScope::All).unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert_eq!(*files.local(), *before, "{text}");
        assert_eq!(files.effective(&Map::new(), &settings).node, node_before);
    }
    fs::remove_file(&path).unwrap();
    assert!(files.reload(ReloadScope::All).unwrap_err().contains("node.yml"));
    fs::write(&path, NODE.replace("nosync: true", "nosync: false")).unwrap();
    assert_eq!(files.reload(ReloadScope::All), Ok(true));
    assert_eq!(files.reload(ReloadScope::All), Ok(false));
    assert_ne!(files.local().tags, before.tags);
}

#[test]
fn an_invalid_dynamic_document_keeps_the_published_addresses() {
    let (_dir, path) = written(NODE);
    let files = read(&path);
    let good = files.effective(&Map::new(), &Dynamic::default());
    let Value::Object(bad) = serde_json::json!({"postgresql": {"parameters": [1]}}) else { panic!("a map") };
    let configured = files.effective(&bad, &Dynamic::default());
    assert!(configured.postgres.is_none() && !configured.warnings.is_empty());
    assert_eq!(configured.node.conn_url, good.node.conn_url);
    assert!(!good.node.conn_url.is_empty());
}

#[test]
fn settings_that_need_a_restart_keep_their_value() {
    let (_dir, path) = written(NODE);
    let files = read(&path);
    let changed = NODE.replace("demo", "other").replace("n1", "n2").replace("/nowhere/data", "/elsewhere");
    fs::write(&path, changed.replace("nosync: true", "nosync: false").replace("etcd3: {host", "consul: {host"))
        .unwrap();
    assert_eq!(files.reload(ReloadScope::All), Ok(true));
    let local = files.local();
    assert_eq!((local.scope.as_str(), local.name.as_str()), ("demo", "n1"));
    let DcsConfig::Etcd3(etcd) = &local.dcs else { panic!("etcd3") };
    assert_eq!(etcd.hosts, ["127.0.0.1:2379"]);
    let configured = files.effective(&Map::new(), &Dynamic::default());
    assert_eq!(configured.postgres.unwrap().data_dir, "/nowhere/data");
}

#[test]
fn another_connection_to_the_same_kind_of_dcs_is_used_at_once() {
    let (_dir, path) = written(NODE);
    let files = read(&path);
    fs::write(&path, NODE.replace("host: 127.0.0.1:2379", "hosts: 'a:1,b:2', username: u, password: p")).unwrap();
    assert_eq!(files.reload(ReloadScope::All), Ok(true));
    let DcsConfig::Etcd3(etcd) = &files.local().dcs else { panic!("etcd3") };
    assert_eq!((etcd.hosts.join(","), etcd.username.as_deref()), ("a:1,b:2".to_owned(), Some("u")));
}

#[test]
fn a_reload_without_changes_notifies_because_certificates_may_be_new() {
    let (_dir, path) = written(NODE);
    let files = read(&path);
    let mut followed = files.subscribe();
    assert!(!followed.has_changed().unwrap());
    assert_eq!(files.reload(ReloadScope::All), Ok(false));
    assert!(followed.has_changed().unwrap());
    followed.mark_unchanged();
    fs::write(&path, "scope: [").unwrap();
    assert!(files.reload(ReloadScope::All).is_err());
    assert!(!followed.has_changed().unwrap(), "nothing of what cannot be read is taken over");
}

#[test]
fn a_missing_path_is_ignored_if_there_are_variables() {
    let missing = Path::new("/no/such/node.yml");
    let error = texts(Some(missing), &BTreeMap::new()).unwrap_err();
    assert!(error.contains("/no/such/node.yml"), "{error}");
    let variables = BTreeMap::from([("PATRONI_SCOPE".to_owned(), "demo".to_owned())]);
    assert_eq!(texts(Some(missing), &variables), Ok(Vec::new()));
}

#[test]
fn a_directory_is_read_in_name_order() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("b.yaml", "scope: b"), ("a.yml", "scope: a"), ("c.txt", "scope: c"), (".d.yml", "scope: d")] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let texts = |dir: &Path| texts(Some(dir), &BTreeMap::new());
    let found: Vec<String> = texts(dir.path()).unwrap().into_iter().map(|(_, text)| text).collect();
    assert_eq!(found, ["scope: d", "scope: a", "scope: b"]);
    let empty = tempfile::tempdir().unwrap();
    assert!(texts(empty.path()).unwrap_err().contains("no *.yml"));
}

#[test]
fn the_copy_beside_the_data_is_written_and_read() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    let path = dir.path().join("node.yml");
    fs::write(&path, NODE.replace("/nowhere/data", &data.display().to_string())).unwrap();
    let files = read(&path);
    let Value::Object(document) = serde_json::json!({"ttl": 20}) else { panic!("a map") };
    files.cache_dynamic(&document);
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0, "an empty directory stays empty");
    fs::write(data.join("PG_VERSION"), "15\n").unwrap();
    files.cache_dynamic(&document);
    assert_eq!(files.last_known_dynamic(), document);
    assert_eq!(fs::read_dir(&data).unwrap().count(), 2, "no temporary file is left");
    fs::write(data.join(CACHE_FILE), "{\"ttl\": ").unwrap();
    assert_eq!(files.last_known_dynamic(), Map::new());
}

#[test]
fn the_next_agent_knows_the_promises_unless_another_program_has_begun_since() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("PG_VERSION"), "15\n").unwrap();
    let path = dir.path().join("node.yml");
    fs::write(&path, NODE.replace("/nowhere/data", &data.display().to_string())).unwrap();
    let Value::Object(document) = serde_json::json!({"ttl": 20}) else { panic!("a map") };
    let mut addresses = MemberUrls::default();
    addresses.update(&pgherd_cluster::builder::ClusterBuilder::new(&["n1", "b"]).build(), None);
    let begin = || {
        let files = read(&path);
        let known = files.take_over_promises().last;
        assert!(files.cache_dynamic(&document) && files.store_member_urls(&addresses));
        (files, known.map(|(leader, _)| leader))
    };
    let promise = |files: &ConfigFiles| {
        let until = pgherd_io::clock::since_boot() + Duration::from_secs(300);
        files.record_promise("b".into(), until).unwrap();
    };
    promise(&begin().0);
    let (files, known) = begin();
    assert_eq!((known, files.last_known_dynamic()), (Some("b".into()), document.clone()));

    // Patroni replaces its copy of the dynamic configuration, because this one differs from that in the DCS.
    fs::write(data.join(CACHE_FILE), "{\"ttl\": 20}").unwrap();
    let (files, known) = begin();
    assert_eq!(known, None);
    promise(&files);
    // An earlier version of pgherd does not know the stamp beside the addresses.
    addresses.write(&data, &"n1".into(), "", None, None).unwrap();
    assert_eq!(begin().1, None);
}

#[test]
fn what_is_stored_beside_the_data_counts_only_in_its_own_cluster() {
    let members = ["n1", "b"].map(|name| (MemberName::from(name), format!("http://{name}")));
    let mut addresses = MemberUrls::default();
    addresses.update(&pgherd_cluster::builder::ClusterBuilder::new(&["n1", "b"]).build(), None);
    for (before, after, counts) in [
        ("scope: one", "scope: one", true),
        ("scope: one", "scope: one\nnamespace: /service/", true),
        ("scope: one", "scope: two", false),
        ("scope: one", "scope: one\nnamespace: other", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("PG_VERSION"), "15\n").unwrap();
        let start = |cluster: &str| {
            let rest: Vec<&str> = NODE.lines().filter(|line| !line.starts_with("scope:")).collect();
            let rest = rest.join("\n").replace("/nowhere/data", &dir.path().display().to_string());
            fs::write(dir.path().join("node.yml"), format!("{cluster}\n{rest}")).unwrap();
            read(&dir.path().join("node.yml"))
        };
        let first = start(before);
        first.take_over_promises();
        assert!(first.cache_dynamic(&Map::new()) && first.store_member_urls(&addresses));
        first.record_promise("b".into(), pgherd_io::clock::since_boot() + Duration::from_secs(300)).unwrap();
        let requested_at = crate::fencing::lease::RequestInstant::now();
        let term = FailsafeTerm { members: members.clone().into(), requested_at, ttl: Duration::from_secs(300) };
        term.write(dir.path(), &"n1".into()).unwrap();

        let second = start(after);
        let found = (
            second.stored_member_urls().get(&"b".into()).is_some(),
            second.stored_failsafe_term().is_some(),
            second.take_over_promises().last.is_some(),
        );
        assert_eq!(found, (counts, counts, counts), "{after}");
    }
}

/// A configuration with its passwords in the files `rest` and `rep`, whose permissions are as they should be.
fn with_secrets() -> (tempfile::TempDir, PathBuf) {
    let users = "superuser: {username: s}, replication: {username: r, password_file: rep}";
    let text = NODE.replace("superuser: {username: s}, replication: {username: r}", users);
    let (dir, path) = written(&text.replace("8008}", "8008, authentication: {username: u, password_file: rest}}"));
    for name in ["rest", "rep"] {
        files::replace(&dir.path().join(name), format!("{name} 1\n").as_bytes(), 0o600).unwrap();
    }
    (dir, path)
}

fn passwords(files: &ConfigFiles) -> [String; 2] {
    let replication = files.effective(&Map::new(), &Dynamic::default()).postgres.unwrap().replication.clone();
    let rest = files.local().restapi.authentication.clone().unwrap().1;
    [rest, replication.password.unwrap()].map(|password| password.reveal().to_owned())
}

#[test]
fn secrets_are_read_from_their_files() {
    let (dir, path) = with_secrets();
    let files = read(&path);
    assert_eq!(passwords(&files), ["rest 1", "rep 1"]);
    assert_eq!(files.findings, []);
    let versions = files.watched_files().borrow().clone();
    assert_eq!(versions.len(), 2);
    // The operator has begun to change the configuration; only the new secret takes effect.
    fs::write(&path, "scope: [").unwrap();
    fs::write(dir.path().join("rep"), "rep 2").unwrap();
    assert_eq!(files.reload(ReloadScope::NamedFiles), Ok(true));
    assert_eq!(passwords(&files), ["rest 1", "rep 2"]);
    assert_ne!(*files.watched_files().borrow(), versions);
    assert_eq!(files.reload(ReloadScope::NamedFiles), Ok(false));
    assert!(files.reload(ReloadScope::All).is_err());
}

#[test]
fn the_last_secret_stays_in_force_when_its_file_cannot_be_used() {
    let (dir, path) = with_secrets();
    let files = read(&path);
    fs::write(dir.path().join("rep"), "").unwrap();
    fs::remove_file(dir.path().join("rest")).unwrap();
    for scope in [ReloadScope::NamedFiles, ReloadScope::All] {
        assert_eq!(files.reload(scope), Ok(false));
        assert_eq!(passwords(&files), ["rest 1", "rep 1"]);
        let unusable = files.file_status().unusable_secrets.clone();
        assert_eq!(
            unusable,
            ["restapi.authentication.password_file", "postgresql.authentication.replication.password_file"]
        );
    }
    let start = |scope| ConfigFiles::read(Some(&path), BTreeMap::new(), scope);
    let error = start(SecretScope::Agent).err().unwrap();
    let expected = format!("{} cannot be read: No such file", dir.path().join("rest").display());
    assert!(error.contains(&expected) && error.contains("node.yml line 4"), "{error}");
    assert!(start(SecretScope::Dcs).is_ok(), "the process that deletes the leader key needs no password of the server");
    fs::write(dir.path().join("rep"), "rep 2").unwrap();
    fs::write(dir.path().join("rest"), "rest 2").unwrap();
    assert_eq!(files.reload(ReloadScope::NamedFiles), Ok(true));
    assert_eq!(passwords(&files), ["rest 2", "rep 2"]);
    assert!(files.file_status().unusable_secrets.is_empty());
}

#[test]
fn a_citus_member_keeps_the_stanza_that_has_its_backups() {
    const SERVER: &str = "data/postgresql.conf";
    for (file, line, setting, stanza) in [
        (SERVER, "archive_command = 'pgbackrest --config=x --stanza=demo archive-push %p'", "", "demo"),
        (SERVER, "archive_command = 'sh archive demo archive-push %p'", "", "demo"),
        ("data.pgbackrest/pgbackrest.conf", "[demo]", "", "demo"),
        ("data.pgbackrest/pgbackrest.conf", "[demo]", "stanza: own", "own"),
        (SERVER, "archive_command = 'pgbackrest --stanza=demo-1 archive-push %p'", "", "demo-1"),
        (SERVER, "archive_command = 'pgbackrest --stanza=old-demo archive-push %p'", "", "demo-1"),
        (SERVER, "", "", "demo-1"),
    ] {
        let (dir, path) = written(NODE);
        let more = format!(
            "citus: {{group: 1, database: app}}\nbackup: {{engine: pgbackrest, repository: /backups, {setting}}}"
        );
        fs::write(&path, NODE.replace("/nowhere", &dir.path().display().to_string()) + &more).unwrap();
        let file = dir.path().join(file);
        fs::create_dir(file.parent().unwrap()).unwrap();
        fs::write(file, format!("{}{line}\n", pgherd_config::places::HEADER)).unwrap();
        assert_eq!(read(&path).local().backup.as_ref().unwrap().stanza, stanza, "{line}");
    }
}
