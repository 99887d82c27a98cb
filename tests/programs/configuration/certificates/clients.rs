//! The TLS clients, each set up by its own settings.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use pgherd::config::repository::Repository;
use pgherd::config::{CtlConfig, DcsConfig, LocalConfig, Secret};
use pgherd::dcs::{ClusterLocation, Timing, connect_as_operator};
use pgherd::etcd::OwnEtcd;
use pgherd::io::failure::chain;
use pgherd::io::repository::RepositoryFiles;
use pgherd::postgres::client::connection::open_with_environment;
use pgherd::postgres::client::pgpass::ConnParams;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(2);

type Outcome = Result<(), Box<dyn Error>>;

/// A case of the table.
pub(super) struct Settings<'a> {
    pub(super) directory: &'a Path,
    pub(super) case: &'a str,
}

impl Settings<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.case.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn file(&self, name: &str, extension: &str) -> String {
        let usual = match name {
            "ca" => "ca",
            "key" => self.get("cert").unwrap_or("usual"),
            _ => "usual",
        };
        format!("{}/{}.{extension}", self.directory.display(), self.get(name).unwrap_or(usual))
    }

    fn of_client(&self) -> [String; 3] {
        [self.file("ca", "pem"), self.file("cert", "pem"), self.file("key", "key")]
    }

    fn host(&self) -> &str {
        self.get("host").unwrap_or("127.0.0.1")
    }
}

/// ZooKeeper's client has no TLS.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Client {
    Etcd2,
    Etcd3,
    OwnEtcd,
    Consul,
    KubernetesFiles,
    KubernetesData,
    /// `pgherdctl`, and `pgherd join`.
    Rest,
    Postgres,
    StoreWithFile,
    StoreWithDirectory,
}

pub(super) const CLIENTS: [Client; 10] = {
    use Client::*;
    [Etcd2, Etcd3, OwnEtcd, Consul, KubernetesFiles, KubernetesData, Rest, Postgres, StoreWithFile, StoreWithDirectory]
};

impl Client {
    pub(super) fn has_certificate(self) -> bool {
        !matches!(self, Self::StoreWithFile | Self::StoreWithDirectory)
    }

    /// Whether it has the settings for a case. A name that is not this host's needs a setting for the address.
    pub(super) fn supports(self, settings: &Settings<'_>) -> bool {
        let has_address = matches!(self, Self::KubernetesFiles | Self::KubernetesData | Self::Postgres);
        (self.has_certificate() || settings.get("cert").or(settings.get("key")).is_none())
            && (matches!(self, Self::Rest | Self::Postgres) || settings.get("password").is_none())
            && (has_address || !settings.host().ends_with(".test"))
    }

    /// Sends a request, which the server never answers. Returns the error.
    pub(super) async fn request(self, settings: &Settings<'_>, port: u16) -> String {
        let scratch = tempfile::tempdir().unwrap();
        let (url, file) = (format!("https://{}:{port}", settings.host()), scratch.path().join("file"));
        let [ca, cert, key] = settings.of_client();
        let mut section = json!({"url": url, "cacert": ca, "cert": cert, "key": key});
        let outcome = match self {
            Self::Etcd2 => load("etcd", section).await,
            Self::Etcd3 => load("etcd3", section).await,
            Self::Consul => load("consul", section).await,
            Self::OwnEtcd => {
                fs::write(&file, &url).unwrap();
                section["hosts_file"] = json!(file);
                OwnEtcd::open(&dcs("etcd3", section)).unwrap().unwrap().state().await.map(drop).map_err(Into::into)
            }
            Self::KubernetesFiles | Self::KubernetesData => {
                fs::write(&file, self.kubeconfig(settings, port).to_string()).unwrap();
                load("kubernetes", json!({"kubeconfig": file, "labels": {"a": "b"}})).await
            }
            Self::Rest => rest(settings, &url).await,
            Self::Postgres => postgres(settings, port).await,
            Self::StoreWithFile => store(&url, "ca_file", Path::new(&ca)).await,
            Self::StoreWithDirectory => {
                std::os::unix::fs::symlink(&ca, &file).unwrap();
                store(&url, "ca_path", scratch.path()).await
            }
        };
        outcome.map_or_else(|error| chain(&*error), |()| "no error".to_owned())
    }

    fn kubeconfig(self, settings: &Settings<'_>, port: u16) -> Value {
        let is_data = self == Self::KubernetesData;
        let name = |name: &str| if is_data { format!("{name}-data") } else { name.to_owned() };
        let value = |path: String| if is_data { BASE64.encode(fs::read(path).unwrap()) } else { path };
        let [ca, cert, key] = settings.of_client().map(value);
        let server = format!("https://127.0.0.1:{port}");
        let cluster =
            json!({"server": server, "tls-server-name": settings.get("host"), name("certificate-authority"): ca});
        json!({
            "clusters": [{"name": "a", "cluster": cluster}],
            "users": [{"name": "a", "user": {name("client-certificate"): cert, name("client-key"): key}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}], "current-context": "a",
        })
    }
}

fn dcs(name: &str, section: Value) -> DcsConfig {
    let address = json!({"listen": "127.0.0.1:1", "connect_address": "127.0.0.1:1", "data_dir": "/none"});
    let mut document = json!({"scope": "a", "name": "a", "restapi": address, "postgresql": address, name: section});
    document["postgresql"]["authentication"] = json!({"replication": {"username": "a"}});
    LocalConfig::from_document(document.as_object().unwrap().clone()).unwrap().0.dcs
}

async fn load(name: &str, section: Value) -> Outcome {
    let location = ClusterLocation { namespace: "/service", scope: "a", citus_group: None };
    let timing = Timing { retry_timeout: LIMIT, ..Timing::default() };
    Ok(connect_as_operator(&dcs(name, section), &location, timing)?.load().await.map(drop)?)
}

async fn rest(settings: &Settings<'_>, url: &str) -> Outcome {
    let [cacert, certfile, keyfile] = settings.of_client().map(Some);
    let keyfile_password = settings.get("password").map(Secret::new);
    let config = CtlConfig { cacert, certfile, keyfile, keyfile_password, ..CtlConfig::default() };
    Ok(pgherd::api::Client::new(&config, LIMIT)?.get(url, None).await.map(drop)?)
}

async fn postgres(settings: &Settings<'_>, port: u16) -> Outcome {
    let (host, address) = (Some(settings.host().to_owned()), Some("127.0.0.1".to_owned()));
    let mut params = ConnParams { host, address, port: Some(port), ..ConnParams::default() };
    let options = &mut params.credentials.options;
    options.extend(["sslrootcert", "sslcert", "sslkey"].map(str::to_owned).into_iter().zip(settings.of_client()));
    options.insert("sslmode".to_owned(), "verify-full".to_owned());
    options.extend(settings.get("password").map(|word| ("sslpassword".to_owned(), word.to_owned())));
    let environment = BTreeMap::from([("HOME".to_owned(), settings.directory.display().to_string())]);
    let opened = open_with_environment(&params, "test", LIMIT, &environment).await;
    opened.map(drop).map_err(|failure| failure.message().into())
}

async fn store(url: &str, setting: &str, ca: &Path) -> Outcome {
    let section = json!({"engine": "pgbackrest", "repository": {
        "type": "s3", "endpoint": url, "uri_style": "path", "bucket": "b", "path": "/a", "region": "r",
        "key": "id", "key_secret": "secret", setting: ca,
    }});
    let repository = Repository::of_section(section.as_object().unwrap())?;
    Ok(RepositoryFiles::open(&repository)?.read("file").await.map(drop)?)
}
