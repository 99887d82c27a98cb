//! Whether the servers of the DCS work, so that it survives the loss of one.

use std::collections::BTreeSet;

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::all_of;
use crate::view::{Step, advice_in_group};
use pgherd_cluster::etcd_state::{EtcdProblem, EtcdState};
use pgherd_dcs::StoreHealth;

kinds! {
    /// A server of the cluster's own etcd does not work, or is lacking.
    ETCD_DEGRADED = Kind::fault("dcs").may_pass().explains(&[DCS_SERVERS_SILENT]);
    /// Servers of the DCS do not work. It is critical if the DCS cannot lose another one.
    DCS_SERVERS_SILENT = Kind::risk("quorum");
    /// The DCS has too few servers to survive the loss of one.
    DCS_WITHOUT_SPARE = Kind::risk("quorum");
    /// The etcd servers have different keys.
    ETCD_DIVERGED = Kind::risk("quorum").critical();
    /// The servers of the DCS could not be asked.
    DCS_SERVERS_UNKNOWN = Kind::doubt("quorum");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let (view, check) = (facts.view, facts.target().ctl("dcs check", &[]));
    for problem in view.etcd_problems() {
        found.raise(ETCD_DEGRADED, &problem.text).steps(steps(facts, &problem));
    }
    match (facts.store, &view.etcd) {
        (None, _) => {}
        (Some(Err(why)), _) => {
            found.raise(DCS_SERVERS_UNKNOWN, "the servers of the DCS are not known").because(Some(why)).next(check);
        }
        (Some(Ok(health)), Some(etcd)) if health.diverged.is_empty() => own_servers(facts, etcd, found),
        (Some(Ok(health)), _) => servers(health, found),
    }
}

/// The state of etcd has its advice as text, because `pgherd` prints it, too.
pub(super) fn steps(facts: &Facts<'_>, problem: &EtcdProblem) -> Vec<Step> {
    let target = facts.target();
    problem.next.iter().map(|text| Step::say(advice_in_group(text, target.cluster, target.groups))).collect()
}

fn servers(health: &StoreHealth, found: &mut Found) {
    if let Some(first) = health.diverged.first() {
        let names = health.diverged.join(", ");
        let text = format!(
            "the etcd servers have different keys, so members may see different leaders: {names} against the rest"
        );
        let condition =
            found.raise(ETCD_DIVERGED, text).next(Step::run(&["pgherdctl", "dcs", "replace", "--host", first]));
        condition.say("in another etcd, remove this server and add it without data");
        return;
    }
    let all = health.servers.len();
    let Some(spare) = all.checked_sub(1).map(|others| others / 2) else { return };
    // The version, without the server's role.
    let states = Vec::from_iter(health.servers.iter().filter_map(|it| it.state.as_deref().ok()?.split(',').next()));
    let versions = Vec::from_iter(BTreeSet::from_iter(states.iter().copied())).join(", ");
    let note = version_note(states.iter().filter_map(|state| state.strip_prefix("etcd ")));
    found.setup("quorum", format!("all {all} servers of the DCS answer ({versions}){note}")).value(states.len() as f64);
    if let Some(silent) = some(health.servers.iter().filter(|it| it.state.is_err()).map(|it| it.address.as_str())) {
        let text = format!("{} of {all} servers of the DCS do not answer: {}", silent.len(), all_of(&silent));
        let condition = found.raise(DCS_SERVERS_SILENT, text).critical_if(silent.len() >= spare);
        condition.say("start them again: the DCS needs a majority of its servers");
    } else if spare == 0 {
        let text = format!("the DCS does not survive the loss of a server (of {all})");
        found.raise(DCS_WITHOUT_SPARE, text).say("use three servers, on different hosts");
    }
}

fn own_servers(facts: &Facts<'_>, etcd: &EtcdState, found: &mut Found) {
    let (names, silent) = (Vec::from_iter(etcd.voters().map(|host| host.name.as_str())), etcd.silent_voters());
    let versions = BTreeSet::from_iter(etcd.voters().filter_map(|host| host.version.as_deref()));
    let age = version_note(versions.iter().copied());
    let text = format!("the etcd servers of {} answer ({}){age}", all_of(&names), Vec::from_iter(versions).join(", "));
    found.setup("quorum", text).value((names.len() - silent.len()) as f64);
    let needed = etcd.needed_hosts();
    if let Some(problem) = facts.view.etcd_outage().or_else(|| facts.view.etcd_problems().into_iter().next()) {
        let condition = found.raise(DCS_SERVERS_SILENT, etcd.dependence().unwrap_or_else(|| problem.text.clone()));
        condition.critical_if(!etcd.has_majority || (!needed.is_empty() && !silent.is_empty()));
        condition.steps(steps(facts, &problem));
    } else if let Some(text) = etcd.dependence().or_else(|| etcd.need_of(needed.first()?)) {
        let invite = facts.target().ctl("invite", &[]).lead("use three hosts, if need be one with --arbiter");
        found.raise(DCS_WITHOUT_SPARE, text).next(invite);
    }
}

/// What is known against the oldest of these versions of etcd. It is no condition: distributions offer no other.
fn version_note<'a>(versions: impl Iterator<Item = &'a str>) -> &'static str {
    let numbers = |version: &str| Vec::from_iter(version.split(['.', '-', '+']).map_while(|it| it.parse::<u32>().ok()));
    let versions = BTreeSet::from_iter(versions.map(numbers));
    let note = versions.iter().find_map(|version| match version[..] {
        [3, 4, _] => Some("; its makers have not mended 3.4 since June 2026"),
        [3, 5, 0..28] => Some("; before 3.5.28, a paused server can answer with outdated keys"),
        [3, 6, 0..9] => Some("; before 3.6.9, a paused server can answer with outdated keys"),
        _ => None,
    });
    note.unwrap_or_default()
}
