//! Whether a new host fits the others: it must reach them, have the same time, and be able to run their programs with
//! their data.

use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use futures::future::join_all;

use pgherd_answers::view::bytes;
use pgherd_api::invitation::{JoinAnswer, JoinService};
use pgherd_config::address::join_host_port;
use pgherd_etcd as etcd;
use pgherd_io::distribution::Software;
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::files;
use pgherd_io::reach::reach;

use super::host::occupied;

/// By how much the clocks of two hosts may differ, in milliseconds.
const CLOCK_TOLERANCE_MS: i64 = 60_000;

/// Checks this host, whose clock shows `now_ms`, before anything is written.
pub(super) async fn check(answer: &JoinAnswer, now_ms: i64) -> Result<(), Failure> {
    check_clock(answer, now_ms)?;
    let attempts = answer.services.iter().map(async |service| {
        let cause = reach(&service.host, service.port).await.err()?;
        Some((service, cause))
    });
    let failed: Vec<(&JoinService, String)> = join_all(attempts).await.into_iter().flatten().collect();
    let lines = failed.iter().map(|(service, cause)| {
        format!("\n  {}, {}: {cause}", join_host_port(&service.host, service.port), service.name)
    });
    let lines: String = lines.collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "this host does not reach what {} reaches; open the way in the firewall, or choose another address with \
         --address:{lines}",
        answer.name
    ))
    .of_kind(FailureKind::Unreachable))
}

/// Checks whether this host's etcd can join the cluster's servers.
pub(super) async fn check_etcd(answer: &JoinAnswer) -> Result<(), Failure> {
    match answer.etcd_servers {
        Some(_) => etcd::check_program(answer.etcd_version.as_deref()).await.map_err(Failure::new),
        None => Ok(()),
    }
}

/// Checks whether the cluster's data can be in this directory, or are there already.
pub(super) fn check_data_dir(answer: &JoinAnswer, data_dir: &Path) -> Result<(), Failure> {
    answer.locales.iter().try_for_each(|name| check_locale(name))?;
    let refused = |why: String| {
        Err(Failure::new(format!("{} {why}; choose another directory with --data-dir", data_dir.display())))
    };
    if std::fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return match system_id(data_dir) {
            None => Err(occupied(data_dir)),
            Some(id) if answer.system_id.as_ref().is_some_and(|theirs| *theirs != id.to_string()) => {
                refused(format!("belongs to another cluster (system {id})"))
            }
            Some(_) => Ok(()),
        };
    }
    let needed = answer.data_bytes.map_or(0, |size| size.saturating_add(size / 10));
    match data_dir.ancestors().find_map(files::free_bytes) {
        Some(free) if free < needed => refused(format!("needs {}, and {} are free there", bytes(needed), bytes(free))),
        Some(_) | None => Ok(()),
    }
}

/// The system identifier of a data directory, with which its control file begins.
pub(super) fn system_id(data_dir: &Path) -> Option<u64> {
    let mut start = [0; 8];
    std::fs::File::open(data_dir.join("global/pg_control")).ok()?.read_exact(&mut start).ok()?;
    Some(u64::from_ne_bytes(start))
}

/// Checks whether the C library of this host knows a locale. Without the program `locale`, that is not known.
pub(super) fn check_locale(name: &str) -> Result<(), Failure> {
    match Command::new("locale").env("LC_ALL", name).output() {
        Ok(output) if !output.stderr.is_empty() => Err(Failure::new(format!(
            "the databases need the locale {name:?}, which this host does not have; {}",
            Software::Locales.advice()
        ))),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn check_clock(answer: &JoinAnswer, now_ms: i64) -> Result<(), Failure> {
    // A member of an older version does not send its time.
    let ahead = answer.now_ms.map_or(0, |theirs| now_ms - theirs);
    if ahead.abs() <= CLOCK_TOLERANCE_MS {
        return Ok(());
    }
    let side = if ahead > 0 { "ahead of" } else { "behind" };
    Err(Failure::new(format!(
        "the clock of this host is {} s {side} that of {}; set both by NTP, for example with `timedatectl set-ntp true`",
        ahead.abs() / 1000,
        answer.name
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn answer(now_ms: i64, services: &[(&str, u16)]) -> JoinAnswer {
        let services: Vec<_> =
            services.iter().map(|(name, port)| json!({"name": name, "host": "127.0.0.1", "port": port})).collect();
        serde_json::from_value(json!({
            "name": "node1", "scope": "demo", "server_version": null, "directory": "/d", "document": {}, "files": [],
            "etcd_servers": null, "other_files": [], "services": services, "now_ms": now_ms,
        }))
        .unwrap()
    }

    #[tokio::test]
    async fn a_host_with_another_time_is_refused() {
        for (theirs, expected) in [(0, "7200 s ahead of that of node1"), (7_261_000, "61 s behind that of node1")] {
            let error = check(&answer(theirs, &[]), 7_200_000).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(check(&answer(7_140_000, &[]), 7_200_000).await.is_ok());
    }

    #[test]
    fn the_data_directory_must_fit() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("15/demo");
        let fitting =
            || JoinAnswer { system_id: Some("7".to_owned()), locales: vec!["C".to_owned()], ..answer(0, &[]) };
        let refusal = |answer: JoinAnswer| check_data_dir(&answer, &data).unwrap_err().to_string();
        assert!(check_data_dir(&JoinAnswer { data_bytes: Some(1), ..fitting() }, &data).is_ok());
        assert!(refusal(JoinAnswer { data_bytes: Some(1000 << 40), ..fitting() }).contains("needs 1100 TB, and"));
        assert!(refusal(JoinAnswer { locales: vec!["xx_XX.UTF-8".to_owned()], ..fitting() }).contains("xx_XX"));
        std::fs::create_dir_all(data.join("global")).unwrap();
        assert!(refusal(fitting()).contains("neither empty"));
        std::fs::write(data.join("global/pg_control"), 8_u64.to_ne_bytes()).unwrap();
        assert!(refusal(fitting()).contains("belongs to another cluster (system 8)"));
        std::fs::write(data.join("global/pg_control"), 7_u64.to_ne_bytes()).unwrap();
        assert!(check_data_dir(&JoinAnswer { data_bytes: Some(u64::MAX), ..fitting() }, &data).is_ok());
    }

    #[tokio::test]
    async fn every_closed_port_is_named() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap().port();
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        assert!(check(&answer(0, &[("open", open)]), 0).await.is_ok());
        let error = check(&answer(0, &[("open", open), ("closed", closed)]), 0).await.unwrap_err().to_string();
        assert!(error.contains(&format!("127.0.0.1:{closed}, closed: ")) && !error.contains("open:"), "{error}");
    }
}
