//! Executes the steps of `ha::fleet`, with the parts of `init`, `join` and `reset`, and with `pgherdctl`. Each can be
//! repeated after a crash.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::reporter::OpenRecord;
use super::{INVITATION, Machine, probe};
use crate::setup::backups::{Backups, check_version};
use crate::setup::external_dcs::{self, unusable};
use crate::setup::files::Access;
use crate::setup::host::{self, Host, Programs};
use crate::setup::places::Places;
use crate::setup::reset::{self, Belongings};
use crate::setup::{existing, hand_over, init, join, new_address, say, written};
use pgherd_agent::commands::cli::{HostArgs, InitArgs, JoinArgs};
use pgherd_cluster::fleet::{DataOrigin, FleetRecord, Generation, HostReport};
use pgherd_cluster::operations::invitations::MAX_USES;
use pgherd_config::backup::{BACKUP_METHOD, VIA_TIMELINE};
use pgherd_config::etcd_servers::ServerList;
use pgherd_config::generate::map_at;
use pgherd_config::new_member::add_backups;
use pgherd_ctl::Exit;
use pgherd_etcd as etcd;
use pgherd_ha::fleet::FleetStep;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::distribution::Software;
use pgherd_io::failure::Failure;
use pgherd_io::interfaces::is_own;

/// How long pgBackRest may take to print its version.
const ENGINE_LIMIT: Duration = Duration::from_secs(30);

/// What a machine does during a step, as a sentence that begins with its name. `None`: it is not worth a line.
pub(super) fn activity(step: &FleetStep) -> Option<String> {
    Some(match step {
        FleetStep::Wait(reason) => reason.to_string(),
        FleetStep::Start => "starts its member".to_owned(),
        FleetStep::GiveWay => "stops its member, because a later generation has begun".to_owned(),
        FleetStep::Withdraw => "stops its member, which the cluster has forgotten".to_owned(),
        FleetStep::Create => "creates the cluster".to_owned(),
        FleetStep::Restore => "restores the cluster from its backups".to_owned(),
        FleetStep::Recover => "recovers the cluster".to_owned(),
        FleetStep::ReplaceKey => "replaces the key of the fleet; new machines need the new one".to_owned(),
        FleetStep::Join { .. } => "joins the cluster".to_owned(),
        FleetStep::Forget(names) => format!("forgets {}", names.join(", ")),
        FleetStep::Claim(generation) => format!("tries to begin generation {}", generation.number),
        FleetStep::Enter
        | FleetStep::EndEarlierKey
        | FleetStep::Publish(_)
        | FleetStep::Invite(_)
        | FleetStep::Enlist { .. } => return None,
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
            FleetStep::Enter => self.enter(record()?).and_then(|()| self.programs.disable()),
            FleetStep::Create => self.found(record()?, false).await,
            FleetStep::Restore => self.found(record()?, true).await,
            FleetStep::Recover => self.recover(record()?).await,
            FleetStep::Join { api, token } => self.join(api, token, record()?).await,
            FleetStep::ReplaceKey => self.replace_key(record()?).await,
            FleetStep::EndEarlierKey => record()?.store.end_earlier_key(&record()?.id).await.map_err(Failure::new),
            FleetStep::Publish(state) => record()?.store.publish(state).await.map_err(Failure::new),
            FleetStep::Enlist { name, api } => {
                let OpenRecord { store, content, .. } = record()?;
                let report = HostReport::in_place_of_host(
                    api,
                    content.number(),
                    self.config.policy.beat(),
                    SystemClock.now_ms(),
                );
                store.report(name, &report).await.map_err(Failure::new)
            }
            FleetStep::Invite(names) => self.invite(names).await,
            FleetStep::Forget(names) => self.forget(names, record()?).await,
        }
    }

    fn host_args(&self) -> HostArgs {
        HostArgs { name: Some(self.note.get().name.clone()), ..self.args.host() }
    }

    async fn start(&mut self) -> Result<(), Failure> {
        self.follow_address().await?;
        hand_over(&self.writer, &self.places)?;
        self.programs.start(&written(&self.places, &self.config.scope)?).await
    }

    /// Moves the member if the platform has given this machine another address.
    async fn follow_address(&self) -> Result<(), Failure> {
        let known = Host::configured(&written(&self.places, &self.config.scope)?, &self.places);
        let kept = known.map(|host| host.address).filter(|address| self.args.address.is_none() && is_own(*address));
        let args = HostArgs { address: Some(kept.map_or_else(|| self.address(), Ok)?), ..self.args.host() };
        new_address::follow(&args, &self.places, &self.writer, None).await.map(drop)
    }

    /// In maintenance mode, PostgreSQL outlives its agent.
    async fn stop_member(&mut self) -> Result<(), Failure> {
        self.programs.stop(&self.stop).await?;
        let local = existing(&self.places, &self.config.scope)?;
        local.iter().try_for_each(|local| reset::stop_server(host::data_dir(local), &self.writer))
    }

    async fn withdraw(&mut self) -> Result<(), Failure> {
        self.stop_member().await?;
        // With an external DCS, this host has had no list of servers.
        self.writer.directory(&self.places.state, Access::Service)?;
        let list = ServerList { is_removed: true, ..self.places.server_list() };
        self.writer.replace_as_user(&self.places.servers(), &list.to_string(), "022")
    }

    /// A founder that lacks a program would block the others.
    async fn claim(&mut self, generation: &Generation, record: &OpenRecord) -> Result<(), Failure> {
        let programs = Programs::find(record.content.state.as_ref().map(|state| state.major))?;
        match self.config.policy.has_own_etcd {
            true => etcd::check_program(None).await.map_err(Failure::new)?,
            false => self.check_external_dcs(generation).await?,
        }
        let (engine, advice) = (&self.config.engine, Software::Pgbackrest.advice());
        let ran = timeout(ENGINE_LIMIT, Command::new(engine).arg("version").kill_on_drop(true).output()).await;
        let ran = ran.unwrap_or_else(|late| Err(late.into()));
        let ran = ran.map_err(|error| Failure::new(format!("{engine}: {error}; {advice}")))?;
        check_version(&ran.stdout, programs.major).map_err(Failure::new)?;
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
        (self.is_superseded, self.recovered) = (false, None);
        Ok(())
    }

    /// Stops the programs, and sets the files of another generation aside, those from before a rotation, or those of an
    /// interrupted step.
    async fn make_room(&mut self, record: &OpenRecord) -> Result<(), Failure> {
        self.stop_member().await?;
        let (note, member) = (self.note.get(), existing(&self.places, &self.config.scope)?);
        let is_shut_out = probe::has_other_authority(record.content.state.as_ref(), &self.places, &self.writer);
        if member.is_some()
            && note.fleet == record.id
            && note.generation == Some(record.content.number())
            && !is_shut_out
        {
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
        let dcs = self.clear_external_dcs(content).await?.then(|| self.args.file.display().to_string());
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
        let backups = Backups::read(&config.repository, &config.stanza, writer).await?;
        // An encrypted repository does not show its version.
        let pg_version = backups.major().ok().or(content.state.as_ref().map(|state| state.major));
        let args = InitArgs {
            cluster: config.scope.clone(),
            restore,
            pg_version,
            dcs,
            host: self.host_args(),
            ..InitArgs::default()
        };
        let adapt = |document: &mut _| {
            add_backups(document, Value::Null);
            config.adapt(document);
            if let Some(timeline) = content.last_timeline().filter(|_| restore) {
                map_at(document, &["bootstrap", BACKUP_METHOD]).entry(VIA_TIMELINE).or_insert(timeline.0.into());
            }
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
            joined = join::prepare(&args, &self.places, &self.writer, self.config) => joined,
        }
    }

    /// The keys of an earlier generation would keep a founder from creating or restoring its data. Returns whether
    /// the DCS is external.
    async fn clear_external_dcs(&self, record: &FleetRecord) -> Result<bool, Failure> {
        if self.config.policy.has_own_etcd {
            return Ok(false);
        }
        let dcs = external_dcs::open(&self.args.file, &self.config.scope)?;
        let view = dcs.load().await.map_err(unusable)?;
        if let Some(name) = view.leader_name().or(view.members.first().map(|member| &member.name)) {
            return Err(Failure::new(format!("the DCS still has a key of {name}; stop that member")));
        }
        let ids = view.system_id().zip(record.state.as_ref());
        if record.number() > 1 && ids.is_none_or(|(id, state)| id.to_string() == state.system_id) {
            dcs.delete_cluster().await.map_err(unusable)?;
        }
        Ok(true)
    }

    /// An external DCS shows a leader that reaches neither the repository nor this machine.
    async fn check_external_dcs(&self, generation: &Generation) -> Result<(), Failure> {
        let scope = &self.config.scope;
        let view = external_dcs::open(&self.args.file, scope)?.load().await.map_err(unusable)?;
        if generation.number == 1 && view.initialize.is_some() {
            let next = "choose another `scope`, or run `pgherdctl fleet create` on one of its members";
            return Err(Failure::new(format!("the DCS has a cluster {scope} already; {next}")));
        }
        view.leader_name().map_or(Ok(()), |name| Err(Failure::new(format!("{name} has the leader key in the DCS"))))
    }

    async fn replace_key(&self, record: &OpenRecord) -> Result<(), Failure> {
        let new = probe::key_of_authority(&self.places, &self.writer);
        let new = new.ok_or_else(|| Failure::new("the key of the certificate authority cannot be read"))?;
        record.store.replace_key(&record.id, new).await.map_err(Failure::new)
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
    async fn forget(&mut self, names: &[String], record: &OpenRecord) -> Result<(), Failure> {
        let (file, scope) = (self.places.member(&self.config.scope), &self.config.scope);
        let forget = async |name: &String| {
            // The cluster knows nothing of a machine that was lost before it joined.
            pgherdctl(&file, &["forget", "--yes", "--", scope, name], Exit::NotFound).await?;
            record.store.forget(name).await.map_err(Failure::new)?;
            say(&format!("{name} is forgotten"));
            Ok(())
        };
        let ends = self.unless_interrupted(join_all(names.iter().map(forget))).await;
        ends.ok_or_else(|| Failure::new("interrupted"))?.into_iter().collect()
    }
}

/// Runs `pgherdctl` with a member's file, and returns its output. `accepted`: another exit code that is no failure.
pub(super) async fn pgherdctl(member: &Path, args: &[&str], accepted: Exit) -> Result<String, Failure> {
    let mut command = Command::new(std::env::current_exe().unwrap_or_default().with_file_name("pgherdctl"));
    command.arg("-c").arg(member).args(args).stdin(Stdio::null()).kill_on_drop(true);
    let ended = command.output().await.map_err(|error| Failure::new("cannot run pgherdctl").because(error))?;
    if ended.status.success() || ended.status.code() == Some(accepted.code().into()) {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
    }
    Err(Failure::new(String::from_utf8_lossy(&ended.stderr).trim()))
}
