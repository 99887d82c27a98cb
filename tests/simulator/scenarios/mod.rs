//! Named scenarios, one file for each kind of fault.

mod archive;
mod blind_moments;
mod commits;
pub(crate) mod delayed_release;
mod delayed_renewal;
mod departure;
mod fast_failover;
mod fewer_members;
mod foreign_dcs;
mod forged_request;
mod forgotten_session;
mod half_open;
mod handover;
mod late_checkpointer;
mod left_primary;
mod no_upstream;
mod orphans;
mod outlived_promotion;
mod power_failure;
mod restart;
mod short_suspension;
mod skipped_segment;
mod stale_dcs;
mod stop;
mod stuck;
mod termination;
mod unseen_timeline;
