//! Tries on the source what would fail only later: in the copy of a table, or when the way back begins.

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;

use super::Link;
use super::database::filled;
use super::error::LinkError;
use super::obstacles::{APPLIES_AS_OWNER, LinkObstacle};
use super::record::Risk;
use super::tables::{LinkTable, LinkTables, oids};
use pgherd_cluster::link::LinkSide::{Source, Target};
use pgherd_config::backup::shell_quote;

/// The rows of a table on which its expressions are tried.
const SAMPLE: usize = 1_000;

/// A row of `expressions.sql`.
#[derive(Deserialize)]
struct TableExpression {
    relation: u32,
    expression: String,
    /// The statements that give its functions a search path.
    advice: String,
    /// Its functions do not depend on the search path of the session.
    has_paths: bool,
    /// The table's owner may use the schemas of its functions, which only the trial needs.
    owner_can_name: bool,
    /// The statements that let the table's owner run its functions, if it may not.
    missing_grants: Option<String>,
}

impl Link<'_> {
    /// The checks of the source that are `NOT VALID`, and would refuse the copy of an old row.
    pub(super) async fn check_obstacles(&self, tables: &LinkTables) -> Result<Vec<LinkObstacle>, LinkError> {
        let checks = "ARRAY(SELECT json_build_array(conrelid::int8, conname, pg_get_expr(conbin, conrelid)) \
                      FROM pg_constraint WHERE contype = 'c' AND NOT convalidated AND conrelid <> 0)";
        let (source, mut found) = (self.on(Source), Vec::new());
        for (oid, name, check) in source.value::<Vec<(u32, String, String)>>(checks).await? {
            let Some(table) = tables.values().find(|table| table.oid == oid) else { continue };
            let query = format!("SELECT 'true'::text FROM ONLY {} WHERE NOT ({check}) LIMIT 1", table.sql());
            // A missing right is an obstacle of its own.
            if source.read::<bool>(table, &query).await.is_ok_and(|rows| !rows.is_empty()) {
                let text = format!("{}: rows of table {} violate its check {name}", source.label(), table.shown());
                found.push(LinkObstacle::new(text, "correct them").or("drop the check until they are copied"));
            }
        }
        Ok(found)
    }

    /// The checks, indexes and generated columns whose functions fail without a search path, as in a subscription.
    pub(super) async fn expression_obstacles(&self, tables: &LinkTables) -> Result<Vec<LinkObstacle>, LinkError> {
        let trusts_code = self.settings().accepted.contains(&Risk::Code).to_string();
        let query = filled(include_str!("expressions.sql"), &[&oids(tables.values()), &trusts_code]);
        let (source, mut found) = (self.on(Source), Vec::new());
        let applies_as_owner = self.target.server.facts().await?.version >= APPLIES_AS_OWNER
            && !tables.values().any(LinkTable::limits_owner);
        for it in source.rows::<TableExpression>(&query).await? {
            let Some(table) = tables.values().find(|table| table.oid == it.relation) else { continue };
            let (label, name, expression) = (source.label(), table.shown(), &it.expression);
            let failure =
                |cause: &str| format!("{label}: the copy of table {name} would fail at {expression}: {cause}");
            let values = format!("SELECT ROW({expression})::text AS it FROM ONLY {} LIMIT {SAMPLE}", table.sql());
            let tried = match it.missing_grants {
                Some(grants) if applies_as_owner => {
                    let text = failure(&format!("its owner {} may not run that", table.owner));
                    let next = format!("if the owner may have that right: {grants}");
                    found.push(LinkObstacle::new(text, next).or(&format!("--exclude {}", shell_quote(&name))));
                    continue;
                }
                None if it.owner_can_name => {
                    source.read::<u64>(table, &format!("SELECT count(it)::text FROM ({values}) s")).await
                }
                Some(_) | None => Ok(Vec::new()),
            };
            match tried {
                Err(error) => found.push(LinkObstacle::new(failure(&error.causes.join(": ")), it.advice)),
                Ok(rows) if it.has_paths || rows.iter().any(|count| *count > 0) => {}
                Ok(_) => self.operator.warn(&format!(
                    "{label}: {expression} of table {name} could not be tried. It would stop the link if it \
                     needs a search path; this prevents that: {}",
                    it.advice
                ))?,
            }
        }
        Ok(found)
    }

    /// Fails if the source cannot reach the cluster, or `pg_hba` refuses it there. The link's role does not exist
    /// yet, so the login gets as far as a refusal that names it.
    pub(super) async fn try_way_back(&self) -> Result<(), LinkError> {
        let (source, name) = (self.on(Source), &self.object);
        let statement = format!(
            "CREATE SUBSCRIPTION pgherd_trial CONNECTION {} PUBLICATION {name} WITH (enabled = false, create_slot = false); \
             DO {}",
            self.connection(Target, false).await?,
            escape_literal(&format!("BEGIN RAISE '{name}'; END"))
        );
        let cause = source.define_quietly(&statement).await.err().map(|error| error.causes.join(": "));
        let is_refused = |cause: &String| cause.contains("pg_hba.conf") || !cause.contains(name);
        let Some(cause) = cause.filter(is_refused) else { return Ok(()) };
        let error = LinkError::new(format!("{} cannot log in to {}", source.label(), self.label(Target)));
        Err(error.because(cause).next(format!("let it reach all members, and allow the role {name} in their pg_hba")))
    }
}
