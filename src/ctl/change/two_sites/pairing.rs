//! Makes a standby cluster the second site of the cluster that it follows, and separates two sites.

use std::time::Duration;

use futures::future::try_join_all;
use serde_json::{Map, Value};

use super::unknown_site;
use crate::change::cluster_session::ClusterSession;
use crate::change::waiter::{Look, Waiter};
use crate::gather::other_site::{FarCluster, state_of};
use crate::gather::server_health;
use crate::{CtlError, Exit};
use pgherd_answers::view::ClusterTiming;
use pgherd_cluster::sites::{OtherSite, SITES, SiteRecord};
use pgherd_cluster::{ClusterView, Member, MemberName, Version};
use pgherd_config::{Dynamic, second_site};
use pgherd_dcs::Dcs as _;
use pgherd_io::random;
use pgherd_io::tls::host_files::HostFiles;

/// How long the agents may take to act on a new record.
const NOTICE_LIMIT: Duration = Duration::from_secs(15);

/// Checks that this cluster can get the site `new`. Returns the name of its own site.
pub(crate) async fn check(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    here: Option<&str>,
    new: &str,
) -> Result<String, CtlError> {
    let (context, cluster) = (session.context(), session.cluster);
    let is_fleet =
        context.settings.ctl.cacert.as_ref().is_some_and(|ca| HostFiles::beside(ca.as_ref()).fleet().is_some());
    if is_fleet || context.settings.citus.is_some() || !view.workers.is_empty() {
        let error = CtlError::new("a fleet and a Citus cluster cannot have a site with another DCS");
        return Err(error.next("spread the members of this cluster over the sites instead"));
    }
    let sites = view.sites();
    let here = here.or(sites.first().copied().filter(|_| sites.len() == 1)).ok_or_else(|| {
        CtlError::usage(format!("the members of {cluster} name no common site")).next("name theirs with --here NAME")
    })?;
    second_site::obstacle(cluster, view, here, new).map_or(Ok(()), |why| Err(CtlError::new(why)))?;
    check_agents(session, view).await.map(|()| here.to_owned())
}

async fn check_agents(session: &ClusterSession<'_>, view: &ClusterView) -> Result<(), CtlError> {
    try_join_all(view.members.iter().map(|member| state_of(session.context(), member))).await.map(drop)
}

fn config_of(view: &ClusterView) -> Result<(&Map<String, Value>, Version), CtlError> {
    let stored = view.config.as_ref().and_then(|config| Some((config.document.as_ref()?, config.version)));
    stored.ok_or_else(|| CtlError::new("the cluster has no dynamic configuration"))
}

/// Changes the dynamic configuration of this site, or of the `far` one, unless it has changed since `view`.
async fn change(
    session: &ClusterSession<'_>,
    far: Option<&FarCluster>,
    view: &ClusterView,
    edit: impl FnOnce(&Map<String, Value>) -> Map<String, Value>,
) -> Result<(), CtlError> {
    let (document, version) = config_of(view)?;
    let document = edit(document);
    let is_written = match far {
        None => session.write_config("change of the sites", &document, version).await?,
        Some(far) => {
            let failed = "could not write the configuration of the other site".to_owned();
            session.context().write_dcs(failed, far.dcs.write_config(&document, Some(version))).await?
        }
    };
    if is_written { Ok(()) } else { Err(CtlError::new("the settings have just changed").next("repeat the command")) }
}

/// Why the cluster `far` cannot be the second site of the one with `view`.
fn misfit(view: &ClusterView, far: &ClusterView, settings: &Dynamic) -> Option<String> {
    let is_taken = |name: &MemberName| view.members.iter().any(|own| own.name.slot_name() == name.slot_name());
    if far.system_id() != view.system_id() || !settings.is_standby_cluster() {
        return Some("it is no standby cluster of this one".to_owned());
    }
    if far.leader_member().is_none_or(|leader| !leader.is_streaming()) {
        return Some("it has no leader that streams".to_owned());
    }
    let twin = far.members.iter().find(|member| is_taken(&member.name))?;
    Some(format!("both clusters have a member {}; give one of them another `name`", twin.name))
}

/// Makes the standby cluster with a member at `api_url` the site `new`. It keeps its data and its slot.
pub(crate) async fn adopt(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    [here, new]: [&str; 2],
    api_url: String,
) -> Result<Exit, CtlError> {
    let far = FarCluster::at(session.context(), new, vec![api_url.clone()]).await?;
    let settings = Dynamic::from_document(config_of(&far.view)?.0).0;
    let refused = |why| CtlError::new(format!("the cluster at {api_url} has not become site {new}")).because(why);
    misfit(view, &far.view, &settings).map_or(Ok(()), |why| Err(refused(why)))?;
    check_agents(session, &far.view).await?;
    let mut standby = OtherSite::of(new, &far.view, settings.ttl.as_secs());
    let slot = settings.standby_cluster.as_ref().and_then(|section| section.primary_slot_name.as_deref());
    standby.slot = slot.map_or(standby.slot, |name| MemberName::from(name).slot_name());
    let writer = OtherSite::of(here, view, ClusterTiming::of(view).ttl.as_secs());
    let [own, theirs] = SiteRecord::pair(&random::short_id(), writer, standby);
    // Alone, the record of the standby site changes nothing, and the same command replaces it.
    change(session, Some(&far), &far.view, |document| theirs.applied_to(document)).await?;
    change(session, None, view, |document| own.applied_to(document)).await?;
    let Err(error) = wait_for_exchange(session, [view, &far.view]).await else {
        return session.result(&format!("Site {here} writes, and site {new} follows it.")).map(|()| Exit::Done);
    };
    // A writer that cannot ask the other site would stay closed after its next power failure.
    // A member lets a client remove a record only by a write that changes nothing else.
    let (before, mut far_before) = (config_of(view)?.0, settings.document.clone());
    far_before.shift_remove(SITES);
    change(session, None, &session.load().await?, |document| own.removed_from(document)).await?;
    change(session, None, &session.load().await?, |_| before.clone()).await?;
    for earlier in [None, Some(far_before)] {
        let far = FarCluster::at(session.context(), new, vec![api_url.clone()]).await?;
        change(session, Some(&far), &far.view, |it| earlier.unwrap_or_else(|| theirs.removed_from(it))).await?;
    }
    let next = "all members need the same login of the REST API, and must reach and trust those of the other cluster";
    Err(refused(error.to_string()).next(next))
}

/// Waits until each leader gets answers from the other one, and the standby site streams.
async fn wait_for_exchange(session: &ClusterSession<'_>, views: [&ClusterView; 2]) -> Result<(), CtlError> {
    let look = async || {
        for leader in views.into_iter().filter_map(ClusterView::leader_member) {
            let state = state_of(session.context(), leader).await?.unwrap_or_default();
            let why = match state.report.failure {
                Some(why) => format!("{} gets no answer from {why}", leader.name),
                None if state.contact.confirmed_ago_ms.is_none() => format!("{} gets no answer", leader.name),
                None if !state.report.is_streaming => "its leader does not stream from the leader here".to_owned(),
                None => continue,
            };
            return Ok(Look::NotYet(Err(CtlError::new(why))));
        }
        Ok(Look::Done(()))
    };
    Waiter::default().until(NOTICE_LIMIT, look).await
}

/// The record from which `site` may be removed.
fn record_without(view: &ClusterView, cluster: &str, site: &str, command: &str) -> Result<SiteRecord, CtlError> {
    let names = view.members.iter().filter(|member| member.site() == Some(site));
    let commands = Vec::from_iter(names.map(|member| format!("pgherdctl {command} {cluster} {}", member.name)));
    match SiteRecord::of(view) {
        Some(record) if record.agreed.writer == site => {
            let standby = if record.writes() { &record.other.name } else { &record.here };
            let next = match command {
                "leave" => format!("first: pgherdctl switchover {cluster} --site {standby}"),
                _ => format!("if it is lost, site {standby} must take over first: pgherdctl runbook data-centre-lost"),
            };
            Err(CtlError::new(format!("site {site} is the writer, so it cannot be removed")).next(next))
        }
        Some(record) if record.here == site => {
            Err(CtlError::usage(format!("this is site {site}")).next(format!("run it in site {}", record.other.name)))
        }
        Some(record) if record.handing_over.is_some() => Err(CtlError::new("a switchover of the sites is going on")),
        Some(record) if record.other.name == site => Ok(record),
        _ if !commands.is_empty() => {
            let error = CtlError::new(format!("site {site} shares the cluster's DCS, so its members go one by one"));
            Err(error.next(commands.join("; ")))
        }
        Some(record) => Err(unknown_site(site, &record)),
        None => Err(CtlError::new(format!("cluster {cluster} has no site {site}")).with_exit(Exit::NotFound)),
    }
}

/// Waits until the leader has neither the record nor the slot of a site.
async fn await_removal(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    leader: &Member,
    site: &OtherSite,
) -> Result<(), CtlError> {
    let (context, cluster, OtherSite { name, slot, .. }) = (session.context(), session.cluster, site);
    let look = async || {
        let error = match (state_of(context, leader).await, server_health::ask_leader(context, view).await?) {
            (Ok(None), Some(report)) if report.health.slots.iter().all(|it| it.name != *slot) => {
                return Ok(Look::Done(()));
            }
            (Ok(None), Some(_)) => {
                let drop =
                    format!("pgherdctl query {cluster} -c \"SELECT pg_catalog.pg_drop_replication_slot('{slot}')\"");
                let error = CtlError::new(format!("site {name} is removed, but slot {slot} still keeps WAL for it"));
                error.with_exit(Exit::Partly).next(format!("when no server uses it any more: {drop}"))
            }
            (Ok(_) | Err(_), _) => {
                let error = CtlError::new(format!("{} has not confirmed the removal of site {name}", leader.name));
                error.with_exit(Exit::Unknown).next(format!("pgherdctl list {cluster}"))
            }
        };
        Ok(Look::NotYet(Err(error)))
    };
    Waiter::default().until(NOTICE_LIMIT, look).await
}

/// `leave --site`, or `forget --site` for a site that `is_lost`.
pub(crate) async fn separate(
    session: &ClusterSession<'_>,
    site: &str,
    is_lost: bool,
    is_forced: bool,
) -> Result<Exit, CtlError> {
    let (context, cluster, view) = (session.context(), session.cluster, session.load_known().await?);
    let record = record_without(&view, cluster, site, if is_lost { "forget" } else { "leave" })?;
    let no_primary =
        || CtlError::new(format!("site {} has no primary", record.here)).next(format!("pgherdctl explain {cluster}"));
    let leader = view.leader_member().ok_or_else(no_primary)?;
    // Without its record, a closed site would begin to write.
    let state = state_of(context, leader).await?.filter(|state| state.own.is_primary()).ok_or_else(no_primary)?;
    let other_command = |command| format!("pgherdctl {command} {cluster} --site {site}");
    let far = match is_lost {
        true if state.report.silent_since.is_none() => {
            return Err(
                CtlError::new(format!("site {site} answers, so it cannot be forgotten")).next(other_command("leave"))
            );
        }
        true => None,
        false => Some(
            FarCluster::of(context, &record)
                .await
                .map_err(|it| it.next(format!("if it is lost: {}", other_command("forget"))))?,
        ),
    };
    session.message(&match is_lost {
        true => format!(
            "Site {site} has a DCS of its own. No WAL is kept for it any more, and it will not follow when it returns. \
             If it accepts writes, nothing will stop it."
        ),
        false => format!(
            "Site {site} has a DCS of its own. It keeps its data, as a standby cluster for which no WAL is kept."
        ),
    })?;
    if context.extended.dry_run {
        return session.result(&format!("Would remove site {site}")).map(|()| Exit::Done);
    }
    context.confirm(&format!("Remove site {site}?"), is_forced).await?;
    session.record_for_site().await?;
    if let Some((far, theirs)) =
        far.as_ref().and_then(|far| Some((far, SiteRecord::of(&far.view).filter(|it| it.id == record.id)?)))
    {
        if theirs.writes() {
            return Err(
                CtlError::new(format!("site {site} takes itself for the writer")).next("pgherdctl runbook link-down")
            );
        }
        change(session, Some(far), &far.view, |document| theirs.removed_from(document)).await?;
    }
    // The leader drops the slot at once only if no standby uses it.
    let is_unused =
        async || state_of(context, leader).await.is_ok_and(|it| it.is_none_or(|it| it.report.retained_bytes.is_some()));
    Waiter::default().until_true(NOTICE_LIMIT, is_unused).await;
    change(session, None, &view, |document| record.removed_from(document)).await?;
    await_removal(session, &view, leader, &record.other).await?;
    session.result(&format!(
        "Site {site} is removed. Its hosts still have the cluster's passwords and keys; to replace them: pgherdctl \
         rotate authority {cluster}"
    ))?;
    Ok(Exit::Done)
}
