//! Programs beside a cluster, configured by `pgherdctl generate`.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::harness::{Cluster, PASSWORD, as_user, free_port, stderr, stdout};

/// A running program. Dropping it ends the program.
pub struct Service(pub Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Service {
    /// Starts the program. Its output goes to `PROGRAM.log` in the cluster's directory.
    pub fn start(cluster: &Cluster, program: &Path, args: &[&str]) -> Self {
        let name = program.file_name().unwrap().to_str().unwrap();
        cluster.write(&format!("{name}.log"), "");
        let log = std::fs::File::options().append(true).open(cluster.path(&format!("{name}.log"))).unwrap();
        let mut command: Command = as_user(program);
        command.args(args).current_dir(cluster.path("")).stdin(Stdio::null());
        Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

/// The output of `pgherdctl generate`.
pub fn generate(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.ctl(&[&["generate"], args].concat());
    assert!(output.status.success() && output.stderr.is_empty(), "{}", stderr(&output));
    stdout(&output)
}

/// Starts HAProxy. Returns its ports for the leader and for replicas.
pub fn haproxy(cluster: &Cluster, program: &Path) -> (Service, u16, u16) {
    haproxy_without(cluster, program, &[])
}

/// Starts HAProxy with the generated file, but leaves out each line that contains one of these texts.
pub fn haproxy_without(cluster: &Cluster, program: &Path, texts: &[&str]) -> (Service, u16, u16) {
    let (primary, replicas) = (free_port(), free_port());
    let ports = [primary, replicas].map(|port| port.to_string());
    let args = ["haproxy", "--listen", "127.0.0.1", "--port", &ports[0], "--replica-port", &ports[1]];
    let generated = generate(cluster, &args);
    let kept = generated.split_inclusive('\n').filter(|line| !texts.iter().any(|text| line.contains(text)));
    cluster.write("generated.cfg", &String::from_iter(kept));
    cluster.write("global.cfg", "global\n    log stdout format raw local0 notice\n");
    let files = ["global.cfg", "generated.cfg"].map(|name| cluster.path(name).display().to_string());
    (Service::start(cluster, program, &["-db", "-f", &files[0], "-f", &files[1]]), primary, replicas)
}

/// Replaces a text that the file must contain.
fn replaced(text: &str, old: &str, new: &str) -> String {
    assert!(text.contains(old), "{old}: {text}");
    text.replace(old, new)
}

/// Starts PgBouncer in front of HAProxy. Returns its port.
pub fn pgbouncer(cluster: &Cluster, program: &Path, haproxy: u16) -> (Service, u16) {
    let port = free_port();
    cluster.write("userlist.txt", &format!("\"postgres\" \"{PASSWORD}\"\n"));
    let text = generate(cluster, &["pgbouncer", "--server", &format!("127.0.0.1:{haproxy}")]);
    let text = replaced(&text, "listen_port = 6432", &format!("listen_port = {port}"));
    let text = replaced(&text, "/etc/pgbouncer/userlist.txt", &cluster.path("userlist.txt").display().to_string());
    let text = replaced(&text, "; admin_users = postgres", "admin_users = postgres");
    cluster.write("pgbouncer.ini", &text);
    (Service::start(cluster, program, &[&cluster.path("pgbouncer.ini").display().to_string()]), port)
}
