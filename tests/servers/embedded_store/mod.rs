//! The embedded store as its clients see it: through the client library that the agents use, through etcdctl, compared
//! with a real etcd, and after `kill -9`.
#![allow(clippy::print_stderr, reason = "progress and figures")]

mod client;
mod durability;
mod etcdctl;
mod full_disk;
mod same_as_etcd;
mod secured;
mod support;
