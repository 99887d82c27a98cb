//! The steps that repair a member. A command for another host is written `on HOST: COMMAND`.

use serde_json::Value;

use crate::answers::servers::removal_from_file;
use crate::view::{Row, bytes};
use pgherd_cluster::faulty_setting::{FaultySetting, is_named};
use pgherd_cluster::tags::is_truthy;
use pgherd_config::backup::shell_quote;
use pgherd_config::by_role::{PARAMETERS, with_variants};
use pgherd_config::merge::text;

use super::Facts;

impl Facts<'_> {
    /// What repairs this member, the most direct step first. Empty: it works, or the cause is not known.
    pub(super) fn repairs(&self, name: &str) -> Vec<String> {
        let Some(row) = self.row(name) else { return Vec::new() };
        let (cluster, member) = (&self.survey.cluster, shell_quote(name));
        let mut next = Vec::new();
        if self.silence(name).is_some() {
            next.push(self.members.start_advice(name));
        }
        if self.survey.settings.pause && !row.serves() && row.state != "running" {
            next.push(format!("pgherdctl resume {cluster}   (in maintenance mode, no agent starts a server)"));
        }
        if row.full_disk().is_some() {
            next.push(format!("free space on {name}; it then goes on by itself"));
        } else if let Some(failure) = row.report.failure.as_ref().filter(|_| !row.serves()) {
            next.extend(self.repair_of_failure(row, failure));
        } else if row.has_damaged_files() {
            next.push(self.members.log_advice(name, ""));
        }
        let reinit = format!("pgherdctl reinit {cluster} {member}   (deletes its data and copies the leader's)");
        // Without a leader, this member's data may be the best that are left.
        let has_source = self.survey.view.leader_name().is_some_and(|leader| leader != name);
        let mut said = self.decisions.get(name).into_iter().chain(&row.report.failure);
        if has_source && !row.serves() && said.any(|reason| reason.contains("reinitialize")) {
            next.push(reinit);
        } else if has_source && next.contains(&self.members.log_advice(name, "")) {
            next.push(format!("if its files are damaged: {reinit}"));
        }
        let sql = |statement: &str| format!("pgherdctl psql {cluster} -m {member} -- -c '{statement}'");
        if self.is_replay_paused(name) {
            next.push(sql("SELECT pg_wal_replay_resume()"));
        } else if self.unreplayed(row).is_some() {
            let queries = sql("SELECT pid, xact_start, query FROM pg_stat_activity WHERE backend_xmin IS NOT NULL");
            next.push(format!("{queries}   (pg_terminate_backend ends one)"));
        }
        if row.report.archiving.is_some_and(|it| it.is_behind || it.foreign_timeline.is_some()) {
            next.push(self.members.archive_advice(name));
        }
        if row.is_pending_restart && row.serves() && !row.role.is_leader() {
            next.push(format!("pgherdctl restart {cluster} {member}"));
        } else if row.is_pending_restart && row.serves() {
            next.push(format!("pgherdctl roll {cluster}"));
        }
        next
    }

    /// Why a standby has not replayed the WAL that it has. `None`: it keeps up, or waits on purpose.
    pub(super) fn replay_reason(&self, row: &Row) -> Option<String> {
        if self.is_replay_paused(&row.name) {
            return Some(format!("the replay of WAL is paused on {}", row.name));
        }
        let waiting = bytes(self.unreplayed(row)?);
        let cause = match row.report.is_replay_held {
            true => "a query holds that up, which the agent ends if the cluster waits for it",
            false => "a query or its disk may hold that up",
        };
        Some(format!("{} has not replayed {waiting} of its WAL: {cause}", row.name))
    }

    fn xlog(&self, name: &str, field: &str) -> Option<&Value> {
        self.survey.status(name)?.data.get("xlog")?.get(field)
    }

    fn is_replay_paused(&self, name: &str) -> bool {
        self.xlog(name, "paused").is_some_and(is_truthy)
    }

    /// The WAL that the standby has received and not replayed, in bytes, if that is more than a leader may lack, or
    /// if the replay stands still.
    fn unreplayed(&self, row: &Row) -> Option<u64> {
        let position = |field| self.xlog(&row.name, field)?.as_u64();
        let waiting = position("received_location")?.checked_sub(position("replayed_location")?)?;
        let is_much = waiting > self.survey.settings.maximum_lag_on_failover_bytes && !row.is_delayed();
        (is_much || row.report.is_replay_held).then_some(waiting)
    }

    /// Where the cause of a failed start or a missing stream can be corrected.
    fn repair_of_failure(&self, row: &Row, failure: &str) -> Option<String> {
        let (cluster, name) = (&self.survey.cluster, &row.name);
        let shared = self.survey.view.config_document().and_then(|document| document.get("postgresql"));
        if failure.contains("pg_hba.conf") {
            return Some(match with_variants("pg_hba").find_map(|key| shared?.get(key)) {
                Some(_) => format!("pgherdctl edit-config {cluster} --undo   (if the last change was to pg_hba)"),
                None => "correct postgresql.pg_hba in the members' files, or their pg_hba.conf".to_owned(),
            });
        }
        let of_cluster = with_variants(PARAMETERS).find_map(|mapping| {
            let mut parameters = shared?.get(&mapping)?.as_object()?.iter();
            let (key, _) = parameters.find(|(key, value)| is_named(failure, key, &text(value)))?;
            Some(if mapping == PARAMETERS {
                ("-p", key.clone())
            } else {
                ("-s", format!("postgresql.{mapping}.{key}"))
            })
        });
        match (&row.report.faulty_setting, of_cluster) {
            (Some(FaultySetting { name: key, file: Some(file) }), _) => Some(removal_from_file(name, key, file)),
            (_, Some((option, key))) => Some(format!(
                "pgherdctl edit-config {cluster} {option} {}   (removes it; or give it a correct value)",
                shell_quote(&format!("{key}=null"))
            )),
            (Some(FaultySetting { name: key, file: None }), None) => Some(format!(
                "correct postgresql.parameters.{key} in the file of {name}; then: pgherdctl reload {cluster} {}",
                shell_quote(name)
            )),
            (None, None) if row.report.connecting_since.is_some() => None,
            // The message names none of the settings that add up to it.
            (None, None) if failure.contains("shared memory") => {
                Some(format!("pgherdctl edit-config {cluster} --undo   (if the last change needs that memory)"))
            }
            (None, None) => Some(self.members.log_advice(name, "")),
        }
    }
}
