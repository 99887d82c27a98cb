//! The file of a fleet: the cluster's name, the section `fleet`, the backup repository, and settings for the members.
//! No machine has an operator who reads warnings, so every value that cannot be used is an error.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::finding::{ConfigError, Finding, Severity, invalid};
use super::generate::map_at;
use super::new_member::{HostSettings, NAME_RULE, is_name, new_member};
use super::reader::{Findings, Section};
use super::secret_files::{FileSetting, SecretReader};
use super::{
    BackupConfig, Dynamic, LocalConfig, PostgresConfig, declared, difflib, duration, ignored, merge, overlay,
    parameters,
};
use pgherd_cluster::fleet::{HostPhase, HostReport};

pub use super::repository::{Bucket, Repository};

/// Where the unit `pgherd-up` expects the file.
pub const FLEET_FILE: &str = "/etc/pgherd/fleet.yml";

/// The sections that the file may have. All but `fleet` become a part of each member's configuration.
const SECTIONS: [&str; 7] = ["scope", "fleet", "backup", "bootstrap", "postgresql", "log", "watchdog"];

/// With one of these, the machines run no etcd.
const EXTERNAL_DCS: [&str; 4] = ["etcd3", "etcd", "consul", "zookeeper"];

/// The settings of the section `fleet`.
const SETTINGS: [&str; 4] = ["size", "key_file", "forget_after", "recover_after"];

/// The settings of the section `postgresql` that `pgherd up` chooses.
const OF_HOST: [&str; 6] = ["listen", "connect_address", "data_dir", "bin_dir", "pgpass", "authentication"];

/// The settings of `backup.repository` that together are the login at a store. Some can end with `_file`.
const STORE_LOGIN: [&str; 4] = ["key_type", "key", "key_secret", "token"];

/// The shortest value of `forget_after` and `recover_after`.
const SHORTEST: Duration = Duration::from_secs(10);

/// The largest `size`.
const LARGEST: usize = 99;

/// The file of a fleet.
#[derive(Clone, Debug, PartialEq)]
pub struct FleetConfig {
    /// The name of the cluster.
    pub scope: String,
    /// The size and the waiting times.
    pub policy: FleetPolicy,
    /// The file with the key of the record.
    pub key_file: String,
    /// Where the record and the backups are.
    pub repository: Repository,
    /// The name of the cluster in the repository.
    pub stanza: String,
    /// The program of pgBackRest.
    pub engine: String,
    /// What the first member's configuration gets. It names files by their whole paths.
    pub member: Map<String, Value>,
    /// All files that it names.
    pub files: Vec<FileSetting>,
}

/// What `pgherd up` tells the other programs of its host, in a file beside the certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetMarker {
    /// The path of the fleet's file.
    pub file: String,
    /// See [`HostReport::fleet_authority`](pgherd_cluster::rotation::HostReport::fleet_authority).
    pub authority: Option<String>,
    /// Why the record could not be used for several beats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record_error: Option<String>,
}

/// When a fleet acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FleetPolicy {
    /// The least number of machines that the platform keeps.
    pub size: usize,
    /// How long a host must be silent before it is forgotten.
    pub forget_after: Duration,
    /// How long most hosts must be silent before a new generation begins; `None`: only on request.
    pub recover_after: Option<Duration>,
    /// The machines run the DCS, so it is lost with them.
    pub has_own_etcd: bool,
}

impl FleetPolicy {
    /// Whether this host can get a leader without a new generation.
    pub fn may_get_leader(&self, report: &HostReport) -> bool {
        match self.has_own_etcd {
            true => report.has_majority,
            false => report.wal.is_some() && report.phase != HostPhase::Left,
        }
    }

    /// How often each host writes and reads the record: 20 times within the shorter waiting time, from 1 to 10 s.
    pub fn beat(&self) -> Duration {
        let shorter = self.recover_after.map_or(self.forget_after, |time| time.min(self.forget_after));
        (shorter / 20).clamp(Duration::from_secs(1), Duration::from_secs(10))
    }

    /// The shortest silence on which a host acts.
    pub fn patience(&self) -> Duration {
        6 * self.beat()
    }
}

impl FleetConfig {
    /// Reads the text of the file at `path`, which is absolute. `read` reads the secrets that are in files.
    ///
    /// # Errors
    ///
    /// The error names the setting, its line, and what to write.
    pub fn build(path: &str, text: &str, read: SecretReader<'_>) -> Result<Self, ConfigError> {
        let no_variables = BTreeMap::new();
        let mut merged = overlay::assemble(&[(path.to_owned(), text.to_owned())], &no_variables)?;
        let mut member = merged.document.clone();
        check_names(&member).map_err(|error| error.located(&merged.origins))?;
        let mut files = merged.read_secrets(&no_variables, read)?;
        for file in &files {
            let keys: Vec<&str> = file.setting.split('.').collect();
            if let Some((key, parents)) = keys.split_last() {
                map_at(&mut member, parents).insert((*key).to_owned(), file.path.as_str().into());
            }
        }
        member.shift_remove("fleet");
        let directory = Path::new(path).parent().unwrap_or(Path::new("/"));
        let config = Self::read(&merged.document, directory).map_err(|error| error.located(&merged.origins))?;
        let named = |setting: &str, path: &str, is_secret| FileSetting {
            setting: setting.to_owned(),
            path: path.to_owned(),
            is_secret,
        };
        files.push(named("fleet.key_file", &config.key_file, true));
        if let Repository::S3(bucket) = &config.repository {
            files.extend(bucket.ca_file.iter().map(|path| named("backup.repository.ca_file", path, false)));
        }
        for value in declared::password_paths(&mut member) {
            let Some(path) = value.as_str().map(|path| directory.join(path).display().to_string()) else { continue };
            files.push(named(declared::DECLARED, &path, true));
            *value = path.into();
        }
        Ok(Self { member, files, ..config })
    }

    /// Adds the settings for the members to the configuration of one.
    pub fn adapt(&self, document: &mut Map<String, Value>) {
        document.retain(|key, _| self.policy.has_own_etcd || !EXTERNAL_DCS.contains(&key.as_str()));
        merge::patch(document, &self.member);
    }

    /// Puts this file's login at the store into a configuration from the leader. The machine has used that login for
    /// the record, and its own secret files need not fit the leader's key ID.
    pub fn use_own_login(&self, document: &mut Map<String, Value>) {
        let own = self.member.get("backup").and_then(|backup| backup.get("repository")?.as_object());
        let copied = document.get_mut("backup").and_then(|backup| backup.get_mut("repository")?.as_object_mut());
        let Some((own, copied)) = own.zip(copied) else { return };
        let is_login = |name: &str| STORE_LOGIN.contains(&name.replace('-', "_").trim_end_matches("_file"));
        copied.retain(|name, _| !is_login(name));
        copied.extend(own.clone().into_iter().filter(|(name, _)| is_login(name)));
    }

    /// Puts this file's `postgresql.declared` into a configuration from the leader, which may have older user data.
    pub fn use_own_declaration(&self, document: &mut Map<String, Value>) {
        if let Some(own) = self.member.get("postgresql").and_then(|section| section.get("declared")) {
            map_at(document, &["postgresql"]).insert("declared".to_owned(), own.clone());
        }
    }

    /// The names of this file's settings that a configuration from the leader does not have, or with another value.
    pub fn not_in_force(&self, document: &Map<String, Value>) -> Vec<String> {
        fn walk(path: &str, own: &Value, copied: &Value, found: &mut Vec<String>) {
            match own.as_object() {
                Some(own) => own.iter().for_each(|(key, own)| walk(&format!("{path}.{key}"), own, &copied[key], found)),
                None if merge::equal(own, copied) => {}
                None => found.push(path.to_owned()),
            }
        }
        let mut found = Vec::new();
        for (section, own) in &self.member {
            walk(section, own, document.get(section).unwrap_or(&Value::Null), &mut found);
        }
        found
    }

    /// What an agent would only warn of in the members' settings. `pgherd up` does not refuse that, because a later
    /// version may find more.
    pub fn mistakes(&self) -> Option<String> {
        let host = HostSettings {
            name: "a".to_owned(),
            site: None,
            address: "127.0.0.1".to_owned(),
            listen: "127.0.0.1".to_owned(),
            port: 5432,
            api_port: 8008,
            data_dir: "/data".to_owned(),
            bin_dir: None,
            socket_dir: None,
            pgpass: None,
        };
        let mut document = new_member(&self.scope, &host, "/tls", "/secrets", ("hosts", "127.0.0.1".into()));
        let usual = findings(&document);
        self.adapt(&mut document);
        let own = findings(&document).into_iter().filter(|it| it.severity > Severity::Info && !usual.contains(it));
        let mut texts = Vec::from_iter(own.map(|finding| finding.message));
        if let Repository::S3(bucket) = &self.repository {
            let text = |option| format!("backup.repository: the fleet's record cannot follow {option}; remove that");
            texts.extend(bucket.unsupported.iter().map(text));
        }
        Some(texts.join("; ")).filter(|text| !text.is_empty())
    }

    fn read(document: &Map<String, Value>, directory: &Path) -> Result<Self, ConfigError> {
        let findings = Findings::default();
        let top = Section::top(document, &findings);
        let scope = top.text("scope").ok_or_else(|| invalid("scope", "is missing; name the cluster"))?;
        if !is_name(&scope) {
            return Err(invalid("scope", NAME_RULE));
        }
        let (fleet, backup) = (top.section("fleet"), BackupConfig::read(&top.section("backup"), &scope));
        let policy = policy(&fleet, !has_external_dcs(document))?;
        let key_file = directory.join(fleet.text("key_file").unwrap_or_else(|| "fleet.key".to_owned()));
        if let Some(finding) = findings.into_vec().into_iter().next() {
            return Err(invalid(&finding.path, finding.message));
        }
        let Some((stanza, engine)) = backup.as_ref().and_then(|it| Some((it.stanza.clone(), it.pgbackrest()?))) else {
            return Err(invalid(
                "backup",
                "a fleet needs `engine: pgbackrest` and a `repository`, which keeps its record",
            ));
        };
        Ok(Self {
            scope,
            policy,
            key_file: key_file.display().to_string(),
            repository: Repository::of(engine)?,
            stanza,
            engine: engine.program.clone(),
            member: Map::new(),
            files: Vec::new(),
        })
    }
}

/// What an agent finds in its configuration, without the host.
fn findings(document: &Map<String, Value>) -> Vec<Finding> {
    let dynamic = map_at(&mut document.clone(), &["bootstrap", "dcs"]).clone();
    let of_member = LocalConfig::from_document(document.clone()).and_then(|(local, findings)| {
        PostgresConfig::build(&local, &dynamic).map(|(_, more)| [findings, more].concat())
    });
    let of_member = of_member.unwrap_or_else(|error| vec![Finding::error("", error.to_string())]);
    let mut all =
        [ignored::in_file(document), ignored::in_dynamic(&dynamic), Dynamic::from_document(&dynamic).1, of_member]
            .concat();
    all.extend(parameters::problems_in_file(&Value::Object(document.clone())));
    all.sort_by(|one, other| one.message.cmp(&other.message));
    all.dedup();
    all
}

fn has_external_dcs(document: &Map<String, Value>) -> bool {
    EXTERNAL_DCS.iter().any(|section| document.contains_key(*section))
}

/// Refuses what is misspelt, and what differs between the machines.
fn check_names(document: &Map<String, Value>) -> Result<(), ConfigError> {
    let keys = |section: &str| document.get(section).and_then(Value::as_object).into_iter().flat_map(Map::keys);
    let unknown = |prefix: &str, key: &str, known: &[&str]| {
        let known: Vec<String> = known.iter().map(|name| (*name).to_owned()).collect();
        let next = difflib::did_you_mean(key, &known).unwrap_or_else(|| format!("it has: {}", known.join(", ")));
        Err(invalid(&format!("{prefix}{key}"), format!("does not belong into the file of a fleet; {next}")))
    };
    let namespace = has_external_dcs(document).then_some("namespace");
    let sections = Vec::from_iter(SECTIONS.into_iter().chain(EXTERNAL_DCS).chain(namespace));
    if let Some(key) = document.keys().find(|key| !sections.contains(&key.as_str())) {
        return unknown("", key, &sections);
    }
    for (index, section) in EXTERNAL_DCS.into_iter().filter(|section| document.contains_key(*section)).enumerate() {
        if index > 0 {
            return Err(invalid(section, "is a second DCS; remove one"));
        }
        if keys(section).next().is_none() || keys(section).any(|key| key == "hosts_file") {
            return Err(invalid(section, "name the servers in it; without it, the machines run etcd themselves"));
        }
    }
    if let Some(key) = keys("fleet").find(|key| !SETTINGS.contains(&key.as_str())) {
        return unknown("fleet.", key, &SETTINGS);
    }
    let own = keys("postgresql").find(|key| OF_HOST.contains(&key.as_str()));
    own.map_or(Ok(()), |key| Err(invalid(&format!("postgresql.{key}"), "is chosen by `pgherd up`; remove it")))
}

fn policy(fleet: &Section<'_>, has_own_etcd: bool) -> Result<FleetPolicy, ConfigError> {
    let size = fleet.text("size").and_then(|text| text.trim().parse().ok()).filter(|size| (1..=LARGEST).contains(size));
    let size = size.ok_or_else(|| {
        invalid(
            "fleet.size",
            format!("write the least number of machines that the platform keeps, from 1 to {LARGEST}"),
        )
    })?;
    let time = |key: &str, text: &str, or: &str| {
        let time = duration::or_seconds(text).filter(|time| *time >= SHORTEST);
        let least = SHORTEST.as_secs();
        time.ok_or_else(|| {
            invalid(&fleet.path_of(key), format!("write a time of at least {least}s, such as 10min{or}"))
        })
    };
    let text = |key: &str| fleet.value(key).map(merge::text);
    let forget_after = time("forget_after", text("forget_after").as_deref().unwrap_or("10min"), "")?;
    let recover_after = text("recover_after").filter(|text| !text.trim().eq_ignore_ascii_case("never"));
    let recover_after = recover_after.map(|text| time("recover_after", &text, ", or never")).transpose()?;
    Ok(FleetPolicy { size, forget_after, recover_after, has_own_etcd })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const BACKUP: &str = "backup: {engine: pgbackrest, repository: /b}";
    const S3: &str = "type: s3, path: /demo, bucket: b, endpoint: s3.example.com, region: r";

    fn build(text: &str) -> Result<FleetConfig, String> {
        let mut read = |file: &FileSetting| Ok(Some(format!("in {}", file.path)));
        FleetConfig::build("/etc/pgherd/fleet.yml", text, &mut read).map_err(|error| error.to_string())
    }

    fn with_repository(repository: &str) -> Result<FleetConfig, String> {
        build(&format!("scope: demo\nfleet: {{size: 3}}\nbackup: {{engine: pgbackrest, repository: {{{repository}}}}}"))
    }

    #[test]
    fn a_fleet_recovers_only_if_its_owner_says_so() {
        for (setting, seconds, beat) in [
            ("", None, 10),
            (", recover_after: never", None, 10),
            (", recover_after: 10min", Some(600), 10),
            (", recover_after: 60", Some(60), 3),
            (", forget_after: 10s", None, 1),
        ] {
            let config = build(&format!("scope: demo\nfleet: {{size: 3{setting}}}\n{BACKUP}")).unwrap();
            assert_eq!(config.policy.recover_after, seconds.map(Duration::from_secs), "{setting}");
            assert_eq!(config.policy.beat().as_secs(), beat, "{setting}");
            assert_eq!(config.key_file, "/etc/pgherd/fleet.key");
        }
    }

    #[test]
    fn every_value_that_cannot_be_used_is_an_error() {
        for (text, said) in [
            (format!("fleet: {{size: 3}}\n{BACKUP}"), "scope: is missing"),
            (format!("scope: demo\n{BACKUP}"), "fleet.size"),
            (format!("scope: ../x\nfleet: {{size: 3}}\n{BACKUP}"), "begin with a letter"),
            (format!("scope: demo\nfleet: {{size: 0}}\n{BACKUP}"), "from 1 to 99"),
            (format!("scope: demo\nfleet: {{size: 3, recover_afer: 1h}}\n{BACKUP}"), "recover_after"),
            (format!("scope: demo\nfleet: {{size: 3, recover_after: off}}\n{BACKUP}"), "or never"),
            (format!("scope: demo\nfleet: {{size: 3, recover_after: 0}}\n{BACKUP}"), "at least 10s"),
            (format!("scope: demo\nfleet: {{size: 3, forget_after: never}}\n{BACKUP}"), "fleet.forget_after"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\nkubernetes: {{}}"), "kubernetes: does not belong"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\nnamespace: /a"), "namespace: does not belong"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\netcd3: {{}}"), "name the servers"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\netcd: {{hosts_file: a}}"), "name the servers"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\netcd: {{host: a}}\nconsul: {{host: a}}"), "second"),
            (format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\npostgresql: {{data_dir: /d}}"), "is chosen by"),
            ("scope: demo\nfleet: {size: 3}".to_owned(), "needs `engine: pgbackrest`"),
            ("scope: demo\nfleet: {size: 3}\nbackup: {engine: pgbackrest, repository: b}".to_owned(), "repository"),
        ] {
            let error = build(&text).unwrap_err();
            assert!(error.contains(said), "{text}: {error}");
        }
    }

    #[test]
    fn a_setting_of_the_store_counts_for_the_record_or_is_refused() {
        let with = |more: &str| with_repository(&format!("{S3}, key_type: auto{more}")).unwrap();
        let Repository::S3(bucket) = with(", kms_key_id: k, requester_pays: true").repository else { panic!() };
        assert_eq!((bucket.kms_key_id.as_deref(), bucket.requester_pays), (Some("k"), true));
        for (more, option) in
            [(", sse_customer_key: k", "sse-customer-key"), ("}, options: {repo1-storage-host: h", "storage-host")]
        {
            assert!(with(more).mistakes().is_some_and(|text| text.contains(option)), "{more}");
        }
    }

    #[test]
    fn settings_that_the_leaders_configuration_lacks_are_named() {
        let fleet = |more: &str| build(&format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\n{more}")).unwrap();
        let (old, mut document) = (fleet("postgresql: {parameters: {work_mem: 4MB}}"), Map::new());
        old.adapt(&mut document);
        assert_eq!(old.not_in_force(&document), Vec::<String>::new());
        let new = fleet("postgresql: {parameters: {work_mem: 8MB}}\nlog: {type: json}");
        let mut names = new.not_in_force(&document);
        names.sort();
        assert_eq!(names, ["log.type", "postgresql.parameters.work_mem"]);
    }

    #[test]
    fn settings_without_effect_are_found_before_a_machine_starts() {
        let mistakes =
            |more: &str| build(&format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\n{more}")).unwrap().mistakes();
        assert_eq!(mistakes("bootstrap: {dcs: {ttl: 30, postgresql: {parameters: {work_mem: 8MB}}}}"), None);
        assert_eq!(mistakes("postgresql: {parameters: {pg_stat_statements.max: 100}}"), None);
        assert_eq!(mistakes("bootstrap: {backup: {accept_loss: true}}\nlog: {type: json}"), None);
        assert_eq!(with_repository(&format!("{S3}, key: k, key_secret_file: s")).unwrap().mistakes(), None);
        for (more, said) in [
            ("postgresql: {paramters: {}}", "paramters"),
            ("postgresql: {parameters: {shared_buffers: lots}}", "lots"),
            ("postgresql: {parameters: {work_memm: 8MB}}", "did you mean `work_mem`"),
            ("postgresql: {parameters_replica: {work_memm: 8MB}}", "work_memm"),
            ("bootstrap: {dcs: {postgresql: {parameters: {work_mem: 8 megs}}}}", "8 megs"),
            ("postgresql: {declared: {roles: {app: {password: x}}}}", "password_file"),
            ("postgresql: {declared: {roles: {replicator: {}}}}", "another name"),
            ("bootstrap: {dcs: {postgresql: {memory: half}}}", "half"),
            ("log: {level: LOUD}", "LOUD"),
            ("consul: {host: a, tokn: b}", "tokn"),
            ("bootstrap: {dcs: {ttl: banana}}", "banana"),
            ("bootstrap: {dcs: {backup: {retension: {full: 3}}}}", "retension"),
        ] {
            assert!(mistakes(more).is_some_and(|text| text.contains(said)), "{more}: {:?}", mistakes(more));
        }
    }

    #[test]
    fn an_external_dcs_replaces_the_own_etcd() {
        for section in EXTERNAL_DCS {
            let servers = if section == "zookeeper" { json!({"hosts": ["a:1"]}) } else { json!({"host": "a:1"}) };
            let text = format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\nnamespace: /a\n{section}: {servers}");
            let (config, mut document) = (build(&text).unwrap(), Map::new());
            document.insert("etcd3".to_owned(), json!({"hosts_file": "servers"}));
            config.adapt(&mut document);
            assert_eq!((config.policy.has_own_etcd, config.mistakes()), (false, None), "{section}");
            assert_eq!((&document[section], document.contains_key("etcd3")), (&servers, section == "etcd3"));
        }
    }

    #[test]
    fn the_role_of_the_machine_is_used_only_on_request() {
        assert!(with_repository(S3).unwrap_err().contains("`key` is missing"));
        assert!(with_repository("type: sftp, host: h, path: /b").unwrap_err().contains("`type: s3`"));
        for (more, url, has_keys) in [
            ("key_type: auto", "https://b.s3.example.com", false),
            ("key: k, key_secret: s, uri_style: path, port: 9000", "https://s3.example.com:9000", true),
        ] {
            let Repository::S3(bucket) = with_repository(&format!("{S3}, {more}")).unwrap().repository else {
                panic!("{more}")
            };
            assert_eq!((bucket.url.as_str(), bucket.keys.is_some()), (url, has_keys));
        }
    }

    #[test]
    fn a_new_member_has_no_part_of_the_leaders_login() {
        for (own, expected) in [
            ("key: new, key_secret_file: /s", json!({"bucket": "b", "key": "new", "key_secret_file": "/s"})),
            ("key_type: auto", json!({"bucket": "b", "key_type": "auto"})),
        ] {
            let repository = json!({"bucket": "b", "key_file": "/old", "key_secret": "old", "token": "old"});
            let mut document = json!({"backup": {"repository": repository}});
            with_repository(&format!("{S3}, {own}")).unwrap().use_own_login(document.as_object_mut().unwrap());
            assert_eq!(document["backup"]["repository"], expected, "{own}");
        }
    }

    #[test]
    fn a_machine_gets_the_declaration_and_the_password_files_of_its_own_user_data() {
        let section = |path: &str| json!({"declared": {"roles": {"app": {"password_file": path}}}});
        let more = format!("postgresql: {}\nbootstrap: {{dcs: {{postgresql: {}}}}}", section("a"), section("/b"));
        let config = build(&format!("scope: demo\nfleet: {{size: 3}}\n{BACKUP}\n{more}")).unwrap();
        assert_eq!(Vec::from_iter(config.files[1..].iter().map(|file| &*file.path)), ["/etc/pgherd/a", "/b"]);
        let mut document = json!({"postgresql": {"declared": {"roles": {"old": {}}}}});
        config.use_own_declaration(document.as_object_mut().unwrap());
        assert_eq!((&document["postgresql"], config.mistakes()), (&section("/etc/pgherd/a"), None));
    }

    #[test]
    fn members_get_the_whole_paths_of_files_and_no_secret() {
        let config = with_repository(&format!("{S3}, key: k, key_secret_file: s3.secret")).unwrap();
        let repository = &config.member["backup"]["repository"];
        assert_eq!(
            (&repository["key_secret_file"], &repository["key_secret"]),
            (&json!("/etc/pgherd/s3.secret"), &Value::Null)
        );
        assert!(!config.member.contains_key("fleet"));
        assert_eq!(
            Vec::from_iter(config.files.iter().map(|file| &*file.path)),
            ["/etc/pgherd/s3.secret", "/etc/pgherd/fleet.key"]
        );
    }
}
