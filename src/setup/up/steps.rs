//! Executes the steps of `ha::fleet`, with the parts of `init`, `join` and `reset`, and with `pgherdctl`. Each can be
//! repeated after a crash.

use std::collections::BTreeSet;
use std::process::Stdio;

use serde_json::Value;
use tokio::process::Command;
use tokio::time::Instant;

use super::reporter::OpenRecord;
use super::{INVITATION, Machine, probe};
use crate::agent::commands::cli::{HostArgs, InitArgs, JoinArgs};
use crate::cluster::fleet::{DataOrigin, FleetState, Generation};
use crate::cluster::operations::invitations::MAX_USES;
use crate::config::etcd_servers::ServerList;
use crate::config::merge;
use crate::config::new_member::add_backups;
use crate::ctl::Exit;
use crate::etcd::{self, OwnEtcd};
use crate::ha::fleet::FleetStep;
use crate::io::clock::{Clock as _, SystemClock};
use crate::io::distribution::Software;
use crate::io::failure::Failure;
use crate::io::interfaces::is_own;
use crate::setup::backups::Backups;
use crate::setup::files::Access;
use crate::setup::host::{self, Host, Programs};
use crate::setup::places::Places;
use crate::setup::reset::{self, Belongings};
use crate::setup::{existing, external_dcs, hand_over, init, join, new_address, say, written};

/// What a machine does during a step, as a sentence that begins with its name. `None`: it is not worth a line.
pub(super) fn activity(step: &FleetStep) -> Option<String> {
    Some(match step {
        FleetStep::Wait(reason) => reason.to_string(),
        FleetStep::Start => "starts its member".to_owned(),
        FleetStep::GiveWay => "stops its member, because a later generation has begun".to_owned(),
        FleetStep::Withdraw => "stops its member, which the cluster has forgotten".to_owned(),
        FleetStep::Create => "creates the cluster".to_owned(),
        FleetStep::Restore => "restores the cluster from its backups".to_owned(),
        FleetStep::RecoverEtcd => "recovers etcd".to_owned(),
        FleetStep::Promote => "lets its member take over".to_owned(),
        FleetStep::Join { .. } => "joins the cluster".to_owned(),
        FleetStep::Forget(name) => format!("forgets {name}"),
        FleetStep::Claim(_) | FleetStep::Enter | FleetStep::Publish(_) | FleetStep::Invite(_) => return None,
    })
}

impl Machine<'_> {
    /// `record`: `None` if it cannot be read.
    pub(super) async fn execute(&mut self, step: &FleetStep, record: Option<&OpenRecord>) -> Result<(), Failure> {
        let record = || record.ok_or_else(|| Failure::new("the record cannot be read"));
        match step {
            FleetStep::Wait(_) => Ok(()),
            FleetStep::Start => self.start().await,
            FleetStep::GiveWay => self.stop_member().await.map(|()| self.is_superseded = true),
            FleetStep::Withdraw => self.withdraw().await,
            FleetStep::Claim(generation) => self.claim(generation, record()?).await,
            FleetStep::Enter => self.enter(record()?).and_then(|()| self.programs.disable()).and_then(|()| self.mark()),
            FleetStep::Create => self.found(record()?, false).await,
            FleetStep::Restore => self.found(record()?, true).await,
            FleetStep::RecoverEtcd => self.recover_etcd().await,
            FleetStep::Promote => {
                let name = self.note.get().name.clone();
                self.run_command(&["failover", "--candidate", &name, "--force"], Exit::Done).await
            }
            FleetStep::Join { api, token } => self.join(api, token, record()?).await,
            FleetStep::Publish(state) => self.publish(state, record()?).await,
            FleetStep::Invite(names) => self.invite(names).await,
            FleetStep::Forget(name) => {
                // The cluster knows nothing of a machine that was lost before it joined.
                self.run_command(&["forget", "--yes", "--", &self.config.scope, name], Exit::NotFound).await?;
                record()?.store.forget(name).await.map_err(Failure::new)?;
                say(&format!("{name} is forgotten"));
                Ok(())
            }
        }
    }

    fn host_args(&self) -> HostArgs {
        HostArgs { name: Some(self.note.get().name.clone()), ..self.args.host() }
    }

    async fn start(&mut self) -> Result<(), Failure> {
        self.follow_address().await?;
        hand_over(&self.writer, &self.places)?;
        self.mark()?;
        self.programs.start(&written(&self.places, &self.config.scope)?).await
    }

    /// Moves the member if the platform has given this machine another address.
    async fn follow_address(&self) -> Result<(), Failure> {
        let known = Host::configured(&written(&self.places, &self.config.scope)?, &self.places);
        let kept = known.map(|host| host.address).filter(|address| self.args.address.is_none() && is_own(*address));
        let args = HostArgs { address: Some(kept.map_or_else(|| self.address(), Ok)?), ..self.args.host() };
        new_address::follow(&args, &self.places, &self.writer, None).await.map(drop)
    }

    /// Lets `pgherdctl` on this host give the advice for a fleet.
    fn mark(&self) -> Result<(), Failure> {
        let file = std::path::absolute(&self.args.file).unwrap_or_default();
        self.writer.replace_as_user(&self.places.fleet_marker(), &file.to_string_lossy(), "022")
    }

    /// In maintenance mode, PostgreSQL outlives its agent.
    async fn stop_member(&mut self) -> Result<(), Failure> {
        self.programs.stop(&self.stop).await?;
        let local = existing(&self.places, &self.config.scope)?;
        local.iter().try_for_each(|local| reset::stop_server(host::data_dir(local), &self.writer))
    }

    async fn withdraw(&mut self) -> Result<(), Failure> {
        self.stop_member().await?;
        let list = ServerList { is_removed: true, ..self.places.server_list() };
        self.writer.replace_as_user(&self.places.servers(), &list.to_string(), "022")
    }

    /// A founder that lacks a program would block the others.
    async fn claim(&mut self, generation: &Generation, record: &OpenRecord) -> Result<(), Failure> {
        Programs::find(record.content.state.as_ref().map(|state| state.major))?;
        etcd::check_program(None).await.map_err(Failure::new)?;
        let (engine, advice) = (&self.config.engine, Software::Pgbackrest.advice());
        let ran = Command::new(engine).arg("version").output().await;
        ran.map_err(|error| Failure::new(format!("{engine}: {error}; {advice}")))?;
        self.address()?;
        if record.store.claim(generation).await.map_err(Failure::new)? {
            let what = match generation.origin {
                DataOrigin::New | DataOrigin::Adopted { .. } => "",
                DataOrigin::Survivor => " with its own data; commits that only lost hosts have are lost",
                DataOrigin::Backups => " with the backups; commits that were not archived are lost",
            };
            say(&format!("{} begins generation {}{what}", generation.founder, generation.number));
        }
        Ok(())
    }

    /// Counts the files of this host as those of the latest generation.
    fn enter(&mut self, record: &OpenRecord) -> Result<(), Failure> {
        self.note.change(|note| {
            note.fleet.clone_from(&record.id);
            note.generation = Some(record.content.number());
            note.confirmed_at = Some(SystemClock.since_epoch().as_secs());
        })?;
        self.is_superseded = false;
        Ok(())
    }

    /// Stops the programs, and sets the files of another generation aside, or those of an interrupted step.
    async fn make_room(&mut self, record: &OpenRecord) -> Result<(), Failure> {
        self.stop_member().await?;
        let (note, member) = (self.note.get(), existing(&self.places, &self.config.scope)?);
        if member.is_some() && note.fleet == record.id && note.generation == Some(record.content.number()) {
            return Ok(());
        }
        if let Some(other) = self.places.members().iter().find(|cluster| **cluster != self.config.scope) {
            return Err(Failure::new(format!(
                "this host has a member of {other}, and a fleet needs machines of its own"
            )));
        }
        let (mut belongings, ending) = (Belongings::find(&self.places, member.as_slice()), reset::ending());
        let secrets = self.places.config.join(Places::secrets(&self.config.scope));
        belongings.paths.extend(Some(secrets).filter(|path| member.is_none() && path.exists()));
        belongings.set_aside(&ending, &self.writer)?;
        if let Some(local) = &member {
            say(&format!("The earlier data are kept in {}{ending}", host::data_dir(local).display()));
        }
        self.note.change(|note| note.wal = None)?;
        self.wal = None;
        self.enter(record)
    }

    async fn found(&mut self, record: &OpenRecord, restore: bool) -> Result<(), Failure> {
        let OpenRecord { store, content, .. } = record;
        self.make_room(record).await?;
        if !restore && store.has_stanza().await.map_err(Failure::new)? {
            if content.number() == 1 {
                let (repository, stanza) = (&self.config.repository, &self.config.stanza);
                return Err(Failure::new(format!(
                    "another cluster {stanza} has begun to use {repository}; move its files"
                )));
            }
            store.set_stanza_aside(content.number()).await.map_err(Failure::new)?;
        }
        let Self { config, places, writer, .. } = &*self;
        for path in probe::secret_paths(&config.scope) {
            let text = content.state.as_ref().and_then(|state| state.files.get(path.to_str()?));
            text.iter().try_for_each(|text| writer.create(&places.config.join(&path), text, Access::of(&path)))?;
        }
        let of_backups = || Backups::read(config.repository.directory()?.as_ref(), &config.stanza, writer).major().ok();
        let pg_version = content.state.as_ref().map(|state| state.major).or_else(of_backups);
        let args = InitArgs {
            cluster: config.scope.clone(),
            restore,
            pg_version,
            host: self.host_args(),
            ..InitArgs::default()
        };
        let adapt = |document: &mut _| {
            add_backups(document, Value::Null);
            merge::patch(document, &config.member);
        };
        init::write(&args, places, writer, adapt).await
    }

    async fn join(&mut self, api: &str, token: &str, record: &OpenRecord) -> Result<(), Failure> {
        self.make_room(record).await?;
        let (member, token) = (api.to_owned(), Some(token.to_owned()));
        let args = JoinArgs { member, token, host: self.host_args(), ..JoinArgs::default() };
        if self.places.member(&self.config.scope).exists() {
            self.follow_address().await?;
        }
        tokio::select! {
            () = self.stop.requested() => Ok(()),
            joined = join::prepare(&args, &self.places, &self.writer) => joined,
        }
    }

    async fn recover_etcd(&mut self) -> Result<(), Failure> {
        let config = external_dcs::read(&self.places.member(&self.config.scope).to_string_lossy())?;
        let etcd = OwnEtcd::open(&config.dcs).map_err(Failure::new)?;
        let voters =
            etcd.ok_or_else(|| Failure::new("this host runs no etcd"))?.voters().await.map_err(Failure::new)?;
        let lost = voters.into_iter().filter(|(name, answers)| !answers && *name != self.note.get().name);
        let lost = format!("--lost={}", Vec::from_iter(lost.map(|(name, _)| name)).join(","));
        // A standby does not take over by itself.
        self.run_command(&["dcs", "recover", &lost], Exit::Partly).await
    }

    /// A restored cluster has the dynamic configuration of its last backup, and the record has a later one.
    async fn publish(&mut self, state: &FleetState, record: &OpenRecord) -> Result<(), Failure> {
        let OpenRecord { store, content, .. } = record;
        let is_restored =
            content.generation.as_ref().is_some_and(|generation| generation.origin == DataOrigin::Backups);
        let mut state = state.clone();
        if let Some(before) = content.state.as_ref().filter(|_| is_restored && !content.is_established()) {
            state.config.clone_from(&before.config);
            state.config.shift_remove("pause");
            let failed = |error| Failure::new("cannot write the dynamic configuration").because(error);
            let config = external_dcs::read(&self.places.member(&self.config.scope).to_string_lossy())?;
            let dcs = external_dcs::connect(&config, &self.config.scope).map_err(failed)?;
            dcs.write_config(&state.config, None).await.map_err(failed)?;
        }
        store.publish(&state).await.map_err(Failure::new)
    }

    async fn invite(&mut self, names: &BTreeSet<String>) -> Result<(), Failure> {
        // A host that is interrupted may use it again.
        let uses = u8::try_from(2 * names.len()).map_or(MAX_USES, |uses| uses.min(MAX_USES));
        let local = written(&self.places, &self.config.scope)?;
        let token = init::new_token(&self.places, &local, "up", INVITATION.as_secs(), uses).await?;
        self.invitation = Some((token, names.clone(), Instant::now()));
        Ok(())
    }

    /// It ends early for a signal, or for a new generation.
    async fn run_command(&mut self, args: &[&str], accepted: Exit) -> Result<(), Failure> {
        let command = self.pgherdctl(args, accepted);
        self.unless_interrupted(command).await.unwrap_or_else(|| Err(Failure::new("interrupted")))
    }

    /// Runs `pgherdctl` for this host's cluster. `accepted`: another exit code that is no failure.
    pub(super) fn pgherdctl(&self, args: &[&str], accepted: Exit) -> impl Future<Output = Result<(), Failure>> + use<> {
        let mut command = Command::new(std::env::current_exe().unwrap_or_default().with_file_name("pgherdctl"));
        command
            .arg("-c")
            .arg(self.places.member(&self.config.scope))
            .args(args)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        async move {
            let ended = command.output().await.map_err(|error| Failure::new("cannot run pgherdctl").because(error))?;
            if ended.status.success() || ended.status.code() == Some(accepted.code().into()) {
                return Ok(());
            }
            Err(Failure::new(String::from_utf8_lossy(&ended.stderr).trim()))
        }
    }
}
