//! `POST /join` of the first host of a second site.

use serde_json::{Map, Value};

use super::refusal;
use crate::cycle::task::chain;
use crate::serving::rest_backend::AgentNode;
use pgherd_api::RestBackend as _;
use pgherd_api::invitation::{JoinRefusal, JoinRequest, WRONG_GROUP};
use pgherd_cluster::sites::{OtherSite, SiteAddresses, SiteRecord};
use pgherd_cluster::{ClusterView, MemberName, Operations};
use pgherd_config::address::join_host_port;
use pgherd_config::second_site;

/// The sites that an invitation names.
pub(super) struct InvitedSite {
    /// That of the invitation, so that a repeated request finds its own record.
    id: String,
    here: String,
    new: String,
}

impl InvitedSite {
    /// Fails unless the invitation with this end is for the site that the request wants to create, or both for none.
    pub(super) fn of(known: &Operations, until: u32, request: &JoinRequest) -> Result<Option<Self>, JoinRefusal> {
        let found = known.invitations().find(|(_, record)| record.until == until);
        let invited = found.and_then(|(operation, record)| {
            record.sites.clone().map(|[here, new]| Self { id: operation.id.clone(), here, new })
        });
        let why = match (&invited, &request.new_site) {
            (None, None) => return Ok(None),
            (Some(Self { new, .. }), Some(wanted)) if new == wanted => return Ok(invited),
            (Some(Self { new, .. }), _) => {
                format!("this invitation creates site {new}; run its line as it was printed")
            }
            (None, Some(_)) => "this invitation is for a member; get a line with `pgherdctl invite --site NAME`".into(),
        };
        Err(refusal(WRONG_GROUP, why))
    }
}

impl AgentNode {
    /// Returns the dynamic configuration of the new site. If it `registers`, this site expects that one from now on.
    pub(super) async fn pair(
        &self,
        site: &InvitedSite,
        request: &JoinRequest,
        registers: bool,
    ) -> Result<Map<String, Value>, JoinRefusal> {
        let view = self.load_all().await?;
        let stored = view.config.as_ref().and_then(|config| Some((config.document.as_ref()?, config.version)));
        let (document, version) = stored.ok_or_else(|| refusal(503, "the cluster has no dynamic configuration"))?;
        let is_repeated = SiteRecord::read(document).is_some_and(|it| it.id == site.id && it.agreed.term == 1);
        if let Some(why) = second_site::obstacle(&self.scope, &view, &site.here, &site.new).filter(|_| !is_repeated) {
            return Err(refusal(WRONG_GROUP, why));
        }
        let [port, api_port, ..] = request.ports[..] else { return Err(refusal(400, "the request names no ports")) };
        let address = |port| join_host_port(&request.address.to_string(), port);
        let addresses = SiteAddresses {
            api_url: format!("https://{}/patroni", address(api_port)),
            conn_url: format!("postgres://{}/postgres", address(port)),
        };
        let (leader, ttl) = (MemberName::from(&*request.name), self.shared.read(|state| state.settings.ttl.as_secs()));
        let members = [(leader.clone(), addresses)].into();
        let new = OtherSite { leader, members, ..OtherSite::of(&site.new, &ClusterView::default(), ttl) };
        let [own, theirs] = SiteRecord::pair(&site.id, OtherSite::of(&site.here, &view, ttl), new);
        if registers && !is_repeated {
            let written = self.write_config(&own.applied_to(document), Some(version)).await;
            if !written.map_err(|error| refusal(503, chain(&error)))? {
                return Err(refusal(WRONG_GROUP, "the cluster's settings have just changed; repeat the command"));
            }
        }
        Ok(second_site::first_settings(document, &theirs))
    }
}

/// The addresses of both sites stand in one list for clients, so a name must not occur in both.
pub(super) fn check_name(view: &ClusterView, request: &JoinRequest) -> Result<(), JoinRefusal> {
    let slot = MemberName::from(&*request.name).slot_name();
    let record = SiteRecord::of(view).filter(|_| request.new_site.is_none());
    match record.filter(|it| it.other.slot == slot || it.other.members.keys().any(|name| name.slot_name() == slot)) {
        Some(record) => Err(refusal(409, format!("site {} uses the name {}", record.other.name, request.name))),
        None => Ok(()),
    }
}
