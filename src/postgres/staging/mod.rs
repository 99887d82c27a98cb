//! Work on a copy beside the data directory: restores, drills, lost tables and major upgrades.

pub(super) mod isolated_server;
pub mod major_upgrade;
pub mod recovered_tables;
pub(super) mod shared_tablespaces;
pub mod staged_copy;
