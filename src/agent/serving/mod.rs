//! The agent's side of the REST API. Begin with [`rest_backend`].

pub(super) mod admission;
mod collations;
pub(super) mod conditions;
pub(super) mod fleet;
pub(super) mod gateway;
pub(super) mod live_status;
pub(super) mod login_check;
pub(super) mod other_ports;
pub(super) mod postgres_log;
pub(super) mod rest;
pub(super) mod rest_backend;
pub(super) mod server_health;
pub(super) mod shared_load;
mod silent_runs;
