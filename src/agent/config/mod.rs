//! The settings in force: reads their files, checks them, and applies a reload. [`pgherd_config`] parses them.

pub(super) mod configuration;
pub(super) mod connection_check;
pub(super) mod file_watch;
pub(super) mod named_files;
pub(crate) mod password_files;
pub(super) mod reload;
pub(super) mod rotating;
pub(super) mod settings;
mod stanza_in_use;
