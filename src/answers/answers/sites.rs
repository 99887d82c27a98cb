//! What the sites of the members mean for a failover, for `explain`, `forecast` and `doctor`.

use std::collections::BTreeSet;

use crate::view::{Step, Survey, Target};
use pgherd_cluster::{Member, MemberName};
use pgherd_ha::forecast::{ForecastInput, MemberForecast};

use super::any_of;

/// A sentence for each member that would take over if the sites did not count.
pub(super) fn held_back(survey: &Survey, situation: &ForecastInput<'_>) -> Vec<String> {
    let Some(current) = &survey.view.status.current_site else { return Vec::new() };
    let sentence = |name: &MemberName| match survey.view.member(name).and_then(Member::site) {
        Some(site) => format!("{name} would lead, but it is in another site ({site}, not {current})"),
        None => format!("{name} would lead, but it is not known to be in site {current}"),
    };
    situation.held_back_by_site().iter().map(sentence).collect()
}

/// What follows if all members of the leader's site are lost at once.
pub(crate) struct SiteLoss {
    /// A sentence without a full stop.
    pub(crate) text: String,
    /// What would let a member take over; `None`: one does.
    pub(crate) remedy: Option<Step>,
}

/// `None`: no member is known to be outside of the leader's site.
pub(crate) fn loss(survey: &Survey, situation: &ForecastInput<'_>, target: Target<'_>) -> Option<SiteLoss> {
    let view = &survey.view;
    let site = view.leader_member()?.site()?;
    view.members.iter().filter_map(Member::site).find(|other| *other != site)?;
    let lost = view.members.iter().filter(|member| member.site() == Some(site));
    let lost: BTreeSet<MemberName> = lost.map(|member| member.name.clone()).collect();
    let chances = situation.member_forecasts(&lost);
    let next = Vec::from_iter(chances.keys().filter(|name| chances[*name] == MemberForecast::Races).cloned());
    let voters = Vec::from_iter(survey.etcd.iter().flat_map(|etcd| etcd.voters()).map(|host| host.name.as_str()));
    let lost_voters = voters.iter().filter(|name| lost.contains(**name)).count();
    let (result, remedy) = if !voters.is_empty() && 2 * lost_voters >= voters.len() {
        let how_many = if lost_voters == voters.len() { "all" } else { "most" };
        let remedy = "spread the voters over three sites, so that none has half of them; an arbiter can be the third";
        (format!("no member takes over, because {how_many} voters of etcd are in that site"), Some(Step::say(remedy)))
    } else if !next.is_empty() {
        let dcs = if voters.is_empty() { ", if the DCS keeps its majority" } else { "" };
        (format!("{} takes over{dcs}", any_of(&next)), None)
    } else if survey.settings.is_synchronous() && survey.settings.synchronous_node_count < lost.len() {
        let remedy = target.set(&format!("synchronous_node_count={}", lost.len()));
        let remedy = remedy.lead("if each commit may wait for another site");
        ("no member takes over, because a commit may be only in that site".to_owned(), Some(remedy))
    } else {
        ("no member takes over".to_owned(), Some(target.ctl("explain", &["failover"])))
    };
    Some(SiteLoss { text: format!("if site {site} is lost, {result}"), remedy })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::documents::HealthFinding;
    use pgherd_api::NodeStatus;
    use pgherd_cluster::SyncState;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::etcd_state::{EtcdHost, EtcdSeat, EtcdState};

    /// `a` leads. Each letter of `voters` is a host of the own etcd.
    fn found(sites: [&str; 3], is_quorum: bool, voters: &str) -> String {
        let names = ["a", "b", "c"];
        let place = |view: ClusterBuilder, (name, site): (&str, &str)| view.member_field(name, "site", json!(site));
        let mut view = names.into_iter().zip(sites).fold(ClusterBuilder::new(&names), place).build();
        if is_quorum {
            view.config.as_mut().unwrap().document = json!({"synchronous_mode": "quorum"}).as_object().cloned();
            view.sync =
                SyncState { leader: Some("a".into()), voters: vec!["b".into(), "c".into()], quorum: 1, version: None };
        }
        let status = json!({"state": "running", "role": "replica", "timeline": 1, "xlog": {"received_location": 1000}});
        let statuses = names.map(|name| (name.into(), Ok(NodeStatus::parse(&status.to_string()).unwrap())));
        let host = |name: char| EtcdHost {
            name: name.into(),
            seat: EtcdSeat::Voter,
            answers: true,
            version: None,
            problem: None,
        };
        let etcd = EtcdState { hosts: voters.chars().map(host).collect(), ..EtcdState::default() };
        let survey =
            Survey { etcd: (!voters.is_empty()).then_some(etcd), ..Survey::new("demo", view, statuses.into()) };
        let line = |it: HealthFinding| format!("{:?}: {} {}", it.severity, it.text, it.next.unwrap_or_default());
        let health = crate::answers::released::of_servers(&survey, &Default::default());
        health.all_findings().into_iter().filter(|it| it.topic == "sites").map(line).collect()
    }

    #[test]
    fn doctor_says_what_follows_from_the_loss_of_a_site() {
        for (sites, is_quorum, voters, expected) in [
            (["", "", ""], false, "abc", ""),
            (["x", "x", "x"], false, "abc", ""),
            (["x", "x", ""], false, "", "Warning: no site is known of c"),
            (["x", "x", "y"], false, "", "Ok: if site x is lost, c takes over, if the DCS keeps its majority"),
            (
                ["x", "x", "y"],
                false,
                "a",
                "Warning: if site x is lost, no member takes over, because all voters of etcd",
            ),
            (["x", "x", "y"], false, "abc", "because most voters of etcd are in that site"),
            (["x", "x", "y"], true, "acw", "a commit may be only in that site"),
            (["x", "y", "z"], true, "abc", "Ok: if site x is lost, b or c takes over "),
        ] {
            let found = found(sites, is_quorum, voters);
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{sites:?} {voters}: {found}");
        }
    }
}
