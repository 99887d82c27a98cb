//! Hosts with a real systemd and the package. Each one is a container on a private copy of this machine's root.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use crate::hosts::lab::{Lab, name, text};
use crate::support::network::{self, Cut, namespace};
use crate::support::wait::Wait;

/// No step may take longer, also on a busy machine.
const LIMIT: Duration = Duration::from_secs(150);

/// Makes a disk as that of a new Debian machine with the packages of PostgreSQL and etcd. Instead of `ssh`, the file
/// `/mnt/shared/reboot-NAME` lets another host reboot this one.
const INSTALL: &str = r#"
mkdir -p "$DIR/disk" "$DIR/root"
mount -t tmpfs -o mode=755 none "$DIR/disk"
mkdir "$DIR/disk/upper" "$DIR/disk/work"
mount -t overlay -o "lowerdir=/,upperdir=$DIR/disk/upper,workdir=$DIR/disk/work" none "$DIR/root"
cd "$DIR/root"
rm -rf etc/systemd/system/* etc/rc?.d/S* etc/fstab etc/postgresql/* etc/pgherd var/lib/{postgresql/*,pgherd} root/.cache/pgherd*
echo "$NAME" >etc/hostname
printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$NAME" >etc/hosts
rm -f etc/machine-id; systemd-id128 new >etc/machine-id
printf '[Path]\nPathExists=/mnt/shared/reboot-%%H\n[Install]\nWantedBy=multi-user.target\n' >etc/systemd/system/asked.path
printf '[Service]\nExecStart=sh -c "rm /mnt/shared/reboot-%%H; systemctl reboot"\n' >etc/systemd/system/asked.service
SYSTEMCTL_SKIP_SYSV=1 systemctl --quiet --root=. enable asked.path postgresql.service
"#;

/// Runs a host until it is off. `systemd-nspawn` ends with 133 for a reboot, and needs an empty control group.
const POWER: &str = r#"
code=133
while [ $code = 133 ]; do
  (
    for hierarchy in $(findmnt -rn -t cgroup2 -o TARGET; findmnt -rn -t cgroup -O name=systemd -o TARGET); do
      mkdir -p "$hierarchy/$GROUP/$BASHPID"
      echo $BASHPID >"$hierarchy/$GROUP/$BASHPID/cgroup.procs"
    done
    echo $BASHPID >"$DIR/pid"
    exec env -i PATH="$PATH" SYSTEMD_NSPAWN_LOCK=0 SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 systemd-nspawn --boot --quiet \
      --register=no --keep-unit --directory="$DIR/root" --machine="$GROUP-$NAME" --hostname="$NAME" --console=read-only \
      --network-namespace-path="$NETWORK" --bind="$DIR/../shared:/mnt/shared" --resolv-conf=off --timezone=off \
      --bind="$DIR/../shared/backups:/mnt/backups" --link-journal=no
  )
  code=$?
done
"#;

/// The hosts. They lose their power when this is dropped.
pub struct Machines {
    dir: PathBuf,
    /// The name of the control group of all hosts.
    group: String,
    running: BTreeMap<usize, Child>,
}

impl Machines {
    /// Builds the package, and boots so many new hosts with it.
    pub fn new(lab: &Lab, count: usize) -> Self {
        let dir = lab.programs.with_file_name("machines");
        let group = format!("pgherd{}", dir.parent().unwrap().file_name().unwrap().display()).replace('.', "-");
        network::shell(&format!(
            "mkdir -p /run/systemd; mount -t tmpfs none /run/systemd; install -d -o postgres {0}/shared/backups
             PROGRAMS={1} OUTPUT={0}/shared COMPRESSION=none {2}/deploy/package",
            dir.display(),
            lab.programs.display(),
            env!("CARGO_MANIFEST_DIR")
        ));
        let mut machines = Self { dir, group, running: BTreeMap::new() };
        machines.install(&Vec::from_iter(0..count));
        machines
    }

    fn script(&self, host: usize, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", script]).env("DIR", self.dir.join(name(host))).env("NAME", name(host));
        command.env("GROUP", &self.group).env("NETWORK", namespace(host)).stdin(Stdio::null());
        command
    }

    /// Boots hosts with new disks, and installs the package.
    pub fn install(&mut self, hosts: &[usize]) {
        for host in hosts {
            let script = format!("umount -l $DIR/root $DIR/disk 2>/dev/null; set -e; {INSTALL}");
            let output = self.script(*host, &script).output().unwrap();
            assert!(output.status.success(), "no disk for {}: {}", name(*host), text(&output));
        }
        self.boot(hosts);
        let debians =
            "(umask 022; pg_createcluster --start $(ls /usr/lib/postgresql | sort -n | tail -1) main -- --no-sync)";
        hosts.iter().for_each(|host| drop(self.succeeds(*host, &format!("{debians}; dpkg -i /mnt/shared/*.deb"))));
    }

    /// Switches hosts on, and waits for the end of their boot.
    pub fn boot(&mut self, hosts: &[usize]) {
        for host in hosts {
            let console = File::create(self.dir.join(name(*host)).join("console")).unwrap();
            network::reconnect(*host);
            let power = self.script(*host, POWER).stdout(console.try_clone().unwrap()).stderr(console).spawn();
            assert!(self.running.insert(*host, power.unwrap()).is_none(), "{} runs", name(*host));
        }
        hosts.iter().for_each(|host| drop(self.until(*host, "systemctl is-active multi-user.target")));
    }

    /// The hosts lose their power: the others get no further packet from them.
    pub fn cut_power(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| network::cut(*host, Cut::Cable));
        for host in hosts {
            let mut power = self.running.remove(host).unwrap();
            while power.try_wait().unwrap().is_none() {
                self.script(*host, "pkill -KILL -P $(cat $DIR/pid)").output().unwrap();
            }
        }
    }

    /// Leaves so much free space on the disk of a host, in MB.
    pub fn leave_free(&self, host: usize, megabytes: u32) {
        let used = "$(df -m --output=used $DIR/disk | tail -1)";
        let output = self.script(host, &format!("mount -o remount,size=$(({used} + {megabytes}))M $DIR/disk")).output();
        assert!(output.unwrap().status.success(), "the disk of {} keeps its size", name(host));
    }

    /// Runs a line of bash as root on a host, with the umask of a hardened system.
    pub fn run(&self, host: usize, line: &str) -> Output {
        // At a shutdown, systemd suspends all processes for a moment, and nsenter as their parent would stay so.
        let enter = r#"exec timeout 300 nsenter --target "$(pgrep -P "$(cat "$DIR/pid")" -x systemd)" --all --no-fork \
            sh -c 'umask 077; env -i HOME=/root PATH=/usr/sbin:/usr/bin LANG=C.UTF-8 bash -ec "$0" 2>&1; exit $?' "$LINE""#;
        self.script(host, enter).env("LINE", line).output().unwrap()
    }

    /// What a line has printed, which must succeed.
    pub fn succeeds(&self, host: usize, line: &str) -> String {
        let output = self.run(host, line);
        assert!(output.status.success(), "{}: {line}\n{}{}", name(host), text(&output), self.logs());
        text(&output)
    }

    /// Repeats a line until it succeeds.
    pub fn until(&self, host: usize, line: &str) -> String {
        self.until_seen(host, line, |output| output.status.success())
    }

    /// Repeats a line until its output is the expected one.
    pub fn until_seen(&self, host: usize, line: &str, is_expected: impl Fn(&Output) -> bool) -> String {
        let mut wait = Wait::at_most(LIMIT).every(Duration::from_millis(500));
        loop {
            let output = self.run(host, line);
            if is_expected(&output) {
                return text(&output);
            }
            assert!(wait.pause_thread(), "{}: {line}\n{}{}", name(host), text(&output), self.logs());
        }
    }

    /// Lets a host join with the line that another one prints.
    pub fn join(&self, host: usize, from: usize) {
        let invitation = self.succeeds(from, "pgherdctl invite");
        self.succeeds(host, invitation.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap());
    }

    /// The output of a statement on the leader.
    pub fn sql(&self, host: usize, statement: &str) -> String {
        self.succeeds(host, &format!("pgherdctl psql -- -XAtqc \"{statement}\""))
    }

    /// The host of the leader.
    pub fn leader(&self, seen_by: usize) -> usize {
        let address = self.until(seen_by, "pgherdctl psql -- -XAtqc 'SELECT host(inet_server_addr())'");
        self.running.keys().copied().find(|host| network::address(*host) == address.trim()).unwrap()
    }

    /// Waits until all hosts that run are members, and `check` finds nothing wrong.
    pub fn wait_healthy(&self, seen_by: usize) {
        self.until(seen_by, &format!("pgherdctl list --check; pgherdctl check --members {}", self.running.len()));
    }

    fn logs(&self) -> String {
        let log = |host: &usize| {
            let journal = self.run(*host, "journalctl -u 'pgherd*' -o cat -n 40 | cut -c-250");
            let console = || fs::read_to_string(self.dir.join(name(*host)).join("console")).unwrap_or_default();
            format!("\n\n{}:\n{}", name(*host), if journal.status.success() { text(&journal) } else { console() })
        };
        self.running.keys().map(log).collect()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.cut_power(&Vec::from_iter(self.running.keys().copied()));
        let groups = "find /sys/fs/cgroup/{,*/}\"$GROUP\" -depth -type d -exec rmdir {} +";
        let _ = self.script(0, &format!("umount -l $DIR/../*/root $DIR/../*/disk; {groups}")).output();
    }
}
