//! Reads the configuration file of a member that Patroni runs, for `pgherdctl migrate check`. The rules are those of
//! `--validate-config`. In contrast to that, the file may belong to another host, nothing is sent over the network, and
//! no program is started that the file names: the file may come from another person, and the operator may be root.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use serde_json::{Map, Value};

use pgherd_config::address::split_host_port;
pub use pgherd_config::inspection::Inspection;
use pgherd_config::overlay::{self, MergedConfig};
use pgherd_config::schema::{self, HostFacts, PathKind, Strictness};
use pgherd_config::secret_files::{FileSetting, outside_of_unit};
use pgherd_config::{DcsConfig, Finding, PostgresConfig};
use pgherd_postgres::processes::programs;
use pgherd_postgres::version;

use super::host_probe::{HostProbe, find_program, source_address};
use super::validate;
use crate::config::configuration;
use crate::cycle::task::chain;

/// Settings that only the creation of a cluster uses. The cluster exists already.
const CREATION: &str = "bootstrap";

/// Reads the file, or all YAML files of the directory. Environment variables are not used: those of the member's agent
/// are not known here.
pub fn inspect(path: &Path) -> Inspection {
    let none = BTreeMap::new();
    let merged = configuration::texts(Some(path), &none)
        .and_then(|files| overlay::assemble(&files, &none).map_err(|error| chain(&error)));
    match merged {
        Ok(merged) => inspect_document(merged),
        Err(error) => Inspection { errors: vec![Finding::error("", error)], ..Inspection::default() },
    }
}

fn inspect_document(mut merged: MergedConfig) -> Inspection {
    let is_this_host = is_this_host(&merged.document);
    let unknown_to_patroni = unknown_to_patroni(&merged);
    let mut errors = validate::read_secrets(&mut merged, &BTreeMap::new());
    // The other errors are about the files, which are on the member's host.
    errors.retain(|error| is_this_host || error.path.is_empty());
    let MergedConfig { document, origins, findings } = merged;
    let host = MemberHost::new(is_this_host, &document);
    let problems = schema::check(&document, &host, Strictness { ignore_listen_ports: true });
    let found = validate::read_as_agent(document, &origins, is_this_host);
    errors.extend(found.errors);
    if let Some(Err(unsupported)) = host.version.map(version::check) {
        errors.push(Finding::error("postgresql.data_dir", unsupported.to_string()).located(&origins));
    }
    if found.local.as_ref().is_some_and(|local| local.dcs == DcsConfig::Missing) {
        errors.push(Finding::error(
            "",
            "there is no section for a DCS, unless the service has variables PATRONI_* for it",
        ));
    }
    let mut warnings: Vec<Finding> = findings.into_iter().chain(found.warnings).collect();
    if let Some(config) = found.postgres.as_ref().filter(|_| is_this_host) {
        warnings.extend(missing_scripts(config).into_iter().map(|finding| finding.located(&origins)));
    }
    warnings.retain(|finding| !finding.path.starts_with(CREATION));
    let mut invalid = Vec::new();
    for problem in problems {
        let path = problem.path.as_str();
        let value = if problem.value.is_empty() { String::new() } else { format!("{} ", problem.value) };
        let finding = Finding::error(path, format!("{path}: {value}{}", problem.message)).located(&origins);
        // A missing DCS is reported above, and a value that the agent replaces is among the warnings.
        let is_reported = schema::known_dcs().any(|name| name == path) || warnings.iter().any(|it| it.path == path);
        if path == "postgresql.data_dir" || path.starts_with("postgresql.bin_") {
            errors.push(finding);
        } else if !is_reported && !path.starts_with(CREATION) {
            invalid.push((finding, problem.wanted));
        }
    }
    let (local, postgres) = (found.local, found.postgres);
    Inspection { is_this_host, local, postgres, errors, invalid, warnings, unknown_to_patroni }
}

/// Secrets and servers of etcd in files of their own, and the section for backups.
fn unknown_to_patroni(merged: &MergedConfig) -> Vec<(Finding, String)> {
    let mut found = Vec::new();
    let mut read = |file: &FileSetting| {
        let setting = &file.setting;
        let finding = Finding::error(setting, format!("{setting}: Patroni does not read secrets from files"));
        found.push((finding, format!("write the secret itself: `{}`", setting.trim_end_matches("_file"))));
        Ok(None)
    };
    // A conflict of two settings is reported when the secrets are read.
    let _ = merged.clone().read_secrets(&outside_of_unit(&BTreeMap::new()), &mut read);
    for section in ["etcd", "etcd3"] {
        if merged.document.get(section).is_some_and(|settings| settings.get("hosts_file").is_some()) {
            let setting = format!("{section}.hosts_file");
            let finding = Finding::error(&setting, format!("{setting}: Patroni does not read servers from a file"));
            found.push((finding, format!("write them as `{section}.hosts`")));
        }
    }
    if merged.document.contains_key("backup") {
        let finding = Finding::error("backup", "backup: Patroni ignores this section, so WAL is no longer archived");
        found.push((finding, "set `archive_command` and `restore_command` yourself".to_owned()));
    }
    found.into_iter().map(|(finding, next)| (finding.located(&merged.origins), next)).collect()
}

/// Reports scripts of the operator that are not on this host.
fn missing_scripts(config: &PostgresConfig) -> Vec<Finding> {
    let callbacks = config.callbacks.iter().map(|(event, command)| (format!("callbacks.{event}"), command.as_str()));
    let hooks = [("pre_promote", &config.pre_promote), ("before_stop", &config.before_stop)];
    let hooks = hooks.into_iter().filter_map(|(name, command)| Some((name.to_owned(), command.as_deref()?)));
    let methods = config.methods.iter().filter(|(name, _)| config.create_replica_methods.contains(name));
    let methods =
        methods.filter_map(|(name, settings)| Some((format!("{name}.command"), settings.get("command")?.as_str()?)));
    let missing = callbacks.chain(hooks).chain(methods).filter_map(|(setting, command)| {
        let program = programs::split(command).ok()?.into_iter().next()?;
        // An absolute path replaces the directory.
        let directory = program.contains('/').then_some("/");
        let setting = format!("postgresql.{setting}");
        let text = format!("{setting}: there is no program {program}");
        find_program(&program, directory).is_none().then(|| Finding::warning(setting, text))
    });
    missing.collect()
}

/// Whether the member's address or host name is that of this host. Looks up no name, which could take long.
fn is_this_host(document: &Map<String, Value>) -> bool {
    let own_name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let first = |name: &str| name.split('.').next().unwrap_or_default().to_lowercase();
    let addresses = ["postgresql", "restapi"].into_iter();
    let addresses = addresses.filter_map(|section| document.get(section)?.get("connect_address")?.as_str());
    addresses.filter_map(|address| split_host_port(address, 0)).any(|(host, _)| match host.parse::<IpAddr>() {
        Ok(address) => source_address(address).is_ok_and(|source| source == address),
        Err(_) => host == "localhost" || (!own_name.is_empty() && first(&host) == first(&own_name)),
    })
}

/// The host of a member that is running: its ports are in use, and its DCS answers. If it is another host than this
/// one, its files and programs count as present.
struct MemberHost {
    is_this_host: bool,
    /// The major version of the data directory. The server has it, too, because it runs.
    version: Option<u32>,
}

impl MemberHost {
    fn new(is_this_host: bool, document: &Map<String, Value>) -> Self {
        let data_dir = document.get("postgresql").and_then(|section| section.get("data_dir")?.as_str());
        let version = data_dir.filter(|_| is_this_host).and_then(|path| version::of_data_dir(Path::new(path)));
        Self { is_this_host, version }
    }
}

impl HostFacts for MemberHost {
    fn is_taken(&self, _: &[&str], _: u16) -> Result<bool, String> {
        Ok(true)
    }

    fn is_reachable(&self, _: &str, _: u16) -> Result<bool, String> {
        Ok(true)
    }

    /// An empty directory is accepted for data and for programs.
    fn path_kind(&self, path: &str) -> PathKind {
        if self.is_this_host { HostProbe.path_kind(path) } else { PathKind::EmptyDirectory }
    }

    fn read(&self, path: &str) -> Option<String> {
        if self.is_this_host { HostProbe.read(path) } else { None }
    }

    fn has_program(&self, name: &str, dir: Option<&str>) -> bool {
        !self.is_this_host || HostProbe.has_program(name, dir)
    }

    fn server_version(&self, _: &str, _: Option<&str>) -> Option<String> {
        self.version.map(version::show)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The file of a member on `host`, with `more` at its end.
    fn inspected(host: &str, more: &str) -> Inspection {
        inspected_with_data(host, "/no/data", more)
    }

    fn inspected_with_data(host: &str, data_dir: &str, more: &str) -> Inspection {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        let text = format!(
            "scope: demo\nname: n1\netcd3: {{host: '{host}:2379'}}\n\
             restapi: {{listen: '{host}:8008', connect_address: '{host}:8008', authentication: {{username: u, password: p}}}}\n\
             postgresql:\n  listen: '{host}:5432'\n  connect_address: '{host}:5432'\n  data_dir: {data_dir}\n\
             \x20 bin_dir: /no/bin\n  callbacks: {{on_start: '/no/script --now'}}\n\
             \x20 authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator}}}}\n{more}"
        );
        fs::write(&path, text).unwrap();
        inspect(&path)
    }

    fn paths<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<&'a str> {
        findings.into_iter().map(|finding| finding.path.as_str()).collect()
    }

    #[test]
    fn paths_and_programs_are_checked_on_the_members_host_only() {
        // An address for documentation (RFC 5737), which no host has.
        let other = inspected("203.0.113.1", "");
        assert!(!other.is_this_host && other.errors.is_empty() && other.invalid.is_empty(), "{other:?}");
        assert_eq!(paths(&other.warnings), [] as [&str; 0]);
        let own = inspected("127.0.0.1", "");
        assert!(own.is_this_host, "{own:?}");
        assert_eq!(paths(&own.errors), ["postgresql.bin_dir"]);
        assert!(own.errors[0].message.contains("'/no/bin' does not exist"), "{own:?}");
        assert_eq!(paths(&own.warnings), ["postgresql.callbacks.on_start"]);
        assert!(paths(own.invalid.iter().map(|(finding, _)| finding)).contains(&"restapi.connect_address"), "{own:?}");
    }

    #[test]
    fn a_server_that_is_too_old_is_an_error() {
        let data = tempfile::tempdir().unwrap();
        let reports = |host: &str, version: &str| {
            fs::write(data.path().join("PG_VERSION"), version).unwrap();
            let found = inspected_with_data(host, data.path().to_str().unwrap(), "");
            found.errors.iter().any(|error| error.message.contains("PostgreSQL 11 is not supported"))
        };
        assert!(reports("127.0.0.1", "11\n"));
        assert!(!reports("127.0.0.1", "12\n"));
        assert!(!reports("203.0.113.1", "11\n"), "the data directory is on another host");
    }

    #[test]
    fn what_one_of_the_programs_does_not_know_is_reported() {
        let raft = inspected("203.0.113.1", "raft: {self_addr: '203.0.113.1:2222', partner_addrs: []}\n");
        assert!(raft.errors.is_empty(), "etcd3 is used: {raft:?}");
        let citus = inspected("203.0.113.1", "citus: {group: 0, database: app}\n");
        assert!(citus.warnings.is_empty(), "both programs know the section: {citus:?}");
        let back = inspected(
            "203.0.113.1",
            "ctl: {keyfile_password_file: /a}\nbackup: {engine: none}\netcd: {hosts_file: /b}\n",
        );
        let unknown = back.unknown_to_patroni.iter().map(|(finding, _)| finding);
        assert_eq!(paths(unknown), ["ctl.keyfile_password_file", "etcd.hosts_file", "backup"]);
        assert!(back.errors.is_empty(), "{back:?}");
    }

    #[test]
    fn a_file_that_cannot_be_read_is_an_error() {
        let found = inspect(Path::new("/no/such.yml"));
        assert!(found.errors[0].message.contains("/no/such.yml") && found.local.is_none(), "{found:?}");
    }
}
