//! Runs the procedure of `operations::generation` on the founder's host.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::reporter::OpenRecord;
use super::steps::pgherdctl;
use super::{Machine, SHORT_PAUSE, probe};
use crate::setup::external_dcs::{self, unusable};
use crate::setup::places::Places;
use crate::setup::{host, say, written};
use pgherd_cluster::fleet::{DataOrigin, HostPhase};
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult};
use pgherd_cluster::{Operation, Operations};
use pgherd_config::LocalConfig;
use pgherd_ctl::Exit;
use pgherd_dcs::update_operations;
use pgherd_etcd::OwnEtcd;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::{Failure, chain};
use pgherd_operations::generation::{FleetRecovery, FounderPorts, FounderState, GenerationPhase, GenerationPlan};
use pgherd_operations::record::{RunOrigin, RunRecord, RunStore};
use pgherd_operations::runner;
use pgherd_postgres::create::last_commit;
use pgherd_postgres::version;

/// How long the query for the last commit may take.
const QUERY_LIMIT: Duration = Duration::from_secs(10);

struct Founder {
    places: Places,
    local: LocalConfig,
    /// What `op list` and `events` show, without the outcome.
    operation: Operation,
    /// The beginning of the outcome: `generation 2 has the commits of the backups`.
    subject: String,
    /// Returns the rest of it.
    query: String,
    /// The dynamic configuration in the fleet's record.
    config: Option<Map<String, Value>>,
    /// The major version of PostgreSQL in that record.
    major: Option<u32>,
}

impl Machine<'_> {
    /// It ends early for a signal, or for a later generation.
    pub(super) async fn recover(&mut self, record: &OpenRecord) -> Result<(), Failure> {
        let (scope, content) = (&self.config.scope, &record.content);
        let (local, number) = (written(&self.places, scope)?, content.number());
        let is_restored = content.generation.as_ref().is_some_and(|it| it.origin == DataOrigin::Backups);
        let run = Run {
            // The DCS may have the generations of an earlier record.
            id: format!("generation-{number}-{:.4}", record.id),
            at_ms: SystemClock.now_ms(),
            command: "fleet recover".to_owned(),
            actor: Some(format!("pgherd up on {}", local.name)),
            ..Run::default()
        };
        let source = if is_restored { "the backups" } else { local.name.as_str() };
        let mut procedure = FleetRecovery {
            plan: GenerationPlan { is_restored, has_own_etcd: self.config.policy.has_own_etcd },
            ports: Founder {
                places: self.places.clone(),
                operation: run.as_operation(),
                subject: format!("generation {number} has the commits of {source}"),
                query: match is_restored {
                    true => format!("SELECT pg_catalog.pg_read_file('{}')", last_commit::FILE),
                    false => last_commit::QUERY.to_owned(),
                },
                config: content.state.as_ref().map(|state| state.config.clone()),
                major: content.state.as_ref().map(|state| state.major),
                local,
            },
        };
        let dcs = external_dcs::open(&self.places.member(scope), scope)?;
        let store = RunStore { dcs, clock: Arc::new(SystemClock), stop: CancellationToken::new() };
        let run = RunRecord::new(store, run, RunOrigin::Local, false);
        let end = self.unless_interrupted(Box::pin(runner::run(&mut procedure, &run, || true))).await;
        let outcome = end.ok_or_else(|| Failure::new("interrupted"))?.outcome;
        if outcome.result != RunResult::Done {
            return Err(Failure::new(outcome.text()));
        }
        self.tell(&format!("has recovered the cluster: {}", outcome.message));
        self.recovered = Some(outcome.message);
        Ok(())
    }
}

impl FounderPorts for Founder {
    async fn look(&mut self) -> FounderState {
        let seen = probe::probe(&self.places, &self.local, false).await;
        match seen.view {
            _ if seen.report.phase == HostPhase::Leads => FounderState::Leads,
            None => FounderState::WithoutDcs,
            Some(view) if view.leader_name().is_some() || view.member(&self.local.name).is_none() => {
                FounderState::Waiting
            }
            Some(_) => FounderState::Candidate,
        }
    }

    async fn take(&mut self, phase: GenerationPhase) -> Result<Option<String>, String> {
        let failover = ["failover", "--candidate", self.local.name.as_str(), "--force"];
        let done = match phase {
            GenerationPhase::RecoverEtcd => self.recover_etcd().await,
            GenerationPhase::Promote => pgherdctl(&self.file(), &failover, Exit::Done).await.map(drop),
            GenerationPhase::Configure => self.configure().await,
            GenerationPhase::Record => return Ok(Some(self.record().await)),
        };
        done.map(|()| None).map_err(|error| chain(&error))
    }
}

impl Founder {
    fn file(&self) -> PathBuf {
        self.places.member(&self.local.scope)
    }

    async fn recover_etcd(&self) -> Result<(), Failure> {
        let etcd = OwnEtcd::open(&external_dcs::read(&self.file().to_string_lossy())?.dcs).map_err(Failure::new)?;
        let etcd = etcd.ok_or_else(|| Failure::new("this host runs no etcd"))?;
        // An arbiter does not learn of a new generation. And this host's server may have been recovered already.
        if !etcd.state().await.map_err(Failure::new)?.lacks_servers() {
            return Err(Failure::new("most etcd servers run; see whether they reach each other at their second port"));
        }
        etcd.order_recovery().map_err(Failure::new)?;
        let began = Instant::now();
        while !etcd.is_recovered().await {
            if began.elapsed() > OwnEtcd::RECOVER_LIMIT {
                etcd.withdraw_recovery();
                return Err(Failure::new("no new etcd server answers; see: journalctl -u pgherd-etcd"));
            }
            sleep(SHORT_PAUSE).await;
        }
        Ok(())
    }

    async fn configure(&self) -> Result<(), Failure> {
        let Some(mut config) = self.config.clone() else { return Ok(()) };
        config.shift_remove("pause");
        let dcs = external_dcs::open(&self.file(), &self.local.scope)?;
        dcs.write_config(&config, None).await.map(drop).map_err(unusable)
    }

    /// No failure of this keeps other machines from joining.
    async fn record(&self) -> String {
        let (file, query) = (self.file(), ["query", "--format", "json", "--command", &self.query]);
        let answer = timeout(QUERY_LIMIT, pgherdctl(&file, &query, Exit::Done)).await.ok().and_then(Result::ok);
        let mut message = match answer.as_deref().and_then(first_text) {
            Some(end) => format!("{} up to {end}", self.subject),
            None => format!("{}; the time of the last one is not known", self.subject),
        };
        let major = version::of_data_dir(host::data_dir(&self.local)).map(|version| version / host::MAJOR);
        if let Some((now, before)) = major.zip(self.major).filter(|(now, before)| now < before) {
            message += &format!("; it has PostgreSQL {now} again, and nothing from after the upgrade to {before}");
        }
        let outcome = RunOutcome::new(RunResult::Done, &message).recorded(SystemClock.now_ms());
        let add = |all: &mut Operations| all.put(Operation { outcome: outcome.clone(), ..self.operation.clone() });
        let added =
            async { update_operations(&*external_dcs::open(&file, &self.local.scope)?, add).await.map_err(unusable) };
        added.await.unwrap_or_else(|error| say(&format!("Warning: the recovery is not recorded: {}", chain(&error))));
        message
    }
}

/// The first value in the JSON document of `pgherdctl query`; `None` if that value is null or empty.
fn first_text(document: &str) -> Option<String> {
    let document: Value = serde_json::from_str(document).ok()?;
    document["results"][0]["rows"][0][0].as_str().map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_answers::documents::{QueryResults, StatementResult};
    use pgherd_answers::render::{self, Format};

    #[test]
    fn the_last_commit_is_read_from_the_document_of_a_query() {
        for (value, expected) in [(Some("at 0/64"), Some("at 0/64")), (Some(""), None), (None, None)] {
            let result = StatementResult { command: None, columns: vec!["end".into()], rows: vec![vec![value.into()]] };
            let results = QueryResults { cluster: "demo".into(), member: "a".into(), results: vec![result] };
            assert_eq!(first_text(&render::pgherdctl::document(&results, Format::Json)).as_deref(), expected);
        }
    }
}
