//! Point-in-time recovery of a cluster. Times are in seconds since the epoch.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::lsn::Lsn;
use super::tags::is_truthy;
use super::timeline::{HistoryLine, Timeline};

/// How far WAL is replayed (PostgreSQL's manual, "Recovery Target").
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    /// All transactions that were committed up to this time.
    Time(Timestamp),
    /// Up to this restore point.
    Name(String),
    /// Up to this position.
    Lsn(Lsn),
    /// Up to this transaction, inclusive.
    Xid(u32),
    /// Only as far as the backup needs to be consistent.
    Immediate,
    /// All archived WAL.
    End,
}

impl RestoreTarget {
    /// Reads `to` (a time with its offset), `to_name`, `to_lsn`, `to_xid` or `immediate`; [`Self::End`] without any of
    /// them.
    ///
    /// # Errors
    ///
    /// When several targets are given, or the value is invalid.
    pub fn read(section: &Map<String, Value>) -> Result<Self, String> {
        const KEYS: [&str; 5] = ["to", "to_name", "to_lsn", "to_xid", "immediate"];
        let given = |key: &&str| section.get(*key).is_some_and(is_truthy);
        let mut keys = KEYS.into_iter().filter(given);
        let Some(key) = keys.next() else { return Ok(Self::End) };
        if keys.next().is_some() {
            return Err(format!("several targets are named; keep one of {}", KEYS.join(", ")));
        }
        let text = section[key].as_str().map_or_else(|| section[key].to_string(), str::to_owned);
        match key {
            "to" => text.parse().map(Self::Time).map_err(|_| {
                format!("to: '{text}' is not a time with an offset; write for example '2026-01-31 12:00:00+00'")
            }),
            // `pg_create_restore_point` accepts any name, so only characters that would break PostgreSQL's
            // configuration are refused.
            "to_name" if text.len() < 64 && !text.contains(|c: char| c.is_control() || "'\\".contains(c)) => {
                Ok(Self::Name(text))
            }
            "to_name" => Err(format!("to_name: '{text}' is not a valid name of a restore point")),
            "to_lsn" => text
                .parse()
                .map(Self::Lsn)
                .map_err(|_| format!("to_lsn: '{text}' is not a WAL position such as 0/3000060")),
            "to_xid" => text.parse().map(Self::Xid).map_err(|_| format!("to_xid: '{text}' is not a transaction ID")),
            _ => Ok(Self::Immediate),
        }
    }

    /// Like [`Self::read`], for fields that a person or a script has written. `others`: those that are no target.
    ///
    /// # Errors
    ///
    /// Also when there is no target, but an empty or unknown field: that must not become a restore to the end.
    pub fn read_strictly(section: &Map<String, Value>, others: &[&str]) -> Result<Self, String> {
        let target = Self::read(section)?;
        let is_to_end = section.get("to_end").is_some_and(is_truthy);
        let is_meant = |(key, value): &(&String, &Value)| **value != false && !others.contains(&key.as_str());
        match section.iter().find(is_meant).filter(|_| target == Self::End && !is_to_end) {
            Some((key, _)) => Err(format!(
                "{key}: it is empty or unknown; choose a target: to, to_name, to_lsn, to_xid, immediate or to_end"
            )),
            None => Ok(target),
        }
    }

    /// The target as text for messages.
    pub fn description(&self) -> String {
        match self {
            Self::Time(at) => format!("as it was at {}", at.strftime("%Y-%m-%d %H:%M:%S%.f UTC")),
            Self::Name(name) => format!("as it was at restore point {name}"),
            Self::Lsn(lsn) => format!("as it was at position {lsn}"),
            Self::Xid(xid) => format!("as it was after transaction {xid}"),
            Self::Immediate => "as of the end of the backup".to_owned(),
            Self::End => "as of the end of the archived WAL".to_owned(),
        }
    }
}

/// A named position in the WAL. It is stored as an annotation of the backup before it in the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// See [`Self::is_name`].
    pub name: String,
    /// When it was created.
    pub at: i64,
    /// Its timeline.
    pub timeline: Timeline,
    /// Its position.
    pub lsn: Lsn,
}

impl RestorePoint {
    /// Whether it is a valid name: up to 63 bytes (PostgreSQL's limit), without characters that are special in a shell,
    /// a table or an annotation.
    pub fn is_name(name: &str) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
        (1..64).contains(&name.len()) && name.bytes().all(is_plain)
    }

    /// Whether recovery along this branch reaches the point. That is not so for a point in WAL that an earlier restore
    /// has discarded.
    pub fn is_on(&self, branch: &Branch) -> bool {
        branch.has(Some(self.timeline), self.lsn)
    }
}

/// A test of a backup: it was restored beside the cluster, started and read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    /// End time.
    pub at: i64,
    /// Duration in seconds.
    pub took: i64,
    /// The error message; `None`: it succeeded.
    pub problem: Option<String>,
}

/// A request for point-in-time recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>", into = "Map<String, Value>")]
pub struct RestoreOrder {
    /// How far to replay WAL.
    pub target: RestoreTarget,
    /// The timeline to follow, if it is not the cluster's: one that an earlier restore has left.
    pub timeline: Option<Timeline>,
    /// The name of the backup to start from; `None`: the newest one that fits.
    pub backup: Option<String>,
}

impl RestoreOrder {
    /// This backup, by default the newest, with all archived WAL.
    pub fn to_end(backup: Option<String>) -> Self {
        Self { target: RestoreTarget::End, timeline: None, backup }
    }
}

impl TryFrom<Map<String, Value>> for RestoreOrder {
    type Error = String;

    /// Reads `timeline`, `backup`, and a target as in [`RestoreTarget::read`].
    fn try_from(body: Map<String, Value>) -> Result<Self, String> {
        let given = |key: &str| body.get(key).filter(|value| !value.is_null());
        let timeline = given("timeline").map(|number| {
            let number = number.as_u64().and_then(|number| u32::try_from(number).ok()).filter(|number| *number > 0);
            number.map(Timeline).ok_or("timeline is not a valid timeline number")
        });
        let backup = given("backup").map(|name| name.as_str().map(str::to_owned).ok_or("backup is no text"));
        Ok(Self { timeline: timeline.transpose()?, target: RestoreTarget::read(&body)?, backup: backup.transpose()? })
    }
}

impl From<RestoreOrder> for Map<String, Value> {
    fn from(order: RestoreOrder) -> Self {
        let target: (&str, Value) = match order.target {
            RestoreTarget::Time(at) => ("to", at.to_string().into()),
            RestoreTarget::Name(name) => ("to_name", name.into()),
            RestoreTarget::Lsn(lsn) => ("to_lsn", lsn.to_string().into()),
            RestoreTarget::Xid(xid) => ("to_xid", xid.to_string().into()),
            RestoreTarget::Immediate => ("immediate", true.into()),
            RestoreTarget::End => ("to_end", true.into()),
        };
        let timeline = order.timeline.map(|timeline| ("timeline", timeline.0.into()));
        let fields = [Some(target), timeline, order.backup.map(|name| ("backup", name.into()))];
        fields.into_iter().flatten().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// What a restore reports besides its outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// The arguments of `pgherdctl restore` that undo it.
    pub way_back: Option<String>,
    /// The directories on the leader that contain the data from before it.
    pub kept: Vec<String>,
}

/// How a restore will be done. It is computed before anything is changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The cluster's name in the repository (pgBackRest's stanza).
    pub stanza: String,
    /// The backup to start from.
    pub backup: String,
    /// Its start time.
    #[serde(default)]
    pub started: i64,
    /// Its end time.
    pub ended: i64,
    /// The timeline to follow.
    pub timeline: Timeline,
    /// Size of the restored cluster, without the WAL since the backup.
    pub size_bytes: u64,
    /// Free space on that file system.
    pub free_bytes: u64,
    /// The directories of the cluster's tablespaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<String>,
    /// Why it is not known whether the archive has all WAL for a restore of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_wal: Option<String>,
    /// For a clone: the primary was not seen to archive its latest WAL, and `unknown_wal` says why.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unarchived_wal: bool,
}

/// A timeline with the timelines that lead to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Branch {
    /// The timeline; `None`: unknown, and every position counts as part of the branch.
    pub timeline: Option<Timeline>,
    /// Its history.
    pub lines: Vec<HistoryLine>,
}

impl Branch {
    /// Whether the position is part of this branch.
    pub(super) fn has(&self, timeline: Option<Timeline>, lsn: Lsn) -> bool {
        let (Some(own), Some(timeline)) = (self.timeline, timeline) else { return true };
        own == timeline || self.lines.iter().any(|line| line.timeline == timeline && lsn <= line.switch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn one_target_is_parsed_and_invalid_ones_are_refused() {
        let read = |section: Value| RestoreTarget::read(section.as_object().unwrap());
        let moment = "2026-12-21T08:00:00.25Z".parse().unwrap();
        assert_eq!(read(json!({"to": "2026-12-21 09:00:00.25+01"})), Ok(RestoreTarget::Time(moment)));
        assert_eq!(RestoreTarget::Time(moment).description(), "as it was at 2026-12-21 08:00:00.25 UTC");
        assert_eq!(read(json!({"to_xid": 7})), Ok(RestoreTarget::Xid(7)));
        assert_eq!(read(json!({"to_lsn": "0/10"})), Ok(RestoreTarget::Lsn(Lsn(16))));
        assert_eq!(read(json!({"immediate": true, "to": null})), Ok(RestoreTarget::Immediate));
        assert_eq!(read(json!({})), Ok(RestoreTarget::End));
        for (section, text) in [
            (json!({"to": "2026-12-21 08:00:00"}), "not a time with an offset"),
            (json!({"to": "x", "to_name": "y"}), "several targets"),
            (json!({"to_name": "a'b"}), "not a valid name"),
            (json!({"to_lsn": "x"}), "not a WAL position"),
            (json!({"to_xid": -1}), "not a transaction ID"),
        ] {
            let why = read(section).unwrap_err();
            assert!(why.contains(text), "{why}");
        }
    }

    #[test]
    fn a_branch_contains_its_history() {
        let line = |timeline, switch| HistoryLine {
            timeline: Timeline(timeline),
            switch: Lsn(switch),
            reason: String::new(),
            timestamp: None,
            new_leader: None,
        };
        let branch = Branch { timeline: Some(Timeline(4)), lines: vec![line(1, 100), line(3, 200)] };
        let has = |timeline, lsn| branch.has(Some(Timeline(timeline)), Lsn(lsn));
        assert!(has(1, 100) && has(3, 150) && has(4, 9_999));
        assert!(!has(1, 101) && !has(2, 50) && !has(3, 201) && !has(5, 1));
        assert!(Branch::default().has(Some(Timeline(9)), Lsn(1)) && branch.has(None, Lsn(1)));
    }
}
