//! A member's published value.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::lsn::Lsn;
use super::names::MemberName;
use super::role::{PostgresState, Role};
use super::tags::{Tags, as_boolish, as_integer};
use super::timeline::Timeline;
use super::version::{Session, Version};

/// The field of a member's value that identifies pgherd; it contains the release.
pub const PGHERD_VERSION: &str = "pgherd";

/// The field in which a standby reports since when it has waited for its upstream, in seconds since the epoch. Only
/// present after a long wait.
pub const CONNECTING_SINCE: &str = "connecting_since";

/// A member as it is stored under `members/`. The value is kept as it was read, including unknown fields and the order
/// of keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The last component of the key.
    pub name: MemberName,
    /// Version of the key.
    pub version: Version,
    /// The lease or session that the key belongs to, if any.
    pub session: Option<Session>,
    /// The JSON object; empty when the value is not one.
    pub data: Map<String, Value>,
}

impl Member {
    /// A member without a published value, for example one that only the leader key names.
    pub fn unknown(name: MemberName) -> Self {
        Self { name, ..Self::default() }
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.data.get(key).and_then(Value::as_str)
    }

    fn lsn(&self, key: &str) -> Option<Lsn> {
        let value = as_integer(self.data.get(key)?)?;
        u64::try_from(value).ok().map(Lsn)
    }

    /// `postgres://HOST:PORT/DBNAME`.
    pub fn conn_url(&self) -> Option<&str> {
        self.text("conn_url").filter(|url| !url.is_empty())
    }

    /// The address of the REST API, ending in `/patroni`.
    pub fn api_url(&self) -> Option<&str> {
        self.text("api_url").filter(|url| !url.is_empty())
    }

    /// The published state; `None` when it is unknown.
    pub fn state(&self) -> Option<PostgresState> {
        PostgresState::parse(self.text("state")?)
    }

    /// The published state as text; `unknown` when absent.
    pub fn state_text(&self) -> &str {
        self.text("state").unwrap_or("unknown")
    }

    /// Whether the state is `running`.
    pub fn is_running(&self) -> bool {
        self.state() == Some(PostgresState::Running)
    }

    /// The published role.
    pub fn role(&self) -> Option<Role> {
        Role::parse(self.text("role")?)
    }

    /// The version of the agent as numbers, `4.1.5` as `[4, 1, 5]`; `None` when absent or not dotted integers.
    pub fn agent_version(&self) -> Option<Vec<u32>> {
        self.text("version")?.split('.').map(|part| part.parse().ok()).collect()
    }

    /// Whether the member runs pgherd and not Patroni, which publishes the same `version`.
    pub fn runs_pgherd(&self) -> bool {
        self.data.contains_key(PGHERD_VERSION)
    }

    /// Where the member runs; `None`: it has no site, or its agent knows none.
    pub fn site(&self) -> Option<&str> {
        self.text("site").filter(|site| !site.is_empty())
    }

    /// The published tags.
    pub fn tags(&self) -> Tags {
        self.data.get("tags").and_then(Value::as_object).cloned().map(Tags).unwrap_or_default()
    }

    /// The WAL position: the flush LSN of a primary, the higher of received and replayed of a standby.
    pub fn xlog_location(&self) -> Option<Lsn> {
        self.lsn("xlog_location")
    }

    /// The last replayed position of a standby.
    pub fn replay_lsn(&self) -> Option<Lsn> {
        self.lsn("replay_lsn")
    }

    /// The last received position of a standby.
    pub fn receive_lsn(&self) -> Option<Lsn> {
        self.lsn("receive_lsn")
    }

    /// Since when it has waited for its upstream, in seconds since the epoch; only after a long wait.
    pub fn connecting_since(&self) -> Option<i64> {
        self.data.get(CONNECTING_SINCE)?.as_i64()
    }

    /// The timeline the member is on.
    pub fn timeline(&self) -> Option<Timeline> {
        let number = as_integer(self.data.get("timeline")?)?;
        u32::try_from(number).ok().filter(|n| *n > 0).map(Timeline)
    }

    /// `streaming` or `in archive recovery`.
    pub fn replication_state(&self) -> Option<&str> {
        self.text("replication_state").filter(|text| !text.is_empty())
    }

    /// Whether it is a running standby that receives WAL from its upstream.
    pub fn is_streaming(&self) -> bool {
        self.is_running() && self.replication_state() == Some("streaming")
    }

    /// Whether a parameter change waits for a restart.
    pub fn pending_restart(&self) -> bool {
        self.data.get("pending_restart").and_then(as_boolish).unwrap_or(false)
    }

    /// Whether the member has recognised maintenance mode.
    pub fn is_paused(&self) -> bool {
        self.data.get("pause").and_then(as_boolish).unwrap_or(false)
    }

    /// Whether others can rewind from this member: its role is primary, and `checkpoint_after_promote` is absent
    /// because the checkpoint after its promotion is complete.
    pub fn is_ready_for_rewind(&self) -> bool {
        self.role() == Some(Role::Primary) && !self.data.contains_key("checkpoint_after_promote")
    }

    /// Host and port of PostgreSQL from `conn_url` (or from `conn_kwargs` of old members); the default port is 5432.
    /// Brackets of IPv6 addresses are removed.
    pub fn address(&self) -> Option<(String, u16)> {
        if let Some(parts) = self.data.get("conn_kwargs").and_then(Value::as_object) {
            let host = parts.get("host").and_then(Value::as_str);
            let port = parts.get("port").and_then(as_integer).and_then(|n| u16::try_from(n).ok());
            if let Some(host) = host {
                return Some((host.to_owned(), port.unwrap_or(5432)));
            }
        }
        parse_conn_url(self.conn_url()?).map(|(host, port, _)| (host, port))
    }

    /// The database in `conn_url`.
    pub fn database(&self) -> Option<String> {
        parse_conn_url(self.conn_url()?)?.2
    }
}

/// Splits `postgres://HOST:PORT/DBNAME?…` into host, port (5432 when absent) and database.
pub fn parse_conn_url(url: &str) -> Option<(String, u16, Option<String>)> {
    let rest = url.split_once("://")?.1;
    let rest = rest.split(['?', '#']).next()?;
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let (host, port) = match authority.strip_prefix('[') {
        Some(v6) => {
            let (host, rest) = v6.split_once(']')?;
            (host, rest.strip_prefix(':'))
        }
        None => match authority.rsplit_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (authority, None),
        },
    };
    let port = match port.filter(|text| !text.is_empty()) {
        Some(text) => text.parse().ok()?,
        None => 5432,
    };
    let database = (!path.is_empty()).then(|| path.to_owned());
    (!host.is_empty()).then(|| (host.to_owned(), port, database))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conn_urls() {
        let parsed = parse_conn_url("postgres://10.0.0.1:6432/app").unwrap();
        assert_eq!(parsed, ("10.0.0.1".to_owned(), 6432, Some("app".to_owned())));
        assert_eq!(parse_conn_url("postgres://db/app").unwrap().1, 5432);
        assert_eq!(parse_conn_url("postgres://[fe80::1]:5433/x").unwrap().0, "fe80::1");
        assert_eq!(parse_conn_url("postgres://u:p@h:1/x?a=b").unwrap().0, "h");
        assert!(parse_conn_url("nonsense").is_none());
        assert!(parse_conn_url("postgres://h:99999/x").is_none());
    }

    #[test]
    fn lenient_fields() {
        let data = serde_json::from_str(
            r#"{"xlog_location":"123","timeline":0,"version":"4.1.5","role":"master","state":"weird"}"#,
        )
        .unwrap();
        let member = Member { data, ..Member::unknown("a".into()) };
        assert_eq!(member.xlog_location(), Some(Lsn(123)));
        assert_eq!(member.timeline(), None);
        assert_eq!(member.agent_version(), Some(vec![4, 1, 5]));
        assert_eq!(member.role(), Some(Role::Primary));
        assert_eq!(member.state(), None);
        assert_eq!(member.state_text(), "weird");
    }
}
