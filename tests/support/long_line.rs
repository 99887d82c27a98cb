//! A line with a delay between two groups of hosts. Not every kernel has `netem`, so threads carry the frames between
//! two TAP devices.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use nix::libc;

use super::network::{BRIDGE, address, shell};

/// The type of an Ethernet frame with an IPv4 packet. Others pass a cut, as a router on each side would answer them.
const IPV4: [u8; 2] = [8, 0];

pub struct LongLine {
    is_cut: Arc<AtomicBool>,
}

#[allow(unsafe_code, reason = "only an ioctl creates a TAP device for this process")]
fn tap(name: &str) -> File {
    let file = File::options().read(true).write(true).open("/dev/net/tun").expect("the kernel has TAP devices");
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = i16::try_from(libc::IFF_TAP | libc::IFF_NO_PI).unwrap();
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the buffer has the size of the structure that this request reads and writes.
    assert_eq!(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) }, 0);
    file
}

fn carry(mut from: File, mut to: File, delay: Duration, is_cut: Arc<AtomicBool>) {
    let (sender, frames) = mpsc::channel();
    std::thread::spawn(move || {
        let mut frame = vec![0; 1 << 16];
        while let Ok(length) = from.read(&mut frame) {
            sender.send((Instant::now() + delay, frame[..length].to_vec())).unwrap();
        }
    });
    std::thread::spawn(move || {
        for (due, frame) in frames {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if !is_cut.load(Ordering::Relaxed) || frame[12..14] != IPV4 {
                let _ = to.write(&frame);
            }
        }
    });
}

impl LongLine {
    /// Moves these hosts to the far end. The test itself reaches all hosts without a delay, also during a cut.
    pub fn to(far_hosts: Range<usize>, round_trip: Duration) -> Self {
        let (near, far, is_cut) = (tap("near"), tap("far"), Arc::default());
        let own = address(252);
        shell(&format!(
            "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore; ip link add beyond up type bridge
             ip addr add {own}/32 dev beyond; ip link set near master {BRIDGE} up; ip link set far master beyond up"
        ));
        for host in far_hosts {
            shell(&format!("ip link set v{host} master beyond; ip route add {} dev beyond src {own}", address(host)));
        }
        carry(near.try_clone().unwrap(), far.try_clone().unwrap(), round_trip / 2, Arc::clone(&is_cut));
        carry(far, near, round_trip / 2, Arc::clone(&is_cut));
        Self { is_cut }
    }

    pub fn cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }
}
