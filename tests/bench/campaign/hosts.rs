//! Three hosts, each with an etcd member, an agent and a PostgreSQL server.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::plan::{AgentKind, Mode, Setup};
use crate::support::network::{self, address, namespace};
use crate::support::{etcd, harness, prerequisites};

const COUNT: usize = 3;
const USER: &str = "postgres";
const SCOPE: &str = "campaign";
const BIN: &str = "pgherd";
/// Enough for two copies of the data with their WAL, and small enough to fill it quickly.
const DISK: &str = "600m";

pub struct Host {
    pub name: String,
    pub address: String,
    /// Working directory. The data directory is on a separate file system, `disk`; the logs are not.
    dir: PathBuf,
    etcd: Option<Child>,
    agent: Option<Child>,
}

pub struct Hosts {
    kind: AgentKind,
    hosts: Vec<Host>,
    dir: PathBuf,
}

fn postgres_programs() -> PathBuf {
    prerequisites::postgres_programs().expect("PostgreSQL is installed: run .ci/setup campaign")
}

fn give_to_user(path: &Path) {
    let user = nix::unistd::User::from_name(USER).unwrap().expect("user postgres exists");
    chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
}

impl Hosts {
    /// Creates the hosts and starts everything on them. All files are in memory and disappear with this program. Other
    /// clusters have other mounts at the same paths.
    pub fn start(kind: AgentKind, dynamic: &Value) -> Self {
        let dir = std::env::temp_dir().join("pgherd-campaign");
        fs::create_dir_all(&dir).unwrap();
        // PostgreSQL leaves files in /dev/shm when it is killed.
        network::shell(&format!(
            "mount -t tmpfs -o mode=755 none {}; mount -t tmpfs -o mode=1777 none /dev/shm",
            dir.display()
        ));
        network::build(COUNT);
        // The unprivileged user may have no right to read the checkout.
        let program = dir.join(BIN);
        fs::write(&program, "").unwrap();
        network::shell(&format!("mount --bind {} {}", harness::program_path(BIN), program.display()));
        let host = |i: usize| {
            let (name, dir) = (format!("h{i}"), dir.join(format!("h{i}")));
            let disk = dir.join("disk");
            fs::create_dir_all(&disk).unwrap();
            network::shell(&format!("mount -t tmpfs -o mode=755,size={DISK} none {}", disk.display()));
            give_to_user(&disk);
            give_to_user(&dir);
            Host { name, address: address(i), dir, etcd: None, agent: None }
        };
        let mut hosts = Self { kind, hosts: (0..COUNT).map(host).collect(), dir };
        for i in 0..COUNT {
            hosts.configure(i, dynamic);
            hosts.start_etcd(i);
        }
        (0..COUNT).for_each(|i| hosts.start_agent(i));
        hosts
    }

    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    pub fn host(&self, i: usize) -> &Host {
        &self.hosts[i]
    }

    fn configure(&self, i: usize, dynamic: &Value) {
        let Host { name, address, dir, .. } = &self.hosts[i];
        // The first etcd member in each agent's list is on its own host.
        let stores: Vec<String> = (i..i + COUNT).map(|i| format!("{}:2379", network::address(i % COUNT))).collect();
        // Every promotion leaves a partial WAL file, which is recycled late. Small files do not fill the disk.
        let initdb = json!([{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums", {"wal-segsize": "1"}]);
        let text = json!({
            "scope": SCOPE,
            "name": name,
            "restapi": {"listen": format!("{address}:8008"), "connect_address": format!("{address}:8008")},
            "etcd3": {"hosts": stores},
            "bootstrap": {"dcs": dynamic, "initdb": initdb},
            "postgresql": {
                "listen": format!("{address}:5432"),
                "connect_address": format!("{address}:5432"),
                "data_dir": dir.join("disk/data"),
                "bin_dir": postgres_programs(),
                "pgpass": dir.join("pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": "secret"},
                    "replication": {"username": "replicator", "password": "rep-pass"},
                    "rewind": {"username": "rewinder", "password": "rewind-pass"},
                },
                "parameters": {"unix_socket_directories": dir, "shared_buffers": "16MB", "max_connections": 40},
                "pg_hba": [
                    "local all all trust",
                    format!("host all all {} trust", network::network()),
                    format!("host replication all {} trust", network::network()),
                ],
            },
        });
        let path = dir.join("member.yml");
        fs::write(&path, serde_json::to_string_pretty(&text).unwrap()).unwrap();
        give_to_user(&path);
    }

    /// A command that runs a program on a host as the unprivileged user. Its output is appended to the log file.
    /// `nice`: its priority, lower values first.
    fn command_on(&self, i: usize, program: &Path, log: &str, nice: i8) -> Command {
        let dir = &self.hosts[i].dir;
        let log = fs::File::options().create(true).append(true).open(dir.join(log)).unwrap();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", namespace(i))).args(["nice", "-n", &nice.to_string()]);
        command.args(["setpriv", "--reuid", USER, "--regid", USER, "--init-groups", "--"]).arg(program);
        command.current_dir(dir).env("HOME", dir).env_remove("RUST_LOG");
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command
    }

    pub fn start_etcd(&mut self, i: usize) {
        let peer = |i: usize| format!("h{i}=http://{}:2380", address(i));
        let peers = (0..COUNT).map(peer).collect::<Vec<_>>().join(",");
        let (name, own) = (self.hosts[i].name.clone(), self.hosts[i].address.clone());
        // Without priority, a busy machine would cause elections in etcd.
        let mut command = self.command_on(i, Path::new("/usr/bin/etcd"), "etcd.log", -10);
        let (client, peer) = (format!("http://{own}:2379"), format!("http://{own}:2380"));
        command.args(etcd::options(&name, &client, &peer, &peers)).args(["--data-dir", "etcd"]);
        self.hosts[i].etcd = Some(command.spawn().expect("etcd starts"));
    }

    pub fn start_agent(&mut self, i: usize) {
        let program = match self.kind {
            AgentKind::Pgherd => self.dir.join(BIN),
            AgentKind::Patroni => harness::venv("patroni"),
        };
        let mut command = self.command_on(i, &program, "agent.log", 0);
        command.arg("member.yml");
        self.hosts[i].agent = Some(command.spawn().expect("the agent starts"));
    }

    /// Starts the etcd members again that have ended by themselves, as their service would. etcd 3.4 sometimes does so
    /// after a suspension.
    pub fn restart_ended_etcd(&mut self) {
        for i in 0..COUNT {
            if let Some(status) = self.hosts[i].etcd.as_mut().and_then(|etcd| etcd.try_wait().unwrap()) {
                eprintln!("etcd on {} has ended ({status}), and is started again", self.hosts[i].name);
                self.start_etcd(i);
            }
        }
    }

    /// Kills the etcd member of a host.
    pub fn kill_etcd(&mut self, i: usize) {
        end(&mut self.hosts[i].etcd);
    }

    pub fn kill_agent(&mut self, i: usize) {
        end(&mut self.hosts[i].agent);
    }

    pub fn etcd(&self, i: usize) -> Vec<Pid> {
        self.hosts[i].etcd.iter().map(|child| Pid::from_raw(child.id().cast_signed())).collect()
    }

    pub fn agent(&self, i: usize) -> Vec<Pid> {
        self.hosts[i].agent.iter().map(|child| Pid::from_raw(child.id().cast_signed())).collect()
    }

    /// Kills all processes of a host, as a power failure would.
    pub fn power_off(&mut self, i: usize) {
        signal(&self.processes(i), Signal::SIGKILL);
        self.kill_agent(i);
        self.kill_etcd(i);
    }

    /// All processes of a host.
    pub fn processes(&self, i: usize) -> Vec<Pid> {
        let host = fs::metadata(namespace(i)).unwrap().ino();
        let is_here = |pid: &i32| fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|file| file.ino() == host);
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(is_here).map(Pid::from_raw).collect()
    }

    /// The processes of a host that run this program.
    pub fn running(&self, i: usize, program: &str) -> Vec<Pid> {
        let is_it =
            |pid: &Pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == program);
        self.processes(i).into_iter().filter(is_it).collect()
    }

    pub fn postmaster(&self, i: usize) -> Vec<Pid> {
        let text = fs::read_to_string(self.hosts[i].dir.join("disk/data/postmaster.pid")).unwrap_or_default();
        text.lines().next().and_then(|line| line.trim().parse().ok()).map(Pid::from_raw).into_iter().collect()
    }

    /// Fills the file system of the data directory to the last byte.
    pub fn fill_disk(&self, i: usize) {
        let mut file = fs::File::create(self.hosts[i].dir.join("disk/ballast")).unwrap();
        let block = vec![0; 1 << 16];
        while file.write_all(&block).is_ok() {}
    }

    /// Deletes what the agents have kept of replaced data, as an operator would. Under load, most failovers leave some.
    pub fn delete_old_copies(&self) {
        for host in &self.hosts {
            network::shell(&format!("rm -rf {}/disk/data.{{failed,lost}}-*", host.dir.display()));
        }
    }

    pub fn empty_disk(&self, i: usize) {
        fs::remove_file(self.hosts[i].dir.join("disk/ballast")).unwrap();
    }

    /// The host whose etcd member is the leader.
    pub fn etcd_leader(&self) -> Option<usize> {
        let members = self.etcd_statuses()?;
        let leads = |member: &&Value| member["Status"]["header"]["member_id"] == member["Status"]["leader"];
        let leader = members.iter().find(leads)?["Endpoint"].as_str()?;
        self.hosts.iter().position(|host| format!("{}:2379", host.address) == leader)
    }

    /// The latest term of etcd's servers.
    pub fn etcd_term(&self) -> Option<u64> {
        self.etcd_statuses()?.iter().filter_map(|member| member["Status"]["raftTerm"].as_u64()).max()
    }

    /// Whether all servers of etcd follow one leader. One that was cut off causes an election when it returns.
    fn is_etcd_whole(&self) -> bool {
        let members = self.etcd_statuses().unwrap_or_default();
        let agrees =
            |member: &Value| ["leader", "raftTerm"].iter().all(|it| member["Status"][it] == members[0]["Status"][it]);
        members.len() == COUNT && members[0]["Status"]["leader"].is_u64() && members.iter().all(agrees)
    }

    fn etcd_statuses(&self) -> Option<Vec<Value>> {
        serde_json::from_slice(&self.etcdctl(&["endpoint", "status", "-w", "json"])).ok()
    }

    fn etcdctl(&self, args: &[&str]) -> Vec<u8> {
        let endpoints: Vec<String> = self.hosts.iter().map(|host| format!("{}:2379", host.address)).collect();
        let mut command = Command::new("/usr/bin/etcdctl");
        command.env("ETCDCTL_API", "3").arg("--command-timeout=2s").args(args);
        command.arg(format!("--endpoints={}", endpoints.join(","))).stdin(Stdio::null()).output().unwrap().stdout
    }

    /// Sends a request to a member's REST API.
    pub async fn request(&self, method: &str, i: usize, path: &str, body: &str) -> Option<(u16, String)> {
        http(&self.hosts[i].address, method, path, body).await
    }

    /// Requests a switchover. The response arrives when it is complete.
    pub async fn request_switchover(&self, leader: usize, candidate: usize) -> Option<(u16, String)> {
        let request = json!({"leader": self.hosts[leader].name, "candidate": self.hosts[candidate].name});
        self.request("POST", leader, "/switchover", &request.to_string()).await
    }

    /// `GET /patroni` of every member.
    pub async fn statuses(&self) -> Vec<Value> {
        let ask = async |i: usize| {
            let answer = self.request("GET", i, "/patroni", "").await;
            answer.and_then(|(_, text)| serde_json::from_str(&text).ok()).unwrap_or_default()
        };
        futures::future::join_all((0..COUNT).map(ask)).await
    }

    /// The only member whose server is a running primary.
    pub async fn leader(&self) -> Option<usize> {
        leader_of(&self.statuses().await)
    }

    /// The changes of the leader that `pgherdctl op list` shows, as in its document. `None`: it has failed.
    pub fn leader_changes(&self) -> Option<Vec<Value>> {
        let mut command = Command::new(harness::program_path("pgherdctl"));
        command.arg("-c").arg(self.hosts[0].dir.join("member.yml")).args(["op", "list", "-f", "json"]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        let document: Value = serde_json::from_slice(&output.stdout).ok()?;
        let changes = document["operations"].as_array()?.iter().map(|operation| operation["leader_change"].clone());
        Some(changes.filter(|change| !change.is_null()).collect())
    }

    /// Waits until there is a leader.
    pub async fn wait_leader(&self) -> usize {
        loop {
            if let Some(leader) = self.leader().await {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The members that the leader lists as synchronous standbys.
    pub async fn synchronous(&self, leader: usize) -> Vec<usize> {
        let view = self.request("GET", leader, "/cluster", "").await.map(|(_, text)| text).unwrap_or_default();
        let view: Value = serde_json::from_str(&view).unwrap_or_default();
        let is_it = |name: &str, member: &Value| {
            member["name"] == name && matches!(member["role"].as_str(), Some("sync_standby" | "quorum_standby"))
        };
        let members = view["members"].as_array().cloned().unwrap_or_default();
        (0..COUNT).filter(|i| members.iter().any(|member| is_it(&self.hosts[*i].name, member))).collect()
    }

    /// Whether one member leads, all others stream on its timeline, and it has the standbys and witnesses of the mode.
    pub async fn are_whole(&self, Setup { mode, has_witnesses, .. }: Setup) -> bool {
        let statuses = self.statuses().await;
        let Some(leader) = leader_of(&statuses) else { return false };
        let streams = |i: usize| {
            let status = &statuses[i];
            status["replication_state"] == "streaming"
                && status["state"] == "running"
                && status["timeline"] == statuses[leader]["timeline"]
        };
        if !(0..COUNT).all(|i| i == leader || streams(i)) {
            return false;
        }
        if has_witnesses && statuses[leader]["fast_failover"] != "on" {
            return false;
        }
        (mode == Mode::Off || !self.synchronous(leader).await.is_empty()) && self.is_etcd_whole()
    }

    /// The key `status`, which the leader changes with each renewal of its key while clients write.
    pub fn status_key(&self) -> Option<Vec<u8>> {
        let output = self.etcdctl(&["get", &format!("/service/{SCOPE}/status")]);
        Some(output).filter(|output| !output.is_empty())
    }

    /// The current size of each log.
    pub fn log_lengths(&self) -> BTreeMap<PathBuf, u64> {
        let files = self.hosts.iter().flat_map(|host| ["agent.log", "etcd.log"].map(|name| host.dir.join(name)));
        files.map(|file| (file.clone(), fs::metadata(&file).map_or(0, |data| data.len()))).collect()
    }
}

/// The only primary among these statuses.
pub fn leader_of(statuses: &[Value]) -> Option<usize> {
    let leads = |i: &usize| statuses[*i]["role"] == "primary" && statuses[*i]["state"] == "running";
    let mut leaders = (0..statuses.len()).filter(leads);
    leaders.next().filter(|_| leaders.next().is_none())
}

fn end(child: &mut Option<Child>) {
    if let Some(mut child) = child.take() {
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Sends a signal to processes, some of which may have exited.
pub fn signal(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill(*process, signal);
    }
}

/// Sends an HTTP request. `None`: no response within three seconds, or two minutes for a request that changes
/// something.
async fn http(host: &str, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let limit = Duration::from_secs(if method == "GET" { 3 } else { 120 });
    let work = async {
        let mut socket = tokio::net::TcpStream::connect((host, 8008)).await.ok()?;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        socket.write_all(request.as_bytes()).await.ok()?;
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).await.ok()?;
        let text = String::from_utf8_lossy(&answer).into_owned();
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    };
    tokio::time::timeout(limit, work).await.ok()?
}
