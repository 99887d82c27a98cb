//! The configuration of pgherdctl: its own file or a member's, merged with variables and command line options.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::address::{Url, join_host_port};
use super::citus::CitusConfig;
use super::dcs::{DcsConfig, URL_SCHEMES};
use super::finding::{ConfigError, Finding};
use super::local::{self, CtlConfig};
use super::overlay::{self, MergedConfig};
use super::reader::{Findings, Section};
use super::secret_files::{SecretReader, outside_of_unit};

/// The configuration of pgherdctl. All settings are optional; a command that needs a missing one reports it.
#[derive(Clone, Debug, PartialEq)]
pub struct OperatorConfig {
    /// The cluster to use when the command names none.
    pub scope: Option<String>,
    /// Key prefix, default `service`.
    pub namespace: String,
    /// The DCS.
    pub dcs: DcsConfig,
    /// How to call the REST API of the members.
    pub ctl: CtlConfig,
    /// `None`: the cluster has no groups.
    pub citus: Option<CitusConfig>,
    /// The merged document, without the sections that only members use.
    pub document: Map<String, Value>,
}

impl OperatorConfig {
    /// Merges files, variables and `--dcs-url`. A file is its name, for messages, and its text. Without any of them,
    /// the result is empty. `read` reads the secrets that are in files of their own.
    pub fn build(
        files: &[(String, String)],
        environment: &BTreeMap<String, String>,
        dcs_url: Option<&str>,
        read: SecretReader<'_>,
    ) -> Result<(Self, Vec<Finding>), ConfigError> {
        let mut merged = match overlay::assemble(files, environment) {
            Err(ConfigError::Empty) => MergedConfig::default(),
            other => other?,
        };
        // Only the members need these, and the operator may not be allowed to read them.
        for section in ["postgresql", "backup"] {
            merged.document.shift_remove(section);
        }
        merged.read_secrets(&outside_of_unit(environment), read)?;
        let MergedConfig { mut document, mut findings, .. } = merged;
        if let Some(url) = dcs_url {
            take_dcs_url(&mut document, url)?;
        }
        let (config, more) = Self::from_document(document);
        findings.extend(more);
        Ok((config, findings))
    }

    /// The section `postgresql.authentication.superuser`, with its password. Empty if these are no member's settings.
    pub fn superuser(
        files: &[(String, String)],
        environment: &BTreeMap<String, String>,
        read: SecretReader<'_>,
    ) -> Result<Map<String, Value>, ConfigError> {
        const PATH: [&str; 3] = ["postgresql", "authentication", "superuser"];
        let mut merged = match overlay::assemble(files, environment) {
            Err(ConfigError::Empty) => MergedConfig::default(),
            other => other?,
        };
        let mut section = &mut merged.document;
        for key in PATH {
            section.retain(|other, _| other == key);
            let Some(inner) = section.get_mut(key).and_then(Value::as_object_mut) else { return Ok(Map::new()) };
            section = inner;
        }
        merged.read_secrets(&outside_of_unit(environment), read)?;
        let section = PATH.iter().try_fold(&merged.document, |section, key| section.get(*key)?.as_object());
        Ok(section.cloned().unwrap_or_default())
    }

    /// Reads a merged document.
    pub fn from_document(document: Map<String, Value>) -> (Self, Vec<Finding>) {
        let findings = Findings::default();
        let top = Section::top(&document, &findings);
        let restapi = top.section("restapi");
        let config = Self {
            scope: top.text("scope"),
            namespace: local::namespace(&top),
            dcs: DcsConfig::read(&top),
            ctl: CtlConfig::read(&top.section("ctl"), &restapi),
            citus: CitusConfig::read(&top),
            document: document.clone(),
        };
        (config, findings.into_vec())
    }
}

/// Replaces all DCS sections by one for `[SCHEME://]HOST[:PORT][/NAMESPACE]`. User names and certificates of the
/// replaced sections are not used.
fn take_dcs_url(document: &mut Map<String, Value>, text: &str) -> Result<(), ConfigError> {
    let invalid =
        |message: &str| ConfigError::Invalid { path: format!("--dcs-url {text}"), message: message.to_owned() };
    let url = Url::parse(text).ok_or_else(|| invalid("the port is not a number up to 65535"))?;
    if url.host.contains(',') {
        return Err(invalid(
            "a URL names one host; write several into the DCS section of a file, and name that with -c",
        ));
    }
    let scheme = match url.scheme.as_str() {
        "" => URL_SCHEMES.iter().find(|(_, port)| url.port == Some(*port)).map_or("etcd", |(scheme, _)| scheme),
        scheme => scheme,
    };
    let Some((scheme, default_port)) = URL_SCHEMES.iter().find(|(known, _)| *known == scheme) else {
        return Err(ConfigError::UnknownDcsScheme(scheme.to_owned()));
    };
    for (section, _) in URL_SCHEMES {
        document.shift_remove(section);
    }
    let host = if url.host.is_empty() { "localhost" } else { &url.host };
    let port = url.port.unwrap_or(*default_port);
    let section = match *scheme {
        "zookeeper" => json!({"hosts": [join_host_port(host, port)]}),
        "exhibitor" => json!({"hosts": [host], "port": port}),
        _ => json!({"host": join_host_port(host, port)}),
    };
    document.insert((*scheme).to_owned(), section);
    let path = url.path.trim();
    if !path.is_empty() && path != "/" {
        document.insert("namespace".to_owned(), Value::from(path));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret_files::FileSetting;

    fn no_file(file: &FileSetting) -> Result<Option<String>, String> {
        panic!("{file:?} is read")
    }

    fn with_url(url: &str) -> Result<OperatorConfig, ConfigError> {
        let file = ("ctl.yml".to_owned(), "etcd3: {host: h, username: u}\nscope: demo\n".to_owned());
        Ok(OperatorConfig::build(&[file], &BTreeMap::new(), Some(url), &mut no_file)?.0)
    }

    fn hosts(config: &OperatorConfig) -> &[String] {
        match &config.dcs {
            DcsConfig::Etcd3(etcd3) => &etcd3.hosts,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_url_replaces_the_section() {
        let config = with_url("etcd3://h2:2380/db").unwrap();
        assert_eq!(hosts(&config), ["h2:2380"]);
        assert!(matches!(&config.dcs, DcsConfig::Etcd3(etcd3) if etcd3.username.is_none()));
        assert_eq!(config.namespace, "/db");
        assert_eq!(config.scope.as_deref(), Some("demo"));
        assert_eq!(hosts(&with_url("etcd3://").unwrap()), ["localhost:2379"]);
        assert_eq!(hosts(&with_url("etcd3://[::1]").unwrap()), ["[::1]:2379"]);
    }

    #[test]
    fn a_missing_scheme_follows_from_the_port() {
        let kind = |url: &str| with_url(url).map(|config| config.dcs);
        let section = |url: &str| kind(url).unwrap().section();
        assert_eq!([section("h:2379"), section("h"), section("h:8500")], ["etcd", "etcd", "consul"]);
        assert_eq!([section("h:2181"), section("h:8181"), section("etcd3://h")], ["zookeeper", "exhibitor", "etcd3"]);
        assert_eq!(kind("redis://h").unwrap_err().to_string(), "Unknown dcs scheme: redis");
        assert!(kind("etcd3://a:2379,b:2379").unwrap_err().to_string().contains("a URL names one host"));
        assert!(kind("etcd3://h:123456").unwrap_err().to_string().contains("--dcs-url etcd3://h:123456"));
    }

    #[test]
    fn an_empty_configuration_is_valid() {
        let (config, findings) = OperatorConfig::build(&[], &BTreeMap::new(), None, &mut no_file).unwrap();
        assert_eq!((config.scope, config.namespace.as_str(), config.dcs), (None, "service", DcsConfig::Missing));
        assert!(findings.is_empty());
    }

    #[test]
    fn a_members_file_is_accepted() {
        let text = "scope: demo\nname: n1\nnamespace: /db/\nrestapi: {listen: 'a:1', cafile: ca, authentication: {username: u, password: p}}\n\
                    etcd3: {hosts: 'a:1,b:2'}\npostgresql: {authentication: {superuser: {password_file: x}}}\nciti: 1\ncitus: {group: 0, database: c}\n";
        let files = [("n1.yml".to_owned(), text.to_owned())];
        let variables = [("PATRONI_CTL_INSECURE", "on"), ("PATRONI_SCOPE", "other")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let (config, findings) = OperatorConfig::build(&files, &variables, None, &mut no_file).unwrap();
        assert_eq!(findings, []);
        assert_eq!((config.scope.as_deref(), config.namespace.as_str()), (Some("other"), "/db/"));
        assert!(config.ctl.insecure);
        assert_eq!(config.ctl.cacert.as_deref(), Some("ca"));
        assert_eq!(config.ctl.authentication.as_ref().map(|(user, _)| user.as_str()), Some("u"));
        assert_eq!(
            config.citus,
            Some(CitusConfig { group: 0, databases: vec!["c".to_owned()], trusts_certificates: false })
        );
    }
}
