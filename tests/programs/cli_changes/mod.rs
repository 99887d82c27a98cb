//! Commands that change a cluster, run against an in-memory DCS and members with scripted responses.

mod abandoned_wal;
mod binary;
mod closed_pipe;
mod commits;
mod completions;
mod doctor;
mod edit_config;
mod events;
mod fake_cluster;
mod fake_member;
mod leave;
mod long_operations;
mod observed;
mod old_patroni;
mod ours;
mod outcomes;
mod recorded;
mod rotate;
mod targets;
mod terminal;
mod top;
mod transcript;
mod unreachable;
mod watch;
mod web;
mod without_dcs;
