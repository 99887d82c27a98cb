//! `pgherd etcd`, the service that runs a cluster's own etcd servers. It runs on every host, and starts etcd there as
//! its child if this host has a server.
//!
//! ```text
//! settings  the file that describes this host
//! run       the loop: reads the state, does the duty of this host, leads the others; recovery; programs; updates;
//!           the replacement of certificates
//! duty      what this host has to do (pure)
//! obstacle  what keeps etcd from running on this host, apart from its data
//! step      the next change of the list of servers (pure); for the service beside etcd's leader
//! client    requests to etcd
//! process   etcd as a child process, and its data
//! version   which versions of etcd may follow each other
//! operator  what `pgherdctl` does with the servers
//! ```
//!
//! The hosts of a cluster are the keys `/pgherd/hosts/NAME`. A host without a server holds the key
//! `/pgherd/waiting/NAME` while its service runs, and one with an obstacle has `/pgherd/problems/NAME`.
//! `/pgherd/generation` exists after a recovery, and `/pgherd/turn` while a host restarts its server for an update.
//! `/pgherd/rotation` and `/pgherd/rotating/NAME` exist during `rotate authority`.

mod client;
mod duty;
mod obstacle;
mod operator;
mod process;
mod replacements;
pub mod run;
pub mod settings;
mod step;
mod version;

pub use operator::{OwnEtcd, ServiceReports, check_program};
