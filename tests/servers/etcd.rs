//! `pgherd etcd`, the service that runs a cluster's own etcd servers.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Certificate, Client, ConnectOptions, GetOptions, Identity, TlsOptions,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgherd::config::etcd_servers::ServerList;
use pgherd::etcd::settings::{EtcdSettings, forget_removal};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::time::{Instant, sleep, timeout};

use crate::support::prerequisites::{cache, found_or_skip, free_port, program};
use crate::support::small_disk;

fn settings(directory: &Path) -> EtcdSettings {
    EtcdSettings {
        name: "1234".to_owned(),
        address: "fd00::1".parse().unwrap(),
        client_port: 2379,
        peer_port: 2380,
        directory: directory.join("etcd"),
        servers_file: directory.join("a: # b"),
        ca_file: "/etc/pgherd/tls/ca.pem".into(),
        cert_file: "/etc/pgherd/tls/node.pem".into(),
        key_file: "/etc/pgherd/tls/node.key".into(),
    }
}

#[test]
fn a_written_file_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let (settings, file) = (settings(dir.path()), dir.path().join("etcd.yml"));
    fs::write(&file, settings.to_yaml()).unwrap();
    assert_eq!(EtcdSettings::read(&file).unwrap(), settings);
    assert_eq!(settings.client_url(), "https://[fd00::1]:2379");
    assert_eq!(settings.peer_url(), "https://[fd00::1]:2380");
}

#[test]
fn errors_name_the_file_and_the_setting() {
    let dir = tempfile::tempdir().unwrap();
    let (text, file) = (settings(dir.path()).to_yaml(), dir.path().join("etcd.yml"));
    for (broken, expected) in [
        (text.replace("client_port: 2379", "client_port: 99999"), "99999"),
        (text.replace("client_port: 2379", ""), "missing field `client_port`"),
        (text.clone() + "colour: red\n", "unknown field `colour`"),
        (text.clone() + "}", "etcd.yml"),
        ("- a".to_owned(), "struct EtcdSettings"),
    ] {
        fs::write(&file, broken).unwrap();
        let error = EtcdSettings::read(&file).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("etcd.yml"), "{error}");
    }
    fs::remove_file(&file).unwrap();
    assert!(EtcdSettings::read(&file).unwrap_err().to_string().contains("`pgherd join`"));
}

#[test]
fn a_removal_is_forgotten_once_and_again() {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings(dir.path());
    fs::create_dir(&settings.directory).unwrap();
    fs::write(settings.registration_file(), "").unwrap();
    forget_removal(&settings).unwrap();
    assert!(!settings.registration_file().exists());
    forget_removal(&settings).unwrap();
}

/// The hosts of a cluster, all with the address 127.0.0.1. Their services are killed when this goes out of scope.
struct Cluster {
    dir: tempfile::TempDir,
    hosts: Vec<Host>,
}

struct Host {
    settings: EtcdSettings,
    file: PathBuf,
    log: PathBuf,
    service: Option<Child>,
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Host {
    fn start(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgherd"));
        let path = format!("{}:{}", self.programs().display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).arg("etcd").arg(&self.file).stdout(log.try_clone().unwrap()).stderr(log);
        self.service = Some(command.spawn().unwrap());
    }

    /// A directory that comes first on the service's `PATH`.
    fn programs(&self) -> PathBuf {
        self.file.with_file_name("bin")
    }

    /// Replaces the program `etcd` of this host, as a package does.
    fn install(&self, program: &Path) {
        fs::create_dir_all(self.programs()).unwrap();
        symlink(program, self.programs().join("next")).unwrap();
        fs::rename(self.programs().join("next"), self.programs().join("etcd")).unwrap();
    }

    /// Kills the service. Its etcd must end with it.
    fn kill(&mut self) {
        if let Some(mut service) = self.service.take() {
            let _ = service.kill();
            let _ = service.wait();
        }
    }

    /// Waits until the service has ended by itself.
    async fn end(&mut self) -> Option<i32> {
        let service = self.service.as_mut().unwrap();
        let ended = wait_for(async || service.try_wait().unwrap()).await;
        self.service = None;
        ended.unwrap_or_else(|| panic!("{} still runs:\n{}", self.settings.name, self.log())).code()
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn is_listening(&self) -> bool {
        std::net::TcpStream::connect((self.settings.address, self.settings.client_port)).is_ok()
    }
}

/// Asks until there is an answer, at most for a minute: the machine may be busy.
async fn wait_for<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + Duration::from_secs(60);
    while Instant::now() < end {
        if let Some(found) = ask().await {
            return Some(found);
        }
        sleep(Duration::from_millis(50)).await;
    }
    None
}

impl Cluster {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &ca).unwrap();
        for (name, text) in [("ca", ca.pem()), ("cert", certificate.pem()), ("key", key.serialize_pem())] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Self { dir, hosts: Vec::new() }
    }

    /// Adds a host as `pgherd init` does it, or for later ones as `pgherd join`, and starts its service.
    fn add(&mut self, name: &str) {
        let place = self.dir.path().join(name);
        fs::create_dir(&place).unwrap();
        let settings = EtcdSettings {
            name: name.to_owned(),
            address: "127.0.0.1".parse().unwrap(),
            client_port: free_port(),
            peer_port: free_port(),
            directory: place.join("etcd"),
            servers_file: place.join("servers"),
            ca_file: self.dir.path().join("ca"),
            cert_file: self.dir.path().join("cert"),
            key_file: self.dir.path().join("key"),
        };
        let first = self.hosts.first().map_or(&settings, |host| &host.settings);
        let servers = fs::read_to_string(&first.servers_file).unwrap_or_else(|_| first.client_url());
        fs::write(&settings.servers_file, servers).unwrap();
        let (file, log) = (place.join("etcd.yml"), place.join("log"));
        fs::write(&file, settings.to_yaml()).unwrap();
        let mut host = Host { settings, file, log, service: None };
        host.start();
        self.hosts.push(host);
    }

    fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.settings.name == name).unwrap()
    }

    async fn connect(&self, host: &Host) -> Client {
        let read = |name: &str| fs::read(self.dir.path().join(name)).unwrap();
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(read("ca")))
            .identity(Identity::from_pem(read("cert"), read("key")));
        let url = host.settings.client_url();
        Client::connect([url], Some(ConnectOptions::new().with_tls(tls))).await.unwrap()
    }

    /// The names of the voting servers, and the keys of the hosts, as the first server sees them that has a majority.
    async fn state(&self) -> Option<(BTreeSet<String>, BTreeSet<String>)> {
        for host in self.hosts.iter().filter(|host| host.is_listening()) {
            let mut client = self.connect(host).await;
            let asked = timeout(Duration::from_secs(2), async {
                let keys = client.get("/pgherd/", Some(GetOptions::new().with_prefix())).await.ok()?;
                Some((keys, client.member_list().await.ok()?))
            });
            if let Ok(Some((keys, members))) = asked.await {
                let voters = members.members().iter().filter(|member| !member.is_learner());
                let voters = voters.map(|member| member.name().to_owned()).collect();
                let keys = keys.kvs().iter().map(|pair| String::from_utf8_lossy(pair.key()).into_owned());
                return Some((voters, keys.collect()));
            }
        }
        None
    }

    async fn expect_voters(&self, expected: &[&str]) {
        let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
        let mut last = None;
        let found = wait_for(async || {
            last = self.state().await;
            last.as_ref().is_some_and(|(voters, _)| *voters == expected).then_some(())
        });
        assert!(found.await.is_some(), "{expected:?} are not the voters: {last:?}\n{}", self.logs());
    }

    async fn expect_key(&self, key: &str) {
        let found =
            wait_for(async || self.state().await.is_some_and(|(_, keys)| keys.contains(key)).then_some(())).await;
        assert!(found.is_some(), "there is no key {key}\n{}", self.logs());
    }

    fn logs(&self) -> String {
        let is_ours = |line: &&str| !line.starts_with('{');
        let log = |host: &Host| host.log().lines().filter(is_ours).collect::<Vec<_>>().join("\n");
        self.hosts.iter().map(|host| format!("== {}\n{}\n", host.settings.name, log(host))).collect()
    }
}

/// A cluster whose only host `a` has a server. `None`: etcd is not installed.
async fn cluster_of_one() -> Option<Cluster> {
    program("etcd", "etcd-server")?;
    let mut cluster = Cluster::new();
    cluster.add("a");
    cluster.expect_voters(&["a"]).await;
    Some(cluster)
}

#[tokio::test]
async fn three_hosts_get_three_servers_which_repair_themselves() {
    let Some(mut cluster) = cluster_of_one().await else { return };
    cluster.add("b");
    cluster.expect_key("/pgherd/waiting/b").await;
    cluster.expect_voters(&["a"]).await;
    cluster.add("c");
    cluster.expect_voters(&["a", "b", "c"]).await;
    for name in ["a", "b", "c"] {
        let file = cluster.host(name).settings.servers_file.clone();
        let count = async || (ServerList::read(&fs::read_to_string(&file).unwrap()).servers.len() == 3).then_some(());
        assert!(wait_for(count).await.is_some(), "{name} does not know all servers");
    }

    // etcd ends with its service, also without a signal to it.
    cluster.host("b").kill();
    let ended = async || (!cluster.hosts[1].is_listening()).then_some(());
    assert!(wait_for(ended).await.is_some(), "etcd has outlived its service");
    fs::remove_dir_all(cluster.hosts[1].settings.directory.join("data")).unwrap();
    cluster.host("b").start();
    let replaced = async || cluster.hosts[1].log().contains("has lost its data and was removed").then_some(());
    assert!(wait_for(replaced).await.is_some(), "{}", cluster.logs());
    cluster.expect_voters(&["a", "b", "c"]).await;

    cluster.host("c").kill();
    for file in fs::read_dir(cluster.hosts[2].settings.directory.join("data/member/wal")).unwrap() {
        fs::write(file.unwrap().path(), "damaged".repeat(1000)).unwrap();
    }
    cluster.host("c").start();
    let replaced = async || cluster.hosts[2].log().contains("could not start with its data").then_some(());
    assert!(wait_for(replaced).await.is_some(), "{}", cluster.logs());
    cluster.expect_voters(&["a", "b", "c"]).await;

    let service = cluster.host("a").service.as_ref().unwrap().id();
    kill(Pid::from_raw(service.cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(cluster.host("a").end().await, Some(0));
    assert!(!cluster.hosts[0].is_listening(), "etcd is stopped first");
    cluster.host("a").start();
    cluster.expect_voters(&["a", "b", "c"]).await;

    servers_are_updated_one_after_the_other(&mut cluster).await;
}

/// All hosts get etcd 3.5 at once. Then one gets programs that cannot follow that version.
async fn servers_are_updated_one_after_the_other(cluster: &mut Cluster) {
    let newer = Some(cache().join("etcd")).filter(|file| file.is_file());
    let Some(newer) = found_or_skip(newer, "etcd 3.5", "nothing; run .ci/setup test") else { return };
    let version = |host: &Host| fs::read_to_string(host.settings.directory.join("version")).unwrap_or_default();
    let all_work =
        async || cluster.hosts.iter().all(|host| host.is_listening() && !version(host).is_empty()).then_some(());
    assert!(wait_for(all_work).await.is_some(), "{}", cluster.logs());
    cluster.hosts.iter().for_each(|host| host.install(&newer));
    let updated = wait_for(async || {
        assert!(cluster.hosts.iter().filter(|host| host.is_listening()).count() >= 2, "{}", cluster.logs());
        cluster.hosts.iter().all(|host| version(host) == "3.5.16").then_some(())
    });
    assert!(updated.await.is_some(), "{}", cluster.logs());
    for host in &cluster.hosts {
        assert_eq!(cluster.connect(host).await.status().await.unwrap().version(), "3.5.16");
    }

    let older = program("etcd", "etcd-server").unwrap();
    let ids = cluster.ids().await;
    for (installed, words) in [
        (cluster.false_program("3.6.1"), "install 3.5.26 or a later version of 3.5 on all hosts first"),
        (older, "cannot follow 3.5.16; install 3.5 on this host again"),
        (cluster.false_program("3.5.99"), "etcd 3.5.99 has ended at its start"),
    ] {
        // The service names it while its server runs, and again after a restart.
        cluster.hosts[2].install(&installed);
        for _ in 0..2 {
            cluster.expect_unchanged_until(&ids, words, 1).await;
            cluster.expect_last_to_run("3.5.16").await;
            cluster.stop_last().await.start();
        }
    }
    assert!(!cluster.dir.path().join("started-3.6.1").exists());

    for installed in [PathBuf::from("/bin/false"), cluster.false_program("3.6.1")] {
        let host = cluster.stop_last().await;
        host.install(&installed);
        host.start();
        cluster.expect_unchanged_until(&ids, "this host's server goes on with 3.5.16", 1).await;
        cluster.expect_last_to_run("3.5.16").await;
    }
    let host = cluster.stop_last().await;
    fs::remove_file(host.settings.directory.join("program")).unwrap();
    host.start();
    cluster.expect_unchanged_until(&ids, "this host's server stays down", 1).await;
    let failing = cluster.false_program("3.5.99");
    let host = cluster.stop_last().await;
    host.install(&failing);
    host.start();
    cluster.expect_unchanged_until(&ids, "etcd has ended", 5).await;
}

#[tokio::test]
async fn a_removed_host_stops_and_another_one_takes_its_place() {
    let Some(mut cluster) = cluster_of_one().await else { return };
    cluster.add("b");
    for key in ["/pgherd/hosts/a", "/pgherd/hosts/b"] {
        cluster.expect_key(key).await;
    }

    // A host without a server says in time that its program could not start one.
    for (version, words) in [("3.3.25", "which 3.3.25 cannot join"), ("3.9.0", "etcd 3.9.0 cannot follow")] {
        cluster.hosts[1].install(&cluster.false_program(version));
        let is_named = || fs::read_to_string(&cluster.hosts[0].settings.servers_file).unwrap().contains(words);
        assert!(wait_for(async || is_named().then_some(())).await.is_some(), "{words}: {}", cluster.logs());
    }
    fs::remove_file(cluster.hosts[1].programs().join("etcd")).unwrap();

    // The only server leaves, so the other host must get one first.
    cluster.connect(&cluster.hosts[0]).await.delete("/pgherd/hosts/a", None).await.unwrap();
    assert_eq!(cluster.host("a").end().await, Some(0));
    cluster.expect_voters(&["b"]).await;
    assert!(cluster.host("a").log().contains("pgherd join adds it again"));
    cluster.host("a").start();
    assert_eq!(cluster.host("a").end().await, Some(0), "it stays out");
    forget_removal(&cluster.host("a").settings).unwrap();
    cluster.host("a").start();
    cluster.expect_key("/pgherd/waiting/a").await;
}

#[tokio::test]
async fn lost_servers_neither_keep_etcd_full_nor_keep_their_seats() {
    let Some(mut cluster) = cluster_of_one().await else { return };
    cluster.add("b");
    cluster.add("c");
    cluster.expect_voters(&["a", "b", "c"]).await;
    let status = async |cluster: &Cluster, host: usize| cluster.connect(&cluster.hosts[host]).await.status().await;
    let lost = status(&cluster, 2).await.unwrap().header().unwrap().member_id();
    cluster.stop_last().await;
    let mut client = cluster.connect(&cluster.hosts[0]).await;
    // The second one is that of a server that was removed since.
    for id in [lost, 1] {
        let mut server = AlarmOptions::new();
        server.with_member(id);
        let raise = async || client.alarm(AlarmAction::Activate, AlarmType::Nospace, Some(server.clone())).await.ok();
        wait_for(raise).await.unwrap();
    }
    assert!(wait_for(async || client.put("key", "value", None).await.ok()).await.is_some(), "{}", cluster.logs());

    cluster.add("d");
    cluster.expect_voters(&["a", "b", "d"]).await;

    // A server without a majority begins no term that would depose the leader of the others.
    cluster.hosts.iter_mut().skip(1).for_each(Host::kill);
    let attempts = |cluster: &Cluster| cluster.hosts[0].log().matches("is starting a new election").count();
    let (term, before) = (status(&cluster, 0).await.unwrap().raft_term(), attempts(&cluster));
    assert!(wait_for(async || (attempts(&cluster) > before + 1).then_some(())).await.is_some());
    assert_eq!(status(&cluster, 0).await.unwrap().raft_term(), term);
}

impl Cluster {
    /// The IDs of the servers. One that is replaced gets another ID.
    async fn ids(&self) -> BTreeSet<u64> {
        let list = async || self.connect(&self.hosts[0]).await.member_list().await.ok();
        wait_for(list).await.unwrap().members().iter().map(etcd_client::Member::id).collect()
    }

    /// Waits until the log of the last host has this text so often, or the servers are not `ids` any more.
    async fn expect_unchanged_until(&self, ids: &BTreeSet<u64>, text: &str, times: usize) {
        let host = self.hosts.last().unwrap();
        let is_decided = async || (host.log().matches(text).count() >= times || self.ids().await != *ids).then_some(());
        assert!(wait_for(is_decided).await.is_some(), "no `{text}`\n{}", self.logs());
        assert_eq!(self.ids().await, *ids, "before `{text}`\n{}", self.logs());
    }

    /// Waits until the server of the last host answers with this version.
    async fn expect_last_to_run(&self, version: &str) {
        let status = async || self.connect(self.hosts.last().unwrap()).await.status().await.ok();
        let status = wait_for(status).await.unwrap_or_else(|| panic!("it does not answer\n{}", self.logs()));
        assert_eq!(status.version(), version);
    }

    /// A program that tells this version and ends. A start leaves the file `started-VERSION`.
    fn false_program(&self, version: &str) -> PathBuf {
        let [file, started] = ["etcd", "started"].map(|name| self.dir.path().join(format!("{name}-{version}")));
        if !file.exists() {
            let start = format!("[ $1 = --version ] || touch {}", started.display());
            fs::write(&file, format!("#!/bin/sh\n{start}\necho etcd Version: {version}\n")).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        }
        file
    }

    /// Stops the service of the last host, and empties its log.
    async fn stop_last(&mut self) -> &mut Host {
        let host = self.hosts.last_mut().unwrap();
        host.kill();
        let peer = (host.settings.address, host.settings.peer_port);
        wait_for(async || std::net::TcpListener::bind(peer).ok().filter(|_| !host.is_listening())).await.unwrap();
        fs::write(&host.log, "").unwrap();
        host
    }
}

#[tokio::test]
async fn a_server_is_replaced_only_because_of_its_data() {
    let Some(mut cluster) = cluster_of_one().await else { return };
    cluster.add("b");
    cluster.add("c");
    cluster.expect_voters(&["a", "b", "c"]).await;
    let (ids, settings) = (cluster.ids().await, cluster.host("c").settings.clone());

    // A second service with the same settings and without data, while the server answers.
    let place = cluster.dir.path().join("copy");
    fs::create_dir(&place).unwrap();
    let (directory, servers_file) = (place.join("etcd"), place.join("servers"));
    fs::write(&servers_file, cluster.hosts[0].settings.client_url()).unwrap();
    let copy = EtcdSettings { directory, servers_file: servers_file.clone(), ..settings.clone() };
    fs::write(place.join("etcd.yml"), copy.to_yaml()).unwrap();
    cluster.hosts.push(Host { settings: copy, file: place.join("etcd.yml"), log: place.join("log"), service: None });
    cluster.hosts[3].start();
    // Each round writes this file, so the first one is complete when it was written twice.
    for _ in 0..2 {
        fs::write(&servers_file, cluster.hosts[0].settings.client_url()).unwrap();
        let has_looked = async || (fs::read_to_string(&servers_file).unwrap().lines().count() > 1).then_some(());
        assert!(wait_for(has_looked).await.is_some(), "{}", cluster.logs());
    }
    cluster.expect_unchanged_until(&ids, "etcd cannot listen at", 1).await;
    assert!(!cluster.hosts.pop().unwrap().settings.registration_file().exists());

    let host = cluster.stop_last().await;
    let other_program = std::net::TcpListener::bind((settings.address, settings.peer_port)).unwrap();
    host.start();
    cluster.expect_unchanged_until(&ids, "etcd cannot listen at", 1).await;
    drop(other_program);
    cluster.expect_unchanged_until(&ids, "etcd starts with its data", 1).await;

    let host = cluster.stop_last().await;
    host.install(Path::new("/bin/false"));
    // The service keeps a program only when its server has answered.
    let _ = fs::remove_file(settings.directory.join("program"));
    host.start();
    cluster.expect_unchanged_until(&ids, "etcd has ended", 5).await;
    cluster.expect_unchanged_until(&ids, "the program etcd does not run", 1).await;

    let host = cluster.stop_last().await;
    fs::remove_dir_all(host.programs()).unwrap();
    let kept = host.file.with_file_name("kept");
    fs::rename(&settings.directory, &kept).unwrap();
    fs::create_dir(&settings.directory).unwrap();
    let Some(disk) = small_disk::SmallDisk::new(&settings.directory, 1) else { return };
    // Only the outline of the data fits on this disk.
    fs::create_dir_all(settings.directory.join("data/member/wal")).unwrap();
    fs::copy(kept.join("registered"), settings.registration_file()).unwrap();
    disk.fill();
    host.start();
    cluster.expect_unchanged_until(&ids, "etcd has ended", 5).await;
    cluster.expect_unchanged_until(&ids, "etcd cannot write to", 1).await;

    let host = cluster.stop_last().await;
    drop(disk);
    fs::rename(&kept, &settings.directory).unwrap();
    host.start();
    let answers = async || cluster.connect(&cluster.hosts[2]).await.get("/", None).await.ok();
    assert!(wait_for(answers).await.is_some(), "{}", cluster.logs());
    assert_eq!(cluster.ids().await, ids);
}

/// Raft overwrites neither server's applied entries, so only the service can end the difference.
#[tokio::test]
async fn a_server_is_replaced_when_the_majority_has_returned_from_images() {
    let Some(mut cluster) = cluster_of_one().await else { return };
    cluster.add("b");
    cluster.add("c");
    cluster.expect_voters(&["a", "b", "c"]).await;
    let stop_all = async |cluster: &mut Cluster| {
        cluster.hosts.iter_mut().for_each(Host::kill);
        wait_for(async || (!cluster.hosts.iter().any(Host::is_listening)).then_some(())).await.unwrap();
    };
    let places = |host: &Host| (host.settings.directory.clone(), host.file.with_file_name("image"));
    let write = async |cluster: &Cluster, key: &str, times: usize| {
        let mut client = cluster.connect(&cluster.hosts[0]).await;
        for _ in 0..times {
            wait_for(async || client.put(key, "", None).await.ok()).await.unwrap();
        }
    };
    stop_all(&mut cluster).await;
    for (data, image) in cluster.hosts[..2].iter().map(places) {
        assert!(Command::new("cp").arg("-a").args([data, image]).status().unwrap().success());
    }
    cluster.hosts.iter_mut().for_each(Host::start);
    cluster.expect_voters(&["a", "b", "c"]).await;
    write(&cluster, "later", 30).await;
    let has_later = async |cluster: &Cluster| {
        Some(cluster.connect(&cluster.hosts[2]).await.get("later", None).await.ok()?.count() > 0)
    };
    assert_eq!(wait_for(async || has_later(&cluster).await).await, Some(true));
    stop_all(&mut cluster).await;
    for (data, image) in cluster.hosts[..2].iter().map(places) {
        fs::remove_dir_all(&data).unwrap();
        fs::rename(image, data).unwrap();
    }
    cluster.hosts[..2].iter_mut().for_each(Host::start);
    // Their log becomes the longer one, with entries that change no key.
    let mut client = cluster.connect(&cluster.hosts[0]).await;
    for _ in 0..100 {
        wait_for(async || client.lease_grant(600, None).await.ok()).await.unwrap();
    }
    cluster.hosts[2].start();
    let agrees = async || (has_later(&cluster).await == Some(false)).then_some(());
    assert!(wait_for(agrees).await.is_some(), "{}", cluster.logs());
    cluster.expect_voters(&["a", "b", "c"]).await;
}
