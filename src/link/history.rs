//! Notices that a side has gone back in time. A publisher sends each change once, so the link then goes on as if
//! nothing were missing. It stays in doubt until a comparison holds.

use super::Link;
use super::error::LinkError;
use pgherd_cluster::link::LinkSide;
use pgherd_cluster::upgrade::UpgradeRecord;

/// The last entry of the timeline's history that a recovery to a target has written. A failover has no target.
const LAST_RESTORE: &str = "SELECT line FROM regexp_split_to_table(encode(pg_read_binary_file(format('pg_wal/%s.history', \
      left(pg_walfile_name(pg_current_wal_lsn()), 8)), 0, 16000000, true), 'escape'), '\\n') WITH ORDINALITY lines (line, number) \
    WHERE line ~ '^[0-9]' AND line !~ 'no recovery target specified$' ORDER BY number DESC LIMIT 1";

impl Link<'_> {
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

    /// Records that rows may differ, until a comparison holds.
    pub(super) async fn doubt(&self) -> Result<(), LinkError> {
        self.save(|settings| (settings.is_in_doubt, settings.compared) = (true, None)).await
    }

    /// Fails if a side may have gone back in time since the last comparison that held.
    pub(super) async fn check_history(&self) -> Result<(), LinkError> {
        let (now, settings) = (self.history().await?, self.settings());
        // An upgrade empties the history.
        let is_back = |side: &LinkSide| {
            !now[*side].is_empty() && settings.history.as_ref().is_some_and(|known| known[*side] != now[*side])
        };
        let cause = match LinkSide::BOTH.into_iter().find(is_back) {
            Some(side) => format!("{} has gone back in time", self.label(side)),
            None if settings.is_in_doubt => "a subscription was disabled, as it is after a restore".to_owned(),
            None => return Ok(()),
        };
        self.doubt().await?;
        let error = LinkError::new(format!("the sides of link {} may have different rows", self.dbname));
        Err(error.because(cause).next(self.command("compare")))
    }
}
