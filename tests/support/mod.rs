//! What tests and benchmarks share: servers, clusters of real processes, clients, and checks of their prerequisites.

#![allow(dead_code, unreachable_pub, reason = "each program uses a part of this module")]
#![allow(clippy::disallowed_methods, reason = "processes follow the real clock")]

#[allow(unused_macros, unused_imports, reason = "the benchmarks do not use it")]
pub mod backup_circles;
pub mod browser;
pub mod citus;
pub mod consul;
pub mod etcd;
pub mod harness;
pub mod helm;
pub mod kubernetes;
pub mod long_line;
pub mod network;
pub mod pages;
pub mod postgres;
pub mod prerequisites;
pub mod processes;
pub mod proxy;
pub mod screen;
pub mod services;
pub mod shadows;
pub mod small_disk;
pub mod stores;
pub mod unprivileged;
pub mod wait;
pub mod writer;
pub mod zookeeper;
