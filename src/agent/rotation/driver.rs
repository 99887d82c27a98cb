//! Reaches the hosts for the agent that carries `rotate authority` out: members by their REST API, over verified TLS,
//! and the services for etcd by its keys, which get no secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use postgres_protocol::password::scram_sha_256;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::member::{MemberRotation, blocking};
use crate::config::configuration::ConfigFiles;
use crate::serving::gateway::Gateway;
use crate::shared_state::SharedState;
use pgherd_api::Client;
use pgherd_api::host_report::{PATH, report_of};
use pgherd_api::rotation::{NewPassword, NewSecrets, RotationMember as _, RotationRequest, SiteRotation};
use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::rotation::{
    ArbiterOrder, HostReport, ServiceReport, Stage, StagedAuthority, sharing_groups, sharing_leaders,
};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::{CtlConfig, Secret};
use pgherd_dcs::{update_logins, update_operations};
use pgherd_etcd::{OwnEtcd, ServiceReports};
use pgherd_io::failure::chain;
use pgherd_io::random;
use pgherd_io::tls::authority::{self, Subject};
use pgherd_operations::record::RunRecord;
use pgherd_operations::rotate::{RotatingHost, RotationHost};

mod other_site;

/// Time limit for the answer of a member, which asks its PostgreSQL for it.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// How long the services for etcd may take to notice an order. They look once a second.
const SERVICE_LIMIT: Duration = Duration::from_secs(4);
const SERVICE_INTERVAL: Duration = Duration::from_millis(200);

/// How a host is reached.
#[derive(Clone, Serialize, Deserialize)]
enum Way {
    /// By the REST API at this URL.
    Member(String),
    /// By etcd; the host has this address.
    Arbiter(String),
    /// An arbiter of the other site.
    OtherLeader,
    Absent,
}

/// The hosts of this agent's cluster.
pub(crate) struct RotationDriver {
    files: Arc<ConfigFiles>,
    gateway: Arc<Gateway>,
    own: Arc<MemberRotation>,
    shared: Arc<SharedState>,
    /// The result of the last look.
    seen: Mutex<Vec<(RotatingHost, Way)>>,
}

fn host(name: &str, report: Result<HostReport, String>) -> RotatingHost {
    RotatingHost {
        name: name.to_owned(),
        report,
        server_trusts: None,
        leads: false,
        group: None,
        other_clusters: Vec::new(),
    }
}

/// Adds what the services for etcd report to the members.
fn add_services(hosts: &mut Vec<(RotatingHost, Way)>, scope: &str, services: ServiceReports) {
    let slot = |name: &str| MemberName::from(name).slot_name();
    for (name, (address, report)) in services {
        let member = report.as_ref().and_then(|report| report.members.get(scope)).unwrap_or(&name);
        let place = hosts.iter().position(|(host, _)| slot(&host.name) == slot(member));
        // An absent member may be known only by its replication slot.
        if let Some(place) = place.filter(|place| matches!(hosts[*place].1, Way::Absent)) {
            hosts[place].0.name.clone_from(member);
        }
        let Some(ServiceReport { files, server_trusts, members }) = report.clone() else {
            let why = String::from(
                "its service for etcd does not answer, or runs an earlier version of pgherd \
                 (after an update, run `systemctl restart pgherd-etcd` there, on one host at a time)",
            );
            match place {
                Some(place) => hosts[place].0.report = hosts[place].0.report.clone().and(Err(why)),
                None => hosts.push((host(&name, Err(why)), Way::Absent)),
            }
            continue;
        };
        let other_clusters: Vec<String> = members.keys().filter(|other| *other != scope).cloned().collect();
        let place = place.unwrap_or_else(|| {
            hosts.push(match members.contains_key(scope) && other_clusters.is_empty() {
                true => (host(member, Err(NO_AGENT.to_owned())), Way::Absent),
                false => (host(&name, Ok(files)), Way::Arbiter(address)),
            });
            hosts.len() - 1
        });
        (hosts[place].0.server_trusts, hosts[place].0.other_clusters) = (server_trusts, other_clusters);
    }
}

const NO_AGENT: &str = "its agent does not run";

impl RotationDriver {
    pub(crate) fn new(
        files: &Arc<ConfigFiles>,
        gateway: &Arc<Gateway>,
        own: &Arc<MemberRotation>,
        shared: &Arc<SharedState>,
    ) -> Self {
        Self {
            files: Arc::clone(files),
            gateway: Arc::clone(gateway),
            own: Arc::clone(own),
            shared: Arc::clone(shared),
            seen: Mutex::default(),
        }
    }

    /// Refuses an order that would reach only one group of several.
    pub(crate) fn check_reach(&self) -> Result<(), String> {
        match self.files.local().citus.as_ref().is_none_or(|citus| citus.is_coordinator()) {
            true => Ok(()),
            false => Err("all groups share their secrets; send the order to the coordinator's leader".to_owned()),
        }
    }

    /// A client with the present files. It verifies every member, also with `ctl.insecure`.
    async fn client(&self) -> Result<Client, String> {
        let config = CtlConfig { insecure: false, ..self.files.local().ctl.clone() };
        blocking(move || Client::new(&config, ANSWER_LIMIT).map_err(|error| chain(&error))).await
    }

    /// The members of one group, also absent ones.
    async fn ask(client: &Client, group: Option<u32>, view: &ClusterView) -> Vec<(RotatingHost, Way)> {
        let reports = join_all(view.members.iter().map(|member| report_of(client, member))).await;
        let present = view.members.iter().zip(reports).map(|(member, report)| {
            let (leads, api_url) = (view.has_lock(&member.name), member.api_url().unwrap_or_default());
            (RotatingHost { leads, group, ..host(&member.name, report) }, Way::Member(api_url.into()))
        });
        let absent = |name: String| (RotatingHost { group, ..host(&name, Err(NO_AGENT.to_owned())) }, Way::Absent);
        present.chain(view.expected_names().into_iter().map(absent)).collect()
    }

    /// Lets the services report, and gives them the time for that.
    async fn services(etcd: &OwnEtcd) -> Result<ServiceReports, String> {
        let (is_ordered, reports) = etcd.rotation_reports().await?;
        if is_ordered {
            return Ok(reports);
        }
        etcd.order_rotation(&ArbiterOrder::default()).await?;
        Self::await_services(etcd, |_, report| report.is_some()).await
    }

    async fn await_services(
        etcd: &OwnEtcd,
        is_reached: impl Fn(&str, Option<&ServiceReport>) -> bool,
    ) -> Result<ServiceReports, String> {
        let began = Instant::now();
        loop {
            sleep(SERVICE_INTERVAL).await;
            let (_, reports) = etcd.rotation_reports().await?;
            let are_there = reports.iter().all(|(name, (_, report))| is_reached(name, report.as_ref()));
            if are_there || began.elapsed() > SERVICE_LIMIT {
                return Ok(reports);
            }
        }
    }

    /// The hosts that share this DCS.
    async fn look_here(&self) -> Result<Vec<(RotatingHost, Way)>, String> {
        let view = async { self.gateway.dcs().await?.load().await }.await.map_err(|error| chain(&error))?;
        let client = self.client().await?;
        let asked = Vec::from_iter(sharing_groups(&view).map(|(group, keys)| Self::ask(&client, group, keys)));
        let mut hosts = join_all(asked).await.concat();
        if let Some(etcd) = self.gateway.own_etcd().await? {
            add_services(&mut hosts, &self.files.local().scope, Self::services(&etcd).await?);
        }
        sharing_leaders(&view)?;
        Ok(hosts)
    }

    async fn revoke_here(&self, seen: &[(RotatingHost, Way)], keep: &[String]) -> Result<Vec<String>, String> {
        let (client, mut revoked) = (self.client().await?, Vec::new());
        let groups = BTreeSet::from_iter(seen.iter().filter(|(host, _)| host.leads).map(|(host, _)| host.group));
        for group in groups {
            let revoke = async {
                let dcs = match group {
                    Some(group) => self.gateway.dcs_of_group(group).await?,
                    None => self.gateway.dcs().await?,
                };
                update_operations(&*dcs, |operations| operations.revoke_invitations(0)).await?;
                update_logins(&*dcs, |logins| logins.revoke(|name| !keep.iter().any(|kept| kept == name))).await
            };
            revoked.extend(revoke.await.map_err(|error| chain(&error))?);
        }
        // Each member reads the logins anew for this request.
        for (host, way) in seen.iter().filter(|_| !revoked.is_empty()) {
            let Way::Member(api_url) = way else { continue };
            if !client.get_guarded(api_url, "/logins").await.is_ok_and(|answer| answer.is_success()) {
                tracing::warn!("{} accepts the revoked logins for reading until it reaches the DCS", host.name);
            }
        }
        Ok(revoked.into_iter().map(|login| login.name).collect())
    }

    async fn end_here(&self) {
        if let Ok(Some(etcd)) = self.gateway.own_etcd().await
            && let Err(why) = etcd.end_rotation().await
        {
            tracing::debug!("the order for the services of etcd stays until it expires: {why}");
        }
    }

    /// Returns whether the member has answered.
    async fn send(client: &Client, name: &str, api_url: &str, request: &RotationRequest) -> Result<bool, String> {
        match client.post(api_url, PATH, Some(&json!(request))).await {
            Ok(answer) if answer.is_success() => Ok(true),
            // Its server may be restarting, or it may have lost the leadership. The next look shows that.
            Ok(answer) if matches!(request, RotationRequest::SetPasswords(_)) || answer.status >= 500 => {
                tracing::warn!("{name} has not taken its step: {:.300}", answer.text);
                Ok(false)
            }
            Ok(answer) => Err(format!("{name}: {:.300}", answer.text)),
            Err(_) => Ok(false),
        }
    }

    /// `lagging`: their names, with address and report.
    async fn advance_arbiters(&self, to: Stage, lagging: &[(&RotatingHost, &String)]) -> Result<(), String> {
        let Some(etcd) = self.gateway.own_etcd().await?.filter(|_| !lagging.is_empty()) else { return Ok(()) };
        let new = self.own.read().await?.1.ok_or("this member has not got the new secrets")?.authority();
        let mut certificates = BTreeMap::new();
        for (host, address) in lagging.iter().filter(|_| to == Stage::Certified) {
            let Some(key) = host.report.as_ref().ok().and_then(|report| report.public_key.as_ref()) else { continue };
            let address = address.parse().map_err(|_| format!("{} has no IP address", host.name))?;
            let signed = new.sign(&Subject::arbiter(&host.name, address), key);
            certificates
                .insert(host.name.clone(), signed.map_err(|error| format!("{}: {}", host.name, chain(&error)))?);
        }
        let (id, arbiters) = (new.id(), lagging.iter().map(|(host, _)| host.name.clone()).collect());
        let order = ArbiterOrder { authority: new.certificate, arbiters, certificates, trust: to >= Stage::Trusting };
        let is_reached = |name: &str, report: Option<&ServiceReport>| {
            !order.arbiters.iter().any(|it| it == name) || report.is_some_and(|it| it.files.stage(&id) >= to)
        };
        // etcd may be restarting; the phase is then repeated.
        match etcd.order_rotation(&order).await {
            Ok(()) => drop(Self::await_services(&etcd, is_reached).await),
            Err(_) => sleep(SERVICE_LIMIT).await,
        }
        Ok(())
    }
}

#[async_trait]
impl RotationHost for RotationDriver {
    async fn look(&self) -> Result<Vec<RotatingHost>, String> {
        let (here, there) = tokio::try_join!(self.look_here(), self.look_there())?;
        let mut hosts = [here, there].concat();
        hosts.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        self.seen.lock().clone_from(&hosts);
        Ok(hosts.into_iter().map(|(host, _)| host).collect())
    }

    fn other_writer(&self) -> Option<String> {
        let record = self.shared.read(|state| state.settings.sites.clone())?;
        (!record.writes()).then_some(record.other.name)
    }

    async fn begin(&self, hosts: &[String]) -> Result<StagedAuthority, String> {
        let ((own, _), scope, hosts) = (self.own.read().await?, self.files.local().scope.clone(), hosts.to_vec());
        let new = blocking(move || {
            let next = own.tls.authority()?.successor(&scope).map_err(|error| chain(&error))?;
            let mut passwords = BTreeMap::new();
            for (section, (user, _)) in &own.users {
                let password = random::password().map_err(|error| format!("/dev/urandom: {error}"))?;
                let verifier = Secret::new(scram_sha_256(password.as_bytes()));
                passwords.insert(
                    section.clone(),
                    NewPassword { user: user.clone(), password: Secret::new(password), verifier },
                );
            }
            let (certificate, key, cross) = (next.certificate, Secret::new(next.key), next.cross);
            Ok(NewSecrets { scope, hosts, certificate, key, cross, passwords })
        })
        .await?;
        let made = StagedAuthority { id: authority::only_id(&new.certificate), hosts: new.hosts.clone() };
        self.own.take(RotationRequest::Prepare(new.into())).await.map(|()| made)
    }

    async fn advance(&self, to: Stage, authority: &str, record: &RunRecord) -> Result<(), String> {
        let (seen, id) = (self.seen.lock().clone(), authority.to_owned());
        let client = self.client().await?.for_operation(Arc::new(record.state().run.id.into()));
        let (mut members, mut arbiters, mut addresses) = (Vec::new(), Vec::new(), Vec::new());
        let (mut leaders, mut far) = (Vec::new(), Vec::new());
        for (host, way) in &seen {
            let Ok(report) = &host.report else { continue };
            addresses.extend(report.addresses.iter().cloned());
            match way {
                Way::Member(api_url) => {
                    addresses.extend(parse_conn_url(api_url).map(|(host, ..)| host));
                    if to == Stage::Switched && host.leads {
                        leaders.push((&host.name, api_url));
                    } else if report.stage(authority) < to {
                        members.push((&host.name, api_url));
                    }
                }
                Way::Arbiter(address) if report.stage(authority) < to => arbiters.push((host, address)),
                Way::OtherLeader if report.stage(authority) < to => far.push(host.name.clone()),
                Way::OtherLeader | Way::Arbiter(_) | Way::Absent => {}
            }
        }
        if to == Stage::Switched {
            // All at once: groups with different passwords cannot log in to each other.
            let set = RotationRequest::SetPasswords(id.clone());
            let sent = join_all(leaders.iter().map(|(name, api_url)| Self::send(&client, name, api_url, &set))).await;
            if sent.iter().filter(|it| **it == Ok(true)).count() < seen.iter().filter(|(it, _)| it.leads).count() {
                sleep(SERVICE_LIMIT).await;
                return Ok(());
            }
        }
        let request = match to {
            Stage::Unprepared | Stage::Prepared => {
                let staged = self.own.read().await?.1.filter(|staged| staged.name().id == id);
                RotationRequest::Prepare(staged.ok_or("this member has not got the new secrets")?.new.into())
            }
            Stage::Certified => RotationRequest::Certify(id),
            Stage::Trusting => RotationRequest::Trust(id),
            Stage::Switched => RotationRequest::Switch(id),
            Stage::Finished => RotationRequest::Finish { authority: id, addresses },
        };
        self.advance_arbiters(to, &arbiters).await?;
        let sent = join_all(members.iter().map(|(name, api_url)| Self::send(&client, name, api_url, &request))).await;
        sent.into_iter().try_for_each(|answer| answer.map(drop))?;
        // The other leader signs with the secrets that it has just got. After a failure, the phase is repeated.
        if !far.is_empty()
            && let Err(why) = self.ask_site::<()>(&SiteRotation::Arbiters(to, far)).await
        {
            tracing::warn!("{why}");
        }
        Ok(())
    }

    async fn revoke(&self, keep: &[String]) -> Result<Vec<String>, String> {
        let there = self.ask_site(&SiteRotation::Revoke(keep.to_vec())).await?.unwrap_or_default();
        let seen = self.seen.lock().clone();
        Ok([self.revoke_here(&seen, keep).await?, there].concat())
    }

    async fn end(&self) {
        self.end_here().await;
        // This request only ends the reports of the hosts. If it fails, their order expires in the other site's etcd.
        let _ = self.ask_site::<()>(&SiteRotation::End).await;
    }
}
