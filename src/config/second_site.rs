//! Which clusters can get a second site, and the settings with which that begins.

use serde_json::{Map, Value};

use super::dynamic::{Dynamic, PAUSE_UNTIL};
use super::new_member::{NAME_RULE, is_name};
use pgherd_cluster::sites::{OtherSite, SLOT_KEYS, SiteRecord};
use pgherd_cluster::upgrade::UPGRADE;
use pgherd_cluster::{ClusterView, Role};

/// Why `cluster` cannot be the site `here` beside a new site `other`, with the next step.
pub fn obstacle(cluster: &str, view: &ClusterView, here: &str, other: &str) -> Option<String> {
    let settings = Dynamic::from_document(view.config_document()?).0;
    let slot = |name: &str| OtherSite::of(name, view, 0).slot;
    if let Some(name) = [here, other].into_iter().find(|name| !is_name(name)) {
        return Some(format!("{name:?} cannot be the name of a site with a DCS of its own; {NAME_RULE}"));
    }
    if let Some(record) = &settings.sites {
        let (here, other) = (&record.here, &record.other.name);
        return Some(format!(
            "{cluster} has the sites {here} and {other}, and a third one is not possible. For a further host, run \
             `pgherdctl invite {cluster}` in its site"
        ));
    }
    if slot(here) == slot(other) || view.sites().contains(other) {
        return Some(format!("{other} names a site of this cluster's members; choose another name for the new site"));
    }
    if let Some(member) = view.members.iter().find(|it| [slot(here), slot(other)].contains(&it.name.slot_name())) {
        return Some(format!("{} has the replication slot that a site would need; choose another name", member.name));
    }
    if settings.is_standby_cluster() {
        return Some(format!("{cluster} is a standby cluster; run this in the cluster that it follows"));
    }
    if view.leader_member().is_none_or(|leader| leader.role() != Some(Role::Primary)) {
        return Some(format!("{cluster} has no primary; see: pgherdctl explain {cluster}"));
    }
    let open = settings.upgrade.filter(|upgrade| !upgrade.is_settled(view.system_id().as_ref()));
    open.map(|_| format!("an upgrade keeps its way back; first run: pgherdctl upgrade {cluster} --finish"))
}

/// The dynamic configuration of a new site with this record: that of the first site, without its slots and its state.
pub fn first_settings(first: &Map<String, Value>, record: &SiteRecord) -> Map<String, Value> {
    let mut document = first.clone();
    document.retain(|key, _| !SLOT_KEYS.contains(&&**key) && !["pause", PAUSE_UNTIL, UPGRADE].contains(&&**key));
    record.applied_to(&document)
}
