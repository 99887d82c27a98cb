//! Whether a new host fits the others: it must reach them, and have the same time.

use futures::future::join_all;

use crate::api::invitation::{JoinAnswer, JoinService};
use crate::config::address::join_host_port;
use crate::io::failure::Failure;
use crate::io::reach::reach;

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
    )))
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
