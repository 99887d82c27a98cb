//! The explanations of `explain`: the state of a cluster or a member, and the reasons for it. Whether a member could
//! lead follows from the rules that the agents use ([`pgherd_ha::forecast`]).

use std::collections::BTreeMap;

use crate::conditions::vacancy::Vacancy;
use crate::conditions::{
    Condition, Facts, Health, Impact, clients, commits, dcs, leader, maintenance, members, replication, writes,
};
use crate::documents::{ChanceWord, Explanation, MemberChance, RequirementWord, Severity};
use crate::view::{
    Mode, Row, Runbook, ShownRole, Step, Survey, bytes, cause, copied, fast_failover, in_state, pause, shown_role,
    site_summary, span,
};
use pgherd_cluster::{ClusterView, Event, EventKind, Member, MemberName, Operations, event};
use pgherd_config::Dynamic;
use pgherd_ha::forecast::{ForecastInput, MemberForecast, Requirement};

use super::consumers::Consumers;
use super::forecast::{advice, is_guarded, machine_obstacle, server_problem, succession};
use super::requirements::requirements;
use super::{all_of, any_of, sites};

/// The beginning of the warning in which an agent says why its standby receives no WAL.
const NO_STREAM: &str = "No WAL has come from";

/// The subject of an explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Which member leads, or why there is no leader.
    Leader,
    /// Which member would take over if the leader were lost.
    Failover,
    /// Which members the leader can hand over to.
    Switchover,
    /// The state of this member.
    Member(String),
}

impl Question {
    /// The question for a word of the command line; `None` if the word is a member's name.
    pub fn of(word: &str) -> Option<Self> {
        match word {
            "leader" => Some(Self::Leader),
            "failover" => Some(Self::Failover),
            "switchover" => Some(Self::Switchover),
            _ => None,
        }
    }

    pub(super) fn word(&self) -> &str {
        match self {
            Self::Leader => "leader",
            Self::Failover => "failover",
            Self::Switchover => "switchover",
            Self::Member(name) => name,
        }
    }
}

/// The data for an explanation.
struct Explainer<'a> {
    facts: &'a Facts<'a>,
    health: Health,
    survey: &'a Survey,
    question: &'a Question,
    situation: ForecastInput<'a>,
    chances: BTreeMap<MemberName, MemberForecast>,
    /// The members that would take over if the leader were lost.
    next: Vec<MemberName>,
}

/// Answers a question from the keys and the statuses. `decisions` contains the reason for the last decision of each
/// agent that was asked for it. `now` is in seconds since the epoch.
pub fn explain(survey: &Survey, question: &Question, decisions: &BTreeMap<String, String>, now: i64) -> Explanation {
    explain_facts(&Facts { decisions: Some(decisions), ..Facts::of(&survey.members(), now) }, survey, question)
}

/// Explains a cluster without DCS keys from its members' reports. Returns `None` if they show no problem.
pub fn explain_without_keys(facts: &Facts<'_>) -> Option<Explanation> {
    let health = Health::of(facts);
    let first = health.most_urgent()?;
    Some(Explanation {
        cluster: facts.view.cluster.clone(),
        about: Question::Leader.word().to_owned(),
        answer: first.sentence(),
        reasons: health.present().filter(|it| *it != first).map(Condition::sentence).collect(),
        next: health.steps(first).iter().map(Step::to_string).collect(),
        runbook: Some(health.root(first).runbook),
        conditions: health.present().map(|condition| health.entry(condition)).collect(),
        members: Vec::new(),
        commit_wait: facts.view.first_waiting_commits(),
        forecast: None,
    })
}

/// Answers a question from all facts.
pub fn explain_facts(facts: &Facts<'_>, survey: &Survey, question: &Question) -> Explanation {
    let mut view = facts.view.clone();
    survey.mark_silent(&mut view);
    let health = Health::of(&Facts { view: &view, survey: Some(survey), ..*facts });
    let answers = survey.answers();
    // In maintenance mode no member takes over by itself, but an operator can still switch over.
    let ignores_pause = survey.settings.pause && *question == Question::Switchover;
    let settings = Dynamic { pause: survey.settings.pause && !ignores_pause, ..survey.settings.clone() };
    let situation = ForecastInput { view: &survey.view, settings: &settings, answers: &answers };
    let (chances, successors) = succession(survey, &situation);
    let next = successors.into_iter().next().unwrap_or_default();
    let explainer = Explainer { facts, health, survey, question, situation, chances, next };
    let mut explanation = Explanation {
        cluster: survey.cluster.clone(),
        about: question.word().to_owned(),
        answer: String::new(),
        reasons: Vec::new(),
        next: Vec::new(),
        runbook: None,
        conditions: explainer.health.present().map(|condition| explainer.health.entry(condition)).collect(),
        commit_wait: facts.view.first_waiting_commits(),
        forecast: None,
        members: survey.view.members.iter().map(|member| explainer.chance(member)).collect(),
    };
    explanation.members.sort_by_key(|member| (member.chance != ChanceWord::Leads, member.name.clone()));
    if ignores_pause {
        for member in &mut explanation.members {
            member.requirements.retain(|check| check.requirement != RequirementWord::Pause);
        }
    }
    match (question, survey.view.leader_name()) {
        (Question::Member(name), _) => explainer.member(name, &mut explanation),
        (Question::Leader | Question::Failover | Question::Switchover, None) => explainer.no_leader(&mut explanation),
        (Question::Leader, Some(leader)) => explainer.leader(leader, &mut explanation),
        (Question::Failover, Some(leader)) => explainer.failover(leader, &mut explanation),
        (Question::Switchover, Some(leader)) => explainer.switchover(leader, &mut explanation),
    }
    if matches!(question, Question::Failover | Question::Switchover)
        && let Some(consumers) = facts.servers.and_then(|reports| Consumers::of(&survey.view, reports))
    {
        consumers.add_row(&mut explanation, *question == Question::Switchover, facts.target());
    }
    if matches!(question, Question::Leader | Question::Failover) {
        let etcd = survey.etcd.as_ref().filter(|_| survey.etcd_obstacle().is_none());
        explanation.reasons.extend(etcd.and_then(|etcd| etcd.dependence()));
    }
    explanation
}

impl Explainer<'_> {
    fn row(&self, name: &str) -> Option<&Row> {
        self.facts.view.rows().find(|row| row.name == name)
    }

    /// Adds the `selected` conditions as reasons, each cause before its consequences.
    fn tell(&self, explanation: &mut Explanation, selected: impl Fn(&Condition) -> bool) {
        explanation.reasons.extend(self.health.present().filter(|it| selected(it)).map(Condition::sentence));
    }

    /// Adds the steps and the runbook for a condition. A step that leads to this explanation is no help here.
    fn advise(&self, explanation: &mut Explanation, condition: &Condition) {
        let subject = Vec::from_iter((*self.question != Question::Leader).then(|| self.question.word()));
        let this = self.facts.target().ctl("explain", &subject);
        let is_elsewhere = self.health.root(condition).kind.topic == "other_site";
        let steps = self.health.steps(condition);
        explanation
            .next
            .extend(steps.iter().filter(|it| is_elsewhere || it.commands() != this.commands()).map(Step::to_string));
        explanation.runbook = Some(condition.runbook);
    }

    fn chance(&self, member: &Member) -> MemberChance {
        let name = &member.name;
        let status = self.survey.status(name);
        let (chance, why) = match self.chances.get(name) {
            None => (ChanceWord::Leads, None),
            Some(MemberForecast::Races) => (ChanceWord::WouldLead, None),
            Some(MemberForecast::Waits(others)) => {
                let why = self.preference(name, others).unwrap_or("has more WAL or a higher priority");
                (ChanceWord::WouldWait, Some(format!("{} {why}", any_of(others))))
            }
            Some(MemberForecast::Unfit(why)) => (ChanceWord::CannotLead, Some(why.clone())),
        };
        let timeline = status.and_then(|status| status.data.get("timeline")?.as_u64());
        let position = self.situation.kept_answer(name);
        MemberChance {
            name: name.to_string(),
            role: shown_role(name, &self.survey.view, Mode::of(self.survey.view.config_document())),
            chance,
            why,
            lag_bytes: pgherd_ha::forecast::lacking(self.survey.leader_lsn(), position.as_ref())
                .filter(|lag| chance != ChanceWord::Leads && (*lag > 0 || self.survey.knows_end_of_wal())),
            timeline: timeline.and_then(|number| u32::try_from(number).ok()),
            priority: member.tags().failover_priority(),
            reachable: status.is_some(),
            guarded: is_guarded(self.survey, name),
            requirements: requirements(self.survey, &self.situation, member, self.facts.now),
        }
    }

    /// What the others have that lets this member wait for them, if that is neither their WAL nor their priority.
    fn preference(&self, name: &MemberName, others: &[MemberName]) -> Option<&'static str> {
        let lacks = |requirement| self.situation.meets(name, requirement, false) == Some(false);
        let slots = |name: &MemberName| self.row(name)?.report.synced_slots;
        if lacks(Requirement::MostWal) {
            None
        } else if others.iter().any(|other| slots(other) > slots(name)) {
            Some("has more slots of logical consumers")
        } else {
            lacks(Requirement::Site).then_some("is in the site of the leader")
        }
    }

    /// Why each member that cannot lead cannot.
    fn obstacles(&self) -> Vec<String> {
        let unfit = self.chances.iter().filter_map(|(name, chance)| match chance {
            MemberForecast::Unfit(why) => Some(format!("{name} cannot lead: {why}")),
            MemberForecast::Races | MemberForecast::Waits(_) => None,
        });
        unfit.collect()
    }

    fn leader(&self, leader: &str, explanation: &mut Explanation) {
        let (cluster, view) = (&self.survey.cluster, self.facts.view);
        let is_standby = self.row(leader).is_some_and(|row| row.role == ShownRole::StandbyLeader);
        let is_own =
            |it: &&Condition| is_standby && it.kind.topic == "replication" && it.member.as_deref() == Some(leader);
        let worst = self.health.outage().or_else(|| self.health.faults().find(is_own));
        let has = |kind| self.health.all().any(|it| it.kind == kind && it.member.as_deref() == Some(leader));
        // Then the fault may be in the network of this computer.
        let is_cut_off = self.survey.statuses.values().all(Result::is_err) && view.own_agent_error.is_none();
        explanation.answer = match worst {
            Some(it) if it.kind == leader::LEADER_DOWN && is_cut_off => {
                format!(
                    "{leader} holds the leader key of cluster {cluster}, but does not answer; no member answers here"
                )
            }
            Some(it) if it.kind.impact == Impact::Outage => {
                format!("cluster {cluster} has an outage: {}", it.sentence())
            }
            Some(it) => format!("{leader} holds the leader key of cluster {cluster}, but {}", it.sentence()),
            None if is_standby => format!("{leader} leads cluster {cluster}, which follows another cluster"),
            None if view.has_untried_primary() => {
                format!("{leader} leads cluster {cluster} as a primary; writes were not tried")
            }
            None if has(clients::SOME_CLIENTS_FAIL) => format!("{leader} leads cluster {cluster}, but clients fail"),
            None if has(members::SERVER_CRASHES) => format!("{leader} leads cluster {cluster}, but keeps crashing"),
            None if has(writes::DATABASE_READ_ONLY) => {
                format!("{leader} leads cluster {cluster}, but not every database accepts writes")
            }
            None => format!("{leader} leads cluster {cluster} and takes writes"),
        };
        self.tell(explanation, |condition| Some(condition) != worst);
        match worst.or(self.health.most_urgent()) {
            Some(condition) => self.advise(explanation, condition),
            None => {
                explanation.reasons.push(self.health.summary(view, self.facts.now));
                explanation.runbook = self.runbook_without_successor();
            }
        }
        let reasons = &mut explanation.reasons;
        if let Some(why) = self.silence(leader) {
            reasons.push(format!("the REST API of {leader}: {why}"));
            let (outlook, way_out) = self.after_lease(is_cut_off);
            reasons.extend(outlook);
            explanation.next.extend(way_out.iter().map(Step::to_string));
        } else if worst.is_some_and(|it| [leader::LEADER_DOWN, leader::LEADER_IN_RECOVERY].contains(&it.kind)) {
            reasons.extend(self.facts.decision(leader).map(|reason| format!("the agent of {leader} says: {reason}")));
        }
        let streams =
            |row: &&Row| !row.role.is_leader() && row.state == "streaming" && self.silence(&row.name).is_none();
        let streams = Vec::from_iter(view.rows().filter(streams).map(|row| row.name.as_str()));
        if !streams.is_empty() {
            let verb = if streams.len() == 1 { "streams" } else { "stream" };
            reasons.push(format!("{} {verb} WAL", all_of(&streams)));
        }
        reasons.push(self.failover_text(leader));
        reasons.extend(view.site_report().map(site_summary));
    }

    /// What follows if the agent of a silent leader has failed, and what an operator must do then. Its keys stay in the
    /// DCS until its lease ends, and in Kubernetes until another member leads.
    fn after_lease(&self, is_cut_off: bool) -> (Vec<String>, Option<Step>) {
        if is_cut_off || !self.next.is_empty() {
            let ttl = self.survey.settings.ttl.as_secs();
            return (vec![format!("if its agent has failed, its lease ends within {ttl} s")], None);
        }
        let vacancy = if self.survey.settings.pause { Vacancy::Paused } else { Vacancy::without_election(self.survey) };
        let outlook = match &vacancy {
            Vacancy::Returning(member) => format!("{member} is starting, and may take over when the lease has ended"),
            Vacancy::Failsafe(_)
            | Vacancy::Paused
            | Vacancy::Upgrade { .. }
            | Vacancy::Stuck
            | Vacancy::Election(_) => "if its agent has failed, the end of its lease brings no new leader".to_owned(),
        };
        (
            Vec::from_iter([outlook].into_iter().chain(self.obstacles())),
            vacancy.way_out(self.survey, self.facts.target()),
        )
    }

    fn host_obstacle(&self) -> Option<String> {
        self.survey.etcd_obstacle().or_else(|| machine_obstacle(&self.situation).filter(|_| !self.next.is_empty()))
    }

    fn runbook_without_successor(&self) -> Option<Runbook> {
        (self.next.is_empty() || self.host_obstacle().is_some()).then_some(Runbook::NoFailover)
    }

    fn failover_text(&self, leader: &str) -> String {
        match (self.next.is_empty(), self.host_obstacle()) {
            (false, Some(why)) if *self.question == Question::Leader => format!(
                "{} would lead if only the server of {leader} failed; no member could take over if the host of \
                 {leader} were lost now: {why}",
                any_of(&self.next)
            ),
            (_, Some(why)) => format!("no member could take over if the host of {leader} were lost now: {why}"),
            (true, None) => format!("no member could take over if {leader} were lost now"),
            (false, None) => format!("{} would take over if {leader} were lost now", any_of(&self.next)),
        }
    }

    fn no_leader(&self, explanation: &mut Explanation) {
        explanation.answer = Vacancy::of(self.survey).text(&self.survey.cluster);
        if self.health.all().any(|condition| condition.kind == dcs::DCS_REFUSES_WRITES) {
            explanation.answer = Vacancy::Stuck.text(&self.survey.cluster);
        }
        // Without a leader, it goes without saying that nothing is replicated.
        let obvious = [
            leader::NO_LEADER,
            leader::LEADER_WITHOUT_DCS,
            replication::NO_REPLICA,
            replication::REPLICA_NOT_STREAMING,
            replication::REPLICA_BEHIND,
            commits::NO_SYNC_STANDBY,
        ];
        self.tell(explanation, |it| !obvious.contains(&it.kind));
        self.health.outage().into_iter().for_each(|outage| self.advise(explanation, outage));
        explanation.reasons.extend(self.obstacles());
        // Advice is among the obstacles already, and the condition of a server that is down quotes its agent.
        let is_new =
            |name: &str| self.survey.status(name).is_none_or(|it| advice(it).is_none() && server_problem(it).is_none());
        let decisions = self.facts.decisions.into_iter().flatten().filter(|(name, _)| is_new(name));
        explanation.reasons.extend(decisions.map(|(name, reason)| format!("the agent of {name} says: {reason}")));
    }

    /// What the answers about a change of the leader share: the outage, and what stands in the way.
    fn change_of_leader(&self, explanation: &mut Explanation) {
        self.tell(explanation, |it| it.kind.impact == Impact::Outage);
        explanation.reasons.extend(self.obstacles());
        self.tell(explanation, |it| it.kind.impact != Impact::Outage && matches!(it.kind.topic, "dcs" | "addresses"));
        explanation.runbook = self.runbook_without_successor();
        self.health.outage().into_iter().for_each(|outage| self.advise(explanation, outage));
    }

    fn failover(&self, leader: &str, explanation: &mut Explanation) {
        explanation.answer = self.failover_text(leader);
        self.change_of_leader(explanation);
        explanation.reasons.extend(sites::held_back(self.survey, &self.situation));
        let witnesses = self.survey.fast_failover().filter(|_| self.host_obstacle().is_none());
        explanation.reasons.extend(witnesses.map(|it| format!("fast failover is {}", fast_failover(&it))));
    }

    fn switchover(&self, leader: &str, explanation: &mut Explanation) {
        self.change_of_leader(explanation);
        let can = self.chances.iter().filter(|(_, chance)| !matches!(chance, MemberForecast::Unfit(_)));
        let can: Vec<&str> = can.map(|(name, _)| name.as_str()).collect();
        match can.iter().min_by_key(|name| self.chances[**name] != MemberForecast::Races) {
            Some(first) => {
                explanation.answer = format!("{leader} can hand over to {}", any_of(&can));
                explanation.next.push(self.facts.target().ctl("switchover", &["--candidate", first]).to_string());
            }
            None => explanation.answer = format!("{leader} can hand over to no member"),
        }
    }

    /// Why a member's REST API does not answer. `None`: it does, or its address is not known.
    fn silence(&self, member: &str) -> Option<&str> {
        self.survey.statuses.get(member)?.as_ref().err().map(String::as_str)
    }

    /// What a member does, from its keys and its status. `lag`: behind the leader, in bytes.
    fn member_state(&self, row: &Row, lag: Option<u64>) -> String {
        let (name, role) = (&row.name, row.role.word().replace('_', " "));
        let lag = lag.map(|lag| format!(", {} behind the leader", bytes(lag))).unwrap_or_default();
        // The status is newer than the state in the DCS.
        if let Some(problem) = self.survey.status(name).and_then(server_problem).filter(|_| row.serves()) {
            return format!("{name} does not work: {problem}");
        }
        match (row.serves(), row.report.connecting_since) {
            (true, _) if self.silence(name).is_some() => {
                format!("{name} does not answer; in the DCS, it is still a {role} and {}", row.state)
            }
            (true, _) if row.role.is_leader() => format!("{name} is the {role}, and its server is {}", row.state),
            (true, _) if row.awaits_delay() => format!("{name} is a {role} with a delay"),
            (true, _) if row.report.is_replay_held => format!("{name} is a {role} whose replay waits for a query"),
            (true, _) if row.is_replication_unknown => {
                format!("{name} is a {role}; its version of Patroni does not say whether it replicates")
            }
            (true, _) => format!(
                "{name} is a {role} and {}{lag}",
                if row.state == "streaming" { "streams" } else { "replays the archive" }
            ),
            (false, Some(since)) => {
                format!(
                    "{name} runs, and has waited for its upstream for {}",
                    span(self.facts.now.saturating_sub(since))
                )
            }
            (false, None) if row.state == "running" => format!("{name} runs, but does not replicate from anywhere"),
            (false, None) => format!("{name} does not work: {}", in_state("its server", &row.state)),
        }
    }

    /// Adds the outage of the cluster and the conditions of one member, with their root causes and the next step.
    fn conditions_of(&self, name: &str, explanation: &mut Explanation) {
        let is_pending = self.row(name).is_some_and(|row| row.is_pending_restart);
        let is_own = |it: &&Condition| {
            it.member.as_deref() == Some(name) || (is_pending && it.kind == maintenance::RESTART_PENDING)
        };
        let own = Vec::from_iter(self.health.present().filter(is_own));
        let outage = self.health.outage().filter(|it| it.kind != leader::LEADER_DOWN || !own.contains(it));
        explanation.reasons.extend(outage.map(Condition::sentence));
        // The answer and the member's own reports say these.
        let said = [
            leader::LEADER_DOWN,
            maintenance::RESTART_PENDING,
            members::MEMBER_MISSING,
            members::REPLICA_DOWN,
            replication::REPLICA_NOT_STREAMING,
        ];
        self.tell(explanation, |it| match own.contains(&it) {
            _ if Some(it) == outage => false,
            true => !said.contains(&it.kind),
            false => own.iter().any(|own| self.health.root(own) == it),
        });
        let urgent = own.into_iter().find(|it| it.severity != Severity::Ok).or(outage);
        urgent.into_iter().for_each(|condition| self.advise(explanation, condition));
    }

    fn member(&self, name: &str, explanation: &mut Explanation) {
        let Some(row) = self.row(name) else {
            // Of some missing members, only the replication slot is known.
            let slot = MemberName::from(name).slot_name();
            let mut missing = self.facts.view.parts.iter().flat_map(|part| &part.missing);
            if let Some(missing) = missing.find(|it| it.name == name || it.name == slot) {
                explanation.answer =
                    format!("{name} has no member key in the DCS: its agent does not run, or cannot reach the DCS");
                self.conditions_of(&missing.name, explanation);
            } else {
                explanation.answer = format!("cluster {} has no member {name}", self.survey.cluster);
                self.tell(explanation, |it| it.member.as_deref() == Some(name));
            }
            return;
        };
        let lag = explanation.members.iter().find(|member| member.name == name).and_then(|member| member.lag_bytes);
        explanation.answer = self.member_state(row, lag);
        explanation.runbook = row.report.is_guard_missing.then_some(Runbook::NoFailover);
        self.conditions_of(name, explanation);
        let reasons = &mut explanation.reasons;
        let decision = self.facts.decision(name).map(|reason| format!("its agent says: {reason}"));
        match (self.survey.statuses.get(name), self.survey.view.member(name).is_some_and(Member::runs_pgherd)) {
            (Some(Err(why)), _) => reasons.push(format!("its agent does not answer: {why}")),
            (None, _) => reasons.push("its agent publishes no address of its REST API".to_owned()),
            (Some(Ok(_)), _) if row.serves() => {}
            (Some(Ok(_)), true) => reasons.extend(decision.filter(|_| row.report.last_errors.is_empty())),
            (Some(Ok(_)), false) => {
                reasons.push("why is not known (Patroni member): its agent's log says it".to_owned())
            }
        }
        reasons.extend(reported_reasons(row));
        match self.chances.get(name) {
            Some(MemberForecast::Unfit(why)) if explanation.answer.ends_with(why.as_str()) => {}
            Some(MemberForecast::Unfit(why)) => reasons.push(format!("it could not take over: {why}")),
            Some(MemberForecast::Waits(others)) => {
                let why = self.preference(&name.into(), others).map(|why| format!(", and {why}")).unwrap_or_default();
                reasons.push(format!("{} would take over before it{why}", any_of(others)));
            }
            Some(MemberForecast::Races) => reasons.push(match self.host_obstacle() {
                Some(why) => format!("it could not take over if the leader's host were lost now: {why}"),
                None => "it would take over if the leader were lost now".to_owned(),
            }),
            None => {}
        }
    }
}

/// What a member reports about its own state, one sentence each.
fn reported_reasons(row: &Row) -> Vec<String> {
    let (report, mut reasons) = (&row.report, Vec::new());
    let speaker = if report.connecting_since.is_some() { "it receives no WAL" } else { "PostgreSQL says" };
    reasons.extend(
        report
            .failure
            .as_ref()
            .filter(|_| !row.has_no_data || report.last_errors.is_empty())
            .map(|why| format!("{speaker}: {why}")),
    );
    reasons.extend(row.delay_text().map(|delay| format!("it {delay}")));
    reasons.extend(report.copying.as_ref().map(|progress| format!("it copies data: {}", copied(progress))));
    if report.is_guard_missing {
        reasons.push("it has no guard: a primary here goes on when its agent dies".to_owned());
    }
    for (parameter, old, new) in &row.pending_reasons {
        reasons.push(format!("{parameter} waits for a restart: {old} -> {new}"));
    }
    reasons
}

/// Since when and why this member leads, and what the change has cost. `None`: it is not known. `now_ms`: the current
/// time, in milliseconds since the epoch.
pub fn takeover(leader: &str, view: &ClusterView, operations: &Operations, now_ms: i64) -> Option<String> {
    // A member that runs Patroni records nothing, so the last recorded change may be an older one.
    let began = event::timelines(view).pop();
    let timeline = began.as_ref().and_then(|began| began.after.as_ref()?.parse().ok()).unwrap_or(0);
    let recorded = operations.iter().rev().filter_map(|operation| Some((operation, operation.leader_change.as_ref()?)));
    let mut recorded = recorded.filter(|(_, change)| change.to == leader && change.timeline.0 >= timeline);
    let Some((operation, change)) = recorded.next() else {
        let began = began.filter(|began| began.member.as_ref().is_some_and(|member| member == leader))?;
        return Some(format!("{leader} has led for {}", span(now_ms.saturating_sub(began.at_ms) / 1000)));
    };
    let why = cause(operation).map(|cause| format!(": {cause}")).unwrap_or_default();
    let cost = change.pause_text(pause).map(|it| format!("; no server accepted writes for {it}")).unwrap_or_default();
    Some(format!("{leader} has led for {}{why}{cost}", span(now_ms.saturating_sub(change.at_ms) / 1000)))
}

/// Why this standby has received no WAL since `since` (in seconds since the epoch): its agent's last warning about
/// that. `None`: there is none yet.
pub fn missing_stream(member: &str, since: i64, events: &[Event]) -> Option<String> {
    let is_it = |event: &&Event| {
        let is_own = event.member.as_ref().is_some_and(|name| name == member) && event.at_ms / 1_000 >= since;
        is_own && event.kind == EventKind::Warning && event.text.starts_with(NO_STREAM)
    };
    events.iter().rfind(is_it).map(|event| format!("its agent says: {}", event.text))
}

#[cfg(test)]
mod tests;
