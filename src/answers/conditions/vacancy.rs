//! Why a cluster has no leader, and the ways out. That follows from the rules that the agents use.

use std::collections::BTreeMap;

use crate::answers::any_of;
use crate::answers::failsafe::way_around_failsafe;
use crate::answers::forecast::{advice, succession};
use crate::answers::requirements::has_promised;
use crate::view::{Step, Survey, Target, stranded_upgrade};
use pgherd_cluster::{MemberName, MemberReport, PeerAnswer};
use pgherd_ha::forecast::ForecastInput;

/// The reason why no member has the leader key.
pub(crate) enum Vacancy {
    /// The members let this primary lead without the DCS, in which its lease has expired.
    Failsafe(MemberName),
    Paused,
    /// The last leader has stopped the old version, and does not lead with the new one.
    Upgrade {
        member: MemberName,
        version: u32,
    },
    /// The server of this member is on its way back, and may have more WAL than all that run.
    Returning(MemberName),
    /// No member can take over by itself.
    Stuck,
    /// One of these members is about to take over.
    Election(Vec<MemberName>),
}

impl Vacancy {
    pub(crate) fn of(survey: &Survey) -> Self {
        let (view, answers) = (&survey.view, survey.answers());
        let is_promised = view.members.iter().any(|member| has_promised(survey, &member.name));
        let mut named = view.failsafe.iter().flat_map(BTreeMap::keys).filter(|_| is_promised);
        if let Some(primary) = named.find(|name| !has_promised(survey, name)) {
            Self::Failsafe(primary.clone())
        } else if survey.settings.pause {
            Self::Paused
        } else if let Some(upgrade) = stranded_upgrade(view) {
            Self::Upgrade { member: view.sync.leader.clone().unwrap_or_default(), version: upgrade.version }
        } else {
            let (_, turns) = succession(survey, &ForecastInput { view, settings: &survey.settings, answers: &answers });
            turns.into_iter().next().map_or_else(|| Self::without_election(survey), Self::Election)
        }
    }

    /// The reason if no member whose server runs can take over.
    pub(crate) fn without_election(survey: &Survey) -> Self {
        returning(survey).map_or(Self::Stuck, Self::Returning)
    }

    /// A sentence without a full stop.
    pub(crate) fn text(&self, cluster: &str) -> String {
        let why = match self {
            Self::Failsafe(primary) => format!(" in the DCS; {primary} may lead without it (failsafe mode)"),
            Self::Paused => ", and maintenance mode keeps it so".to_owned(),
            Self::Upgrade { member, version } => {
                format!(": {member} was being upgraded to PostgreSQL {version}, and does not lead")
            }
            Self::Returning(member) => format!("; {member} is starting, and may have commits that the others lack"),
            Self::Stuck => ", and no member can take over by itself".to_owned(),
            Self::Election(next) => format!("; {} is about to take over", any_of(next)),
        };
        format!("cluster {cluster} has no leader{why}")
    }

    /// `None`: the agents say what to do, or no server answers.
    pub(crate) fn way_out(&self, survey: &Survey, target: Target<'_>) -> Option<Step> {
        match self {
            Self::Failsafe(primary) => Some(Step::say(format!("check the connection between {primary} and the DCS"))),
            Self::Paused => Some(target.ctl("resume", &[])),
            Self::Upgrade { .. } => Some(way_back(target)),
            Self::Returning(_) | Self::Stuck => end_delay(survey, target).or_else(|| failover_by_hand(survey, target)),
            Self::Election(_) => Some(wait_for_election(survey, target)),
        }
    }
}

/// The way out of an upgrade that has stopped half-way.
pub(super) fn way_back(target: Target<'_>) -> Step {
    target.ctl("upgrade", &["--back"]).remark("continues with the old version")
}

/// A member that may lead when its server has started. Its WAL on disk is no reason not to wait: the end may be later
/// than its agent can tell, and its vote may complete the quorum.
fn returning(survey: &Survey) -> Option<MemberName> {
    let returns = |answer: &PeerAnswer| matches!(answer, PeerAnswer::Returning { tags, .. } if !tags.nofailover());
    survey.answers().iter().find(|(_, answer)| returns(answer)).map(|(name, _)| name.clone())
}

/// An agent that has just started waits for every member that may have more WAL, also for one that may not lead.
fn wait_for_election(survey: &Survey, target: Target<'_>) -> Step {
    let replays = |(name, answer): &(MemberName, PeerAnswer)| {
        matches!(answer, PeerAnswer::Returning { .. }) && is_delayed(survey, name)
    };
    let wait = target.ctl("wait", &["--for", "leader"]);
    let Some((name, _)) = survey.answers().into_iter().find(replays) else { return wait };
    wait.remark(format!(
        "if that lasts, the members wait for the replay of {name}: remove its recovery_min_apply_delay"
    ))
}

fn is_delayed(survey: &Survey, name: &MemberName) -> bool {
    survey.status(name).is_some_and(|status| MemberReport::of(&status.data).apply_delay_ms.is_some())
}

/// The way out that loses no row, if the election waits for a standby that replays its own WAL late on purpose.
fn end_delay(survey: &Survey, target: Target<'_>) -> Option<Step> {
    const NAME: &str = "recovery_min_apply_delay";
    let name = awaited_standbys(survey).into_iter().find(|name| is_delayed(survey, name))?;
    let document = survey.view.config_document();
    let sets_it = |section: &&str| {
        let settings = section.split('.').fold(document, |it, key| it?.get(key)?.as_object());
        settings.is_some_and(|settings| settings.contains_key(NAME))
    };
    let sections =
        ["postgresql.recovery_conf", "postgresql.parameters_replica", "postgresql.parameters", "standby_cluster"];
    let step = match sections.into_iter().find(sets_it) {
        Some(section) => target.ctl("edit-config", &["-s", &format!("{section}.{NAME}=null")]),
        None => {
            target.ctl("reload", &[&name]).lead(format!("remove {NAME} from the configuration file of {name}, and run"))
        }
    };
    Some(step.remark(format!("{name} then replays all of its WAL, and its rows are kept")))
}

/// The standbys whose replay may hold up the election. After its start, a standby sends only WAL that it has replayed,
/// so that includes one with the most WAL from which another member waits to receive the rest.
fn awaited_standbys(survey: &Survey) -> Vec<MemberName> {
    let (mut names, mut ends) = (Vec::new(), Vec::new());
    for (name, answer) in survey.answers() {
        match answer {
            PeerAnswer::Returning { tags, .. } if !tags.nofailover() || survey.view.sync.matches(&name) => {
                names.push(name)
            }
            PeerAnswer::Answered { timeline, position, tags, .. } => {
                ends.push((timeline, position, !tags.nofailover(), name))
            }
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => {}
        }
    }
    let has_doubt = ends.iter().any(|(.., name)| survey.status(name).and_then(advice).is_some());
    names.extend(ends.into_iter().max().filter(|(_, _, may_lead, _)| has_doubt && !may_lead).map(|(.., name)| name));
    names
}

fn failover_by_hand(survey: &Survey, target: Target<'_>) -> Option<Step> {
    let (members, answers) = (&survey.view.members, survey.answers());
    if members.iter().any(|member| survey.status(&member.name).and_then(advice).is_some()) {
        return None;
    }
    let standbys = members.iter().filter_map(|member| match answers.get(&member.name)? {
        PeerAnswer::Answered { timeline, position, .. } => {
            Some((!member.tags().nofailover(), *timeline, *position, &member.name))
        }
        PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
    });
    let (may_lead, _, _, best) = standbys.max()?;
    if !may_lead {
        return Some(target.ctl("reload", &[best]).lead(format!(
            "remove the tags nofailover and failover_priority of {best}, which has the most WAL, from its \
             configuration, and run"
        )));
    }
    if let Some((_, step)) = way_around_failsafe(target, &survey.view, best) {
        return Some(step);
    }
    let sync = &survey.view.sync;
    let force = (!sync.is_empty() && !sync.matches(best)).then_some("--force");
    let arguments = Vec::from_iter(["--candidate", best].into_iter().chain(force));
    let failover = target.ctl("failover", &arguments);
    Some(match returning(survey) {
        Some(name) => failover.lead(format!("wait for {name}; only if it does not start")).remark("may lose rows"),
        None => failover.remark("may lose rows that only a silent or stopped member has"),
    })
}
