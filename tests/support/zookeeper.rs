//! Real ZooKeeper servers as processes, and a way to end their sessions.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::etcd::{Server, sum};
use super::prerequisites::{found_or_skip, free_port, program};

const JAR: &str = "/usr/share/java/zookeeper.jar";

/// Allows sessions that do not expire during a test.
const LONGEST_SESSION: &str = "maxSessionTimeout=10000000\n";

/// With this line, a server has the SASL user `patroni` with the password `word`.
pub const SASL: &str = "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider\n";

/// Whether ZooKeeper and Java are installed. If not, prints that the test is skipped.
pub fn is_zookeeper_installed() -> bool {
    let jar = found_or_skip(Some(PathBuf::from(JAR)).filter(|jar| jar.exists()), JAR, "zookeeper");
    jar.is_some() && program("java", "default-jre-headless").is_some()
}

/// A single server. `extra`: more lines of its configuration.
pub async fn server(extra: &str) -> Server {
    let mut server = start(free_port(), 1, &format!("{LONGEST_SESSION}{extra}"));
    server.wait();
    // The server listens before it has read its data.
    let ready = async {
        while mode(&server).await.is_none() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), ready).await.expect("ZooKeeper answers soon after it listens");
    server
}

/// An ensemble of three servers.
pub fn ensemble() -> [Server; 3] {
    let ports = [(); 3].map(|()| (free_port(), free_port(), free_port()));
    let line = |(i, port): (usize, &(u16, u16, u16))| format!("server.{}=127.0.0.1:{}:{}\n", i + 1, port.1, port.2);
    let peers: String = ports.iter().enumerate().map(line).collect();
    let lines = format!("{LONGEST_SESSION}initLimit=50\nsyncLimit=10\n{peers}");
    let mut servers = [0, 1, 2].map(|i| start(ports[i].0, i + 1, &lines));
    servers.iter_mut().for_each(Server::wait);
    servers
}

fn start(port: u16, id: usize, lines: &str) -> Server {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().join("data");
    let file = dir.path().join("zoo.cfg");
    // Sessions expire at a tick, so short sessions need short ticks.
    let config = format!(
        "tickTime=100\ndataDir={}\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n\
         maxClientCnxns=0\n{lines}",
        data.display()
    );
    std::fs::create_dir(&data).expect("the directory can be written");
    std::fs::write(data.join("myid"), id.to_string()).expect("the directory can be written");
    std::fs::write(&file, config).expect("the directory can be written");
    let users = dir.path().join("jaas.conf");
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
    std::fs::write(&users, format!("Server {{ {module} required user_patroni=\"word\"; }};"))
        .expect("the directory can be written");
    let login = lines.contains(SASL).then(|| format!("-Djava.security.auth.login.config={}", users.display()));
    let command = move || {
        let mut command = Command::new("java");
        command.args([
            "-Xmx64m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-Dzookeeper.forceSync=no",
            "-cp",
            JAR,
        ]);
        command.args(&login).arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(&file);
        command
    };
    Server::start_unready(Box::new(command), port, dir)
}

/// `leader`, `follower` or `standalone`. `None`: the server has no quorum.
pub async fn mode(server: &Server) -> Option<String> {
    let asked = async {
        let mut socket = TcpStream::connect(server.address()).await.ok()?;
        socket.write_all(b"srvr").await.ok()?;
        let mut text = String::new();
        socket.read_to_string(&mut text).await.ok()?;
        text.lines().find_map(|line| line.strip_prefix("Mode: ").map(str::to_owned))
    };
    timeout(Duration::from_secs(1), asked).await.ok().flatten()
}

/// Ends a session as its owner would. The password follows from the session id.
pub async fn end_session(address: &str, session: i64) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(address).await?;
    let mut request = vec![0; 12];
    request.extend(600_000i32.to_be_bytes());
    request.extend(session.to_be_bytes());
    request.extend(16i32.to_be_bytes());
    request.extend(password(session));
    request.push(0);
    send(&mut socket, &request).await?;
    // Request 1 with type -11 (close session).
    send(&mut socket, &[1i32.to_be_bytes(), (-11i32).to_be_bytes()].concat()).await
}

async fn send(socket: &mut TcpStream, request: &[u8]) -> std::io::Result<()> {
    socket.write_i32(i32::try_from(request.len()).expect("requests are short")).await?;
    socket.write_all(request).await?;
    let length = socket.read_i32().await?;
    socket.read_exact(&mut vec![0; usize::try_from(length).unwrap_or_default()]).await.map(drop)
}

/// The 16 bytes that `java.util.Random` returns with the session id as its seed.
fn password(session: i64) -> Vec<u8> {
    let mask = (1u64 << 48) - 1;
    let mut seed = ((session ^ 0xB341_5C00).cast_unsigned() ^ 0x5_DEEC_E66D) & mask;
    let mut bytes = Vec::new();
    for _ in 0..4 {
        seed = seed.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & mask;
        bytes.extend(((seed >> 16) as u32).to_le_bytes());
    }
    bytes
}

/// Number of requests that the server has received.
pub async fn requests(server: &Server) -> f64 {
    let mut stream = TcpStream::connect(server.address()).await.expect("it listens");
    stream.write_all(b"srvr").await.expect("it listens");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("an answer");
    sum(&text, |line| line.starts_with("Received: "))
}
