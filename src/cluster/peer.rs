//! The status that another member reports over REST.

use serde::{Deserialize, Serialize};

use super::lsn::Lsn;
use super::tags::Tags;
use super::timeline::Timeline;
use super::wal_on_disk::WalOnDisk;

/// The part of a member's `GET /patroni` response that elections use, or why there is none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerAnswer {
    /// The member responded, and its status contains a WAL position.
    Answered {
        /// Whether it is a standby: the response has no `location`, and its role is not primary.
        in_recovery: bool,
        /// The higher of received and replayed; zero for a primary.
        position: Lsn,
        /// How much of it the server has yet to replay.
        #[serde(default)]
        backlog_bytes: u64,
        /// The member's timeline.
        timeline: Option<Timeline>,
        /// Its current tags (the member key may be older).
        tags: Tags,
        /// It must not become the leader because its watchdog does not work.
        watchdog_failed: bool,
    },
    /// The member responded, and its server cannot be queried yet: it is starting, or its agent will start it.
    Returning {
        /// The WAL on its disk.
        wal: WalOnDisk,
        /// Its current tags.
        tags: Tags,
    },
    /// A response over a connection whose certificate could not be verified, or of another member than the one that was
    /// asked. It can only keep other members from racing; it never counts as a vote or as a healthy candidate.
    Unverified(Box<PeerAnswer>),
    /// No usable response, with the reason.
    Unreachable(String),
}

impl PeerAnswer {
    /// The timeline in the response, verified or not.
    pub fn timeline(&self) -> Option<Timeline> {
        match self {
            Self::Answered { timeline, .. } => *timeline,
            Self::Returning { wal, .. } => wal.timeline,
            Self::Unverified(answer) => answer.timeline(),
            Self::Unreachable(_) => None,
        }
    }
}
