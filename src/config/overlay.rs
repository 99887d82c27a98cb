//! Merges configuration files and `PATRONI_*` variables into one document.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use pgherd_cluster::tags::as_boolish;

use super::dcs::DCS_SECTIONS;
use super::finding::{ConfigError, Finding};
use super::merge;
use super::origin::Origins;
use super::parameters::units;
use super::secret_settings;
use super::yaml::{self, SourceMap};

/// Environment variables by name.
pub type EnvVars = BTreeMap<String, String>;

pub(super) const PREFIX: &str = "PATRONI_";
/// The variable that contains a whole configuration as YAML.
pub(super) const WHOLE: &str = "PATRONI_CONFIGURATION";

/// How the text of a variable is parsed.
#[derive(Clone, Copy)]
enum ValueType {
    Text,
    Flag,
    Integer,
    List,
    Map,
    /// Text with fields such as `%(message)s`, or else a list of fields.
    LogFormat,
}

/// Variables for single settings: name without the prefix, path in the document, type.
const VARIABLES: &[(&str, &str, ValueType)] = &[
    ("SCOPE", "scope", ValueType::Text),
    ("NAME", "name", ValueType::Text),
    ("NAMESPACE", "namespace", ValueType::Text),
    ("SITE", "site", ValueType::Text),
    ("THREAD_POOL_SIZE", "thread_pool_size", ValueType::Integer),
    ("THREAD_STACK_SIZE", "thread_stack_size", ValueType::Text),
    // Old names come first, so that the new ones override them.
    ("LOGLEVEL", "log.level", ValueType::Text),
    ("LOGFORMAT", "log.format", ValueType::LogFormat),
    ("LOG_DATEFMT", "log.dateformat", ValueType::Text),
    ("LOG_TYPE", "log.type", ValueType::Text),
    ("LOG_LEVEL", "log.level", ValueType::Text),
    ("LOG_TRACEBACK_LEVEL", "log.traceback_level", ValueType::Text),
    ("LOG_FORMAT", "log.format", ValueType::LogFormat),
    ("LOG_DATEFORMAT", "log.dateformat", ValueType::Text),
    ("LOG_STATIC_FIELDS", "log.static_fields", ValueType::Map),
    ("LOG_MAX_QUEUE_SIZE", "log.max_queue_size", ValueType::Integer),
    ("LOG_DIR", "log.dir", ValueType::Text),
    ("LOG_MODE", "log.mode", ValueType::Integer),
    ("LOG_FILE_SIZE", "log.file_size", ValueType::Integer),
    ("LOG_FILE_NUM", "log.file_num", ValueType::Integer),
    ("LOG_LOGGERS", "log.loggers", ValueType::Map),
    ("LOG_DEDUPLICATE_HEARTBEAT_LOGS", "log.deduplicate_heartbeat_logs", ValueType::Flag),
    ("RESTAPI_LISTEN", "restapi.listen", ValueType::Text),
    ("RESTAPI_CONNECT_ADDRESS", "restapi.connect_address", ValueType::Text),
    ("RESTAPI_USERNAME", "restapi.authentication.username", ValueType::Text),
    ("RESTAPI_PASSWORD", "restapi.authentication.password", ValueType::Text),
    ("RESTAPI_CERTFILE", "restapi.certfile", ValueType::Text),
    ("RESTAPI_KEYFILE", "restapi.keyfile", ValueType::Text),
    ("RESTAPI_KEYFILE_PASSWORD", "restapi.keyfile_password", ValueType::Text),
    ("RESTAPI_CAFILE", "restapi.cafile", ValueType::Text),
    ("RESTAPI_CIPHERS", "restapi.ciphers", ValueType::Text),
    ("RESTAPI_VERIFY_CLIENT", "restapi.verify_client", ValueType::Text),
    ("RESTAPI_ALLOWLIST", "restapi.allowlist", ValueType::List),
    ("RESTAPI_ALLOWLIST_INCLUDE_MEMBERS", "restapi.allowlist_include_members", ValueType::Flag),
    ("RESTAPI_HTTP_EXTRA_HEADERS", "restapi.http_extra_headers", ValueType::Map),
    ("RESTAPI_HTTPS_EXTRA_HEADERS", "restapi.https_extra_headers", ValueType::Map),
    ("RESTAPI_HANDSHAKE_TIMEOUT", "restapi.handshake_timeout", ValueType::Integer),
    ("RESTAPI_REQUEST_TIMEOUT", "restapi.request_timeout", ValueType::Integer),
    ("RESTAPI_REQUEST_QUEUE_SIZE", "restapi.request_queue_size", ValueType::Integer),
    ("RESTAPI_SERVER_TOKENS", "restapi.server_tokens", ValueType::Text),
    ("CTL_USERNAME", "ctl.authentication.username", ValueType::Text),
    ("CTL_PASSWORD", "ctl.authentication.password", ValueType::Text),
    ("CTL_INSECURE", "ctl.insecure", ValueType::Flag),
    ("CTL_CACERT", "ctl.cacert", ValueType::Text),
    ("CTL_CERTFILE", "ctl.certfile", ValueType::Text),
    ("CTL_KEYFILE", "ctl.keyfile", ValueType::Text),
    ("CTL_KEYFILE_PASSWORD", "ctl.keyfile_password", ValueType::Text),
    ("POSTGRESQL_LISTEN", "postgresql.listen", ValueType::Text),
    ("POSTGRESQL_CONNECT_ADDRESS", "postgresql.connect_address", ValueType::Text),
    ("POSTGRESQL_PROXY_ADDRESS", "postgresql.proxy_address", ValueType::Text),
    ("POSTGRESQL_DATA_DIR", "postgresql.data_dir", ValueType::Text),
    ("POSTGRESQL_CONFIG_DIR", "postgresql.config_dir", ValueType::Text),
    ("POSTGRESQL_PGPASS", "postgresql.pgpass", ValueType::Text),
    ("POSTGRESQL_BIN_DIR", "postgresql.bin_dir", ValueType::Text),
    ("RAFT_SELF_ADDR", "raft.self_addr", ValueType::Text),
    ("RAFT_BIND_ADDR", "raft.bind_addr", ValueType::Text),
    ("RAFT_PARTNER_ADDRS", "raft.partner_addrs", ValueType::List),
    ("RAFT_DATA_DIR", "raft.data_dir", ValueType::Text),
    ("RAFT_PASSWORD", "raft.password", ValueType::Text),
    ("CITUS_GROUP", "citus.group", ValueType::Integer),
    ("CITUS_DATABASE", "citus.database", ValueType::Text),
];

pub(super) const PROGRAMS: [&str; 7] =
    ["pg_ctl", "initdb", "pg_controldata", "pg_basebackup", "postgres", "pg_isready", "pg_rewind"];
pub(super) const USERS: [&str; 3] = ["superuser", "replication", "rewind"];

/// The valid keys in `postgresql.authentication.<user>`; others are removed.
pub(super) const AUTHENTICATION_KEYS: [&str; 12] = [
    "username",
    "password",
    "sslmode",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "gssencmode",
    "channel_binding",
    "sslnegotiation",
];

/// Settings that `PATRONI_<SECTION>_<NAME>` can set for every DCS section. Patroni documents
/// `PATRONI_RETRIABLE_HTTP_CODES` without a section, but does not read it either.
const DCS_SUFFIXES: &[(&str, ValueType)] = &[
    ("HOST", ValueType::Text),
    ("HOSTS", ValueType::List),
    ("PORT", ValueType::Integer),
    ("USE_PROXIES", ValueType::Flag),
    ("PROTOCOL", ValueType::Text),
    ("SCHEME", ValueType::Text),
    ("SRV", ValueType::Text),
    ("SRV_SUFFIX", ValueType::Text),
    ("URL", ValueType::Text),
    ("PROXY", ValueType::Text),
    ("CACERT", ValueType::Text),
    ("CERT", ValueType::Text),
    ("KEY", ValueType::Text),
    ("VERIFY", ValueType::Flag),
    ("TOKEN", ValueType::Text),
    ("CHECKS", ValueType::List),
    ("DC", ValueType::Text),
    ("CONSISTENCY", ValueType::Text),
    ("REGISTER_SERVICE", ValueType::Flag),
    ("SERVICE_CHECK_INTERVAL", ValueType::Text),
    ("SERVICE_CHECK_TLS_SERVER_NAME", ValueType::Text),
    ("SERVICE_TAGS", ValueType::List),
    ("NAMESPACE", ValueType::Text),
    ("CONTEXT", ValueType::Text),
    ("USE_ENDPOINTS", ValueType::Flag),
    ("SCOPE_LABEL", ValueType::Text),
    ("ROLE_LABEL", ValueType::Text),
    ("POD_IP", ValueType::Text),
    ("PORTS", ValueType::List),
    ("LABELS", ValueType::Map),
    ("BYPASS_API_SERVICE", ValueType::Flag),
    ("RETRIABLE_HTTP_CODES", ValueType::List),
    ("KEY_PASSWORD", ValueType::Text),
    ("USE_SSL", ValueType::Text),
    ("SET_ACLS", ValueType::Map),
    ("LEADER_LABEL_VALUE", ValueType::Text),
    ("FOLLOWER_LABEL_VALUE", ValueType::Text),
    ("STANDBY_LEADER_LABEL_VALUE", ValueType::Text),
    ("TMP_ROLE_LABEL", ValueType::Text),
    ("AUTH_DATA", ValueType::Map),
    ("BOOTSTRAP_LABELS", ValueType::Map),
];

/// The document that the variables define. Empty variables are ignored; an invalid one is ignored with a finding.
pub fn from_environment(environment: &EnvVars) -> (Map<String, Value>, Vec<Finding>) {
    let overlay = Overlay::read(environment);
    (overlay.document, overlay.findings)
}

/// The names of the variables that are read in this environment, whether they are set or not.
pub fn variable_names(environment: &EnvVars) -> BTreeSet<String> {
    let of_dcs = DCS_SECTIONS.iter().flat_map(|section| {
        DCS_SUFFIXES.iter().map(|(suffix, _)| format!("{PREFIX}{}_{suffix}", section.to_uppercase()))
    });
    Overlay::read(environment).names.into_iter().chain(of_dcs).collect()
}

/// The merged configuration of a member.
#[derive(Clone, Debug, Default)]
pub struct MergedConfig {
    /// The merged document.
    pub document: Map<String, Value>,
    /// Where each setting comes from.
    pub origins: Origins,
    /// Variables and keys that were ignored or are ambiguous.
    pub findings: Vec<Finding>,
}

/// Merges files and variables into one document. A file is its name, for messages, and its text; later files take
/// precedence. Without files, the variable `PATRONI_CONFIGURATION` is used as one, and all other variables are ignored.
pub fn assemble(files: &[(String, String)], environment: &EnvVars) -> Result<MergedConfig, ConfigError> {
    let mut whole = MergedConfig::default();
    let instead = environment.get(WHOLE).filter(|text| files.is_empty() && !text.trim().is_empty());
    if let Some(text) = instead {
        whole.merge_file(WHOLE, text)?;
    } else {
        for (name, text) in files {
            whole.merge_file(name, text)?;
        }
        let overlay = Overlay::read(environment);
        secret_settings::drop_replaced(&mut whole.document, &overlay.document);
        merge::patch(&mut whole.document, &overlay.document);
        overlay.origins.iter().for_each(|(path, name)| whole.origins.add_variable(path, name));
        whole.findings.extend(overlay.findings);
    }
    if whole.document.is_empty() { Err(ConfigError::Empty) } else { Ok(whole) }
}

impl MergedConfig {
    fn merge_file(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        let (map, source_map) = parse(name, text)?;
        secret_settings::drop_replaced(&mut self.document, &map);
        merge::patch(&mut self.document, &map);
        for (path, first, last) in source_map.repeated {
            let effect = if path.ends_with("<<") {
                "all are merged, but Patroni with PyYAML 6.0.5 merges only the last one; use one list"
            } else {
                "the last one counts"
            };
            let message = format!("{path} occurs more than once in {name}, in lines {first} and {last}; {effect}");
            self.findings.push(Finding::warning("", message));
        }
        for (path, line) in source_map.conflicting {
            let message = format!(
                "{path} has different values in the mappings that {name} merges in line {line}; the first one counts, \
                 but Patroni with PyYAML 6.0.4 takes the last one; set {path} itself"
            );
            self.findings.push(Finding::warning("", message));
        }
        self.origins.add_file(name, source_map.lines);
        Ok(())
    }
}

/// Whether [`assemble`] reads the variable. The agent removes these variables from the environment of its child
/// processes.
pub fn is_consumed(name: &str) -> bool {
    name.starts_with(PREFIX)
}

fn parse(name: &str, text: &str) -> Result<(Map<String, Value>, SourceMap), ConfigError> {
    match yaml::read_with_source_map(text) {
        Ok((Value::Object(map), source_map)) => Ok((map, source_map)),
        Ok(_) => Err(ConfigError::NotAMap { name: name.to_owned() }),
        Err(cause) => Err(ConfigError::Yaml { name: name.to_owned(), cause }),
    }
}

struct Overlay<'a> {
    environment: &'a EnvVars,
    document: Map<String, Value>,
    findings: Vec<Finding>,
    /// The path of each setting, and the variable that it comes from.
    origins: Vec<(String, String)>,
    /// The variables that were looked up.
    names: Vec<String>,
}

impl<'a> Overlay<'a> {
    fn read(environment: &'a EnvVars) -> Self {
        let mut overlay =
            Self { environment, document: Map::new(), findings: Vec::new(), origins: Vec::new(), names: Vec::new() };
        for (name, path, kind) in VARIABLES {
            overlay.read_setting(name, path, *kind);
        }
        for program in PROGRAMS {
            let name = format!("POSTGRESQL_BIN_{}", program.to_uppercase());
            overlay.read_variable(&name, &format!("postgresql.bin_name.{program}"), ValueType::Text);
        }
        for user in USERS {
            for key in AUTHENTICATION_KEYS {
                let name = format!("{}_{}", user.to_uppercase(), key.to_uppercase());
                overlay.read_setting(&name, &format!("postgresql.authentication.{user}.{key}"), ValueType::Text);
            }
        }
        overlay.read_dcs_variables();
        overlay
    }

    /// Reads the variable, and for a secret the one with the name of its file.
    fn read_setting(&mut self, name: &str, path: &str, kind: ValueType) {
        self.read_variable(name, path, kind);
        if secret_settings::has_twin(path) {
            self.read_variable(&format!("{name}_FILE"), &format!("{path}_file"), ValueType::Text);
        }
    }

    fn read_variable(&mut self, name: &str, path: &str, kind: ValueType) {
        let name = format!("{PREFIX}{name}");
        self.names.push(name.clone());
        let Some(text) = self.environment.get(&name).filter(|text| !text.is_empty()) else { return };
        match value(text, kind) {
            Ok(value) => {
                store(&mut self.document, path, value);
                self.origins.push((path.to_owned(), name));
            }
            Err(wanted) => {
                let message = format!("the variable {name} is ignored: it is not {wanted}");
                self.findings.push(Finding::warning("", message));
            }
        }
    }

    fn read_dcs_variables(&mut self) {
        let names: Vec<String> =
            self.environment.keys().filter_map(|name| Some(name.strip_prefix(PREFIX)?.to_owned())).collect();
        for name in names {
            let Some((section, suffix)) = name.strip_suffix("_FILE").unwrap_or(&name).split_once('_') else { continue };
            let Some((_, kind)) = DCS_SUFFIXES.iter().find(|(known, _)| *known == suffix) else { continue };
            if section.is_empty() || section == "CITUS" {
                continue;
            }
            let path = format!("{}.{}", section.to_lowercase(), suffix.to_lowercase());
            self.read_setting(&format!("{section}_{suffix}"), &path, *kind);
        }
        for section in ["etcd", "etcd3"] {
            let name = format!("{}_PASSWORD_FILE", section.to_uppercase());
            self.read_variable(&name, &format!("{section}.password_file"), ValueType::Text);
            if self.document.contains_key(section) {
                for key in ["username", "password"] {
                    let name = format!("{}_{}", section.to_uppercase(), key.to_uppercase());
                    self.read_variable(&name, &format!("{section}.{key}"), ValueType::Text);
                }
            }
        }
    }
}

fn value(text: &str, kind: ValueType) -> Result<Value, &'static str> {
    match kind {
        ValueType::Text => Ok(Value::from(text)),
        ValueType::Flag => as_boolish(&Value::from(text)).map(Value::from).ok_or("a boolean"),
        ValueType::Integer => units::integer(text, None).map(Value::from).ok_or("an integer"),
        ValueType::LogFormat if text.contains("%(") => Ok(Value::from(text)),
        ValueType::List | ValueType::LogFormat => {
            let is_complete = text.trim().starts_with('-') || text.contains('[');
            let text = if is_complete { text.to_owned() } else { format!("[{text}]") };
            // A quoted text with IPv6 addresses is complete, too, but not a list: `'[::1]:2379,[::2]:2379'`.
            yaml::read(&text).ok().filter(|value| value.is_array() || value.is_string()).ok_or("a YAML list")
        }
        ValueType::Map => {
            let text = if text.trim().starts_with('{') { text.to_owned() } else { format!("{{{text}}}") };
            yaml::read(&text).ok().filter(Value::is_object).ok_or("a YAML mapping")
        }
    }
}

fn store(document: &mut Map<String, Value>, path: &str, value: Value) {
    let (parents, key) = path.rsplit_once('.').unwrap_or(("", path));
    let mut map = document;
    for parent in parents.split('.').filter(|parent| !parent.is_empty()) {
        let entry = map.entry(parent).or_insert_with(|| Value::Object(Map::new()));
        match entry {
            Value::Object(inner) => map = inner,
            // A variable such as `PATRONI_SCOPE_HOST` would need a mapping where the document has a value.
            _ => return,
        }
    }
    map.insert(key.to_owned(), value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn environment(pairs: &[(&str, &str)]) -> EnvVars {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn read(pairs: &[(&str, &str)]) -> Value {
        let (document, findings) = from_environment(&environment(pairs));
        assert_eq!(findings, [], "nothing to complain about");
        Value::Object(document)
    }

    #[test]
    fn variables_set_typed_values() {
        let document = read(&[
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_NAME", ""),
            ("PATRONI_LOGLEVEL", "INFO"),
            ("PATRONI_LOG_LEVEL", "DEBUG"),
            ("PATRONI_LOG_LOGGERS", "patroni.ha: DEBUG"),
            ("PATRONI_LOG_FORMAT", "message, {asctime: time}"),
            ("PATRONI_RESTAPI_USERNAME", "u"),
            ("PATRONI_RESTAPI_ALLOWLIST", "127.0.0.1,'::1'"),
            ("PATRONI_POSTGRESQL_BIN_PG_CTL", "my_ctl"),
            ("PATRONI_SUPERUSER_USERNAME", "postgres"),
            ("PATRONI_REPLICATION_SSLMODE", "require"),
            ("PATRONI_ETCD3_HOSTS", "'h1:2379','h2:2379'"),
            ("PATRONI_ETCD3_USE_PROXIES", "on"),
            ("PATRONI_ETCD3_PASSWORD", "secret"),
            ("PATRONI_CONSUL_SCHEME", "https"),
            ("PATRONI_KUBERNETES_LABELS", "{app: patroni}"),
            ("PATRONI_CITUS_GROUP", "0"),
            ("PATRONI_CITUS_HOST", "no"),
            ("OTHER_HOST", "no"),
        ]);
        assert_eq!(
            document,
            json!({
                "scope": "demo",
                "log": {
                    "level": "DEBUG",
                    "loggers": {"patroni.ha": "DEBUG"},
                    "format": ["message", {"asctime": "time"}],
                },
                "restapi": {"authentication": {"username": "u"}, "allowlist": ["127.0.0.1", "::1"]},
                "postgresql": {
                    "bin_name": {"pg_ctl": "my_ctl"},
                    "authentication": {"superuser": {"username": "postgres"}, "replication": {"sslmode": "require"}},
                },
                "etcd3": {"hosts": ["h1:2379", "h2:2379"], "use_proxies": true, "password": "secret"},
                "consul": {"scheme": "https"},
                "kubernetes": {"labels": {"app": "patroni"}},
                "citus": {"group": 0},
            })
        );
    }

    #[test]
    fn a_list_of_ipv6_addresses_may_be_one_text() {
        let document = read(&[("PATRONI_ETCD3_HOSTS", "'[::1]:2379,[::2]:2379'")]);
        assert_eq!(document, json!({"etcd3": {"hosts": "[::1]:2379,[::2]:2379"}}));
    }

    #[test]
    fn credentials_alone_create_no_etcd_section() {
        assert_eq!(read(&[("PATRONI_ETCD3_USERNAME", "u")]), json!({}));
    }

    #[test]
    fn invalid_variables_are_ignored_with_a_finding() {
        let (document, findings) =
            from_environment(&environment(&[("PATRONI_LOG_FILE_NUM", "many"), ("PATRONI_CTL_INSECURE", "maybe")]));
        assert!(document.is_empty());
        let messages: Vec<_> = findings.iter().map(|finding| finding.message.as_str()).collect();
        assert_eq!(
            messages,
            [
                "the variable PATRONI_LOG_FILE_NUM is ignored: it is not an integer",
                "the variable PATRONI_CTL_INSECURE is ignored: it is not a boolean"
            ]
        );
    }

    #[test]
    fn files_then_variables() {
        let files = [
            ("a.yml".to_owned(), "scope: a\nrestapi: {listen: x, certfile: y}\n".to_owned()),
            ("b.yml".to_owned(), "scope: b\nrestapi: {certfile: null}\n".to_owned()),
        ];
        let variables = environment(&[("PATRONI_SCOPE", "c"), (WHOLE, "scope: d")]);
        let document = assemble(&files, &variables).unwrap().document;
        assert_eq!(Value::Object(document), json!({"scope": "c", "restapi": {"listen": "x"}}));
        let document = assemble(&[], &variables).unwrap().document;
        assert_eq!(Value::Object(document), json!({"scope": "d"}), "the whole document excludes other variables");
    }

    #[test]
    fn ambiguous_merge_keys_are_reported() {
        let text = "\
a: &a {user: x, password: one, port: 1}
b: &b {user: x, password: two, port: 2}
c:
  port: 3
  <<: [*a, *b]
d:
  <<: *a
  <<: *b
e: {<<: *a, password: three}
";
        let whole = assemble(&[("node.yml".to_owned(), text.to_owned())], &EnvVars::new()).unwrap();
        assert_eq!(whole.document["c"], json!({"user": "x", "password": "one", "port": 3}));
        assert_eq!(whole.document["d"], json!({"user": "x", "password": "two", "port": 2}));
        let messages: Vec<_> = whole.findings.iter().map(|finding| finding.message.as_str()).collect();
        assert_eq!(
            messages,
            [
                "d.<< occurs more than once in node.yml, in lines 7 and 8; all are merged, but Patroni with PyYAML \
                 6.0.5 merges only the last one; use one list",
                "c.password has different values in the mappings that node.yml merges in line 5; the first one counts, \
                 but Patroni with PyYAML 6.0.4 takes the last one; set c.password itself",
            ]
        );
    }

    #[test]
    fn errors_name_the_file() {
        let file = |text: &str| [("node.yml".to_owned(), text.to_owned())];
        let none = EnvVars::new();
        assert_eq!(assemble(&[], &none).unwrap_err(), ConfigError::Empty);
        assert_eq!(assemble(&file("- a\n"), &none).unwrap_err(), ConfigError::NotAMap { name: "node.yml".to_owned() });
        let error = assemble(&file("a: [\n"), &none).unwrap_err().to_string();
        assert!(error.starts_with("invalid config file node.yml: line "), "{error}");
    }

    proptest! {
        #[test]
        fn no_variable_panics(
            variables in prop::collection::btree_map("PATRONI_(ETCD3|LOG|A_B|__|RESTAPI)_[A-Z_]{0,8}(HOSTS|LABELS|PORT)?", ".{0,12}", 0..6)
        ) {
            let _ = from_environment(&variables);
        }
    }
}
