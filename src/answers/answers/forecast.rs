//! The forecast of `forecast`: what happens if the leader is lost now. The next leader follows from the rules that the
//! agents use ([`pgherd_ha::forecast`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::{Excluded, FaultCost, FaultWord, Forecast};
use crate::view::{Change, Part, Survey, bytes, in_state};
use pgherd_api::NodeStatus;
use pgherd_cluster::addresses::neighbours;
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_cluster::wal_on_disk::WAL_ON_DISK;
use pgherd_cluster::{MemberName, PeerAnswer};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::skips_standbys;
use pgherd_ha::forecast::{self, Crash, Fault, FaultForecast, ForecastInput, MemberForecast, Outage};

use super::requirements::has_promised;
use super::{all_of, any_of, sites};

/// The forecast for a cluster. Without a leader, it contains the members that would take over now.
pub fn forecast(survey: &Survey) -> Forecast {
    let answers = survey.answers();
    let situation = ForecastInput { view: &survey.view, settings: &survey.settings, answers: &answers };
    let leader = survey.view.leader_name();
    let (chances, successors) = succession(survey, &situation);
    let excluded = chances.into_iter().filter_map(|(name, chance)| match chance {
        MemberForecast::Unfit(why) => Some(Excluded { name: name.to_string(), why }),
        MemberForecast::Races | MemberForecast::Waits(_) => None,
    });
    let faults = situation.faults(survey.leader_lsn(), successors.first().map(Vec::as_slice).unwrap_or_default());
    let members = survey.members();
    let costs = leader.into_iter().flat_map(|leader| faults.iter().map(move |fault| (cost(fault, leader), leader)));
    let etcd_obstacle = survey.etcd_obstacle();
    let costs = costs.map(|(cost, leader)| match (cost.fault, &etcd_obstacle) {
        (FaultWord::Host | FaultWord::Server | FaultWord::Agent, _)
            if survey.is_refused_by_dcs(leader) && successors.is_empty() =>
        {
            without_leader(cost, "writes may stop until the DCS takes writes again".to_owned())
        }
        (FaultWord::Host, Some(_)) => without_leader(
            cost,
            format!("writes stop until it returns, or until you run `pgherdctl dcs recover {}`", survey.cluster),
        ),
        (FaultWord::Host, None) | (FaultWord::Server | FaultWord::Agent, _) => {
            with_waiting_commits(cost, leader, &members.parts)
        }
    });
    let needs_others = |etcd: &&EtcdState| etcd.needed_hosts().iter().any(|host| leader.is_none_or(|it| it != *host));
    let site_loss = sites::loss(survey, &situation, members.target(&members.parts[0])).map(|loss| loss.text);
    Forecast {
        shards: None,
        cluster: survey.cluster.clone(),
        leader: leader.map(ToString::to_string),
        successors: successors.iter().map(|turn| names(turn)).collect(),
        excluded: excluded.collect(),
        faults: costs.map(|cost| with_unconfirmed_commits(cost, survey)).collect(),
        commit_wait: members.first_waiting_commits(),
        consumers: Vec::new(),
        needed_hosts: survey.etcd.as_ref().filter(needs_others).and_then(EtcdState::dependence),
        double_loss: double_loss(survey, &situation, &successors),
        sites: sites::held_back(survey, &situation).into_iter().chain(site_loss).collect(),
        etcd_obstacle,
        machine_obstacle: machine_obstacle(&situation).filter(|_| !successors.is_empty()),
    }
}

/// Why no member takes over after the loss of a machine that the leader shares with other members.
pub(crate) fn machine_obstacle(situation: &ForecastInput<'_>) -> Option<String> {
    situation.successors_elsewhere().filter(Vec::is_empty)?;
    let lost = neighbours(&situation.view.members, situation.view.leader_name()?);
    Some(format!("{} would be lost with it", all_of(&lost)))
}

/// What happens if the leader and its successor are lost at once. `None`: the cluster or its own etcd has fewer than
/// five hosts, which cannot survive that.
fn double_loss(survey: &Survey, situation: &ForecastInput<'_>, successors: &[Vec<MemberName>]) -> Option<String> {
    const HOSTS: usize = 5;
    let servers = survey.etcd.as_ref().map_or(HOSTS, |etcd| etcd.voters().filter(|host| host.answers).count());
    let leader = survey.view.leader_name().filter(|_| survey.view.members.len().min(servers) >= HOSTS)?;
    let second = successors.first()?.first()?;
    let chances = situation.member_forecasts(&BTreeSet::from([leader.clone(), second.clone()]));
    let takes_over = |name: &&MemberName| chances[*name] == MemberForecast::Races && obstacle(survey, name).is_none();
    let next = Vec::from_iter(chances.keys().filter(takes_over).cloned());
    let result = match next.is_empty() {
        false => format!("{} takes over when the lease has ended", any_of(&next)),
        true if survey.settings.is_synchronous() && survey.settings.synchronous_node_count < 2 => format!(
            "no member takes over, because a commit may be only on these two. If each commit may wait for a second \
             standby: `pgherdctl edit-config {} -s synchronous_node_count=2`",
            survey.cluster
        ),
        true => "no member takes over".to_owned(),
    };
    Some(format!("if {leader} and {second} are lost at once, {result}"))
}

/// In synchronous mode, `synchronous_commit` still decides whether a commit waits.
fn with_unconfirmed_commits(cost: FaultCost, survey: &Survey) -> FaultCost {
    let level = SettingsRole::Primary.parameter(&survey.settings.document, "synchronous_commit");
    if !survey.settings.is_synchronous() || cost.fault != FaultWord::Host || !level.is_some_and(skips_standbys) {
        return cost;
    }
    let remarks = cost.remark.into_iter().chain(["by synchronous_commit, commits wait for no standby".to_owned()]);
    FaultCost { lost_bytes: None, remark: Some(Vec::from_iter(remarks).join("; ")), ..cost }
}

/// A fault after which no member can write the leader key.
fn without_leader(cost: FaultCost, remark: String) -> FaultCost {
    FaultCost {
        leader: Vec::new(),
        pause_seconds: None,
        pause_least_seconds: None,
        pause_most_seconds: None,
        remark: Some(remark),
        ..cost
    }
}

/// What each member would do without the leader, and who would take over, in order. The rules do not know what only a
/// member's own agent knows, but its status says it.
pub(crate) fn succession(
    survey: &Survey,
    situation: &ForecastInput<'_>,
) -> (BTreeMap<MemberName, MemberForecast>, Vec<Vec<MemberName>>) {
    let gone: BTreeSet<MemberName> = survey.view.leader_name().into_iter().cloned().collect();
    let (mut chances, mut turns) = (situation.member_forecasts(&gone), situation.succession(&gone));
    for (name, chance) in &mut chances {
        let Some(why) = obstacle(survey, name) else { continue };
        *chance = MemberForecast::Unfit(why);
        turns.iter_mut().for_each(|turn| turn.retain(|other| other != name));
    }
    // The members after the first ones wait for them.
    if turns.first().is_some_and(Vec::is_empty) {
        turns.clear();
    }
    turns.retain(|turn| !turn.is_empty());
    (chances, turns)
}

/// Why a member cannot take over, as its own status says.
fn obstacle(survey: &Survey, member: &str) -> Option<String> {
    if has_promised(survey, member) {
        return Some("has promised a primary without the DCS to let it lead (failsafe mode)".to_owned());
    }
    if survey.is_refused_by_dcs(member) {
        return Some("the DCS refuses its writes".to_owned());
    }
    let status = survey.status(member)?;
    // The rules know what the others do about a server that is about to return.
    let returns = matches!(status.as_peer(), PeerAnswer::Returning { .. });
    advice(status).map(str::to_owned).or_else(|| server_problem(status).filter(|_| !returns))
}

/// What an operator has to do before this member can continue, in the words of its agent. Patroni does not say it.
pub(crate) fn advice(status: &NodeStatus) -> Option<&str> {
    status.data.get("advice")?.as_str()
}

/// Why a member whose agent answers has no WAL position: its server is down or hangs.
pub fn server_problem(status: &NodeStatus) -> Option<String> {
    let has_none = matches!(status.as_peer(), PeerAnswer::Unreachable(_) | PeerAnswer::Returning { .. });
    // A standby that replays its own WAL works, even while the end of that WAL is unknown.
    let is_replaying = ["xlog", WAL_ON_DISK].iter().all(|key| status.data.contains_key(*key));
    (has_none && !is_replaying).then(|| match status.state.as_str() {
        "unknown" => "its server does not answer".to_owned(),
        state => in_state("its server", state),
    })
}

fn names(members: &[MemberName]) -> Vec<String> {
    members.iter().map(ToString::to_string).collect()
}

fn cost(forecast: &FaultForecast, leader: &MemberName) -> FaultCost {
    let seconds = |time: fn(Outage) -> std::time::Duration| forecast.outage.map(|outage| time(outage).as_secs_f64());
    FaultCost {
        fault: match forecast.fault {
            Fault::Server => FaultWord::Server,
            Fault::Agent => FaultWord::Agent,
            Fault::Host => FaultWord::Host,
        },
        leader: names(&forecast.leader),
        pause_seconds: seconds(Outage::expected),
        pause_least_seconds: seconds(|outage| outage.min),
        pause_most_seconds: seconds(|outage| outage.max),
        lost_bytes: forecast.lost_bytes,
        remark: remark(forecast, leader),
    }
}

/// A successor without a standby may run, and still acknowledge no commit.
fn with_waiting_commits(cost: FaultCost, leader: &str, parts: &[Part]) -> FaultCost {
    let stops = |next: &String| {
        let change = Change { away: &[leader], leader: Some(next), demand: None };
        parts.iter().find_map(|part| part.stops_commits(change))
    };
    // After the failure of its server alone, the agent of the old leader makes it a standby.
    let Some(why) = cost.leader.iter().find_map(stops).filter(|_| cost.fault != FaultWord::Server) else { return cost };
    let remarks = cost.remark.into_iter().chain([format!("commits wait until {leader} is back: {why}")]);
    let remark = Some(remarks.collect::<Vec<_>>().join("; "));
    FaultCost { pause_seconds: None, pause_least_seconds: None, pause_most_seconds: None, remark, ..cost }
}

fn remark(forecast: &FaultForecast, leader: &MemberName) -> Option<String> {
    let stays = forecast.leader.contains(leader);
    let goes_on = forecast.outage.is_some_and(Outage::is_zero);
    match forecast.fault {
        Fault::Server if stays => Some(restart_remark(forecast.crash.as_ref())),
        Fault::Server if !forecast.leader.is_empty() => {
            let crash = forecast.crash.as_ref().filter(|crash| crash.backlog_bytes.is_some())?;
            Some(match crash.has_crashed_often {
                true => "a standby takes over, because it has crashed repeatedly".to_owned(),
                false => format!(
                    "a standby takes over, which is faster than crash recovery of {}",
                    bytes(crash.recovery_bytes)
                ),
            })
        }
        Fault::Agent if goes_on && stays => {
            Some(format!("nothing stops its server, so {leader} goes on taking writes"))
        }
        Fault::Agent if goes_on => Some(format!(
            "no guard is known: {leader} goes on taking writes while {} is promoted, and these writes are lost",
            any_of(&names(&forecast.leader))
        )),
        Fault::Agent => {
            Some("the guard stops the server before the lease ends, unless the agent is back by then".to_owned())
        }
        Fault::Server | Fault::Host => None,
    }
}

fn restart_remark(crash: Option<&Crash>) -> String {
    let Some(crash) = crash else { return "started again in place; crash recovery takes its time on top".to_owned() };
    let why = crash.obstacle.as_deref().unwrap_or("no standby would be faster");
    format!("started again in place, with crash recovery of {}, because {why}", bytes(crash.recovery_bytes))
}

/// Whether a guard would stop the member's PostgreSQL if its agent ended. `None`: not known, because the member runs
/// Patroni.
pub fn is_guarded(survey: &Survey, member: &str) -> Option<bool> {
    survey.view.member(member).and_then(forecast::is_guarded)
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::member::PGHERD_VERSION;

    /// A cluster of `a`, `b` and `c` with the statuses of its members. `a` leads at LSN 1000; the others have received
    /// WAL up to the given LSNs.
    pub(in crate::answers) fn survey<const N: usize>(received: [(&str, u64); N], cluster: ClusterBuilder) -> Survey {
        let view = cluster.build();
        let mut statuses = BTreeMap::new();
        let leader = json!({"state": "running", "role": "primary", "timeline": 1, "xlog": {"location": 1000}});
        statuses.insert("a".into(), Ok(NodeStatus::parse(&leader.to_string()).unwrap()));
        for (name, lsn) in received {
            let xlog = json!({"received_location": lsn, "replayed_location": lsn});
            let tags = view.member(name).map(|member| member.tags().0).unwrap_or_default();
            let status = json!({"state": "running", "role": "replica", "timeline": 1, "xlog": xlog, "tags": tags});
            statuses.insert(name.into(), Ok(NodeStatus::parse(&status.to_string()).unwrap()));
        }
        Survey::new("demo", view, statuses)
    }

    #[test]
    fn a_standby_that_replays_its_own_wal_has_no_problem() {
        let mut status = json!({"state": "starting", "wal_on_disk": {"end": 2000, "returns": true}});
        let problem = |status: &serde_json::Value| server_problem(&NodeStatus::parse(&status.to_string()).unwrap());
        assert!(problem(&status).is_some());
        (status["state"], status["xlog"]) = (json!("running"), json!({"replayed_location": 1000}));
        assert_eq!(problem(&status), None);
    }

    pub(in crate::answers) fn pgherd_cluster() -> ClusterBuilder {
        let names = ["a", "b", "c"];
        names.iter().fold(ClusterBuilder::new(&names), |cluster, name| {
            cluster.member_field(name, PGHERD_VERSION, json!("0.1.0"))
        })
    }

    #[test]
    fn the_next_leader_the_pause_and_the_loss_are_forecast() {
        let forecast = forecast(&survey([("b", 990), ("c", 950)], pgherd_cluster()));
        assert_eq!(forecast.successors, [["b"], ["c"]]);
        let [server, agent, host] = forecast.faults.as_slice() else { panic!("{forecast:?}") };
        assert_eq!((server.leader.join(""), server.lost_bytes), ("a".to_owned(), Some(0)));
        assert_eq!((agent.leader.join(""), agent.lost_bytes), ("b".to_owned(), Some(10)));
        // A ttl of 30 s, renewed every 10 s; and b waits for 2 s for an answer of a.
        assert!(host.pause_least_seconds.unwrap() > 22.0 && host.pause_most_seconds.unwrap() < 33.0, "{host:?}");
        assert!(agent.remark.as_ref().unwrap().contains("guard stops the server"));
    }

    #[test]
    fn without_a_candidate_the_pause_has_no_end() {
        let barred = json!({"nofailover": true});
        let cluster = pgherd_cluster().member_field("b", "tags", barred.clone()).member_field("c", "tags", barred);
        let forecast = forecast(&survey([("b", 1000), ("c", 1000)], cluster));
        assert!(forecast.successors.is_empty() && forecast.excluded.len() == 2);
        let host = &forecast.faults[2];
        assert_eq!((host.leader.len(), host.pause_seconds), (0, None), "until somebody intervenes");
        assert_eq!(forecast.faults[0].leader, ["a"], "its server is started again");
    }

    #[test]
    fn five_members_survive_a_double_loss_only_with_two_synchronous_standbys() {
        let names = ["a", "b", "c", "d", "e"];
        for (mode, count, voters, quorum, expected) in [
            (json!("quorum"), 1, 4, 3, "synchronous_node_count=2"),
            (json!("quorum"), 2, 4, 2, "c, d or e takes over"),
            (json!(true), 1, 1, 0, "synchronous_node_count=2"),
            (json!(true), 2, 2, 0, "once, c takes over"),
            (json!(false), 1, 0, 0, "c, d or e takes over"),
        ] {
            let cluster = ClusterBuilder::new(&names).with(|view| {
                let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
                document.insert("synchronous_mode".to_owned(), mode.clone());
                document.insert("synchronous_node_count".to_owned(), json!(count));
                view.sync.leader = (voters > 0).then(|| "a".into());
                view.sync.voters = names[1..=voters].iter().map(|name| (*name).into()).collect();
                view.sync.quorum = quorum;
            });
            let said = forecast(&survey(["b", "c", "d", "e"].map(|name| (name, 1000)), cluster)).double_loss.unwrap();
            assert!(said.starts_with("if a and b are lost") && said.contains(expected), "{mode}, {count}: {said}");
        }
        assert_eq!(forecast(&survey([("b", 1000), ("c", 1000)], pgherd_cluster())).double_loss, None);
    }

    #[test]
    fn the_guard_of_a_patroni_member_is_unknown() {
        let forecast = forecast(&survey([("b", 1000), ("c", 900)], ClusterBuilder::new(&["a", "b", "c"])));
        let remark = forecast.faults[1].remark.as_ref().unwrap();
        assert!(remark.contains("a goes on taking writes while b is promoted"), "{remark}");
        assert_eq!(forecast.faults[1].lost_bytes, None, "nobody knows how much a would write");
    }
}
