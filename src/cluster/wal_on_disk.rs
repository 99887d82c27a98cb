//! The WAL on a member's disk while its server cannot be queried.
//!
//! After a power failure, the member with the most rows may be the one whose server needs longest to start. Its agent
//! knows the end of its WAL without the server, so that the other members can wait for it instead of discarding these
//! rows. The same holds for a standby that accepts connections already, but whose position does not show the WAL that
//! it still replays.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::lsn::Lsn;
use super::member::Member;
use super::timeline::Timeline;
use super::view::ClusterView;

/// The field of a member's value, and of `GET /patroni`, that contains a [`WalOnDisk`].
pub const WAL_ON_DISK: &str = "wal_on_disk";

/// The size of a page of the WAL, and of the header of a segment's first page, in bytes.
const PAGE: u64 = 8192;
const LONGEST_HEADER: u64 = 40;

/// The WAL of a server that does not accept connections, or has not replayed it yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalOnDisk {
    /// The end of the last complete record; `None`: not known, or not yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<Lsn>,
    /// The timeline of that record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// The server is starting, or its agent will start it. Then this member takes part in the election.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub returns: bool,
}

impl WalOnDisk {
    /// Reads it from a member's value or its `GET /patroni`; `None`: the server knows its position, there are no data,
    /// or the member runs a version that does not publish it.
    pub fn of(data: &Map<String, Value>) -> Option<Self> {
        Self::deserialize(data.get(WAL_ON_DISK)?).ok()
    }

    /// Whether it may contain records after this position. The header of the next page is no record.
    pub fn may_exceed(&self, position: Lsn) -> bool {
        let header = if position.0.is_multiple_of(PAGE) { LONGEST_HEADER } else { 0 };
        self.end.is_none_or(|end| end.bytes_since(position) > header)
    }
}

/// How much more WAL this member has than every running one, in bytes. `None`: it runs, has no more, or it is unknown.
pub fn surplus(view: &ClusterView, member: &Member) -> Option<u64> {
    let wal = WalOnDisk::of(&member.data)?;
    let others = || view.members.iter().filter(|other| other.name != member.name);
    let newest = others().filter_map(Member::timeline).max();
    // A former leader may have more WAL on an abandoned timeline, which is of no use.
    if matches!((wal.timeline, newest), (Some(own), Some(newest)) if own < newest) {
        return None;
    }
    let furthest = others().filter_map(Member::xlog_location).max()?;
    wal.end.map(|end| end.bytes_since(furthest)).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::ClusterBuilder;
    use serde_json::json;

    #[test]
    fn a_stopped_member_may_have_more_wal_than_all_others() {
        let of_a = |end: u64, timeline: u32| {
            let wal = json!({"end": end, "timeline": timeline});
            let builder = ClusterBuilder::new(&["a", "b", "c"]).unlocked().member_field("a", WAL_ON_DISK, wal);
            let running = |builder: ClusterBuilder, name: &str| {
                builder.member_field(name, "xlog_location", json!(1000)).member_field(name, "timeline", json!(2))
            };
            let view = running(running(builder, "b"), "c").build();
            view.members.iter().map(|member| surplus(&view, member)).collect::<Vec<_>>()
        };
        assert_eq!(of_a(1500, 2), [Some(500), None, None]);
        assert_eq!(of_a(1000, 2), [None; 3]);
        assert_eq!(of_a(1500, 1), [None; 3], "an abandoned timeline");
    }

    #[test]
    fn only_a_record_exceeds_a_position() {
        for (end, position, exceeds) in [
            (None, 100, true),
            (Some(100), 100, false),
            (Some(100), 200, false),
            (Some(140), 100, true),
            (Some(PAGE + 40), PAGE, false),
            (Some(PAGE + 48), PAGE, true),
        ] {
            let wal = WalOnDisk { end: end.map(Lsn), ..WalOnDisk::default() };
            assert_eq!(wal.may_exceed(Lsn(position)), exceeds, "{end:?}, {position}");
        }
    }

    #[test]
    fn unknown_values_are_absent() {
        let of = |wal: Value| WalOnDisk::of(&Map::from_iter([(WAL_ON_DISK.to_owned(), wal)]));
        let known = WalOnDisk { end: Some(Lsn(70)), timeline: Some(Timeline(3)), returns: true };
        assert_eq!(json!(known), json!({"end": 70, "timeline": 3, "returns": true}));
        assert_eq!(of(json!(known)), Some(known));
        assert_eq!(json!(WalOnDisk::default()), json!({}));
        assert_eq!((of(json!({})), of(json!("x"))), (Some(WalOnDisk::default()), None));
        assert_eq!(WalOnDisk::of(&Map::new()), None);
    }
}
