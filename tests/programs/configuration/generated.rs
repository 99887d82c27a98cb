//! Generated configurations: `--generate-sample-config` and `--generate-config` print the same as Patroni's.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use pgherd::config::yaml;
use serde_json::Value;

use crate::configuration::fixture::{self, ConfigFixture};

fn variables() -> BTreeMap<String, String> {
    let pairs = [
        ("PATRONI_SCOPE", "demo"),
        ("PATRONI_ETCD3_HOST", "127.0.0.1:2379"),
        ("PATRONI_REPLICATION_USERNAME", "rep"),
        ("PATRONI_SUPERUSER_PASSWORD", "secret"),
        ("PATRONI_REWIND_USERNAME", "rew"),
    ];
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// The document that Patroni generates with the same arguments. `None`: Patroni is not installed.
fn patroni(fixture: &ConfigFixture, args: &[&str], environment: &BTreeMap<String, String>) -> Option<Value> {
    let mut command = Command::new(fixture::venv("patroni")?);
    command.args(args).env_clear().envs(environment);
    let path = format!("{}:/usr/bin:/bin", fixture.bin.display());
    let output = command.env("PATH", path).env("LC_ALL", "C.UTF-8").output().unwrap();
    assert!(output.status.success(), "{}", fixture::stderr(&output));
    let mut document = yaml::read(&fixture::stdout(&output)).unwrap();
    // What our file has in addition: credentials for the REST API, and safe settings for a new cluster.
    document["restapi"]["authentication"] = serde_json::json!({"username": "operator", "password": "#FIXME"});
    for (name, value) in [("ttl", 10), ("loop_wait", 2), ("retry_timeout", 4)] {
        document["bootstrap"]["dcs"][name] = value.into();
    }
    document["bootstrap"]["dcs"]["failsafe_mode"] = true.into();
    if args == ["--generate-sample-config"] {
        document["bootstrap"]["dcs"]["synchronous_mode"] = "quorum".into();
        document["bootstrap"]["initdb"] = serde_json::json!(["data-checksums", {"encoding": "UTF8"}]);
    }
    // The name of this host may have an address that only this host reaches. Then our file contains another one.
    let mut addresses = vec![("restapi", "connect_address"), ("restapi", "listen"), ("postgresql", "connect_address")];
    // A running server has a setting for this one.
    addresses.extend((args == ["--generate-sample-config"]).then_some(("postgresql", "listen")));
    for (section, name) in addresses {
        let address = document[section][name].as_str().unwrap().to_owned();
        if let Some(own) = outgoing_address().filter(|_| address.starts_with("127.")) {
            document[section][name] = format!("{own}:{}", address.rsplit(':').next().unwrap()).into();
        }
    }
    Some(document)
}

/// The address from which this host sends to others. `None`: it has no network.
fn outgoing_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // This sends nothing.
    socket.connect("198.51.100.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[test]
fn the_sample_configuration_equals_patronis() {
    let Some(fixture) = ConfigFixture::new() else { return };
    for environment in [BTreeMap::new(), variables()] {
        let Some(theirs) = patroni(&fixture, &["--generate-sample-config"], &environment) else { return };
        let output = fixture.pgherd(&["--generate-sample-config"], &environment);
        assert!(output.status.success(), "{}", fixture::stderr(&output));
        let text = fixture::stdout(&output);
        assert_eq!(yaml::read(&text).unwrap(), theirs);
        assert!(!text.ends_with('\n'));

        let path = fixture.path("new/dir/sample.yml");
        let output = fixture.pgherd(&["--generate-sample-config", path.to_str().unwrap()], &environment);
        assert!(output.status.success() && output.stdout.is_empty(), "{}", fixture::stderr(&output));
        assert_eq!(std::fs::read_to_string(path).unwrap(), text);
    }
}

#[test]
fn without_postgresql_no_sample_is_generated() {
    let Some(fixture) = ConfigFixture::new() else { return };
    let environment = BTreeMap::from([("PATRONI_POSTGRESQL_BIN_DIR".to_owned(), "/no/such".to_owned())]);
    let output = fixture.pgherd(&["--generate-sample-config"], &environment);
    let message = fixture::stderr(&output);
    assert_eq!(output.status.code(), Some(1));
    assert!(message.contains("Failed to get postgres version") && message.contains("/no/such"), "{message}");
}

#[test]
fn the_terminal_has_its_echo_after_ctrl_c_at_the_password() {
    // With a trap, the shell goes on after Ctrl-C.
    let line = format!("trap : INT; stty echo; {} --generate-config; stty -a", env!("CARGO_BIN_EXE_pgherd"));
    let mut command = Command::new("timeout");
    command.args(["60", "script", "-qec", &line, "/dev/null"]).env_clear().env("PATH", "/usr/bin:/bin");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut output) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
    let (mut question, mut rest) = (Vec::new(), String::new());
    output.read_until(b':', &mut question).unwrap();
    input.write_all(b"\x03").unwrap();
    output.read_to_string(&mut rest).unwrap();
    child.wait().unwrap();
    assert_eq!(String::from_utf8_lossy(&question), "Please enter the user password:");
    assert!(rest.contains("pgherd: interrupted") && rest.contains(" iexten echo "), "{rest}");
}

#[test]
fn spilos_variables_become_a_valid_configuration() {
    let Some(fixture) = ConfigFixture::new() else { return };
    let output = fixture.pgherd(&["--spilo-config"], &BTreeMap::new());
    assert!(!output.status.success() && fixture::stderr(&output).contains("SCOPE is not set"));

    let variables = "SCOPE=demo POD_IP=10.0.0.7 PGPASSWORD_SUPERUSER=one PGPASSWORD_STANDBY=two ETCD3_HOSTS=@ETCD@";
    let variables = fixture.fill(variables);
    let variables = variables.split(' ').filter_map(|variable| variable.split_once('='));
    let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let output = fixture.pgherd(&["--spilo-config"], &environment);
    assert!(output.status.success(), "{}", fixture::stderr(&output));
    let file = fixture.write("spilo.yml", &fixture::stdout(&output));
    let output = fixture.pgherd(&["--validate-config", "-i", file.to_str().unwrap()], &BTreeMap::new());
    assert!(output.status.success(), "{}", fixture::stderr(&output));
}

/// A running PostgreSQL server. Dropping this stops it. PostgreSQL does not run as root, so it runs as `postgres` if
/// the tests run as root.
struct PostgresServer<'a> {
    fixture: &'a ConfigFixture,
    port: u16,
}

impl<'a> PostgresServer<'a> {
    fn start(fixture: &'a ConfigFixture) -> Self {
        let server = Self { fixture, port: crate::support::prerequisites::free_port() };
        std::fs::set_permissions(fixture.dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        std::fs::write(fixture.path("password"), "secret").unwrap();
        std::fs::set_permissions(fixture.path("password"), std::fs::Permissions::from_mode(0o644)).unwrap();
        let password = fixture.path("password").display().to_string();
        let login = ["-U", "boss", "--pwfile", &password, "-A", "scram-sha-256"];
        // Without a locale in the environment, the encoding would be SQL_ASCII, in which Patroni finds no settings.
        server.run("initdb", &[login, ["-D", &server.data(), "-N", "-E", "UTF8", "--locale=C"]].concat());
        let more = format!(
            "cluster_name = found\nport = {}\nunix_socket_directories = '{}'\nwork_mem = 5MB\narchive_mode = on\n\
             archive_command = 'true'\nmax_connections = 33\nfsync = off\nlisten_addresses = '127.0.0.1'\n",
            server.port,
            fixture.dir.path().display()
        );
        server.run("sh", &["-c", &format!("cat >> {}/postgresql.conf <<'END'\n{more}END", server.data())]);
        server.run("sh", &["-c", &format!("echo 'm root boss' >> {}/pg_ident.conf", server.data())]);
        server.run("pg_ctl", &["start", "-w", "-D", &server.data(), "-l", &format!("{}.log", server.data())]);
        server
    }

    fn data(&self) -> String {
        self.fixture.path("server").display().to_string()
    }

    fn run(&self, program: &str, args: &[&str]) {
        let own = self.fixture.bin.join(program);
        let program = if own.exists() { own } else { program.into() };
        let mut command = Command::new("setpriv");
        command.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups", "--"]).arg(&program);
        if !nix::unistd::geteuid().is_root() {
            command = Command::new(&program);
        }
        let output = command.args(args).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", fixture::stderr(&output));
    }
}

impl Drop for PostgresServer<'_> {
    fn drop(&mut self) {
        self.run("pg_ctl", &["stop", "-w", "-m", "immediate", "-D", &self.data()]);
    }
}

#[test]
fn the_configuration_of_a_running_server_equals_patronis() {
    let Some(fixture) = ConfigFixture::new() else { return };
    let server = PostgresServer::start(&fixture);
    let dsn = format!("host=127.0.0.1 port={} user=boss password=secret dbname=postgres", server.port);
    let args = ["--generate-config", "--dsn", &dsn];
    let Some(theirs) = patroni(&fixture, &args, &BTreeMap::new()) else { return };
    let output = fixture.pgherd(&args, &BTreeMap::new());
    assert!(output.status.success(), "{}", fixture::stderr(&output));
    let ours = yaml::read(&fixture::stdout(&output)).unwrap();
    assert_eq!(ours, theirs);
    assert_eq!(
        (&ours["scope"], &ours["postgresql"]["pg_ident"]),
        (&Value::from("found"), &serde_json::json!(["m root boss"]))
    );

    // The same with libpq's environment variables. Then the errors.
    let variables = [("PGHOST", "127.0.0.1"), ("PGUSER", "boss"), ("PGPASSWORD", "secret"), ("PGDATABASE", "postgres")];
    let mut environment: BTreeMap<String, String> =
        variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    environment.insert("PGPORT".to_owned(), server.port.to_string());
    let output = fixture.pgherd(&["--generate-config"], &environment);
    let from_variables = yaml::read(&fixture::stdout(&output)).unwrap();
    assert_eq!(from_variables["bootstrap"], ours["bootstrap"], "{}", fixture::stderr(&output));
    let superuser = serde_json::json!({"password": "secret", "username": "boss"});
    assert_eq!(from_variables["postgresql"]["authentication"]["superuser"], superuser);
    let dsn = |text: &str| fixture::stderr(&fixture.pgherd(&["--generate-config", "--dsn", text], &environment));
    assert!(dsn("nonsense").contains("Failed to parse DSN string"));
    let wrong = dsn("password=wrong");
    assert!(
        wrong.contains("Failed to establish PostgreSQL connection: ") && wrong.contains("authentication"),
        "{wrong}"
    );
    assert!(dsn("port=1").contains("Failed to establish PostgreSQL connection: "));
}
