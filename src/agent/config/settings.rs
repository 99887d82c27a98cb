//! The settings in force: the dynamic configuration from the DCS, combined with the local files.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tracing::{error, info, warn};

use pgherd_cluster::addresses::{AddressProblem, address_problems};
use pgherd_cluster::{ClusterView, Version};
use pgherd_config::{Dynamic, TimingLimits};
use pgherd_dcs::Timing;
use pgherd_ha::NodeConfig;

use crate::cycle::jobs::Jobs;
use crate::ports::{Ports, ReloadScope};

/// The settings in force, and the version that they are from.
pub(crate) struct Settings {
    /// The cluster-wide settings.
    pub(crate) dynamic: Dynamic,
    /// The member's name, addresses and local options.
    pub(crate) node: NodeConfig,
    /// The version of the `config` key that was last read.
    pub(crate) version: Option<Version>,
    /// The last reload waits for the disk.
    pub(crate) is_reading: bool,
    /// Version and `ttl` of the copy in the data directory.
    cached_copy: Option<(Version, Duration)>,
    /// The problems with the member's own addresses that were logged.
    address_problems: Vec<AddressProblem>,
}

impl Settings {
    /// Creates the settings. `document` is the best known dynamic configuration: the cached copy, or `bootstrap.dcs`.
    pub(crate) fn new(ports: &Ports, document: &Map<String, Value>) -> Self {
        let configured = ports.config_source.effective(document, &Dynamic::default());
        for warning in &configured.warnings {
            warn!("{warning}");
        }
        ports.dcs.set_timing(timing(&configured.settings));
        Self {
            dynamic: configured.settings,
            node: configured.node,
            version: None,
            is_reading: false,
            cached_copy: None,
            address_problems: Vec::new(),
        }
    }

    /// Applies changes from the DCS.
    pub(crate) fn apply_changes(&mut self, view: &ClusterView, ports: &Ports, jobs: &mut Jobs) {
        self.update_limits(view, ports, jobs);
        self.warn_about_addresses(view);
        let Some(config) = &view.config else { return };
        if self.version == Some(config.version) {
            return;
        }
        self.version = Some(config.version);
        let Some(document) = &config.document else {
            error!("the dynamic configuration in the DCS is not a JSON object; the last good one stays in force");
            return;
        };
        if *document != self.dynamic.document {
            self.apply(document, false, ports, jobs);
        }
    }

    /// Stores a copy for the next agent with this data directory. Its `ttl` is the largest that may still be in force:
    /// a member that could not read the DCS when `ttl` was lowered leads by the old one, and the next agent must wait
    /// as long.
    pub(crate) fn cache_dynamic(&mut self, largest_ttl: Duration, ports: &Ports) {
        let Some(version) = self.version else { return };
        let copy = (version, largest_ttl.max(self.dynamic.ttl));
        if self.cached_copy == Some(copy) {
            return;
        }
        let mut document = self.dynamic.document.clone();
        if largest_ttl > self.dynamic.ttl {
            document.insert("ttl".to_owned(), largest_ttl.as_secs().into());
        }
        self.cached_copy = ports.config_source.cache_dynamic(&document).then_some(copy);
    }

    /// Warns once if other members cannot find this one by its addresses.
    fn warn_about_addresses(&mut self, view: &ClusterView) {
        let mut problems = address_problems(&view.members);
        problems.retain(|problem| problem.member == *self.node.name);
        for problem in problems.iter().filter(|problem| !self.address_problems.contains(problem)) {
            let AddressProblem { text, setting, .. } = problem;
            warn!("{text}; set {setting} to an address at which the other members reach this one");
        }
        self.address_problems = problems;
    }

    /// A cluster that returns from its backups continues with the settings in them, unless the DCS still has some.
    pub(crate) fn take_restored(&mut self, ports: &Ports, jobs: &mut Jobs) {
        if let Some(document) = ports.config_source.restored_dynamic().filter(|_| self.version.is_none()) {
            info!("the dynamic configuration is that of the backup, instead of bootstrap.dcs");
            self.apply(&document, false, ports, jobs);
        }
    }

    /// The copy was replaced with the other data.
    pub(crate) fn forget_copy(&mut self) {
        self.cached_copy = None;
    }

    /// Chooses the lower limits of the timing settings: those of Patroni apply while it runs a member.
    fn update_limits(&mut self, view: &ClusterView, ports: &Ports, jobs: &mut Jobs) {
        let is_patroni = |member: &&pgherd_cluster::Member| member.name != self.node.name && !member.runs_pgherd();
        let patroni_members: Vec<&str> =
            view.members.iter().filter(is_patroni).map(|member| member.name.as_str()).collect();
        let limits = if patroni_members.is_empty() { TimingLimits::Pgherd } else { TimingLimits::Patroni };
        if self.dynamic.limits == limits {
            return;
        }
        self.dynamic.limits = limits;
        if !self.dynamic.is_timing_limited() {
            return;
        }
        match limits {
            TimingLimits::Pgherd => info!("every member is run by pgherd: the configured timing is in force"),
            TimingLimits::Patroni => warn!(
                "Patroni's minimum values for ttl, loop_wait and retry_timeout (20, 1 and 3 seconds) are in force \
                 while it runs a member: {}",
                patroni_members.join(", ")
            ),
        }
        self.apply(&self.dynamic.document.clone(), false, ports, jobs);
    }

    /// Reads the local files again.
    pub(crate) fn reload(&mut self, scope: ReloadScope, ports: &Ports, jobs: &mut Jobs) {
        self.is_reading = true;
        match ports.config_source.reload(scope) {
            Some(outcome) => {
                if outcome == Ok(false) && scope == ReloadScope::All {
                    info!("No local configuration items changed.");
                }
                self.reloaded(outcome, ports, jobs);
            }
            None => warn!(
                "the local configuration, or a file that it names, cannot be read yet: its disk does not answer; the \
                 old settings stay in force until then"
            ),
        }
    }

    /// Applies the reloads for which the loop has not waited. `false`: there are none.
    pub(crate) fn finish_reload(&mut self, ports: &Ports, jobs: &mut Jobs) -> bool {
        let mut has_reloaded = false;
        while let Some(outcome) = ports.config_source.finished_reload() {
            self.reloaded(outcome, ports, jobs);
            has_reloaded = true;
        }
        has_reloaded
    }

    fn reloaded(&mut self, outcome: Result<bool, String>, ports: &Ports, jobs: &mut Jobs) {
        self.is_reading = false;
        match outcome {
            Ok(_) => self.apply(&self.dynamic.document.clone(), true, ports, jobs),
            Err(error) => error!(%error, "the local configuration was not reloaded, the old one stays in force"),
        }
    }

    /// Combines both configurations and passes the result on. The server applies its part beside the loop.
    fn apply(&mut self, document: &Map<String, Value>, force: bool, ports: &Ports, jobs: &mut Jobs) {
        let configured = ports.config_source.effective(document, &self.dynamic);
        for warning in &configured.warnings {
            warn!("{warning}");
        }
        (self.dynamic, self.node) = (configured.settings, configured.node);
        ports.dcs.set_timing(timing(&self.dynamic));
        if let Some(config) = configured.postgres {
            jobs.reconfigure(Arc::clone(&config), force);
        }
    }
}

fn timing(settings: &Dynamic) -> Timing {
    Timing { ttl: settings.ttl, loop_wait: settings.loop_wait, retry_timeout: settings.retry_timeout }
}
