//! Whether logical replication stays exact through a failover: a consumer must get no change that the next leader
//! lacks and must find its slot there, whichever standby that is. A subscription must confirm no change that it lacks.

use crate::documents::{HealthFinding, Severity};
use crate::view::{ServerReports, Survey};
use pgherd_api::server_health::{LogicalSlot, ServerHealth};
use pgherd_cluster::{ClusterView, Member, link};
use pgherd_config::backup::shell_quote;
use pgherd_config::by_role::SettingsRole;

use super::consumers::{Consumers, is_of_consumer};
use super::{all_of, roles};

const TOPIC: &str = "logical";

/// Reports the leader's subscriptions that apply no changes. Their publishers keep all WAL for them.
pub fn stopped(cluster: &str, view: &ClusterView, reports: &ServerReports) -> Option<HealthFinding> {
    let leader = view.leader_name()?;
    let stopped = &reports.get(leader)?.as_ref().ok()?.health.stopped_subscriptions;
    let next = match stopped.first()?.name.starts_with(link::PREFIX) {
        true => format!("pgherdctl link list {cluster}"),
        false => format!("see the log of PostgreSQL on {leader}"),
    };
    let names = Vec::from_iter(stopped.iter().map(|it| format!("{} in database {}", it.name, it.database)));
    let text = format!("subscriptions receive no changes: {}", all_of(&names));
    Some(HealthFinding::new(TOPIC, Severity::Warning, text).next(next))
}

/// Checks whether logical replication survives a failover. It warns only if the user has asked for this protection.
pub(super) fn findings(survey: &Survey, reports: &ServerReports) -> Vec<HealthFinding> {
    let leader =
        survey.view.leader_name().filter(|_| survey.view.members.len() > 1 && !survey.settings.is_standby_cluster());
    let Some(Ok(report)) = leader.and_then(|leader| reports.get(leader)) else { return Vec::new() };
    let health = &report.health;
    consumers(survey, health)
        .into_iter()
        .chain(copies(survey, reports, health))
        .chain(subscriptions(survey, health))
        .collect()
}

/// Reports a standby that may lead, and does not have the slots with the option `failover` or does not update them.
fn copies(survey: &Survey, reports: &ServerReports, leader: &ServerHealth) -> Option<HealthFinding> {
    leader.logical_slots.iter().flatten().find(|slot| slot.is_failover == Some(true))?;
    let may_lead = survey.view.members.iter().filter(|it| !survey.view.has_lock(&it.name) && !it.tags().nofailover());
    let health = |member: &Member| Some(&reports.get(&member.name)?.as_ref().ok()?.health);
    let (known, silent): (Vec<&Member>, Vec<&Member>) = may_lead.partition(|it| health(it).is_some());
    let known = known.into_iter().filter_map(|it| Some((it.name.to_string(), health(it)?)));
    let (names, healths): (Vec<String>, Vec<&ServerHealth>) = known.unzip();
    let idle = names.iter().zip(healths).filter(|(_, health)| health.syncs_slots == Some(false));
    let idle = Vec::from_iter(idle.map(|(name, _)| name.as_str()));
    if !idle.is_empty() {
        let text = format!("the slots with the option `failover` are not synchronised to {}", all_of(&idle));
        let needed = [("sync_replication_slots", "on"), ("hot_standby_feedback", "on")];
        return Some(HealthFinding::new(TOPIC, Severity::Warning, text).next(roles::change(
            survey,
            SettingsRole::Replica,
            &needed,
        )));
    }
    let lost = Consumers::of(&survey.view, reports).and_then(|consumers| {
        let losses = Some(consumers.losses(&names)).filter(|losses| !losses.is_empty())?;
        Some(HealthFinding::new(TOPIC, Severity::Warning, losses.join("; ")).next(consumers.advice()))
    });
    let silent = Vec::from_iter(silent.iter().map(|it| it.name.as_str()));
    let text = || format!("no report from {} shows the slots with the option `failover` there", all_of(&silent));
    lost.or_else(|| (!silent.is_empty()).then(|| HealthFinding::new(TOPIC, Severity::Unknown, text())))
}

fn consumers(survey: &Survey, health: &ServerHealth) -> Option<HealthFinding> {
    let slots = Vec::from_iter(health.logical_slots.iter().flatten().filter(|slot| is_of_consumer(slot)));
    let names = |is_named: fn(&LogicalSlot) -> bool| {
        Vec::from_iter(slots.iter().filter(|slot| is_named(slot)).map(|slot| slot.name.as_str()))
    };
    let finding = |severity, names: &[&str], why: &str| {
        let text = format!("the consumers of {} may get changes that a failover loses: {why}", all_of(names));
        HealthFinding::new(TOPIC, severity, text)
    };
    let (all, ordinary) = (names(|_| true), names(|slot| slot.is_failover == Some(false)));
    all.first()?;
    let Some(awaited) = health.awaited_slots.as_ref().filter(|_| survey.settings.is_synchronous()) else {
        if names(|slot| slot.is_failover == Some(true)).is_empty() {
            return Some(finding(
                Severity::Unknown,
                &all,
                "that is prevented only with PostgreSQL 17 and a synchronous mode",
            ));
        }
        return Some(finding(Severity::Warning, &all, "replication is asynchronous").next(use_quorum(survey)));
    };
    let is_awaited = |slot: &String| awaited.split(',').any(|name| name.trim() == slot);
    let unawaited = Vec::from_iter(survey.view.sync.voters.iter().filter(|it| !is_awaited(&it.slot_name())).cloned());
    Some(if !unawaited.is_empty() {
        let next = match survey.settings.manage_synchronized_standby_slots {
            false => format!("pgherdctl edit-config {} -s manage_synchronized_standby_slots=true", survey.cluster),
            true => "the agent sets it, unless ALTER SYSTEM overrides it or postgresql.use_slots is off".to_owned(),
        };
        finding(Severity::Warning, &all, &format!("synchronized_standby_slots lacks {}", all_of(&unawaited))).next(next)
    } else if !ordinary.is_empty() {
        finding(Severity::Warning, &ordinary, "the option `failover` is off").next(
            "for a subscription, run on the subscriber: ALTER SUBSCRIPTION NAME DISABLE; then SET (failover = true); \
             then ENABLE. Other consumers create their slot with this option. Then remove it from `slots`, if it is \
             there",
        )
    } else {
        HealthFinding::new(TOPIC, Severity::Ok, format!("the consumers of {} wait for the standbys", all_of(&all)))
    })
}

fn use_quorum(survey: &Survey) -> String {
    format!("pgherdctl edit-config {} -s synchronous_mode=quorum", survey.cluster)
}

fn subscriptions(survey: &Survey, health: &ServerHealth) -> Option<HealthFinding> {
    let first = health.local_subscriptions.first()?;
    let names = all_of(&Vec::from_iter(health.local_subscriptions.iter().map(|it| it.name.as_str())));
    let text = |why: &str| format!("subscriptions may miss rows after a failover, because {why}: {names}");
    if !survey.settings.is_synchronous() {
        return Some(
            HealthFinding::new(TOPIC, Severity::Unknown, text("replication is asynchronous")).next(use_quorum(survey)),
        );
    }
    let statement = format!("ALTER SUBSCRIPTION \"{}\" SET (synchronous_commit = on)", first.name.replace('"', "\"\""));
    let (cluster, database) = (&survey.cluster, shell_quote(&first.database));
    let next =
        format!("pgherdctl psql {cluster} -d {database} -- -c {}   (applies more slowly)", shell_quote(&statement));
    Some(HealthFinding::new(TOPIC, Severity::Warning, text("their commits wait for no standby")).next(next))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::view::ServerReport;
    use pgherd_api::server_health::Subscription;
    use pgherd_cluster::builder::ClusterBuilder;

    /// `healths`: of the leader, and then of the standby.
    fn found(is_synchronous: bool, healths: &[ServerHealth]) -> Vec<HealthFinding> {
        let mut view = ClusterBuilder::new(&["a", "pg-2"]).build();
        view.config.as_mut().unwrap().document = json!({"synchronous_mode": is_synchronous}).as_object().cloned();
        view.sync.voters = vec!["pg-2".into()];
        let report = |health: &ServerHealth| Ok(ServerReport { health: health.clone(), ahead_ms: (0, 0) });
        let reports = ["a".into(), "pg-2".into()].into_iter().zip(healths.iter().map(report)).collect();
        findings(&Survey::new("demo", view, Default::default()), &reports)
    }

    #[test]
    fn a_consumer_that_may_be_ahead_of_the_next_leader_is_named() {
        for (is_synchronous, awaited, is_failover, severity, text) in [
            (true, Some("other, pg_2"), Some(true), Severity::Ok, "feed wait for the standbys"),
            (true, Some("pg_2"), Some(false), Severity::Warning, "feed may get changes that a failover loses: the opt"),
            (true, Some(""), Some(true), Severity::Warning, "synchronized_standby_slots lacks pg-2"),
            (true, None, None, Severity::Unknown, "only with PostgreSQL 17 and a synchronous mode"),
            (false, Some("pg_2"), Some(true), Severity::Warning, "replication is asynchronous"),
        ] {
            let slot = LogicalSlot { name: "feed".to_owned(), is_failover, ..LogicalSlot::default() };
            let (logical_slots, awaited_slots) = (Some(vec![slot]), awaited.map(str::to_owned));
            let health = ServerHealth { logical_slots, awaited_slots, ..ServerHealth::default() };
            let found = found(is_synchronous, &[health.clone(), health]);
            assert!(matches!(&found[..], [it] if it.severity == severity && it.text.contains(text)), "{found:?}");
        }
        assert_eq!(found(true, &[ServerHealth::default()]), []);
    }

    #[test]
    fn the_name_of_a_subscription_stays_text_in_the_advice() {
        let local_subscriptions = vec![Subscription { name: "a\"; b".to_owned(), database: "my db".to_owned() }];
        let found = found(true, &[ServerHealth { local_subscriptions, ..ServerHealth::default() }]);
        let expected = r#"pgherdctl psql demo -d 'my db' -- -c 'ALTER SUBSCRIPTION "a""; b" SET"#;
        assert!(found[0].next.as_ref().unwrap().starts_with(expected), "{found:?}");
    }

    #[test]
    fn each_standby_that_may_lead_needs_a_current_copy() {
        let health = |is_temporary, syncs_slots| {
            let slot = LogicalSlot {
                name: "feed".to_owned(),
                is_failover: Some(true),
                is_temporary,
                ..LogicalSlot::default()
            };
            let awaited_slots = Some("pg_2".to_owned());
            ServerHealth {
                logical_slots: Some(vec![slot]),
                awaited_slots,
                syncs_slots: Some(syncs_slots),
                ..ServerHealth::default()
            }
        };
        let mut older = health(false, true);
        older.logical_slots.iter_mut().flatten().for_each(|slot| slot.is_failover = Some(false));
        for (standby, advice) in [
            (older, Some("remove feed from the setting `slots`")),
            (health(false, true), None),
            (health(true, true), Some("wait a minute")),
            (health(false, false), Some("pgherdctl edit-config demo -p sync_replication_slots=on -p hot_standby_f")),
        ] {
            let found = found(true, &[health(false, true), standby]);
            let next = found.iter().find(|it| it.severity == Severity::Warning).map(|it| it.next.clone().unwrap());
            assert!(
                next.is_some() == advice.is_some() && next.unwrap_or_default().starts_with(advice.unwrap_or("")),
                "{found:?}"
            );
        }
        let unreported = found(true, &[health(false, true)]).pop().unwrap();
        assert!(unreported.severity == Severity::Unknown && unreported.text.contains("from pg-2"), "{unreported:?}");
    }
}
