//! Whether logical replication runs, and stays exact through a failover. A consumer must get no change that the next
//! leader lacks, and must find its slot there. A subscription must confirm no change that the next leader lacks.

use super::clients::OF_CLIENTS;
use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::settings::change;
use crate::answers::all_of;
use crate::answers::consumers::{ConsumerVerdict, Consumers, is_of_consumer};
use crate::view::{Row, Step, Survey, counted, sql_name};
use pgherd_api::server_health::{LogicalSlot, ServerHealth};
use pgherd_cluster::link;
use pgherd_cluster::symptoms::{FailingStep, LinkFault, LinkFaultKind};
use pgherd_config::by_role::SettingsRole;

kinds! {
    /// The cut-over of a link has stopped half-way, so both sides may be closed.
    LINK_CLOSED = Kind::outage("logical").explains(&[SUBSCRIPTION_FAILS, LINK_UNREAD]).explains_own(OF_CLIENTS);
    /// The other side of a link does not read the cluster's changes, and the cluster keeps all WAL for it.
    LINK_UNREAD = Kind::notice("logical");
    /// A subscription or a link receives no changes, or cannot copy a table.
    SUBSCRIPTION_FAILS = Kind::notice("logical");
    /// PostgreSQL has invalidated the slot of a logical consumer.
    LOGICAL_SLOT_INVALID = Kind::notice("consumers").metric(false);
    /// No standby has the slot of a connected consumer.
    CONSUMERS_UNSERVED = Kind::notice("consumers").metric(false);
    /// No standby says whether it has the slots of the consumers.
    CONSUMERS_UNKNOWN = Kind::notice("consumers").unknown().metric(false);
    /// The settings ask that logical replication survives a failover, but a consumer or a subscription would not.
    LOGICAL_UNPROTECTED = Kind::risk("logical");
    /// It is not known whether logical replication would survive a failover.
    LOGICAL_UNKNOWN = Kind::doubt("logical");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    facts.view.rows().filter(|row| row.role.is_leader()).for_each(|row| stopped(facts, row, found));
    let Some((survey, reports)) = facts.survey.zip(facts.servers) else { return };
    let Some((leader, health)) = facts.leader().and_then(|name| Some((name, facts.health(name)?))) else { return };
    let may_lead = survey.view.members.iter().filter(|it| it.name != leader && !it.tags().nofailover());
    let may_lead = Vec::from_iter(may_lead.map(|member| member.name.to_string()));
    let all = Consumers::of(&survey.view, reports);
    all.iter().for_each(|consumers| slots(consumers, leader, &may_lead, found));
    if survey.view.members.len() > 1 && !survey.settings.is_standby_cluster() {
        if let Some(consumers) = &all {
            order(facts, survey, health, found);
            copies(facts, consumers, &may_lead, found);
        }
        subscriptions(facts, survey, health, found);
    }
}

fn stopped(facts: &Facts<'_>, row: &Row, found: &mut Found) {
    let (name, list) = (row.name.as_str(), || facts.at(&row.name).ctl("link list", &[]));
    for LinkFault { database, kind } in &row.report.link_faults {
        let (kind, what) = match kind {
            LinkFaultKind::StrandedCutover => (LINK_CLOSED, "has stopped in its cut-over: both sides may be closed"),
            LinkFaultKind::Unread => {
                (LINK_UNREAD, "is not read by its other side, and the cluster keeps all WAL for it")
            }
            LinkFaultKind::Other => (SUBSCRIPTION_FAILS, "does not work"),
        };
        found
            .raise(kind, format!("the link of database {database} {what}"))
            .on(name)
            .next(list().remark("names the repair"));
    }
    let errors = Vec::from_iter(row.report.last_errors.iter().filter(|error| error.step == FailingStep::Subscription));
    let published = errors.iter().map(|it| (it.object.as_deref().unwrap_or_default(), it.message.clone()));
    // An earlier agent says it only when it is asked.
    let asked = facts.health(name).filter(|_| errors.is_empty()).into_iter().flat_map(|it| &it.stopped_subscriptions);
    let asked = asked.map(|it| (it.name.as_str(), format!("it has no process in database {}", it.database)));
    for (subscription, why) in published.chain(asked) {
        let step = if subscription.starts_with(link::PREFIX) { list() } else { facts.view.log_step(name) };
        let text = format!("the subscription {subscription} receives no changes");
        found.raise(SUBSCRIPTION_FAILS, text).on(name).because(Some(&why)).next(step);
    }
}

fn slots(consumers: &Consumers<'_>, leader: &str, may_lead: &[String], found: &mut Found) {
    let count = counted(consumers.slots.len(), "logical slot");
    found.state("consumers", &count);
    let invalid = consumers.slots.iter().filter_map(|it| Some(format!("{} ({})", it.name, it.invalidation.as_ref()?)));
    if let Some(invalid) = some(invalid) {
        let text = format!("{leader} has invalidated logical slots: {}", all_of(&invalid));
        found
            .raise(LOGICAL_SLOT_INVALID, text)
            .say("drop them; their consumers need new slots and a new copy of the data");
    } else if let ConsumerVerdict::Refused(why) = consumers.verdict(may_lead) {
        let text = format!("a logical consumer would miss changes after a failover: {why}");
        found.raise(CONSUMERS_UNSERVED, text).say(consumers.advice());
    } else if !may_lead.is_empty() && !may_lead.iter().any(|name| consumers.is_ready(name)) {
        let text = format!("{count}; no standby says that it could serve their consumers");
        found.raise(CONSUMERS_UNKNOWN, text).say("look at pg_replication_slots on the standbys");
    }
}

/// Finds a standby that may lead, and does not have the slots with the option `failover` or does not update them.
fn copies(facts: &Facts<'_>, consumers: &Consumers<'_>, may_lead: &[String], found: &mut Found) {
    let Some(part) = facts.home().filter(|_| consumers.slots.iter().any(|it| it.is_failover == Some(true))) else {
        return;
    };
    let (known, silent): (Vec<String>, Vec<String>) =
        may_lead.iter().cloned().partition(|it| facts.health(it).is_some());
    let is_idle = |name: &&str| facts.health(name).is_some_and(|health| health.syncs_slots == Some(false));
    if let Some(idle) = some(known.iter().map(String::as_str).filter(is_idle)) {
        let text = format!("the slots with the option `failover` are not synchronised to {}", all_of(&idle));
        let needed = [("sync_replication_slots", "on"), ("hot_standby_feedback", "on")];
        found.raise(LOGICAL_UNPROTECTED, text).next(change(facts, part, SettingsRole::Replica, &needed));
    } else if let Some(losses) = some(consumers.losses(&known)) {
        found.raise(LOGICAL_UNPROTECTED, losses.join("; ")).say(consumers.advice());
    } else if !silent.is_empty() {
        let text = format!("no report from {} shows the slots with the option `failover` there", all_of(&silent));
        found.raise(LOGICAL_UNKNOWN, text).say("look at pg_replication_slots there");
    }
}

/// Finds consumers that may get a change before the standbys have it.
fn order(facts: &Facts<'_>, survey: &Survey, health: &ServerHealth, found: &mut Found) {
    let names = |is_named: fn(&LogicalSlot) -> bool| {
        let slots = health.logical_slots.iter().flatten().filter(|slot| is_of_consumer(slot) && is_named(slot));
        Vec::from_iter(slots.map(|slot| slot.name.as_str()))
    };
    let text = |names: &[&str], why: &str| {
        format!("the consumers of {} may get changes that a failover loses: {why}", all_of(names))
    };
    let (all, ordinary) = (names(|_| true), names(|slot| slot.is_failover == Some(false)));
    found.setup("logical", format!("the consumers of {} wait for the standbys", all_of(&all)));
    let Some(awaited) = health.awaited_slots.as_ref().filter(|_| survey.settings.is_synchronous()) else {
        match names(|slot| slot.is_failover == Some(true)).is_empty() {
            true => found
                .raise(LOGICAL_UNKNOWN, text(&all, "that is prevented only with PostgreSQL 17 and a synchronous mode"))
                .say("compare the consumers' data after a failover"),
            false => {
                found.raise(LOGICAL_UNPROTECTED, text(&all, "replication is asynchronous")).next(use_quorum(facts))
            }
        };
        return;
    };
    let is_awaited = |slot: &String| awaited.split(',').any(|name| name.trim() == slot);
    if let Some(unawaited) = some(survey.view.sync.voters.iter().filter(|it| !is_awaited(&it.slot_name())).cloned()) {
        let why = format!("synchronized_standby_slots lacks {}", all_of(&unawaited));
        found.raise(LOGICAL_UNPROTECTED, text(&all, &why)).next(
            match survey.settings.manage_synchronized_standby_slots {
                false => facts.target().set("manage_synchronized_standby_slots=true"),
                true => Step::say("the agent sets it, unless ALTER SYSTEM overrides it or postgresql.use_slots is off"),
            },
        );
    } else if !ordinary.is_empty() {
        found.raise(LOGICAL_UNPROTECTED, text(&ordinary, "the option `failover` is off")).say(
            "for a subscription, run on the subscriber: ALTER SUBSCRIPTION NAME DISABLE; then SET (failover = true); \
             then ENABLE. Other consumers create their slot with this option. Then remove it from `slots`, if it is \
             there",
        );
    }
}

fn use_quorum(facts: &Facts<'_>) -> Step {
    facts.target().set("synchronous_mode=quorum")
}

fn subscriptions(facts: &Facts<'_>, survey: &Survey, health: &ServerHealth, found: &mut Found) {
    let Some(first) = health.local_subscriptions.first() else { return };
    let names = all_of(&Vec::from_iter(health.local_subscriptions.iter().map(|it| it.name.as_str())));
    let text = |why: &str| format!("subscriptions may miss rows after a failover, because {why}: {names}");
    let statement = format!("ALTER SUBSCRIPTION {} SET (synchronous_commit = on)", sql_name(&first.name));
    let step = facts.target().sql_in(&first.database, &[&statement]).remark("applies more slowly");
    match survey.settings.is_synchronous() {
        true => found.raise(LOGICAL_UNPROTECTED, text("their commits wait for no standby")).next(step),
        false => found.raise(LOGICAL_UNKNOWN, text("replication is asynchronous")).next(use_quorum(facts)),
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::conditions::Health;
    use crate::documents::{HealthFinding, Severity};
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
        let survey = Survey::new("demo", view, Default::default());
        let health =
            Health::of(&Facts { survey: Some(&survey), servers: Some(&reports), ..Facts::of(&survey.members(), 0) });
        health.all_findings().into_iter().filter(|finding| finding.topic == "logical").collect()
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
