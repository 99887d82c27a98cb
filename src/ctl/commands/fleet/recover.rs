//! `fleet recover`: gives the owner's consent to a new generation. The order counts only while this command runs, so
//! one that is left behind cannot take effect at a later failure.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit};
use pgherd_cluster::fleet::{FleetRecord, HostPhase, HostReport};
use pgherd_cluster::printable;
use pgherd_config::backup::shell_quote;
use pgherd_config::fleet::FleetConfig;
use pgherd_ha::fleet::Silences;
use pgherd_io::record::FleetStore;

use super::{open, unreadable};

/// The pause between two readings of the record.
const PAUSE: Duration = Duration::from_secs(1);

/// How long the command waits for the leader of the new generation. A restore can take longer, and goes on.
const LEADER_LIMIT: Duration = Duration::from_secs(3600);

/// The record, read again and again.
struct RecordWatch {
    store: FleetStore,
    record: FleetRecord,
    silences: Silences,
    read_at: Instant,
}

impl RecordWatch {
    async fn read(&mut self) -> Result<(), String> {
        self.store.id().await?;
        self.record = self.store.read().await?;
        self.silences.observe(&self.record, &BTreeSet::new(), self.read_at.elapsed());
        self.read_at = Instant::now();
        Ok(())
    }

    fn present(&self) -> impl Iterator<Item = (&String, &HostReport)> {
        self.record
            .hosts
            .iter()
            .filter(|(name, report)| self.silences.is_present(name) && report.phase != HostPhase::Farewell)
    }

    fn leader(&self) -> Option<String> {
        let leads = |report: &HostReport| self.record.is_ready(report) && report.phase == HostPhase::Leads;
        let leader = self.present().find(|(_, report)| leads(report) && self.record.is_established());
        leader.map(|(name, _)| printable::line(name).into_owned())
    }

    /// Whether the founder of the latest generation is at work.
    fn is_being_founded(&self) -> bool {
        let founder = self.record.generation.as_ref().map(|generation| &generation.founder);
        !self.record.is_established() && self.present().any(|(name, _)| Some(name) == founder)
    }

    /// What the machines say.
    fn activities(&self) -> String {
        let lines = Vec::from_iter(self.present().map(|(name, report)| format!("{name} {}", report.activity)));
        printable::line(&lines.join("; ")).into_owned()
    }
}

pub(super) async fn run(context: &Context<'_>, config: &FleetConfig, file: &Path) -> Result<Exit, CtlError> {
    let status = format!("pgherdctl fleet status {}", shell_quote(&file.to_string_lossy()));
    let (store, read_at) = (open(config, file).await?, Instant::now());
    let mut watch = RecordWatch { store, record: FleetRecord::default(), silences: Silences::default(), read_at };
    let lost = find_lost_hosts(context, config, &mut watch).await?;
    context.ui.message(&format!(
        "No report comes from {lost}. The other machines can begin a new generation. Commits that only lost hosts have \
         are lost then, and archived ones if the repository fails to deliver them. If lost hosts still run and reach \
         neither the repository nor the others, two members may accept writes."
    ))?;
    if context.extended.dry_run {
        context.report(&format!("Would let fleet {} begin a new generation", config.scope))?;
        return Ok(Exit::Done);
    }
    context.confirm("Are these hosts off?", false).await?;
    context.log.add(CommandEvent::Requested("new generation".to_owned()));
    let (before, was_established) = (watch.record.number(), watch.record.is_established());
    let leader = tokio::select! {
        biased;
        () = context.ui.wait_for_interrupt() => {
            let text = "interrupted: the order ends within seconds, and a generation that has begun goes on";
            return Err(CtlError::after_interrupt(text).with_exit(Exit::Unknown).next(status));
        }
        leader = order(context, config, &mut watch) => leader.map_err(|error| error.next(&status)),
    };
    // This only tidies up: the machines ignore an order whose counter stands still.
    let _ = watch.store.order(None).await;
    let (leader, scope) = (leader?, &config.scope);
    context.report(&match watch.record.number() {
        number if number == before && was_established => {
            format!("{leader} leads cluster {scope} again, which needed no new generation")
        }
        number => format!("{leader} leads cluster {scope}, in generation {number}"),
    })?;
    let recovered = watch.record.hosts.get(&leader).and_then(|report| report.recovered.as_ref());
    if let Some(text) = recovered.filter(|_| watch.record.number() > before || !was_established) {
        context.report(&format!("Its {}", printable::line(text)))?;
    }
    Ok(Exit::Done)
}

/// Watches until each host has written a report or missed several, and returns the names of the latter.
async fn find_lost_hosts(
    context: &Context<'_>,
    config: &FleetConfig,
    watch: &mut RecordWatch,
) -> Result<String, CtlError> {
    let _progress = context.ui.progress("watching the reports of the machines");
    watch.read().await.map_err(unreadable)?;
    let is_known =
        |watch: &RecordWatch, name: &String| watch.silences.is_present(name) || watch.silences.stands_still(name);
    while watch.leader().is_none() && !watch.record.hosts.keys().all(|name| is_known(watch, name)) {
        sleep(PAUSE).await;
        watch.read().await.map_err(unreadable)?;
    }
    let scope = &config.scope;
    if let Some(leader) = watch.leader() {
        let error = CtlError::new(format!("{leader} leads cluster {scope}, so there is nothing to recover"));
        return Err(error.next("the leader forgets lost hosts by itself when others have taken their place"));
    }
    if watch.present().next().is_none() {
        let error = CtlError::new(format!("no machine of fleet {scope} runs `pgherd up`")).with_exit(Exit::Unreachable);
        return Err(error.next("start one, and repeat this command"));
    }
    let may_go_on = |it: &HostReport| config.policy.may_get_leader(it) && it.generation == Some(watch.record.number());
    if let Some((name, _)) = watch.present().find(|(_, report)| may_go_on(report)) {
        let why = if config.policy.has_own_etcd { "etcd has a majority" } else { "a member with data is left" };
        let error = CtlError::new(format!("{why}, so the members can choose a leader without a new generation"));
        return Err(error.next(format!("on {}: pgherdctl explain", printable::line(name))));
    }
    // In maintenance mode, a primary goes on without the DCS, and no generation begins beside a primary.
    if let Some((name, _)) = watch.present().find(|(_, report)| report.sees_leader && watch.record.is_paused()) {
        let name = printable::line(name);
        let error = CtlError::new(format!("the cluster is in maintenance mode, and {name} still runs its primary"));
        return Err(error.next(format!("on {name}: pgherdctl dcs recover {scope}; then: pgherdctl resume {scope}")));
    }
    let is_lost = |name: &&String| !watch.present().any(|(present, _)| present == *name);
    let unknown = watch.record.state.iter().flat_map(|state| &state.voters);
    let lost: BTreeSet<&str> = watch.record.hosts.keys().chain(unknown).filter(is_lost).map(String::as_str).collect();
    if lost.is_empty() {
        let error = CtlError::new("all machines run, so none of them would begin a new generation");
        return Err(error.because(watch.activities()).next("on a member: pgherdctl explain"));
    }
    Ok(printable::line(&Vec::from_iter(lost).join(", ")).into_owned())
}

/// Renews the order until a host leads, and returns its name.
async fn order(context: &Context<'_>, config: &FleetConfig, watch: &mut RecordWatch) -> Result<String, CtlError> {
    let (progress, began, before) =
        (context.ui.progress("waiting for a new generation"), Instant::now(), watch.record.number());
    for counter in context.ui.timestamp().as_millisecond().unsigned_abs().. {
        let renewed = async {
            watch.store.order(Some(counter)).await?;
            watch.read().await
        };
        let problem = renewed.await.err();
        if let Some(leader) = watch.leader() {
            return Ok(leader);
        }
        let has_begun = watch.record.number() > before || watch.is_being_founded();
        let (limit, text, exit) = match (&problem, has_begun) {
            (None, false) => (4 * config.policy.patience(), "no machine has begun a new generation", Exit::Failed),
            (Some(_), false) => {
                (4 * config.policy.patience(), "it is not known whether a machine has begun", Exit::Unknown)
            }
            (_, true) => (LEADER_LIMIT, "the new generation has no leader yet", Exit::Unknown),
        };
        if began.elapsed() > context.extended.timeout.unwrap_or(limit) {
            return Err(CtlError::new(text).because(problem.unwrap_or_else(|| watch.activities())).with_exit(exit));
        }
        progress.set(&watch.activities());
        sleep(PAUSE).await;
    }
    unreachable!("the loop ends with its time")
}
