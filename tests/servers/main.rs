//! Tests with real servers: PostgreSQL, every kind of DCS, whole clusters, and hosts in namespaces.

#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
#![allow(unreachable_pub, reason = "a test program exports nothing")]
#![allow(clippy::disallowed_methods, reason = "processes follow the real clock")]

mod broken_requests;
mod container;
mod crossings;
mod dcs_contract;
mod demo;
mod e2e;
mod embedded_store;
mod etcd;
mod hosts;
mod package;
mod postgres_jobs;
mod postgres_libpq;
mod postgres_server;
mod setup;
#[path = "../support/mod.rs"]
mod support;
mod views;
