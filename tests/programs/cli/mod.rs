//! `pgherdctl` on recorded clusters: as `patronictl` its output equals the recorded output byte for byte, as
//! `pgherdctl` it equals snapshots.

mod binary;
mod formats;
mod generate;
mod hostile;
mod in_process;
mod ours;
mod patronictl;
mod process;
mod terminal;
mod transcript;
mod version;
mod watch;
