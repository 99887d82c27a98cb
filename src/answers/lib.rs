//! What pgherd says about a cluster, without I/O: [`view`] has what was read, [`conditions`] judges it, [`answers`] are
//! the results of the commands, [`documents`] are their forms for scripts, and [`render`] turns them into text.

pub mod answers;
pub mod conditions;
pub mod documents;
pub mod exit;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub mod render;
pub mod view;
