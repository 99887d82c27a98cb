//! The schema: every key that is checked, in the order in which problems are reported.

/// One or several keys of a section.
pub(super) enum SchemaEntry {
    /// The key is required.
    Must(&'static str, ValueRule),
    /// The key is optional.
    May(&'static str, ValueRule),
    /// An optional key that is checked as an empty string when it is missing.
    OrEmpty(&'static str, ValueRule),
    /// At least one of these keys is required.
    AnyOf(&'static [(&'static str, ValueRule)]),
    /// At most one of these two keys may be set.
    OneAtMost(&'static [(&'static str, ValueRule); 2]),
}

/// The values that a key accepts.
pub(super) enum ValueRule {
    Text,
    Flag,
    /// An integer; a string with digits is not accepted.
    Number,
    /// A mapping with any keys.
    Mapping,
    Integer(Integer),
    /// Seconds, or a time in any spelling that options accept.
    Duration,
    /// One of `words`; with `any_case`, in upper or lower case.
    OneOf {
        words: &'static [&'static str],
        any_case: bool,
    },
    Section(&'static [SchemaEntry]),
    List(&'static ValueRule),
    /// A string or a mapping.
    TextOrMapping,
    /// An integer or a list of integers.
    NumberOrList,
    /// Options of a program: a list of [`ValueRule::TextOrMapping`], or a mapping.
    Options,
    MemberName,
    Site,
    LogFormat,
    WatchdogMode,
    SynchronousMode,
    /// `host:port` that other members can reach.
    ConnectAddress,
    /// `host:port` to listen on.
    Listen,
    /// `host,host:port` to listen on.
    ListenOnSeveral,
    /// `host:port` of a server that accepts connections.
    Reachable,
    /// A list of [`ValueRule::Reachable`].
    ReachableList,
    /// A list of [`ValueRule::Reachable`], or a string with commas between them.
    ReachableHosts,
    DataDirectory,
    Program,
    Programs,
    IpAddress,
    /// The address of a PgBouncer.
    Pooler,
}

/// Bounds of an integer, inclusive.
#[derive(Clone, Copy)]
pub(super) struct Integer {
    pub(super) min: Option<i64>,
    pub(super) max: Option<i64>,
    pub(super) unit: Option<&'static str>,
    /// Whether only a number is accepted; otherwise a string with digits is accepted, too.
    pub(super) is_strict: bool,
    pub(super) multiple_of: i64,
}

use SchemaEntry::{AnyOf, May, Must, OneAtMost, OrEmpty};
use ValueRule::{Flag, List, Mapping, Number, Section, Text};

const ANY: Integer = Integer { min: None, max: None, unit: None, is_strict: false, multiple_of: 1 };
const STRICT: Integer = Integer { is_strict: true, ..ANY };

const fn from(min: i64) -> ValueRule {
    ValueRule::Integer(Integer { min: Some(min), ..ANY })
}

const fn within(min: i64, max: i64) -> ValueRule {
    ValueRule::Integer(Integer { min: Some(min), max: Some(max), ..ANY })
}

const fn strictly_from(min: i64) -> ValueRule {
    ValueRule::Integer(Integer { min: Some(min), ..STRICT })
}

const fn strictly_within(min: i64, max: i64) -> ValueRule {
    ValueRule::Integer(Integer { min: Some(min), max: Some(max), ..STRICT })
}

const fn words(words: &'static [&'static str]) -> ValueRule {
    ValueRule::OneOf { words, any_case: false }
}

const PORT: ValueRule = ValueRule::Integer(Integer { max: Some(65535), ..STRICT });
const STACK_SIZE: ValueRule =
    ValueRule::Integer(Integer { min: Some(65536), unit: Some("B"), multiple_of: 65536, is_strict: true, ..ANY });
const SECONDS: ValueRule = ValueRule::Integer(Integer { min: Some(0), unit: Some("s"), ..ANY });
const USER: ValueRule = Section(&[Must("username", Text), May("password", Text)]);

pub(super) const TOP: &[SchemaEntry] = &[
    Must("name", ValueRule::MemberName),
    Must("scope", Text),
    May("site", ValueRule::Site),
    May("thread_pool_size", strictly_from(5)),
    May("thread_stack_size", STACK_SIZE),
    May("log", Section(LOG)),
    May("ctl", Section(CTL)),
    Must("restapi", Section(RESTAPI)),
    May("bootstrap", Section(BOOTSTRAP)),
    May("backup", Section(BACKUP)),
    AnyOf(DCS),
    May(
        "citus",
        Section(&[
            AnyOf(&[("database", Text), ("databases", List(&Text))]),
            Must("group", strictly_from(0)),
            May("trust_certificates", Flag),
        ]),
    ),
    Must("postgresql", Section(POSTGRESQL)),
    May("watchdog", Section(WATCHDOG)),
    May("tags", Section(TAGS)),
];

const LOG: &[SchemaEntry] = &[
    May("type", words(&["plain", "json"])),
    May("level", words(&["DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL"])),
    May("traceback_level", ValueRule::OneOf { words: &["DEBUG", "ERROR"], any_case: true }),
    May("format", ValueRule::LogFormat),
    May("dateformat", Text),
    May("static_fields", Mapping),
    May("max_queue_size", Number),
    May("dir", Text),
    May("stdout", Flag),
    May("file_num", Number),
    May("file_size", Number),
    May("mode", strictly_within(0, 511)),
    May("loggers", Mapping),
    May("deduplicate_heartbeat_logs", Flag),
];

const CTL: &[SchemaEntry] = &[
    May("insecure", Flag),
    May("cacert", Text),
    May("authority", Text),
    May("certfile", Text),
    May("keyfile", Text),
    May("keyfile_password", Text),
    May("passfile", Text),
];

const RESTAPI: &[SchemaEntry] = &[
    May("thread_pool_size", strictly_from(5)),
    Must("listen", ValueRule::Listen),
    Must("connect_address", ValueRule::ConnectAddress),
    May("authentication", Section(&[Must("username", Text), Must("password", Text)])),
    May("certfile", Text),
    May("keyfile", Text),
    May("keyfile_password", Text),
    May("cafile", Text),
    May("ciphers", Text),
    May("verify_client", words(&["none", "optional", "required"])),
    May("allowlist", List(&Text)),
    May("allowlist_include_members", Flag),
    May("certificate_roles", Mapping),
    May("http_extra_headers", Mapping),
    May("https_extra_headers", Mapping),
    May("request_queue_size", strictly_within(0, 4096)),
    May("handshake_timeout", strictly_from(1)),
    May("request_timeout", strictly_from(1)),
    May("server_tokens", ValueRule::OneOf { words: &["minimal", "productonly", "original"], any_case: true }),
];

const BOOTSTRAP: &[SchemaEntry] =
    &[Must("dcs", Section(DYNAMIC)), May("initdb", List(&ValueRule::TextOrMapping)), May("method", Text)];

/// Backups; Patroni ignores this section.
const BACKUP: &[SchemaEntry] = &[
    Must("engine", words(&["pgbackrest", "command", "none"])),
    May("stanza", Text),
    May("repository", ValueRule::TextOrMapping),
    May("encryption_key_file", Text),
    May("process_max", strictly_within(1, 999)),
    May("program", Text),
    May("options", Mapping),
    May("server", Section(BACKUP_SERVER)),
    May("commands", Section(BACKUP_COMMANDS)),
    May("environment", Mapping),
    May("time_limit", ValueRule::Duration),
];

/// pgBackRest's server, through which the leader reads a member's files.
const BACKUP_SERVER: &[SchemaEntry] = &[
    Must("listen", ValueRule::Listen),
    May("connect_address", ValueRule::ConnectAddress),
    Must("certfile", Text),
    Must("keyfile", Text),
    Must("cafile", Text),
    May("clients", List(&Text)),
];

/// The commands of `engine: command`.
const BACKUP_COMMANDS: &[SchemaEntry] = &[
    Must("create", Text),
    May("create_full", Text),
    Must("list", Text),
    Must("restore", Text),
    Must("archive_push", Text),
    Must("archive_get", Text),
    May("expire", Text),
    May("verify", Text),
];

/// The minimum values of `ttl`, `loop_wait` and `retry_timeout` are those of a cluster in which pgherd runs all
/// members. While Patroni runs one, the agent raises smaller values to Patroni's minimum and logs a warning.
const DYNAMIC: &[SchemaEntry] = &[
    May("ttl", from(5)),
    May("loop_wait", from(1)),
    May("retry_timeout", from(1)),
    May("backup", Mapping),
    May("maximum_lag_on_failover", from(0)),
    May("maximum_lag_on_syncnode", from(-1)),
    May("manage_synchronized_standby_slots", Flag),
    May("member_slots_ttl", SECONDS),
    May("poolers", List(&ValueRule::Pooler)),
    May("postgresql", Section(SHARED_POSTGRESQL)),
    May("prewarm", Flag),
    May("primary_start_timeout", from(0)),
    May("primary_stop_timeout", from(0)),
    May("standby_cluster", Section(STANDBY_CLUSTER)),
    May("stop_timeout", ValueRule::Duration),
    May("synchronous_mode", ValueRule::SynchronousMode),
    May("synchronous_mode_strict", Flag),
    May("synchronous_node_count", from(1)),
];

const SHARED_POSTGRESQL: &[SchemaEntry] = &[
    May("parameters", Section(SHARED_PARAMETERS)),
    May("use_pg_rewind", Flag),
    May("pg_hba", List(&Text)),
    May("pg_ident", List(&Text)),
    May("pg_hosts", List(&Text)),
    May("basebackup", ValueRule::Options),
    May("rewind", ValueRule::Options),
    May("pg_ctl_timeout", from(0)),
    May("use_slots", Flag),
];

const SHARED_PARAMETERS: &[SchemaEntry] = &[
    May("max_connections", within(1, 262_143)),
    May("max_locks_per_transaction", within(10, 2_147_483_647)),
    May("max_prepared_transactions", within(0, 262_143)),
    May("max_replication_slots", within(0, 262_143)),
    May("max_wal_senders", within(0, 262_143)),
    May("max_worker_processes", within(0, 262_143)),
];

const STANDBY_CLUSTER: &[SchemaEntry] = &[
    AnyOf(&[("host", Text), ("port", PORT), ("restore_command", Text)]),
    May("primary_slot_name", Text),
    May("create_replica_methods", List(&Text)),
    May("archive_cleanup_command", Text),
    May("recovery_min_apply_delay", Text),
    May("use_member_name", Flag),
];

const DCS: &[(&str, ValueRule)] = &[
    ("consul", Section(CONSUL)),
    ("etcd", Section(ETCD)),
    ("etcd3", Section(ETCD)),
    ("exhibitor", Section(EXHIBITOR)),
    ("kubernetes", Section(KUBERNETES)),
    ("raft", Section(RAFT)),
    ("zookeeper", Section(ZOOKEEPER)),
];

/// The sections that configure a DCS, in the order of the schema.
pub fn known_dcs() -> impl Iterator<Item = &'static str> {
    DCS.iter().map(|(name, _)| *name)
}

const CONSUL: &[SchemaEntry] = &[
    AnyOf(&[("host", ValueRule::Reachable), ("url", Text)]),
    May("port", PORT),
    May("scheme", Text),
    May("token", Text),
    May("verify", Flag),
    May("cacert", Text),
    May("cert", Text),
    May("key", Text),
    May("dc", Text),
    May("checks", List(&Text)),
    May("register_service", Flag),
    May("service_tags", List(&Text)),
    May("service_check_interval", Text),
    May("service_check_tls_server_name", Text),
    May("consistency", words(&["default", "consistent", "stale"])),
];

const ETCD: &[SchemaEntry] = &[
    AnyOf(&[
        ("host", ValueRule::Reachable),
        ("hosts", ValueRule::ReachableHosts),
        ("hosts_file", Text),
        ("srv", Text),
        ("srv_suffix", Text),
        ("url", Text),
        ("proxy", Text),
    ]),
    May("protocol", Text),
    May("username", Text),
    May("password", Text),
    May("cacert", Text),
    May("cert", Text),
    May("key", Text),
];

const EXHIBITOR: &[SchemaEntry] =
    &[Must("hosts", List(&Text)), Must("port", PORT), May("poll_interval", strictly_from(1))];

const RAFT: &[SchemaEntry] = &[
    Must("self_addr", ValueRule::ConnectAddress),
    May("bind_addr", ValueRule::Listen),
    Must("partner_addrs", ValueRule::ReachableList),
    May("data_dir", Text),
    May("password", Text),
];

const ZOOKEEPER: &[SchemaEntry] = &[
    Must("hosts", ValueRule::ReachableHosts),
    May("use_ssl", Flag),
    May("cacert", Text),
    May("cert", Text),
    May("key", Text),
    May("key_password", Text),
    May("verify", Flag),
    May("set_acls", Mapping),
    May("auth_data", Mapping),
];

const KUBERNETES: &[SchemaEntry] = &[
    Must("labels", Mapping),
    May("bypass_api_service", Flag),
    May("namespace", Text),
    May("scope_label", Text),
    May("role_label", Text),
    May("leader_label_value", Text),
    May("follower_label_value", Text),
    May("standby_leader_label_value", Text),
    May("tmp_role_label", Text),
    May("use_endpoints", Flag),
    May("pod_ip", ValueRule::IpAddress),
    May("ports", List(&Section(&[Must("name", Text), Must("port", PORT)]))),
    May("cacert", Text),
    May("retriable_http_codes", ValueRule::NumberOrList),
    May("bootstrap_labels", Mapping),
];

const POSTGRESQL: &[SchemaEntry] = &[
    Must("listen", ValueRule::ListenOnSeveral),
    Must("connect_address", ValueRule::ConnectAddress),
    May("proxy_address", ValueRule::ConnectAddress),
    Must("authentication", Section(&[Must("replication", USER), Must("superuser", USER), May("rewind", USER)])),
    Must("data_dir", ValueRule::DataDirectory),
    May("bin_name", Section(BIN_NAME)),
    OrEmpty("bin_dir", ValueRule::Programs),
    May("parameters", Section(&[May("unix_socket_directories", Text)])),
    May("pg_hba", List(&Text)),
    May("pg_ident", List(&Text)),
    May("pg_hosts", List(&Text)),
    May("basebackup", ValueRule::Options),
    May("rewind", ValueRule::Options),
    May("pg_ctl_timeout", from(0)),
    May("use_pg_rewind", Flag),
    May("keep_failed_copies", from(0)),
    May("keep_failed_size", ValueRule::Integer(Integer { min: Some(0), unit: Some("MB"), ..ANY })),
];

const BIN_NAME: &[SchemaEntry] = &[
    May("pg_ctl", ValueRule::Program),
    May("initdb", ValueRule::Program),
    May("pg_controldata", ValueRule::Program),
    May("pg_basebackup", ValueRule::Program),
    May("postgres", ValueRule::Program),
    May("pg_isready", ValueRule::Program),
    May("pg_rewind", ValueRule::Program),
];

/// The programs that `postgresql.bin_dir` must contain. `pg_rewind` is not required, because not every cluster uses it.
pub(super) const NEEDED_PROGRAMS: [&str; 6] =
    ["pg_ctl", "initdb", "pg_controldata", "pg_basebackup", "postgres", "pg_isready"];

const WATCHDOG: &[SchemaEntry] =
    &[May("mode", ValueRule::WatchdogMode), May("device", Text), May("safety_margin", strictly_from(-1))];

const TAGS: &[SchemaEntry] = &[
    OneAtMost(&[("nofailover", Flag), ("failover_priority", strictly_from(0))]),
    May("clonefrom", Flag),
    May("noloadbalance", Flag),
    May("replicatefrom", Text),
    OneAtMost(&[("nosync", Flag), ("sync_priority", strictly_from(0))]),
    May("nostream", Flag),
];

impl ValueRule {
    /// The expected value, in words.
    pub(super) fn wanted(&self) -> String {
        match self {
            Self::Text => "a string; quote it if it looks like another type".to_owned(),
            Self::Flag => "true or false, without quotes".to_owned(),
            Self::Number => "an integer, without quotes".to_owned(),
            Self::Mapping | Self::Section(_) => "`key: value` lines".to_owned(),
            Self::Integer(bounds) => bounds.wanted(),
            Self::Duration => "seconds, or a time such as 90s or 2h".to_owned(),
            Self::OneOf { words, .. } => format!("one of {}", words.join(", ")),
            Self::List(item) => format!("a list, each item {}", item.wanted()),
            Self::TextOrMapping => "a string or `key: value`".to_owned(),
            Self::NumberOrList => "an integer or a list of integers".to_owned(),
            Self::Options => "a list, each item `NAME` or `NAME: VALUE`".to_owned(),
            Self::MemberName | Self::Site => "a name; quote it if it looks like another type".to_owned(),
            Self::LogFormat => "a string, or a list of field names and of `field: new name`".to_owned(),
            Self::WatchdogMode => "one of off, automatic, required".to_owned(),
            Self::SynchronousMode => "true, false or quorum".to_owned(),
            Self::ConnectAddress => "host:port as other members reach it, the port from 0 to 65535".to_owned(),
            Self::Listen => "host:port, the port free and from 0 to 65535".to_owned(),
            Self::ListenOnSeveral => "host:port or host,host:port, the port free and from 0 to 65535".to_owned(),
            Self::Reachable => "host:port of a running server, the port from 0 to 65535".to_owned(),
            Self::ReachableList => "a list of host:port of running servers".to_owned(),
            Self::ReachableHosts => "host:port of running servers, as a list or separated by commas".to_owned(),
            Self::DataDirectory => "the path of a PostgreSQL data directory, or of one to be created".to_owned(),
            Self::Program => "the name of a program in bin_dir".to_owned(),
            Self::Programs => format!("a directory with {}", NEEDED_PROGRAMS.join(", ")),
            Self::IpAddress => "an IP address".to_owned(),
            Self::Pooler => "the address of a PgBouncer: [USER@]HOST[:PORT][/DATABASE]".to_owned(),
        }
    }
}

impl Integer {
    fn wanted(&self) -> String {
        let range = match (self.min, self.max) {
            (Some(min), Some(max)) => format!("from {min} to {max}"),
            (Some(min), None) => format!("of at least {min}"),
            (None, Some(max)) => format!("of at most {max}"),
            (None, None) => String::new(),
        };
        let multiple =
            if self.multiple_of > 1 { format!(", a multiple of {}", self.multiple_of) } else { String::new() };
        let quotes = if self.is_strict { ", without quotes" } else { "" };
        format!("an integer {range}{multiple}{quotes}")
    }
}
