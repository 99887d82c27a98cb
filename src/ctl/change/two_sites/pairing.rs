//! Makes a standby cluster the second site of the cluster that it follows, and separates two sites.
//!
//! This file has the checks, the questions and the requests; `operations/pairing.rs` has the procedures.

use futures::future::try_join_all;
use serde_json::{Map, Value};

use super::unknown_site;
use crate::change::cluster_session::ClusterSession;
use crate::change::own_run::{OwnRun, PhaseError};
use crate::gather::other_site::{FarCluster, state_of};
use crate::gather::server_health;
use crate::{CtlError, Exit};
use pgherd_answers::view::ClusterTiming;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::sites::contact::SiteState;
use pgherd_cluster::sites::{OtherSite, SiteRecord};
use pgherd_cluster::{ClusterView, Member, MemberName, Version};
use pgherd_config::{Dynamic, second_site};
use pgherd_dcs::Dcs as _;
use pgherd_io::random;
use pgherd_io::tls::host_files::HostFiles;
use pgherd_operations::pairing::adoption::{NewSite, SiteAdoption};
use pgherd_operations::pairing::removal::SiteRemoval;
use pgherd_operations::pairing::{PairingPorts, SiteRole};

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

/// This cluster, and the standby site unless that is lost.
struct SiteRequests<'a> {
    session: &'a ClusterSession<'a>,
    standby: Option<&'a FarCluster>,
}

impl SiteRequests<'_> {
    fn standby(&self) -> Result<&FarCluster, CtlError> {
        self.standby.ok_or_else(|| CtlError::new("the other site does not answer"))
    }
}

impl PairingPorts for SiteRequests<'_> {
    type Error = PhaseError;

    async fn read(&mut self, site: SiteRole) -> Result<ClusterView, PhaseError> {
        Ok(match site {
            SiteRole::Writer => self.session.load().await?,
            SiteRole::Standby => {
                let failed = "could not read the other site".to_owned();
                ClusterView::clone(&*self.session.context().call_dcs(failed, self.standby()?.dcs.load()).await?)
            }
        })
    }

    async fn write(
        &mut self,
        site: SiteRole,
        view: &ClusterView,
        document: Map<String, Value>,
    ) -> Result<(), PhaseError> {
        let (session, (_, version)) = (self.session, config_of(view)?);
        let is_written = match site {
            SiteRole::Writer => session.write_config("change of the sites", &document, version).await?,
            SiteRole::Standby => {
                let failed = "could not write the configuration of the other site".to_owned();
                session.context().write_dcs(failed, self.standby()?.dcs.write_config(&document, Some(version))).await?
            }
        };
        let error = || CtlError::new("the settings have just changed").next("repeat the command");
        Ok(is_written.then_some(()).ok_or_else(error)?)
    }

    async fn state(&mut self, member: &Member) -> Result<Option<SiteState>, PhaseError> {
        Ok(state_of(self.session.context(), member).await?)
    }

    async fn has_slot(&mut self, writer: &ClusterView, slot: &str) -> Option<bool> {
        let report = server_health::ask_leader(self.session.context(), writer).await.ok()??;
        Some(report.health.slots.iter().any(|it| it.name == slot))
    }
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

/// The records with which the cluster `far` becomes the site `new`. It keeps its slot.
fn new_records(view: &ClusterView, far: &ClusterView, [here, new]: [&str; 2]) -> Result<[SiteRecord; 2], String> {
    let settings = Dynamic::from_document(config_of(far).map_err(|error| error.to_string())?.0).0;
    misfit(view, far, &settings).map_or(Ok(()), Err)?;
    let mut standby = OtherSite::of(new, far, settings.ttl.as_secs());
    let slot = settings.standby_cluster.as_ref().and_then(|section| section.primary_slot_name.as_deref());
    standby.slot = slot.map_or(standby.slot, |name| MemberName::from(name).slot_name());
    let writer = OtherSite::of(here, view, ClusterTiming::of(view).ttl.as_secs());
    Ok(SiteRecord::pair(&random::short_id(), writer, standby))
}

/// Makes the standby cluster with a member at `api_url` the site `new`. It keeps its data. `here`: as for [`check`].
pub(crate) async fn adopt(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    here: Option<&str>,
    new: &str,
    api_url: String,
) -> Result<Exit, CtlError> {
    // An interrupted command may have written both records.
    let known = SiteRecord::of(view).filter(|record| record.writes() && record.other.name == new);
    let here = match &known {
        Some(record) => record.here.clone(),
        None => check(session, view, here, new).await?,
    };
    let far = FarCluster::at(session.context(), new, vec![api_url.clone()]).await?;
    let records = match (known, SiteRecord::of(&far.view)) {
        (Some(own), Some(theirs)) if own.id == theirs.id => Ok([own, theirs]),
        (Some(_), _) => {
            Err(format!("site {here} has another site of this name; see: pgherdctl list {}", session.cluster))
        }
        (None, _) => new_records(view, &far.view, [&here, new]),
    };
    let refused = |why| CtlError::new(format!("the cluster at {api_url} has not become site {new}")).because(why);
    let [own, theirs] = records.map_err(refused)?;
    check_agents(session, &far.view).await?;
    let procedure = SiteAdoption {
        ports: &mut SiteRequests { session, standby: Some(&far) },
        cluster: session.cluster,
        writer: NewSite { before: view.clone(), record: own },
        standby: NewSite { before: ClusterView::clone(&far.view), record: theirs },
    };
    let terms = session.terms(view, Vec::new()).await?;
    let end =
        OwnRun::open(session, &Order::AdoptSite { site: new.to_owned() }, &terms).await?.carry_out(procedure).await?;
    session.result(&format!("Site {here} writes, and site {new} follows it.")).map(|()| end)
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
    let standby =
        far.as_ref().and_then(|far| Some((&*far.view, SiteRecord::of(&far.view).filter(|it| it.id == record.id)?)));
    if standby.as_ref().is_some_and(|(_, theirs)| theirs.writes()) {
        return Err(
            CtlError::new(format!("site {site} takes itself for the writer")).next("pgherdctl runbook link-down")
        );
    }
    session.record_for_site().await?;
    let (order, terms) =
        (Order::RemoveSite { site: site.to_owned(), is_lost }, session.terms(&view, Vec::new()).await?);
    let ports = &mut SiteRequests { session, standby: far.as_ref() };
    let procedure = SiteRemoval { ports, cluster, writer: &view, record: &record, standby };
    OwnRun::open(session, &order, &terms).await?.carry_out(procedure).await?;
    session.result(&format!(
        "Site {site} is removed. Its hosts still have the cluster's passwords and keys; to replace them: pgherdctl \
         rotate authority {cluster}"
    ))?;
    Ok(Exit::Done)
}
