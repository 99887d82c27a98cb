//! What the service tells the other hosts about its own one: that it exists, its address, and its obstacles.

use std::time::Duration;

use super::{EtcdError, READY_LIMIT, Service, at};
use crate::client::{HostKey, View};
use crate::duty::{OwnState, is_listed, is_removed};
use crate::process::StartAs;
use crate::settings::EtcdSettings;
use pgherd_io::files;

/// Twice the time for which etcd tries to connect to a peer.
const DIAL_LIMIT: Duration = Duration::from_secs(4);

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

    /// Lets a voter keep its data and its vote when its host has got another address: the majority may need it. One
    /// that does not find the others from there is replaced. Returns whether to look again before anything else.
    pub(super) async fn follow_address(&mut self, view: &View) -> Result<bool, EtcdError> {
        let peer_url = self.settings.peer_url();
        let own = view.members.iter().find(|member| !member.is_learner && member.name == self.settings.name);
        let Some(own) = own.filter(|_| self.process.is_some() && view.member_at(&peer_url).is_none()) else {
            return Ok(false);
        };
        // Only the answer of this host's server proves that it is that voter, and not one that a namesake has replaced.
        if view.source != self.settings.client_url() {
            return Ok(self.started.elapsed() < READY_LIMIT);
        }
        if let Err(problem) = self.servers.move_to(&view.source, own.id, &peer_url).await {
            self.report(format!("the etcd server cannot move to its new address: {problem}"));
            return Ok(true);
        }
        tracing::info!("the etcd server of this host has moved to {}", self.settings.address);
        if view.members.len() > 1 {
            // The last attempt of another server at the old address marks this one as inactive, until it connects anew.
            // Until then, etcd would refuse every new server.
            self.register(self.own_state()?, view).await?;
            tokio::time::sleep(DIAL_LIMIT).await;
            self.stop().await;
            self.start(&StartAs::Member).await?;
        }
        Ok(true)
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
