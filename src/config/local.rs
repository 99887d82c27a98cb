//! The configuration of one member: its YAML files, merged with the `PATRONI_*` variables.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_cluster::access::AccessRole;
use pgherd_cluster::declared::misplaced_passwords;
use pgherd_cluster::standby_names::PLACEHOLDER;
use pgherd_cluster::tags::{as_boolish, as_integer, is_truthy};
use pgherd_cluster::{MemberName, Tags};

use super::address::{join_host_port, split_host_port, split_one_host_port};
use super::backup::BackupConfig;
use super::ciphers;
use super::citus::{self, CitusConfig};
use super::dcs::DcsConfig;
use super::finding::{ConfigError, Finding, MissingSetting};
use super::merge::text;
use super::origin::Origins;
use super::overlay::{self, AUTHENTICATION_KEYS, MergedConfig};
use super::reader::{Findings, Section};
use super::secret::Secret;

/// The configuration of a member. `document` is the merged document, the other fields are its typed parts.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalConfig {
    /// Cluster name.
    pub scope: String,
    /// This member's name.
    pub name: MemberName,
    /// Key prefix in the DCS, default `service`.
    pub namespace: String,
    /// Where this member runs, such as a data centre.
    pub site: Option<String>,
    /// Log settings.
    pub log: LogConfig,
    /// The REST API of this member.
    pub restapi: RestApiConfig,
    /// Settings for requests to other members.
    pub ctl: CtlConfig,
    /// The DCS.
    pub dcs: DcsConfig,
    /// Backups. `None`: not configured.
    pub backup: Option<BackupConfig>,
    /// Settings for a new cluster. `None`: this member does not create one.
    pub bootstrap: Option<BootstrapConfig>,
    /// Watchdog settings.
    pub watchdog: WatchdogConfig,
    /// Tags, in the order of the file.
    pub tags: Tags,
    /// `None`: the cluster has no groups.
    pub citus: Option<CitusConfig>,
    /// The memory of the host or container in megabytes, which the agent adds. `None`: unknown.
    pub host_memory: Option<u64>,
    /// The merged document.
    pub document: Map<String, Value>,
}

/// Section `log`.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    /// Write JSON lines instead of plain text.
    pub is_json: bool,
    /// Minimum level: `DEBUG`, `INFO`, `WARNING`, `ERROR` or `CRITICAL`.
    pub level: String,
    /// Log the traces of errors only where debug lines are shown (`traceback_level: DEBUG`).
    pub is_traced_in_debug: bool,
    /// Plain text: a pattern as in Python's `logging`. JSON: a list of fields or of `{field: new name}`.
    pub format: Value,
    /// `strftime` format of the field `asctime`.
    pub dateformat: Option<String>,
    /// Additional fields of each JSON line.
    pub static_fields: Map<String, Value>,
    /// Directory of the file `patroni.log`. `None`: log to stderr or stdout.
    pub dir: Option<String>,
    /// Log to stdout instead of stderr. Patroni has no such setting.
    pub is_on_stdout: bool,
    /// Permission bits of the log file.
    pub mode: Option<u32>,
    /// Size in bytes at which the log file is rotated.
    pub file_size: u64,
    /// Number of rotated files to keep.
    pub file_num: u32,
    /// Minimum level by logger name.
    pub loggers: BTreeMap<String, String>,
    /// Maximum number of lines in the queue of the log writer; 0 means no limit.
    pub max_queue_size: usize,
    /// Omit a heartbeat line that equals the previous one.
    pub deduplicate_heartbeat_logs: bool,
}

/// Section `restapi`.
#[derive(Clone, Debug, PartialEq)]
pub struct RestApiConfig {
    /// `host:port` to listen on; an empty host or `*` means all addresses.
    pub listen: String,
    /// `host:port` at which other members reach the API.
    pub connect_address: String,
    /// User and password that protected endpoints require.
    pub authentication: Option<(String, Secret)>,
    /// Certificate file. `None`: no TLS.
    pub certfile: Option<String>,
    /// Key file. `None`: the key is in `certfile`.
    pub keyfile: Option<String>,
    /// Password of the key.
    pub keyfile_password: Option<Secret>,
    /// CA certificate file, to verify client certificates.
    pub cafile: Option<String>,
    /// Allowed cipher suites, as an OpenSSL cipher list.
    pub ciphers: Option<String>,
    /// Whether clients need a certificate.
    pub verify_client: VerifyClient,
    /// The roles of client certificates, by common name. `None`: every verified one administers, unless it also needs
    /// a password. Patroni has no such setting.
    pub certificate_roles: Option<BTreeMap<String, AccessRole>>,
    /// Addresses, networks and host names that may call protected endpoints; empty means all.
    pub allowlist: Vec<String>,
    /// Also allow the addresses of the cluster's members.
    pub allowlist_include_members: bool,
    /// Additional headers of responses.
    pub http_extra_headers: BTreeMap<String, String>,
    /// Additional headers under TLS. They take precedence over `http_extra_headers`.
    pub https_extra_headers: BTreeMap<String, String>,
    /// Maximum number of connections that wait to be accepted.
    pub request_queue_size: u32,
    /// Time limit for a client's TLS handshake. `None`: that of the server.
    pub handshake_timeout: Option<Duration>,
    /// Time limit for the head of a request, and again for its body. `None`: those of the server.
    pub request_timeout: Option<Duration>,
    /// Content of the header `Server`: `original`, `productonly` or `minimal`.
    pub server_tokens: String,
}

impl RestApiConfig {
    /// The URL of the API in the member's DCS key.
    pub fn api_url(&self) -> String {
        let scheme = if self.certfile.is_some() { "https" } else { "http" };
        // An IPv6 address may lack the brackets that it needs in a URL.
        let address = match split_host_port(&self.connect_address, 0) {
            Some((host, port)) if port > 0 => join_host_port(&host, port),
            _ => self.connect_address.clone(),
        };
        format!("{scheme}://{address}/patroni")
    }

    /// Whether the API is reachable from other hosts and accepts commands from every client.
    pub fn is_open(&self) -> bool {
        self.is_unrestricted() && !self.is_local()
    }

    /// Whether the API is reachable from this host only, and accepts commands from every user of it.
    pub fn is_open_to_host(&self) -> bool {
        self.is_unrestricted() && self.is_local()
    }

    fn is_unrestricted(&self) -> bool {
        let asks_certificates = self.certfile.is_some() && self.verify_client != VerifyClient::None;
        let asks_address = !self.allowlist.is_empty() || self.allowlist_include_members;
        self.authentication.is_none() && !asks_certificates && !asks_address
    }

    fn is_local(&self) -> bool {
        let hosts = split_host_port(&self.listen, 0).map(|(hosts, _)| hosts).unwrap_or_default();
        let is_local = |host: &str| ["localhost", "::1"].contains(&host) || host.starts_with("127.");
        hosts.split(',').all(is_local)
    }
}

/// The setting `restapi.verify_client`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VerifyClient {
    /// Clients need no certificate.
    #[default]
    None,
    /// Protected endpoints require a certificate. Elsewhere it is optional, but must be valid.
    Optional,
    /// All requests require a certificate.
    Required,
}

/// Section `ctl`, with values from `restapi` where it has none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CtlConfig {
    /// User and password for basic authentication.
    pub authentication: Option<(String, Secret)>,
    /// Do not verify the server's certificate.
    pub insecure: bool,
    /// CA certificate file.
    pub cacert: Option<String>,
    /// The text of such a file, which has priority. Only `pgherdctl` uses it. Patroni has no such setting.
    pub authority: Option<String>,
    /// Client certificate file.
    pub certfile: Option<String>,
    /// Key file of the client certificate.
    pub keyfile: Option<String>,
    /// Password of the key.
    pub keyfile_password: Option<Secret>,
    /// Password file for SQL statements of `pgherdctl`, in libpq's format. Patroni has no such setting.
    pub passfile: Option<String>,
    /// REST APIs of members, through which `pgherdctl` works if no DCS is configured. Patroni has no such setting.
    pub members: Vec<String>,
    /// Whether this member's REST API uses TLS; if so, those of the other members are expected to do the same.
    pub has_tls_server: bool,
}

/// Section `bootstrap`. It is used only when a cluster is created.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootstrapConfig {
    /// The initial dynamic configuration.
    pub dcs: Map<String, Value>,
    /// `initdb`, or the name of a custom method.
    pub method: String,
    /// Options of `initdb`, as a list or a mapping.
    pub initdb: Value,
    /// Lines to append to `pg_hba.conf`.
    pub pg_hba: Vec<String>,
    /// Command to run after the bootstrap (`post_bootstrap` or `post_init`).
    pub post_bootstrap: Option<String>,
    /// The whole section; it contains the settings of custom methods.
    pub section: Map<String, Value>,
}

/// Section `watchdog`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogConfig {
    /// Whether the hardware watchdog is used.
    pub mode: WatchdogMode,
    /// Path of the device.
    pub device: String,
    /// The watchdog's timeout is `ttl` minus this number of seconds; -1 means half of `ttl`.
    pub safety_margin: i64,
    /// `default` or `testing`.
    pub driver: String,
    /// Whether a separate process stops PostgreSQL when the agent does not renew its lease in time. Patroni has no such
    /// setting.
    pub guard: GuardMode,
}

/// The setting `watchdog.guard`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardMode {
    /// Run without a guard.
    Off,
    /// Run a guard. A member whose guard cannot run may still be the leader.
    On,
    /// Only a member with a running guard may be the leader.
    Required,
}

/// The setting `watchdog.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogMode {
    /// Do not use a watchdog.
    Off,
    /// Use the watchdog if the host has one.
    Automatic,
    /// Only a member with a working watchdog may be the leader.
    Required,
}

/// The default format of log lines.
const LOG_FORMAT: &str = "%(asctime)s %(levelname)s: %(message)s";

/// Required settings, and what to add when one is missing.
const REQUIRED: [(&str, &str); 5] = [
    ("scope", "add `scope: <name of the cluster>`, the same on every member"),
    ("name", "add `name: <name of this member>`, different on every member"),
    ("restapi.listen", "add the address of the REST interface, for example `listen: 0.0.0.0:8008`"),
    ("postgresql.listen", "add the address of the server, for example `listen: 0.0.0.0:5432`"),
    ("postgresql.data_dir", "add the path of the data directory, for example `data_dir: /var/lib/postgresql/data`"),
];

impl LocalConfig {
    /// Merges files and `PATRONI_*` variables, and reads the result. A file is its name, for messages, and its text;
    /// later files take precedence.
    pub fn build(
        files: &[(String, String)],
        environment: &BTreeMap<String, String>,
    ) -> Result<(Self, Vec<Finding>), ConfigError> {
        let (config, findings, _) = Self::from_merged(overlay::assemble(files, environment)?)?;
        Ok((config, findings))
    }

    /// Reads a merged configuration. Also returns where each setting comes from.
    pub fn from_merged(merged: MergedConfig) -> Result<(Self, Vec<Finding>, Origins), ConfigError> {
        let MergedConfig { document, origins, mut findings } = merged;
        let (config, more) = Self::from_document(document).map_err(|error| error.located(&origins))?;
        for finding in more.into_iter().map(|finding| finding.located(&origins)) {
            // Some sections are read for two purposes, and report the same problem twice.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
        Ok((config, findings, origins))
    }

    /// Reads a merged document.
    ///
    /// # Errors
    ///
    /// Fails when required settings are missing, naming all of them, or when the member's name is invalid.
    pub fn from_document(mut document: Map<String, Value>) -> Result<(Self, Vec<Finding>), ConfigError> {
        accept_old_layouts(&mut document);
        let findings = Findings::default();
        let top = Section::top(&document, &findings);
        check_required(&top)?;
        let name = top.text("name").unwrap_or_default();
        check_name(&name)?;
        let restapi = RestApiConfig::read(&top.section("restapi"));
        let (scope, citus) = (top.text("scope").unwrap_or_default(), CitusConfig::read(&top));
        let stanza = citus.as_ref().map_or_else(|| scope.clone(), |citus| citus.stanza(&scope));
        let mut bootstrap =
            document.contains_key("bootstrap").then(|| BootstrapConfig::read(&top.section("bootstrap")));
        if let (Some(bootstrap), Some(_)) = (&mut bootstrap, &citus) {
            citus::set_first_settings(&mut bootstrap.dcs);
        }
        let config = Self {
            scope,
            name: MemberName::new(name),
            namespace: namespace(&top),
            site: top.text("site"),
            log: LogConfig::read(&top.section("log")),
            ctl: CtlConfig::read(&top.section("ctl"), &top.section("restapi")),
            restapi,
            dcs: DcsConfig::read(&top),
            backup: BackupConfig::read(&top.section("backup"), &stanza),
            bootstrap,
            watchdog: WatchdogConfig::read(&top.section("watchdog")),
            tags: read_tags(&top.section("tags")),
            citus,
            host_memory: None,
            document: document.clone(),
        };
        Ok((config, findings.into_vec()))
    }

    /// Checks that a configured login of the REST API is complete: without it, every client could execute commands.
    /// Only for documents with all secrets, which some processes do not read.
    ///
    /// # Errors
    ///
    /// Fails when `restapi.authentication` contains something else than a user and a password.
    pub fn check_rest_login(&self) -> Result<(), ConfigError> {
        let section = self.document.get("restapi");
        let is_set = |key: &str| section.and_then(|section| section.get(key)).is_some_and(is_truthy);
        if self.restapi.authentication.is_some() || !["authentication", "auth"].into_iter().any(is_set) {
            return Ok(());
        }
        let message = "needs both username and password; without them, every client could execute commands";
        Err(ConfigError::Invalid { path: "restapi.authentication".to_owned(), message: message.to_owned() })
    }
}

fn check_required(top: &Section<'_>) -> Result<(), ConfigError> {
    let is_missing = |path: &str| match path.split_once('.') {
        Some((section, key)) => top.section(section).text(key).is_none(),
        None => top.text(path).is_none(),
    };
    let missing = REQUIRED.into_iter().filter(|(path, _)| is_missing(path));
    let missing: Vec<_> = missing.map(|(path, advice)| MissingSetting { path, advice, place: None }).collect();
    if missing.is_empty() { Ok(()) } else { Err(ConfigError::Missing(missing)) }
}

fn check_name(name: &str) -> Result<(), ConfigError> {
    let message = if name.to_lowercase() == PLACEHOLDER {
        format!("'{name}' is reserved in synchronous_standby_names; choose another name")
    } else if name.contains('/') {
        format!("'{name}' contains a slash, which separates keys in the DCS; choose a name without")
    } else {
        return Ok(());
    };
    Err(ConfigError::Invalid { path: "name".to_owned(), message })
}

/// Converts the layouts of early Patroni versions, which have `name` and the users directly in `postgresql`. Removes
/// unknown keys of users.
fn accept_old_layouts(document: &mut Map<String, Value>) {
    let has_name = document.contains_key("name");
    let Some(Value::Object(postgresql)) = document.get_mut("postgresql") else { return };
    if !postgresql.contains_key("authentication") {
        let users = ["replication", "superuser"].into_iter();
        let users = users.filter_map(|user| Some((user.to_owned(), postgresql.get(user)?.clone())));
        let users: Map<String, Value> = users.collect();
        let has_rewind_user = postgresql.contains_key("pg_rewind");
        if !users.is_empty() || has_rewind_user {
            postgresql.insert("use_pg_rewind".to_owned(), Value::from(has_rewind_user));
        }
        postgresql.insert("authentication".to_owned(), Value::Object(users));
    }
    let rewind_user = postgresql.get("pg_rewind").filter(|user| user.is_object()).cloned();
    if let Some(Value::Object(users)) = postgresql.get_mut("authentication") {
        if let (Some(user), false) = (rewind_user, users.contains_key("superuser")) {
            users.insert("superuser".to_owned(), user);
        }
        for user in users.values_mut().filter_map(Value::as_object_mut) {
            user.retain(|key, _| AUTHENTICATION_KEYS.contains(&key.as_str()));
        }
    }
    if let (false, Some(name)) = (has_name, postgresql.get("name").cloned()) {
        document.insert("name".to_owned(), name);
    }
}

pub(super) fn namespace(top: &Section<'_>) -> String {
    top.text("namespace").unwrap_or_else(|| "service".to_owned())
}

/// User and password of a section. The old form `auth: user:password` is accepted, too.
fn basic_authentication(section: &Section<'_>) -> Option<(String, Secret)> {
    if section.value("authentication").is_none() {
        let auth = section.text("auth")?;
        let (user, password) = auth.split_once(':')?;
        return Some((user.to_owned(), Secret::new(password)));
    }
    let user = section.section("authentication");
    // Like Patroni, accepts empty ones.
    let part = |key| user.text(key).or_else(|| user.is_empty(key).then(String::new));
    match (part("username"), part("password")) {
        (Some(name), Some(password)) => Some((name, Secret::new(password))),
        (None, None) => None,
        _ => {
            let path = section.path_of("authentication");
            section.warn("authentication", format!("{path} needs both username and password; it is ignored"));
            None
        }
    }
}

impl LogConfig {
    fn read(section: &Section<'_>) -> Self {
        let level = section.text("level").map_or_else(|| "INFO".to_owned(), |level| level.to_uppercase());
        let level = match level.as_str() {
            "DEBUG" | "INFO" | "WARNING" | "ERROR" | "CRITICAL" => level,
            "WARN" => "WARNING".to_owned(),
            "FATAL" => "CRITICAL".to_owned(),
            other => {
                section.warn("level", format!("log.level {other} is unknown; INFO is used"));
                "INFO".to_owned()
            }
        };
        let kind = section.text("type").unwrap_or_else(|| "plain".to_owned()).to_lowercase();
        if !["plain", "json"].contains(&kind.as_str()) {
            section.warn("type", format!("log.type {kind} is unknown; plain is used"));
        }
        let traced_from =
            section.text("traceback_level").map_or_else(|| "ERROR".to_owned(), |level| level.to_uppercase());
        if !["DEBUG", "ERROR"].contains(&traced_from.as_str()) {
            section.warn("traceback_level", format!("log.traceback_level {traced_from} is unknown; ERROR is used"));
        }
        let count = |key: &str, default: i64| section.within(key, 0, i64::MAX).unwrap_or(default).unsigned_abs();
        Self {
            is_json: kind == "json",
            level,
            is_traced_in_debug: traced_from == "DEBUG",
            format: section.value("format").cloned().unwrap_or_else(|| Value::from(LOG_FORMAT)),
            dateformat: section.text("dateformat"),
            static_fields: section.section("static_fields").map().cloned().unwrap_or_default(),
            dir: section.text("dir"),
            is_on_stdout: section.flag("stdout", false),
            mode: log_mode(section),
            file_size: count("file_size", 25_000_000),
            file_num: u32::try_from(count("file_num", 4)).unwrap_or(u32::MAX),
            loggers: section.text_map("loggers"),
            max_queue_size: usize::try_from(count("max_queue_size", 1000)).unwrap_or(usize::MAX),
            deduplicate_heartbeat_logs: section.flag("deduplicate_heartbeat_logs", false),
        }
    }
}

/// Invalid permission bits are ignored, not adjusted: the nearest valid value could make the file readable for
/// everyone.
fn log_mode(section: &Section<'_>) -> Option<u32> {
    let mode = section.integer("mode", None)?;
    let bits = u32::try_from(mode).ok().filter(|mode| *mode <= 0o777);
    if bits.is_none() {
        section.warn("mode", format!("log.mode '{mode}' is not from 0 to 511; the default is used"));
    }
    bits
}

impl RestApiConfig {
    fn read(section: &Section<'_>) -> Self {
        let listen = section.text("listen").unwrap_or_default();
        let connect_address = connect_address(section, &listen);
        let verify_client = match section.text("verify_client").map(|mode| mode.to_lowercase()).as_deref() {
            None | Some("none") => VerifyClient::None,
            Some("optional") => VerifyClient::Optional,
            Some("required") => VerifyClient::Required,
            Some(other) => {
                section.warn("verify_client", format!("restapi.verify_client {other} is unknown; none is used"));
                VerifyClient::None
            }
        };
        let queue = section.within("request_queue_size", 0, 4096).unwrap_or(5);
        let seconds = |key| Some(Duration::from_secs(section.within(key, 1, i32::MAX.into())?.unsigned_abs()));
        if let Some(problem) = section.text("ciphers").and_then(|list| unusable_ciphers(&list)) {
            section.warn("ciphers", format!("{problem}; all of them are enabled instead"));
        }
        let config = Self {
            listen,
            connect_address,
            authentication: basic_authentication(section),
            certfile: section.text("certfile"),
            keyfile: section.text("keyfile"),
            keyfile_password: section.secret("keyfile_password"),
            cafile: section.text("cafile"),
            ciphers: section.text("ciphers"),
            verify_client,
            certificate_roles: certificate_roles(section, verify_client),
            allowlist: allowlist(section),
            allowlist_include_members: section.flag("allowlist_include_members", false),
            http_extra_headers: section.text_map("http_extra_headers"),
            https_extra_headers: section.text_map("https_extra_headers"),
            request_queue_size: u32::try_from(queue).unwrap_or(5),
            handshake_timeout: seconds("handshake_timeout"),
            request_timeout: seconds("request_timeout"),
            server_tokens: section.word("server_tokens", &["original", "productonly", "minimal"]).to_owned(),
        };
        if config.is_open() {
            let message = format!(
                "the REST API on {} accepts commands without authentication: every client that reaches it can \
                 restart this member and run commands on its host; set restapi.authentication, restapi.allowlist or \
                 restapi.verify_client",
                config.listen
            );
            section.warn("listen", message);
        }
        if config.is_open_to_host() {
            let message = format!(
                "the REST API on {} accepts commands without authentication: every user of this host can run commands \
                 as the user of this server; set restapi.authentication",
                config.listen
            );
            section.warn("listen", message);
        }
        config
    }
}

/// `restapi.connect_address`; by default the address to listen on.
fn connect_address(section: &Section<'_>, listen: &str) -> String {
    let address = section.text("connect_address").unwrap_or_else(|| listen.to_owned());
    let (host, port) = split_one_host_port(&address, 0).unwrap_or_default();
    // Without a port, the URL means that of HTTP or HTTPS.
    let lacks_port = port == 0 && ![":80", ":443"].iter().any(|usual| listen.ends_with(usual));
    if ["", "*", "0.0.0.0", "::"].contains(&host.as_str()) {
        let message =
            format!("other members cannot reach '{address}'; set restapi.connect_address to this node's address");
        section.warn("connect_address", message);
    } else if lacks_port {
        section.reject_value("connect_address", "has no port, so other members use 80, or 443 with TLS");
    }
    address
}

/// Reads `restapi.certificate_roles`. What is not understood gives no role, and never leaves the setting out.
fn certificate_roles(section: &Section<'_>, verify_client: VerifyClient) -> Option<BTreeMap<String, AccessRole>> {
    const KEY: &str = "certificate_roles";
    section.value(KEY)?;
    if verify_client == VerifyClient::None {
        section.warn(KEY, "restapi.certificate_roles has no effect; set restapi.verify_client");
    }
    let entry = |(name, word): (String, String)| {
        let role = AccessRole::of(&word.to_lowercase());
        if role.is_none() {
            section.warn(KEY, format!("restapi.{KEY}: {name} has no role; write look, operate or administer"));
        }
        Some((name, role?))
    };
    Some(section.text_map(KEY).into_iter().filter_map(entry).collect())
}

/// Reads `restapi.allowlist`. An empty string admits no client, because it may come from an unset variable.
fn allowlist(section: &Section<'_>) -> Vec<String> {
    let is_empty_list = section.value("allowlist").and_then(Value::as_array).is_some_and(Vec::is_empty);
    match section.addresses("allowlist") {
        Some(addresses) if !addresses.is_empty() || is_empty_list => addresses,
        None if !section.is_empty("allowlist") => Vec::new(),
        Some(_) | None => {
            section.warn("allowlist", "restapi.allowlist names no address, so it allows none");
            vec![String::new()]
        }
    }
}

/// The problem with a cipher list, if it leaves no supported suite.
fn unusable_ciphers(list: &str) -> Option<String> {
    let is_empty = ciphers::allowed(list).is_none();
    is_empty.then(|| {
        format!("restapi.ciphers '{list}' allows no supported cipher suite; supported are: {}", ciphers::known())
    })
}

impl RestApiConfig {
    /// Host and port of `listen`. An empty host or `*` means all addresses.
    ///
    /// # Errors
    ///
    /// `listen` is not `HOST:PORT`; the error says so.
    pub fn listen_address(&self) -> Result<(&str, u16), String> {
        let invalid = |what: &str| format!("restapi.listen `{}` {what}", self.listen);
        let (host, port) = self.listen.trim().rsplit_once(':').ok_or_else(|| invalid("is not HOST:PORT"))?;
        let port = port.trim().parse().map_err(|_| invalid("has no valid port"))?;
        Ok((host.trim().trim_matches(['[', ']']), port))
    }

    /// The problem with `ciphers`, if it leaves no supported suite. `--validate-config` reports it as an error.
    pub fn cipher_problem(&self) -> Option<String> {
        self.ciphers.as_deref().and_then(unusable_ciphers)
    }
}

impl CtlConfig {
    pub(super) fn read(section: &Section<'_>, restapi: &Section<'_>) -> Self {
        let certfile = section.text("certfile");
        let has_certificate = certfile.is_some();
        Self {
            authentication: basic_authentication(section).or_else(|| basic_authentication(restapi)),
            insecure: section.flag("insecure", false),
            cacert: section.text("cacert").or_else(|| restapi.text("cafile")),
            authority: section.text("authority"),
            certfile,
            keyfile: section.text("keyfile").filter(|_| has_certificate),
            keyfile_password: section.secret("keyfile_password").filter(|_| has_certificate),
            passfile: section.text("passfile"),
            members: section.addresses("members").unwrap_or_default(),
            has_tls_server: restapi.text("certfile").is_some(),
        }
    }
}

impl BootstrapConfig {
    fn read(section: &Section<'_>) -> Self {
        if section.value("users").is_some_and(is_truthy) {
            let message = "bootstrap.users is not supported since Patroni 4.0; create users in a \
                           bootstrap.post_bootstrap script";
            section.warn("users", message);
        }
        let mut dcs = section.section("dcs").map().cloned().unwrap_or_default();
        // Everybody may read this document later. The key stays, so that its entry is refused and reported.
        misplaced_passwords(dcs.get_mut("postgresql")).into_iter().for_each(|password| *password = "***".into());
        Self {
            dcs,
            method: section.text("method").unwrap_or_else(|| "initdb".to_owned()),
            initdb: section.value("initdb").cloned().unwrap_or_default(),
            pg_hba: section.texts("pg_hba").unwrap_or_default(),
            post_bootstrap: section.text("post_bootstrap").or_else(|| section.text("post_init")),
            section: section.map().cloned().unwrap_or_default(),
        }
    }
}

impl WatchdogConfig {
    fn read(section: &Section<'_>) -> Self {
        let mode = match section.value("mode") {
            None => WatchdogMode::Automatic,
            Some(Value::Bool(false)) => WatchdogMode::Off,
            Some(value) => match text(value).to_lowercase().as_str() {
                "automatic" | "auto" => WatchdogMode::Automatic,
                "require" | "required" => WatchdogMode::Required,
                "off" | "disable" | "disabled" => WatchdogMode::Off,
                _ => {
                    let message = format!("Watchdog mode {} not recognized, disabling watchdog", text(value));
                    section.warn("mode", message);
                    WatchdogMode::Off
                }
            },
        };
        Self {
            mode,
            device: section.text("device").unwrap_or_else(|| "/dev/watchdog".to_owned()),
            safety_margin: section.within("safety_margin", -1, i64::MAX).unwrap_or(5),
            driver: section.text("driver").unwrap_or_else(|| "default".to_owned()),
            guard: Self::read_guard(section),
        }
    }

    fn read_guard(section: &Section<'_>) -> GuardMode {
        let Some(value) = section.value("guard") else { return GuardMode::On };
        match as_boolish(value) {
            Some(true) => GuardMode::On,
            Some(false) => GuardMode::Off,
            None if text(value).eq_ignore_ascii_case("required") => GuardMode::Required,
            None => {
                section.reject_value("guard", "is none of on, off and required; on is used");
                GuardMode::On
            }
        }
    }
}

/// Reads the tags. Adds a warning where a tag contradicts its priority, for example `nofailover` and
/// `failover_priority`.
fn read_tags(section: &Section<'_>) -> Tags {
    for (switch, priority) in [("nofailover", "failover_priority"), ("nosync", "sync_priority")] {
        let (Some(flag), Some(number)) = (section.value(switch), section.value(priority).and_then(as_integer)) else {
            continue;
        };
        if is_truthy(flag) == (number > 0) {
            let flag = text(flag);
            let message = format!(
                "Conflicting configuration between {switch}: {flag} and {priority}: {number}. \
                 Defaulting to {switch}: {flag}"
            );
            section.warn(switch, message);
        }
    }
    for switch in ["nofailover", "nosync", "noloadbalance", "clonefrom"] {
        if section.value(switch).is_some_and(|value| is_truthy(value) && as_boolish(value) != Some(true)) {
            section.reject_value(switch, "counts as true, as every text does; write true or false, without quotes");
        }
    }
    section.flag("nostream", false);
    for priority in ["failover_priority", "sync_priority"] {
        if section.value(priority).is_some_and(|value| as_integer(value).is_none()) {
            section.reject_value(priority, "is not an integer; 1 is used");
        }
    }
    Tags(section.map().cloned().unwrap_or_default())
}

#[cfg(test)]
mod tests;
