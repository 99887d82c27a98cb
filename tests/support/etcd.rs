//! DCS servers as processes: a real etcd, or `pgherd dcs`. Each has a temporary directory and free ports, and is killed
//! when it goes out of scope, also after a panic.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::prerequisites::{cache, found_or_skip, free_port, program};
use super::wait::Wait;

/// Whether etcd is installed. If not, prints that the test is skipped.
pub fn is_etcd_installed() -> bool {
    find_etcd().is_some()
}

fn find_etcd() -> Option<PathBuf> {
    program("etcd", "etcd-server")
}

/// The etcd 3.5 that `.ci/setup` has installed. If it is missing, prints that the test is skipped.
pub fn newer_etcd() -> Option<PathBuf> {
    found_or_skip(Some(cache().join("etcd")).filter(|file| file.is_file()), "etcd 3.5", "nothing; run .ci/setup test")
}

/// A DCS server process.
pub struct Server {
    child: Option<Child>,
    command: Box<dyn Fn() -> Command + Send + Sync>,
    pub port: u16,
    dir: TempDir,
}

/// Command line options of an etcd member: its name, its URLs for clients and for peers, and the list of all members.
pub fn options<'a>(name: &'a str, client: &'a str, peer: &'a str, members: &'a str) -> [&'a str; 12] {
    [
        ["--name", name],
        ["--listen-client-urls", client],
        ["--advertise-client-urls", client],
        ["--listen-peer-urls", peer],
        ["--initial-advertise-peer-urls", peer],
        ["--initial-cluster", members],
    ]
    .concat()
    .try_into()
    .expect("six pairs")
}

impl Server {
    /// A single etcd member. `extra`: more command line options.
    pub fn etcd(extra: &[&str]) -> Self {
        Self::etcd_of(find_etcd().expect("the test was skipped without it"), extra)
    }

    /// The same with this program.
    pub fn etcd_of(program: PathBuf, extra: &[&str]) -> Self {
        let (port, peer) = (free_port(), free_port());
        let peers = format!("m=http://127.0.0.1:{peer}");
        let mut server = Self::etcd_unready(program, "m", port, peer, &peers, extra);
        server.wait();
        server
    }

    /// A single etcd member that other hosts reach at this address.
    pub fn etcd_at(address: &str, port: u16) -> Self {
        let (program, peer) = (find_etcd().expect("the test was skipped without it"), free_port());
        let (url, peers) = (format!("http://{address}:{port}"), format!("m=http://127.0.0.1:{peer}"));
        let both = format!("{url},http://127.0.0.1:{port}");
        let extra = ["--listen-client-urls", &both, "--advertise-client-urls", &url];
        let mut server = Self::etcd_unready(program, "m", port, peer, &peers, &extra);
        server.wait();
        server
    }

    /// An etcd cluster of three members.
    pub fn etcd_cluster() -> [Self; 3] {
        Self::etcd_cluster_with(&[])
    }

    /// An etcd cluster of three members. `extra`: more command line options for each.
    pub fn etcd_cluster_with(extra: &[&str]) -> [Self; 3] {
        let ports = [(); 3].map(|()| (free_port(), free_port()));
        let peers = (0..3).map(|i| format!("m{i}=http://127.0.0.1:{}", ports[i].1)).collect::<Vec<_>>().join(",");
        let program = find_etcd().expect("the test was skipped without it");
        let mut members = [0, 1, 2]
            .map(|i| Self::etcd_unready(program.clone(), &format!("m{i}"), ports[i].0, ports[i].1, &peers, extra));
        members.iter_mut().for_each(Self::wait);
        members
    }

    /// A further member of an etcd cluster, which has been added with this port for its peers. `others`: name and URL
    /// for peers of each other member, as in `--initial-cluster`.
    pub fn etcd_joining(peer: u16, others: &str) -> Self {
        let program = find_etcd().expect("the test was skipped without it");
        let peers = format!("{others},new=http://127.0.0.1:{peer}");
        let extra = ["--initial-cluster-state", "existing"];
        let mut server = Self::etcd_unready(program, "new", free_port(), peer, &peers, &extra);
        server.wait();
        server
    }

    fn etcd_unready(program: PathBuf, name: &str, port: u16, peer: u16, peers: &str, extra: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("data");
        let scheme = if extra.contains(&"--cert-file") { "https" } else { "http" };
        let [client, peer] = [format!("{scheme}://127.0.0.1:{port}"), format!("http://127.0.0.1:{peer}")];
        // A single member elects itself, so it can be quick, as short leases need it. In a cluster, a leader that is
        // late on a busy machine must not lose its place.
        let timeout = if peers.contains(',') { "1500" } else { "500" };
        let elections = ["--heartbeat-interval", "50", "--election-timeout", timeout];
        let args: Vec<String> = [&options(name, &client, &peer, peers), elections.as_slice(), extra]
            .concat()
            .into_iter()
            .map(str::to_owned)
            .collect();
        let command = move || {
            let mut command = Command::new(&program);
            command.args(&args).arg("--data-dir").arg(&data);
            command
        };
        Self::start_unready(Box::new(command), port, dir)
    }

    /// etcd's own proxy, in front of the server with this address.
    pub fn etcd_proxy(endpoint: &str) -> Self {
        let port = free_port();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (data, program) = (dir.path().join("proxy"), find_etcd().expect("the test was skipped without it"));
        let (endpoint, listen) = (endpoint.to_owned(), format!("127.0.0.1:{port}"));
        let command = move || {
            let mut command = Command::new(&program);
            command.args(["grpc-proxy", "start", "--endpoints", &endpoint, "--listen-addr", &listen]);
            command.args(["--advertise-client-url", &listen, "--data-dir"]).arg(&data);
            command
        };
        let mut server = Self::start_unready(Box::new(command), port, dir);
        server.wait();
        server
    }

    /// The embedded store as a process. `program`: the path of `pgherd`.
    pub fn embedded(program: &str) -> Self {
        let port = free_port();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (data, program) = (dir.path().join("store"), program.to_owned());
        let command = move || {
            let mut command = Command::new(&program);
            command.args(["dcs", "--listen", &format!("127.0.0.1:{port}"), "--data-dir"]).arg(&data);
            command
        };
        let mut server = Self::start_unready(Box::new(command), port, dir);
        server.wait();
        server
    }

    /// Starts any server that will listen on `port`, without waiting for it.
    pub fn start_unready(command: Box<dyn Fn() -> Command + Send + Sync>, port: u16, dir: TempDir) -> Self {
        let mut server = Self { child: None, command, port, dir };
        server.spawn();
        server
    }

    fn spawn(&mut self) {
        let mut command = (self.command)();
        let log = File::options().create(true).append(true).open(self.log_file()).expect("a log can be written");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("one more descriptor")).stderr(log);
        self.child = Some(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")));
    }

    fn log_file(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Waits until the server accepts connections.
    pub fn wait(&mut self) {
        let mut wait = Wait::at_most(Duration::from_secs(60));
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let child = self.child.as_mut().expect("it was started");
            if let Ok(Some(status)) = child.try_wait() {
                panic!("{:?} ended: {status}\n{}", (self.command)(), self.log());
            }
            assert!(wait.pause_thread(), "{:?} does not listen:\n{}", (self.command)(), self.log());
        }
    }

    /// Address for clients: `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Sends a request to the v2 API and returns the whole response. Empty: there was none.
    pub fn ask_v2(&self, method: &str, path: &str, kind: &str, body: &str) -> String {
        let exchange = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(self.address())?;
            stream.set_read_timeout(Some(Duration::from_secs(10)))?;
            let length = body.len();
            write!(
                stream,
                "{method} /v2/{path} HTTP/1.1\r\nHost: etcd\r\nConnection: close\r\nContent-Type: application/{kind}\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            )?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer)?;
            Ok(String::from_utf8_lossy(&answer).into_owned())
        };
        exchange().unwrap_or_default()
    }

    /// Sum of all Prometheus metrics of etcd whose names begin with `name`.
    pub fn counted(&self, name: &str) -> f64 {
        let exchange = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(self.address())?;
            // HTTP/1.0 has no chunked responses.
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok(answer)
        };
        sum(&exchange().expect("an answer"), |line| line.starts_with(name))
    }

    /// Process id of the server.
    pub fn pid(&self) -> Pid {
        let child = self.child.as_ref().expect("it runs");
        Pid::from_raw(i32::try_from(child.id()).expect("process ids fit"))
    }

    /// Suspends the server: connections stay open, but it does not respond.
    pub fn freeze(&self) {
        kill(self.pid(), Signal::SIGSTOP).expect("it is a child process");
        // Threads stop only when they are scheduled next, and could still send a response until then.
        let mut wait = Wait::at_most(Duration::from_secs(60)).every(Duration::from_millis(1));
        while !self.is_frozen() {
            assert!(wait.pause_thread(), "the server does not stop");
        }
    }

    fn is_frozen(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid())).expect("it is a child process");
        threads.flatten().all(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit(')').next().is_none_or(|rest| rest.trim_start().starts_with('T'))
        })
    }

    /// Resumes the server.
    pub fn thaw(&self) {
        kill(self.pid(), Signal::SIGCONT).expect("it is a child process");
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Copies the data for [`Self::restore`].
    pub fn back_up(&self) {
        self.freeze();
        let copied = Command::new("cp").arg("-r").args([self.data(), self.backup()]).status();
        self.thaw();
        assert!(copied.expect("cp can be started").success(), "the data cannot be copied");
    }

    /// Restarts the server with the data of the last [`Self::back_up`].
    pub fn restore(&mut self) {
        self.kill();
        std::fs::remove_dir_all(self.data()).expect("the data can be removed");
        std::fs::rename(self.backup(), self.data()).expect("there is a copy");
        self.restart();
    }

    /// Removes the data of a server that was killed.
    pub fn remove_data(&self) {
        for name in ["data", "store"] {
            let _ = std::fs::remove_dir_all(self.dir.path().join(name));
        }
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn backup(&self) -> PathBuf {
        self.dir.path().join("backup")
    }

    /// Restarts the server with the same data.
    pub fn restart(&mut self) {
        self.kill();
        self.spawn();
        self.wait();
    }
}

/// Sum of the numbers at the end of the selected lines.
pub fn sum(text: &str, is_meant: impl Fn(&str) -> bool) -> f64 {
    let lines = text.lines().filter(|line| is_meant(line)).filter_map(|line| line.rsplit_once(' '));
    lines.filter_map(|(_, number)| number.parse::<f64>().ok()).sum()
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
