//! When most servers are lost for good, an operator lets one host begin a new generation: an etcd cluster of its server
//! alone.
//!
//! Lost hosts that return with their data would have a majority of their own, and their members would elect a second
//! primary. So each service asks the servers of all hosts for their generation, before it starts etcd and then every
//! few seconds. If one is later, the service gives its own server up and lets its member use the others.

use std::fs;
use std::time::Duration;

use tokio::time::Instant;

use super::{EtcdError, Service, at};
use crate::client::View;
use crate::process::{StartAs, has_data, move_data_aside};
use crate::settings::recovery_file;
use pgherd_cluster::as_ms;
use pgherd_config::etcd_servers::ServerList;
use pgherd_io::clock::{Clock as _, SystemClock};

/// How often the other hosts are asked for their generation.
const GENERATION_PAUSE: Duration = Duration::from_secs(5);

/// An older request was left by a command that was killed while this service did not run.
const REQUEST_AGE: Duration = Duration::from_secs(30);

impl Service {
    /// The state of a later generation than this host's, if it is time to ask and a host has a server of one.
    pub(super) async fn find_successor(&mut self) -> Result<Option<View>, EtcdError> {
        if self.asked_generation.is_some_and(|at| at.elapsed() < GENERATION_PAUSE) {
            return Ok(None);
        }
        let (list, own) = (self.server_list(), self.settings.client_url());
        let others: Vec<String> = list.hosts.into_values().filter(|url| *url != own).collect();
        let found = self.servers.latest_view(&others).await.ok().filter(|view| view.generation > list.generation);
        self.asked_generation = Some(Instant::now());
        if let Some(view) = &found {
            self.enter_generation(view).await?;
        }
        Ok(found)
    }

    /// Gives up a server of an earlier generation. This comes before the new one is written to the list of servers.
    pub(super) async fn enter_generation(&mut self, view: &View) -> Result<(), EtcdError> {
        let has_started = view.member_at(&self.settings.peer_url()).is_some_and(|member| !member.name.is_empty());
        if view.generation > self.server_list().generation && !has_started && has_data(&self.settings) {
            tracing::warn!("etcd was recovered on another host: the server of this host is given up");
            self.stop().await;
            move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
        }
        Ok(())
    }

    /// Begins a new generation if `pgherdctl dcs recover` has requested it. Only called without a majority.
    pub(super) async fn recover_on_request(&mut self) -> Result<(), EtcdError> {
        if !self.take_request() {
            return Ok(());
        }
        let (list, own) = (self.server_list(), self.settings.client_url());
        self.stop().await;
        // etcd crashes if it is forced to lead with the data of a learner.
        let is_usable = has_data(&self.settings) && list.servers.contains(&own);
        if !is_usable {
            move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
        }
        // The time distinguishes the generations that operators begin on two hosts at once.
        let generation = as_ms(SystemClock.since_epoch()).max(list.generation.saturating_add(1));
        self.write_server_list(&ServerList { servers: vec![own], generation, learners: [].into(), ..list })?;
        tracing::warn!("an operator has given the other etcd servers up: this host begins generation {generation}");
        self.early_ends = 0;
        if is_usable { self.start(&StartAs::Survivor).await } else { Ok(()) }
    }

    /// Removes the request. Returns whether there was one that counts.
    pub(super) fn take_request(&self) -> bool {
        let path = recovery_file(&self.settings.servers_file);
        let Ok(written) = fs::metadata(&path).and_then(|file| file.modified()) else { return false };
        fs::remove_file(&path).is_ok() && written.elapsed().unwrap_or_default() < REQUEST_AGE
    }

    /// Writes this host's generation to its own server, which has just begun it, or has lost its data since.
    pub(super) async fn publish_generation(&mut self, view: &View) {
        let generation = self.server_list().generation;
        if view.generation < generation
            && let Err(problem) = self.servers.set_generation(&view.source, generation).await
        {
            self.report(format!("the generation could not be written to etcd: {problem}"));
        }
    }
}
