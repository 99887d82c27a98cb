//! A cluster as it is shown to operators: pure data, built from what was read. This module imports no other module of
//! the CLI.

mod advice;
mod citus;
mod commits;
mod delay;
mod demand;
mod endpoints;
mod groups;
mod health;
mod history;
mod members;
mod mode;
mod old_replicas;
mod operations;
mod progress;
mod role;
mod runbook;
mod source;
mod survey;
mod text;
mod two_sites;
pub mod unusable;
mod upgrade;

pub use advice::{ONLY_CATALOG, Step, Target, sql_name, sql_text};
pub use citus::{advice_in_group, groups_report};
pub use commits::{Change, WaitingCommits};
pub use demand::{Confirmation, Demand, Sender};
pub use endpoints::{Endpoint, endpoints, identifier, is_plain_host};
pub use groups::{Groups, find, parts};
pub use health::{Problem, Topic};
pub use history::{HistoryView, cause, history};
pub use members::{
    KnownFrom, MembersView, MissingMember, Part, Position, Row, Switchover, Sync, agent, is_expected,
    is_replication_unknown, members, part, pending_reasons,
};
pub use mode::{ClusterTiming, Mode, lag_limit};
pub use operations::{
    MemberReports, OperationState, OperationStatus, is_backup_work, operation_status, pause_origin, pending_request,
    with_runs,
};
pub use progress::ClusterProgress;
pub use role::{RoleFilter, ShownRole, shown_role};
pub use runbook::Runbook;
pub use source::{NO_ANSWER, ViewSource};
pub use survey::{ServerReport, ServerReports, Survey};
pub use text::{Cell, bytes, cell_text, copied, counted, fast_failover, in_state, pause, server_version, span};
pub use two_sites::{site_change, site_members, site_summary};
pub use upgrade::{stranded_upgrade, upgrade_record};
