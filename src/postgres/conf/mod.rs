//! The server's configuration files. These modules convert text; only [`access_files`] and
//! [`mod@write`] access the disk.

pub mod access_files;
pub mod parameters;
pub mod postgresql;
pub mod recovery;
pub mod reload;
pub mod write;
