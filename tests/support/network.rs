//! Hosts as network namespaces on one bridge, and the faults of their network.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::prerequisites::found_or_skip;
use super::processes::test_name;

/// The first three bytes of every address. The network exists only in this program's network namespace.
const SUBNET: &str = "10.213.9";
pub(super) const BRIDGE: &str = "pgherd";

const ETCD: &str = "2379, 2380";
const POSTGRES: &str = "5432";
const REST: &str = "8008";

/// What a host cannot reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Nothing: the interface is disconnected from the bridge.
    Cable,
    /// The host receives no packets.
    NoIncoming,
    /// The host sends no packets.
    NoOutgoing,
    /// The other hosts. Clients can still reach this one.
    Peers,
    /// The etcd members of the other hosts.
    Etcd,
    /// The PostgreSQL servers of the other hosts, in both directions.
    Postgres,
    /// The agents of the other hosts.
    Rest,
    /// The datagrams of witnesses, in both directions.
    Udp,
    /// Three packets of ten are lost in each direction.
    Loss,
}

/// The address of host `i`, from 0.
pub fn address(i: usize) -> String {
    format!("{SUBNET}.{}", i + 1)
}

/// The address of the test itself.
pub fn client_address() -> String {
    format!("{SUBNET}.254")
}

/// The network of all hosts.
pub fn network() -> String {
    format!("{SUBNET}.0/24")
}

/// Path of the network namespace of host `i`.
pub fn namespace(i: usize) -> String {
    format!("/run/netns/h{i}")
}

/// Runs a shell script, which must succeed.
pub fn shell(script: &str) {
    let output = Command::new("bash").args(["-euc", script]).stdin(Stdio::null()).output().expect("bash starts");
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
}

/// A command that runs a program in namespaces of its own. When the command dies, the kernel removes the program's
/// children, mounts and interfaces.
pub fn in_own_namespaces(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--ipc", "--fork", "--kill-child", "--mount-proc"]);
    // The shell is process 1 of the namespace: it adopts orphaned processes, and exits with the program.
    command.args(["bash", "-c", "\"$0\" \"$@\"; exit $?"]).arg(program);
    command
}

/// Set for the process that runs in its own namespaces.
const INSIDE: &str = "PGHERD_TEST_HOSTS";

/// Runs the body of the calling test in namespaces of its own.
pub fn run_test(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return test();
    }
    let is_root = nix::unistd::geteuid().is_root();
    if found_or_skip(is_root.then_some(()), "the right to create network namespaces: run as root", "sudo").is_none() {
        return;
    }
    let mut command = in_own_namespaces(&std::env::current_exe().unwrap());
    let name = test_name();
    command.args([&name, "--exact", "--include-ignored", "--nocapture"]).env(INSIDE, "1").stdin(Stdio::null());
    assert!(command.status().unwrap().success(), "{name} failed");
}

/// Creates the bridge, with an address for the clients, and the hosts.
pub fn build(count: usize) {
    let mut script = format!(
        "mkdir -p /run/netns; mount -t tmpfs none /run/netns
         ip link set lo up; ip link add {BRIDGE} type bridge; ip addr add {SUBNET}.254/24 dev {BRIDGE}
         ip link set {BRIDGE} up\n"
    );
    for i in 0..count {
        script += &format!(
            "ip netns add h{i}; ip link add v{i} type veth peer name eth0 netns h{i}; ip link set v{i} master {BRIDGE} up
             ip -n h{i} addr add {}/24 dev eth0; ip -n h{i} link set eth0 up; ip -n h{i} link set lo up\n",
            address(i)
        );
    }
    shell(&script);
}

/// Cuts a host off until [`restore`].
pub fn cut(i: usize, how: Cut) {
    let peers = format!("{{ {SUBNET}.1-{SUBNET}.250 }}");
    let (incoming, outgoing) = match how {
        Cut::Cable => return shell(&format!("ip link set v{i} nomaster")),
        Cut::NoIncoming => ("drop".to_owned(), String::new()),
        Cut::NoOutgoing => (String::new(), "drop".to_owned()),
        Cut::Peers => (format!("ip saddr {peers} drop"), format!("ip daddr {peers} drop")),
        Cut::Loss => ("numgen random mod 10 < 3 drop".to_owned(), "numgen random mod 10 < 3 drop".to_owned()),
        Cut::Udp => ("udp dport 8008 drop".to_owned(), "udp dport 8008 drop".to_owned()),
        Cut::Etcd => between_hosts(&peers, ETCD),
        Cut::Postgres => between_hosts(&peers, POSTGRES),
        Cut::Rest => between_hosts(&peers, REST),
    };
    // The rules apply to packets on the cable only: a host can always reach itself.
    let rules = format!(
        "table inet cut {{
           chain incoming {{ type filter hook input priority 0; iif lo accept\n{incoming}\n}}
           chain outgoing {{ type filter hook output priority 0; oif lo accept\n{outgoing}\n}}
         }}"
    );
    shell(&format!("nsenter --net={} nft -f - <<'RULES'\n{rules}\nRULES", namespace(i)));
}

/// Cuts host `i` off from the other hosts for some time. Unlike with [`Cut::Peers`], its kernel does not notice that
/// packets are dropped, so TCP behaves as in a real network.
pub fn cut_at_bridge(i: usize, time: Duration) {
    let chain =
        format!("chain forward {{ type filter hook forward priority 0; iifname v{i} drop; oifname v{i} drop; }}");
    let seconds = time.as_secs_f64();
    // With its priority, the fault is hardly longer on a busy machine.
    shell(&format!(
        "renice -n -15 $$; nft 'table bridge cut {{ {chain}; }}'; sleep {seconds}; nft delete table bridge cut"
    ));
}

/// Rules for both directions that drop packets to and from these ports of the other hosts.
fn between_hosts(peers: &str, ports: &str) -> (String, String) {
    let rules = |side: &str| {
        let rule = |port: &str| format!("ip {side} {peers} tcp {port} {{ {ports} }} drop");
        [rule("sport"), rule("dport")].join("\n")
    };
    (rules("saddr"), rules("daddr"))
}

/// Lets host `i` ignore connections from another host to one of its ports until [`restore`], as a firewall does.
pub fn close_port(i: usize, port: u16, from: usize) {
    let rule = format!("ip saddr {} tcp dport {port} drop", address(from));
    let table = format!("table inet cut {{\nchain incoming {{\ntype filter hook input priority 0\n{rule}\n}}\n}}");
    shell(&format!("nsenter --net={} nft -f - <<'RULES'\n{table}\nRULES", namespace(i)));
}

/// Switches the far end of the host's cable on or off. Unlike [`Cut::Cable`], that works at any bridge.
pub fn plug(i: usize, is_plugged: bool) {
    shell(&format!("ip link set v{i} {}", if is_plugged { "up" } else { "down" }));
}

/// Ends [`Cut::Cable`], faster than [`restore`].
pub fn reconnect(i: usize) {
    shell(&format!("ip link set v{i} master {BRIDGE}"));
}

/// Connects the host to the bridge and removes all rules.
pub fn restore(i: usize) {
    reconnect(i);
    unblock(i);
}

/// Removes all rules of the host, and leaves its cable as it is.
pub fn unblock(i: usize) {
    shell(&format!("nsenter --net={} nft 'add table inet cut; delete table inet cut'", namespace(i)));
}
