//! The plan of `switchover` and `failover`. Pure. `ctl/change/handover.rs` executes it.
//!
//! A switchover names the current leader and may leave the choice of the candidate to the cluster. A failover names
//! only the candidate, and works without a leader.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::args::features::Completion;
use pgherd_answers::exit::Exit;
use pgherd_answers::view::ClusterTiming;
pub(crate) use pgherd_api::requests::HandoverKind;
use pgherd_cluster::guards::check_open_site;
use pgherd_cluster::{ClusterView, FailoverKey, Member, MemberName, Version};
use pgherd_config::difflib;

use super::schedule::Schedule;
use super::{NotReady, PlanInput, PromptAnswers, Refusal};

/// The options of the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct HandoverOptions {
    /// The present leader; if another member leads, the command fails
    #[arg(long, visible_alias = "primary", value_name = "NAME", add = Completion::Leader)]
    pub leader: Option<String>,
    /// The new leader; by default, the members choose one
    #[arg(long, value_name = "NAME", add = Completion::Candidates)]
    pub candidate: Option<String>,
    /// The site of the new leader; the members there choose one
    #[arg(long, value_name = "NAME", add = Completion::Sites)]
    pub site: Option<String>,
    /// Switch over at this time, for example 2030-01-31T04:00Z; without an offset, it is local time
    #[arg(long, value_name = "TIME")]
    pub scheduled: Option<String>,
}

/// Refuses a candidate beside a site.
fn check_target(candidate: Option<&str>, site: Option<&str>) -> Result<(), Refusal> {
    let refusal = || Refusal::new("--candidate and --site are mutually exclusive options").with_exit(Exit::Usage);
    if candidate.is_some() && site.is_some() { Err(refusal()) } else { Ok(()) }
}

/// The request for a switchover or failover, and the member that gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandoverPlan {
    /// Switchover or failover.
    pub kind: HandoverKind,
    /// The leader to demote; never `None` for a switchover.
    pub leader: Option<String>,
    /// The candidate. `None`: not asked for. Empty: the operator leaves the choice to the cluster.
    pub candidate: Option<String>,
    /// The site of the new leader, for a switchover. A candidate has priority.
    pub site: Option<String>,
    /// The time; `None` means at once.
    pub scheduled: Option<Schedule>,
    /// The member that gets the request: the leader, or the candidate if there is no leader.
    pub recipient: MemberName,
    /// A warning to print before the request is sent.
    pub warning: Option<String>,
}

impl HandoverPlan {
    /// The body of the request. `candidate` is always present, even if it is null.
    pub(crate) fn body(&self) -> Map<String, Value> {
        let mut body = Map::new();
        body.insert("candidate".to_owned(), self.candidate.clone().map_or(Value::Null, Value::from));
        if self.kind == HandoverKind::Switchover {
            body.insert("leader".to_owned(), self.leader.clone().map_or(Value::Null, Value::from));
        }
        body.extend(self.site.clone().map(|site| ("site".to_owned(), site.into())));
        if let Some(at) = &self.scheduled {
            body.insert("scheduled_at".to_owned(), at.iso().into());
        }
        body
    }

    /// The request as a value of the key `failover`, for the case that no member can be reached.
    pub(crate) fn key(&self) -> FailoverKey {
        let named = |name: &Option<String>| name.as_deref().filter(|name| !name.is_empty()).map(MemberName::from);
        FailoverKey {
            version: Version::default(),
            leader: named(&self.leader).filter(|_| self.kind == HandoverKind::Switchover),
            candidate: named(&self.candidate),
            scheduled_at: self.scheduled.as_ref().map(Schedule::iso),
            site: self.site.clone().filter(|_| named(&self.candidate).is_none()),
        }
    }

    /// Whether this member is the candidate, or is in the site that was asked for.
    pub(crate) fn accepts(&self, view: &ClusterView, name: &str) -> bool {
        let key = self.key();
        key.candidate.is_none_or(|candidate| candidate == name)
            && key.site.is_none_or(|site| view.member(name).and_then(Member::site) == Some(&site))
    }

    /// Whether the DCS already contains this request, or the leader has already changed. Then the request must not be
    /// repeated.
    pub(crate) fn is_accepted_in(&self, view: &ClusterView) -> bool {
        self.is_written_in(view) || self.has_new_leader(view)
    }

    /// Whether the members may still execute this request.
    pub(crate) fn is_open_in(&self, view: &ClusterView) -> bool {
        self.is_written_in(view) && !self.has_new_leader(view)
    }

    fn is_written_in(&self, view: &ClusterView) -> bool {
        let same = |key: &FailoverKey| FailoverKey { version: Version::default(), ..key.clone() } == self.key();
        view.failover.as_ref().is_some_and(same)
    }

    fn has_new_leader(&self, view: &ClusterView) -> bool {
        let leader = view.leader_name().map(|name| name.as_str());
        self.scheduled.is_none() && leader.is_some() && leader != self.leader.as_deref()
    }
}

/// Time limit for the response to an immediate request. The member polls the DCS every second for twice `loop_wait`,
/// but at least 20 s. The last poll may take `retry_timeout`. 5 s are for the network.
pub(crate) fn response_limit(timing: ClusterTiming) -> Duration {
    let polls = timing.loop_wait.max(Duration::from_secs(10)) * 2;
    polls + timing.retry_timeout + Duration::from_secs(5)
}

/// How long the members may take to act on a request in the DCS. If the leader is lost, nothing happens until its lease
/// has expired and the others have noticed that.
pub(crate) fn pickup_limit(timing: ClusterTiming) -> Duration {
    let polls = timing.loop_wait.max(Duration::from_secs(10)) * 2;
    polls.max(timing.ttl + timing.loop_wait * 2)
}

/// Checks and asks in the same order as patronictl.
///
/// # Errors
///
/// A question has no answer yet, or the request is refused.
pub(crate) fn plan(
    input: &PlanInput<'_>,
    kind: HandoverKind,
    asked: &HandoverOptions,
    answers: &mut PromptAnswers<'_>,
) -> Result<HandoverPlan, NotReady> {
    check_target(asked.candidate.as_deref(), asked.site.as_deref())?;
    if let Some(text) = asked.scheduled.as_ref().filter(|_| input.is_strict) {
        // A wrong option is refused before the first question.
        input.parse_schedule(text)?;
    }
    check_open_site(input.view).map_err(|why| Refusal::new(why).advise("pgherdctl runbook data-centre-returns"))?;
    let leader = match kind {
        HandoverKind::Switchover => Some(select_leader(input, asked, answers)?),
        HandoverKind::Failover => input.leader().map(str::to_owned),
    };
    let candidate = select_candidate(input, kind, asked, answers)?;
    let scheduled = match kind {
        HandoverKind::Switchover => select_time(input, asked, answers)?,
        HandoverKind::Failover => None,
    };
    let warning = replacement_warning(input).filter(|_| input.is_strict);
    let recipient = leader.as_deref().or(candidate.as_deref()).unwrap_or_default().into();
    let site = asked.site.clone().filter(|_| kind == HandoverKind::Switchover);
    let plan = HandoverPlan { kind, leader, candidate, site, scheduled, recipient, warning: None };
    if input.is_confirmed {
        check_no_loss(input, kind, plan.candidate.as_deref())?;
    } else {
        if let Some(warning) = &warning {
            answers.confirm(format!("{warning}. Shall it be replaced?"), &format!("Aborting {}", kind.word()))?;
        }
        confirm(input, &plan, answers)?;
    }
    Ok(HandoverPlan { warning: warning.filter(|_| input.is_confirmed), ..plan })
}

fn select_leader(
    input: &PlanInput<'_>,
    asked: &HandoverOptions,
    answers: &mut PromptAnswers<'_>,
) -> Result<String, NotReady> {
    let Some(current) = input.leader() else {
        let refusal = Refusal::new("This cluster has no leader");
        return Err(refusal.advise("to promote a member nevertheless, use failover with --candidate").into());
    };
    let named = match &asked.leader {
        Some(name) => name.as_str(),
        // There is only one leader, and the last question names it.
        None if input.is_confirmed || input.is_strict => current,
        None => {
            let question = if input.mode.is_standby_cluster { "Standby Leader" } else { "Primary" };
            answers.text(question, current, "--leader, or with --yes for the current one")?
        }
    };
    if named != current {
        let reason = format!("Member {named} is not the leader of cluster {}", input.cluster);
        return Err(Refusal::new(reason).advise(format!("the leader is {current}")).into());
    }
    Ok(named.to_owned())
}

/// The warning for a failover whose loss no lag shows. `is_leader_silent`: a member has the leader key, which outlives
/// its host, and does not answer.
pub(crate) fn unknown_loss(kind: HandoverKind, view: &ClusterView, is_leader_silent: bool) -> Option<&'static str> {
    if kind != HandoverKind::Failover || view.members.is_empty() {
        None
    } else if view.members.iter().any(|member| member.replication_state() == Some("in archive recovery")) {
        Some(
            "a member may lack commits of the last leader. The new leader replays those that the archive delivers; if \
             the archive fails now, they are left behind, and `history` counts them later",
        )
    } else if is_leader_silent {
        Some("the leader does not answer, so an asynchronous member may lack more commits than its lag shows")
    } else {
        let text =
            "the position of the last leader is not known, so a member may lack commits although it shows no lag";
        (view.is_unlocked() && view.status.optime.is_none()).then_some(text)
    }
}

/// The members that may become the leader, sorted by name.
pub(crate) fn candidates(view: &ClusterView) -> Vec<&str> {
    let is_leader = |member: &&Member| view.has_lock(&member.name);
    let members = view.members.iter().filter(|member| !is_leader(member) && !member.tags().nofailover());
    let mut names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names
}

fn select_candidate(
    input: &PlanInput<'_>,
    kind: HandoverKind,
    asked: &HandoverOptions,
    answers: &mut PromptAnswers<'_>,
) -> Result<Option<String>, NotReady> {
    let candidates = match &asked.site {
        Some(site) => candidates_in(input, kind, site)?,
        None => candidates(input.view),
    };
    if candidates.is_empty() {
        let refusal = Refusal::new(format!("No candidates found to {} to", kind.word()));
        return Err(NotReady::Refuse(match why_no_candidates(input.view) {
            Some(why) => refusal.advise(why),
            None => refusal,
        }));
    }
    let candidate = match &asked.candidate {
        Some(name) => Some(name.clone()),
        None if input.is_confirmed => None,
        None => {
            let quote = if input.is_strict { "" } else { "'" };
            let listed: Vec<String> = candidates.iter().map(|name| format!("{quote}{name}{quote}")).collect();
            let question = match (input.is_strict, kind) {
                (true, HandoverKind::Switchover) => format!("Candidate ({}; empty: any)", listed.join(", ")),
                (true, HandoverKind::Failover) => format!("Candidate ({})", listed.join(", ")),
                (false, _) => format!("Candidate [{}]", listed.join(", ")),
            };
            Some(answers.text(question, "", "--candidate, or with --yes where the cluster may choose")?.to_owned())
        }
    };
    check_candidate(input, kind, candidate.as_deref().unwrap_or_default(), &candidates, asked.site.as_deref())
        .map_err(|refusal| input.refuse_value(refusal, asked.candidate.as_deref()))?;
    Ok(candidate)
}

/// The candidates in a site; never empty.
fn candidates_in<'a>(input: &PlanInput<'a>, kind: HandoverKind, site: &str) -> Result<Vec<&'a str>, Refusal> {
    let (view, cluster) = (input.view, input.cluster);
    let sites = view.sites();
    if !sites.contains(site) {
        let known = Vec::from_iter(sites).join(", ");
        let advice = if known.is_empty() { "no member has a site".to_owned() } else { format!("sites are: {known}") };
        let refusal = Refusal::new(format!("Site {site} does not exist in cluster {cluster}"));
        return Err(refusal.advise(advice).with_exit(Exit::NotFound));
    }
    let mut names = candidates(view);
    names.retain(|name| view.member(name).and_then(Member::site) == Some(site));
    let none = || Refusal::new(format!("No candidates found to {} to", kind.word()));
    if names.is_empty() {
        return Err(none().advise(format!("site {site} has only the leader, or members that must not lead")));
    }
    Ok(names)
}

/// Checks the named candidate. An empty name leaves the choice to the cluster.
fn check_candidate(
    input: &PlanInput<'_>,
    kind: HandoverKind,
    named: &str,
    candidates: &[&str],
    site: Option<&str>,
) -> Result<(), Refusal> {
    if named.is_empty() && kind == HandoverKind::Failover {
        let refusal = Refusal::new("Failover could be performed only to a specific candidate").with_exit(Exit::Usage);
        let refusal = refusal.for_pgherdctl("a failover needs a candidate");
        let instead = if site.is_some() { " instead of --site" } else { "" };
        return Err(refusal.advise(format!("name one with --candidate{instead}: {}", candidates.join(", "))));
    }
    if named.is_empty() || candidates.contains(&named) {
        return Ok(());
    }
    if input.leader() == Some(named) {
        let reason = format!("Member {named} is already the leader of cluster {}", input.cluster);
        return Err(Refusal::new(reason).advise(format!("candidates are: {}", candidates.join(", "))));
    }
    if let Some(site) = site {
        let cluster = input.cluster;
        let reason =
            format!("Member {named} does not exist in site {site} of cluster {cluster} or is tagged as nofailover");
        return Err(Refusal::new(reason).advise(format!("candidates are: {}", candidates.join(", "))));
    }
    let reason = format!("Member {named} does not exist in cluster {} or is tagged as nofailover", input.cluster);
    let known: Vec<String> = input.view.members.iter().map(|member| member.name.to_string()).collect();
    let is_member = known.iter().any(|name| name == named);
    let meant = difflib::did_you_mean(named, &known).filter(|_| !is_member).map(|meant| format!("{meant} "));
    let advice = format!("{}candidates are: {}", meant.unwrap_or_default(), candidates.join(", "));
    let pgherdctl_reason = if is_member {
        format!("member {named} must not become the leader, by its tag nofailover or failover_priority")
    } else {
        format!("there is no member {named} in cluster {}", input.cluster)
    };
    let refusal = Refusal::new(reason).for_pgherdctl(pgherdctl_reason).advise(advice);
    // An unknown name has another exit code than a member that must not lead.
    Err(refusal.with_exit(if is_member { Exit::Failed } else { Exit::NotFound }))
}

/// The tags that exclude the members other than the leader; `None` if there are no others.
fn why_no_candidates(view: &ClusterView) -> Option<String> {
    let others = view.members.iter().filter(|member| !view.has_lock(&member.name));
    let why = |member: &Member| {
        let tags = member.tags();
        let tag = if tags.get("nofailover").is_some() { "nofailover" } else { "failover_priority" };
        format!("{} has the tag {tag}: {}", member.name, tags.get(tag).unwrap_or(&Value::Null))
    };
    let lines: Vec<String> = others.map(why).collect();
    (!lines.is_empty()).then(|| lines.join("; "))
}

fn select_time(
    input: &PlanInput<'_>,
    asked: &HandoverOptions,
    answers: &mut PromptAnswers<'_>,
) -> Result<Option<Schedule>, NotReady> {
    let question = |example: &str| format!("When should the switchover take place (e.g. {example} ) ");
    let at = input.select_time(asked.scheduled.as_deref(), question, answers)?;
    if at.is_some() && input.mode.is_paused {
        let refusal = Refusal::new("Can't schedule switchover in the paused state");
        let refusal = refusal.advise("resume the cluster first, or switch over at once");
        return Err(input.refuse_value(refusal, asked.scheduled.as_deref()));
    }
    Ok(at)
}

fn confirm(input: &PlanInput<'_>, plan: &HandoverPlan, answers: &mut PromptAnswers<'_>) -> Result<(), NotReady> {
    let (kind, leader, candidate) = (plan.kind, plan.leader.as_deref(), plan.candidate.as_deref());
    let scheduled = plan.scheduled.as_ref();
    let word = kind.word();
    let aborted = match scheduled {
        Some(_) => format!("Aborting scheduled {word}"),
        None => format!("Aborting {word}"),
    };
    if let Some(name) = candidate.filter(|name| may_lose_commits(input, kind, name)) {
        let question = match input.is_strict {
            true => format!("{}. Make it the leader nevertheless?", loss_warning(name)),
            false => format!("Are you sure you want to failover to the asynchronous node {name}?"),
        };
        answers.confirm(question, &aborted)?;
    }
    let target = candidate.and_then(|name| input.view.member(name)?.site()).or(plan.site.as_deref());
    let change = input.view.status.current_site.as_deref().zip(target).filter(|(from, to)| from != to);
    let moving = change.map(|(from, to)| format!(" in site {from} and switching to site {to}")).unwrap_or_default();
    let demoting = leader.map(|name| format!(", demoting current leader {name}{moving}")).unwrap_or_default();
    let cluster = input.cluster;
    let question = match (input.is_strict, scheduled) {
        (true, _) => {
            let candidate = candidate.filter(|name| !name.is_empty()).unwrap_or("another member");
            let instead = leader.map(|name| format!(" instead of {name}")).unwrap_or_default();
            let when = scheduled.map(|at| format!(" at {}", at.iso_with_blank())).unwrap_or_default();
            let site = target.map(|site| format!(" in site {site}")).unwrap_or_default();
            format!("Make {candidate}{site} the leader of cluster {cluster}{instead}{when}?")
        }
        (false, Some(at)) => {
            format!("Are you sure you want to schedule {word} of cluster {cluster} at {}{demoting}?", at.iso())
        }
        (false, None) => format!("Are you sure you want to {word} cluster {cluster}{demoting}?"),
    };
    answers.confirm(question, &aborted)
}

/// Whether a failover to this member may lose acknowledged commits: replication is synchronous, and the member is not a
/// synchronous standby.
fn may_lose_commits(input: &PlanInput<'_>, kind: HandoverKind, candidate: &str) -> bool {
    let sync = &input.view.sync;
    kind == HandoverKind::Failover && input.mode.is_synchronous && !sync.is_empty() && !sync.matches(candidate)
}

/// Refuses a failover that may lose commits, unless `--force` was given. `--yes` is not enough.
fn check_no_loss(input: &PlanInput<'_>, kind: HandoverKind, candidate: Option<&str>) -> Result<(), Refusal> {
    let Some(name) = candidate.filter(|name| !input.is_forced && may_lose_commits(input, kind, name)) else {
        return Ok(());
    };
    Err(Refusal::new(loss_warning(name))
        .advise("give them up with --force, or name a synchronous standby if there is one"))
}

fn loss_warning(candidate: &str) -> String {
    format!("Member {candidate} is not synchronous: commits that were acknowledged may be lost")
}

/// The warning if the new request replaces a scheduled switchover.
fn replacement_warning(input: &PlanInput<'_>) -> Option<String> {
    let key = input.view.failover_request()?;
    let at = key.scheduled_at.as_ref()?;
    let to_site = || key.site.as_ref().map(|site| format!(" to site {site}"));
    let to = key.candidate.as_ref().map(|name| format!(" to {name}")).or_else(to_site).unwrap_or_default();
    Some(format!("This replaces the switchover{to} that was scheduled for {at}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Prompt, PromptAnswer};
    use jiff::ZonedDateTime;
    use pgherd_answers::view::Mode;
    use pgherd_cluster::{LeaderKey, SyncState};
    use serde_json::json;

    fn cluster(leader: Option<&str>, names: &[&str]) -> ClusterView {
        let leader = leader.map(|name| LeaderKey { name: name.into(), version: Version::new(1), session: None });
        let members = names.iter().map(|name| Member::unknown((*name).into())).collect();
        ClusterView { leader, members, ..ClusterView::default() }
    }

    #[test]
    fn a_failover_warns_if_no_lag_can_show_its_loss() {
        let cases = [
            (HandoverKind::Failover, None, None, true),
            (HandoverKind::Failover, None, Some(pgherd_cluster::Lsn(9)), false),
            (HandoverKind::Failover, Some("a"), None, false),
            (HandoverKind::Switchover, None, None, false),
        ];
        for (kind, leader, position, warns) in cases {
            let mut view = cluster(leader, &["a", "b"]);
            view.status.optime = position;
            assert_eq!(unknown_loss(kind, &view, false).is_some(), warns, "{kind:?} {leader:?} {position:?}");
            assert_eq!(unknown_loss(kind, &view, true).is_some(), kind == HandoverKind::Failover);
        }
    }

    fn now() -> ZonedDateTime {
        "2026-11-20T15:08:00+00:00[UTC]".parse().unwrap()
    }

    struct Case {
        view: ClusterView,
        mode: Mode,
        is_forced: bool,
        is_strict: bool,
    }

    impl Case {
        fn of(view: ClusterView) -> Self {
            Self { view, mode: Mode::default(), is_forced: false, is_strict: false }
        }

        fn plan(
            &self,
            kind: HandoverKind,
            asked: &HandoverOptions,
            answers: &[PromptAnswer],
        ) -> Result<HandoverPlan, NotReady> {
            let (now, is_forced, is_strict) = (now(), self.is_forced, self.is_strict);
            let (view, mode, is_confirmed) = (&self.view, self.mode, is_forced);
            let input = PlanInput { cluster: "demo", view, mode, now: &now, is_confirmed, is_forced, is_strict };
            plan(&input, kind, asked, &mut PromptAnswers::new(answers))
        }

        fn question(&self, kind: HandoverKind, asked: &HandoverOptions, answers: &[PromptAnswer]) -> String {
            match self.plan(kind, asked, answers) {
                Err(NotReady::Ask(Prompt::Text { text, default, .. })) => format!("{text} [{default}]"),
                Err(NotReady::Ask(Prompt::Confirm { text })) => text,
                other => panic!("no question: {other:?}"),
            }
        }

        fn refusal(&self, kind: HandoverKind, asked: &HandoverOptions, answers: &[PromptAnswer]) -> Refusal {
            match self.plan(kind, asked, answers) {
                Err(NotReady::Refuse(refusal)) => refusal,
                other => panic!("not refused: {other:?}"),
            }
        }
    }

    fn typed(text: &str) -> PromptAnswer {
        PromptAnswer::Text(text.to_owned())
    }

    #[test]
    fn a_closed_site_takes_no_request_for_another_leader() {
        let mut view = cluster(Some("pg1"), &["pg1", "pg2"]);
        let report = serde_json::json!({"here": "west", "other": "east", "closed": "unconfirmed"});
        view.members[0].data.insert("sites".to_owned(), report);
        let asked = HandoverOptions { candidate: Some("pg2".to_owned()), ..HandoverOptions::default() };
        for kind in [HandoverKind::Switchover, HandoverKind::Failover] {
            let refusal = Case::of(view.clone()).refusal(kind, &asked, &[]);
            assert!(refusal.reason.starts_with("site west is closed"), "{}", refusal.reason);
        }
    }

    #[test]
    fn each_answer_is_checked_before_the_next_question() {
        let case = Case::of(cluster(Some("pg1"), &["pg1", "pg3", "pg2"]));
        let asked = HandoverOptions::default();
        let question = |answers: &[PromptAnswer]| case.question(HandoverKind::Switchover, &asked, answers);
        assert_eq!(question(&[]), "Primary [pg1]");
        assert_eq!(question(&[typed("pg1")]), "Candidate ['pg2', 'pg3'] []");
        let when = "When should the switchover take place (e.g. 2026-11-20T16:08 )  [now]";
        assert_eq!(question(&[typed("pg1"), typed("")]), when);
        let sure = "Are you sure you want to switchover cluster demo, demoting current leader pg1?";
        assert_eq!(question(&[typed("pg1"), typed(""), typed("now")]), sure);
        let no = [typed("pg1"), typed(""), typed("2030-01-01T03:00Z"), PromptAnswer::Confirm(false)];
        assert_eq!(case.refusal(HandoverKind::Switchover, &asked, &no).reason, "Aborting scheduled switchover");
        let refusal = case.refusal(HandoverKind::Switchover, &asked, &[typed("pg1"), typed("pg9")]);
        assert_eq!(refusal.reason, "Member pg9 does not exist in cluster demo or is tagged as nofailover");
        assert_eq!(refusal.advice.unwrap(), "candidates are: pg2, pg3");
    }

    #[test]
    fn pgherdctl_asks_again_after_a_wrong_answer() {
        let mut case = Case::of(cluster(Some("pg1"), &["pg1", "pg3", "pg2"]));
        case.is_strict = true;
        let asked = HandoverOptions::default();
        assert_eq!(
            case.question(HandoverKind::Switchover, &asked, &[]),
            "Candidate (pg2, pg3; empty: any) []",
            "the leader is known"
        );
        for wrong in [&[typed("pg9")][..], &[typed("pg1")], &[typed(""), typed("25:99")], &[typed(""), typed("30")]] {
            let planned = case.plan(HandoverKind::Switchover, &asked, wrong);
            assert!(matches!(planned, Err(NotReady::AskAgain(_))), "{wrong:?}: {planned:?}");
        }
        let last = |candidate: &str, time: &str| {
            case.question(HandoverKind::Switchover, &asked, &[typed(candidate), typed(time)])
        };
        assert_eq!(last("pg3", "now"), "Make pg3 the leader of cluster demo instead of pg1?");
        assert_eq!(
            last("", "2030-01-01T03:00Z"),
            "Make another member the leader of cluster demo instead of pg1 at 2030-01-01 03:00:00+00:00?"
        );
        let named = HandoverOptions { candidate: Some("pg9".to_owned()), ..HandoverOptions::default() };
        assert_eq!(case.refusal(HandoverKind::Switchover, &named, &[]).exit, Exit::NotFound);
    }

    #[test]
    fn an_empty_answer_leaves_the_choice_to_the_cluster_and_force_does_not_ask() {
        let mut case = Case::of(cluster(Some("pg1"), &["pg1", "pg2"]));
        let answers = [typed("pg1"), typed(""), typed("now"), PromptAnswer::Confirm(true)];
        let plan = case.plan(HandoverKind::Switchover, &HandoverOptions::default(), &answers).unwrap();
        assert_eq!(Value::Object(plan.body()), json!({"candidate": "", "leader": "pg1"}));
        case.is_forced = true;
        let plan = case.plan(HandoverKind::Switchover, &HandoverOptions::default(), &[]).unwrap();
        assert_eq!(Value::Object(plan.body()), json!({"candidate": null, "leader": "pg1"}));
        assert_eq!(plan.key(), FailoverKey { leader: Some("pg1".into()), ..FailoverKey::default() });
    }

    #[test]
    fn a_standby_cluster_has_a_standby_leader() {
        let mut case = Case::of(cluster(Some("pg1"), &["pg1", "pg2"]));
        case.mode.is_standby_cluster = true;
        assert_eq!(case.question(HandoverKind::Switchover, &HandoverOptions::default(), &[]), "Standby Leader [pg1]");
    }

    #[test]
    fn a_possible_loss_of_commits_is_asked_first() {
        let mut case = Case::of(cluster(Some("pg1"), &["pg1", "pg2", "pg3"]));
        case.mode.is_synchronous = true;
        let voters = vec!["PG2".into()];
        case.view.sync = SyncState { version: None, leader: Some("pg1".into()), quorum: 0, voters };
        let to = |name: &str| HandoverOptions { candidate: Some(name.to_owned()), ..HandoverOptions::default() };
        let lossy = "Are you sure you want to failover to the asynchronous node pg3?";
        assert_eq!(case.question(HandoverKind::Failover, &to("pg3"), &[]), lossy);
        let sure = "Are you sure you want to failover cluster demo, demoting current leader pg1?";
        assert_eq!(case.question(HandoverKind::Failover, &to("pg3"), &[PromptAnswer::Confirm(true)]), sure);
        assert_eq!(case.question(HandoverKind::Failover, &to("pg2"), &[]), sure);
        let no = case.refusal(HandoverKind::Failover, &to("pg3"), &[PromptAnswer::Confirm(false)]);
        assert_eq!(no.reason, "Aborting failover");
        case.is_strict = true;
        let lossy = "Member pg3 is not synchronous: commits that were acknowledged may be lost. Make it the leader \
                     nevertheless?";
        assert_eq!(case.question(HandoverKind::Failover, &to("pg3"), &[]), lossy);
    }

    #[test]
    fn a_failover_without_leader_goes_to_the_candidate() {
        let mut case = Case::of(cluster(None, &["pg2", "pg3"]));
        let to_pg3 = HandoverOptions { candidate: Some("pg3".to_owned()), ..HandoverOptions::default() };
        assert_eq!(
            case.question(HandoverKind::Failover, &to_pg3, &[]),
            "Are you sure you want to failover cluster demo?"
        );
        case.is_forced = true;
        let plan = case.plan(HandoverKind::Failover, &to_pg3, &[]).unwrap();
        assert_eq!((plan.recipient.as_str(), Value::Object(plan.body())), ("pg3", json!({"candidate": "pg3"})));
        assert_eq!(plan.key(), FailoverKey { candidate: Some("pg3".into()), ..FailoverKey::default() });
    }

    #[test]
    fn a_request_is_accepted_if_it_is_in_the_dcs_or_the_leader_has_changed() {
        let mut case = Case::of(cluster(Some("pg1"), &["pg1", "pg2"]));
        case.is_forced = true;
        let plan = case.plan(HandoverKind::Switchover, &HandoverOptions::default(), &[]).unwrap();
        assert!(!plan.is_accepted_in(&case.view));
        let other = FailoverKey { version: Version::new(7), leader: Some("pg2".into()), ..FailoverKey::default() };
        assert!(!plan.is_accepted_in(&ClusterView { failover: Some(other), ..case.view.clone() }));
        let same = FailoverKey { version: Version::new(7), ..plan.key() };
        let written = ClusterView { failover: Some(same), ..case.view.clone() };
        assert!(plan.is_accepted_in(&written) && plan.is_open_in(&written));
        let executed = cluster(Some("pg2"), &["pg1", "pg2"]);
        assert!(plan.is_accepted_in(&executed));
        assert!(!plan.is_open_in(&ClusterView { failover: written.failover, ..executed }));
        assert!(!plan.is_accepted_in(&cluster(None, &["pg1", "pg2"])), "there is no leader yet");
        let at = HandoverOptions { scheduled: Some("2030-01-01T03:00Z".to_owned()), ..HandoverOptions::default() };
        let later = case.plan(HandoverKind::Switchover, &at, &[]).unwrap();
        assert!(!later.is_accepted_in(&cluster(Some("pg2"), &["pg1", "pg2"])), "that was another request");
    }

    #[test]
    fn the_response_limit_covers_the_polls_of_the_member() {
        let timing = |loop_wait, retry_timeout| ClusterTiming {
            ttl: Duration::from_secs(30),
            loop_wait: Duration::from_secs(loop_wait),
            retry_timeout: Duration::from_secs(retry_timeout),
            start_timeout: Duration::ZERO,
        };
        assert_eq!(response_limit(timing(2, 3)), Duration::from_secs(28));
        assert_eq!(response_limit(timing(30, 10)), Duration::from_secs(75));
        assert_eq!(pickup_limit(timing(2, 3)), Duration::from_secs(34));
        assert_eq!(pickup_limit(timing(10, 10)), Duration::from_secs(50));
    }

    #[test]
    fn a_site_narrows_the_candidates() {
        let mut view = cluster(Some("pg1"), &["pg1", "pg2", "pg3"]);
        for (member, site) in view.members.iter_mut().zip(["dc1", "dc2", "dc3"]) {
            member.data.insert("site".to_owned(), json!(site));
        }
        view.status.current_site = Some("dc1".to_owned());
        let (case, kind) = (Case::of(view), HandoverKind::Switchover);
        let to = |site: &str| HandoverOptions { site: Some(site.to_owned()), ..HandoverOptions::default() };
        assert_eq!(case.question(kind, &to("dc2"), &[typed("pg1")]), "Candidate ['pg2'] []");
        let sure = case.question(kind, &to("dc2"), &[typed("pg1"), typed(""), typed("now")]);
        assert!(sure.ends_with("demoting current leader pg1 in site dc1 and switching to site dc2?"), "{sure}");
        let both = HandoverOptions { candidate: Some("pg2".to_owned()), ..to("dc2") };
        for (asked, reason) in [
            (both, "--candidate and --site are mutually exclusive options"),
            (to("dcX"), "Site dcX does not exist in cluster demo"),
            (to("dc1"), "No candidates found to switchover to"),
            (to("dc2"), "Member pg3 does not exist in site dc2 of cluster demo or is tagged as nofailover"),
        ] {
            assert_eq!(case.refusal(kind, &asked, &[typed("pg1"), typed("pg3")]).reason, reason);
        }
        let forced = Case { is_forced: true, ..case };
        let plan = forced.plan(kind, &to("dc2"), &[]).unwrap();
        assert_eq!(Value::from(plan.body()), json!({"candidate": null, "leader": "pg1", "site": "dc2"}));
        assert_eq!(["pg2", "pg3"].map(|name| plan.accepts(&forced.view, name)), [true, false]);
    }
}
