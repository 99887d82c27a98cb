//! What `pgherdctl` says about a cluster, without I/O: [`view`] has what was read, [`answers`] judges it, [`documents`]
//! are the forms for scripts, and [`render`] turns them into text.

pub mod answers;
pub mod documents;
pub mod exit;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub mod render;
pub mod view;
