//! End-to-end tests with real processes: etcd (or the embedded store), PostgreSQL, our agents, and Patroni as a peer.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a failed step is a failed test; every test uses a part of the harness"
)]
#![allow(clippy::disallowed_methods, reason = "processes follow the real clock")]

mod archive;
mod archive_end;
mod backup;
#[path = "../support/backup_circles.rs"]
mod backup_circles;
mod bootstrap;
#[path = "../support/browser.rs"]
mod browser;
mod callbacks;
mod cascading;
mod circles;
mod commands;
#[path = "../support/consul.rs"]
mod consul;
mod consumers;
mod crash;
mod damaged_keys;
mod deleted_keys;
mod departure;
mod diagnostics;
mod differential;
mod doctor;
mod emergencies;
#[path = "../support/etcd.rs"]
mod etcd;
mod etcd_cluster;
mod etcd_nodes;
mod event_driven;
mod every_dcs;
mod example;
mod extension_records;
mod failsafe;
mod forecast;
mod guard;
mod guard_kept_away;
mod half_open;
mod hanging_start;
#[allow(dead_code, reason = "shared with the benchmark; a test uses a part of it")]
mod harness;
mod images;
mod interrupted_bootstrap;
#[path = "../support/kubernetes.rs"]
mod kubernetes;
mod large;
mod load_balancers;
mod local_access;
mod many_objects;
mod migration;
mod migration_guide;
mod mixed;
mod mounted_files;
mod object_store;
mod operations;
mod orphaned_backends;
mod orphaned_rewind;
mod parameters;
mod patroni_tools;
mod pause;
mod pgbench;
mod planned_switchover;
mod pooler_chain;
mod power_failure;
#[path = "../support/prerequisites.rs"]
mod prerequisites;
mod process;
#[allow(dead_code, reason = "shared with the contract of the stores")]
#[path = "../dcs_contract/proxy.rs"]
mod proxy;
mod recover;
mod recover_owners;
mod replicas;
mod repositories;
mod restore;
mod rewind;
mod roll;
mod scenarios;
#[path = "../support/screen.rs"]
mod screen;
mod services;
mod shutdown;
mod side_by_side;
mod slots;
#[path = "../support/small_disk.rs"]
mod small_disk;
mod standby_cluster;
#[allow(dead_code, reason = "shared with the benchmark")]
mod stores;
mod symlinks;
mod synchronous;
mod tls;
mod unusable_server;
mod upgrade;
mod upgrade_advice;
mod upgrade_backups;
mod upgrade_failures;
mod upgrade_members;
mod upgrade_versions;
mod versions;
mod watchdog;
mod witnesses;
#[allow(dead_code, reason = "shared with the benchmark")]
mod writer;
mod wrong_setting;
#[path = "../support/zookeeper.rs"]
mod zookeeper;
