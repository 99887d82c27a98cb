//! Creates the target's database with the source's schema, and compares the schemas later.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use tokio::process::Command;

use super::Link;
use super::database::{LinkDatabase, OPTIONS, filled, text_array};
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::{Risk, side_objects};
use super::roles::RoleItem;
use super::tables::relations;
use super::write_lock::LIMIT;
use pgherd_answers::exit::Exit;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_cluster::link::{LinkPhase, LinkTurn};
use pgherd_operations::link::turns::TurnStore as _;
use pgherd_postgres::client::limits::lifting_options;
use pgherd_postgres::client::pgpass::escape_value;
use pgherd_postgres::queries::CREATE_DATABASE;
use pgherd_postgres::version_paths;

/// Undoes `without_code.sql`.
const WITH_CODE: &str = "DROP EVENT TRIGGER pgherd_link; ALTER TABLE pgherd_link.functions ADD PRIMARY KEY (id); \
    UPDATE pg_proc SET ($1) = (SELECT $1 FROM pgherd_link.functions WHERE id = oid) \
      WHERE oid IN (SELECT id FROM pgherd_link.functions); \
    UPDATE pg_constraint SET conbin = c.conbin FROM pgherd_link.checks c WHERE id = oid; \
    DROP TABLE pgherd_link.functions, pgherd_link.checks; DROP DOMAIN pgherd_link.anything; \
    DROP FUNCTION pgherd_link.take_code";

/// From this version on, `pg_proc` may have a function's body as a tree.
const HAS_SQL_BODIES: u32 = 140_000;

/// A row of `definitions.sql`.
#[derive(Deserialize)]
struct Definition {
    object: String,
    hash: i64,
    shape: i64,
}

/// By object.
type Definitions = BTreeMap<String, Definition>;

/// What becomes of the refreshed rows of materialized views.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ViewRows {
    Kept,
    /// The refresh is a trial.
    Discarded,
}

/// The objects that differ: for each a text that changes with either definition, and a sentence.
fn differences(definitions: &[Definitions; 2], labels: [&str; 2]) -> BTreeMap<String, String> {
    let difference = |object: &String| {
        let hashes = definitions.each_ref().map(|side| side.get(object));
        let sentence = match LinkSide::BOTH.into_iter().find(|side| hashes[*side].is_none()) {
            Some(side) => format!("{} lacks {object}", labels[side]),
            None => format!("{object} has different definitions or owners"),
        };
        let [source, target] = hashes.map(|it| it.map(|it| it.hash.to_string()).unwrap_or_default());
        let [one, other] = hashes.map(|it| it.map(|it| it.shape));
        (one != other).then(|| (format!("{object} {source} {target}"), sentence))
    };
    definitions.iter().flat_map(BTreeMap::keys).filter_map(difference).collect()
}

/// The failed statements in the output of `pg_restore`, each with the server's words.
fn failures(output: &str) -> Vec<String> {
    let failure = |text: &str| {
        let (why, statement) = text.split_once("Command was: ").unwrap_or((text, ""));
        let why = why.lines().next().unwrap_or_default().trim_start_matches("could not execute query: ERROR:").trim();
        // Further lines may have the password of a user mapping.
        let first = statement.lines().find(|line| !line.is_empty() && !line.starts_with("--")).unwrap_or_default();
        format!("`{first}` has failed: {why}")
    };
    // `roles.sql` names and disables an event trigger that cannot get its owner.
    let failures = output.split("pg_restore: error: ").skip(1);
    failures.filter(|text| !text.contains("permission denied to change owner of event trigger")).map(failure).collect()
}

/// Runs `pg_dump` or `pg_restore` on a database. The password is in its environment.
async fn run(program: &Path, database: &LinkDatabase, options: &str, args: &[&str]) -> Result<Output, LinkError> {
    let (address, facts) = (&database.address, database.facts().await?);
    let (host, port) = &address.servers[facts.server];
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(&address.environment)
        .env_remove("PGHOSTADDR")
        .env("LC_ALL", "C")
        .env("PGOPTIONS", format!("{} {options}", lifting_options(Some(facts.version))));
    command
        .arg(format!("--dbname=host={host} port={port} connect_timeout=10 dbname={}", escape_value(&address.dbname)));
    let output = command.arg("--no-password").args(args).stdin(Stdio::null()).kill_on_drop(true).output().await;
    output.map_err(|error| LinkError::new(format!("cannot run {}", program.display())).because(error))
}

impl Link<'_> {
    /// The directory with a `pg_dump` that can read the source, and whose output the target understands.
    pub(super) async fn dump_programs(&self) -> Result<PathBuf, LinkError> {
        let [old, new] =
            [self.on(Source).facts().await?, self.target.server.facts().await?].map(|it| it.version / 10_000);
        let path = self.operator.variable("PATH").map_or("", String::as_str);
        let installed = version_paths::installed("pg_dump").into_iter().map(|(_, directory)| directory);
        let mut found = BTreeMap::new();
        for directory in installed.chain(std::env::split_paths(path).filter(|it| it.is_absolute())) {
            let Ok(output) = Command::new(directory.join("pg_dump")).arg("--version").output().await else { continue };
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if let Some(major) = text.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse::<u32>().ok())
            {
                found.entry(major).or_insert(directory);
            }
        }
        found.range(old..=new).next_back().map(|(_, directory)| directory.clone()).ok_or_else(|| {
            LinkError::new(format!("this host has no pg_dump of PostgreSQL {new}")).next("add its directory to PATH")
        })
    }

    async fn definitions(&self, side: LinkSide) -> Result<Definitions, LinkError> {
        let query = filled(include_str!("definitions.sql"), &[&relations(), &escape_literal(&self.object)]);
        Ok(self.on(side).rows::<Definition>(&query).await?.into_iter().map(|it| (it.object.clone(), it)).collect())
    }

    /// How the schemas have come to differ since the copy, one sentence each.
    pub(super) async fn schema_differences(&self) -> Result<Vec<String>, LinkError> {
        let definitions = tokio::try_join!(self.definitions(Source), self.definitions(Target))?;
        let known = self.settings().known_differences;
        let found = differences(&definitions.into(), LinkSide::BOTH.map(|side| self.label(side)));
        Ok(found.into_iter().filter(|(key, _)| !known.contains(key)).map(|(_, sentence)| sentence).collect())
    }

    /// Drops the target's database. Only for one that is still being created, and so has no rows.
    pub(super) async fn drop_database(&self) -> Result<(), LinkError> {
        self.on(Target).disconnect();
        let name = escape_identifier(&self.dbname);
        self.target.server.run(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)")).await
    }

    /// Creates the closed database with its schema. A failure leaves only the roles.
    pub(super) async fn create_database(&self) -> Result<(), LinkError> {
        self.drop_database().await?;
        self.set_identities(Source).await?;
        let create: String = self.on(Source).value(&filled(CREATE_DATABASE, &[&escape_literal(&self.dbname)])).await?;
        self.target.server.run(&format!("{create} CONNECTION LIMIT 0")).await.map_err(|error| {
            error.next("the database needs the source's locale: install that on all members, and restart them")
        })?;
        if let Err(error) = Box::pin(self.fill_database()).await {
            // If this fails too, the next attempt drops it.
            let _ = self.drop_database().await;
            return Err(error);
        }
        self.pair.store(&LinkTurn::FIRST.then(LinkPhase::Copying)).await
    }

    async fn fill_database(&self) -> Result<(), LinkError> {
        let (source, target) = (self.on(Source), self.on(Target));
        let open_limit = source.value(&format!("coalesce(nullif({LIMIT}, 0), -1)")).await?;
        let own = side_objects(&self.pair.id, self.label(Target), open_limit, Some(&self.settings()));
        target.define_quietly(&format!("{own}; {}", self.secrets.statement())).await?;
        let roles = self.copy_roles(None).await?;
        // The template has only the locales that were installed before the cluster was created.
        target.run("SELECT FROM pg_import_system_collations('pg_catalog')").await?;
        // Read before the dump, so that a later change counts as a difference.
        let original = self.definitions(Source).await?;
        let code = match target.facts().await?.version >= HAS_SQL_BODIES {
            true => ["prolang, prosrc, proconfig, prosqlbody", "NULL, NULL"],
            false => ["prolang, prosrc, proconfig", "NULL"],
        };
        target.run(&filled(include_str!("without_code.sql"), &code)).await?;
        let mut missing = self.transfer_schema().await?;
        target.run(&filled(WITH_CODE, &code)).await?;
        target.run(&roles.texts(RoleItem::Database).join("; ")).await?;
        self.close_catalog().await?;
        let copy = self.definitions(Target).await?;
        let absent = original.keys().filter(|object| !copy.contains_key(*object));
        missing.extend(absent.map(|object| format!("{object} has not arrived")));
        let obstacle = |text| LinkObstacle::new(text, "change or drop it on the source").unless_accepted(Risk::Schema);
        self.refuse("there is no link", missing.iter().map(obstacle).collect())?;
        missing.iter().try_for_each(|text| self.operator.warn(text))?;
        let known = BTreeSet::from_iter(differences(&[original, copy], [""; 2]).into_keys());
        self.defer_indexes().await?;
        let history = Some(self.history().await?);
        let changes = self.last_leader_changes().await?;
        self.save(|it| (it.known_differences, it.history, it.known_leader_changes) = (known, history, changes)).await
    }

    /// Returns the statements that have failed.
    async fn transfer_schema(&self) -> Result<Vec<String>, LinkError> {
        let programs = self.dump_programs().await?;
        let file = tempfile::NamedTempFile::new().map_err(|why| LinkError::new("no temporary file").because(why))?;
        let path = file.path().to_string_lossy();
        let text = |output: &Output| String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let failed = |name: &str, output: &Output| {
            LinkError::new(format!("{name} has failed"))
                .because(text(output))
                .next("correct that, and repeat the command")
        };
        let args = ["-Fc", "--schema-only", "--no-publications", "--no-subscriptions", "--quote-all-identifiers"];
        let args = [&args[..], &["--lock-wait-timeout=20s", "--file", &path]].concat();
        let dumped = run(&programs.join("pg_dump"), self.on(Source), OPTIONS, &args).await?;
        if !dumped.status.success() {
            return Err(failed("pg_dump", &dumped));
        }
        // The commit of the next turn waits for the standbys.
        let options =
            format!("{OPTIONS} -c session_replication_role=replica -c synchronous_commit=off -c lc_messages=C");
        let restored =
            run(&programs.join("pg_restore"), self.on(Target), &options, &["--no-tablespaces", &path]).await?;
        if !restored.status.success() && !text(&restored).contains("errors ignored on restore") {
            return Err(failed("pg_restore", &restored));
        }
        Ok(failures(&text(&restored)))
    }

    /// Refreshes the materialized views of a side that have rows on the other one, each after those that it reads.
    pub(super) async fn refresh_views(&self, side: LinkSide, rows: ViewRows) -> Result<(), LinkError> {
        let views = format!("({}) r WHERE relkind = 'm'", relations());
        let populated = format!("SELECT (nspname, relname)::text FROM {views} AND relispopulated");
        let names = text_array(self.on(side.other()).texts(&populated).await?);
        let query = format!(
            "WITH RECURSIVE reads (root, relation) AS (SELECT oid, oid FROM {views} \
               AND (nspname, relname)::text = ANY ({names}) \
             UNION SELECT root, refobjid FROM reads JOIN pg_rewrite w ON ev_class = relation \
               JOIN pg_depend ON (classid, objid, refclassid) = (w.tableoid, w.oid, 'pg_class'::regclass)) \
             SELECT root::regclass::text FROM reads GROUP BY root ORDER BY count(*), 1"
        );
        // A trial ends with its connection, and so is rolled back.
        let (database, is_accepted) = (self.on(side).second(), self.settings().accepted.contains(&Risk::Schema));
        let begin = if rows == ViewRows::Discarded { "BEGIN; " } else { "" };
        for name in self.on(side).texts(&query).await? {
            let refresh = format!("{begin}SET LOCAL row_security = on; REFRESH MATERIALIZED VIEW {name}");
            let Err(error) = database.slowly(&refresh).await else { continue };
            let text = format!("{}: materialized view {name} cannot be refreshed", self.label(side));
            let failed = LinkError::new(text).because(error.causes.join(": ")).with_exit(error.exit);
            if !is_accepted || error.exit != Exit::Failed {
                return Err(failed.next("correct it on both sides, and repeat the command; or --accept schema"));
            }
            self.operator.warn(&failed.to_string())?;
        }
        Ok(())
    }
}
