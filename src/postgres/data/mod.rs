//! An existing data directory: its state and markers, its repair and its removal.

pub(super) mod control_data;
pub mod crash_recovery;
pub mod data_dir;
pub mod data_dir_removal;
pub(super) mod mounts;
pub(super) mod promotion;
pub mod rewind;
pub(super) mod unfinished;
