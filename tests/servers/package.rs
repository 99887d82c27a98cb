//! `make package`: the same sources give the same package. A member runs from it with its configuration and units, also
//! during an upgrade, and a purge leaves the data.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::prerequisites::{found_or_skip, free_port, postgres_programs, program};
use crate::support::wait::Wait;
use boon::{Compiler, Schemas};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::prerequisites;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// Longest duration of a step.
const LIMIT: Duration = Duration::from_secs(60);

/// What an agent logs when it holds the leader key.
const LEADS: &str = "the leader with the lock";

/// Runs a command, which must succeed. Returns what it has printed.
fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

/// Creates a directory with two small programs in place of ours.
fn small_programs(directory: &Path) {
    fs::create_dir(directory).unwrap();
    for name in ["pgherd", "pgherdctl"] {
        fs::copy("/bin/true", directory.join(name)).unwrap();
    }
}

/// `make package` with built programs.
fn make(programs: &Path, output: &Path) -> Command {
    let mut make = Command::new("make");
    make.args(["-C", REPOSITORY, "package"]);
    make.arg(format!("PROGRAMS={}", programs.display())).arg(format!("OUTPUT={}", output.display()));
    // This test may run as a part of `make test`, whose variables are not for this call.
    for variable in ["MAKEFLAGS", "MFLAGS", "MAKELEVEL"] {
        make.env_remove(variable);
    }
    make
}

/// Runs `make package`. Returns the paths of the package and of the archive.
fn make_package(programs: &Path, output: &Path, compression: &str) -> (PathBuf, PathBuf) {
    run(make(programs, output).arg(format!("COMPRESSION={compression}")));
    let files: Vec<PathBuf> = fs::read_dir(output).unwrap().map(|entry| entry.unwrap().path()).collect();
    let find = |part: &str| files.iter().find(|file| file.to_string_lossy().contains(part)).unwrap().clone();
    (find(".deb"), find(".tar"))
}

/// Validates a bill of materials against the schema of CycloneDX, which a Python package contains.
fn validate(materials: &Value) {
    let python = Path::new(REPOSITORY).join("target/venv/bin/python3");
    let python = python.is_file().then_some(python);
    let Some(python) = found_or_skip(python, "CycloneDX in target/venv", "nothing; run .ci/setup test") else { return };
    let directory = run(Command::new(python).args(["-c", "import cyclonedx.schema as s; print(s.__path__[0])"]));
    let (mut schemas, mut compiler) = (Schemas::new(), Compiler::new());
    // The address by which the schemas refer to each other.
    let url = |name: &str| format!("http://cyclonedx.org/schema/{name}.SNAPSHOT.schema.json");
    for name in ["bom-1.5", "spdx", "jsf-0.82"] {
        let file = format!("{}/_res/{name}.SNAPSHOT.schema.json", directory.trim());
        let schema: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        compiler.add_resource(&url(name), schema).unwrap();
    }
    let schema = compiler.compile(&url("bom-1.5"), &mut schemas).unwrap();
    schemas.validate(materials, schema).unwrap_or_else(|error| panic!("{error:#}"));
}

/// The newest version of glibc among the symbols that a program uses.
fn newest_glibc(program: &str) -> String {
    let version = |text: &str| -> Option<Vec<u32>> {
        let end = text.find(|c: char| c != '.' && !c.is_ascii_digit())?;
        text[..end].split('.').map(|part| part.parse().ok()).collect()
    };
    let symbols = run(Command::new("objdump").args(["-T", program]));
    let newest = symbols.split("GLIBC_").skip(1).filter_map(version).max().unwrap();
    newest.iter().map(ToString::to_string).collect::<Vec<_>>().join(".")
}

/// Whether dpkg can install into a directory.
fn can_install() -> bool {
    geteuid().is_root() || program("fakeroot", "fakeroot").is_some()
}

/// A root directory for dpkg, with the users of this host. Dropping this kills the processes that run in it.
struct Root(TempDir);

impl Root {
    fn new() -> Self {
        // PostgreSQL's user must reach it, and the path of a Unix socket may not be long.
        let root = Self(tempfile::Builder::new().prefix("pgherd-package-").tempdir_in("/tmp").unwrap());
        fs::set_permissions(root.0.path(), fs::Permissions::from_mode(0o755)).unwrap();
        for directory in ["etc", "var/lib/dpkg/info", "var/lib/dpkg/updates"] {
            fs::create_dir_all(root.path(directory)).unwrap();
        }
        File::create(root.path("var/lib/dpkg/status")).unwrap();
        for file in ["/etc/passwd", "/etc/group"] {
            fs::copy(file, root.path(file)).unwrap();
        }
        root
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    /// Runs dpkg. Only root may change the owners of files; fakeroot pretends to.
    fn dpkg(&self, action: &str, package: impl AsRef<OsStr>) -> String {
        let mut command = Command::new(if geteuid().is_root() { "env" } else { "fakeroot" });
        command.arg("dpkg").arg(format!("--root={}", self.0.path().display()));
        command.arg(format!("--log={}", self.path("dpkg.log").display()));
        // The scripts run outside of the root, which does not contain a system.
        command.args(["--force-script-chrootless", "--force-depends", "--force-confold", "--force-unsafe-io"]);
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("LC_ALL", "C");
        run(command.arg(action).arg(package))
    }

    /// Starts the program of an installed unit as PostgreSQL's user, with the paths of this root. `values` replace
    /// systemd's specifiers and variables.
    fn start(&self, unit: &str, values: &[(&str, &str)]) -> Child {
        let text = fs::read_to_string(self.path("usr/lib/systemd/system").join(unit)).unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
        let line = values.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
        let in_root =
            |word: &str| if word.starts_with('/') { self.path(word).into_os_string() } else { OsString::from(word) };
        let mut command = Command::new("env");
        if geteuid().is_root() {
            command.args(["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--"]);
        }
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        command.args(line.split(' ').map(in_root)).current_dir(self.0.path());
        command.env("HOME", self.path("var/lib/postgresql"));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    /// Waits until a condition is true. `what` names it in the panic message.
    fn until(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let mut wait = Wait::at_most(LIMIT);
        while !is_so() {
            let log = || fs::read_to_string(self.path("log")).unwrap_or_default();
            assert!(wait.pause_thread(), "not within {LIMIT:?}: {what}\n{}", log());
        }
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
            let is_inside = |link: &&str| {
                fs::read_link(entry.path().join(link)).is_ok_and(|target| target.starts_with(self.0.path()))
            };
            if ["cwd", "exe"].iter().any(is_inside) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}

#[test]
fn the_same_sources_give_the_same_package_and_archive() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    small_programs(&path("programs"));
    let (package, archive) = make_package(&path("programs"), &path("first"), "xz");
    // The times of files in a package have whole seconds.
    let second = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let built = second();
    while second() == built {
        sleep(Duration::from_millis(10));
    }
    small_programs(&path("copies"));
    make_package(&path("copies"), &path("second"), "xz");
    run(Command::new("diff").arg("-r").arg(path("first")).arg(path("second")));
    run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(path("second")));

    // The archive installs the same files as the package.
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(dir.path()));
    let name = archive.file_name().unwrap().to_string_lossy().replace(".tar.xz", "");
    let mut install = Command::new(path(&name).join("deploy/install"));
    install.env("DESTDIR", path("installed")).env("PREFIX", "/usr").env_remove("PROGRAMS");
    run(install.env("ZSH_FUNCTIONS", "/usr/share/zsh/vendor-completions"));
    run(Command::new("dpkg-deb").arg("--extract").arg(&package).arg(path("unpacked")));
    run(Command::new("diff").arg("-r").arg(path("installed")).arg(path("unpacked")));

    // So does the RPM, apart from the directory of zsh.
    let unpack = "mkdir rpm; rpm2archive - <first/pgherd-*.rpm | tar -xzC rpm; diff -r -x zsh unpacked rpm";
    run(Command::new("bash").args(["-ec", unpack]).current_dir(dir.path()));
}

#[test]
fn the_bill_of_materials_lists_the_linked_crates() {
    let dir = tempfile::tempdir().unwrap();
    small_programs(&dir.path().join("programs"));
    let (_, archive) = make_package(&dir.path().join("programs"), &dir.path().join("output"), "none");
    let materials = fs::read_to_string(archive.with_extension("cdx.json")).unwrap();
    let materials: Value = serde_json::from_str(&materials).unwrap();
    validate(&materials);
    let components = materials["components"].as_array().unwrap();
    let lists = |name: &str| components.iter().any(|component| component["name"] == name);
    assert!(lists("rustls") && lists("ring"), "{materials}");
    // These two only test the programs, or generate code for them.
    assert!(!lists("proptest") && !lists("serde_derive"), "{materials}");
}

#[test]
fn the_archive_names_the_oldest_glibc_and_a_package_for_an_older_one_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (programs, output) = (dir.path().join("programs"), dir.path().join("output"));
    small_programs(&programs);
    let refused = make(&programs, &output).arg("GLIBC=2.2").output().unwrap();
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    let needed = newest_glibc("/bin/true");
    assert!(!refused.status.success() && message.contains(&format!("need glibc {needed}, not 2.2:")), "{message}");
    let (_, archive) = make_package(&programs, &output, "none");
    assert!(archive.to_string_lossy().ends_with(&format!("-glibc{needed}.tar")), "{archive:?}");
}

#[test]
fn patronis_own_patronictl_keeps_its_name() {
    if !can_install() {
        return;
    }
    let root = Root::new();
    small_programs(&root.path("programs"));
    let (package, _) = make_package(&root.path("programs"), &root.path("packages"), "none");
    let patronictl = root.path("usr/bin/patronictl");
    fs::create_dir_all(root.path("usr/bin")).unwrap();
    fs::write(&patronictl, "Patroni's").unwrap();
    let messages = root.dpkg("--install", package);
    assert!(messages.contains("Patroni is installed, too, and keeps the name patronictl"), "{messages}");
    root.dpkg("--purge", "pgherd");
    assert_eq!(fs::read_to_string(patronictl).unwrap(), "Patroni's");
}

#[test]
fn the_workflows_of_github_are_valid() {
    let program = prerequisites::cache().join("actionlint/1.7/bin/actionlint");
    let Some(program) = found_or_skip(program.is_file().then_some(program), "actionlint", "actionlint") else { return };
    let workflows = fs::read_dir(Path::new(REPOSITORY).join(".github/workflows")).unwrap();
    let files: Vec<PathBuf> = workflows.map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 3);
    run(Command::new(program).args(files));
}

#[test]
fn systemd_accepts_the_units() {
    let Some(analyze) = program("systemd-analyze", "systemd") else { return };
    let dir = tempfile::tempdir().unwrap();
    let units = Path::new(REPOSITORY).join("deploy/systemd");
    let names = ["pgherd@.service", "pgherd-dcs.service", "pgherd-etcd.service", "pgherd-up.service"];
    for name in names {
        // The program is not installed here.
        let text = fs::read_to_string(units.join(name)).unwrap().replace("/usr/bin/pgherd", "/bin/true");
        fs::write(dir.path().join(name), text).unwrap();
    }
    let limits = dir.path().join("pgherd@.service.d");
    fs::create_dir(&limits).unwrap();
    fs::copy(units.join("strict.conf"), limits.join("strict.conf")).unwrap();
    // The colon at the end adds systemd's own directories.
    let search = format!("{}:", dir.path().display());
    let files = names.map(|name| dir.path().join(name));
    assert_eq!(run(Command::new(analyze).arg("verify").args(files).env("SYSTEMD_UNIT_PATH", search)), "");
}

/// Every user of the host can connect to the store.
#[test]
fn the_store_can_read_no_other_secret() {
    let unit = fs::read_to_string(Path::new(REPOSITORY).join("deploy/systemd/pgherd-dcs.service")).unwrap();
    assert!(!unit.contains("SupplementaryGroups"), "{unit}");
    assert_eq!(unit.matches("/etc/pgherd/secrets/").count(), 1, "{unit}");
    assert!(unit.lines().any(|line| line == "LoadCredential=dcs-login:/etc/pgherd/secrets/dcs-login"), "{unit}");
}

/// `OOMPolicy=stop` is the default.
#[test]
fn systemd_stops_no_agent_when_a_backend_runs_out_of_memory() {
    let unit = fs::read_to_string(Path::new(REPOSITORY).join("deploy/systemd/pgherd@.service")).unwrap();
    assert!(unit.lines().any(|line| line == "OOMPolicy=continue"), "{unit}");
}

/// An agent has the unit pgherd@NAME, or pgherd if `pgherdctl generate systemd` has written it.
#[test]
fn an_upgrade_names_all_agents_and_a_removal_stops_them() {
    // In place of systemd's program: prints the units that match its arguments.
    let systemctl = r#"systemctl() {
        for pattern in "$@"; do
            for unit in pgherd.service pgherd@main.service pgherd-dcs.service pgherd-etcd.service; do
                case $unit in $pattern) echo "$unit" ;; esac
            done
        done
    }"#;
    let run_part = |script: &str| {
        let text = fs::read_to_string(Path::new(REPOSITORY).join("deploy/debian").join(script)).unwrap();
        let (_, part) = text.split_once("[ -d /run/systemd/system ]; then").unwrap();
        run(Command::new("sh").arg("-ec").arg(format!("{systemctl}\nif true; then{part}")))
    };
    assert_eq!(run_part("prerm"), "pgherd.service\npgherd@main.service\npgherd-dcs.service\npgherd-etcd.service\n");
    let messages = run_part("postinst");
    for unit in ["pgherd.service", "pgherd@main.service", "pgherd-dcs.service", "pgherd-etcd.service"] {
        assert!(messages.contains(&format!("systemctl restart {unit}\n")), "{messages}");
    }
}

/// Otherwise an automatic upgrade of a library would restart all members at the same time.
#[test]
fn needrestart_does_not_restart_agents() {
    // needrestart evaluates its configuration in this way, and searches for the first expression that matches.
    let script = r#"our %nrconf; my $text = do { local (@ARGV, $/) = shift; <> }; eval $text; die $@ if $@;
        my $rules = $nrconf{override_rc}; print map { "pgherd\@main.service" =~ /$_/ ? $rules->{$_} : "-" } keys %$rules"#;
    let file = Path::new(REPOSITORY).join("deploy/systemd/needrestart.conf");
    assert_eq!(run(Command::new("perl").args(["-e", script]).arg(file)), "0");
}

#[test]
fn a_member_runs_from_the_package_and_a_purge_leaves_its_data() {
    if postgres_programs().is_none() || !can_install() {
        return;
    }
    let root = Root::new();
    let programs = root.path("programs");
    fs::create_dir(&programs).unwrap();
    for (name, program) in [("pgherd", env!("CARGO_BIN_EXE_pgherd")), ("pgherdctl", env!("CARGO_BIN_EXE_pgherdctl"))] {
        // Debug information would be the largest part of the package.
        run(Command::new("strip").arg("-o").arg(programs.join(name)).arg(program));
    }
    let (package, _) = make_package(&programs, &root.path("packages"), "none");
    root.dpkg("--install", std::env::var_os("PGHERD_TEST_OLD_PACKAGE").unwrap_or_else(|| package.clone().into()));
    let pgherd = root.path("usr/bin/pgherd");
    assert_eq!(run(Command::new(&pgherd).arg("--version")), format!("pgherd {}\n", env!("CARGO_PKG_VERSION")));
    assert_eq!(fs::read_link(root.path("etc/alternatives/patronictl")).unwrap(), Path::new("/usr/bin/pgherdctl"));

    let (config, store) = configure(&root);
    let listen = format!("--listen {store}");
    let values =
        [("%S", "/var/lib/postgresql"), ("${CREDENTIALS_DIRECTORY}", "/etc/pgherd/secrets"), ("$OPTIONS", &listen)];
    let mut store_server = root.start("pgherd-dcs.service", &values);
    root.until("the store listens", || TcpStream::connect(&store).is_ok());
    assert_eq!(run(Command::new(&pgherd).arg("--validate-config").arg(&config)), "");
    let mut agent = root.start("pgherd@.service", &[("%i", "main")]);
    let leads = || {
        let mut command = Command::new(root.path("usr/bin/pgherdctl"));
        command.arg("-c").arg(&config).args(["wait", "--for", "leader", "--timeout", "10s"]);
        command.env("XDG_CACHE_HOME", root.path("cache")).output().unwrap().status.success()
    };
    root.until("the member leads", leads);
    assert!(can_use_store(&root, &fs::read_to_string(&config).unwrap()));
    assert!(!can_use_store(&root, &without_login(&fs::read_to_string(&config).unwrap())));

    // To install the same version again is an upgrade for dpkg and the scripts. It changes no file of the operator. An
    // earlier version may not have created the login of the store.
    let secrets = root.path("etc/pgherd/secrets");
    let names = ["../main.yml", "superuser", "restapi", "dcs", "dcs-login"];
    let files = || names.map(|name| fs::read_to_string(secrets.join(name)).unwrap());
    let before = files();
    fs::remove_file(secrets.join("dcs-login")).unwrap();
    root.dpkg("--install", &package);
    root.until("the member leads after the upgrade", leads);
    assert!(files() == before && agent.try_wait().unwrap().is_none());

    // The new programs take over the running server and the data of the store.
    let postmaster = || fs::read_to_string(root.path("var/lib/postgresql/main/postmaster.pid")).unwrap();
    let (running, cycles) = (postmaster(), || fs::read_to_string(root.path("log")).unwrap().matches(LEADS).count());
    for process in [&mut agent, &mut store_server] {
        process.kill().unwrap();
        process.wait().unwrap();
    }
    let earlier = cycles();
    store_server = root.start("pgherd-dcs.service", &values);
    agent = root.start("pgherd@.service", &[("%i", "main")]);
    root.until("the new agent leads", || cycles() > earlier && leads());
    assert!(files() == before && postmaster() == running);

    kill(Pid::from_raw(agent.id().cast_signed()), Signal::SIGTERM).unwrap();
    root.until("the agent ends", || agent.try_wait().unwrap().is_some());
    store_server.kill().unwrap();
    store_server.wait().unwrap();
    fs::write(root.path("etc/pgherd/backup.key"), "").unwrap();
    root.dpkg("--remove", "pgherd");
    assert!(config.exists() && !pgherd.exists() && fs::read_link(root.path("usr/bin/patronictl")).is_err());
    root.dpkg("--purge", "pgherd");
    assert!(!config.exists() && !secrets.exists());
    for kept in ["etc/pgherd/backup.key", "var/lib/postgresql/main/PG_VERSION", "var/lib/postgresql/pgherd-dcs"] {
        assert!(root.path(kept).exists(), "{kept}");
    }
}

/// Installs the last commit with cargo, makes a package of these programs, and runs the demo with both.
#[test]
#[ignore = "release: builds the last commit from nothing"]
fn the_demo_runs_after_cargo_install_and_from_the_package() {
    let root = Root::new();
    // The clone and the build are deleted before the programs run. Only the downloaded crates are shared.
    let build = tempfile::tempdir().unwrap();
    let home =
        std::env::var_os("CARGO_HOME").map_or_else(|| std::env::home_dir().unwrap().join(".cargo"), PathBuf::from);
    for shared in ["registry", "config.toml"].into_iter().filter(|name| home.join(name).exists()) {
        std::os::unix::fs::symlink(home.join(shared), build.path().join(shared)).unwrap();
    }
    // Through rustup, if there is one. Otherwise a dependency's `rust-toolchain.toml` would choose the compiler.
    let mut install = Command::new("cargo");
    install
        .args(["install", "--debug", "--locked", "--git", &format!("file://{REPOSITORY}"), "--root"])
        .arg(root.path("cargo"));
    run(install.env("CARGO_HOME", build.path()).env("CARGO_TARGET_DIR", build.path().join("target")));
    drop(build);

    let (package, _) = make_package(&root.path("cargo/bin"), &root.path("packages"), "none");
    root.dpkg("--install", &package);
    for (program, directory) in [("cargo/bin/pgherd", "first"), ("usr/bin/pgherd", "second")] {
        let mut demo = Command::new(root.path(program));
        println!("{}", run(demo.args(["demo", "--script", "--dir"]).arg(root.path(directory)).current_dir("/")));
    }
}

/// Whether pgherdctl can use the store with this configuration.
fn can_use_store(root: &Root, config: &str) -> bool {
    // The paths of secrets are relative to the file.
    let path = root.path("etc/pgherd/check.yml");
    fs::write(&path, config).unwrap();
    let output = Command::new(root.path("usr/bin/pgherdctl")).arg("-c").arg(&path).args(["dcs", "check"]).output();
    fs::remove_file(path).unwrap();
    output.unwrap().status.success()
}

/// The configuration of another user of the host, who cannot read the password of the store.
fn without_login(config: &str) -> String {
    let lines =
        config.lines().filter(|line| !["username: pgherd", "password_file: secrets/dcs"].contains(&line.trim()));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Edits the installed configuration as an operator does: free ports, an address that is not only for this host, and
/// the paths of the root. Returns its path and the address of the store.
fn configure(root: &Root) -> (PathBuf, String) {
    let config = root.path("etc/pgherd/main.yml");
    let mut text = fs::read_to_string(&config).unwrap();
    let store = format!("127.0.0.2:{}", free_port());
    text = text.replace("127.0.0.1:2379", &store);
    for port in [5432, 8008] {
        text = text.replace(&format!("127.0.0.1:{port}"), &format!("127.0.0.2:{}", free_port()));
    }
    text = text.replace("data_dir: ", &format!("data_dir: {}", root.0.path().display()));
    // `parameters` is the last section.
    text += &format!("    unix_socket_directories: {}\n", root.path("run/postgresql").display());
    fs::write(&config, text).unwrap();
    (config, store)
}
