//! Spilo's environment variables as the configuration of a member, so that the pods of a Spilo cluster can run pgherd.
//!
//! The variables have Spilo's names, meanings and defaults, except for unsafe defaults: publicly known passwords and
//! the cluster name `dummy`. The settings for a new cluster are those of every generated configuration.

mod ignored;

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use pgherd_cluster::{printable, redact};

use super::address::{join_host_port, split_host_port};
use super::dcs::DCS_SECTIONS;
use super::generate::{self, FILL_IN, Host, map_at};
use super::overlay::{self, EnvVars};
use super::secret::Secret;
use super::{merge, secret_settings, yaml};

/// Where Debian installs PostgreSQL: one directory for each major version.
pub const VERSIONED: &str = "/usr/lib/postgresql";

/// Sections of a DCS other than Kubernetes. The first one whose variables name a server is used.
const SECTIONS: [&str; 5] = ["zookeeper", "exhibitor", "consul", "etcd3", "etcd"];

/// Settings that name the servers of a DCS.
const SERVERS: [&str; 5] = ["host", "hosts", "srv", "url", "proxy"];

/// Settings that restrict who may send commands to the REST API.
const API_ACCESS: [&str; 5] = ["authentication", "auth", "allowlist", "allowlist_include_members", "verify_client"];

/// Comments above settings in the printed configuration, in addition to those of every generated configuration.
const NOTES: [(&str, &str); 3] = [
    (
        "restapi.allowlist_include_members",
        "Only members may send commands. PATRONI_RESTAPI_USERNAME and _PASSWORD set a login instead.",
    ),
    (
        "postgresql.parameters.shared_buffers",
        "By default, a part of the container's memory. SPILO_CONFIGURATION sets another value; `edit-config` does not.",
    ),
    ("postgresql.parameters.archive_command", "`/bin/true` means that no WAL is archived; a section `backup` does it."),
];

/// Facts about the container that no variable contains.
#[derive(Clone, Debug)]
pub struct ContainerFacts {
    /// Name and address of the host.
    pub host: Host,
    /// Memory that the container may use, in MB. `None`: unknown.
    pub memory: Option<u64>,
    /// The user of the operating system. `None`: the platform has chosen an ID without a name.
    pub user: Option<String>,
}

/// The translated variables.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SpiloConfig {
    /// The configuration of the member.
    pub document: Map<String, Value>,
    /// Major version of PostgreSQL for a new cluster. `None`: the newest installed one.
    pub version: Option<String>,
    /// Certificates and keys that variables contain, by the path of the file that they belong into.
    pub files: BTreeMap<String, Secret>,
    /// Paths of certificate and key of the server if none is configured: a self-signed pair is necessary.
    pub self_signed: Option<[String; 2]>,
    /// Variables without effect, each with the next step.
    pub ignored: Vec<String>,
    /// Why no member can run with these variables, with the next step.
    pub problems: Vec<String>,
}

impl SpiloConfig {
    /// The configuration as YAML with comments and without secrets.
    pub fn describe(&self) -> String {
        let mut document = self.document.clone();
        secret_settings::hide(&mut document);
        let mut document = Value::Object(document);
        redact::document(&mut document);
        let mut text = String::new();
        if !self.ignored.is_empty() {
            text += "# Variables without effect, and what to do instead:\n";
            self.ignored.iter().for_each(|line| text += &format!("#   {}\n", printable::line(line)));
        }
        let reasons = [&generate::REASONS[..], &NOTES[..]].concat();
        text + &generate::with_reasons(&yaml::write(&document, false), &reasons) + "\n"
    }
}

/// The directory for files that need not survive the container: `RW_DIR`, by default `/run`.
pub fn run_dir(environment: &EnvVars) -> &str {
    text(environment, "RW_DIR").unwrap_or("/run").trim_end_matches('/')
}

/// An address with its port. Versions of Spilo before 2025 add the port, later ones expect it in the variable.
fn connect_address(text: &str, port: u16) -> String {
    // An IPv6 address without brackets has no port.
    let is_bare = text.matches(':').count() > 1 && !text.starts_with('[');
    let parts = if is_bare { None } else { split_host_port(text, port) };
    parts.map_or_else(|| join_host_port(text, port), |(host, port)| join_host_port(&host, port))
}

fn superuser_name(environment: &EnvVars) -> &str {
    text(environment, "PGUSER_SUPERUSER").unwrap_or("postgres")
}

/// The value of a variable. An empty one counts as missing.
fn text<'a>(environment: &'a EnvVars, name: &str) -> Option<&'a str> {
    environment.get(name).map(String::as_str).filter(|text| !text.is_empty())
}

/// Translates the variables. `SPILO_CONFIGURATION` takes precedence over all others of Spilo, and `PATRONI_*` variables
/// take precedence over that.
pub fn translate(environment: &EnvVars, facts: &ContainerFacts) -> SpiloConfig {
    let mut translation = Translation {
        environment,
        address: text(environment, "POD_IP").unwrap_or(&facts.host.address),
        own_user: facts.user.as_deref().filter(|user| superuser_name(environment) == *user),
        config: SpiloConfig::default(),
    };
    translation.generate(facts);
    translation.add_dcs();
    translation.set_timing();
    translation.merge_documents();
    translation.choose_version();
    translation.protect_new_cluster();
    translation.add_archiving();
    translation.restrict_access();
    translation.check();
    let unsupported = ignored::ignored(environment);
    translation.config.ignored.extend(unsupported);
    translation.config
}

struct Translation<'a> {
    environment: &'a EnvVars,
    /// The address at which other members reach this one.
    address: &'a str,
    /// The user of the operating system, if it has the name of the superuser.
    own_user: Option<&'a str>,
    config: SpiloConfig,
}

impl<'a> Translation<'a> {
    fn text(&self, name: &str) -> Option<&'a str> {
        text(self.environment, name)
    }

    fn port(&mut self, name: &str, default: u16) -> u16 {
        let Some(text) = self.text(name) else { return default };
        text.parse::<u16>().ok().filter(|port| *port > 0).unwrap_or_else(|| {
            self.config.problems.push(format!("{name} is not a port: write a number from 1 to 65535"));
            default
        })
    }

    fn is_in_kubernetes(&self) -> bool {
        self.text("KUBERNETES_SERVICE_HOST").is_some()
    }

    /// The settings that do not depend on other documents.
    fn generate(&mut self, facts: &ContainerFacts) {
        let (port, api_port) = (self.port("PGPORT", 5432), self.port("APIPORT", 8008));
        let api_address = connect_address(self.text("RESTAPI_CONNECT_ADDRESS").unwrap_or(self.address), api_port);
        let address = connect_address(self.text("PG_CONNECT_ADDRESS").unwrap_or(self.address), port);
        let user = |name: &str, username: &str| {
            let password = self.text(&format!("PGPASSWORD_{name}"));
            json!({"username": username, "password": password})
        };
        let superuser = user("SUPERUSER", superuser_name(self.environment));
        let standby = user("STANDBY", self.text("PGUSER_STANDBY").unwrap_or("standby"));
        let locale = self.text("INITDB_LOCALE").unwrap_or("en_US");
        let max_connections = facts.memory.map(|memory| (memory / 30).clamp(100, 1000));
        let settings = json!({
            "scope": self.text("SCOPE"),
            "log": {"type": "json", "stdout": true},
            "restapi": {
                "listen": format!("*:{api_port}"),
                "connect_address": api_address,
                "authentication": null,
                "certfile": self.tls_file("SSL_RESTAPI_CERTIFICATE", "restapi.crt"),
                "keyfile": self.tls_file("SSL_RESTAPI_PRIVATE_KEY", "restapi.key"),
                "cafile": self.tls_file("SSL_RESTAPI_CA", "restapi-ca.crt"),
            },
            "tags": null,
            "bootstrap": {
                "dcs": {"postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": max_connections}}},
                "initdb": ["data-checksums", {"encoding": "UTF8"}, {"locale": format!("{locale}.UTF-8")}],
            },
            "postgresql": {
                "listen": format!("*:{port}"),
                "connect_address": address,
                "data_dir": self.data_dir(),
                "bin_dir": null,
                "pgpass": format!("{}/pgherd/pgpass", run_dir(self.environment)),
                "use_unix_socket": true,
                "use_unix_socket_repl": true,
                "authentication": {"superuser": superuser, "replication": standby},
                "pg_hba": self.access_rules(),
                "parameters": self.parameters(facts.memory),
            },
        });
        self.config.document = generate::template(&facts.host, &Map::new());
        self.patch(&settings);
        if let Some(host) = self.text("STANDBY_HOST") {
            let port = self.port("STANDBY_PORT", 5432);
            let mut upstream = json!({"host": host, "port": port, "create_replica_methods": ["basebackup"]});
            if let Some(slot) = self.text("STANDBY_PRIMARY_SLOT_NAME") {
                upstream["primary_slot_name"] = slot.into();
            }
            self.patch(&json!({"bootstrap": {"dcs": {"standby_cluster": upstream}}}));
        }
    }

    fn patch(&mut self, settings: &Value) {
        if let Value::Object(settings) = settings {
            secret_settings::drop_replaced(&mut self.config.document, settings);
            merge::patch(&mut self.config.document, settings);
        }
    }

    /// The data directory, where Spilo's image has it.
    fn data_dir(&self) -> String {
        let home = self.text("PGHOME").unwrap_or("/home/postgres");
        let root = self.text("PGROOT").map_or_else(|| format!("{home}/pgdata/pgroot"), str::to_owned);
        self.text("PGDATA").map_or_else(|| format!("{root}/data"), str::to_owned)
    }

    /// The method `md5` also accepts passwords that are stored for SCRAM, and uses SCRAM for them. Spilo trusts every
    /// user of the container. Here, only the operating system's user with the name of the superuser needs no password.
    fn access_rules(&self) -> Value {
        let remote = if self.text("ALLOW_NOSSL").is_some() { "host" } else { "hostssl" };
        let own = self
            .own_user
            .into_iter()
            .flat_map(|user| ["all", "replication"].map(|database| format!("local {database} \"{user}\" peer")));
        let others = [
            "local all all md5".to_owned(),
            "local replication all md5".to_owned(),
            "host all all 127.0.0.1/32 md5".to_owned(),
            "host all all ::1/128 md5".to_owned(),
            format!("{remote} replication all all md5"),
            format!("{remote} all all all md5"),
        ];
        own.chain(others).collect()
    }

    /// Parameters of this member. They take precedence over those of the dynamic configuration, as in Spilo.
    fn parameters(&mut self, memory: Option<u64>) -> Map<String, Value> {
        let share = if self.is_in_kubernetes() { 5 } else { 4 };
        let sockets = format!("{}/postgresql", run_dir(self.environment));
        let mut parameters = vec![("unix_socket_directories", Some(sockets))];
        parameters.push(("shared_buffers", memory.map(|memory| format!("{}MB", memory / share))));
        let certificate = self.tls_file("SSL_CERTIFICATE", "server.crt");
        let key = self.tls_file("SSL_PRIVATE_KEY", "server.key");
        let (certificate, key) = match (certificate, key) {
            (None, None) => {
                let [certificate, key] = ["server.crt", "server.key"].map(|file| self.tls_path(file));
                self.config.self_signed = Some([certificate.clone(), key.clone()]);
                (Some(certificate), Some(key))
            }
            (Some(_), None) | (None, Some(_)) => {
                let problem = "SSL_CERTIFICATE and SSL_PRIVATE_KEY (or their _FILE) belong together: set both or none";
                self.config.problems.push(problem.to_owned());
                (None, None)
            }
            both => both,
        };
        parameters.extend([
            ("ssl", Some("on".to_owned())),
            ("ssl_cert_file", certificate),
            ("ssl_key_file", key),
            ("ssl_ca_file", self.tls_file("SSL_CA", "ca.crt")),
            ("ssl_crl_file", self.tls_file("SSL_CRL", "server.crl")),
        ]);
        parameters.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Value::from(value?)))).collect()
    }

    fn tls_path(&self, file: &str) -> String {
        format!("{}/certs/{file}", run_dir(self.environment))
    }

    /// The path of a certificate or key: that of `NAME_FILE`, or a file for the text of `NAME`.
    fn tls_file(&mut self, name: &str, file: &str) -> Option<String> {
        let path = self.text(&format!("{name}_FILE")).map(str::to_owned);
        let Some(text) = self.text(name) else { return path };
        let path = path.unwrap_or_else(|| self.tls_path(file));
        self.config.files.insert(path.clone(), Secret::new(text));
        Some(path)
    }

    fn add_dcs(&mut self) {
        if self.is_in_kubernetes() && self.text("DCS_ENABLE_KUBERNETES_API").is_some() {
            let section = self.kubernetes();
            self.config.document.insert("kubernetes".to_owned(), section.into());
            return;
        }
        if let Some(namespace) = self.text("NAMESPACE").filter(|namespace| *namespace != "default") {
            self.config.document.insert("namespace".to_owned(), namespace.into());
        }
        for name in SECTIONS {
            let (section, warnings) = self.section(name);
            if SERVERS.iter().any(|key| section.contains_key(*key)) {
                self.config.document.insert(name.to_owned(), section.into());
                self.config.ignored.extend(warnings);
                return;
            }
        }
    }

    /// Sets the timing that suits the DCS. The operator's document takes precedence.
    fn set_timing(&mut self) {
        let [ttl, loop_wait, retry_timeout] = generate::timing(&self.config.document);
        let timing = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
        self.patch(&json!({"bootstrap": {"dcs": timing}}));
    }

    /// The settings of a DCS from its variables, and a message for each invalid variable.
    fn section(&self, name: &str) -> (Map<String, Value>, Vec<String>) {
        let prefix = format!("{}_", name.to_uppercase());
        let variable = |(name, value): (&String, &String)| {
            let key = match name.strip_prefix(&prefix)? {
                "DISCOVERY_DOMAIN" => "SRV",
                // Kubernetes sets this for a service with the name of the DCS.
                "PORT" if value.contains("://") => return None,
                key => key,
            };
            Some((format!("PATRONI_{prefix}{key}"), value.clone()))
        };
        let (mut document, findings) =
            overlay::from_environment(&self.environment.iter().filter_map(variable).collect());
        let warnings = findings.into_iter().map(|finding| finding.message.replace("PATRONI_", "")).collect();
        match document.shift_remove(name) {
            Some(Value::Object(section)) => (section, warnings),
            _ => (Map::new(), warnings),
        }
    }

    fn kubernetes(&mut self) -> Map<String, Value> {
        let namespace = self.text("NAMESPACE").or_else(|| self.text("POD_NAMESPACE")).unwrap_or("default");
        let mut settings = vec![
            ("namespace", json!(namespace)),
            ("labels", json!({"application": "spilo"})),
            ("scope_label", json!("version")),
            ("role_label", json!("spilo-role")),
            ("leader_label_value", json!("master")),
            ("standby_leader_label_value", json!("master")),
            ("bypass_api_service", json!(true)),
        ];
        if self.text("KUBERNETES_USE_CONFIGMAPS").is_none() {
            let ports = json!([{"name": "postgresql", "port": 5432}]);
            settings.extend([("use_endpoints", json!(true)), ("pod_ip", json!(self.address)), ("ports", ports)]);
        }
        let mut section: Map<String, Value> =
            settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let (variables, warnings) = self.section("kubernetes");
        section.extend(variables);
        self.config.ignored.extend(warnings);
        section
    }

    /// Merges the document of the operator, and then the `PATRONI_*` variables.
    fn merge_documents(&mut self) {
        let names = ["SPILO_CONFIGURATION", "PATRONI_CONFIGURATION"];
        if let Some((name, text)) = names.into_iter().find_map(|name| Some((name, self.text(name)?))) {
            match yaml::read(text) {
                Ok(Value::Object(mut own)) => {
                    drop_nulls(&mut own, &self.config.document);
                    // Older clusters have their access rules here, where the agent would not apply them.
                    let rules = own.get("bootstrap").and_then(|section| section.get("pg_hba")).cloned();
                    if let Some(rules) = rules.filter(|rules| !rules.is_null()) {
                        map_at(&mut own, &["postgresql"]).entry("pg_hba").or_insert(rules);
                    }
                    self.patch(&Value::Object(own));
                    self.allow_replication();
                }
                Ok(_) => self.config.problems.push(format!("{name} is not a mapping: write `key: value` lines")),
                Err(error) => self.config.problems.push(format!("{name} is not valid YAML: {error}")),
            }
        }
        let (variables, findings) = overlay::from_environment(self.environment);
        self.patch(&Value::Object(variables));
        self.config.ignored.extend(findings.into_iter().map(|finding| finding.message));
    }

    /// Adds rules for replication if the operator's list has none.
    fn allow_replication(&mut self) {
        let rules = self.access_rules();
        let is_for_replication = |rule: &&Value| rule.as_str().is_some_and(|rule| rule.contains("replication"));
        let section = map_at(&mut self.config.document, &["postgresql"]);
        if let Some(Value::Array(own)) = section.get_mut("pg_hba")
            && !own.iter().any(|rule| is_for_replication(&rule))
        {
            let missing = rules.as_array().into_iter().flatten().filter(is_for_replication).cloned();
            own.splice(0..0, missing);
        }
    }

    /// The version in `bin_dir` or `PGVERSION` applies to new clusters only. An existing data directory needs programs
    /// of its own version, which the agent finds if `bin_dir` is not set.
    fn choose_version(&mut self) {
        let section = map_at(&mut self.config.document, &["postgresql"]);
        let version = section.get("bin_dir").and_then(Value::as_str).and_then(|directory| {
            let version = directory.strip_prefix(VERSIONED)?.strip_prefix('/')?;
            version.trim_end_matches('/').strip_suffix("/bin").map(str::to_owned)
        });
        if version.is_some() {
            section.shift_remove("bin_dir");
        }
        self.config.version = version.or_else(|| self.text("PGVERSION").map(str::to_owned));
    }

    /// A new cluster must not be empty if the variables order a copy of another one, which is not supported. Without
    /// the section `bootstrap`, the member only joins a cluster.
    fn protect_new_cluster(&mut self) {
        let Some(bootstrap) = self.config.document.get("bootstrap") else { return };
        let has_method = bootstrap.get("method").is_some_and(|method| method != "initdb");
        let is_standby = bootstrap.get("dcs").is_some_and(|dcs| dcs.get("standby_cluster").is_some());
        let orders = |pattern: &str| ignored::is_any_set(self.environment, &[pattern]);
        let is_copy = orders("CLONE_METHOD") || (orders("STANDBY_WAL*") && !is_standby);
        if is_copy && !has_method {
            self.config.document.shift_remove("bootstrap");
        }
    }

    /// Without an `archive_command`, a cluster with `archive_mode` would keep all WAL until the disk is full. But WAL
    /// must not be dropped silently either if the operator wants backups.
    fn add_archiving(&mut self) {
        let has_section = self.config.document.contains_key("backup");
        let engine = self.config.document.get("backup").and_then(|backup| backup["engine"].as_str());
        let has_engine = matches!(engine, Some("pgbackrest" | "command"));
        let archives = |parameters: &Map<String, Value>| {
            parameters.contains_key("archive_command") || parameters.contains_key("archive_library")
        };
        let shared = self.config.document.get("bootstrap").map(|section| &section["dcs"]["postgresql"]["parameters"]);
        let is_shared = shared.and_then(Value::as_object).is_some_and(archives);
        let parameters = map_at(&mut self.config.document, &["postgresql", "parameters"]);
        if has_engine || is_shared || archives(parameters) {
            return;
        }
        if !has_section && ignored::is_any_set(self.environment, &ignored::BACKUP_TARGETS) {
            let problem = "the variables order backups with WAL-G or WAL-E, which pgherd does not make: add a section \
                           `backup` to SPILO_CONFIGURATION, with `engine: pgbackrest` and `repository`, or with \
                           `engine: none` to run without backups";
            self.config.problems.push(problem.to_owned());
        }
        parameters.insert("archive_command".to_owned(), "/bin/true".into());
    }

    /// In Spilo, everyone who reaches the REST API can stop the server. Here only the members can. An `allowlist` would
    /// also apply to the requests of failsafe mode, and refuse them.
    fn restrict_access(&mut self) {
        let section = map_at(&mut self.config.document, &["restapi"]);
        if !API_ACCESS.iter().any(|key| section.contains_key(*key)) {
            section.insert("allowlist_include_members".to_owned(), true.into());
        }
    }

    /// Reports required settings that are missing.
    fn check(&mut self) {
        let document = &self.config.document;
        if !document.contains_key("scope") {
            self.config.problems.push("SCOPE is not set: set it to the name of the cluster".to_owned());
        }
        if self.address == FILL_IN {
            self.config.problems.push("the address of this host is unknown: set POD_IP".to_owned());
        }
        if !DCS_SECTIONS.iter().any(|section| document.contains_key(*section)) {
            let problem = "no DCS is configured: set ETCD3_HOSTS, or DCS_ENABLE_KUBERNETES_API in a pod of Kubernetes";
            self.config.problems.push(problem.to_owned());
        }
        for (user, name, known) in [("superuser", "SUPERUSER", "zalando"), ("replication", "STANDBY", "standby")] {
            let user = document["postgresql"]["authentication"].get(user);
            let has = |key: &str| user.is_some_and(|user| user.get(key).is_some());
            if !["password", "password_file", "sslcert"].into_iter().any(has) {
                self.config.problems.push(format!(
                    "PGPASSWORD_{name} is not set: set it to the user's password. In an existing cluster without this \
                     variable the password is `{known}`, Spilo's default, which everyone knows: change it soon"
                ));
            }
        }
    }
}

/// Removes each null whose key has a value in `ours`: as in Spilo, it keeps that value.
fn drop_nulls(own: &mut Map<String, Value>, ours: &Map<String, Value>) {
    own.retain(|key, value| !value.is_null() || !ours.contains_key(key));
    for (key, value) in own {
        if let (Value::Object(own), Some(Value::Object(ours))) = (value, ours.get(key)) {
            drop_nulls(own, ours);
        }
    }
}

#[cfg(test)]
mod tests;
