//! The hosts of a second site in `rotate authority`. The writer's leader reaches the members there itself, and asks the
//! other leader for what needs that site's DCS.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{RotationDriver, Way};
use pgherd_api::rotation::{SITE_ROTATION_PATH, SiteRotation};
use pgherd_operations::rotate::RotatingHost;

impl RotationDriver {
    /// Asks the leader of the other site. `None`: there is only one site.
    pub(super) async fn ask_site<T: DeserializeOwned>(&self, request: &SiteRotation) -> Result<Option<T>, String> {
        let Some(record) = self.shared.read(|state| state.settings.sites.clone()) else { return Ok(None) };
        let (other, scope) = (&record.other, self.files.local().scope.clone());
        if !record.writes() {
            return Err(format!("only the writer can set passwords; run it in site {}", other.name));
        }
        let failed = |why: String| {
            let name = &other.name;
            format!(
                "site {name} would keep the old secrets ({why:.300}); if it is lost: pgherdctl forget {scope} --site {name}"
            )
        };
        let api_url = other.members.get(&other.leader).map_or("", |addresses| &addresses.api_url);
        let client = self.client().await?.with_timeout(2 * super::ANSWER_LIMIT);
        let answer = client.post(api_url, SITE_ROTATION_PATH, Some(&json!(request))).await;
        let answer = answer.map_err(|error| failed(error.to_string()))?;
        serde_json::from_str(&answer.text)
            .ok()
            .filter(|_| answer.is_success())
            .map(Some)
            .ok_or_else(|| failed(answer.text))
    }

    /// The hosts of the other site. None of them counts as a leader, because none can set passwords.
    pub(super) async fn look_there(&self) -> Result<Vec<(RotatingHost, Way)>, String> {
        let mut hosts: Vec<(RotatingHost, Way)> = self.ask_site(&SiteRotation::Look).await?.unwrap_or_default();
        for (host, way) in &mut hosts {
            host.leads = false;
            if let Err(why) = &mut host.report {
                why.push_str(" (it is in the other site, and can only be forgotten there)");
            }
            if matches!(way, Way::Arbiter(_)) {
                *way = Way::OtherLeader;
            }
        }
        Ok(hosts)
    }

    /// Answers the leader of the site that writes.
    pub(crate) async fn serve_site(&self, request: SiteRotation) -> Result<Value, String> {
        if request == SiteRotation::End {
            self.end_here().await;
            return Ok(Value::Null);
        }
        let hosts = self.look_here().await?;
        match request {
            SiteRotation::Look | SiteRotation::End => Ok(json!(hosts)),
            SiteRotation::Names => Ok(hosts.into_iter().map(|(host, _)| host.name).collect()),
            SiteRotation::Revoke(keep) => Ok(json!(self.revoke_here(&hosts, &keep).await?)),
            SiteRotation::Arbiters(to, names) => {
                let lagging = hosts.iter().filter(|(host, _)| names.contains(&host.name));
                let lagging =
                    lagging.filter_map(|(host, way)| if let Way::Arbiter(at) = way { Some((host, at)) } else { None });
                self.advance_arbiters(to, &Vec::from_iter(lagging)).await.map(|()| Value::Null)
            }
        }
    }
}
