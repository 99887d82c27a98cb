//! Chooses the program that the service starts: the installed one, or the copy of the one that has last worked.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use futures::future::join_all;

use super::{EtcdError, Service, at};
use crate::client::View;
use crate::process::{PROGRAM, has_data};
use crate::version::{EtcdVersion, ProgramVersion, installed_program};
use pgherd_io::files;

/// What is known of both programs.
#[derive(Default)]
pub(super) struct ProgramChoice {
    installed: ProgramVersion,
    kept: ProgramVersion,
    /// The version that this service has started, until the server has answered.
    pub(super) starting: Option<EtcdVersion>,
    /// That version has not worked with the data yet.
    is_new: bool,
    /// A new version that has ended before it answered.
    failed: Option<EtcdVersion>,
    /// The last obstacle in the log.
    pub(super) obstacle: Option<String>,
}

impl ProgramChoice {
    /// Notes that etcd has ended. Returns whether that says nothing about the data, because its version was new. The
    /// two versions take turns until one answers: the new one may have converted the data already.
    pub(super) fn may_be_at_fault(&mut self) -> bool {
        if let Some(version) = self.starting {
            self.failed = self.is_new.then_some(version);
        }
        self.starting.is_some() && self.is_new
    }

    /// The version of the installed program; `None`: it does not tell.
    pub(super) async fn installed(&mut self) -> Option<EtcdVersion> {
        self.installed.read_installed().await
    }

    /// Why the `installed` program must not follow the version `before`.
    pub(super) fn obstacle(&self, installed: EtcdVersion, before: EtcdVersion) -> Option<String> {
        let has_failed =
            || format!("etcd {installed} has ended at its start; see its log, and install another version");
        installed.obstacle(before).or_else(|| (self.failed == Some(installed)).then(has_failed))
    }
}

impl Service {
    /// The version that has last worked with this host's data.
    pub(super) fn last_version(&self) -> Option<EtcdVersion> {
        let text = files::read_small(&self.settings.version_file()).ok()?;
        EtcdVersion::parse(&text).filter(|_| has_data(&self.settings))
    }

    /// The same, if there is a copy of its program that runs.
    pub(super) async fn kept_version(&mut self) -> Option<EtcdVersion> {
        let last = self.last_version()?;
        self.programs.kept.read(&self.settings.kept_program()).await.filter(|kept| *kept == last)
    }

    /// Whether one of the programs tells its version.
    pub(super) async fn has_program(&mut self) -> bool {
        self.programs.installed().await.is_some() || self.kept_version().await.is_some()
    }

    /// Why the installed program could not start a new server beside the present ones.
    pub(super) async fn obstacle_to_join(&mut self, view: Option<&View>) -> Option<String> {
        let view = view.filter(|_| !has_data(&self.settings))?;
        let installed = self.programs.installed().await?;
        // Usually, one request settles it.
        installed.obstacle_to_join(self.servers.status(&view.source).await.ok()?.version?)?;
        let urls = view.members.iter().filter_map(|member| member.client_urls.first());
        let answers = join_all(urls.map(|url| self.servers.status(url))).await;
        installed.obstacle_to_join(answers.into_iter().filter_map(|answer| answer.ok()?.version).min()?)
    }

    /// The program that may start now. The caller starts it.
    pub(super) async fn choose_program(&mut self) -> Option<PathBuf> {
        let (installed, last, kept) = (self.programs.installed().await, self.last_version(), self.kept_version().await);
        if kept.is_none() {
            self.programs.failed = None;
        }
        let obstacle = match installed {
            Some(installed) => last.and_then(|last| self.programs.obstacle(installed, last)),
            None => kept.map(|_| "the installed etcd does not run; see what `etcd --version` prints".to_owned()),
        };
        let is_blocked = self.is_blocked(obstacle, "this host's server stays down").await;
        self.programs.starting = if is_blocked { kept } else { installed };
        self.programs.is_new = last.is_some() && self.programs.starting != last;
        if is_blocked { kept.map(|_| self.settings.kept_program()) } else { Some(PROGRAM.into()) }
    }

    /// Reports an obstacle once. Returns whether there is one. `without_copy`: its consequence if no program is kept.
    pub(super) async fn is_blocked(&mut self, obstacle: Option<String>, without_copy: &str) -> bool {
        let kept = if obstacle.is_some() { self.kept_version().await } else { None };
        let consequence =
            kept.map_or(without_copy.to_owned(), |kept| format!("this host's server goes on with {kept}"));
        let obstacle = obstacle.map(|why| format!("{why}. Until then, {consequence}"));
        if obstacle != self.programs.obstacle {
            obstacle.iter().for_each(|why| tracing::error!("{why}"));
            self.notify.send(&format!("STATUS={}", obstacle.as_deref().unwrap_or_default()));
            self.programs.obstacle = obstacle;
        }
        self.programs.obstacle.is_some()
    }

    /// Records that the started version works with the data, and keeps a copy of its program.
    pub(super) async fn keep_program(&mut self, version: EtcdVersion) -> Result<(), EtcdError> {
        let (file, kept) = (self.settings.version_file(), self.settings.kept_program());
        // A package may have replaced the program since the start.
        if self.programs.kept.read(&kept).await != Some(version)
            && self.programs.installed().await == Some(version)
            && let Some(Err(error)) = installed_program().map(|program| copy(&program, &kept))
        {
            tracing::warn!(
                "{} was not written, so etcd needs a fitting package at its next start: {error}",
                kept.display()
            );
        }
        self.programs.starting = None;
        files::replace(&file, version.to_string().as_bytes(), 0o600).map_err(at(&file))
    }
}

fn copy(program: &Path, to: &Path) -> io::Result<()> {
    files::replace(to, &fs::read(program)?, 0o700)
}
