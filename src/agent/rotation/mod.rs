//! The agent's side of `rotate authority`, whose phases are in [`crate::operations::rotate`].

pub(super) mod driver;
pub(super) mod member;
mod own_files;
