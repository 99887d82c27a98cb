//! The loop: it observes, has the rules decide, and executes their steps. Begin with [`run`].

pub(super) mod executor;
pub(super) mod failover_forecast;
pub(super) mod jobs;
pub(super) mod member_urls;
pub(super) mod peers;
pub(super) mod requests;
pub(super) mod retry;
pub(super) mod run;
pub(super) mod task;
