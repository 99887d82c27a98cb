//! The effective `postgresql` section: defaults, the dynamic configuration, and the member's file, in this order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use pgherd_cluster::declared::Declaration;
use serde_json::{Map, Value, json};

use pgherd_cluster::MemberName;
use pgherd_cluster::tags::{as_boolish, is_truthy};
use pgherd_cluster::upgrade::UpgradeRecord;

use super::address::{join_host_port, split_host_port};
use super::backup::{BACKUP_METHOD, BackupConfig, shell_quote};
use super::by_role::{self, SettingsRole};
use super::citus::{CitusConfig, logins, set_parameters};
use super::declared;
use super::dynamic::{Dynamic, StandbyCluster, uses_slots};
use super::finding::{ConfigError, Finding};
use super::keepalive::Keepalive;
use super::local::LocalConfig;
use super::open_access::trusted;
use super::parameters::{self, canonical_name, is_controlled, is_recovery_parameter, parameter_text, units};
use super::places::Places;
use super::reader::{Findings, Section};
use super::secret::Secret;
use super::sizing::Sizing;
pub use roles::RoleSettings;

mod citus;
mod roles;

/// All settings for managing the local server. A change of the member's file or of the dynamic configuration creates a
/// new value.
#[derive(Clone, Debug, PartialEq)]
pub struct PostgresConfig {
    /// The member's name. It is also the `application_name` and the name of the replication slot.
    pub name: MemberName,
    /// The cluster's name, for the parameter `cluster_name`.
    pub scope: String,
    /// Addresses from `listen`, separated by commas.
    pub listen_addresses: String,
    /// Port from `listen`.
    pub port: u16,
    /// `host:port` at which others reach the server; by default the local TCP address.
    pub connect_address: String,
    /// `host:port` of a connection pooler in front of the server.
    pub proxy_address: Option<String>,
    /// Data directory.
    pub data_dir: String,
    /// Directory of the configuration files; by default the data directory.
    pub config_dir: String,
    /// Name of the main configuration file without `.conf`; `postgresql` by default.
    pub config_base_name: String,
    /// Directory of PostgreSQL's programs. Empty: search `PATH`, then the versioned directories of the system.
    pub bin_dir: String,
    /// The last upgrade of the cluster to another major version.
    pub upgrade: Option<UpgradeRecord>,
    /// Alternative names of programs, by their usual names.
    pub bin_name: BTreeMap<String, String>,
    /// Database to which the agent connects.
    pub database: String,
    /// Path of the password file that the agent writes.
    pub pgpass: Option<String>,
    /// The superuser.
    pub superuser: Credentials,
    /// The user for replication.
    pub replication: Credentials,
    /// The user for `pg_rewind`. `None`: the superuser.
    pub rewind: Option<Credentials>,
    /// Parameters from the dynamic configuration and the member's file, as written to the configuration file.
    /// Controlled parameters are validated and always present.
    pub parameters: BTreeMap<String, String>,
    /// The names of those parameters in it that name a file and come from the dynamic configuration. The file may be
    /// that of another member.
    pub shared_places: BTreeSet<String>,
    /// Lines of `pg_hba.conf`. `None`: the agent does not manage the file.
    pub pg_hba: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`. `None`: the agent does not manage the file.
    pub pg_ident: Option<Vec<String>>,
    /// Lines of `pg_hosts.conf`, from PostgreSQL 19 on. `None`: the agent does not manage the file.
    pub pg_hosts: Option<Vec<String>>,
    /// What [`Self::in_role`] replaces. Empty: no role has settings of its own.
    pub roles: BTreeMap<SettingsRole, RoleSettings>,
    /// A configuration file to include instead of the base file.
    pub custom_conf: Option<String>,
    /// Recovery parameters.
    pub recovery_conf: BTreeMap<String, String>,
    /// Replica creation methods, in order.
    pub create_replica_methods: Vec<String>,
    /// Replica creation methods from the section `standby_cluster`. `None`: this is not a standby cluster.
    pub standby_methods: Option<Vec<String>>,
    /// `standby_cluster.use_member_name`: `name` is the `application_name` on the remote primary, too.
    pub uses_member_name_remotely: bool,
    /// Settings of custom replica creation methods, by name.
    pub methods: BTreeMap<String, Map<String, Value>>,
    /// Options of `pg_basebackup`, as a list or a mapping.
    pub basebackup: Value,
    /// Options of `pg_rewind`, as a list or a mapping.
    pub rewind_options: Value,
    /// Callback scripts by event (`on_start`, …).
    pub callbacks: BTreeMap<String, String>,
    /// Command to run before a promotion.
    pub pre_promote: Option<String>,
    /// Command to run before a stop.
    pub before_stop: Option<String>,
    /// Use `pg_rewind` for a former primary whose data has diverged.
    pub use_pg_rewind: bool,
    /// Clone the member again when `pg_rewind` fails.
    pub remove_data_directory_on_rewind_failure: bool,
    /// Clone a diverged member again when it cannot be rewound.
    pub remove_data_directory_on_diverged_timelines: bool,
    /// Which old data directories are kept after a new clone.
    pub failed_copies: FailedCopies,
    /// The agent connects through the Unix socket.
    pub use_unix_socket: bool,
    /// Replication tools connect through the Unix socket.
    pub use_unix_socket_repl: bool,
    /// How long a start may take until the agent reports it as slow.
    pub pg_ctl_timeout: Duration,
    /// A stop without progress for this long becomes an immediate shutdown; see [`Dynamic::stop_limit`].
    pub stop_limit: Duration,
    /// Kerberos service name.
    pub krbsrvname: Option<String>,
    /// Create a replication slot for each member.
    pub use_slots: bool,
    /// `synchronized_standby_slots` follows from `synchronous_standby_names`.
    pub manages_standby_slots: bool,
    /// When connections to other servers count as dead.
    pub keepalive: Keepalive,
    /// Backups. `None`: not configured.
    pub backup: Option<BackupConfig>,
    /// `None`: the cluster has no groups.
    pub citus: Option<CitusConfig>,
    /// The roles, databases and extensions that the leader creates.
    pub declared: Declaration,
    /// What follows from `memory`; `parameters` contains it. `None`: it is not set.
    pub sizing: Option<Sizing>,
}

/// Limits for data directories that are kept after a new clone has replaced them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedCopies {
    /// Maximum number of directories; 0: the old directory is deleted.
    pub count: usize,
    /// Maximum total size in bytes. The oldest directories are deleted first.
    pub bytes: u64,
}

impl Default for FailedCopies {
    fn default() -> Self {
        Self { count: 3, bytes: 100 << 30 }
    }
}

impl FailedCopies {
    fn read(section: &Section<'_>) -> Self {
        let default = Self::default();
        let count = section.within("keep_failed_copies", 0, i64::MAX).and_then(|count| usize::try_from(count).ok());
        let megabytes = section.amount("keep_failed_size", "MB");
        Self {
            count: count.unwrap_or(default.count),
            bytes: megabytes.map_or(default.bytes, |size| size.saturating_mul(1 << 20)),
        }
    }
}

/// User name, password and connection options of one user.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Credentials {
    /// User name.
    pub username: Option<String>,
    /// Password.
    pub password: Option<Secret>,
    /// Other connection options by libpq keyword (`sslmode`, `sslcert`, …).
    pub options: BTreeMap<String, String>,
}

const DEFAULT_PORT: u16 = 5432;

/// Keys that are valid only in a member's file. In the dynamic configuration, they have no effect.
pub const LOCAL_ONLY: [&str; 7] =
    ["connect_address", "proxy_address", "listen", "config_dir", "data_dir", "pgpass", "authentication"];

/// Mappings in the section that do not configure a replica creation method.
const NOT_METHODS: [&str; 9] = [
    "parameters",
    "authentication",
    "callbacks",
    "bin_name",
    "recovery_conf",
    "basebackup",
    "rewind",
    "pg_rewind",
    "declared",
];

impl PostgresConfig {
    /// The connection URL in the member's DCS key, without credentials.
    pub fn conn_url(&self) -> String {
        format!("postgres://{}/{}", self.connect_address, self.database)
    }

    /// Whether a member with these access rules may ask for a password in clear text. The methods that do so are listed
    /// in the PostgreSQL manual, chapter "Client Authentication". `true` if the rules are not known. Those of every
    /// role count, because the other member has another one.
    pub fn may_ask_for_cleartext_password(&self) -> bool {
        const IN_CLEAR: [&str; 5] = ["password", "ldap", "pam", "radius", "bsd"];
        let is_in_clear = |line: &String| {
            let mut words = line.split_whitespace().map(|word| word.trim_matches('"'));
            words.any(|word| IN_CLEAR.contains(&word) || word.starts_with("include"))
        };
        let may_ask = |has_other_file: bool, lines: &Option<Vec<String>>| {
            has_other_file || lines.as_ref().is_none_or(|lines| lines.iter().any(is_in_clear))
        };
        if self.roles.is_empty() {
            return may_ask(self.parameters.contains_key("hba_file"), &self.pg_hba);
        }
        let roles = SettingsRole::in_cluster(self.standby_methods.is_some());
        let mut roles = roles.iter().filter_map(|role| self.roles.get(role));
        roles.any(|role| may_ask(role.has_parameter("hba_file"), &role.pg_hba))
    }

    /// The first directory in which the server creates a socket.
    pub fn socket_directory(&self) -> Option<&str> {
        let directories = self.parameters.get("unix_socket_directories").map(String::as_str);
        let mut directories = directories.unwrap_or("/var/run/postgresql").split(',').map(str::trim);
        directories.find(|directory| directory.starts_with('/'))
    }

    /// The same URL through the connection pooler, if there is one.
    pub fn proxy_url(&self) -> Option<String> {
        Some(format!("postgres://{}/{}", self.proxy_address.as_ref()?, self.database))
    }

    /// The replica creation methods that need no leader, in order.
    pub fn leaderless_methods(&self) -> Vec<String> {
        let needs_none = |method: &&String| {
            let section = self.methods.get(*method).filter(|_| *method != "basebackup");
            section.and_then(|section| section.get("no_leader")).is_some_and(is_truthy)
        };
        let configured = self.standby_methods.as_ref().unwrap_or(&self.create_replica_methods);
        configured.iter().filter(needs_none).cloned().collect()
    }

    /// Builds the effective configuration of the server from defaults, the dynamic configuration and the member's file.
    ///
    /// Parameters are merged one by one; every other key in the file replaces that of the dynamic configuration.
    /// Controlled parameters and `use_slots` come only from the dynamic configuration. The result has the common
    /// settings; see [`Self::in_role`].
    ///
    /// # Errors
    ///
    /// Fails when `postgresql` or its `parameters` is not a mapping, an address is invalid, or `listen` or `data_dir`
    /// is missing. The caller keeps the previous configuration then.
    pub fn build(local: &LocalConfig, dynamic: &Map<String, Value>) -> Result<(Self, Vec<Finding>), ConfigError> {
        let own = section_of(&local.document, "the configuration file")?;
        let shared = section_of(dynamic, "the dynamic configuration")?;
        let shared_parameters = parameters_of(shared)?;
        let own_parameters = parameters_of(own)?;
        let effective = effective(shared, own);
        let findings = Findings::default();
        let top = Section::top(&effective, &findings);
        let section = top.section("postgresql");
        let mut config = Self::read(local, &section)?;

        let mut found = Vec::new();
        // These findings are dropped: the reader of the dynamic configuration reports them.
        let dropped = Findings::default();
        let top = Section::top(dynamic, &dropped);
        config.standby_methods =
            StandbyCluster::read(&top.section("standby_cluster")).map(|standby| standby.create_replica_methods);
        config.uses_member_name_remotely = top.section("standby_cluster").flag("use_member_name", false);
        let settings = Dynamic::from_document(dynamic).0;
        config.stop_limit = settings.stop_limit();
        config.manages_standby_slots =
            settings.manage_synchronized_standby_slots && settings.is_synchronous() && config.use_slots;
        config.upgrade = settings.upgrade;
        config.keepalive = Keepalive::for_ttl(settings.ttl);
        config.parameters = parameters::with_defaults(shared_parameters, &mut found);
        found.into_iter().for_each(|finding| findings.add(finding));
        for map in [shared_parameters, own_parameters] {
            add_parameters(&mut config.parameters, map, &section.section("parameters"));
        }
        config.sizing = Sizing::read(&section, local.host_memory, &config.parameters);
        config.parameters.extend(config.sizing.iter().flat_map(|sizing| sizing.parameters.clone()));
        config.declared = config.read_declared(section.value("declared").unwrap_or(&Value::Null));
        declared::findings(&config.declared).into_iter().for_each(|finding| findings.add(finding));
        config.roles = config.read_roles(&section, |config, key| {
            let of_role = section.section(key);
            let more = of_role.map().unwrap_or(&EMPTY);
            add_parameters(&mut config.parameters, more, &of_role);
            let mut origins = [shared_parameters.clone(), own_parameters.clone()];
            origins[usize::from(own.contains_key(key))].extend(more.clone());
            config.settle_places(&origins[0], &origins[1], &section.section("parameters"));
            config.derive_parameters();
            set_backup_defaults(config, &section);
        });
        config.settle_places(shared_parameters, own_parameters, &section.section("parameters"));
        config.derive_parameters();
        config.admit_groups();
        config.report_shared_only(own, own_parameters, &section);
        set_backup_defaults(&mut config, &section);
        let mut findings = findings.into_vec();
        if !config.roles.is_empty() {
            // The common settings were read for each role.
            let mut seen = BTreeSet::new();
            findings.retain(|finding| seen.insert((finding.path.clone(), finding.message.clone())));
        }
        Ok((config, findings))
    }

    /// The findings of [`Self::build`] about a dynamic configuration, as a member without settings of its own has them.
    pub fn check_shared(dynamic: &Map<String, Value>) -> Vec<Finding> {
        let user = json!({"username": "pgherd"});
        let users = json!({"superuser": user, "replication": user});
        let postgresql = json!({"listen": "h", "data_dir": "/d", "authentication": users});
        let file = json!({"scope": "s", "name": "n", "restapi": {"listen": "h:1"}, "postgresql": postgresql});
        let local = LocalConfig::from_document(file.as_object().cloned().unwrap_or_default());
        local.and_then(|(local, _)| Self::build(&local, dynamic)).map(|(_, findings)| findings).unwrap_or_default()
    }

    /// Reports the values in the member's file that only the dynamic configuration can set, and that are not in force.
    fn report_shared_only(&self, own: &Map<String, Value>, own_parameters: &Map<String, Value>, section: &Section<'_>) {
        let report = |key: &str| {
            let path = section.path_of(key);
            let why = "because all members share it: set it with `pgherdctl edit-config`";
            section.warn(key, format!("`{path}` has no effect in a member's file, {why}"));
        };
        if own.contains_key("use_slots") && uses_slots(Some(own)) != self.use_slots {
            report("use_slots");
        }
        if section.map().and_then(|map| map.get("use_slots")).is_some_and(|value| as_boolish(value).is_none()) {
            section.reject_value("use_slots", "is not a boolean (true or false); false is used");
        }
        for (name, value) in own_parameters {
            let (Some(entry), Some(wanted)) = (parameters::controlled(name), parameter_text(value)) else { continue };
            let in_force = self.parameters.get(entry.name).map(String::as_str).or(entry.default).unwrap_or_default();
            let key = format!("parameters.{name}");
            match entry.default {
                _ if units::is_same("enum", None, &wanted, in_force) => {}
                Some(_) => report(&key),
                None => section.warn(&key, parameters::derived(name).message),
            }
        }
    }

    fn read(local: &LocalConfig, section: &Section<'_>) -> Result<Self, ConfigError> {
        let (listen_addresses, port) = listen(section)?;
        let data_dir = required(section, "data_dir")?;
        let authentication = section.section("authentication");
        let connect_address = match address(section, "connect_address")? {
            Some(address) => address,
            None => join_host_port(local_host(&listen_addresses), port),
        };
        Ok(Self {
            name: local.name.clone(),
            scope: local.scope.clone(),
            listen_addresses,
            port,
            connect_address,
            proxy_address: address(section, "proxy_address")?,
            config_dir: section.text("config_dir").unwrap_or_else(|| data_dir.clone()),
            data_dir,
            config_base_name: section.text("config_base_name").unwrap_or_else(|| "postgresql".to_owned()),
            bin_dir: section.text("bin_dir").unwrap_or_default(),
            upgrade: None,
            bin_name: section.text_map("bin_name"),
            database: section.text("database").unwrap_or_else(|| "postgres".to_owned()),
            pgpass: section.text("pgpass"),
            superuser: Credentials::required(&authentication, "superuser"),
            replication: Credentials::required(&authentication, "replication"),
            rewind: Credentials::read(&authentication.section("rewind")),
            parameters: BTreeMap::new(),
            shared_places: BTreeSet::new(),
            pg_hba: pg_hba(section, "pg_hba"),
            pg_ident: lines(section, "pg_ident"),
            pg_hosts: lines(section, "pg_hosts"),
            roles: BTreeMap::new(),
            custom_conf: section.text("custom_conf"),
            recovery_conf: recovery_conf(section),
            standby_methods: None,
            uses_member_name_remotely: false,
            create_replica_methods: section
                .texts("create_replica_methods")
                .or_else(|| section.texts("create_replica_method"))
                .filter(|methods| !methods.is_empty())
                .unwrap_or_else(|| vec!["basebackup".to_owned()]),
            methods: methods(section),
            basebackup: section.value("basebackup").cloned().unwrap_or_default(),
            rewind_options: section.value("rewind").cloned().unwrap_or_default(),
            callbacks: section.text_map("callbacks"),
            pre_promote: section.text("pre_promote"),
            before_stop: section.text("before_stop"),
            use_pg_rewind: section.flag("use_pg_rewind", false),
            remove_data_directory_on_rewind_failure: section.flag("remove_data_directory_on_rewind_failure", false),
            remove_data_directory_on_diverged_timelines: section
                .flag("remove_data_directory_on_diverged_timelines", false),
            failed_copies: FailedCopies::read(section),
            use_unix_socket: section.flag("use_unix_socket", false),
            use_unix_socket_repl: section.flag("use_unix_socket_repl", false),
            pg_ctl_timeout: Duration::from_secs(section.amount("pg_ctl_timeout", "s").unwrap_or(60)),
            stop_limit: Dynamic::default().stop_limit(),
            krbsrvname: section.text("krbsrvname"),
            use_slots: uses_slots(section.map()),
            manages_standby_slots: false,
            keepalive: Keepalive::default(),
            backup: local.backup.clone(),
            citus: local.citus.clone(),
            declared: Declaration::default(),
            sizing: None,
        })
    }

    fn read_declared(&self, value: &Value) -> Declaration {
        let users = self.rewind.iter().chain([&self.superuser, &self.replication]);
        match self.citus {
            Some(_) => declared::read_with_citus(value),
            None => declared::read(value, &Vec::from_iter(users.filter_map(|user| user.username.as_deref()))),
        }
    }

    /// Gives the settings of this member precedence over parameters that name the same files.
    fn settle_places(&mut self, shared: &Map<String, Value>, own: &Map<String, Value>, section: &Section<'_>) {
        let places = Places::new(&self.data_dir, &self.config_dir, &self.config_base_name);
        self.shared_places = places.settle(&mut self.parameters, shared, own, section);
        self.custom_conf = self.custom_conf.take().filter(|path| !places.is_generated(path));
    }

    /// Sets the parameters that follow from other settings, and moves recovery parameters to `recovery_conf`, whose
    /// previous content they replace.
    fn derive_parameters(&mut self) {
        self.parameters.insert("listen_addresses".to_owned(), self.listen_addresses.clone());
        self.parameters.insert("port".to_owned(), self.port.to_string());
        self.parameters.insert("cluster_name".to_owned(), self.scope.clone());
        if let Some(citus) = &self.citus {
            let socket = self.socket_directory().filter(|_| self.use_unix_socket);
            let own_host = socket.unwrap_or_else(|| local_host(&self.listen_addresses)).to_owned();
            set_parameters(&mut self.parameters, &own_host);
            if citus.trusts_certificates {
                logins::present_certificate(&mut self.parameters);
            }
        }
        let all = std::mem::take(&mut self.parameters).into_iter();
        let (recovery, others): (BTreeMap<_, _>, _) = all.partition(|(name, _)| is_recovery_parameter(name));
        self.parameters = others;
        if !recovery.is_empty() {
            self.recovery_conf = recovery;
        }
    }
}

impl Credentials {
    fn read(section: &Section<'_>) -> Option<Self> {
        section.map().filter(|map| !map.is_empty())?;
        let mut options = section.text_keys();
        options.retain(|key, _| !["username", "password"].contains(&key.as_str()));
        Some(Self { username: section.text("username"), password: section.secret("password"), options })
    }

    fn required(authentication: &Section<'_>, user: &str) -> Self {
        let credentials = Self::read(&authentication.section(user)).unwrap_or_default();
        if credentials.username.is_none() {
            let path = authentication.path_of(user);
            let message =
                format!("{path}.username is not defined; connections are made as the operating system's user");
            authentication.warn(user, message);
        }
        credentials
    }
}

/// The settings of custom replica creation methods, by name.
fn methods(section: &Section<'_>) -> BTreeMap<String, Map<String, Value>> {
    let is_method = |name: &str| !NOT_METHODS.contains(&name) && !by_role::is_of_role(name);
    let all = section.map().into_iter().flatten().filter(|(name, _)| is_method(name));
    all.filter_map(|(name, value)| Some((name.clone(), value.as_object()?.clone()))).collect()
}

/// The lines of a file. `None`: there are none, so the agent does not manage it.
fn lines(section: &Section<'_>, key: &str) -> Option<Vec<String>> {
    section.texts(key).filter(|lines| !lines.is_empty())
}

/// The configured access rules. The first one that lets users in without a password is reported.
fn pg_hba(section: &Section<'_>, key: &str) -> Option<Vec<String>> {
    let lines = lines(section, key)?;
    if let Some(problem) = lines.iter().find_map(|line| trusted(line)) {
        section.warn(key, format!("{}: {problem}", section.path_of(key)));
    }
    Some(lines)
}

static EMPTY: LazyLock<Map<String, Value>> = LazyLock::new(Map::new);

fn section_of<'a>(document: &'a Map<String, Value>, whose: &str) -> Result<&'a Map<String, Value>, ConfigError> {
    as_map(document.get("postgresql"), "postgresql", whose)
}

fn parameters_of(section: &Map<String, Value>) -> Result<&Map<String, Value>, ConfigError> {
    as_map(section.get("parameters"), "postgresql.parameters", "the configuration")
}

/// A mapping. A missing or empty value of any type counts as an empty mapping.
fn as_map<'a>(value: Option<&'a Value>, path: &str, whose: &str) -> Result<&'a Map<String, Value>, ConfigError> {
    match value {
        Some(Value::Object(map)) => Ok(map),
        Some(other) if is_truthy(other) => {
            let message = format!("is not a mapping in {whose}; write `name: value` lines below it");
            Err(ConfigError::Invalid { path: path.to_owned(), message })
        }
        _ => Ok(&EMPTY),
    }
}

fn effective(shared: &Map<String, Value>, own: &Map<String, Value>) -> Map<String, Value> {
    let mut section = shared.clone();
    section.retain(|key, _| !LOCAL_ONLY.contains(&key.as_str()));
    let own = own.iter().filter(|(key, _)| *key != "use_slots");
    section.extend(own.map(|(key, value)| (key.clone(), value.clone())));
    Map::from_iter([("postgresql".to_owned(), Value::Object(section))])
}

/// Adds the parameters that are not controlled. A name replaces the same name in different case.
fn add_parameters(parameters: &mut BTreeMap<String, String>, map: &Map<String, Value>, section: &Section<'_>) {
    // PostgreSQL ignores the case of names.
    let mut spellings: BTreeMap<String, String> =
        parameters.keys().map(|name| (name.to_ascii_lowercase(), name.clone())).collect();
    for (name, value) in map.iter().filter(|(name, _)| !is_controlled(name)) {
        let name = canonical_name(name);
        if let Some(known) = spellings.insert(name.to_ascii_lowercase(), name.to_owned()) {
            parameters.remove(&known);
        }
        match parameter_text(value) {
            Some(text) => {
                parameters.insert(name.to_owned(), text);
            }
            None if value.is_null() => {}
            None => section.warn(name, format!("{} is not a single value and is ignored", section.path_of(name))),
        }
    }
}

fn required(section: &Section<'_>, key: &str) -> Result<String, ConfigError> {
    section.text(key).ok_or_else(|| ConfigError::Invalid {
        path: section.path_of(key),
        message: "is not defined; add it to the node's configuration file".to_owned(),
    })
}

fn not_an_address(section: &Section<'_>, key: &str, text: &str) -> ConfigError {
    let message = format!("'{text}' is not host:port; write for example 10.0.0.1:{DEFAULT_PORT}");
    ConfigError::Invalid { path: section.path_of(key), message }
}

fn listen(section: &Section<'_>) -> Result<(String, u16), ConfigError> {
    let text = required(section, "listen")?;
    split_host_port(&text, DEFAULT_PORT).ok_or_else(|| not_an_address(section, "listen", &text))
}

fn address(section: &Section<'_>, key: &str) -> Result<Option<String>, ConfigError> {
    let Some(text) = section.text(key) else { return Ok(None) };
    let (host, port) = split_host_port(&text, DEFAULT_PORT).ok_or_else(|| not_an_address(section, key, &text))?;
    if host.contains(',') {
        section.reject_value(key, "must be a single address; other members may not reach this one");
    }
    Ok(Some(join_host_port(&host, port)))
}

/// The host at which this machine reaches the server: `localhost` if the server listens there, else its first address.
pub fn local_host(listen_addresses: &str) -> &str {
    let mut addresses = listen_addresses.split(',').map(str::trim);
    let first = addresses.clone().next().unwrap_or("localhost");
    let is_local = |address: &str| ["*", "localhost", "0.0.0.0", "127.0.0.1"].contains(&address);
    if addresses.any(is_local) { "localhost" } else { first }
}

/// The address for connections to `localhost`; `None`: the server listens at all addresses of that name. The name also
/// stands for `::1`. If the server does not listen there, any user of this host can, and would get the agent's logins.
pub fn localhost_address(listen_addresses: &str) -> Option<&'static str> {
    let mut addresses = listen_addresses.split(',').map(str::trim);
    let has_all = addresses.any(|address| ["*", "localhost"].contains(&address));
    (!has_all).then_some("127.0.0.1")
}

fn recovery_conf(section: &Section<'_>) -> BTreeMap<String, String> {
    let recovery = section.section("recovery_conf");
    let pairs = recovery.map().into_iter().flatten();
    pairs.filter_map(|(name, value)| Some((name.clone(), parameter_text(value)?))).collect()
}

/// Sets the defaults of the server's configuration that backups need: `archive_command` writes WAL to the repository,
/// `restore_command` lets standbys read WAL that their upstream has removed, and new replicas are created from a
/// backup. Settings of the operator take precedence.
fn set_backup_defaults(config: &mut PostgresConfig, section: &Section<'_>) {
    let Some(backup) = config.backup.clone() else { return };
    let parameters = &mut config.parameters;
    let is_set = |name: &str| parameters.get(name).is_some_and(|value| !value.is_empty());
    if is_set("archive_command") || is_set("archive_library") {
        let message = "WAL is archived by the server's own archive_command or archive_library: backups can be restored only \
                       if that is the same repository";
        section.warn("parameters", message);
    } else {
        parameters.insert("archive_command".to_owned(), backup.archive_command(&config.data_dir));
        // In seconds. A quiet database would take days to fill a segment.
        parameters.entry("archive_timeout".to_owned()).or_insert_with(|| "60".to_owned());
    }
    parameters.entry("archive_mode".to_owned()).or_insert_with(|| "on".to_owned());
    let script = shell_quote(&BackupConfig::fetch_script(&config.data_dir)).replace('%', "%%");
    // `|| false` turns every failure into exit status 1: "this file is not available". After some others, for example
    // the shell's "command not found", recovery would abort (see `restore_command` in the manual).
    let get = || format!("sh {script} %f \"%p\" || false");
    config.recovery_conf.entry("restore_command".to_owned()).or_insert_with(get);
    let is_chosen = |key: &str| section.value(key).is_some();
    if !is_chosen("create_replica_methods") && !is_chosen("create_replica_method") {
        config.create_replica_methods.insert(0, BACKUP_METHOD.to_owned());
    }
}

#[cfg(test)]
mod tests;
