//! Servers of each kind of DCS that Patroni supports, and clusters that use them.

use serde_json::{Value, json};

use super::harness::{AgentKind, Cluster, Store};
use super::{consul, etcd, kubernetes, zookeeper};

/// A running DCS server. The variants are named after the sections of the configuration file.
pub enum DcsServer {
    Consul(consul::Consul),
    /// etcd, used through its v2 API.
    Etcd(etcd::Server),
    Etcd3(etcd::Server),
    Kubernetes(kubernetes::Server),
    ZooKeeper(etcd::Server),
}

impl DcsServer {
    /// Starts a server of this kind. `None`: its program is not installed; a message was printed.
    pub async fn start(section: &str) -> Option<Self> {
        let is_installed = match section {
            "consul" => consul::is_installed(),
            "kubernetes" => kubernetes::is_installed(),
            "zookeeper" => zookeeper::is_zookeeper_installed(),
            _ => etcd::is_etcd_installed(),
        };
        if !is_installed {
            return None;
        }
        Some(match section {
            "consul" => Self::Consul(consul::Consul::single(consul::TELEMETRY)),
            "etcd" => Self::Etcd(etcd::Server::etcd(&["--enable-v2"])),
            "etcd3" => Self::Etcd3(etcd::Server::etcd(&[])),
            "kubernetes" => Self::Kubernetes(kubernetes::Server::start().await),
            "zookeeper" => Self::ZooKeeper(zookeeper::server("").await),
            other => panic!("{other} is no kind of DCS; there are consul, etcd, etcd3, kubernetes and zookeeper"),
        })
    }

    /// A configured cluster that uses this DCS. No agent runs yet.
    pub async fn cluster(&self, kinds: &[AgentKind], dynamic: Value) -> Cluster {
        let mut cluster = Cluster::new(Store::External, kinds, dynamic);
        let (section, settings) = match self {
            Self::Consul(server) => ("consul", json!({"url": server.url()})),
            Self::Etcd(server) => ("etcd", json!({"host": server.address()})),
            Self::Etcd3(server) => ("etcd3", json!({"host": server.address()})),
            Self::Kubernetes(server) => {
                prepare_pods(server, &mut cluster).await;
                ("kubernetes", json!({"namespace": "default", "labels": {"application": "postgres"}}))
            }
            Self::ZooKeeper(server) => ("zookeeper", json!({"hosts": [server.address()]})),
        };
        use_dcs(&cluster, section, |_| settings.clone());
        cluster
    }

    /// Suspends the server, or resumes it.
    pub fn set_frozen(&self, is_frozen: bool) {
        let server = match self {
            Self::Consul(server) => server.process(),
            Self::Etcd(server) | Self::Etcd3(server) | Self::ZooKeeper(server) => server,
            Self::Kubernetes(server) if is_frozen => return server.freeze(),
            Self::Kubernetes(server) => return server.thaw(),
        };
        if is_frozen { server.freeze() } else { server.thaw() }
    }

    /// The address for clients.
    pub fn address(&self) -> String {
        match self {
            Self::Consul(server) => server.process().address(),
            Self::Etcd(server) | Self::Etcd3(server) | Self::ZooKeeper(server) => server.address(),
            Self::Kubernetes(server) => server.address(),
        }
    }

    /// The number of requests that the server has received.
    pub async fn requests(&self) -> f64 {
        match self {
            Self::Consul(server) => server.requests(),
            Self::Etcd(server) => server.counted("etcd_http_received_total"),
            Self::Etcd3(server) => server.counted("grpc_server_started_total"),
            Self::Kubernetes(server) => server.requests().await,
            Self::ZooKeeper(server) => zookeeper::requests(server).await,
        }
    }
}

/// Configures each member with its settings for this section, and `pgherdctl` with those of the first one.
pub fn use_dcs(cluster: &Cluster, section: &str, settings: impl Fn(usize) -> Value) {
    for member in 0..cluster.members.len() {
        cluster.reconfigure(member, |document| {
            document.as_object_mut().unwrap().remove("etcd3");
            document[section] = settings(member);
        });
    }
    cluster.write("ctl.yml", &json!({"scope": cluster.scope, section: settings(0)}).to_string());
}

/// Creates the pods of the members, and a kubeconfig file for their agents.
async fn prepare_pods(server: &kubernetes::Server, cluster: &mut Cluster) {
    for member in &cluster.members {
        server.pod("default", &member.name, json!({"application": "postgres", "cluster-name": cluster.scope})).await;
    }
    // The agents run as another user, who cannot read the server's files.
    let file = std::fs::read_to_string(server.admin_kubeconfig()).unwrap();
    let mut kubeconfig: Value = serde_json::from_str(&file).unwrap();
    let authority = &mut kubeconfig["clusters"][0]["cluster"]["certificate-authority"];
    cluster.write("authority.pem", &std::fs::read_to_string(authority.as_str().unwrap()).unwrap());
    *authority = json!(cluster.path("authority.pem"));
    cluster.write("kubeconfig", &kubeconfig.to_string());
    cluster.environment.push(("KUBECONFIG".into(), cluster.path("kubeconfig").display().to_string()));
}
