//! The source code, and the two programs without a running cluster: command lines, output and configuration files.

#![allow(clippy::unwrap_used, reason = "a failed step is a failed test")]
#![allow(clippy::disallowed_methods, reason = "processes follow the real clock")]

mod architecture;
mod book;
mod chart;
mod cli;
mod cli_changes;
mod configuration;
mod generated;
mod guard;
mod schemas;
mod sessions;
#[path = "../support/mod.rs"]
mod support;
mod tiers;
