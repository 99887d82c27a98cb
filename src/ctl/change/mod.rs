//! What commands need to change a cluster and to observe the result. Begin with [`cluster_session`].

pub(super) mod advice;
pub(super) mod applied_settings;
pub(super) mod backups;
pub(super) mod citus;
pub(super) mod claims;
pub(super) mod cluster_session;
pub(super) mod confirm;
pub(super) mod follow;
pub(super) mod handover;
pub(super) mod member_request;
pub(super) mod operation;
pub(super) mod own_run;
pub(super) mod pooler;
pub(super) mod recovered_tables;
pub(super) mod replay;
pub(super) mod two_sites;
pub(super) mod waiter;
