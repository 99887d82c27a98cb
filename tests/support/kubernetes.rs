//! A real Kubernetes API server with its own etcd. There are no nodes, so pods are only objects. All processes are
//! killed when their server goes out of scope, also after a panic.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kube::config::Kubeconfig;
use kube::core::Request;
use kube::core::params::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, Config};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::etcd;
use super::prerequisites::{cache, found_or_skip, free_port};
use super::wait::Wait;

/// The version of most tests. `.ci/conda.py` installs it.
const VERSION: &str = "1.34";

/// The oldest supported version, which the same script installs.
const OLDEST: &str = "1.20";

/// The published role for members.
const ROLE: &str = include_str!("../../deploy/kubernetes/rbac.yml");

fn program_of(version: &str, name: &str) -> Option<PathBuf> {
    let path = cache().join("kubernetes").join(version).join("bin").join(name);
    let what = format!("{name} {version}");
    found_or_skip(path.is_file().then_some(path), &what, "python3-venv; then run .ci/setup test")
}

/// An address of this machine that other machines could reach. Kubernetes does not accept a loopback address for an API
/// server.
pub fn own_address() -> IpAddr {
    let found = UdpSocket::bind("0.0.0.0:0").and_then(|socket| {
        // This sends no packet.
        socket.connect("198.51.100.1:9")?;
        socket.local_addr()
    });
    found.map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip())
}

/// Whether the API server and etcd are installed. If not, prints that the test is skipped.
pub fn is_installed() -> bool {
    [VERSION, OLDEST].iter().all(|version| program_of(version, "kube-apiserver").is_some()) && etcd::is_etcd_installed()
}

/// An API server with its etcd.
pub struct Server {
    child: Child,
    pub port: u16,
    pub etcd: etcd::Server,
    dir: TempDir,
    version: &'static str,
    options: &'static [&'static str],
    pub admin: Client,
}

/// Another API server with the same etcd, keys and certificates.
pub struct SecondServer {
    child: Child,
    pub port: u16,
}

impl SecondServer {
    /// As [`Server::freeze`].
    pub fn freeze(&self) {
        signal(&self.child, Signal::SIGSTOP);
    }

    /// As [`Server::thaw`].
    pub fn thaw(&self) {
        signal(&self.child, Signal::SIGCONT);
    }
}

impl Drop for SecondServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    /// Starts an API server and waits until it is ready.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// The same with more command line options.
    pub async fn start_with(options: &'static [&'static str]) -> Self {
        Self::start_version(VERSION, options).await
    }

    /// Starts the oldest supported version.
    pub async fn start_oldest() -> Self {
        Self::start_version(OLDEST, &[]).await
    }

    async fn start_version(version: &'static str, options: &'static [&'static str]) -> Self {
        let (etcd, port) = (etcd::Server::etcd(&[]), free_port());
        let dir = tempfile::tempdir().expect("a temporary directory");
        // Other machines can reach the server, so the token must be secret. It is a part of a key that has no other
        // use.
        let secret = rcgen::KeyPair::generate().expect("a key").serialize_pem();
        let token = secret.split_whitespace().nth(4).expect("the second line of the key");
        std::fs::write(dir.path().join("tokens"), format!("{token},admin,1,system:masters\n"))
            .expect("it can be written");
        let key = rcgen::KeyPair::generate().expect("a key");
        std::fs::write(dir.path().join("accounts.key"), key.serialize_pem()).expect("it can be written");
        std::fs::write(dir.path().join("accounts.pub"), key.public_key_pem()).expect("it can be written");
        let child = spawn(version, &dir, port, &etcd.address(), options);
        // The server creates its certificate before it listens. The file is empty for a moment.
        let certificate = dir.path().join("certificates/apiserver.crt");
        until("it makes a certificate", || certificate.metadata().is_ok_and(|file| file.len() > 0)).await;
        let address = format!("{}:{port}", own_address());
        std::fs::write(dir.path().join("admin"), kubeconfig(&dir, &address, None).to_string())
            .expect("it can be written");
        pgherd::io::tls::install_provider();
        let admin = connect(&dir.path().join("admin"));
        let server = Self { child, port, etcd, dir, version, options, admin };
        wait(&server.admin).await;
        server
    }

    /// Starts another API server, and waits until it is ready.
    pub async fn start_second(&self) -> SecondServer {
        let port = free_port();
        let child = spawn(self.version, &self.dir, port, &self.etcd.address(), self.options);
        let second = SecondServer { child, port };
        let file = self.dir.path().join("admin-of-the-second");
        std::fs::write(&file, kubeconfig(&self.dir, &format!("{}:{port}", own_address()), None).to_string())
            .expect("it can be written");
        wait(&connect(&file)).await;
        second
    }

    pub fn address(&self) -> String {
        format!("{}:{}", own_address(), self.port)
    }

    /// Writes a kubeconfig for the service account `pgherd` of a namespace, and returns its path. `address`: of the
    /// server or of a proxy.
    pub fn kubeconfig(&self, namespace: &str, address: &str) -> String {
        let path = self.dir.path().join(format!("{namespace}-{}", address.replace(':', "-")));
        let account = format!("system:serviceaccount:{namespace}:pgherd");
        std::fs::write(&path, kubeconfig(&self.dir, address, Some(&account)).to_string()).expect("it can be written");
        path.display().to_string()
    }

    /// Path of a kubeconfig with all permissions.
    pub fn admin_kubeconfig(&self) -> String {
        self.dir.path().join("admin").display().to_string()
    }

    /// Creates a namespace in which members have the published role.
    pub async fn namespace(&self, name: &str) {
        self.post("/api/v1/namespaces", json!({"metadata": {"name": name}}).to_string(), "json").await;
        for document in ROLE.split("\n---\n") {
            let kind = document.lines().find_map(|line| line.strip_prefix("kind: ")).expect("a kind");
            let api = if kind == "ServiceAccount" { "/api/v1" } else { "/apis/rbac.authorization.k8s.io/v1" };
            let path = format!("{api}/namespaces/{name}/{}s", kind.to_lowercase());
            self.post(&path, document.to_owned(), "yaml").await;
        }
        // This is the last permission of the role.
        self.wait_for_permission(name, json!({"namespace": name, "verb": "create", "resource": "services"})).await;
    }

    /// Permits the members in a namespace to read the addresses of the API servers.
    pub async fn allow_bypassing_the_service(&self, namespace: &str) {
        let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
        let rules =
            json!([{"apiGroups": [""], "resources": ["endpoints"], "resourceNames": ["kubernetes"], "verbs": ["get"]}]);
        let role = json!({"metadata": {"name": "servers"}, "rules": rules});
        self.post(&format!("{rbac}/roles"), role.to_string(), "json").await;
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "servers"});
        let subjects = json!([{"kind": "ServiceAccount", "name": "pgherd", "namespace": namespace}]);
        let binding = json!({"metadata": {"name": namespace}, "roleRef": role, "subjects": subjects});
        self.post(&format!("{rbac}/rolebindings"), binding.to_string(), "json").await;
        let what = json!({"namespace": "default", "verb": "get", "resource": "endpoints", "name": "kubernetes"});
        self.wait_for_permission(namespace, what).await;
    }

    /// Waits until the members in a namespace have a permission. The server applies new ones with a delay.
    async fn wait_for_permission(&self, namespace: &str, what: Value) {
        let user = format!("system:serviceaccount:{namespace}:pgherd");
        let api = "authorization.k8s.io/v1";
        let review = json!({"apiVersion": api, "kind": "SubjectAccessReview", "spec": {"user": user, "resourceAttributes": what}});
        let mut wait = Wait::at_most(Duration::from_secs(60));
        loop {
            let request = Request::new(format!("/apis/{api}/subjectaccessreviews"))
                .create(&PostParams::default(), review.to_string().into_bytes())
                .expect("a request");
            let answer: Value = self.admin.request(request).await.expect("an answer");
            if answer["status"]["allowed"] == true {
                return;
            }
            assert!(wait.pause().await, "members in namespace {namespace} lack a permission: {review}");
        }
    }

    /// Creates a pod object, unless it exists.
    pub async fn pod(&self, namespace: &str, name: &str, labels: Value) {
        let containers = json!([{"name": "postgres", "image": "none"}]);
        let body = json!({"metadata": {"name": name, "labels": labels}, "spec": {"containers": containers}});
        self.post(&format!("/api/v1/namespaces/{namespace}/pods"), body.to_string(), "json").await;
    }

    /// Creates the object of a manifest in a namespace, unless it exists. Returns the path of all such objects.
    pub async fn create(&self, namespace: &str, object: &Value) -> String {
        let kind = object["kind"].as_str().expect("a kind").to_lowercase();
        let api = match object["apiVersion"].as_str().expect("a version") {
            "v1" => "/api/v1".to_owned(),
            version => format!("/apis/{version}"),
        };
        let path = format!("{api}/namespaces/{namespace}/{kind}s").replace("policys", "policies");
        self.post(&path, object.to_string(), "json").await;
        path
    }

    /// Creates an object and returns it. `None`: it exists.
    pub async fn post(&self, path: &str, body: String, format: &str) -> Option<Value> {
        let mut request = Request::new(path).create(&PostParams::default(), body.into_bytes()).expect("a request");
        request.headers_mut().insert("content-type", format!("application/{format}").parse().expect("a header"));
        match self.admin.request::<Value>(request).await {
            Err(kube::Error::Api(status)) if status.code == 409 => None,
            answer => Some(answer.unwrap_or_else(|error| panic!("{path}: {error}"))),
        }
    }

    /// Reads an object. `None`: it does not exist, or the server does not respond.
    pub async fn get(&self, path: &str, name: &str) -> Option<Value> {
        let request = Request::new(path).get(name, &GetParams::default()).expect("a request");
        self.admin.request(request).await.ok()
    }

    pub async fn delete(&self, path: &str, name: &str) {
        let request = Request::new(path).delete(name, &DeleteParams::default()).expect("a request");
        self.admin.request_text(request).await.unwrap_or_else(|error| panic!("{path}/{name}: {error}"));
    }

    /// Changes an object, or creates it.
    pub async fn put(&self, path: &str, name: &str, mut body: Value) {
        let patch = Request::new(path).patch(name, &PatchParams::default(), &Patch::Merge(&body)).expect("a request");
        match self.admin.request::<Value>(patch).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                body["metadata"]["name"] = name.into();
                self.post(path, body.to_string(), "json").await;
            }
            answer => drop(answer.unwrap_or_else(|error| panic!("{path}/{name}: {error}"))),
        }
    }

    /// Number of requests for pods and ConfigMaps that the server has received.
    pub async fn requests(&self) -> f64 {
        let request = Request::new("/metrics").list(&ListParams::default()).expect("a request");
        let text = self.admin.request_text(request).await.expect("an answer");
        let is_ours = |line: &str| ["configmaps", "pods"].iter().any(|it| line.contains(&format!("resource=\"{it}\"")));
        etcd::sum(&text, |line| line.starts_with("apiserver_request_total") && is_ours(line))
    }

    /// Suspends the server: connections stay open, but it does not respond.
    pub fn freeze(&self) {
        signal(&self.child, Signal::SIGSTOP);
    }

    /// Resumes the server.
    pub fn thaw(&self) {
        signal(&self.child, Signal::SIGCONT);
    }

    /// Kills the server with SIGKILL. Its etcd continues.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Restarts the server with the same data.
    pub async fn restart(&mut self) {
        self.kill();
        self.child = spawn(self.version, &self.dir, self.port, &self.etcd.address(), self.options);
        wait(&self.admin).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn signal(child: &Child, signal: Signal) {
    let process = Pid::from_raw(i32::try_from(child.id()).expect("process ids fit"));
    kill(process, signal).expect("it is a child process");
}

/// Waits until the server of this client is ready.
async fn wait(admin: &Client) {
    let mut wait = Wait::at_most(Duration::from_secs(60));
    // The first server of an etcd creates the namespace `default` last.
    let request = Request::new("/api/v1/namespaces").get("default", &GetParams::default()).expect("a request");
    while let Err(error) = admin.request::<Value>(request.clone()).await {
        assert!(wait.pause().await, "the API server is not ready: {error}");
    }
}

fn connect(path: &std::path::Path) -> Client {
    let file = Kubeconfig::read_from(path).expect("a kubeconfig");
    Client::try_from(Config::try_from(file).expect("a kubeconfig")).expect("a client")
}

fn spawn(version: &str, dir: &TempDir, port: u16, etcd: &str, options: &[&str]) -> Child {
    let file = |name: &str| dir.path().join(name).display().to_string();
    let mut command = Command::new(program_of(version, "kube-apiserver").expect("the test was skipped without it"));
    command
        .args(["--etcd-servers", &format!("http://{etcd}"), "--secure-port", &port.to_string()])
        .args(["--bind-address", &own_address().to_string(), "--advertise-address", &own_address().to_string()])
        .args(["--cert-dir", &file("certificates"), "--token-auth-file", &file("tokens")])
        .args(["--service-account-issuer", "https://kubernetes.default.svc"])
        .args(["--service-account-key-file", &file("accounts.pub")])
        .args(["--service-account-signing-key-file", &file("accounts.key")])
        .args(["--service-cluster-ip-range", "10.0.0.0/24", "--authorization-mode", "RBAC"])
        // Otherwise pods would wait for tokens that no controller creates.
        .args(["--disable-admission-plugins", "ServiceAccount"])
        .args(options)
        .stdin(Stdio::null());
    match std::fs::File::options().create(true).append(true).open(file("log")) {
        Ok(log) => command.stdout(Stdio::null()).stderr(log),
        Err(_) => command.stdout(Stdio::null()).stderr(Stdio::null()),
    };
    command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn kubeconfig(dir: &TempDir, address: &str, acts_as: Option<&str>) -> Value {
    let ca = dir.path().join("certificates/apiserver.crt");
    let tokens = std::fs::read_to_string(dir.path().join("tokens")).expect("it was written");
    let mut user = json!({ "token": tokens.split(',').next() });
    if let Some(name) = acts_as {
        user["as"] = name.into();
    }
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "kind-kind",
        "clusters": [{"name": "test", "cluster": {
            "server": format!("https://{address}"), "certificate-authority": ca,
            "tls-server-name": "kubernetes.default.svc",
        }}],
        "users": [{"name": "test", "user": user}],
        "contexts": [{"name": "kind-kind", "context": {"cluster": "test", "user": "test"}}],
    })
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let mut wait = Wait::at_most(Duration::from_secs(60));
    while !condition() {
        assert!(wait.pause().await, "not in time: {what}");
    }
}
