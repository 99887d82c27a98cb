//! What the kernel knows about TCP connections. PostgreSQL cannot tell a standby that reads nothing from a network that
//! delivers nothing, but TCP can: the host of such a standby still acknowledges packets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The state of a connection that has not delivered everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// The bytes that the peer's host has not acknowledged, whether they were sent or not.
    pub(crate) bytes: u64,
    /// How many attempts in a row that host has not acknowledged.
    pub(crate) retransmissions: u32,
}

/// The peers of this host that have a backlog. Blocks, for some milliseconds on a host with much memory.
pub(crate) fn backlogs() -> BTreeMap<SocketAddr, Backlog> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let connections = tables.iter().flat_map(|table| table.lines().filter_map(connection));
    connections.filter(|(_, backlog)| *backlog != Backlog::default()).collect()
}

/// Parses `sl local_address rem_address st tx_queue:rx_queue tr:tm->when retrnsmt uid timeout …`. The last one counts
/// probes, which take the place of packets that a firewall of this host has dropped.
fn connection(line: &str) -> Option<(SocketAddr, Backlog)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(2)?.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip =
        <[u8; 4]>::try_from(&*bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(&*bytes).map(IpAddr::from));
    let backlog = Backlog {
        bytes: u64::from_str_radix(fields.get(4)?.split_once(':')?.0, 16).ok()?,
        retransmissions: u32::from_str_radix(fields.get(6)?, 16).ok()?.max(fields.get(8)?.parse().ok()?),
    };
    Some((SocketAddr::new(ip.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?), backlog))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retransmissions_and_probes_count_for_each_kind_of_address() {
        for (peer, retransmissions, probes, expected) in [
            ("10.0.0.2", 11, 0, ("10.0.0.2", 11)),
            ("fd00::2", 0, 12, ("fd00::2", 12)),
            ("::ffff:10.0.0.2", 0, 0, ("10.0.0.2", 0)),
        ] {
            let bytes = match peer.parse().unwrap() {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            let words = bytes.chunks(4).map(|word| format!("{:08X}", u32::from_ne_bytes(word.try_into().unwrap())));
            let line = format!(
                "   3: 0100000A:1538 {}:9C40 01 00000090:00000000 01:00000014 {retransmissions:08X}   101   {probes} 77 2",
                words.collect::<String>()
            );
            let backlog = Backlog { bytes: 0x90, retransmissions: expected.1 };
            assert_eq!(connection(&line), Some((SocketAddr::new(expected.0.parse().unwrap(), 40_000), backlog)));
        }
        assert_eq!(connection("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt"), None);
    }
}
