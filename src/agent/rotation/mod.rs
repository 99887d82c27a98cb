//! The agent's side of `rotate authority`, whose phases are in [`pgherd_operations::rotate`].

pub(super) mod driver;
pub(super) mod member;
mod own_files;
