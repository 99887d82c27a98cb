//! Whether exactly one member leads, with a server that runs as a primary.

use super::citus::GROUP_LOST;
use super::clients::{OF_CLIENTS, logged_error};
use super::commits::NO_SYNC_STANDBY;
use super::facts::Facts;
use super::failover::NO_SUCCESSOR;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::{self, repairs};
use super::replication::{NO_REPLICA, REPLICA_BEHIND, REPLICA_NOT_STREAMING};
use super::vacancy::{Vacancy, way_back};
use crate::answers::forecast::server_problem;
use crate::view::{NO_ANSWER, Part, Row, Runbook, ShownRole, Step, Topic, in_state, stranded_upgrade};
use pgherd_cluster::symptoms::WriteObstacle;

const OUTAGE: Kind = Kind::outage("leader").holds_up(Topic::Leader);
/// What follows wherever no primary runs.
const WITHOUT_PRIMARY: &[&Kind] = &[REPLICA_NOT_STREAMING, REPLICA_BEHIND, NO_SYNC_STANDBY, NO_SUCCESSOR, GROUP_LOST];

kinds! {
    /// The DCS has no keys of the cluster.
    CLUSTER_UNKNOWN = OUTAGE.metric(false);
    /// No member holds the leader key.
    NO_LEADER = OUTAGE.may_pass().alert("PgherdNoLeader").explains(WITHOUT_PRIMARY);
    /// The leader has lost the DCS, and the other members let it lead in failsafe mode.
    LEADER_WITHOUT_DCS = OUTAGE.see(Runbook::DcsDown).metric(false).alert("PgherdDcsUnreachable");
    /// The holder of the leader key does not answer, or its server does not run.
    LEADER_DOWN = OUTAGE.may_pass().alert("PgherdNoLeader").explains(WITHOUT_PRIMARY);
    /// The server of the leader is still a standby.
    LEADER_IN_RECOVERY = OUTAGE.may_pass().alert("PgherdNoLeader").explains(WITHOUT_PRIMARY);
    /// The server of the leader is stopped for `pg_upgrade`.
    LEADER_UPGRADING = OUTAGE.alert("PgherdNoLeader").explains(WITHOUT_PRIMARY);
    /// The server of the leader does not let even its agent in.
    LEADER_REFUSES_CONNECTIONS = OUTAGE
        .see(Runbook::ConnectionsRefused)
        .alert("PgherdRefusesConnections")
        .explains_own(OF_CLIENTS);
    /// A member answers as a primary without the leader key.
    SEVERAL_PRIMARIES = OUTAGE
        .see(Runbook::TwoPrimaries)
        .metric(false)
        .alert("PgherdSeveralPrimaries")
        .explains(&[NO_REPLICA]);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let view = facts.view;
    if view.is_unknown {
        found.raise(CLUSTER_UNKNOWN, "nothing is known of it").say("check its name");
        return;
    }
    let leaders = Vec::from_iter(view.parts.iter().filter_map(|part| part.leader.as_deref()));
    found.state("leader", format!("{} leads", leaders.join(", "))).value(leaders.len() as f64);
    for part in &view.parts {
        match (&part.leader, part.rival_leaders().join(", ").as_str()) {
            (None, "") => no_leader(facts, part, found),
            (None, rivals) => {
                let text = format!("several members say that they lead: {rivals}");
                found.raise(SEVERAL_PRIMARIES, text).within(part).next(Runbook::TwoPrimaries.step());
            }
            (Some(name), _) if part.rows.iter().all(|row| row.name != *name) => {
                let text = format!("its leader {name} has published nothing");
                found.raise(LEADER_DOWN, text).on(name).within(part).next(view.start_step(name));
            }
            (Some(_), _) => {}
        }
    }
    facts.members().for_each(|(part, row)| member(facts, part, row, found));
}

fn no_leader(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let target = facts.view.target(part);
    let survey = facts.survey.filter(|_| facts.home().is_some_and(|home| home.group == part.group));
    let vacancy = survey.map(Vacancy::of);
    let way_out = vacancy.as_ref().zip(survey).and_then(|(vacancy, survey)| vacancy.way_out(survey, target));
    if let Some(failsafe @ Vacancy::Failsafe(_)) = &vacancy {
        found.raise(LEADER_WITHOUT_DCS, failsafe.text(target.cluster)).within(part).steps(way_out);
        return;
    }
    let doubt = (!facts.view.source.is_dcs()).then(|| "among the members that have answered".to_owned());
    let condition = found.raise(NO_LEADER, "there is no leader").within(part).detail(doubt);
    // The return of a missing member loses no rows, and its server may still be a primary.
    condition.steps(part.expected().map(|name| facts.view.start_step(name)));
    condition.next(way_out.unwrap_or_else(|| target.ctl("explain", &[])));
    condition.see(part.rows.iter().find_map(Row::full_disk).map(|_| Runbook::DiskFull));
}

fn member(facts: &Facts<'_>, part: &Part, row: &Row, found: &mut Found) {
    let (name, target) = (row.name.as_str(), facts.view.target(part));
    if let Some(version) = row.report.upgrading_to {
        let text = format!("{name} accepts no writes while it is upgraded to PostgreSQL {version}");
        found.raise(LEADER_UPGRADING, text).on(name).next(target.ctl("op list", &[]).remark("shows its progress"));
    } else if row.is_second_primary {
        let text = format!("{name} is a primary, too, without the leader key: what clients write there will be lost");
        let resume = part.mode.is_paused.then(|| target.ctl("resume", &[]).remark("its agent then demotes it"));
        found.raise(SEVERAL_PRIMARIES, text).on(name).steps(resume).next(Runbook::TwoPrimaries.step());
    } else if row.role == ShownRole::Leader && row.is_ordinary() {
        server(facts, part, row, found);
    }
    if let Some(why) = row.report.turns_away.as_deref().filter(|_| row.role.is_leader()) {
        let condition = found.raise(LEADER_REFUSES_CONNECTIONS, format!("{name} refuses connections")).on(name);
        // The log has the cause of a connection that the server has only closed.
        let error = logged_error(row).unwrap_or(why);
        condition.because(Some(why)).steps(repairs(facts, part, row, Some(error))).see(repairs::runbook(row));
        let has_standby = part.rows.iter().any(|other| other.name != name && other.serves());
        condition.steps(has_standby.then(|| target.ctl("switchover", &[]).remark("ends all sessions")));
    }
}

fn server(facts: &Facts<'_>, part: &Part, row: &Row, found: &mut Found) {
    let (name, error) = (row.name.as_str(), row.report.failure.as_deref());
    // The status is newer than the key, which also stays in the DCS until the lease of a lost agent ends.
    let hangs = row.report.write_obstacles.iter().flatten().any(|it| *it == WriteObstacle::NoAnswer);
    let published = || hangs.then(|| "its server does not answer".to_owned());
    let problem = facts.status(name).map_or_else(published, server_problem).filter(|_| row.report.turns_away.is_none());
    let condition = if !row.serves() {
        found.raise(LEADER_DOWN, in_state(name, &row.state)).detail("it holds the leader key".to_owned())
    } else if let Some(problem) = problem {
        found.raise(LEADER_DOWN, format!("{name} leads, but {problem}"))
    } else if row.is_read_only {
        let text = format!("{name} leads, but accepts no writes");
        found.raise(LEADER_IN_RECOVERY, text).detail("its server is still in recovery".to_owned())
    } else {
        return;
    };
    condition.may_pass &= row.state != NO_ANSWER;
    condition.on(name).because(error).steps(repairs(facts, part, row, error)).see(repairs::runbook(row));
    let port = Step::say(format!("if its agent runs: open the port of its REST API in the firewall of {name}"));
    condition.steps((row.state == NO_ANSWER && facts.servers.is_some()).then_some(port));
    let upgrade = facts.survey.and_then(|survey| stranded_upgrade(&survey.view));
    condition.steps(upgrade.map(|_| way_back(facts.view.target(part))));
}
