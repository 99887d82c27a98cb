//! A real HAProxy that finds the machines of a fleet by a DNS name.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;

use super::platform::Platform;
use crate::hosts::lab::text;
use crate::support::network::address;

/// Answers each question for IPv4 addresses with those of these hosts. Returns its port.
fn name_server(hosts: Arc<Mutex<Vec<usize>>>) -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            // The header, the name up to its empty label, its type and its class.
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
            let hosts = if query[end - 3] == 1 { hosts.lock().clone() } else { Vec::new() };
            let head = [0x81, 0x80, 0, 1, 0, u8::try_from(hosts.len()).unwrap(), 0, 0, 0, 0];
            let mut answer = [&query[..2], &head, &query[12..end]].concat();
            for host in hosts {
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
                answer.extend(address(host).parse::<Ipv4Addr>().unwrap().octets());
            }
            socket.send_to(&answer, client).unwrap();
        }
    });
    port
}

/// The hosts that the name has.
pub struct Balancer(Arc<Mutex<Vec<usize>>>);

impl Balancer {
    /// Runs it with the file that this host generates. Only the name server is another.
    pub fn start(platform: &mut Platform<'_>, host: usize) -> Self {
        let (hosts, file) = (Arc::new(Mutex::new(vec![host])), platform.dir.join("haproxy.cfg"));
        let generated = platform.lab.succeeds(host, &["generate", "haproxy", "--dns", "db.example.com"]);
        assert!(generated.contains("parse-resolv-conf"), "{generated}");
        let server = format!("nameserver test 127.0.0.1:{}", name_server(Arc::clone(&hosts)));
        fs::write(&file, format!("global\n    log stdout local0\n{}", generated.replace("parse-resolv-conf", &server)))
            .unwrap();
        let mut haproxy = Command::new("/usr/sbin/haproxy");
        haproxy.args(["-db", "-f"]).arg(file);
        platform.lab.keep(haproxy);
        Self(hosts)
    }

    /// Gives the name these hosts, and waits until the port for the leader or for the replicas leads to one.
    pub fn leads_to(&self, platform: &mut Platform<'_>, hosts: &[usize], port: u16, wanted: usize) {
        hosts.clone_into(&mut self.0.lock());
        let (target, password) = (format!("host=127.0.0.1 port={port} user=postgres"), platform.lab.password(wanted));
        platform.until(&format!("way to host {wanted} at port {port}"), |_| {
            let mut psql = Command::new("psql");
            psql.args([&target, "-XAtc", "SELECT host(inet_server_addr())"]).env("PGPASSWORD", password.trim());
            text(&psql.output().unwrap()).trim() == address(wanted)
        });
    }
}
