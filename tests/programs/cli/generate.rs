//! `generate`: the real programs accept the files, also for members with TLS, host names, IPv6 addresses and Patroni.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use insta::assert_snapshot;
use serde_json::json;

use crate::cli::in_process::InProcessCli;
use crate::support::prerequisites::found_or_skip;

/// A cluster with different kinds of members, and a configuration file with a CA.
struct Fixture {
    cli: InProcessCli,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self { cli: InProcessCli::new(), dir: tempfile::tempdir().unwrap() };
        for (name, conn_url, api_url, agent) in [
            ("pg1", "postgres://10.0.0.1:5432/postgres", "http://10.0.0.1:8008/patroni", "pgherd"),
            ("pg2", "postgres://[fd00::2]:5432/postgres", "https://localhost:8443/patroni", "pgherd"),
            ("pg3", "postgres://localhost:5433/postgres", "http://localhost:8009/patroni", "patroni"),
            ("pg4", "postgres://h\nserver evil:1/postgres", "http://h:1/patroni", "pgherd"),
        ] {
            let value = json!({"conn_url": conn_url, "api_url": api_url, agent: "1"});
            fixture.cli.store.put(&format!("/service/demo/members/{name}"), value.to_string());
        }
        let config = json!({"postgresql": {"parameters": {"max_connections": 200}}});
        fixture.cli.store.put("/service/demo/config", config.to_string());
        let node = "scope: demo\nname: pg1\n\
             etcd3: {hosts: 'e1:2379,e2:2379', protocol: https, username: u, password: secret}\n\
             ctl: {cacert: REPOSITORY/tests/fixtures/tls/cert.pem}\nrestapi: {listen: '10.0.0.1:8008'}\n\
             postgresql: {listen: '10.0.0.1:5432', data_dir: /nowhere}\n";
        fixture.write("node.yml", &node.replace("REPOSITORY", env!("CARGO_MANIFEST_DIR")));
        fixture.write("consul.yml", "scope: demo\nname: pg1\nconsul: {url: 'http://127.0.0.1:1', token: secret}\n");
        fixture.write("etcd.yml", "scope: demo\nname: pg1\netcd: {host: '127.0.0.1:1'}\n");
        fixture.write("zookeeper.yml", "scope: demo\nname: pg1\nzookeeper: {hosts: ['127.0.0.1:1']}\n");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Runs `generate`. Returns stdout, or stderr if it fails.
    async fn run(&self, config: &str, args: &str) -> Result<String, String> {
        let config = self.path(config).display().to_string();
        let args = args.replace("node.yml", &self.path("node.yml").display().to_string());
        let words = ["pgherdctl", "-c", &config, "generate"].into_iter().chain(args.split(' '));
        let words: Vec<String> = words.map(str::to_owned).collect();
        let output = self.cli.run(&words, &[], "").await;
        if output.exit == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    }

    /// Writes the generated file, and returns its path.
    async fn generate(&self, args: &str) -> PathBuf {
        let text = self.run("node.yml", args).await.unwrap();
        let name = args.split(' ').next().unwrap();
        self.write(name, &text);
        self.path(name)
    }
}

fn program(path: &str, package: &str) -> Option<PathBuf> {
    found_or_skip(Some(PathBuf::from(path)).filter(|path| path.exists()), path, package)
}

fn output_of(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn assert_accepted(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", output_of(&output));
}

const ADDRESS: &str = "--address 10.0.0.100/24 --interface lo";

#[tokio::test]
async fn generated_files() {
    let fixture = Fixture::new();
    let mut all = String::new();
    for args in [
        "haproxy --port 6000 --listen ::1",
        "pgbouncer",
        &format!("keepalived {ADDRESS}"),
        &format!("vip-manager {ADDRESS} --member pg2"),
        "systemd node.yml",
        "prometheus",
        "pgbouncer -f tsv",
        "alerts -f name",
    ] {
        let text = fixture.run("node.yml", args).await.unwrap();
        all += &format!("$ pgherdctl generate {args}\n{text}\n");
    }
    all += "$ pgherdctl -c consul.yml generate vip-manager\n";
    all += &fixture.run("consul.yml", &format!("vip-manager {ADDRESS}")).await.unwrap();
    for (config, args) in [
        ("zookeeper.yml", format!("vip-manager {ADDRESS}")),
        ("consul.yml", "keepalived --address 10.0.0.100 --interface lo".to_owned()),
        ("consul.yml", format!("keepalived {ADDRESS} --member pg7")),
        ("consul.yml", "systemd /nowhere.yml".to_owned()),
        ("node.yml", "haproxy --dns db.example.com".to_owned()),
        ("node.yml", "haproxy --dns 10.0.0.1".to_owned()),
        ("node.yml", "haproxy --dns db#1".to_owned()),
        ("node.yml", "haproxy --port 5001".to_owned()),
        ("node.yml", "haproxy --replica-port 0".to_owned()),
    ] {
        all += &format!("\n$ pgherdctl generate {args}\n{}", fixture.run(config, &args).await.unwrap_err());
    }
    let all = all.replace(&fixture.dir.path().display().to_string(), "/etc/pgherd");
    let all = all.replace(env!("CARGO_MANIFEST_DIR"), "REPOSITORY");
    assert_snapshot!(all);
}

#[tokio::test]
async fn haproxy_accepts_its_file() {
    let Some(haproxy) = program("/usr/sbin/haproxy", "haproxy") else { return };
    let fixture = Fixture::new();
    fixture.write("global", "global\n    log stdout local0\n");
    let file = fixture.generate("haproxy").await;
    let mut command = Command::new(haproxy);
    assert_accepted(command.arg("-c").arg("-f").arg(fixture.path("global")).arg("-f").arg(file));
}

#[tokio::test]
async fn prometheus_accepts_its_files() {
    let Some(promtool) = program("/usr/bin/promtool", "prometheus") else { return };
    let fixture = Fixture::new();
    assert_accepted(Command::new(&promtool).args(["check", "config"]).arg(fixture.generate("prometheus").await));
    assert_accepted(Command::new(&promtool).args(["check", "rules"]).arg(fixture.generate("alerts").await));
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/alerts_test.yml");
    assert_accepted(Command::new(&promtool).args(["test", "rules"]).arg(&tests));
    let (alerts, tests) = (fixture.run("node.yml", "alerts").await.unwrap(), std::fs::read_to_string(tests).unwrap());
    for name in alerts.lines().filter_map(|line| line.strip_prefix("  - alert: ")) {
        let fires = format!("alertname: {name}\n    exp_alerts:");
        assert!(tests.contains(&fires), "no test in which {name} fires");
    }
}

/// An API server accepts the manifests in another test.
#[tokio::test]
async fn the_manifests_for_kubernetes_have_the_image() {
    let text = Fixture::new().run("node.yml", "kubernetes --image example.com/pgherd:7").await.unwrap();
    let images: Vec<&str> = text.lines().filter_map(|line| line.trim().strip_prefix("image: ")).collect();
    assert_eq!(images, ["example.com/pgherd:7"; 2], "for the certificate, and for the member");
}

#[tokio::test]
async fn systemd_accepts_the_unit() {
    let Some(analyze) = program("/usr/bin/systemd-analyze", "systemd") else { return };
    let fixture = Fixture::new();
    let text = fixture.run("node.yml", "systemd node.yml").await.unwrap();
    // The agent is not installed here.
    fixture.write("pgherd.service", &text.replace("/usr/bin/pgherd ", "/bin/true "));
    let output = Command::new(analyze).arg("verify").arg(fixture.path("pgherd.service")).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", output_of(&output));
}

#[tokio::test]
async fn keepalived_accepts_its_file() {
    let Some(keepalived) = program("/usr/sbin/keepalived", "keepalived") else { return };
    // With `-t`, version 2.2 ends itself by a signal unless it is process number 1 of its namespace.
    let namespace = || {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--kill-child"]);
        command
    };
    let can = namespace().arg("true").output().is_ok_and(|output| output.status.success());
    if found_or_skip(can.then_some(()), "a process namespace (unshare --pid)", "util-linux").is_none() {
        return;
    }
    let fixture = Fixture::new();
    let interfaces = std::fs::read_dir("/sys/class/net").unwrap().map(|entry| entry.unwrap().file_name());
    let interface = interfaces.map(|name| name.into_string().unwrap()).filter(|name| name != "lo").min();
    let interface = interface.expect("the machine has a network interface");
    let file = fixture.generate(&format!("keepalived --address 10.0.0.100/24 --interface {interface}")).await;
    assert_accepted(namespace().arg(keepalived).args(["--config-test", "--log-console", "--use-file"]).arg(file));
}

/// A Citus group has its own leader key, and the namespace may be the root.
#[tokio::test]
async fn vip_manager_gets_the_key_of_the_group() {
    let fixture = Fixture::new();
    let member = json!({"conn_url": "postgres://10.0.0.1:5432/postgres", "api_url": "http://10.0.0.1:8008/patroni"});
    fixture.cli.store.put("/demo/1/members/pg1", member.to_string());
    let config =
        "scope: demo\nname: pg1\nnamespace: /\ncitus: {group: 1, database: app}\netcd3: {host: '127.0.0.1:1'}\n";
    fixture.write("group.yml", config);
    let text = fixture.run("group.yml", &format!("vip-manager {ADDRESS}")).await.unwrap();
    assert!(text.contains("\ntrigger-key: /demo/1/leader\n"), "{text}");
}

/// vip-manager refuses the loopback interface after it has read its settings.
#[tokio::test]
async fn vip_manager_reads_its_file() {
    let Some(manager) = program("/usr/bin/vip-manager", "vip-manager") else { return };
    let fixture = Fixture::new();
    let text = fixture.run("etcd.yml", &format!("vip-manager {ADDRESS}")).await.unwrap();
    fixture.write("vip.yml", &text);
    let output = Command::new(manager).arg("--config").arg(fixture.path("vip.yml")).output().unwrap();
    let output = output_of(&output);
    for setting in ["trigger-key : /service/demo/leader", "trigger-value : pg1", "dcs-type : etcd", "loopback device"] {
        assert!(output.contains(setting), "{setting}: {output}");
    }
}
