//! A small kubelet. It registers nodes and runs their pods with podman, each with an address of its own on a bridge. It
//! mounts the volumes, runs the probes, restarts containers that end, and stops the containers of deleted pods.
//!
//! It knows what the manifests of pgherd use, and panics at other kinds of volumes and variables. Pods have one
//! container, and changes of their ConfigMaps and secrets are ignored. There is no DNS, and services have no addresses:
//! pods connect to the API server directly.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kube::core::Request;
use kube::core::params::{DeleteParams, ListParams};
use serde_json::{Value, json};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

use crate::container::podman::{IMAGE, limited, log, podman, run, state};
use crate::support::kubernetes::{Server, own_address};

const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];

/// The first three bytes of every address. The network exists only in the network namespace of this test.
const SUBNET: &str = "10.213.9";

/// How often the kubelet asks the API server for new pods and deletions.
const TICK: Duration = Duration::from_millis(200);
const TICKS_PER_SECOND: u64 = 5;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a text: {value}"))
}

fn network(script: &str) {
    run("network", limited(20, "bash").args(["-euc", script]));
}

/// Creates the bridge. This host has the last address. With the default route, the API server finds its own address.
pub(crate) fn create_network() {
    network(&format!(
        "mkdir -p /run/netns; mount -t tmpfs none /run/netns
         ip link set lo up; ip link add pods type bridge; ip address add {SUBNET}.254/24 dev pods
         ip link set pods up; ip route add default dev pods"
    ));
}

/// Registers the nodes, and runs their pods until this future is dropped.
pub(crate) async fn run_nodes(server: Arc<Server>) {
    for name in NODES {
        let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}});
        server.post("/api/v1/nodes", node.to_string(), "json").await;
    }
    let (mut known, mut pods) = (BTreeSet::new(), JoinSet::new());
    for tick in 0_u64.. {
        if tick.is_multiple_of(10 * TICKS_PER_SECOND) {
            for name in NODES {
                server.put(&format!("/api/v1/nodes/{name}"), "status", node_status()).await;
            }
        }
        let list = Request::new("/api/v1/pods").list(&ListParams::default()).unwrap();
        let list: Value = server.admin.request(list).await.unwrap();
        for pod in list["items"].as_array().unwrap() {
            let is_assigned = !pod["spec"]["nodeName"].is_null();
            if is_assigned && known.insert(text(&pod["metadata"]["uid"]).to_owned()) {
                pods.spawn(run_pod(Arc::clone(&server), pod.clone(), known.len()));
            }
        }
        while let Some(ended) = pods.try_join_next() {
            ended.unwrap();
        }
        sleep(TICK).await;
    }
}

/// A node that does not report for 50 seconds loses its pods.
fn node_status() -> Value {
    let size = json!({"cpu": "8", "memory": "16Gi", "pods": "10"});
    let now = jiff::Timestamp::now().to_string();
    let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now});
    json!({"status": {"capacity": size, "allocatable": size, "conditions": [ready]}})
}

/// Runs a pod until it is deleted. `number` is different for each pod.
async fn run_pod(server: Arc<Server>, mut pod: Value, number: usize) {
    let name = text(&pod["metadata"]["name"]).to_owned();
    let pods = format!("/api/v1/namespaces/{}/pods", text(&pod["metadata"]["namespace"]));
    let (container, address) = (format!("{name}-{number}"), format!("{SUBNET}.{number}"));
    pod["status"]["podIP"] = address.clone().into();
    let options = container_options(&server, &pod, &container).await;
    block_in_place(|| {
        network(&format!(
            "ip netns add {container}; ip link add v{number} type veth peer name eth0 netns {container}
             ip link set v{number} master pods up; ip -n {container} address add {address}/24 dev eth0
             ip -n {container} link set eth0 up; ip -n {container} link set lo up
             ip -n {container} route add default via {SUBNET}.254"
        ));
        podman(&options.iter().map(String::as_str).collect::<Vec<_>>());
    });
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let new_probes = || ["startupProbe", "readinessProbe", "livenessProbe"].map(|kind| Probe::new(&pod, kind));
    let (mut probes, mut process) = (new_probes(), process_of(&container));
    let (mut restarts, mut reported) = (0, Value::Null);
    for tick in 0_u64.. {
        let current = server.get(&pods, &name).await.unwrap_or_default();
        if let Some(grace) = current["metadata"]["deletionGracePeriodSeconds"].as_u64() {
            stop(&container, grace).await;
            break;
        }
        if !process.exists() {
            restarts += 1;
            block_in_place(|| podman(&["start", &container]));
            (probes, process) = (new_probes(), process_of(&container));
        }
        let [startup, readiness, liveness] = &mut probes;
        if startup.has_passed {
            readiness.repeat(&http, tick).await;
            liveness.repeat(&http, tick).await;
        } else {
            startup.repeat(&http, tick).await;
        }
        if liveness.failures >= liveness.threshold {
            stop(&container, pod["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap()).await;
        }
        let status = pod_status(&address, readiness.has_passed, restarts);
        if reported != status {
            server.put(&format!("{pods}/{name}"), "status", status.clone()).await;
            reported = status;
        }
        sleep(TICK).await;
    }
    block_in_place(|| {
        podman(&["rm", "--force", "--time=0", &container]);
        network(&format!("ip netns delete {container}"));
    });
    // Only now, the controller of the StatefulSet creates the next pod with this name.
    let deletion = Request::new(pods).delete(&name, &DeleteParams::default().grace_period(0)).unwrap();
    server.admin.request::<Value>(deletion).await.unwrap();
}

/// The directory of a container's first process in `/proc`. It exists as long as the process.
fn process_of(container: &str) -> PathBuf {
    let process = block_in_place(|| podman(&["inspect", "--format={{.State.Pid}}", container]));
    // A process that has ended already has the number 0, which does not exist.
    Path::new("/proc").join(process)
}

/// Stops a container with SIGTERM, and after `grace` seconds with SIGKILL.
async fn stop(container: &str, grace: u64) {
    let mut command = limited(u32::try_from(grace).unwrap() + 30, "podman");
    command.args(["stop", &format!("--time={grace}"), container]).stdout(Stdio::null());
    let status = tokio::process::Command::from(command).status().await.unwrap();
    assert!(status.success(), "podman cannot stop {container}: {status}");
}

fn pod_status(address: &str, is_ready: bool, restarts: u32) -> Value {
    let condition = |kind: &str, is_met: bool| json!({"type": kind, "status": if is_met { "True" } else { "False" }});
    json!({"status": {
        "phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "hostIP": format!("{SUBNET}.254"),
        "conditions": [
            condition("PodScheduled", true), condition("Initialized", true),
            condition("ContainersReady", is_ready), condition("Ready", is_ready),
        ],
        "containerStatuses": [{
            "name": "pgherd", "image": IMAGE, "imageID": IMAGE, "ready": is_ready, "restartCount": restarts,
            "state": {"running": {}},
        }],
    }})
}

/// An HTTP probe, with the result of its last repetitions.
struct Probe {
    url: String,
    period: u64,
    limit: Duration,
    threshold: u64,
    failures: u64,
    has_passed: bool,
}

impl Probe {
    fn new(pod: &Value, kind: &str) -> Self {
        let container = &pod["spec"]["containers"][0];
        let (probe, request) = (&container[kind], &container[kind]["httpGet"]);
        let number = |name: &str| probe[name].as_u64().unwrap();
        let port = container["ports"].as_array().unwrap().iter().find(|port| port["name"] == request["port"]).unwrap();
        let scheme = text(&request["scheme"]).to_lowercase();
        let (address, path) = (text(&pod["status"]["podIP"]), text(&request["path"]));
        Self {
            url: format!("{scheme}://{address}:{}{path}", port["containerPort"]),
            period: number("periodSeconds"),
            limit: Duration::from_secs(number("timeoutSeconds")),
            threshold: number("failureThreshold"),
            failures: 0,
            has_passed: false,
        }
    }

    /// Repeats the probe if it is due.
    async fn repeat(&mut self, http: &reqwest::Client, tick: u64) {
        if tick.is_multiple_of(self.period * TICKS_PER_SECOND) {
            let answer = http.get(&self.url).timeout(self.limit).send().await;
            let is_good = answer.is_ok_and(|answer| answer.status().is_success());
            self.failures = if is_good { 0 } else { self.failures + 1 };
            self.has_passed = is_good || (self.has_passed && self.failures < self.threshold);
        }
    }
}

/// The arguments of podman for the container of a pod, with the permissions that the pod asks for.
async fn container_options(server: &Server, pod: &Value, container: &str) -> Vec<String> {
    let (spec, first) = (&pod["spec"], &pod["spec"]["containers"][0]);
    let id = |name: &str| u32::try_from(spec["securityContext"][name].as_u64().unwrap()).unwrap();
    let mut options = vec![
        "run".to_owned(),
        "--detach".to_owned(),
        "--pull=never".to_owned(),
        format!("--name={container}"),
        format!("--hostname={}", text(&pod["metadata"]["name"])),
        format!("--network=ns:/run/netns/{container}"),
        format!("--log-opt=path={}", log(container).display()),
        // Not what podman adds by itself: more limits, the proxy of this host, and a name for the user.
        "--ulimit=host".to_owned(),
        "--http-proxy=false".to_owned(),
        "--passwd=false".to_owned(),
        format!("--user={}:{}", id("runAsUser"), id("runAsGroup")),
        format!("--group-add={}", id("fsGroup")),
        format!("--memory={}B", text(&first["resources"]["limits"]["memory"])),
        format!("--entrypoint={}", first["command"]),
    ];
    let security = &first["securityContext"];
    if security["readOnlyRootFilesystem"] == true {
        options.extend(["--read-only".to_owned(), "--read-only-tmpfs=false".to_owned()]);
    }
    if security["allowPrivilegeEscalation"] == false {
        options.push("--security-opt=no-new-privileges".to_owned());
    }
    let dropped = security["capabilities"]["drop"].as_array().into_iter().flatten();
    options.extend(dropped.map(|capability| format!("--cap-drop={}", text(capability))));
    options.extend(environment(server, pod).into_iter().map(|(name, value)| format!("--env={name}={value}")));
    for mount in first["volumeMounts"].as_array().unwrap() {
        let volumes = spec["volumes"].as_array().unwrap();
        let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]).unwrap();
        let directory = prepare_volume(server, pod, container, volume, id("fsGroup")).await;
        let access = if mount["readOnly"] == true { ":ro" } else { "" };
        options.push(format!("--volume={}:{}{access}", directory.display(), text(&mount["mountPath"])));
    }
    options.push(IMAGE.to_owned());
    options
}

/// The environment variables of a pod, in the order in which they can refer to each other.
fn environment(server: &Server, pod: &Value) -> Vec<(String, String)> {
    let mut found = vec![
        ("KUBERNETES_SERVICE_HOST".to_owned(), own_address().to_string()),
        ("KUBERNETES_SERVICE_PORT".to_owned(), server.port.to_string()),
    ];
    for variable in pod["spec"]["containers"][0]["env"].as_array().unwrap() {
        let value = match variable.pointer("/valueFrom/fieldRef/fieldPath") {
            Some(path) => field(pod, path).to_owned(),
            None => found.iter().fold(text(&variable["value"]).to_owned(), |value, (name, other)| {
                value.replace(&format!("$({name})"), other)
            }),
        };
        found.push((text(&variable["name"]).to_owned(), value));
    }
    found
}

/// The field of a pod that a `fieldPath` names.
fn field<'a>(pod: &'a Value, path: &Value) -> &'a str {
    let field = pod.pointer(&format!("/{}", text(path).replace('.', "/")));
    text(field.unwrap_or_else(|| panic!("not a field of the pod: {path}")))
}

/// The files of a projected volume, with which a pod gets the token of its service account.
async fn projected(server: &Server, pod: &Value, core: &str, volume: &Value) -> Value {
    let mut files = serde_json::Map::new();
    for source in volume["sources"].as_array().unwrap() {
        if let Some(token) = source.get("serviceAccountToken") {
            let path = format!("{core}/serviceaccounts/{}/token", text(&pod["spec"]["serviceAccountName"]));
            let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {
                "expirationSeconds": token["expirationSeconds"],
            }});
            let answer = server.post(&path, request.to_string(), "json").await.expect("a token");
            files.insert(text(&token["path"]).to_owned(), answer["status"]["token"].clone());
        }
        let map = match source.pointer("/configMap/name") {
            Some(name) => {
                server.get(&format!("{core}/configmaps"), text(name)).await.expect("it exists before the pods")
            }
            None => Value::Null,
        };
        for item in source.pointer("/configMap/items").and_then(Value::as_array).into_iter().flatten() {
            files.insert(text(&item["path"]).to_owned(), map["data"][text(&item["key"])].clone());
        }
        for item in source.pointer("/downwardAPI/items").and_then(Value::as_array).into_iter().flatten() {
            files.insert(text(&item["path"]).to_owned(), field(pod, &item["fieldRef"]["fieldPath"]).into());
        }
    }
    files.into()
}

/// Returns the directory on this host that a pod mounts as this volume. It belongs to the pod's group.
async fn prepare_volume(server: &Server, pod: &Value, container: &str, volume: &Value, group: u32) -> PathBuf {
    let core = format!("/api/v1/namespaces/{}", text(&pod["metadata"]["namespace"]));
    if let Some(claim) = volume.pointer("/persistentVolumeClaim/claimName") {
        let claim = server.get(&format!("{core}/persistentvolumeclaims"), text(claim)).await.unwrap();
        let volume = server.get("/api/v1/persistentvolumes", text(&claim["spec"]["volumeName"])).await.unwrap();
        let directory = PathBuf::from(text(&volume["spec"]["hostPath"]["path"]));
        // `fsGroupChangePolicy: OnRootMismatch`
        if fs::metadata(&directory).unwrap().gid() != group {
            give_to_group(&directory, group, 0o660);
        }
        return directory;
    }
    let is_in_memory = volume["emptyDir"]["medium"] == "Memory";
    let root = if is_in_memory { PathBuf::from("/dev/shm") } else { state() };
    let directory = root.join("pods").join(container).join(text(&volume["name"]));
    fs::create_dir_all(&directory).unwrap();
    if !volume["emptyDir"].is_null() {
        fs::set_permissions(&directory, Permissions::from_mode(0o777)).unwrap();
        give_to_group(&directory, group, 0o660);
    } else if let Some(name) = volume.pointer("/configMap/name") {
        let files = server.get(&format!("{core}/configmaps"), text(name)).await.unwrap();
        write_files(&directory, &volume["configMap"], &files["data"], |text| text.as_bytes().to_vec());
        give_to_group(&directory, group, 0o440);
    } else if let Some(name) = volume.pointer("/secret/secretName") {
        let files =
            server.get(&format!("{core}/secrets"), text(name)).await.expect("the secret exists before the pods");
        write_files(&directory, &volume["secret"], &files["data"], |text| BASE64.decode(text).unwrap());
        give_to_group(&directory, group, 0o440);
    } else if let Some(volume) = volume.get("projected") {
        let files = projected(server, pod, &core, volume).await;
        write_files(&directory, volume, &files, |text| text.as_bytes().to_vec());
        give_to_group(&directory, group, 0o440);
    } else {
        panic!("the test kubelet does not know this kind of volume: {volume}");
    }
    directory
}

/// Writes files as the kubelet does: each is a link into a directory that can be replaced as a whole.
fn write_files(directory: &Path, volume: &Value, files: &Value, decode: impl Fn(&str) -> Vec<u8>) {
    let mode = u32::try_from(volume["defaultMode"].as_u64().unwrap()).unwrap();
    fs::create_dir(directory.join("..1")).unwrap();
    symlink("..1", directory.join("..data")).unwrap();
    for (name, content) in files.as_object().unwrap() {
        let file = directory.join("..1").join(name);
        fs::write(&file, decode(text(content))).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        symlink(Path::new("..data").join(name), directory.join(name)).unwrap();
    }
}

/// Gives a directory and its contents to a group. `mode`: the least permissions of its files.
fn give_to_group(path: &Path, group: u32, mode: u32) {
    let metadata = fs::symlink_metadata(path).unwrap();
    if metadata.is_symlink() {
        return;
    }
    chown(path, None, Some(group)).unwrap();
    // In a directory, new files belong to the same group.
    let added = if metadata.is_dir() { mode | 0o2110 } else { mode };
    fs::set_permissions(path, Permissions::from_mode((metadata.mode() & 0o7777) | added)).unwrap();
    if metadata.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            give_to_group(&entry.unwrap().path(), group, mode);
        }
    }
}
