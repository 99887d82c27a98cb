//! Whether the DCS answers, quickly, and survives the loss of a server.

use std::collections::BTreeSet;

use super::commits::COMMITS_WAIT;
use super::facts::Facts;
use super::facts::{Latency, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::leader::{LEADER_DOWN, NO_LEADER};
use super::members::{MEMBER_MISSING, REPLICA_DOWN};
use crate::answers::all_of;
use crate::view::{Step, Survey, ViewSource, advice_in_group};
use pgherd_cluster::etcd_state::{EtcdProblem, EtcdState};
use pgherd_dcs::StoreHealth;

kinds! {
    /// The cluster's own etcd has no majority.
    ETCD_NO_MAJORITY = Kind::outage("dcs")
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains(&[NO_LEADER, LEADER_DOWN, MEMBER_MISSING, REPLICA_DOWN]);
    /// The DCS has lost the keys of a cluster whose members run.
    DCS_KEYS_LOST = Kind::fault("dcs").critical().may_pass().metric(false).explains(&[NO_LEADER, COMMITS_WAIT]);
    /// The DCS does not answer.
    DCS_SILENT = Kind::fault("dcs")
        .critical()
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains(&[NO_LEADER, COMMITS_WAIT]);
    /// A server of the cluster's own etcd does not work, or is lacking.
    ETCD_DEGRADED = Kind::fault("dcs").may_pass().metric(false).explains(&[DCS_SERVERS_SILENT]);
    /// Servers of the DCS do not work. It is critical if the DCS cannot lose another one.
    DCS_SERVERS_SILENT = Kind::risk("quorum");
    /// The DCS has too few servers to survive the loss of one.
    DCS_WITHOUT_SPARE = Kind::risk("quorum");
    /// The etcd servers have different keys.
    ETCD_DIVERGED = Kind::risk("quorum").critical();
    /// The servers of the DCS could not be asked.
    DCS_SERVERS_UNKNOWN = Kind::doubt("quorum");
    /// A request to the DCS took more than a tenth of `retry_timeout`. More than half of it is critical.
    DCS_SLOW = Kind::risk("dcs");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let (view, check) = (facts.view, facts.target().ctl("dcs check", &[]));
    found.state("dcs", "the DCS answers").value(f64::from(u8::from(view.source.is_dcs())));
    if let Some(outage) = view.etcd_outage() {
        found.raise(ETCD_NO_MAJORITY, &outage.text).steps(steps(facts, &outage));
    } else if let ViewSource::Members { why, .. } = &view.source {
        let condition = found.raise(DCS_SILENT, "the DCS does not answer; the members were asked instead");
        condition.detail(why.clone()).next(check.clone());
    } else if view.source == ViewSource::MembersWithoutKeys {
        let member = facts.leader().or(view.rows().next().map(|row| row.name.as_str())).unwrap_or_default();
        let log = view.log_step(member).remark("a running primary writes them again, or says there what it needs");
        found.raise(DCS_KEYS_LOST, "the DCS has lost the keys of the cluster, whose members run").next(log);
    }
    for problem in view.etcd_problems() {
        found.raise(ETCD_DEGRADED, &problem.text).steps(steps(facts, &problem));
    }
    if let Some((survey, latency)) = facts.survey.zip(facts.latency) {
        speed(survey, latency, check.clone(), found);
    }
    match (facts.store, &view.etcd) {
        (None, _) => {}
        (Some(Err(why)), _) => {
            found.raise(DCS_SERVERS_UNKNOWN, "the servers of the DCS are not known").because(Some(why)).next(check);
        }
        (Some(Ok(health)), Some(etcd)) if health.diverged.is_empty() => own_servers(facts, etcd, found),
        (Some(Ok(health)), _) => servers(health, found),
    }
}

/// The state of etcd has its advice as text, because `pgherd` prints it, too.
fn steps(facts: &Facts<'_>, problem: &EtcdProblem) -> Vec<Step> {
    let target = facts.target();
    problem.next.iter().map(|text| Step::say(advice_in_group(text, target.cluster, target.groups))).collect()
}

fn speed(survey: &Survey, latency: Latency, check: Step, found: &mut Found) {
    let times = [latency.median, latency.read.max(latency.write), survey.settings.retry_timeout];
    let [median, worst, budget] = times.map(|time| time.as_secs_f64() * 1e3);
    let text = format!(
        "half of {} requests to the DCS took up to {median:.1} ms, the slowest {worst:.1} ms; members give up after \
         {budget:.0} ms (retry_timeout)",
        latency.requests
    );
    found.setup("dcs", &text).value(worst).limit(budget / 10.0);
    if worst > budget / 10.0 {
        let condition = found.raise(DCS_SLOW, text).critical_if(worst > budget / 2.0).next(check);
        condition.say("give the DCS faster disks and a quieter network, or raise retry_timeout and ttl");
    }
}

fn servers(health: &StoreHealth, found: &mut Found) {
    if let Some(first) = health.diverged.first() {
        let names = health.diverged.join(", ");
        let text = format!(
            "the etcd servers have different keys, so members may see different leaders: {names} against the rest"
        );
        let condition =
            found.raise(ETCD_DIVERGED, text).next(Step::run(&["pgherdctl", "dcs", "replace", "--host", first]));
        condition.say("in another etcd, remove this server and add it without data");
        return;
    }
    let all = health.servers.len();
    let Some(spare) = all.checked_sub(1).map(|others| others / 2) else { return };
    // The version, without the server's role.
    let states = Vec::from_iter(health.servers.iter().filter_map(|it| it.state.as_deref().ok()?.split(',').next()));
    let versions = Vec::from_iter(BTreeSet::from_iter(states.iter().copied())).join(", ");
    found.setup("quorum", format!("all {all} servers of the DCS answer ({versions})")).value(states.len() as f64);
    if let Some(silent) = some(health.servers.iter().filter(|it| it.state.is_err()).map(|it| it.address.as_str())) {
        let text = format!("{} of {all} servers of the DCS do not answer: {}", silent.len(), all_of(&silent));
        let condition = found.raise(DCS_SERVERS_SILENT, text).critical_if(silent.len() >= spare);
        condition.say("start them again: the DCS needs a majority of its servers");
    } else if spare == 0 {
        let text = format!("the DCS does not survive the loss of a server (of {all})");
        found.raise(DCS_WITHOUT_SPARE, text).say("use three servers, on different hosts");
    }
}

fn own_servers(facts: &Facts<'_>, etcd: &EtcdState, found: &mut Found) {
    let (names, silent) = (Vec::from_iter(etcd.voters().map(|host| host.name.as_str())), etcd.silent_voters());
    let versions = BTreeSet::from_iter(etcd.voters().filter_map(|host| host.version.as_deref()));
    let is_old = versions.iter().any(|version| version.starts_with("3.4."));
    let age = if is_old { "; its makers have not mended 3.4 since June 2026" } else { "" };
    let text = format!("the etcd servers of {} answer ({}){age}", all_of(&names), Vec::from_iter(versions).join(", "));
    found.setup("quorum", text).value((names.len() - silent.len()) as f64);
    let needed = etcd.needed_hosts();
    if let Some(problem) = facts.view.etcd_outage().or_else(|| facts.view.etcd_problems().into_iter().next()) {
        let condition = found.raise(DCS_SERVERS_SILENT, etcd.dependence().unwrap_or_else(|| problem.text.clone()));
        condition.critical_if(!etcd.has_majority || (!needed.is_empty() && !silent.is_empty()));
        condition.steps(steps(facts, &problem));
    } else if let Some(text) = etcd.dependence().or_else(|| etcd.need_of(needed.first()?)) {
        let invite = facts.target().ctl("invite", &[]).lead("use three hosts, if need be one with --arbiter");
        found.raise(DCS_WITHOUT_SPARE, text).next(invite);
    }
}
