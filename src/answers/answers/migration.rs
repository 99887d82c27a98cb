//! The findings of `migrate check`: what prevents or changes the work of members when the other program runs them. What
//! an agent says about one file is an [`Inspection`]; the comparison of the files is here.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::documents::{CheckedFile, HealthFinding, MigrationCheck, Severity};
use pgherd_config::inspection::Inspection;
use pgherd_config::{Credentials, Finding, LocalConfig, PostgresConfig, Secret, by_role};

use super::{all_of, worst};

/// Settings of Patroni's threads.
const WITHOUT_EFFECT: [&str; 3] = ["thread_pool_size", "thread_stack_size", "restapi.thread_pool_size"];

/// Programs of Patroni's package that commands in the configuration may call.
const PATRONI_PROGRAMS: [&str; 3] = ["patroni_aws", "patroni_barman", "patroni_wale_restore"];

/// Checks members' files, each with its path. `is_back`: the members change from pgherd to Patroni.
pub fn check(files: &[(String, Inspection)], is_back: bool) -> MigrationCheck {
    let checked = |(path, found): &(String, Inspection)| CheckedFile {
        path: path.clone(),
        cluster: found.local.as_ref().map(|local| local.scope.clone()),
        member: found.local.as_ref().map(|local| local.name.to_string()),
        this_host: found.is_this_host,
        findings: sorted(if is_back { before_patroni(found) } else { before_pgherd(found) }),
    };
    let checked: Vec<CheckedFile> = files.iter().map(checked).collect();
    let findings = sorted(across(files));
    let severity = checked.iter().map(|file| worst(&file.findings)).fold(worst(&findings), Severity::max);
    MigrationCheck { back: is_back, severity, files: checked, findings }
}

fn sorted(mut findings: Vec<HealthFinding>) -> Vec<HealthFinding> {
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

fn health(found: &Finding, severity: Severity) -> HealthFinding {
    let topic = if found.path.is_empty() { "file" } else { &found.path };
    // A section may have the name of a topic of `doctor`.
    HealthFinding { runbook: None, ..HealthFinding::new(topic, severity, found.message.as_str()) }
}

fn before_pgherd(found: &Inspection) -> Vec<HealthFinding> {
    let fatal = |error| health(error, Severity::Critical).next("correct it: pgherd does not start with this");
    let mut findings: Vec<HealthFinding> = found.errors.iter().map(fatal).collect();
    findings.extend(found.warnings.iter().map(|warning| health(warning, Severity::Warning)));
    findings.extend(invalid(found));
    if let Some(local) = &found.local {
        let unused = WITHOUT_EFFECT.into_iter().filter(|path| has(&local.document, path));
        findings.extend(unused.map(|path| {
            HealthFinding::new(path, Severity::Ok, format!("{path} has no effect: pgherd has no such threads"))
        }));
        let mut calls = Vec::new();
        find_calls("postgresql", local.document.get("postgresql").unwrap_or(&Value::Null), &mut calls);
        findings.extend(calls);
    }
    findings
}

fn before_patroni(found: &Inspection) -> Vec<HealthFinding> {
    let unknown = |(setting, next): &(Finding, String)| health(setting, Severity::Critical).next(next.as_str());
    let mut findings: Vec<HealthFinding> = found.unknown_to_patroni.iter().map(unknown).collect();
    findings.extend(invalid(found));
    findings.extend(found.local.iter().flat_map(of_later_patroni));
    if found.local.is_none() {
        findings.extend(found.errors.iter().map(|error| health(error, Severity::Critical).next("correct it")));
    }
    findings
}

/// The settings in a member's file that Patroni knows from 4.2 on.
fn of_later_patroni(local: &LocalConfig) -> Vec<HealthFinding> {
    let of_roles = by_role::keys_in(&local.document).into_iter().map(|key| format!("postgresql.{key}"));
    let others = ["site", "postgresql.pg_hosts"].into_iter().filter(|path| has(&local.document, path));
    let finding = |path: String| {
        let text = format!("{path} has no effect in Patroni before 4.2");
        HealthFinding::new(&path, Severity::Warning, text).next("use a later Patroni, or do without this setting")
    };
    of_roles.chain(others.map(str::to_owned)).map(finding).collect()
}

/// Values that the schema of both programs refuses, although they start with them.
fn invalid(found: &Inspection) -> impl Iterator<Item = HealthFinding> {
    found.invalid.iter().map(|(value, wanted)| health(value, Severity::Warning).next(format!("write {wanted}")))
}

/// Whether the document has the setting, which consists of keys joined by dots.
fn has(document: &Map<String, Value>, setting: &str) -> bool {
    let mut keys = setting.split('.');
    let first = keys.next().and_then(|key| document.get(key));
    first.and_then(|first| keys.try_fold(first, |value, key| value.get(key))).is_some()
}

/// Finds commands that call a program of Patroni's package.
fn find_calls(setting: &str, value: &Value, found: &mut Vec<HealthFinding>) {
    match value {
        Value::String(text) => {
            found.extend(PATRONI_PROGRAMS.iter().filter(|program| text.contains(**program)).map(|program| {
                let text = format!("{setting} calls {program}, which is a part of Patroni");
                let next = "keep Patroni installed, or replace the command";
                HealthFinding::new(setting, Severity::Warning, text).next(next)
            }))
        }
        Value::Object(map) => map.iter().for_each(|(key, value)| find_calls(&format!("{setting}.{key}"), value, found)),
        Value::Array(items) => items.iter().for_each(|item| find_calls(setting, item, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// The files that can be used, by their value of a setting.
type FilesByValue<'a> = BTreeMap<String, Vec<&'a str>>;

/// Compares the files with each other.
fn across(files: &[(String, Inspection)]) -> Vec<HealthFinding> {
    let members: Vec<MemberFile<'_>> = files.iter().filter_map(MemberFile::of).collect();
    let by = |value: &dyn Fn(&MemberFile<'_>) -> String| {
        let mut groups = FilesByValue::new();
        members.iter().for_each(|member| groups.entry(value(member)).or_default().push(member.path));
        groups
    };
    let next = "check the members of one cluster at a time, or correct the files";
    let mut findings = vec![
        differing("scope", &by(&|member| member.local.scope.clone()), next),
        differing("namespace", &by(&|member| member.local.namespace.trim_matches('/').to_owned()), next),
        differing("dcs", &by(&|member| member.local.dcs.section().to_owned()), "all members need the same kind of DCS"),
        repeated("name", &by(&|member| member.local.name.to_string())),
        repeated("restapi.connect_address", &by(&|member| member.local.restapi.connect_address.clone())),
        repeated("postgresql.connect_address", &by(&|member| member.postgres.connect_address.clone())),
    ];
    let login = |login: &Option<(String, Secret)>| {
        login.as_ref().map(|(name, password)| format!("{name}:{}", password.reveal())).unwrap_or_default()
    };
    let user = |user: &Credentials| {
        let password = user.password.as_ref().map(Secret::reveal).unwrap_or_default();
        format!("{}:{password}", user.username.as_deref().unwrap_or_default())
    };
    findings.extend([
        secret("restapi.authentication", &by(&|member| login(&member.local.restapi.authentication))),
        secret("postgresql.authentication.superuser", &by(&|member| user(&member.postgres.superuser))),
        secret("postgresql.authentication.replication", &by(&|member| user(&member.postgres.replication))),
        clear_text(&members),
        candidates(&members),
        elsewhere(files),
    ]);
    findings.into_iter().flatten().collect()
}

/// A member whose file can be used.
struct MemberFile<'a> {
    path: &'a str,
    local: &'a LocalConfig,
    postgres: &'a PostgresConfig,
}

impl<'a> MemberFile<'a> {
    fn of((path, found): &'a (String, Inspection)) -> Option<Self> {
        Some(Self { path, local: found.local.as_ref()?, postgres: found.postgres.as_ref()? })
    }
}

/// Reports a setting that must be the same in all files.
fn differing(setting: &str, files: &FilesByValue<'_>, next: &str) -> Option<HealthFinding> {
    let values = files.iter().map(|(value, files)| format!("{value} in {}", all_of(files)));
    let text = format!("{setting} differs: {}", values.collect::<Vec<_>>().join("; "));
    (files.len() > 1).then(|| HealthFinding::new(setting, Severity::Critical, text).next(next))
}

/// Reports a setting that must be different in all files.
fn repeated(setting: &str, files: &FilesByValue<'_>) -> Option<HealthFinding> {
    let (value, files) = files.iter().find(|(_, files)| files.len() > 1)?;
    let text = format!("{setting} is {value} in {}", all_of(files));
    Some(HealthFinding::new(setting, Severity::Critical, text).next("give each member its own"))
}

/// Reports a login that differs between the files, without its value.
fn secret(setting: &str, files: &FilesByValue<'_>) -> Option<HealthFinding> {
    let groups: Vec<String> = files.values().map(|files| all_of(files)).collect();
    let text = format!("{setting} differs between {}, so these members cannot log in to each other", groups.join("; "));
    (files.len() > 1)
        .then(|| HealthFinding::new(setting, Severity::Warning, text).next("use the same name and password"))
}

/// A member of pgherd sends no password in clear text to another one if its own access rules do not require that.
fn clear_text(members: &[MemberFile<'_>]) -> Option<HealthFinding> {
    let (mut asking, mut others) = (Vec::new(), Vec::new());
    for member in members.iter().filter(|member| member.postgres.pg_hba.is_some()) {
        let files = if member.postgres.may_ask_for_cleartext_password() { &mut asking } else { &mut others };
        files.push(member.path);
    }
    (!asking.is_empty() && !others.is_empty()).then(|| {
        let (asking, others) = (all_of(&asking), all_of(&others));
        let text = format!("{asking} may require passwords in clear text, which the members of {others} do not send");
        HealthFinding::new("postgresql.pg_hba", Severity::Warning, text).next("use the same rules")
    })
}

/// The last step of a migration is a switchover, which needs another member that may lead.
fn candidates(members: &[MemberFile<'_>]) -> Option<HealthFinding> {
    let able = members.iter().filter(|member| !member.local.tags.nofailover()).count();
    (members.len() > 1 && able < 2).then(|| {
        let text = format!("of these members may lead: {able}; a switchover needs two");
        HealthFinding::new("tags", Severity::Warning, text).next("remove `nofailover` from one of them")
    })
}

/// Names the files whose paths and programs are on another host.
fn elsewhere(files: &[(String, Inspection)]) -> Option<HealthFinding> {
    let other = files.iter().filter(|(_, found)| found.local.is_some() && !found.is_this_host);
    let other: Vec<&str> = other.map(|(path, _)| path.as_str()).collect();
    (!other.is_empty()).then(|| {
        let text = format!("another host than this one has the paths, programs and certificates of {}", all_of(&other));
        HealthFinding::new("host", Severity::Unknown, text).next("run this command there, too")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file of a member on a host that does not exist.
    fn file(name: &str, change: (&str, &str)) -> (String, Inspection) {
        let number = name.trim_start_matches('n');
        let text = format!(
            "scope: demo\nname: {name}\netcd3: {{host: '203.0.113.9:2379'}}\nthread_pool_size: 5\n\
             restapi: {{listen: '203.0.113.{number}:8008', authentication: {{username: u, password: geheim}}, \
             connect_address: '203.0.113.{number}:8008'}}\n\
             postgresql:\n  listen: '203.0.113.{number}:5432'\n  connect_address: '203.0.113.{number}:5432'\n\
             \x20 data_dir: /data\n  authentication:\n    superuser: {{username: postgres, password: geheim}}\n\
             \x20   replication: {{username: replicator, password: geheim}}\n"
        );
        assert!(text.contains(change.0), "{}", change.0);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        std::fs::write(&path, text.replace(change.0, change.1)).unwrap();
        (format!("{name}.yml"), pgherd_agent::commands::inspection::inspect(&path))
    }

    fn found(files: &[(String, Inspection)]) -> Vec<(Severity, String)> {
        let check = check(files, false);
        check.findings.into_iter().map(|finding| (finding.severity, finding.topic)).collect()
    }

    #[test]
    fn files_are_compared() {
        let good = [file("n1", ("", "")), file("n2", ("", "")), file("n3", ("", ""))];
        let result = check(&good, false);
        assert_eq!((found(&good), result.severity), (vec![(Severity::Unknown, "host".to_owned())], Severity::Unknown));
        assert!(result.files.iter().all(|file| file.findings.len() == 1), "thread_pool_size: {result:?}");
        for (change, severity, topic) in [
            (("scope: demo", "scope: other"), Severity::Critical, "scope"),
            (("etcd3:", "etcd:"), Severity::Critical, "dcs"),
            (("name: n2", "name: n1"), Severity::Critical, "name"),
            (("203.0.113.2:8008", "203.0.113.1:8008"), Severity::Critical, "restapi.connect_address"),
            (("u, password: geheim", "u, password: x"), Severity::Warning, "restapi.authentication"),
            (("postgres, password: geheim", "a"), Severity::Warning, "postgresql.authentication.superuser"),
            (("thread_pool_size: 5", "tags: {nofailover: true}"), Severity::Warning, "tags"),
        ] {
            let files = [file("n1", ("", "")), file("n2", change)];
            assert_eq!(found(&files)[0], (severity, topic.to_owned()), "{change:?}");
            assert!(!format!("{:?}", check(&files, false)).contains("geheim"), "{change:?}");
        }
    }

    #[test]
    fn access_rules_are_compared() {
        let data_dir = "  data_dir: /data";
        let [ldap, scram] =
            ["ldap", "scram-sha-256"].map(|rule| format!("{data_dir}\n  pg_hba: [host all all all {rule}]"));
        let files = |rules: &str| [file("n1", (data_dir, ldap.as_str())), file("n2", (data_dir, rules))];
        assert_eq!(found(&files(&scram))[0], (Severity::Warning, "postgresql.pg_hba".to_owned()));
        assert_eq!(found(&files(&ldap)), [(Severity::Unknown, "host".to_owned())]);
    }

    #[test]
    fn one_file_is_checked_for_both_directions() {
        let topics = |change, is_back| -> Vec<(Severity, String)> {
            let check = check(&[file("n1", change)], is_back);
            check.files[0].findings.iter().map(|finding| (finding.severity, finding.topic.clone())).collect()
        };
        let is = |severity, topic: &str| (severity, topic.to_owned());
        let threads = is(Severity::Ok, "thread_pool_size");
        assert_eq!(topics(("thread_pool_size: 5", "citus: {group: 0, database: app}"), false), []);
        let call = ("  data_dir: /data", "  data_dir: /data\n  callbacks: {on_start: /usr/bin/patroni_aws}");
        assert_eq!(topics(call, false), [is(Severity::Warning, "postgresql.callbacks.on_start"), threads.clone()]);
        let secret = ("postgres, password: geheim", "postgres, password_file: /run/secret");
        assert_eq!(topics(secret, false), [threads]);
        assert_eq!(topics(secret, true), [is(Severity::Critical, "postgresql.authentication.superuser.password_file")]);
        let by_role = ("  data_dir: /data", "  data_dir: /data\n  parameters_primary: {jit: off}");
        assert_eq!(topics(by_role, true), [is(Severity::Warning, "postgresql.parameters_primary")]);
        assert_eq!(topics(("thread_pool_size: 5", "site: dc1"), true), [is(Severity::Warning, "site")]);
        for (section, topic) in [("raft: {", "raft"), ("zookeeper: {use_ssl: true, hosts: z, ", "zookeeper")] {
            assert_eq!(topics(("etcd3: {", section), false)[0], is(Severity::Critical, topic));
        }
    }
}
