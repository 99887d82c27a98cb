//! The requirements that a member must meet to take over, one by one.
//!
//! The rules decide about each of them: [`decide`] runs for a cluster in which only this one value is the current one,
//! and everything else allows the member to take over. So there is no second version of the rules that could differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::json;

use crate::decide;
use crate::decision::Step;
use crate::election::kept_position;
use crate::observation::FailsafePeer;
use pgherd_cluster::{ClusterView, Member, MemberName, PeerAnswer, Tags};
use pgherd_config::Dynamic;

use super::{ForecastInput, MemberForecast};

/// What a member needs to take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Its REST API answers.
    Reachable,
    /// Its lag is at most `maximum_lag_on_failover`.
    Lag,
    /// No other candidate has more WAL.
    MostWal,
    /// It is on the timeline of the cluster, and a restore has not discarded its WAL.
    Timeline,
    /// With synchronous replication: it has every acknowledged commit, because the key `sync` names it.
    Synchronous,
    /// Its tags allow it.
    Tags,
    /// It is in the site of the last leader, or no other candidate with the same WAL is.
    Site,
    /// No other candidate with the same WAL has a higher priority.
    Priority,
    /// Its watchdog works, if one is required.
    Watchdog,
    /// With failsafe mode: the last leader has listed it in the key `failsafe`.
    FailsafeMember,
    /// It has not promised a primary without the DCS that this primary may continue to lead.
    NoPromise,
    /// Maintenance mode is off.
    NoPause,
}

impl Requirement {
    /// All requirements.
    pub const ALL: [Self; 12] = [
        Self::Reachable,
        Self::Lag,
        Self::MostWal,
        Self::Timeline,
        Self::Synchronous,
        Self::Tags,
        Self::Site,
        Self::Priority,
        Self::Watchdog,
        Self::FailsafeMember,
        Self::NoPromise,
        Self::NoPause,
    ];

    /// Whether the member must answer before this is known.
    fn needs_answer(self) -> bool {
        match self {
            Self::Reachable | Self::Synchronous | Self::Tags | Self::FailsafeMember | Self::NoPause => false,
            Self::Lag
            | Self::MostWal
            | Self::Timeline
            | Self::Site
            | Self::Priority
            | Self::Watchdog
            | Self::NoPromise => true,
        }
    }
}

impl ForecastInput<'_> {
    /// Whether this member meets a requirement; `None`: not known, because it did not answer. The member must not be
    /// the leader. `has_promised`: a promise of failsafe mode is valid.
    pub fn meets(&self, name: &MemberName, requirement: Requirement, has_promised: bool) -> Option<bool> {
        let has_answered = matches!(self.answers.get(name), Some(PeerAnswer::Answered { .. }));
        if requirement.needs_answer() && !has_answered {
            return None;
        }
        Some(match requirement {
            Requirement::MostWal | Requirement::Site | Requirement::Priority => {
                !self.is_behind_others(name, requirement)
            }
            Requirement::Reachable
            | Requirement::Lag
            | Requirement::Timeline
            | Requirement::Synchronous
            | Requirement::Tags
            | Requirement::Watchdog
            | Requirement::FailsafeMember
            | Requirement::NoPromise
            | Requirement::NoPause => self.could_lead_with(name, requirement, has_promised),
        })
    }

    /// Whether the member would leave the key to others because of its WAL, its site or its priority. Nothing else
    /// prevents it from taking over here, because the rules would stop at that.
    fn is_behind_others(&self, name: &MemberName, requirement: Requirement) -> bool {
        let gone: BTreeSet<MemberName> = self.view.leader_name().into_iter().cloned().collect();
        let mut answers = self.answers_without(&gone);
        let positions = answers.values().filter_map(|answer| match answer {
            PeerAnswer::Answered { position, .. } => Some(*position),
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
        });
        let most = positions.max().unwrap_or_default();
        let mut view = ClusterView { failsafe: None, ..self.without_leader() };
        view.members.iter_mut().for_each(|member| drop(member.data.remove("synced_slots")));
        let site = self.view.member(name).and_then(Member::site);
        view.status.current_site.take_if(|current| requirement != Requirement::Site && site != Some(current.as_str()));
        view.sync.quorum = 0;
        if !view.sync.is_empty() && !view.sync.is_voter(name) {
            view.sync.voters.push(name.clone());
        }
        if let Some(PeerAnswer::Answered { position, timeline, tags, watchdog_failed, .. }) = answers.get_mut(name) {
            *position = kept_position(self.view, self.settings, *timeline, *position);
            (*timeline, *watchdog_failed) = (self.view.timeline().or(*timeline), false);
            tags.0.remove("nofailover");
            if requirement != Requirement::MostWal {
                *position = most;
            }
            if requirement != Requirement::Priority {
                tags.0.insert("failover_priority".to_owned(), json!(i64::MAX));
            }
        }
        let settings = Dynamic { pause: false, maximum_lag_on_failover_bytes: u64::MAX, ..self.settings.clone() };
        let case = ForecastInput { view: self.view, settings: &settings, answers: &answers };
        matches!(case.race(name, &Arc::new(view), &answers), MemberForecast::Waits(_))
    }

    /// Whether the member would take over if nothing but this requirement could prevent it.
    fn could_lead_with(&self, name: &MemberName, requirement: Requirement, has_promised: bool) -> bool {
        let is = |other: Requirement| requirement == other;
        let view = self.view_for(name, requirement);
        let mut settings = Dynamic { pause: self.settings.pause && is(Requirement::NoPause), ..self.settings.clone() };
        if !is(Requirement::Lag) {
            settings.maximum_lag_on_failover_bytes = u64::MAX;
        }
        let actual = self.kept_answer(name).unwrap_or(PeerAnswer::Unreachable(String::new()));
        let answer = match actual {
            PeerAnswer::Answered { position, timeline, tags, watchdog_failed, .. } => PeerAnswer::Answered {
                in_recovery: true,
                position: match is(Requirement::Lag) || is(Requirement::Timeline) {
                    true => position,
                    false => position.max(view.last_lsn()),
                },
                backlog_bytes: 0,
                timeline: if is(Requirement::Timeline) { timeline } else { view.timeline().or(timeline) },
                tags: if is(Requirement::Tags) { tags } else { Tags::new() },
                watchdog_failed: watchdog_failed && is(Requirement::Watchdog),
            },
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_)
                if is(Requirement::Reachable) =>
            {
                actual
            }
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => {
                PeerAnswer::Answered {
                    in_recovery: true,
                    position: view.last_lsn(),
                    backlog_bytes: 0,
                    timeline: view.timeline(),
                    tags: Tags::new(),
                    watchdog_failed: false,
                }
            }
        };
        let answers = BTreeMap::from([(name.clone(), answer)]);
        let case = ForecastInput { view: &view, settings: &settings, answers: &answers };
        if is(Requirement::NoPromise) && has_promised {
            return case.races_despite_promise(name);
        }
        let gone = view.leader_name().into_iter().cloned().collect();
        case.member_forecasts(&gone).get(name) == Some(&MemberForecast::Races)
    }

    /// A cluster of the leader and this member, without other obstacles than this requirement.
    fn view_for(&self, name: &MemberName, requirement: Requirement) -> ClusterView {
        let is = |other: Requirement| requirement == other;
        let mut members = Vec::new();
        for member in self.view.members.iter().filter(|member| member.name == *name || self.view.has_lock(&member.name))
        {
            let mut member = member.clone();
            if !is(Requirement::Tags) {
                member.data.remove("tags");
            }
            if !is(Requirement::Reachable) && member.api_url().is_none() {
                member.data.insert("api_url".to_owned(), json!("http://member/patroni"));
            }
            members.push(member);
        }
        // Votes depend on the other members, not on this one.
        let mut sync = self.view.sync.clone();
        sync.quorum = 0;
        if !is(Requirement::Synchronous) && !sync.is_empty() && !sync.is_voter(name) {
            sync.voters.push(name.clone());
        }
        ClusterView {
            initialize: self.view.initialize.clone(),
            config: self.view.config.clone(),
            leader: self.view.leader.clone(),
            members,
            failover: None,
            sync,
            status: self.view.status.clone(),
            history: self.view.history.clone(),
            failsafe: self.view.failsafe.clone().filter(|_| is(Requirement::FailsafeMember)),
            workers: BTreeMap::new(),
        }
    }

    /// Whether the member would race although it has promised another primary not to.
    fn races_despite_promise(&self, name: &MemberName) -> bool {
        let view = Arc::new(self.without_leader());
        let Some(mut seen) = self.observation_of(name, &view, self.answers) else { return false };
        seen.failsafe_peer = Some(FailsafePeer {
            name: "another primary".into(),
            conn_url: String::new(),
            api_url: String::new(),
            slots: None,
            ttl_ms: None,
            at_ms: seen.now_ms,
        });
        decide(&seen, &self.memory(&seen)).steps.contains(&Step::AcquireLeader)
    }
}
