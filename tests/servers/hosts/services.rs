//! `init` and `join` as root on hosts like new Debian machines: with the package's files, and with the server that
//! Debian's package of PostgreSQL creates. A script stands in for systemd, and runs the command lines of the units.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::hosts::lab::{self, Lab, name, text};
use crate::support::network::{address, namespace};

/// Gives a host its own `/etc`, `/run` and `/var`, and keeps them until its input ends.
const INSTALL: &str = r#"
hostname "$NAME"
for directory in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 none $directory; done
cp -a /etc /run/etc
rm -rf /run/etc/postgresql /run/etc/pgherd
mount --bind /run/etc /etc
install -d -o postgres -g postgres /run/postgresql /var/lib/postgresql /etc/postgresql
install -D "$REPOSITORY/deploy/main.yml" /etc/pgherd/main.yml
version=$(ls /usr/lib/postgresql | sort -n | tail -1)
pg_createcluster --start "$version" main -- --no-sync >/dev/null
mkdir -p /run/bin /run/systemd/system
cat >/run/bin/systemctl <<'END'
#!/bin/sh -e
[ "$1" != daemon-reload ] || exit 0
[ "$1 $2" = "enable --now" ]
shift 2
for unit; do
    instance=${unit#*@}
    line=$(sed -n 's|^ExecStart=/usr/bin/||p' "$REPOSITORY/deploy/systemd/$(echo "$unit" | sed 's/@.*/@.service/')")
    [ ! -e "/var/log/$unit" ] || continue
    HOME=/var/lib/postgresql setsid -f setpriv --reuid postgres --regid postgres --init-groups \
        $(echo "$line" | sed "s/%i/${instance%.service}/") >"/var/log/$unit" 2>&1 </dev/null
done
END
chmod 755 /run/bin/systemctl
echo installed
read -r _
"#;

/// A host with its own files. Its processes end when this is dropped.
struct Machine {
    holder: Child,
    path: String,
}

impl Machine {
    fn new(lab: &Lab, host: usize) -> Self {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", namespace(host))).args(["unshare", "--mount", "--uts", "sh", "-ec", INSTALL]);
        command.env("NAME", name(host)).env("REPOSITORY", env!("CARGO_MANIFEST_DIR")).env("LC_ALL", "C.UTF-8");
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let said = BufReader::new(holder.stdout.take().unwrap()).lines().next();
        assert_eq!(said.map(Result::unwrap).as_deref(), Some("installed"));
        Self { holder, path: format!("/run/bin:{}:/usr/sbin:/usr/bin:/sbin:/bin", lab.programs.display()) }
    }

    /// Runs a shell command as root.
    fn run(&self, line: &str) -> Output {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.holder.id())).args(["--mount", "--net", "--uts", "sh", "-ec", line]);
        command.env_clear().env("PATH", &self.path).env("REPOSITORY", env!("CARGO_MANIFEST_DIR"));
        command.env("HOME", "/run").stdin(Stdio::null()).output().unwrap()
    }

    fn succeeds(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}\n{}", text(&output), text(&self.run("tail -n 30 /var/log/pg*")));
        String::from_utf8(output.stdout).unwrap()
    }

    /// The message of a command that needs other options.
    fn refusal(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.status.code(), Some(2), "{line}: {}", text(&output));
        text(&output)
    }

    /// Runs statements as the user `postgres` at the socket, as an administrator of Debian's server does.
    fn sql(&self, statements: &str) -> String {
        self.succeeds(&format!("echo \"{statements}\" | su postgres -c 'psql -XAtq -v ON_ERROR_STOP=1 -p 5432'"))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let mounts = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
        let own = mounts(&self.holder.id().to_string());
        for name in fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
            if let (Ok(pid), true) = (name.parse(), own.is_some() && mounts(&name) == own) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let _ = self.holder.wait();
    }
}

#[test]
fn debians_server_with_data_is_taken_over_and_an_empty_one_gives_way() {
    lab::run(|lab| {
        let (first, second) = (Machine::new(lab, 0), Machine::new(lab, 1));
        first.succeeds("echo 'work_mem = 9MB' >$(echo /etc/postgresql/*/main)/conf.d/own.conf");
        first.sql(
            "CREATE ROLE app LOGIN PASSWORD 'secret'; CREATE TABLE kept AS SELECT 7 AS id; GRANT ALL ON kept TO app;
             ALTER SYSTEM SET max_connections = 150; ALTER SYSTEM SET ssl = off;
             SELECT pg_create_physical_replication_slot('feed');",
        );
        let init = format!("pgherd init demo --address {}", address(0));
        assert!(first.refusal(&init).contains("and contains data; choose another port with --port"));
        let init = format!("{init} --data-dir /var/lib/postgresql/*/main");
        assert!(first.refusal(&init).contains("add --yes"));
        first.succeeds(&format!("{init} --dry-run; [ $(ls /etc/pgherd) = main.yml ]; pg_lsclusters | grep online"));
        let said = first.succeeds(&format!("{init} --yes"));
        assert!(said.contains("host1 leads cluster demo"), "{said}");
        assert!(first.refusal("pgherd init demo --port 5555").contains("edit /etc/pgherd/demo.yml"));

        let line = said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
        assert!(said.lines().all(|line| line.len() <= 80 || line.starts_with("PGHERD_TOKEN=")), "{said}");
        let joined = second.succeeds(line);
        println!("{said}\n{joined}");
        assert!(joined.contains("Stopped and disabled Debian's empty server"), "{joined}");
        assert_eq!(second.succeeds("cat /etc/postgresql/*/main/start.conf"), "manual\n");
        assert_eq!(first.succeeds("cat /etc/postgresql/*/main/start.conf"), "disabled\n");
        assert_eq!(first.sql("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'feed'"), "1\n");
        second.succeeds("pgherdctl wait --for healthy; pgherdctl switchover --candidate host2 --yes");
        let facts = "SELECT id, current_setting('work_mem'), current_setting('max_connections') FROM kept";
        assert_eq!(second.sql(facts), "7|9MB|150\n");
        let app =
            |host: &str| format!("PGPASSWORD=secret psql -XAtq -h {host} -p 5432 -U app postgres -c 'TABLE kept'");
        assert_eq!(second.succeeds(&app("127.0.0.1")), "7\n");
        assert!(text(&first.run(&app(&address(1)))).contains("no pg_hba.conf entry"), "the rules let in no more");
    });
}
