//! The data model of one cluster: the snapshot of the DCS, and what a member knows about its own server.
//!
//! Nothing here does I/O, waits, reads a clock or logs. Every type is plain data, comparable and serialisable to JSON,
//! so that the observation of a cycle can be stored and decided again later.

pub mod access;
pub mod addresses;
mod after_crash;
pub mod archiving;
pub mod backup;
#[doc(hidden)]
pub mod builder;
pub mod citus;
pub mod command_roles;
mod commit_wait;
pub mod config_change;
pub mod copying;
pub mod declared;
pub mod etcd_state;
pub mod event;
pub mod faulty_setting;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub mod fleet;
pub mod furthest_copies;
pub mod guards;
pub mod hot_pages;
mod instance;
pub mod leader_change;
pub mod link;
pub mod lost_tables;
mod lsn;
pub mod member;
mod names;
pub mod operations;
mod peer;
pub mod printable;
pub mod redact;
mod report;
mod requests;
pub mod restore;
pub mod retention;
mod role;
pub mod rotation;
pub mod server;
pub mod sites;
pub mod slots;
pub mod standby_names;
mod status;
pub mod symptoms;
mod sync_state;
pub mod tags;
mod time;
mod timeline;
pub mod upgrade;
mod upstream;
mod version;
mod view;
pub mod wal_on_disk;

pub use after_crash::AfterCrash;
pub use archiving::{ArchiveNeed, Archiving};
pub use commit_wait::{CommitWait, Commits, WaitCause};
pub use config_change::SettingChange;
pub use copying::CopyProgress;
pub use event::{Event, EventKind};
pub use instance::{
    CONNECTING, ControlData, DataDir, InstanceState, Monitor, PendingValue, SlotState, UnfinishedJob, WalReceiver,
    WalSender,
};
pub use leader_change::{Cause, LeaderChange, LeadershipEnd, LostCommits};
pub use lsn::{Lag, Lsn};
pub use member::Member;
pub use names::{MemberName, SystemId};
pub use operations::{Operation, OperationOutcome, OperationResult, Operations};
pub use peer::PeerAnswer;
pub use report::{
    CHOOSING_WITNESSES, FEW_ETCD_SERVERS, MemberReport, NO_OTHER_MEMBER, NO_PRIMARY, NO_STANDBY, WITNESSED,
};
pub use requests::{FailoverKey, ReinitRequest, RestartRequest, ScheduledRestart};
pub use role::{PostgresState, Role};
pub use server::{
    Callback, Divergence, FollowChange, Recovery, RewindOutcome, SlotSync, StartOutcome, StopMode, StopProgress,
    WantedSlot,
};
pub use slots::{SlotAdvance, SlotCopyUpdate};
pub use standby_names::{Names, StandbyNames};
pub use status::Status;
pub use sync_state::SyncState;
pub use tags::Tags;
pub use time::as_ms;
pub use timeline::{History, HistoryLine, PROMOTED, Timeline, TimelineCreator};
pub use upstream::{Upstream, UpstreamSlot};
pub use version::{Session, SessionDigest, Version};
pub use view::{ClusterView, ConfigKey, LeaderKey};
pub use wal_on_disk::WalOnDisk;

/// The version that members publish: the Patroni release with which this program is compatible. Patroni falls back to
/// older formats if a member publishes a version below 4.0.0.
pub const COMPATIBLE_VERSION: &str = "4.1.6";

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
