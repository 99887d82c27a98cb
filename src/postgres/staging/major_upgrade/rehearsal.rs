//! The rehearsal of an upgrade on a copy of the data.

use std::path::Path;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::backup::backup_job::NICENESS;
use crate::backup::pgbackrest;
use crate::client::connection::{PgSession, describe};
use crate::create::copy_meter::CopyMeter;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, ProgramOutput};
use crate::staging::isolated_server::{IsolatedServer, write_runtime_files};
use crate::staging::staged_copy::{self, CHECK_QUERY};
use crate::{PgError, version};
use pgherd_cluster::as_ms;
use pgherd_cluster::upgrade::{FaultyIndex, LaterWork, Rehearsal, UpgradeChange, UpgradeObstacle, UpgradeOrder};

use super::conversion::{ClusterProperties, Conversion, missing_library};
use super::inventory::Inventory;
use super::obstacles::{findings, remove, report_files};
use super::refresh::{Completion, Refresh, faulty_indexes};
use super::{KEEPS_STATISTICS, databases, failed, later_work, losses, obstacles_of_member};

/// How often the copy is checked again after an obstacle was removed from it.
const MAX_CHECKS: usize = 20;

/// So many objects are named that need an extension.
const MAX_USERS: usize = 10;

/// Upgrades a copy of the running server's data, which is then deleted. Calls `done` after each step. `programs`: the
/// directory with the programs of the new version.
///
/// # Errors
///
/// Fails if the copy cannot be made, if it has an obstacle that cannot be removed from it, or if the disk is nearly
/// full.
pub async fn rehearse(
    installation: &Installation,
    order: &UpgradeOrder,
    programs: &Path,
    done: impl Fn(String) + Send + Sync,
    cancel: &CancellationToken,
) -> Result<Rehearsal, PgError> {
    // These come first, because they may be the reason why `pg_upgrade` fails.
    let obstacles = obstacles_of_member(installation, order, programs, false, cancel).await?;
    let work = async |cancel: &CancellationToken| {
        let copy = staged_copy::directory(&installation.data_dir());
        copy_server(installation, &copy, cancel).await?;
        done("the data are copied".to_owned());
        let server = IsolatedServer::prepare(installation, copy, false).await?;
        let conversion = Conversion {
            installation,
            old: server.data_dir.clone(),
            new: staged_copy::upgraded_copy(&server.data_dir),
            programs: programs.to_owned(),
            to: order.to * 10_000,
            runtime_dir: server.runtime_dir.clone(),
            missing_libraries: Vec::new(),
        };
        let old = later_work(installation, &[]).await?;
        let mut trial = Trial {
            order,
            server,
            conversion,
            old,
            found: Rehearsal { obstacles: obstacles.clone(), ..Rehearsal::default() },
        };
        trial.run(&done, cancel).await?;
        Ok(trial.found)
    };
    let rehearsed = staged_copy::while_there_is_room(installation, false, work, cancel).await;
    let removed = staged_copy::discard(installation).await;
    let mut rehearsal = rehearsed?;
    removed?;
    done("the copy is removed".to_owned());
    rehearsal.obstacles.extend(losses::losses_of_server(installation, order).await?);
    rehearsal.changes.extend(unknown_parameters(installation, programs, order.to * 10_000).await);
    rehearsal.obstacles.sort();
    rehearsal.obstacles.dedup();
    rehearsal.changes.sort();
    Ok(rehearsal)
}

/// Copies the running server's data.
async fn copy_server(installation: &Installation, copy: &Path, cancel: &CancellationToken) -> Result<(), PgError> {
    let source = installation.local_replication_params();
    let secrets = source.write_secrets(&write_runtime_files(installation).await?.join("pgpass"))?;
    let connection = source.text_for_copy(installation.tools_version().await?);
    let program = installation.program_path("pg_basebackup").display().to_string();
    marked(Program::new("nice"), copy)
        .in_c_locale()
        .measured_by(installation.measure_copy(CopyMeter::of_server()))
        .args(["-n", NICENESS, &program, "--checkpoint=fast", "--no-sync", "--progress", "-X", "stream"])
        .arg(format!("--pgdata={}", copy.display()))
        .arg(format!("--dbname={connection}"))
        .envs(&secrets)
        .run_ok(cancel)
        .await
        .map(drop)
}

/// The configured parameters that the new version does not have.
async fn unknown_parameters(installation: &Installation, programs: &Path, to: u32) -> Vec<UpgradeChange> {
    let [old, new] = [None, Some(programs)].map(|directory| installation.program_parameters(directory));
    let mut lost = Vec::new();
    for name in installation.config().parameters.keys() {
        if new.has(name).await == Some(false) && old.has(name).await == Some(true) {
            let what =
                format!("parameter {name} is left out, because PostgreSQL {} does not have it", version::show(to));
            lost.push(UpgradeChange { database: None, what });
        }
    }
    lost
}

/// A rehearsal on a copy.
struct Trial<'a> {
    order: &'a UpgradeOrder,
    /// The copy, with the programs of the old version.
    server: IsolatedServer<'a>,
    conversion: Conversion<'a>,
    old: LaterWork,
    found: Rehearsal,
}

impl Trial<'_> {
    async fn run(&mut self, done: &(impl Fn(String) + Sync), cancel: &CancellationToken) -> Result<(), PgError> {
        let read = async |session: PgSession| {
            for database in databases(&session).await? {
                let session = connect_to_change(&self.server, &database).await?;
                drop_extensions(&session, &database, &self.order.drop_extensions).await?;
            }
            ClusterProperties::read(&session).await
        };
        let properties = self.server.run(&[], read, cancel).await?;
        self.conversion.create(&properties, cancel).await?;
        self.check(&properties.user, cancel).await?;
        done("pg_upgrade has checked the copy".to_owned());
        let take = async |session: PgSession| Inventory::of_copy(&self.server, &session).await;
        let before = self.server.run(&[], take, cancel).await?;
        // Only this part and the start interrupt writes.
        let began = Instant::now();
        let upgraded = self.conversion.run(&properties.user, &["--link"], cancel).await?;
        if !upgraded.is_success() {
            return Err(self.unknown_failure(&upgraded));
        }
        let took = began.elapsed();
        done(format!("pg_upgrade has upgraded the copy in {:.1} s", took.as_secs_f64()));
        let started = self.try_new_server(&before, cancel).await?;
        self.found.pause_ms = as_ms(took + started);
        self.check_backups(cancel).await?;
        done(format!("the copy was tested with PostgreSQL {}", version::show(self.conversion.to)));
        Ok(())
    }

    /// Lets `pg_upgrade` check the copy, removes what it complains about, and repeats that until it is content.
    async fn check(&mut self, user: &str, cancel: &CancellationToken) -> Result<(), PgError> {
        let to = self.conversion.to;
        for _ in 0..MAX_CHECKS {
            let checked = self.conversion.run(user, &["--check"], cancel).await?;
            if checked.is_success() {
                return Ok(());
            }
            if let Some(name) = self.conversion.find_missing_library() {
                let solution = "install it for this version on every member, or drop its extension and then remove it from the setting".to_owned();
                let (database, what) = (None, missing_library(&name, to));
                self.found.obstacles.push(UpgradeObstacle { database, what, solution: Some(solution) });
                continue;
            }
            let files = report_files(&[&self.conversion.new, &self.conversion.runtime_dir]);
            let (found, server) = (findings(&checked.stdout, &files), &self.server);
            let remove_all = async |session: PgSession| {
                let databases = databases(&session).await?;
                let mut removed = Vec::new();
                for finding in &found {
                    let is_here = |name: &&String| finding.database().is_none_or(|database| database == name.as_str());
                    for database in databases.iter().filter(is_here) {
                        removed.extend(remove(&connect_to_change(server, database).await?, finding, to).await?);
                    }
                }
                Ok(removed)
            };
            let removed = server.run(&[], remove_all, cancel).await?;
            // What was found before could not be removed.
            if removed.iter().all(|obstacle| self.found.obstacles.contains(obstacle)) {
                return Err(self.unknown_failure(&checked));
            }
            self.found.obstacles.extend(removed);
        }
        Err(PgError::Refused(format!("pg_upgrade has found another obstacle in each of {MAX_CHECKS} checks")))
    }

    /// The error for an obstacle that cannot be removed from the copy.
    fn unknown_failure(&self, ended: &ProgramOutput) -> PgError {
        let known = self.found.obstacles.iter().map(|it| format!("\nAlso to be solved: {it}")).collect::<String>();
        PgError::Program { program: "pg_upgrade".to_owned(), detail: self.conversion.failure(ended) + &known }
    }

    /// An old pgBackRest archives nothing from a newer PostgreSQL.
    async fn check_backups(&mut self, cancel: &CancellationToken) -> Result<(), PgError> {
        let config = self.conversion.installation.config();
        let (new, scratch) = (&self.conversion.new, &self.conversion.runtime_dir);
        let Some(engine) = config.backup.as_ref().and_then(|backup| backup.pgbackrest()) else { return Ok(()) };
        if pgbackrest::knows_version(&engine.program, new, scratch, cancel).await? {
            return Ok(());
        }
        let version = version::show(self.conversion.to);
        let what = format!("pgBackRest does not know PostgreSQL {version}, so there would be no backups");
        let solution = Some("install a newer pgBackRest on every member".to_owned());
        self.found.obstacles.push(UpgradeObstacle { database: None, what, solution });
        Ok(())
    }

    /// Starts the new server, checks every database, and updates what an upgrade leaves outdated. Returns how long the
    /// start took.
    async fn try_new_server(&mut self, before: &Inventory, cancel: &CancellationToken) -> Result<Duration, PgError> {
        let Conversion { installation, new, programs, to, .. } = &self.conversion;
        let server = IsolatedServer::prepare(installation, new.clone(), false).await?.with_programs(programs);
        let began = Instant::now();
        let look = async |session: PgSession| {
            let started = began.elapsed();
            let (mut completion, mut all_faulty, mut is_checked) = (Completion::default(), Vec::new(), true);
            let after = Inventory::of_copy(&server, &session).await?;
            completion.remaining = before.losses(&after, &self.order.accepted_losses);
            for database in &databases(&session).await? {
                let session = &server.connect(Some(database)).await?;
                session.batch_execute(CHECK_QUERY).await.map_err(failed)?;
                let faulty = faulty_indexes(session).await?;
                is_checked &= faulty.is_some();
                let mut old = self.old.databases.get(database).cloned().unwrap_or_default();
                old.faulty = faulty.unwrap_or_default();
                all_faulty.extend(old.faulty.iter().map(|oid| FaultyIndex { database: database.clone(), oid: *oid }));
                let versions = (self.old.from_version, *to);
                let refresh = Refresh { session, database, old: &old, versions, has_clients: false };
                refresh.run(&self.order.accepted_losses, &mut completion, cancel).await?;
            }
            Ok((started, completion, all_faulty, is_checked))
        };
        let (started, completion, faulty, is_checked) = server.run(&[], look, cancel).await?;
        self.found.changes.extend(completion.changes);
        self.found.obstacles.extend(completion.remaining);
        self.found.faulty_indexes = faulty;
        if !is_checked {
            let what = "it is not known whether all indexes are right, because amcheck is not installed".to_owned();
            self.found.changes.push(UpgradeChange { database: None, what });
        }
        if *to < KEEPS_STATISTICS {
            let what = "the planner's statistics are collected again; until then, queries may be slow".to_owned();
            self.found.changes.push(UpgradeChange { database: None, what });
        }
        Ok(started)
    }
}

/// Connects to a database of the copy. Its event triggers do not fire: they may need libraries that are not loaded.
async fn connect_to_change(server: &IsolatedServer<'_>, database: &str) -> Result<PgSession, PgError> {
    let session = server.connect(Some(database)).await?;
    session.batch_execute("SET session_replication_role = replica").await.map_err(failed)?;
    Ok(session)
}

/// Drops the extensions that the operator does not need any more. Fails if a table, view or function needs one. Event
/// triggers do not fire, as in the copy.
pub(super) async fn drop_extensions(session: &PgSession, database: &str, names: &[String]) -> Result<(), PgError> {
    for name in names {
        let statement = format!(
            "SET session_replication_role = replica; SET lock_timeout = '10s'; DROP EXTENSION IF EXISTS {}",
            escape_identifier(name)
        );
        if let Err(error) = session.batch_execute(&statement).await {
            let users = error.as_db_error().and_then(|error| error.detail()).unwrap_or_default();
            let why = std::iter::once(describe(&error)).chain(users.lines().take(MAX_USERS).map(str::to_owned));
            return Err(PgError::Refused(format!("database {database}: {}", why.collect::<Vec<_>>().join("; "))));
        }
    }
    Ok(())
}
