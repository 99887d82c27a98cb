//! A booted copy of a member's host has its name, its data and its secrets, but not its address. While the original is
//! down, nothing else would keep the copy from taking its place, and both would hold the same leader key afterwards.
//!
//! An address may also be translated to a host that does not have it. So the agent notes in the data directory whether
//! its host had the member's address, and only the loss of that address counts.

use std::net::IpAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use tracing::{error, info};

use pgherd_io::interfaces::is_own;

use crate::config::configuration::ConfigFiles;

/// Time limit for the lookup of the member's host name. Without an answer, nothing is checked.
const LOOKUP_LIMIT: Duration = Duration::from_secs(1);

/// Pause between two checks. At boot, the address may come after the agent.
const PAUSE: Duration = Duration::from_millis(500);

/// Waits while this host lacks the member's address, which the host of these data had. Returns the address, if this
/// host has it.
pub(crate) async fn await_own_address(files: &ConfigFiles) -> Option<IpAddr> {
    let (local, mut has_waited) = (files.local(), false);
    loop {
        let found = timeout(LOOKUP_LIMIT, lookup_host(local.restapi.connect_address.as_str())).await;
        let found: Vec<IpAddr> = found.into_iter().flatten().flatten().map(|address| address.ip()).collect();
        let own = found.iter().copied().find(|address| is_own(*address));
        let noted = files.stored_member_urls().get(&local.name).and_then(|urls| urls.host_address);
        let Some(lost) = noted.filter(|noted| own.is_none() && found.contains(noted)) else {
            if has_waited {
                info!("the start goes on");
            }
            return own;
        };
        if !std::mem::replace(&mut has_waited, true) {
            error!(
                "{} does not start while its address {lost} is not on this host. If this host is a copy of another one, \
                 stop this agent. If the member has moved, repeat its `pgherd init` or `pgherd join` with --address; in \
                 a file of your own, change `connect_address`. If the address is translated to this host, \
                 delete pgherd.members.json in the data directory",
                local.name
            );
        }
        sleep(PAUSE).await;
    }
}
