//! The text of the configuration files. No I/O. The files are commented, because users read them as examples.

use std::path::{Path, PathBuf};

use super::{DemoPlan, MemberPlan};
use crate::demo::workspace::Workspace;

/// Name of the cluster.
pub(in crate::demo) const SCOPE: &str = "demo";

/// Name of the only user of the store and of the members' REST interface.
pub(in crate::demo) const OPERATOR: &str = "operator";

/// `ttl` of the cluster: the time until the lease of a dead leader expires. As in every generated configuration.
pub(in crate::demo) const TTL_SECONDS: u64 = 10;

/// All files: path, text and permission bits. Only the owner can read files with passwords.
pub(super) fn all(workspace: &Workspace, plan: &DemoPlan) -> Vec<(PathBuf, String, u32)> {
    let member = |member: &MemberPlan| (workspace.config(&member.name), member_file(workspace, plan, member), 0o600);
    let mut files: Vec<_> = plan.members.iter().map(member).collect();
    files.push((workspace.ctl(), ctl_file(workspace, plan), 0o600));
    files.push((workspace.pgpass(), pgpass_file(plan), 0o600));
    files.push((workspace.store_login(), store_login_file(plan), 0o600));
    files
}

fn member_file(workspace: &Workspace, plan: &DemoPlan, member: &MemberPlan) -> String {
    let MemberPlan { name, api_port, .. } = member;
    let (store_port, api) = (plan.store_port, &plan.api_password);
    let (own, ctl) = (workspace.config(name), workspace.ctl());
    let (own, ctl) = (own.display(), ctl.display());
    let backups = quoted(&workspace.backups());
    let (bootstrap, postgresql) = (bootstrap_section(workspace), postgresql_section(workspace, plan, member));
    format!(
        r#"# Member {name} of the demo cluster; its agent is `pgherd {own}`.
# Change what you like, then: pgherdctl -c {ctl} reload {SCOPE} {name}
scope: {SCOPE}
name: {name}

restapi:
  listen: 127.0.0.1:{api_port}
  connect_address: 127.0.0.1:{api_port}
  # Commands need this login. Without it, every user of this host could stop the cluster.
  authentication:
    username: {OPERATOR}
    password: "{api}"

# The embedded store speaks etcd's v3 API. In production this is a real etcd of three members.
etcd3:
  host: 127.0.0.1:{store_port}
  # What is in the store determines which commands the members run. So it needs a login, too.
  username: {OPERATOR}
  password: "{api}"

# Backups, from which the cluster can be restored to any time since the first one. In production, the repository is an
# object store, or a directory that all hosts share.
backup:
  engine: pgbackrest
  repository: {backups}

{bootstrap}
{postgresql}"#
    )
}

fn bootstrap_section(workspace: &Workspace) -> String {
    let ctl = workspace.ctl();
    let ctl = ctl.display();
    format!(
        r#"# Used once, when the cluster is created. Afterwards, the settings under `dcs` are in the store. Change them there
# with: pgherdctl -c {ctl} edit-config
bootstrap:
  dcs:
    ttl: {TTL_SECONDS}
    loop_wait: 2
    retry_timeout: 4
    maximum_lag_on_failover: 1048576
    # If the store fails, the primary continues as long as all other members agree.
    failsafe_mode: true
    # Commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.
    synchronous_mode: quorum
    postgresql:
      # A former primary follows the new one without a new copy of all data.
      use_pg_rewind: true
      # The primary keeps the WAL that an absent standby needs.
      use_slots: true
      pg_hba:
        - local all all scram-sha-256
        - host all all 127.0.0.1/32 scram-sha-256
        - host replication replicator 127.0.0.1/32 scram-sha-256
      parameters:
        max_connections: 50
        shared_buffers: 32MB
        wal_keep_size: 64MB
        max_wal_size: 256MB
  initdb:
    - encoding: UTF8
    - locale: C
    # PostgreSQL reports damaged pages instead of returning them.
    - data-checksums
"#
    )
}

fn postgresql_section(workspace: &Workspace, plan: &DemoPlan, member: &MemberPlan) -> String {
    let MemberPlan { name, port, .. } = member;
    let data_dir = quoted(&workspace.data(name));
    let bin_dir = quoted(&plan.bin_dir);
    let pgpass = quoted(&workspace.member(name).join("pgpass"));
    let sockets = workspace.sockets().map_or_else(|| "\"\"".to_owned(), |dir| quoted(&dir));
    let logs = quoted(&workspace.logs());
    let (superuser, replication) = (&plan.superuser_password, &plan.replication_password);
    format!(
        r#"postgresql:
  listen: 127.0.0.1:{port}
  connect_address: 127.0.0.1:{port}
  data_dir: {data_dir}
  bin_dir: {bin_dir}
  pgpass: {pgpass}
  authentication:
    superuser:
      username: postgres
      password: "{superuser}"
    replication:
      username: replicator
      password: "{replication}"
  parameters:
    unix_socket_directories: {sockets}
    logging_collector: on
    log_directory: {logs}
    log_filename: {name}.postgresql.log
"#
    )
}

fn ctl_file(workspace: &Workspace, plan: &DemoPlan) -> String {
    let passfile = quoted(&workspace.pgpass());
    let (port, password) = (plan.store_port, &plan.api_password);
    format!(
        "# For pgherdctl -c THIS_FILE\nscope: {SCOPE}\n\
         etcd3:\n  host: 127.0.0.1:{port}\n  username: {OPERATOR}\n  password: \"{password}\"\n\
         ctl:\n  authentication:\n    username: {OPERATOR}\n    password: \"{password}\"\n\
         \x20 # For: pgherdctl psql -U postgres\n  passfile: {passfile}\n"
    )
}

fn store_login_file(plan: &DemoPlan) -> String {
    format!("{OPERATOR}:{}\n", plan.api_password)
}

fn pgpass_file(plan: &DemoPlan) -> String {
    let line = |member: &MemberPlan| format!("127.0.0.1:{}:*:postgres:{}\n", member.port, plan.superuser_password);
    plan.members.iter().map(line).collect()
}

/// A libpq connection URI with all members, which connects to the current leader.
pub(in crate::demo) fn uri(workspace: &Workspace, plan: &DemoPlan) -> String {
    let hosts: Vec<String> = plan.members.iter().map(|member| format!("127.0.0.1:{}", member.port)).collect();
    let hosts = hosts.join(",");
    let pgpass = encoded(&workspace.pgpass());
    // A suspended server accepts a connection, but never answers.
    format!(
        "postgresql://postgres@{hosts}/postgres?target_session_attrs=read-write&connect_timeout=3&passfile={pgpass}"
    )
}

/// A path as a double-quoted YAML scalar. JSON's escapes are valid there.
fn quoted(path: &Path) -> String {
    serde_json::Value::from(path.display().to_string()).to_string()
}

/// A path, percent-encoded for a URI.
fn encoded(path: &Path) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'-' | b'_' | b'.' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    path.display().to_string().bytes().map(encode).collect()
}

/// Quotes a text as one word for a POSIX shell, if necessary.
pub(in crate::demo) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.,:=@%+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::recommended::weaknesses;
    use pgherd_config::{DcsConfig, Dynamic, LocalConfig, PostgresConfig};

    fn plan() -> DemoPlan {
        let member = |i: u16| MemberPlan { name: format!("herd{i}"), port: 7400 + i, api_port: 7410 + i };
        DemoPlan {
            bin_dir: "/usr/lib/postgresql/15/bin".into(),
            store_port: 7400,
            members: (1..=3).map(member).collect(),
            superuser_password: "aa".to_owned(),
            replication_password: "bb".to_owned(),
            api_password: "aa".to_owned(),
            has_run: false,
        }
    }

    /// The agent's own parser accepts every line, also with special characters in the path.
    #[test]
    fn the_agent_accepts_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::claim(&dir.path().join("a \"b\" #c: 'd'")).unwrap();
        let text = member_file(&workspace, &plan(), &plan().members[1]);
        let built = LocalConfig::build(&[("herd2.yml".to_owned(), text)], &Default::default()).unwrap();
        let (local, findings) = built;
        assert!(findings.is_empty(), "{findings:?}");
        assert_eq!((local.scope.as_str(), local.name.as_str()), ("demo", "herd2"));
        let DcsConfig::Etcd3(etcd) = &local.dcs else { panic!("{:?}", local.dcs) };
        assert_eq!(etcd.hosts, ["127.0.0.1:7400"]);
        let (name, password) = (etcd.username.as_deref().unwrap(), etcd.password.as_ref().unwrap().reveal());
        assert_eq!(format!("{name}:{password}\n"), store_login_file(&plan()));
        let bootstrap = local.bootstrap.clone().unwrap();
        let (dynamic, findings) = Dynamic::from_document(&bootstrap.dcs);
        assert!(findings.is_empty(), "{findings:?}");
        assert_eq!(dynamic.ttl.as_secs(), TTL_SECONDS);
        let (postgres, findings) = PostgresConfig::build(&local, &bootstrap.dcs).unwrap();
        assert!(findings.is_empty(), "{findings:?}");
        assert_eq!(weaknesses(&local, &postgres, &dynamic), []);
        assert_eq!((postgres.listen_addresses.as_str(), postgres.port), ("127.0.0.1", 7402));
        assert_eq!(Path::new(&postgres.data_dir), workspace.data("herd2"));
        assert_eq!(postgres.parameters["shared_buffers"], "32MB");
        assert_eq!(Path::new(&postgres.parameters["log_directory"]), workspace.logs());
    }

    #[test]
    fn only_the_owner_can_read_passwords() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::claim(dir.path()).unwrap();
        for (path, text, mode) in all(&workspace, &plan()) {
            let has_password = text.contains("aa\"") || text.contains(":aa");
            assert_eq!(mode, if has_password { 0o600 } else { 0o644 }, "{}", path.display());
        }
    }

    #[test]
    fn paths_are_quoted_for_shells_and_uris() {
        assert_eq!(shell_word("/var/lib/pgherd-demo"), "/var/lib/pgherd-demo");
        assert_eq!(shell_word("it's"), r"'it'\''s'");
        assert_eq!(shell_word("a&b"), "'a&b'");
        assert_eq!(encoded(Path::new("/a b/ü")), "/a%20b/%C3%BC");
    }
}
