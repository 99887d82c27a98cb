//! The manifests for Kubernetes on a real API server, with its controllers and its scheduler. Only the nodes are
//! simulated, by [`crate::container::kubelet`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::core::Request;
use kube::core::params::{DeleteParams, ListParams};
use pgherd::config::yaml;
use serde_json::{Value, json};

use crate::container::kubelet::{create_network, run_nodes};
use crate::container::podman::{IMAGE, build_image, end_of_log, limited, log, path, print_time, run, state};
use crate::support::kubernetes::{Server, WITH_TOKENS, program};
use crate::support::wait::Wait;

const NAMESPACE: &str = "databases";
const CORE: &str = "/api/v1/namespaces/databases";
const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/databases/statefulsets";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const PASSWORD: &str = "secret";

/// Longest duration of a step. A rolling update replaces three pods, one after the other.
const LIMIT: Duration = Duration::from_secs(180);

/// What happens inside the namespaces.
pub(crate) fn story() {
    let began = Instant::now();
    build_image();
    print_time("the image is built", began);
    create_network();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let server = Arc::new(Server::start_with(WITH_TOKENS).await);
        let _controllers = Controllers::start(&server);
        let lab = Lab { server: Arc::clone(&server) };
        tokio::select! {
            () = run_nodes(server) => panic!("the kubelet has ended"),
            () = replace_pods(&lab) => {}
        }
    });
    // Do not wait for podman. All processes end with the namespaces.
    runtime.shutdown_background();
}

/// The controllers and the scheduler of Kubernetes.
struct Controllers([Child; 2]);

impl Controllers {
    fn start(server: &Server) -> Self {
        Self(["kube-controller-manager", "kube-scheduler"].map(|name| {
            let mut command = Command::new(program(name).unwrap());
            command.args([format!("--kubeconfig={}", server.admin_kubeconfig()), "--leader-elect=false".to_owned()]);
            if name == "kube-controller-manager" {
                command.args(server.token_options());
            }
            let messages = File::create(log(name)).unwrap();
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(messages).spawn().unwrap()
        }))
    }
}

impl Drop for Controllers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

struct Lab {
    server: Arc<Server>,
}

impl Lab {
    async fn list(&self, path: &str) -> Vec<Value> {
        let request = Request::new(path).list(&ListParams::default()).unwrap();
        let mut list: Value = self.server.admin.request(request).await.unwrap();
        serde_json::from_value(list["items"].take()).unwrap()
    }

    /// Creates three volumes, the secret, and the objects that `pgherdctl generate kubernetes` prints.
    async fn create_objects(&self) {
        self.server.post("/api/v1/namespaces", json!({"metadata": {"name": NAMESPACE}}).to_string(), "json").await;
        for name in ["volume-0", "volume-1", "volume-2"] {
            // A new file system has this directory.
            let directory = state().join(name);
            fs::create_dir_all(directory.join("lost+found")).unwrap();
            let volume = json!({"metadata": {"name": name}, "spec": {
                "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": directory},
            }});
            self.server.post(VOLUMES, volume.to_string(), "json").await;
        }
        let passwords = ["superuser", "replication", "rewind", "restapi"].map(|name| (name, PASSWORD));
        let secret = json!({"metadata": {"name": "pgherd"}, "stringData": BTreeMap::from(passwords)});
        self.server.post(&format!("{CORE}/secrets"), secret.to_string(), "json").await;
        let mut generate = limited(10, env!("CARGO_BIN_EXE_pgherdctl"));
        let manifests = run("manifests", generate.args(["generate", "kubernetes", "--image", IMAGE]));
        for text in manifests.split("\n---\n") {
            self.server.create(NAMESPACE, &yaml::read(text).unwrap()).await;
        }
    }

    /// The ready pods behind a service, with their addresses.
    async fn pods_behind(&self, service: &str) -> BTreeMap<String, String> {
        let endpoints = self.server.get(&format!("{CORE}/endpoints"), service).await.unwrap_or_default();
        let subsets = endpoints["subsets"].as_array().into_iter().flatten();
        let addresses = subsets.flat_map(|subset| subset["addresses"].as_array().into_iter().flatten());
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        addresses.map(|address| (text(&address["targetRef"]["name"]), text(&address["ip"]))).collect()
    }

    /// Waits until `attempt` has a result. `what` names it in the panic message.
    async fn until<T>(&self, what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
        let mut wait = Wait::at_most(LIMIT);
        loop {
            if let Some(result) = attempt().await {
                return result;
            }
            assert!(wait.pause().await, "not within {LIMIT:?}: {what}\n{}", self.describe().await);
        }
    }

    /// The events in the namespace, and the ends of the pods' logs.
    async fn describe(&self) -> String {
        let events = self.list(&format!("{CORE}/events")).await;
        let mut lines: Vec<String> = events
            .iter()
            .map(|event| format!("{} {}: {}", event["involvedObject"]["name"], event["reason"], event["message"]))
            .collect();
        let logs = fs::read_dir(path("container-logs")).unwrap().map(|entry| entry.unwrap().path());
        let names = logs.filter_map(|log| Some(log.file_stem()?.to_str()?.to_owned()));
        lines.extend(names.filter(|name| name.starts_with("pgherd-")).map(|name| end_of_log(&name)));
        lines.join("\n")
    }

    /// Waits until one pod is behind the service of the leader, and two behind that of the replicas. Returns the first.
    async fn wait_until_whole(&self) -> String {
        let is_whole = async || {
            let (leader, replicas) = (self.pods_behind("pgherd").await, self.pods_behind("pgherd-replicas").await);
            let is_whole =
                leader.len() == 1 && replicas.len() == 2 && !replicas.keys().any(|it| leader.contains_key(it));
            leader.into_keys().next().filter(|_| is_whole)
        };
        self.until("a leader and two replicas behind their services", is_whole).await
    }

    /// Waits until the service of the leader leads to a server that accepts this statement. `old`: a pod that does not
    /// count.
    async fn write(&self, statement: &str, old: Option<&str>) {
        let attempt = async || {
            let (pod, address) = self.pods_behind("pgherd").await.pop_first()?;
            if old == Some(pod.as_str()) { None } else { sql(&address, statement) }
        };
        self.until(statement, attempt).await;
    }

    /// Waits until all members have these rows.
    async fn wait_for_rows(&self, rows: &str) {
        let query = "SELECT string_agg(DISTINCT n, ' ' ORDER BY n) FROM kept";
        let all_have = async || {
            let members = self.pods_behind("pgherd-members").await;
            let is_so = members.len() == 3 && members.values().all(|it| sql(it, query).as_deref() == Some(rows));
            is_so.then_some(())
        };
        self.until(&format!("the rows {rows} on all members"), all_have).await;
    }

    /// For each claim: its volume, and the inode of a file that every new copy of the data creates again.
    async fn data(&self) -> BTreeMap<String, (String, u64)> {
        let claims = self.list(&format!("{CORE}/persistentvolumeclaims")).await;
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let claims = claims.iter().map(|claim| (text(&claim["metadata"]["name"]), text(&claim["spec"]["volumeName"])));
        claims
            .map(|(claim, volume)| {
                let inode = fs::metadata(state().join(&volume).join("data/PG_VERSION")).unwrap().ino();
                (claim, (volume, inode))
            })
            .collect()
    }
}

/// Runs a statement. `None`: it failed.
fn sql(address: &str, statement: &str) -> Option<String> {
    let mut command = limited(10, "psql");
    command.args(["-XAtq", "-h", address, "-U", "postgres", "-d", "postgres", "-c", statement]);
    let output = command.env("PGPASSWORD", PASSWORD).env("PGCONNECT_TIMEOUT", "2").output().unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

async fn replace_pods(lab: &Lab) {
    // A new node has a taint until the controllers have seen that it is ready.
    lab.until("three nodes that accept pods", async || {
        let nodes = lab.list("/api/v1/nodes").await;
        (nodes.len() == 3 && nodes.iter().all(|node| node["spec"]["taints"].is_null())).then_some(())
    })
    .await;
    let began = Instant::now();
    lab.create_objects().await;
    let first = lab.wait_until_whole().await;
    print_time("three pods are ready and behind their services", began);
    let pods = lab.list(&format!("{CORE}/pods")).await;
    let nodes: BTreeSet<&str> = pods.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str()).collect();
    assert_eq!(nodes.len(), 3, "two members are on the same node: {nodes:?}");
    lab.write("CREATE TABLE kept (n text); INSERT INTO kept VALUES ('1')", None).await;
    lab.wait_for_rows("1").await;
    let data = lab.data().await;

    // As `kubectl delete pod`.
    let began = Instant::now();
    let pods = format!("{CORE}/pods");
    let old = lab.server.get(&pods, &first).await.unwrap();
    let deletion = Request::new(&pods).delete(&first, &DeleteParams::default()).unwrap();
    lab.server.admin.request::<Value>(deletion).await.unwrap();
    lab.write("INSERT INTO kept VALUES ('2')", Some(&first)).await;
    print_time("after the deletion of the leader's pod, its service accepts writes", began);
    lab.until("a new pod with the old name", async || {
        let new = lab.server.get(&pods, &first).await?;
        (new["metadata"]["uid"] != old["metadata"]["uid"]).then_some(())
    })
    .await;
    lab.wait_until_whole().await;
    print_time("its replacement is behind a service", began);
    lab.wait_for_rows("1 2").await;
    assert_eq!(lab.data().await, data, "a member has lost its volume or copied its data again");

    // As `kubectl rollout restart`.
    let began = Instant::now();
    let change = json!({"spec": {"template": {"metadata": {"annotations": {"restarted": "now"}}}}});
    lab.server.put(STATEFUL_SETS, "pgherd", change).await;
    lab.until("the end of the rolling update", async || {
        let set = lab.server.get(STATEFUL_SETS, "pgherd").await?;
        let status = &set["status"];
        let is_seen = status["observedGeneration"] == set["metadata"]["generation"];
        let is_updated = status["currentRevision"] == status["updateRevision"] && status["readyReplicas"] == 3;
        (is_seen && is_updated).then_some(())
    })
    .await;
    lab.write("INSERT INTO kept VALUES ('3')", None).await;
    lab.wait_for_rows("1 2 3").await;
    print_time("a rolling update has replaced all pods", began);
    assert_eq!(lab.data().await, data, "a member has lost its volume or copied its data again");

    lab.wait_until_whole().await;
    for pod in lab.list(&pods).await {
        assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0, "a container ended by itself: {pod}");
    }
    let budget = "/apis/policy/v1/namespaces/databases/poddisruptionbudgets";
    lab.until("one pod may be evicted", async || {
        (lab.server.get(budget, "pgherd").await?["status"]["disruptionsAllowed"] == 1).then_some(())
    })
    .await;
}
