//! The ways in which a member gets its data: a new cluster, a clone, or a server that ran without an agent.

pub mod adoption;
pub mod bootstrap;
pub mod clone;
pub(super) mod copy_meter;
pub mod last_commit;
pub(super) mod new_access;
pub mod option_check;
pub(super) mod unnamed_user;
