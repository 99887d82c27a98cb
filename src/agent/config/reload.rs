//! Applies a reload to everything that depends on the local files: log, client for other members, DCS connection,
//! systemd.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Map, Value};
use tracing::{error, info};

use pgherd_config::Dynamic;
use pgherd_dcs::{ChangedSetting, Leadership};

use super::configuration::ConfigFiles;
use crate::cycle::member_urls::MemberUrls;
use crate::cycle::peers::{RestPeers, peer_client};
use crate::cycle::task::field;
use crate::fencing::failsafe_term::FailsafeTerm;
use crate::file_thread::{FileJob, FileThread};
use crate::logs::logging::Log;
use crate::ports::{ConfigSource, EffectiveConfig, ReloadScope};
use pgherd_service::notify::Notify;

/// The local files, and everything outside of the loop that depends on them.
pub(crate) struct LocalSettings {
    pub(crate) files: Arc<ConfigFiles>,
    pub(crate) log: Log,
    pub(crate) notify: Arc<Notify>,
    pub(crate) peers: Arc<RestPeers>,
    pub(crate) dcs: Arc<dyn Leadership>,
}

impl LocalSettings {
    fn reload(&self, scope: ReloadScope) -> Result<bool, String> {
        self.notify.reloading();
        let result = self.files.reload(scope);
        if result.is_ok() {
            // Even if the settings are unchanged, certificate files may have changed.
            self.apply_local_settings(scope);
        }
        self.notify.ready();
        result
    }

    fn apply_local_settings(&self, scope: ReloadScope) {
        let local = self.files.local();
        // Secrets and certificates do not change the log.
        if scope == ReloadScope::All
            && let Err(error) = self.log.apply(&local.log)
        {
            error!(error = field(&error), "the log stays as it was");
        }
        match peer_client(&local) {
            Ok(client) => {
                let passwords = ["ctl.authentication.password", "restapi.authentication.password"];
                self.peers.replace(client, passwords.iter().any(|setting| self.files.keeps_old_password(setting)));
            }
            Err(error) => error!(error = field(&error), "requests to other members use the old settings"),
        }
        match self.dcs.reconfigure(&local.dcs) {
            Ok(changed) => changed.iter().for_each(|changed| self.log_change(changed)),
            Err(error) => error!(error = field(&error), "the connection to the DCS stays as it was"),
        }
    }

    fn log_change(&self, changed: &ChangedSetting) {
        let key = changed.key;
        let what = match &changed.file {
            Some(file) => format!("{key}: {file} was replaced"),
            None => self.files.origins().locate(key, &format!("{key} was changed")),
        };
        info!("{what}; it is used from now on");
    }
}

/// The local files as the loop's [`ConfigSource`]. The loop never waits long for a disk.
pub(crate) struct ReloadableConfig {
    settings: Arc<LocalSettings>,
    /// Starts a cycle of the loop.
    wake: Arc<tokio::sync::Notify>,
    thread: FileThread,
    late: Arc<Mutex<LateOutcomes>>,
}

/// The outcomes of work for which the loop has not waited.
#[derive(Default)]
struct LateOutcomes {
    reloads: VecDeque<Result<bool, String>>,
    /// The copy of the dynamic configuration that was stored.
    copy: Option<Map<String, Value>>,
}

impl ReloadableConfig {
    /// `wake` starts a cycle of the loop.
    pub(crate) fn new(settings: LocalSettings, wake: Arc<tokio::sync::Notify>) -> Self {
        Self { settings: Arc::new(settings), wake, thread: FileThread::default(), late: Arc::default() }
    }
}

impl ConfigSource for ReloadableConfig {
    fn effective(&self, dynamic: &Map<String, Value>, before: &Dynamic) -> EffectiveConfig {
        let configured = self.settings.files.combine(dynamic, before);
        let files = Arc::clone(&self.settings.files);
        self.thread.run(FileJob::Status, move || files.update_file_status(), |()| {});
        configured
    }

    fn reload(&self, scope: ReloadScope) -> Option<Result<bool, String>> {
        let (settings, wake, late) = (Arc::clone(&self.settings), Arc::clone(&self.wake), Arc::clone(&self.late));
        let finish = move |outcome| {
            late.lock().reloads.push_back(outcome);
            wake.notify_one();
        };
        self.thread.run(FileJob::Reload(scope), move || settings.reload(scope), finish)
    }

    fn finished_reload(&self) -> Option<Result<bool, String>> {
        self.late.lock().reloads.pop_front()
    }

    fn cache_dynamic(&self, dynamic: &Map<String, Value>) -> bool {
        if self.late.lock().copy.take().is_some_and(|copy| copy == *dynamic) {
            return true;
        }
        let (files, late, document) = (Arc::clone(&self.settings.files), Arc::clone(&self.late), dynamic.clone());
        let store = move || files.cache_dynamic(&document).then_some(document);
        self.thread.run(FileJob::Copy, store, move |copy| late.lock().copy = copy).flatten().is_some()
    }

    /// Waits for the disk, which has just taken the data. This member does not lead yet.
    fn restored_dynamic(&self) -> Option<Map<String, Value>> {
        self.settings.files.restored_dynamic()
    }

    fn store_failsafe_term(&self, term: Option<&FailsafeTerm>) -> bool {
        let (files, term) = (Arc::clone(&self.settings.files), term.cloned());
        self.thread.run(FileJob::FailsafeTerm, move || files.store_failsafe_term(term.as_ref()), |()| {}).is_some()
    }

    fn store_member_urls(&self, addresses: &MemberUrls) -> bool {
        let (files, addresses) = (Arc::clone(&self.settings.files), addresses.clone());
        let store = move || files.store_member_urls(&addresses);
        self.thread.run(FileJob::MemberUrls, store, drop).unwrap_or(false)
    }

    /// Waits for the disk: PostgreSQL has stopped, and the agent ends next.
    fn note_departure(&self) {
        self.settings.files.note_departure();
    }
}
