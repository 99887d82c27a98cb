//! A cluster together with the status of its members.

use std::collections::BTreeMap;

use pgherd_api::NodeStatus;
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::{ClusterView, Lsn, Member, MemberName, MemberReport, PeerAnswer};
use pgherd_config::{Dynamic, TimingLimits};

use super::{Groups, MembersView, NO_ANSWER, Sender, members};

/// The keys of a cluster in the DCS, and the response of every member to `GET /patroni`.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster as read from the DCS.
    pub view: ClusterView,
    /// The dynamic configuration with the values that the members use.
    pub settings: Dynamic,
    /// The status of each member, or why it did not answer.
    pub statuses: BTreeMap<MemberName, Result<NodeStatus, String>>,
    /// The cluster's own etcd; only known on its hosts, and if the command has asked it.
    pub etcd: Option<EtcdState>,
}

impl Survey {
    /// What the leader reports of its witnesses; `None`: the settings ask for none, or its agent knows none.
    pub fn fast_failover(&self) -> Option<String> {
        MemberReport::witnesses_of_leader(&self.view)
    }

    /// Why nobody can take over after the loss of the leader's host, whichever members are fit.
    pub fn etcd_obstacle(&self) -> Option<String> {
        self.etcd.as_ref()?.need_of(self.view.leader_name()?)
    }

    /// Whether this member could not write the leader key, because the DCS is full or refuses it.
    pub(crate) fn is_refused_by_dcs(&self, member: &str) -> bool {
        let mut errors = self.status(member).into_iter().flat_map(|status| MemberReport::of(&status.data).last_errors);
        self.etcd.as_ref().is_some_and(|etcd| etcd.is_full) || errors.any(|error| error.step == FailingStep::DcsWrite)
    }

    /// Combines the cluster and the statuses.
    pub fn new(cluster: &str, view: ClusterView, statuses: BTreeMap<MemberName, Result<NodeStatus, String>>) -> Self {
        // If a member runs Patroni, Patroni's higher minimum values apply.
        let limits =
            if view.members.iter().all(Member::runs_pgherd) { TimingLimits::Pgherd } else { TimingLimits::Patroni };
        let before = Dynamic { limits, ..Dynamic::default() };
        let settings = view.config_document().map_or(before.clone(), |document| before.after(document).0);
        Self { cluster: cluster.to_owned(), view, settings, statuses, etcd: None }
    }

    /// The status of a member, if it answered.
    pub fn status(&self, member: &str) -> Option<&NodeStatus> {
        self.statuses.get(member)?.as_ref().ok()
    }

    /// The cluster as `list` shows it, with what the leader's status says about commits.
    pub fn members(&self) -> MembersView {
        let mut view = members(&self.cluster, Groups::Plain, &self.view, false);
        view.etcd.clone_from(&self.etcd);
        self.complete(&mut view);
        view
    }

    /// Adds what the statuses say to a view of the same cluster. They are newer than the keys, and the leader may not
    /// have been able to write its key.
    pub fn complete(&self, view: &mut MembersView) {
        for part in &mut view.parts {
            for row in &mut part.rows {
                let Some(status) = self.status(&row.name) else { continue };
                let senders = Sender::all_of(&status.data);
                row.is_second_primary = row.claims_primary && senders.is_some();
                let MemberReport { commit_wait, write_obstacles, last_errors, .. } = MemberReport::of(&status.data);
                row.report.last_errors.extend(last_errors.into_iter().filter(|it| it.step == FailingStep::DcsWrite));
                if row.role.is_leader() {
                    row.report.commit_wait = commit_wait.or(row.report.commit_wait.take());
                    row.report.write_obstacles = write_obstacles.or(row.report.write_obstacles.take());
                    part.senders = senders;
                }
            }
        }
    }

    /// Says in a view of the same cluster which members do not answer. If none does, the reason may be the network of
    /// this computer, and only the leader is called silent: an answer must not vouch for it.
    pub fn mark_silent(&self, view: &mut MembersView) {
        let is_in_reach = self.statuses.values().any(Result::is_ok);
        for row in view.parts.iter_mut().flat_map(|part| &mut part.rows) {
            if matches!(self.statuses.get(row.name.as_str()), Some(Err(_))) && (is_in_reach || row.role.is_leader()) {
                NO_ANSWER.clone_into(&mut row.state);
            }
        }
    }

    /// The statuses in the form that the rules for an election use.
    pub fn answers(&self) -> BTreeMap<MemberName, PeerAnswer> {
        let answer = |status: &Result<NodeStatus, String>| match status {
            Ok(status) => status.as_peer(),
            Err(why) => PeerAnswer::Unreachable(why.clone()),
        };
        self.statuses.iter().map(|(name, status)| (name.clone(), answer(status))).collect()
    }

    /// The leader's WAL position: the larger one of its own status and the DCS.
    pub fn leader_lsn(&self) -> Lsn {
        let leader = self.view.leader_name().and_then(|leader| self.status(leader));
        let location = leader.and_then(|status| status.data.get("xlog")?.get("location")?.as_u64());
        location.map_or(Lsn::ZERO, Lsn).max(self.view.last_lsn())
    }

    /// Whether a member at [`Self::leader_lsn`] is known to lack nothing: the leader answers with its position.
    pub fn knows_end_of_wal(&self) -> bool {
        self.view.leader_name().and_then(|leader| self.status(leader)).is_some_and(|it| it.data.contains_key("xlog"))
    }
}

/// A member's response to `GET /server_health`.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerReport {
    /// The response.
    pub health: ServerHealth,
    /// How far its clock is ahead of this machine's, at least and at most, in milliseconds.
    pub ahead_ms: (i64, i64),
}

/// The responses of the members that run pgherd, or why there is none.
pub type ServerReports = BTreeMap<MemberName, Result<ServerReport, String>>;
