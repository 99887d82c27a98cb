//! The explanations of `explain`: the state of a cluster or a member, and the reasons for it. Whether a member could
//! lead follows from the rules that the agents use ([`pgherd_ha::forecast`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::{ChanceWord, Explanation, MemberChance, RequirementWord};
use crate::view::{
    MembersView, Mode, NO_ANSWER, Part, Row, ShownRole, Survey, WaitingCommits, bytes, cause, copied, fast_failover,
    in_state, pause, shown_role, span, stranded_upgrade,
};
use pgherd_cluster::{ClusterView, Event, EventKind, Member, MemberName, Operations, PeerAnswer, event};
use pgherd_config::Dynamic;
use pgherd_ha::forecast::{ForecastInput, MemberForecast, Requirement};

use super::failsafe::barred_by_failsafe;
use super::forecast::{advice, is_guarded, server_problem, succession};
use super::requirements::{has_promised, requirements};
use super::{all_of, any_of, sites};

mod repairs;
mod runbook;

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
struct Facts<'a> {
    survey: &'a Survey,
    situation: ForecastInput<'a>,
    /// The cluster as `list` shows it.
    members: MembersView,
    chances: BTreeMap<MemberName, MemberForecast>,
    /// The members that would take over if the leader were lost.
    next: Vec<MemberName>,
    /// The reason for the last decision of each agent that was asked for it, by member.
    decisions: &'a BTreeMap<String, String>,
    /// The current time, in seconds since the epoch.
    now: i64,
}

/// Answers a question. `decisions` contains the reason for the last decision of each agent that was asked for it. `now`
/// is in seconds since the epoch.
pub fn explain(survey: &Survey, question: &Question, decisions: &BTreeMap<String, String>, now: i64) -> Explanation {
    let answers = survey.answers();
    // In maintenance mode no member takes over by itself, but an operator can still switch over.
    let ignores_pause = survey.settings.pause && *question == Question::Switchover;
    let settings = Dynamic { pause: survey.settings.pause && !ignores_pause, ..survey.settings.clone() };
    let situation = ForecastInput { view: &survey.view, settings: &settings, answers: &answers };
    let (chances, successors) = succession(survey, &situation);
    let facts = Facts {
        survey,
        situation,
        members: survey.members(),
        chances,
        next: successors.into_iter().next().unwrap_or_default(),
        decisions,
        now,
    };
    let mut explanation = Explanation {
        cluster: survey.cluster.clone(),
        about: question.word().to_owned(),
        answer: String::new(),
        reasons: Vec::new(),
        next: Vec::new(),
        runbook: facts.runbook(question),
        commit_wait: facts.members.first_waiting_commits(),
        members: survey.view.members.iter().map(|member| facts.chance(member)).collect(),
    };
    explanation.members.sort_by_key(|member| (member.chance != ChanceWord::Leads, member.name.clone()));
    if ignores_pause {
        for member in &mut explanation.members {
            member.requirements.retain(|check| check.requirement != RequirementWord::Pause);
        }
    }
    match question {
        Question::Leader => facts.leader(&mut explanation),
        Question::Failover => facts.failover(&mut explanation),
        Question::Switchover => facts.switchover(&mut explanation),
        Question::Member(name) => facts.member(name, &mut explanation),
    }
    if *question == Question::Leader {
        super::two_sites::add_to(&mut explanation, &facts.members, now);
    }
    if matches!(question, Question::Leader | Question::Failover) {
        facts.own_etcd(&mut explanation);
    }
    if let Some(commits) = &explanation.commit_wait {
        if !explanation.answer.ends_with(&commits.why) {
            explanation.reasons.insert(0, commits.text());
        }
        // A step that leads to this explanation is no help here, and no command is named twice.
        let this = format!("pgherdctl explain {} {}", survey.cluster, question.word());
        explanation.next.retain(|step| !commits.next.iter().any(|remedy| remedy.ends_with(step)));
        explanation.next.splice(..0, commits.next.iter().filter(|step| !step.ends_with(&this)).cloned());
    }
    let mut said = BTreeSet::new();
    explanation.next.retain(|step| said.insert(step.clone()));
    explanation
}

impl Facts<'_> {
    fn row(&self, name: &str) -> Option<&Row> {
        self.members.rows().find(|row| row.name == name)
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
        let position = status.map(pgherd_api::NodeStatus::as_peer);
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
            requirements: requirements(self.survey, &self.situation, member, self.now),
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

    fn leader(&self, explanation: &mut Explanation) {
        let cluster = &self.survey.cluster;
        let Some(leader) = self.survey.view.leader_name() else {
            return self.no_leader(explanation);
        };
        // The keys of an agent that has failed stay in the DCS until its lease ends.
        let silence = self.silence(leader);
        let problem = self.leader_problem(leader);
        let is_standby = self.row(leader).is_some_and(|row| row.role == ShownRole::StandbyLeader);
        explanation.answer = match (&problem, &explanation.commit_wait) {
            (Some(problem), _) => format!("{leader} holds the leader key of cluster {cluster}, but {problem}"),
            (None, Some(commits)) => format!("{leader} leads cluster {cluster}, but commits wait: {}", commits.why),
            (None, None) if is_standby => format!("{leader} leads cluster {cluster}, which follows another cluster"),
            (None, None) => format!("{leader} leads cluster {cluster} and takes writes"),
        };
        if let Some(why) = silence {
            let ttl = self.survey.settings.ttl.as_secs();
            explanation.reasons.push(format!("its REST API: {why}"));
            explanation.reasons.push(format!("if its agent has failed, its lease ends within {ttl} s"));
        } else if problem.is_some() {
            let failure = self.row(leader).and_then(|row| row.report.failure.as_ref());
            explanation.reasons.extend(failure.map(|why| format!("PostgreSQL says: {why}")));
            let is_full = self.row(leader).is_some_and(|row| row.full_disk().is_some());
            explanation.reasons.extend(self.decision(leader).filter(|_| !is_full));
        }
        explanation.next.extend(self.repairs(leader));
        explanation.next.extend(problem.map(|_| format!("pgherdctl explain {cluster} {leader}")));
        let streams = self.members.rows().filter(|row| !row.role.is_leader() && row.state == "streaming");
        let streams: Vec<&str> = streams.map(|row| row.name.as_str()).collect();
        if !streams.is_empty() {
            let verb = if streams.len() == 1 { "streams" } else { "stream" };
            explanation.reasons.push(format!("{} {verb} WAL", all_of(&streams)));
        }
        explanation.reasons.push(self.failover_text(leader));
        let members = self.with_silent_members();
        // The answer contains the state of the leader.
        let state = members.rows().find(|row| leader == row.name.as_str()).map(|row| in_state(leader, &row.state));
        let commits = explanation.commit_wait.as_ref().map(WaitingCommits::text);
        let states = [state.unwrap_or_default(), format!("{leader} leads, but "), commits.unwrap_or_default()];
        let is_said = |problem: &String| states.iter().any(|state| !state.is_empty() && problem.starts_with(state));
        for problem in members.problems().into_iter().filter(|problem| !is_said(&problem.text)) {
            if let Some(member) = problem.member.filter(|member| leader != member.as_str()) {
                explanation.next.extend(self.repairs(&member));
                explanation.next.push(format!("pgherdctl explain {cluster} {member}"));
            }
            explanation.reasons.push(problem.text);
        }
        for row in members.rows() {
            let Some(reason) = self.replay_reason(row) else { continue };
            explanation.reasons.push(reason);
            explanation.next.extend(self.repairs(&row.name));
        }
        explanation.reasons.extend(members.missing_texts());
        explanation
            .next
            .extend(members.parts.iter().flat_map(Part::expected).map(|name| members.advice_for_missing(name)));
    }

    /// The cluster as `list` shows it, in which members that do not answer are called so. If none answers, the reason
    /// may be the network of this computer.
    fn with_silent_members(&self) -> MembersView {
        let mut members = self.members.clone();
        if self.survey.statuses.values().any(Result::is_ok) {
            let rows = members.parts.iter_mut().flat_map(|part| &mut part.rows);
            let silent = rows.filter(|row| matches!(self.survey.statuses.get(row.name.as_str()), Some(Err(_))));
            silent.for_each(|row| NO_ANSWER.clone_into(&mut row.state));
        }
        members
    }

    /// Why the holder of the leader key does not work as the leader. `None`: it does.
    fn leader_problem(&self, leader: &str) -> Option<String> {
        if self.silence(leader).is_some() {
            return Some("does not answer".to_owned());
        }
        let Some(row) = self.row(leader) else { return Some("has published nothing else".to_owned()) };
        let problem = self.survey.status(leader).and_then(server_problem);
        problem.or_else(|| match row.role {
            ShownRole::StandbyLeader if row.state == "running" && !row.is_replication_unknown => {
                Some("receives nothing from the cluster that it follows".to_owned())
            }
            _ if !row.serves() => Some(in_state("its server", &row.state)),
            _ if row.is_read_only => Some("accepts no writes, because its server is still in recovery".to_owned()),
            _ if row.report.turns_away.is_some() => Some("its server does not let its agent in".to_owned()),
            _ => row.full_disk().map(|_| "writes fail".to_owned()),
        })
    }

    fn failover_text(&self, leader: &str) -> String {
        match (self.next.is_empty(), self.survey.etcd_obstacle()) {
            (_, Some(why)) => format!("no member could take over if the host of {leader} were lost now: {why}"),
            (true, None) => format!("no member could take over if {leader} were lost now"),
            (false, None) => format!("{} would take over if {leader} were lost now", any_of(&self.next)),
        }
    }

    /// Adds what is wrong with the cluster's own etcd, and which hosts it needs apart from the leader's.
    fn own_etcd(&self, explanation: &mut Explanation) {
        for problem in self.members.etcd_problems() {
            explanation.reasons.push(problem.text);
            explanation.next.extend(problem.next);
        }
        let etcd = self.survey.etcd.as_ref().filter(|_| self.survey.etcd_obstacle().is_none());
        explanation.reasons.extend(etcd.and_then(|etcd| etcd.dependence()));
    }

    fn no_leader(&self, explanation: &mut Explanation) {
        let cluster = &self.survey.cluster;
        if let Some(primary) = self.failsafe_leader() {
            explanation.answer =
                format!("cluster {cluster} has no leader in the DCS; {primary} may lead without it (failsafe mode)");
            explanation.next.push(format!("check the connection between {primary} and the DCS"));
        } else if self.survey.settings.pause {
            explanation.answer = format!("cluster {cluster} has no leader, and maintenance mode keeps it so");
            self.advise_missing(explanation);
            explanation.next.push(format!("pgherdctl resume {cluster}"));
        } else if let Some(upgrade) = stranded_upgrade(&self.survey.view) {
            let (member, to) = (self.survey.view.sync.leader.clone().unwrap_or_default(), upgrade.version);
            explanation.answer = format!(
                "cluster {cluster} has no leader: {member} was being upgraded to PostgreSQL {to}, and does not lead"
            );
            explanation.next.push(format!("pgherdctl explain {cluster} {member}"));
            explanation.next.push(format!("pgherdctl upgrade {cluster} --back   (continues with the old version)"));
        } else if self.next.is_empty() {
            explanation.answer = format!("cluster {cluster} has no leader, and no member can take over by itself");
            self.advise_missing(explanation);
            explanation.next.extend(self.members.rows().flat_map(|row| self.repairs(&row.name)));
            explanation.next.extend(self.way_out());
        } else {
            explanation.answer =
                format!("cluster {cluster} has no leader; {} is about to take over", any_of(&self.next));
        }
        explanation.reasons.extend(self.obstacles());
        // Advice is among the obstacles already.
        let decisions = self.decisions.iter().filter(|(name, _)| self.survey.status(name).and_then(advice).is_none());
        explanation.reasons.extend(decisions.map(|(name, reason)| format!("the agent of {name} says: {reason}")));
    }

    /// The return of a missing member loses no rows, and its server may still be a primary.
    fn advise_missing(&self, explanation: &mut Explanation) {
        let missing = self.members.parts.iter().flat_map(Part::expected);
        explanation.next.extend(missing.map(|name| self.members.start_advice(name)));
        explanation.reasons.extend(self.members.missing_texts());
    }

    /// The primary that the members let lead without the DCS, in which its lease has expired.
    fn failsafe_leader(&self) -> Option<&MemberName> {
        let view = &self.survey.view;
        let is_promised = view.members.iter().any(|member| has_promised(self.survey, &member.name));
        let named = view.failsafe.iter().flat_map(BTreeMap::keys);
        named.filter(|_| is_promised).find(|name| !has_promised(self.survey, name))
    }

    /// What to do if no member takes over by itself. `None`: the agents say it, or no server answers.
    fn way_out(&self) -> Option<String> {
        let (survey, cluster) = (self.survey, &self.survey.cluster);
        let members = &survey.view.members;
        if members.iter().any(|member| survey.status(&member.name).and_then(advice).is_some()) {
            return None;
        }
        let standbys = members.iter().filter_map(|member| match self.situation.answers.get(&member.name)? {
            PeerAnswer::Answered { timeline, position, .. } => {
                Some((!member.tags().nofailover(), *timeline, *position, &member.name))
            }
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
        });
        let (may_lead, _, _, best) = standbys.max()?;
        if let Some((_, next)) = barred_by_failsafe(cluster, &survey.view, best).filter(|_| may_lead) {
            return Some(next);
        }
        let sync = &survey.view.sync;
        let force = if sync.is_empty() || sync.matches(best) { "" } else { " --force" };
        Some(match may_lead {
            true => format!(
                "pgherdctl failover {cluster} --candidate {best}{force}   (may lose rows; no other candidate has more WAL)"
            ),
            false => format!(
                "remove the tags nofailover and failover_priority of {best}, which has the most WAL, from its \
                 configuration, and run: pgherdctl reload {cluster} {best}"
            ),
        })
    }

    fn failover(&self, explanation: &mut Explanation) {
        explanation.answer = match self.survey.view.leader_name() {
            Some(leader) => self.failover_text(leader),
            None => return self.no_leader(explanation),
        };
        explanation.reasons = self.obstacles();
        explanation.reasons.extend(sites::held_back(self.survey, &self.situation));
        let witnesses = self.survey.fast_failover().filter(|_| self.survey.etcd_obstacle().is_none());
        explanation.reasons.extend(witnesses.map(|it| format!("fast failover is {}", fast_failover(&it))));
        explanation.next.push(format!("pgherdctl forecast {}", self.survey.cluster));
    }

    fn switchover(&self, explanation: &mut Explanation) {
        let cluster = &self.survey.cluster;
        let Some(leader) = self.survey.view.leader_name() else {
            self.no_leader(explanation);
            return;
        };
        let can = self.chances.iter().filter(|(_, chance)| !matches!(chance, MemberForecast::Unfit(_)));
        let can: Vec<&str> = can.map(|(name, _)| name.as_str()).collect();
        explanation.reasons = self.obstacles();
        match can.iter().min_by_key(|name| self.chances[**name] != MemberForecast::Races) {
            Some(first) => {
                explanation.answer = format!("{leader} can hand over to {}", any_of(&can));
                explanation.next.push(format!("pgherdctl switchover {cluster} --candidate {first}"));
            }
            None => explanation.answer = format!("{leader} can hand over to no member"),
        }
    }

    /// Why a member's REST API does not answer. `None`: it does, or its address is not known.
    fn silence(&self, member: &str) -> Option<&str> {
        self.survey.statuses.get(member)?.as_ref().err().map(String::as_str)
    }

    /// The reason for the last decision of a member's agent.
    fn decision(&self, member: &str) -> Option<String> {
        self.decisions.get(member).map(|reason| format!("its agent says: {reason}"))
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
                format!("{name} runs, and has waited for its upstream for {}", span(self.now.saturating_sub(since)))
            }
            (false, None) if row.state == "running" => format!("{name} runs, but does not replicate from anywhere"),
            (false, None) => format!("{name} does not work: {}", in_state("its server", &row.state)),
        }
    }

    fn member(&self, name: &str, explanation: &mut Explanation) {
        let cluster = &self.survey.cluster;
        let Some(row) = self.row(name) else {
            // Of some missing members, only the replication slot is known.
            let slot = MemberName::from(name).slot_name();
            let mut missing = self.members.parts.iter().flat_map(|part| &part.missing);
            if missing.any(|it| it.name == name || it.name == slot) {
                explanation.answer =
                    format!("{name} has no member key in the DCS: its agent does not run, or cannot reach the DCS");
                explanation.next.push(self.members.advice_for_missing(name));
            } else {
                explanation.answer = format!("cluster {cluster} has no member {name}");
            }
            return;
        };
        let lag = explanation.members.iter().find(|member| member.name == name).and_then(|member| member.lag_bytes);
        explanation.answer = self.member_state(row, lag);
        let reasons = &mut explanation.reasons;
        match (self.survey.statuses.get(name), self.survey.view.member(name).is_some_and(Member::runs_pgherd)) {
            (Some(Err(why)), _) => reasons.push(format!("its agent does not answer: {why}")),
            (None, _) => reasons.push("its agent publishes no address of its REST API".to_owned()),
            (Some(Ok(_)), true) => reasons.extend(self.decision(name).filter(|_| !row.serves())),
            (Some(Ok(_)), false) if !row.serves() => {
                reasons.push("why is not known (Patroni member): its agent's log says it".to_owned());
            }
            _ => {}
        }
        reasons.extend(reported_reasons(row));
        reasons.extend(self.replay_reason(row));
        let next = &mut explanation.next;
        next.extend(self.repairs(name));
        if let Some(since) = row.report.connecting_since.filter(|_| row.report.failure.is_none()) {
            let minutes = self.now.saturating_sub(since) / 60 + 1;
            next.push(format!(
                "pgherdctl events {cluster} --since {minutes}min   (a warning of {name} has the reason)"
            ));
        }
        match self.chances.get(name) {
            Some(MemberForecast::Unfit(why)) if explanation.answer.ends_with(why.as_str()) => {}
            Some(MemberForecast::Unfit(why)) => reasons.push(format!("it could not take over: {why}")),
            Some(MemberForecast::Waits(others)) => {
                let why = self.preference(&name.into(), others).map(|why| format!(", and {why}")).unwrap_or_default();
                reasons.push(format!("{} would take over before it{why}", any_of(others)));
            }
            Some(MemberForecast::Races) => reasons.push(match self.survey.etcd_obstacle() {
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
    reasons.extend(report.failure.as_ref().map(|why| format!("{speaker}: {why}")));
    reasons.extend(row.delay_text().map(|delay| format!("it {delay}")));
    reasons.extend(report.copying.as_ref().map(|progress| format!("it copies data: {}", copied(progress))));
    reasons.extend(report.turns_away.as_ref().map(|why| format!("PostgreSQL does not let its agent in: {why}")));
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
