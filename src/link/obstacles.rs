//! What would make a link fail, lose data or harm the source. All of it is named at once, before anything is changed.

use std::collections::BTreeMap;

use clap::ValueEnum as _;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;

use super::Link;
use super::database::{LinkDatabase, filled, text_array};
use super::error::LinkError;
use super::record::Risk;
use super::tables::{LinkTable, LinkTables, oids, relations};
use pgherd_answers::view::{counted, server_version};
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_config::backup::shell_quote;
use pgherd_postgres::queries::USER_CODE;

/// The oldest major version of a side.
const OLDEST: u32 = 13;

/// From this version on, a subscription needs no superuser, and applies changes as the owner of each table.
pub(super) const APPLIES_AS_OWNER: u32 = 160_000;

/// For each major version, the first minor one that lets replication into a closed database.
const PASSES_LIMIT: [u32; 5] = [130_019, 140_016, 150_011, 160_007, 170_003];

pub(super) const SUPERUSERS: &str = "SELECT rolname::text FROM pg_roles WHERE rolsuper";

/// The limits that a publisher needs room in, each with a query for what counts against it.
const OF_PUBLISHER: [(&str, &str); 2] =
    [("max_replication_slots", "pg_replication_slots"), ("max_wal_senders", "pg_stat_replication")];

/// The limits that a subscriber needs room in, besides that of its origins.
const OF_SUBSCRIBER: [(&str, &str); 2] = [
    ("max_logical_replication_workers", "pg_subscription WHERE subenabled"),
    ("max_worker_processes", "(SELECT FROM pg_subscription WHERE subenabled UNION ALL SELECT) and_launcher"),
];

/// From this version on, replication origins have a limit of their own.
const LIMITS_ORIGINS: u32 = 180_000;

/// A subscription needs one of each, and one for each of the two tables that it copies at a time.
const ROOM: u32 = 3;

/// Something that a link does not carry.
#[derive(Debug, Deserialize)]
pub(super) struct LeftOut {
    pub(super) text: String,
    /// The other side will lack rows, which a cut-over cannot compute again.
    loses_rows: bool,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct LinkObstacle {
    pub(super) text: String,
    pub(super) next: String,
    /// The OID of the table that `text` is about.
    relation: Option<u32>,
    pub(super) risk: Option<Risk>,
}

impl LinkObstacle {
    pub(super) fn new(text: impl Into<String>, next: impl Into<String>) -> Self {
        Self { text: text.into(), next: next.into(), ..Self::default() }
    }

    pub(super) fn unless_accepted(self, risk: Risk) -> Self {
        Self { risk: Some(risk), ..self }
    }

    /// Adds another way out.
    pub(super) fn or(self, other: &str) -> Self {
        Self { next: format!("{}; or {other}", self.next), ..self }
    }
}

impl From<LinkError> for LinkObstacle {
    fn from(error: LinkError) -> Self {
        Self::new(error.to_string(), error.hint.unwrap_or_default())
    }
}

impl Link<'_> {
    /// Prints the obstacles whose risks are not accepted, and fails if there is one. `what` begins the error.
    pub(super) fn refuse(&self, what: &str, mut obstacles: Vec<LinkObstacle>) -> Result<(), LinkError> {
        let accepted = self.settings().accepted;
        obstacles.retain(|obstacle| obstacle.risk.is_none_or(|risk| !accepted.contains(&risk)));
        for LinkObstacle { text, next, risk, .. } in &obstacles {
            let option =
                risk.and_then(|it| it.to_possible_value()).map(|it| format!("; or --accept {}", it.get_name()));
            self.operator.problem(text)?;
            // Each way out has a line of its own, so that it can be pasted.
            for (index, way) in (next.clone() + &option.unwrap_or_default()).split("; or ").enumerate() {
                let end = if way.starts_with(|first: char| first.is_ascii_uppercase()) { ";" } else { "" };
                self.operator.verbatim(&format!("  {} {way}{end}", if index == 0 { "->" } else { "or" }))?;
            }
        }
        let error = LinkError::new(format!("{what}, because of {}", counted(obstacles.len(), "obstacle")));
        if obstacles.is_empty() { Ok(()) } else { Err(error.next("do what the arrows say, and repeat the command")) }
    }

    /// Names the obstacles that this command has accepted, and that the link does not remember.
    pub(super) fn warn_of_accepted(&self, obstacles: &[LinkObstacle]) -> Result<(), LinkError> {
        let accepted = self.settings().accepted;
        let mut named = obstacles.iter().filter(|it| it.risk.is_some_and(|it| !it.lasts() && accepted.contains(&it)));
        named.try_for_each(|obstacle| self.operator.warn(&format!("accepted: {}", obstacle.text)))
    }

    /// The connection for questions about a whole server. The target's database may not exist yet.
    pub(super) fn server(&self, side: LinkSide) -> &LinkDatabase {
        [self.on(Source), &self.target.server][side]
    }

    pub(super) fn setting_advice(&self, side: LinkSide, name: &str, value: &str) -> String {
        let Some(end) = self.cluster(side) else {
            return format!("set {name} = {value} in its configuration, and restart it");
        };
        let commands = [format!("edit-config {} -p {name}={value}", end.name), format!("roll {}", end.name)];
        commands.map(|words| end.command(&words)).join(" && ")
    }

    /// Those of the settings of both servers, for a new subscription.
    pub(super) async fn server_obstacles(&self, from: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let mut found = Vec::new();
        if self.server(from).value("current_setting('wal_level') <> 'logical'").await? {
            let next = self.setting_advice(from, "wal_level", "logical");
            found.push(LinkObstacle::new(format!("{}: wal_level is not logical", self.label(from)), next));
        }
        let subscriber = self.server(from.other());
        let has_own_limit = subscriber.facts().await?.version >= LIMITS_ORIGINS;
        let origins = if has_own_limit { "max_active_replication_origins" } else { "max_replication_slots" };
        let of_subscriber = OF_SUBSCRIBER.into_iter().chain([(origins, "pg_replication_origin")]);
        let limits = OF_PUBLISHER.map(|it| (from, it)).into_iter().chain(of_subscriber.map(|it| (from.other(), it)));
        for (side, (name, users)) in limits {
            let query = format!("SELECT ARRAY[current_setting('{name}')::int, count(*)] FROM {users}");
            let [limit, used]: [u32; 2] = self.server(side).value(&query).await?;
            if used + ROOM > limit {
                let text = format!("{}: {name} is {limit}, with {used} in use; a link needs {ROOM}", self.label(side));
                found.push(LinkObstacle::new(text, self.setting_advice(side, name, &(used + 2 * ROOM).to_string())));
            }
        }
        if subscriber.facts().await?.version >= APPLIES_AS_OWNER {
            let [dbname, label] = [&self.on(from.other()).address.dbname, subscriber.label()].map(escape_literal);
            found.extend(subscriber.rows(&filled(include_str!("other_role.sql"), &[&dbname, &label])).await?);
        }
        Ok(found)
    }

    /// Those of the versions, the extensions and the collations.
    pub(super) async fn program_obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let (source, target) = (self.on(Source), &self.target.server);
        let [old, new] = [source.facts().await?, target.facts().await?].map(|facts| facts.version / 10_000);
        if old < OLDEST || new < old {
            let text = format!("{} has PostgreSQL {old}, and {} has {new}", source.label(), target.label());
            let next = format!("the source needs {OLDEST} or later, and the cluster at least the source's version");
            return Err(LinkError::new(text).next(next));
        }
        let available = text_array(target.texts("SELECT name::text FROM pg_available_extensions").await?);
        let missing = format!("SELECT extname::text FROM pg_extension WHERE extname <> ALL ({available})");
        let obstacle = |name: &String| {
            let next = "install it on all members; or drop it on the source";
            LinkObstacle::new(format!("{}: extension {name} is not installed", target.label()), next)
                .unless_accepted(Risk::Schema)
        };
        let mut found = Vec::from_iter(source.texts(&missing).await?.iter().map(obstacle));
        let collations = format!(
            "SELECT DISTINCT collname::text FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation \
             WHERE collnamespace = 'pg_catalog'::regnamespace AND NOT attisdropped AND collname <> ALL ({})",
            text_array(target.texts("SELECT collname::text FROM pg_collation").await?)
        );
        for name in source.texts(&collations).await? {
            let next = "install its locale on all members, restart them, and run in the database postgres: \
                        SELECT pg_catalog.pg_import_system_collations('pg_catalog')";
            found.push(LinkObstacle::new(format!("{}: collation {name} is missing", target.label()), next));
        }
        Ok(found)
    }

    /// Those of a publisher's tables and of the rights there.
    pub(super) async fn table_obstacles(
        &self,
        from: LinkSide,
        tables: &LinkTables,
    ) -> Result<Vec<LinkObstacle>, LinkError> {
        let (publisher, subscriber) = (self.on(from), self.server(from.other()));
        let exempt = text_array(subscriber.texts(&format!("{SUPERUSERS} OR rolbypassrls")).await?);
        let values = [
            relations(),
            oids(tables.values()),
            escape_literal(&self.object),
            exempt,
            self.identity_query(tables.values()),
            self.settings().is_both_ways.to_string(),
        ];
        let query = filled(include_str!("obstacles.sql"), &values.each_ref().map(String::as_str));
        let mut found: Vec<LinkObstacle> = publisher.rows(&query).await?;
        let limited = tables.values().find(|table| table.limits_owner());
        found.extend(self.code_obstacles(from, (from, tables), limited).await?);
        let names = BTreeMap::from_iter(tables.iter().map(|(name, table)| (table.oid, name)));
        let refresh = if self.operator.can_exclude() { String::new() } else { self.command("refresh") + " " };
        for obstacle in &mut found {
            if let Some(name) = obstacle.relation.and_then(|oid| names.get(&oid)) {
                obstacle.text = format!("table {name} {}", obstacle.text);
                obstacle.next += &format!("; or {refresh}--exclude {}", shell_quote(name));
            }
            obstacle.text = format!("{}: {}", publisher.label(), obstacle.text);
        }
        Ok(found)
    }

    /// Whether the subscription to this side must apply all changes as its own role, because PostgreSQL applies none as
    /// an owner who lacks the right or is subject to row security. Fails if it would then run a user's code.
    pub(super) async fn must_pass_owners(&self, from: LinkSide) -> Result<bool, LinkError> {
        let Some((table, code)) = self.limited_owner(from).await? else { return Ok(false) };
        self.refuse("the subscription stays as it is", code)?;
        let (name, limit, subscriber) = (table.shown(), table.shown_limit(), self.label(from.other()));
        let who = if self.on(from.other()).facts().await?.is_superuser { "a superuser" } else { "the link's role" };
        let text = format!(
            "{name} {limit}, so {who} applies all changes on {subscriber}. It would also run the functions \
             of checks and indexes that you add there"
        );
        self.operator.warn(&text).map(|()| true)
    }

    /// A table whose owner cannot apply the changes of this side, and the users' code that another role then runs.
    pub(super) async fn limited_owner(
        &self,
        from: LinkSide,
    ) -> Result<Option<(LinkTable, Vec<LinkObstacle>)>, LinkError> {
        // The subscriber's definitions count: an owner may have removed the code on the publisher only. But the rights
        // on the publisher decide which changes arrive.
        let (side, both) = (from.other(), self.both_tables().await?);
        let tables = &both[side];
        let is_limited = |(name, table): &(&String, &LinkTable)| {
            table.limits_owner() || both[from].get(*name).is_some_and(LinkTable::has_unfit_owner)
        };
        let Some((_, limited)) = tables.iter().find(is_limited) else { return Ok(None) };
        let mut found = self.code_obstacles(from, (side, tables), Some(limited)).await?;
        for obstacle in &mut found {
            let table = tables.values().find(|table| Some(table.oid) == obstacle.relation);
            let name = table.map(|table| format!("table {} ", table.shown())).unwrap_or_default();
            obstacle.text = format!("{}: {name}{}", self.label(side), obstacle.text);
        }
        Ok(Some((limited.clone(), found)))
    }

    /// The code that a superuser would run for the changes of `from`, by the definitions of these tables of a side.
    /// `limited`: a table whose changes its owner cannot apply.
    async fn code_obstacles(
        &self,
        from: LinkSide,
        (side, tables): (LinkSide, &LinkTables),
        limited: Option<&LinkTable>,
    ) -> Result<Vec<LinkObstacle>, LinkError> {
        #[derive(Deserialize)]
        struct Exposed {
            relation: u32,
            name: String,
        }
        let (publisher, subscriber) = (self.on(from), self.server(from.other()));
        let (own, theirs) = (publisher.texts(SUPERUSERS).await?, subscriber.texts(SUPERUSERS).await?);
        let is_old = subscriber.facts().await?.version < APPLIES_AS_OWNER;
        let trusted = text_array(own.iter().chain(&theirs));
        let applies_all = (is_old || limited.is_some()).to_string();
        let values = [&trusted, "'{}'", &oids(tables.values()), &text_array(&theirs), &applies_all];
        let query = filled(&[USER_CODE, include_str!("foreign_code.sql")].concat(), &values);
        let text =
            format!("can run the code of another role, with the rights of a superuser of {}", subscriber.label());
        let obstacle = |Exposed { relation, name }| {
            let is_table = tables.values().any(|table| table.oid == relation);
            let text = if is_table { text.clone() } else { format!("materialized view {name} {text}") };
            let next = match limited {
                Some(table) if is_table => {
                    let (name, limit) = (table.shown(), table.shown_limit());
                    format!("remove that code: a superuser applies all changes, because {name} {limit}")
                }
                None if is_table && is_old => format!("upgrade {} to PostgreSQL 16 or later", subscriber.label()),
                Some(_) | None => "give it an owner who is no superuser".to_owned(),
            };
            LinkObstacle { text, next, relation: Some(relation), risk: Some(Risk::Code) }
        };
        let mut found = Vec::from_iter(self.on(side).rows(&query).await?.into_iter().map(obstacle));
        if let Some(table) = limited.filter(|_| self.settings().is_both_ways) {
            let text = table.shown_limit() + ", so a superuser would apply all changes, and run what owners add later";
            let obstacle = LinkObstacle::new(text, "let only one side write").unless_accepted(Risk::Code);
            // The link's own triggers would put each table on the list.
            found.retain(|_| !self.settings().is_last_wins);
            found.push(LinkObstacle { relation: Some(table.oid), ..obstacle });
        }
        Ok(found)
    }

    /// The rights that the source's role lacks for a cut-over, and for the way back if that `is_wanted`.
    pub(super) async fn right_obstacles(&self, is_wanted: bool) -> Result<Vec<LinkObstacle>, LinkError> {
        let (source, facts) = (self.on(Source), self.on(Source).facts().await?);
        if facts.is_superuser {
            return Ok(Vec::new());
        }
        let lacking = async |condition: &str, purpose: &str, statement: &str| {
            let query = format!(
                "SELECT format('%s: role %I may not {purpose}', {}, current_user) AS text, \
                 format('{statement}', current_user, datdba::regrole, datname) AS next FROM pg_database \
                 JOIN pg_roles r ON r.oid = datdba WHERE datname = current_database() AND NOT ({condition})",
                escape_literal(source.label())
            );
            source.rows::<LinkObstacle>(&query).await
        };
        let (owns, close) = ("pg_has_role(datdba, 'USAGE')", "close the database");
        let mut found = lacking(&format!("{owns} OR rolsuper"), close, "GRANT %2$s TO %1$I").await?;
        found.extend(lacking(&format!("{owns} OR NOT rolsuper"), close, "ALTER DATABASE %3$I OWNER TO %1$I").await?);
        let signals = "pg_has_role('pg_signal_backend', 'USAGE')";
        found.extend(lacking(signals, "end sessions", "GRANT pg_signal_backend TO %I").await?);
        if let Some(needed) = PASSES_LIMIT.into_iter().find(|it| (it / 100 * 100..*it).contains(&facts.version)) {
            let text = format!("{}: only a superuser could enter the closed database", source.label());
            found.push(LinkObstacle::new(text, format!("update it to PostgreSQL {}", server_version(needed))));
        }
        if !is_wanted {
            return Ok(found);
        }
        let function = "pg_replication_origin_advance(text, pg_lsn)";
        let advances = format!("has_function_privilege('{function}', 'EXECUTE')");
        let mut back = if facts.version < APPLIES_AS_OWNER {
            // The administrators of cloud services have this right, and may subscribe.
            lacking(&advances, "subscribe before PostgreSQL 16", "ALTER ROLE %I SUPERUSER").await?
        } else {
            let subscribes = "pg_has_role('pg_create_subscription', 'USAGE')";
            let mut back = lacking(subscribes, "subscribe", "GRANT pg_create_subscription TO %I").await?;
            let grant = format!("GRANT EXECUTE ON FUNCTION {function} TO %I");
            back.extend(lacking(&advances, "set where the way back begins", &grant).await?);
            back
        };
        let unwritable = format!(
            "SELECT format('%s: role %I may not apply changes to %s', {}, current_user, oid::regclass) AS text, \
             format('GRANT %s ON %s TO %I', string_agg(it, ', '), oid::regclass, current_user) AS next \
             FROM unnest({}) oid, unnest('{{INSERT,UPDATE,DELETE,TRUNCATE}}'::text[]) it \
             WHERE NOT has_table_privilege(oid, it) GROUP BY oid",
            escape_literal(source.label()),
            oids(self.tables(Source).await?.values().filter(|table| table.has_unfit_owner()))
        );
        back.extend(source.rows(&unwritable).await?);
        Ok(found.into_iter().chain(back.into_iter().map(|it| it.or("--no-way-back"))).collect())
    }

    /// The other subscriptions in the database of a side. `effect`: what is wrong with them.
    pub(super) async fn subscription_obstacles(
        &self,
        side: LinkSide,
        effect: &str,
    ) -> Result<Vec<LinkObstacle>, LinkError> {
        let query = format!(
            "SELECT quote_ident(subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
             WHERE datname = current_database() AND subenabled AND subname <> '{}'",
            self.object
        );
        let obstacle = |name: &String| {
            let text = format!("{}: subscription {name} {effect}", self.label(side));
            LinkObstacle::new(text, format!("ALTER SUBSCRIPTION {name} DISABLE"))
        };
        Ok(self.on(side).texts(&query).await?.iter().map(obstacle).collect())
    }

    /// What a side has, and the other will not get.
    pub(super) async fn left_out(&self, side: LinkSide, tables: &LinkTables) -> Result<Vec<LeftOut>, LinkError> {
        let copied = oids(self.extension_tables(side).await?.values().map(|it| &it.table));
        let values = [&relations(), &oids(tables.values()), &copied, &self.carries_large_objects().to_string()];
        self.on(side).rows(&filled(include_str!("left_out.sql"), &values.map(String::as_str))).await
    }

    /// Before a cut-over, names the rows that stay behind. Some may be newer than the link.
    pub(super) async fn warn_of_leftovers(&self, writer: LinkSide) -> Result<(), LinkError> {
        let (left_out, label) = (self.left_out(writer, &self.tables(writer).await?).await?, self.label(writer.other()));
        let mut rows = left_out.iter().filter(|it| it.loses_rows);
        rows.try_for_each(|it| self.operator.warn(&format!("{label} will lack {}", it.text)))
    }

    /// Warns of the constraints that each side of a two-way link can only check for itself.
    pub(super) async fn warn_of_constraints(&self, tables: &LinkTables) -> Result<(), LinkError> {
        let query = "SELECT format('the unique index %s', indexrelid::regclass) FROM pg_index \
            WHERE indrelid = ANY ($1) AND (indisunique OR indisexclusion) AND NOT indisprimary \
            UNION SELECT format('the foreign key %I of %s', conname, conrelid::regclass) FROM pg_constraint \
            WHERE conrelid = ANY ($1) AND contype = 'f' ORDER BY 1";
        let sides = format!("{} and {}", self.label(Source), self.label(Target));
        let found = self.on(Source).texts(&filled(query, &[&oids(tables.values())])).await?;
        found.iter().try_for_each(|it| self.operator.warn(&format!("simultaneous changes on {sides} can violate {it}")))
    }
}
