//! Configuration files of programs that work with a cluster. Each ends without a newline.
//!
//! The arguments must be valid: hosts and identifiers come from [`endpoints`](crate::view::endpoints), other texts
//! from the operator's own command line and files.

use crate::view::Endpoint;
use pgherd_config::CtlConfig;

pub mod cloud_init;
pub mod drivers;
pub mod haproxy;
pub mod keepalived;
pub mod kubernetes;
pub mod pgbouncer;
pub mod prometheus;
pub mod systemd;
pub mod vip_manager;

/// The URL of the health check that succeeds on the leader.
fn primary_url(member: &Endpoint) -> String {
    let scheme = if member.is_https { "https" } else { "http" };
    format!("{scheme}://{}/primary", pgherd_config::address::join_host_port(&member.api_host, member.api_port))
}

/// The CA certificate file that is configured for the members' REST APIs.
fn ca_file(ctl: &CtlConfig) -> Option<&str> {
    ctl.cacert.as_deref().filter(|_| !ctl.insecure)
}

/// The path at which another host needs that certificate. A login has it only as text, so the path is then the one that
/// `pgherd init` uses on the members.
pub fn authority_file(ctl: &CtlConfig) -> Option<&str> {
    ca_file(ctl).or(ctl.authority.as_ref().filter(|_| !ctl.insecure).map(|_| "/etc/pgherd/tls/ca.pem"))
}
