//! Whether the DCS answers, and quickly.

use super::commits::COMMITS_WAIT;
use super::facts::{Facts, Latency};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::leader::{LEADER_DOWN, NO_LEADER};
use super::members::{MEMBER_MISSING, REPLICA_DOWN};
use super::quorum::steps;
use crate::view::{Runbook, Step, Survey, ViewSource};
use pgherd_cluster::symptoms::FailingStep;

kinds! {
    /// The cluster's own etcd has no majority.
    ETCD_NO_MAJORITY = Kind::outage("dcs")
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains(&[NO_LEADER, LEADER_DOWN, MEMBER_MISSING, REPLICA_DOWN]);
    /// The DCS has lost the keys of a cluster whose members run.
    DCS_KEYS_LOST = Kind::fault("dcs")
        .critical()
        .may_pass()
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains(&[NO_LEADER, COMMITS_WAIT]);
    /// The DCS does not answer.
    DCS_SILENT = Kind::fault("dcs")
        .critical()
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains(&[NO_LEADER, COMMITS_WAIT]);
    /// The DCS answers, but refuses the writes of members, which therefore cannot take over.
    DCS_REFUSES_WRITES = Kind::fault("dcs")
        .critical()
        .explains(&[NO_LEADER, LEADER_DOWN, COMMITS_WAIT, MEMBER_MISSING, REPLICA_DOWN]);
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
    let refusal = view.rows().find_map(|row| row.last_error(FailingStep::DcsWrite)).or(facts.dcs_refusal);
    let quota = view.etcd.as_ref().filter(|etcd| etcd.is_full).map(|_| "database space exceeded");
    if let Some(error) = refusal.or(quota) {
        let text = "the DCS refuses writes, which a failover needs";
        let step = Runbook::DcsDown.step().lead("give the DCS space, or the members their rights there");
        found.raise(DCS_REFUSES_WRITES, text).because(Some(error)).next(step);
    }
    if let Some((survey, latency)) = facts.survey.zip(facts.latency) {
        speed(survey, latency, check, found);
    }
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
