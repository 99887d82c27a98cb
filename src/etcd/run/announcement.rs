//! What the service tells the other hosts about its own one: that it exists, its address, and its obstacles.

use super::{EtcdError, Service, at};
use crate::etcd::client::{HostKey, View};
use crate::etcd::duty::{OwnState, is_listed, is_removed};
use crate::etcd::settings::EtcdSettings;
use crate::io::files;

impl Service {
    /// Adds this host to the list of hosts, once for each etcd cluster, and remembers that.
    pub(super) async fn register(&mut self, own: OwnState, view: &View) -> Result<(), EtcdError> {
        if own.registered == Some(view.cluster) || is_removed(&self.settings, own, view) {
            return Ok(());
        }
        if !is_listed(&self.settings, view) {
            let EtcdSettings { name, .. } = &self.settings;
            let (peer_url, client_url) = (self.settings.peer_url(), self.settings.client_url());
            // A lost host whose address this one has got.
            for lost in view.hosts.values().filter(|host| host.peer_url == peer_url) {
                if self.servers.forget(&view.source, &lost.name).await.is_err() {
                    return Ok(());
                }
            }
            let host = HostKey { name: name.clone(), peer_url, client_url };
            if let Err(problem) = self.servers.register(&view.source, &host).await {
                self.report(format!("this host could not be added to the cluster: {problem}"));
                return Ok(());
            }
        }
        let file = self.settings.registration_file();
        files::replace(&file, view.cluster.to_string().as_bytes(), 0o600).map_err(at(&file))
    }

    /// Lets the only voter keep its data when its host has got another address. Beside other voters, it is replaced.
    /// Returns whether the list of servers has the old address.
    pub(super) async fn follow_address(&mut self, view: &View) -> bool {
        let peer_url = self.settings.peer_url();
        let voters: Vec<_> = view.members.iter().filter(|member| !member.is_learner).collect();
        let [own] = voters[..] else { return false };
        let is_own = view.source == self.settings.client_url() && own.name == self.settings.name;
        if !is_own || own.peer_urls.contains(&peer_url) {
            return false;
        }
        match self.servers.move_to(&view.source, own.id, &peer_url).await {
            Ok(()) => tracing::info!("the etcd server of this host has moved to {}", self.settings.address),
            Err(problem) => self.report(format!("the etcd server cannot move to its new address: {problem}")),
        }
        true
    }

    /// Publishes the obstacle of this host when it comes or goes.
    pub(super) async fn publish_problem(&mut self, view: &View) {
        let problem = self.obstacle.as_ref().map(ToString::to_string).or_else(|| self.programs.obstacle.clone());
        if view.problems.get(&self.settings.name) != problem.as_ref()
            && let Err(why) = self.servers.set_problem(&view.source, &self.settings.name, problem.as_deref()).await
        {
            self.report(format!("the state of this host could not be written to etcd: {why}"));
        }
    }
}
