//! Whether the loss of the leader would end in a quick and safe failover.

use std::collections::BTreeMap;

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::forecast::{forecast, is_guarded};
use crate::answers::{all_of, any_of, sites};
use crate::view::{ClusterTiming, ShownRole, Survey, fast_failover, is_replication_unknown};
use pgherd_cluster::addresses::machine;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{Member, WITNESSED};
use pgherd_config::FastFailover;
use pgherd_ha::forecast::ForecastInput;

kinds! {
    /// No member could take over if the leader were lost now.
    NO_SUCCESSOR = Kind::risk("takeover").critical().alert("PgherdNoFailover");
    /// No member could take over without the leader's host: the own etcd or an election needs what runs there.
    LEADER_HOST_NEEDED = Kind::risk("takeover");
    /// Several members run on one machine, so they are only one copy of the data.
    MACHINE_SHARED = Kind::risk("machines");
    /// No standby that can be synchronous is spare. It is critical if strict mode has none.
    FEW_SYNC_CANDIDATES = Kind::risk("candidates");
    /// `fast_failover` is set, but the leader has no witnesses.
    FAST_FAILOVER_OFF = Kind::risk("host_loss");
    /// `ttl` is less than `loop_wait + 2 * retry_timeout`.
    LEASE_TOO_SHORT = Kind::risk("timing");
    /// Failsafe mode is off, or the leader would not ask every member.
    FAILSAFE_OFF = Kind::risk("failsafe");
    /// The REST API of a member does not answer, so that it is not elected.
    API_SILENT = Kind::risk("rest").alert("PgherdAgentDown");
    /// Nothing would stop the primary on a member if its agent died.
    GUARD_MISSING = Kind::risk("guard").critical().metric(true).alert("PgherdGuardMissing");
    /// A member runs Patroni, which has no guard.
    GUARD_UNKNOWN = Kind::doubt("guard");
    /// An agent cannot use its watchdog. It is critical if the watchdog is required, because the member cannot lead.
    WATCHDOG_FAILS = Kind::risk("watchdog");
    /// No member would take over after the loss of the leader's site.
    SITE_NEEDED = Kind::risk("sites");
    /// Some members have a site, and others have none.
    SITE_UNSET = Kind::risk("sites");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    if let Some(names) = facts.members_with(|row| row.report.is_guard_missing) {
        let text = format!("without a guard: {}; a primary there goes on when its agent dies", all_of(&names));
        found.raise(GUARD_MISSING, text).say("the log of its agent says why there is none");
    }
    let Some(survey) = facts.survey else { return };
    for look in [timing, failsafe, takeover, agents, candidates, machines, places, watchdogs, witnesses] {
        look(facts, survey, found);
    }
}

/// The names of the members with this property; `None` if there are none.
fn names(survey: &Survey, has: impl Fn(&Member) -> bool) -> Option<String> {
    some(survey.view.members.iter().filter(|it| has(it)).map(|it| it.name.as_str())).map(|names| all_of(&names))
}

/// The lease must last longer than one cycle and two attempts to renew it, as in Patroni.
fn timing(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let pace = ClusterTiming::of(&survey.view);
    let needed = pace.loop_wait + 2 * pace.retry_timeout;
    let (ttl, least) = (pace.ttl.as_secs(), needed.as_secs());
    let text = format!("ttl leaves {} s to spare", ttl.saturating_sub(least));
    found.setup("timing", text).value(ttl as f64).limit(least as f64);
    if pace.ttl < needed {
        let text =
            format!("ttl is {ttl} s, and loop_wait + 2 * retry_timeout are {least} s: members use less than is set");
        found.raise(LEASE_TOO_SHORT, text).next(facts.target().set(&format!("ttl={least}")));
    }
}

fn failsafe(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    found.setup("failsafe", "the leader goes on when the DCS is away and all members agree");
    // The leader writes the key `failsafe` with the members that it would ask. There is none yet if the mode has just
    // been enabled.
    let is_left_out = |it: &Member| survey.view.failsafe.as_ref().is_some_and(|named| !named.contains_key(&it.name));
    if !survey.settings.failsafe_mode {
        let text = "failsafe mode is off: without the DCS, no member accepts writes";
        found.raise(FAILSAFE_OFF, text).next(facts.target().set("failsafe_mode=true"));
    } else if let Some(names) = names(survey, |member| member.api_url().is_some() && is_left_out(member)) {
        let text = format!("without the DCS, the leader would not ask {names}");
        found.raise(FAILSAFE_OFF, text).say("see the log of the leader's agent");
    }
}

fn takeover(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let forecast = forecast(survey);
    let fit =
        survey.view.members.len().saturating_sub(forecast.excluded.len() + usize::from(forecast.leader.is_some()));
    let next = any_of(forecast.successors.first().map(Vec::as_slice).unwrap_or_default());
    found.setup("takeover", format!("{next} would take over from the leader")).value(fit as f64);
    let explain = facts.target().ctl("explain", &["failover"]);
    if forecast.successors.is_empty() {
        let text = match some(forecast.excluded.iter().map(|one| format!("{}: {}", one.name, one.why))) {
            None => "there is no other member to take over".to_owned(),
            Some(why) => format!("no member could take over ({})", why.join("; ")),
        };
        found.raise(NO_SUCCESSOR, text).next(explain);
    } else if let Some(why) = forecast.host_obstacle() {
        let text = format!("{next} would take over, but not after the loss of the leader's host: {why}");
        found.raise(LEADER_HOST_NEEDED, text).next(explain);
    }
}

fn agents(_: &Facts<'_>, survey: &Survey, found: &mut Found) {
    found.setup("rest", "the REST API of every member answers");
    if let Some(names) = names(survey, |member| survey.status(&member.name).is_none()) {
        let advice = "a member that the others cannot ask is not elected: see its agent, address and firewall";
        found.raise(API_SILENT, format!("no answer from the REST API of {names}")).say(advice);
    }
    found.setup("guard", "every member has a guard");
    if let Some(names) = names(survey, |member| is_guarded(survey, &member.name).is_none()) {
        found.raise(GUARD_UNKNOWN, format!("not known of {names} (Patroni member)")).say("see that its watchdog works");
    }
}

fn candidates(_: &Facts<'_>, survey: &Survey, found: &mut Found) {
    // Without a leader, no standby can stream.
    if !survey.settings.is_synchronous() || survey.view.leader_name().is_none() {
        return;
    }
    let streams = |member: &&Member| {
        let is_unknown = || is_replication_unknown(ShownRole::Replica, member.state_text(), &member.data);
        let streams =
            member.replication_state() == Some("streaming") || (!survey.view.has_lock(&member.name) && is_unknown());
        streams && !member.tags().nosync()
    };
    let able = survey.view.members.iter().filter(streams).count();
    let (wanted, is_strict) = (survey.settings.synchronous_node_count, survey.settings.synchronous_mode_strict);
    let counted = |text: &str| format!("{text} ({able} of {wanted} wanted)");
    found.setup("candidates", counted("enough standbys can be synchronous")).value(able as f64).limit(wanted as f64);
    let text = match able {
        0 if is_strict => "no standby can be synchronous, and strict mode needs one",
        1 if is_strict => "the loss of one standby makes commits wait",
        _ if able < wanted => "too few standbys can be synchronous: commits do not wait for them",
        1 => "the loss of one standby ends synchronous replication",
        _ if able == wanted => "after the loss of one standby, commits wait for fewer than wanted",
        _ => return,
    };
    let condition = found.raise(FEW_SYNC_CANDIDATES, counted(text)).critical_if(able == 0 && is_strict);
    condition.say("add a replica, or mend those that do not stream");
}

fn machines(_: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let mut by_machine = BTreeMap::<String, Vec<&str>>::new();
    for (machine, member) in survey.view.members.iter().filter_map(|member| Some((machine(member)?, member))) {
        by_machine.entry(machine).or_default().push(&member.name);
    }
    for (machine, names) in by_machine.iter().filter(|(_, names)| names.len() > 1) {
        let advice =
            "give each member its own machine; if they only share an address, set PGHERD_MACHINE for each agent";
        found.raise(MACHINE_SHARED, format!("{} would be lost together with {machine}", all_of(names))).say(advice);
    }
}

fn places(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let answers = survey.answers();
    let situation = ForecastInput { view: &survey.view, settings: &survey.settings, answers: &answers };
    if let Some(loss) = sites::loss(survey, &situation, facts.target()) {
        found.setup("sites", &loss.text);
        if let Some(remedy) = loss.remedy {
            found.raise(SITE_NEEDED, loss.text).next(remedy);
        }
    }
    if let Some(names) = names(survey, |it| it.site().is_some()).and(names(survey, |it| it.site().is_none())) {
        let advice = "set `site` in the files of these members, and restart their agents; Patroni knows it from 4.2 on";
        found.raise(SITE_UNSET, format!("no site is known of {names}: a failover may change the site")).say(advice);
    }
}

fn watchdogs(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let is_barred =
        |it: &Member| survey.status(&it.name).and_then(|it| it.data.get("watchdog_failed")).is_some_and(is_truthy);
    let device = |it: &Member| facts.health(&it.name).filter(|_| !is_barred(it))?.watchdog;
    if let Some(names) = names(survey, is_barred) {
        let text = format!("{names} cannot lead: the required watchdog or guard does not work");
        let advice = "see that the device exists and that the agent may open it; its log has the error";
        found.raise(WATCHDOG_FAILS, text).critical_if(true).say(advice);
    }
    if let Some(names) = names(survey, |member| device(member) == Some(false)) {
        let advice = "let the agent's user write to the device (watchdog.device), or set watchdog.mode to off";
        found.raise(WATCHDOG_FAILS, format!("the agent cannot arm the watchdog device of {names}")).say(advice);
    }
    if let Some(names) = names(survey, |member| device(member) == Some(true)) {
        found.setup("watchdog", format!("the watchdog device of {names} works"));
    }
}

/// A cluster without witnesses has a condition only if an operator has set `fast_failover`.
fn witnesses(_: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let is_set = survey.view.config_document().is_some_and(|document| document.contains_key("fast_failover"));
    let is_asked_for = is_set && survey.settings.fast_failover != FastFailover::Off;
    if survey.view.leader_member().is_none() || !(is_asked_for || survey.settings.wants_witnesses()) {
        return;
    }
    let state = survey.fast_failover().unwrap_or_else(|| match survey.settings.wants_witnesses() {
        true => "the leader's agent does not report it".to_owned(),
        false => "commits wait for no standby".to_owned(),
    });
    let text = format!("fast failover is {}", fast_failover(&state));
    if state != WITNESSED && is_asked_for {
        found.raise(FAST_FAILOVER_OFF, text).say("remove that cause, or set fast_failover to off");
    } else if survey.etcd_obstacle().is_none() {
        found.setup("host_loss", text);
    }
}
