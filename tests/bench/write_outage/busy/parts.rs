//! The parts of an outage, by what etcd and PostgreSQL report. So they mean the same for both programs.

use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;

use crate::support::harness::Cluster;
use crate::support::services::Service;

/// The times at which the leader key was deleted (`false`) or written (`true`).
pub struct KeyWatch {
    changes: Arc<Mutex<Vec<(Instant, bool)>>>,
    _etcdctl: Service,
}

impl KeyWatch {
    pub fn start(cluster: &Cluster) -> Self {
        let mut command = Command::new("/usr/bin/etcdctl");
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints=127.0.0.1:{}", cluster.store_port));
        let mut etcdctl = command.args(["watch", &cluster.key("leader")]).stdout(Stdio::piped()).spawn().unwrap();
        let (lines, changes) =
            (BufReader::new(etcdctl.stdout.take().unwrap()).lines(), Arc::new(Mutex::new(Vec::new())));
        let noted = Arc::clone(&changes);
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok).filter(|line| line == "PUT" || line == "DELETE") {
                noted.lock().push((Instant::now(), line == "PUT"));
            }
        });
        Self { changes, _etcdctl: Service(etcdctl) }
    }

    fn first(&self, is_written: bool, within: Range<Instant>) -> Option<Instant> {
        self.changes.lock().iter().find(|(at, kind)| *kind == is_written && within.contains(at)).map(|(at, _)| *at)
    }
}

/// The seconds from the last write until the leader key is free, until a member has it, until its server accepts
/// writes, and until the first write. The first two are NaN if the leader has kept its key.
pub fn of_outage(cluster: &Cluster, keys: &KeyWatch, outage: Range<Instant>) -> [f64; 4] {
    let free = keys.first(false, outage.clone());
    let taken = free.and_then(|free| keys.first(true, free..outage.end));
    let ready = ready_times(cluster).into_iter().find(|at| *at > outage.start).map(|at| at.min(outage.end));
    let times =
        [(Some(outage.start), free), (free, taken), (taken.or(Some(outage.start)), ready), (ready, Some(outage.end))];
    times.map(|(from, to)| from.zip(to).map_or(f64::NAN, |(from, to)| (to - from).as_secs_f64()))
}

/// When servers have logged that they accept writes. A first client can be faster than that line.
fn ready_times(cluster: &Cluster) -> Vec<Instant> {
    let (now, wall) = (Instant::now(), SystemTime::now());
    let time = |line: &str| {
        let civil: jiff::civil::DateTime = line.get(..23)?.parse().ok()?;
        let logged =
            SystemTime::try_from(civil.to_zoned_datetime(jiff::tz::TimeZone::system()).ok()?.timestamp()).ok()?;
        now.checked_sub(wall.duration_since(logged).ok()?)
    };
    let mut times = Vec::new();
    for member in &cluster.members {
        let log = std::fs::read_to_string(cluster.path(&format!("{}.log", member.name))).unwrap();
        times.extend(log.lines().filter(|line| line.ends_with("is ready to accept connections")).filter_map(time));
    }
    times.sort();
    times
}
