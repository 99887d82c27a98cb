//! Notices that a side has gone back in time, by an order or by a failover after a crash. A publisher sends each change
//! once, so the link then goes on as if nothing were missing. It stays in doubt until a comparison holds.

use super::Link;
use super::error::LinkError;
use pgherd_cluster::link::{LinkPhase, LinkSide};
use pgherd_cluster::upgrade::UpgradeRecord;
use pgherd_cluster::{Cause, LeaderChange};
use pgherd_operations::link::turns::TurnStore as _;

/// The last entry of the timeline's history that a recovery to a target has written. A failover has no target.
const LAST_RESTORE: &str = "SELECT line FROM regexp_split_to_table(encode(pg_read_binary_file(format('pg_wal/%s.history', \
      left(pg_walfile_name(pg_current_wal_lsn()), 8)), 0, 16000000, true), 'escape'), '\\n') WITH ORDINALITY lines (line, number) \
    WHERE line ~ '^[0-9]' AND line !~ 'no recovery target specified$' ORDER BY number DESC LIMIT 1";

/// Whether the next leader of a following side may lack a commit that the old leader has confirmed to the publisher.
/// That needs `--fast`, or a postmaster that has died before its other processes: a subscription then stops waiting for
/// the standby. Only an old leader that has stopped its server itself, and has said where, rules that out.
fn may_lose_rows(change: &LeaderChange, is_fast: bool) -> bool {
    let may_have_crashed = match change.cause {
        // To the other members, a host whose processes are all killed looks like a lost one.
        Cause::Server | Cause::Agent | Cause::Host | Cause::Lease | Cause::Unknown => true,
        Cause::Operator | Cause::Shutdown | Cause::Dcs | Cause::Network => change.left_bytes.is_none(),
    };
    (is_fast || may_have_crashed) && change.left_bytes != Some(0) && change.left_commits != Some(0)
}

impl Link<'_> {
    async fn leader_changes(&self, side: LinkSide) -> Result<Vec<LeaderChange>, LinkError> {
        let Some(end) = self.cluster(side) else { return Ok(Vec::new()) };
        let operations = end.access.operations().await?;
        Ok(operations.iter().filter_map(|it| it.leader_change.clone()).collect())
    }

    /// By side, the time of the last change of the leader, in milliseconds since the epoch; 0: there was none.
    pub(super) async fn last_leader_changes(&self) -> Result<[i64; 2], LinkError> {
        let mut times = [0; 2];
        for side in LinkSide::BOTH {
            times[side] = self.leader_changes(side).await?.iter().map(|change| change.at_ms).max().unwrap_or(0);
        }
        Ok(times)
    }

    /// By side, a text that changes with a restore and with the way back of an upgrade. It is empty without these, and
    /// for a source without a superuser.
    pub(super) async fn history(&self) -> Result<[String; 2], LinkError> {
        let mut found = [String::new(), String::new()];
        for side in LinkSide::BOTH {
            if self.on(side).facts().await?.is_superuser {
                found[side] = self.on(side).value::<Option<String>>(LAST_RESTORE).await?.unwrap_or_default();
            }
            let upgrade = self.cluster(side).and_then(|end| UpgradeRecord::of(&end.view));
            found[side].extend(upgrade.filter(|it| it.back_to.is_some()).map(|it| format!(" back from {}", it.to_id)));
        }
        Ok(found)
    }

    /// Whether the target has gone back to before a cut-over after which the source has followed it. The source then
    /// has later rows, but not the values of their sequences.
    pub(super) async fn is_overtaken(&self) -> Result<bool, LinkError> {
        let turn = self.pair.read().await?;
        let is_before = turn.writer == LinkSide::Source && turn.phase != LinkPhase::CutOver;
        if !is_before || self.settings().is_both_ways {
            return Ok(false);
        }
        // A cut-over that another command runs may have gone on meanwhile.
        let follows = self.subscription(LinkSide::Target).await?.is_some_and(|found| found.is_enabled);
        Ok(follows && self.pair.read().await? == turn)
    }

    /// Records that rows may differ, until a comparison holds.
    pub(super) async fn doubt(&self) -> Result<(), LinkError> {
        self.save(|settings| (settings.is_in_doubt, settings.compared) = (true, None)).await
    }

    /// Fails if a side may have gone back in time since the last comparison that held.
    pub(super) async fn check_history(&self) -> Result<(), LinkError> {
        let Some(cause) = self.notice_history().await? else { return Ok(()) };
        let error = LinkError::new(format!("the sides of link {} may have different rows", self.dbname));
        Err(error.because(cause).next(self.command("compare")))
    }

    /// Records the doubt if a side may have gone back in time, and returns its cause.
    pub(super) async fn notice_history(&self) -> Result<Option<String>, LinkError> {
        let (now, settings) = (self.history().await?, self.settings());
        // An upgrade empties the history.
        let is_back = |side: &LinkSide| {
            !now[*side].is_empty() && settings.history.as_ref().is_some_and(|known| known[*side] != now[*side])
        };
        let mut crashed = None;
        for side in self.publishers(&self.pair.read().await?).into_iter().map(LinkSide::other) {
            let may_lack = |it: &LeaderChange| {
                it.at_ms > settings.known_leader_changes[side] && may_lose_rows(it, settings.is_fast)
            };
            crashed = crashed.or(self.leader_changes(side).await?.iter().any(may_lack).then_some(side));
        }
        let cause = match (LinkSide::BOTH.into_iter().find(is_back), crashed) {
            (Some(side), _) => format!("{} has gone back in time", self.label(side)),
            (None, Some(side)) => {
                let when = if settings.is_fast { "with --fast" } else { "after a crash or the loss of a host" };
                format!("{} has failed over {when}, and may lack the last rows before that", self.label(side))
            }
            (None, None) if settings.is_in_doubt => {
                "a comparison has found a difference, a failover may have lost rows, or a subscription or a trigger of \
                 the link was disabled, as after a restore"
                    .to_owned()
            }
            (None, None) => return Ok(None),
        };
        self.doubt().await?;
        Ok(Some(cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::Timeline;

    #[test]
    fn a_change_of_the_leader_is_safe_only_if_the_old_leader_has_said_so() {
        // The bytes and commits that the old leader has left, and whether rows may be lost without and with `--fast`.
        let rows = [
            (Cause::Operator, Some(0), None, [false, false]),
            (Cause::Operator, None, None, [true, true]),
            (Cause::Dcs, Some(90), Some(1), [false, true]),
            (Cause::Network, None, None, [true, true]),
            (Cause::Host, None, None, [true, true]),
            (Cause::Host, Some(90), Some(1), [true, true]),
            (Cause::Host, Some(90), Some(0), [false, false]),
            (Cause::Lease, Some(90), None, [true, true]),
            (Cause::Server, Some(90), Some(1), [true, true]),
        ];
        for (cause, left_bytes, left_commits, expected) in rows {
            let change = LeaderChange {
                timeline: Timeline(2),
                from: Some("a".into()),
                to: "b".into(),
                cause,
                at_ms: 1,
                pause_ms: None,
                is_pause_estimated: false,
                left_bytes,
                left_commits,
            };
            assert_eq!([false, true].map(|is_fast| may_lose_rows(&change, is_fast)), expected, "{change:?}");
        }
    }
}
