//! The REST API of a member: the server, and the client for other members.
//!
//! The [`RestServer`] handles routing, access checks, JSON, status codes and message texts, and requests that take
//! several steps (a switchover is checked, written and awaited). [`RestBackend`] is its interface to the agent, which
//! supplies facts and executes commands. Agents and the CLI use the [`Client`].
//!
//! All rules are pure functions of plain data: [`health`] returns status codes, [`status`] documents and [`metrics`]
//! text; [`requests`] parses request bodies.

pub mod access;
mod bodies;
mod citus;
pub mod client;
mod connection_limiter;
#[cfg(test)]
mod fake;
pub mod gateway;
mod gateway_routes;
pub mod health;
pub mod host_report;
pub mod identity;
pub mod invitation;
pub mod login;
mod metrics;
mod open_runs;
mod orders;
mod permissions;
mod record;
pub mod reference;
mod refusal_codes;
mod refusals;
pub mod reload;
mod request;
pub mod requests;
pub mod rest_backend;
pub mod rotation;
mod route_check;
mod routes;
mod server;
pub mod server_health;
mod sites;
mod snapshot;
mod status;
mod switchover;
pub mod timestamp;
mod watch;
mod wire;

pub use access::RestSettings;
pub use client::{Client, ClientError, HttpResponse, NodeStatus};
pub use permissions::role_for_order;
pub use rest_backend::{
    ABSENT, CommandReply, FailoverForecast, FailsafeRefusal, FailsafeRequest, FileStatus, FilesOnDisk, LiveStatus,
    NodeCommand, NodeFacts, OperationCommand, RestBackend, RoleState, RunSelector,
};
pub use routes::CLUSTER_PAGE;
pub use server::{RestServer, ServerLimits, bind};
pub use status::{can_be_asked, cluster_document};
