//! One direction of a link: the publication and the slot on one side, and the subscription on the other.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::Link;
use super::database::listed;
use super::error::{LinkError, Look};
use super::obstacles::APPLIES_AS_OWNER;
use super::tables::{LinkTable, oids, shown_name};
use pgherd_cluster::link::LinkSide;
use pgherd_config::Keepalive;
use pgherd_operations::waiter::Waiter;
use pgherd_postgres::client::libpq::Keywords;
use pgherd_postgres::client::pgpass::escape_value;

/// From this version on, standbys synchronise slots that have the option `failover`.
pub(super) const SYNCHRONISES_SLOTS: u32 = 170_000;

/// From this version on, every role can read the OID of a subscription.
const SHOWS_SUBSCRIPTIONS: u32 = 140_000;

/// A dead connection is noticed after two thirds of these times: while changes stream, and while tables are copied.
/// A connection also counts as dead while its receiver is busy, and then the copy of a table begins again.
const TTL: [Duration; 2] = [Duration::from_secs(8), Duration::from_secs(90)];

/// Settings of the sender. With row security, it would silently copy only some rows.
const SENDER: &str = "-c row_security=off -c statement_timeout=0 -c idle_in_transaction_session_timeout=0 \
                      -c datestyle=ISO -c intervalstyle=postgres -c extra_float_digits=3 -c role=none \
                      -c default_transaction_read_only=off";

/// From this version on, `transaction_timeout` exists. It also ends the processes of a subscription.
const LIMITS_TRANSACTIONS: u32 = 170_000;

/// How long the processes of a disabled subscription may take to end.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// After this time, the operator is told what a new slot waits for.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// Time between two looks for a mark. Clients wait for one in a cut-over.
const MARK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Deserialize)]
pub(super) struct SubscriptionState {
    pub(super) oid: u32,
    pub(super) is_enabled: bool,
    /// The process that applies changes.
    pub(super) worker: Option<i32>,
    /// The tables that are not copied yet.
    #[serde(deserialize_with = "shown_names")]
    pub(super) unready: Vec<String>,
}

fn shown_names<'de, D: serde::Deserializer<'de>>(pairs: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::<(String, String)>::deserialize(pairs)?.iter().map(|(schema, name)| shown_name(schema, name)).collect())
}

#[derive(Debug, Deserialize)]
pub(super) struct LinkSlot {
    pub(super) is_lost: bool,
    /// The WAL that the subscriber has not confirmed.
    pub(super) behind_bytes: u64,
}

fn keepalive(is_copying: bool) -> Keepalive {
    Keepalive::for_ttl(TTL[usize::from(is_copying)])
}

/// `version`: that of the publisher.
fn sender_options(is_copying: bool, version: u32) -> String {
    let newer = if version >= LIMITS_TRANSACTIONS { " -c transaction_timeout=0" } else { "" };
    format!("{} {SENDER}{newer}", keepalive(is_copying).server_options())
}

impl Link<'_> {
    /// The subscription to the changes of this side.
    pub(super) async fn subscription(&self, from: LinkSide) -> Result<Option<SubscriptionState>, LinkError> {
        let facts = self.on(from.other()).facts().await?;
        let subscriptions = match facts.is_superuser || facts.version >= SHOWS_SUBSCRIPTIONS {
            true => "pg_subscription s",
            false => "(SELECT subid AS oid, subname FROM pg_stat_subscription) s JOIN pg_subscription USING (subname)",
        };
        let query = format!(
            "SELECT s.oid::int8, subenabled AS is_enabled, \
               (SELECT min(pid) FROM pg_stat_subscription WHERE subid = s.oid AND relid IS NULL) AS worker, \
               ARRAY(SELECT json_build_array(nspname, relname) FROM pg_subscription_rel \
                     JOIN pg_class c ON c.oid = srrelid JOIN pg_namespace n ON n.oid = relnamespace \
                     WHERE srsubid = s.oid AND srsubstate <> 'r' ORDER BY nspname, relname) AS unready \
             FROM {subscriptions} JOIN pg_database d ON d.oid = subdbid \
             WHERE datname = current_database() AND subname = '{}'",
            self.object
        );
        Ok(self.on(from.other()).rows(&query).await?.pop())
    }

    pub(super) async fn slot(&self, from: LinkSide) -> Result<Option<LinkSlot>, LinkError> {
        let query = format!(
            "SELECT wal_status IS NOT DISTINCT FROM 'lost' AS is_lost, \
               greatest(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::int8 AS behind_bytes \
             FROM pg_replication_slots WHERE slot_name = '{}' AND database = current_database()",
            self.object
        );
        Ok(self.on(from).rows(&query).await?.pop())
    }

    pub(super) async fn has_publication(&self, from: LinkSide) -> Result<bool, LinkError> {
        self.on(from).has(&format!("SELECT FROM pg_publication WHERE pubname = '{}'", self.object)).await
    }

    async fn has_role(&self, side: LinkSide) -> Result<bool, LinkError> {
        self.on(side).has(&format!("SELECT FROM pg_roles WHERE rolname = '{}'", self.object)).await
    }

    /// Publishes exactly these tables, with the filters that they have. In a cluster, a role of the link may read them,
    /// so that the other side never has a superuser's password.
    pub(super) async fn publish(&self, from: LinkSide, tables: &[&LinkTable]) -> Result<(), LinkError> {
        let (publisher, name) = (self.on(from), &self.object);
        let mut names = Vec::from_iter(tables.iter().map(|table| table.sql()).chain(["pgherd_link.marks".to_owned()]));
        self.set_identities(from).await?;
        let mut filtered = Vec::new();
        if self.settings().is_last_wins {
            names.extend(publisher.tables_of_senders("changes").await?.iter().map(LinkTable::sql));
            let query = format!(
                "ARRAY(SELECT prrelid::int8 FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
                 WHERE pubname = '{name}' AND prqual IS NOT NULL)"
            );
            let oids: BTreeSet<u32> = publisher.value(&query).await?;
            filtered.extend(tables.iter().map(|table| oids.contains(&table.oid)));
        }
        let filter = |index| if filtered.get(index) == Some(&true) { " WHERE (false)" } else { "" };
        let only = listed(names.iter().enumerate().map(|(index, name)| format!("ONLY {name}{}", filter(index))));
        let (verb, word) = if self.has_publication(from).await? { ("ALTER", "SET") } else { ("CREATE", "FOR") };
        publisher.define(&format!("{verb} PUBLICATION {name} {word} TABLE {only}")).await?;
        if self.cluster(from).is_none() {
            return Ok(());
        }
        let schemas = format!(
            "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = ANY ({}) UNION SELECT 'pgherd_link'",
            oids(tables.iter().copied())
        );
        let statements = format!(
            "{} ROLE {name} LOGIN REPLICATION BYPASSRLS; GRANT CONNECT ON DATABASE {} TO {name}; \
             GRANT USAGE ON SCHEMA {} TO {name}; GRANT SELECT ON {} TO {name}",
            if self.has_role(from).await? { "ALTER" } else { "CREATE" },
            escape_identifier(&publisher.address.dbname),
            listed(publisher.texts(&schemas).await?),
            listed(names)
        );
        publisher.run(&statements).await
    }

    /// The connection string of the subscription, as a constant.
    pub(super) async fn connection(&self, from: LinkSide, is_copying: bool) -> Result<String, LinkError> {
        let publisher = self.on(from);
        let options = sender_options(is_copying, publisher.facts().await?.version);
        let (address, mut keywords) = (&publisher.address, Keywords::new());
        let mut own = keepalive(is_copying).keywords(&keywords);
        if self.cluster(from).is_some() {
            own.extend([("user", self.object.clone()), ("password", self.secrets.password.clone())]);
            // The other side lacks the cluster's certificate authority. The password proves the server instead.
            if publisher.value("current_setting('ssl')::bool").await? {
                own.extend(["sslmode", "channel_binding"].map(|name| (name, "require".to_owned())));
            }
        } else {
            keywords.clone_from(&self.secrets.source);
        }
        let (hosts, ports): (Vec<_>, Vec<_>) =
            address.servers.iter().map(|it| (it.0.clone(), it.1.to_string())).unzip();
        own.extend([("host", hosts.join(",")), ("port", ports.join(",")), ("dbname", address.dbname.clone())]);
        own.extend((hosts.len() > 1).then(|| ("target_session_attrs", "read-write".to_owned())));
        keywords.extend(own.into_iter().chain([("options", options)]).map(|(name, value)| (name.to_owned(), value)));
        let pairs = keywords.iter().map(|(name, value)| format!("{name}={}", escape_value(value)));
        Ok(escape_literal(&Vec::from_iter(pairs).join(" ")))
    }

    /// Lets the role that owns the subscription on this side work for long. The limit stays for all other roles.
    async fn lift_transaction_limit(&self, side: LinkSide) -> Result<(), LinkError> {
        let (database, facts) = (self.on(side), self.on(side).facts().await?);
        let in_files =
            "UNION ALL SELECT 0, setting FROM pg_file_settings WHERE name = 'transaction_timeout' AND applied";
        let limit = format!(
            "SELECT it <> '0' FROM (SELECT 1 + sign(setdatabase::int8) + 2 * sign(setrole::int8), split_part(it, '=', 2) \
               FROM pg_db_role_setting, unnest(setconfig) it WHERE it ~ '^transaction_timeout=' \
               AND setrole IN (0, quote_ident(current_user)::regrole) \
               AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())) \
             {}) limits (rank, it) ORDER BY rank DESC LIMIT 1",
            if facts.is_superuser { in_files } else { "" }
        );
        if facts.version < LIMITS_TRANSACTIONS || database.value::<Option<bool>>(&limit).await? != Some(true) {
            return Ok(());
        }
        let name = escape_identifier(&database.address.dbname);
        let lift = format!("ALTER ROLE CURRENT_USER IN DATABASE {name} SET transaction_timeout = 0");
        self.operator
            .warn(&format!("a time limit would stop the subscription, so {} gets: {lift}", database.label()))?;
        database.run(&lift).await
    }

    /// Creates the subscription disabled, or gives it the present addresses, password and settings. `is_copying`: it
    /// is to copy tables next.
    pub(super) async fn subscribe(&self, from: LinkSide, is_copying: bool) -> Result<(), LinkError> {
        let (subscriber, name, settings) = (self.on(from.other()), &self.object, self.settings());
        let connection = self.connection(from, is_copying).await?;
        let mut options = format!("synchronous_commit = {}", if settings.is_fast { "off" } else { "on" });
        if subscriber.facts().await?.version >= APPLIES_AS_OWNER {
            options += &format!(", run_as_owner = {}", self.must_pass_owners(from).await?);
        }
        self.lift_transaction_limit(from.other()).await?;
        if self.cluster(from).is_some() {
            let verifier = scram_sha_256(self.secrets.password.as_bytes());
            let sender = sender_options(is_copying, self.on(from).facts().await?.version);
            // Some minor versions of the subscriber replace `options`, so the role has them, too.
            let changes = sender.split_whitespace().filter(|word| *word != "-c").map(|it| format!("SET {it}"));
            let changes = changes.chain([format!("PASSWORD {}", escape_literal(&verifier))]);
            self.on(from)
                .define_quietly(&String::from_iter(changes.map(|it| format!("ALTER ROLE {name} {it};"))))
                .await?;
        }
        let statement = if self.subscription(from).await?.is_some() {
            format!("ALTER SUBSCRIPTION {name} CONNECTION {connection}; ALTER SUBSCRIPTION {name} SET ({options})")
        } else {
            if subscriber.facts().await?.version.min(self.on(from).facts().await?.version) >= SYNCHRONISES_SLOTS {
                options += ", failover = true";
            }
            options += if settings.is_both_ways { ", origin = none" } else { "" };
            format!(
                "CREATE SUBSCRIPTION {name} CONNECTION {connection} PUBLICATION {name} \
                 WITH (enabled = false, create_slot = false, copy_data = {is_copying}, {options})"
            )
        };
        subscriber.define_quietly(&statement).await.map_err(|error| {
            let (here, there) = (subscriber.label(), self.label(from));
            error.next(format!("all servers of {here} must be able to log in to {there}; then repeat the command"))
        })?;
        if let Some(cluster) = self.cluster(from.other()) {
            let patch = json!({"postgresql": {"parameters": {"wal_retrieve_retry_interval": "500ms"}}});
            cluster.configure("/postgresql/parameters/wal_retrieve_retry_interval", false, patch).await?;
        }
        self.save(|settings| settings.servers[from].clone_from(&self.on(from).address.servers)).await
    }

    /// Creates the slot for a subscription that has never run. It waits for all open transactions of the server.
    pub(super) async fn create_slot(&self, from: LinkSide) -> Result<(), LinkError> {
        let (publisher, name) = (self.on(from), &self.object);
        let is_synchronised = publisher.facts().await?.version >= SYNCHRONISES_SLOTS;
        let failover = if is_synchronised { ", failover => true" } else { "" };
        let mut created = std::pin::pin!(async {
            // The slot of a killed command may be incomplete, and then ends with its session.
            let own = format!("SELECT FROM pg_replication_slots WHERE slot_name = '{name}'");
            let mut waiter = Waiter::default();
            while publisher.has(&format!("{own} AND confirmed_flush_lsn IS NULL")).await? {
                waiter.pause().await;
            }
            let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput'{failover})::text");
            publisher.slowly(&format!("SET LOCAL lock_timeout = 0; {create} WHERE NOT EXISTS ({own})")).await
        });
        if let Ok(result) = timeout(QUIET_WAIT, &mut created).await {
            result?;
        } else {
            let open = "SELECT 'process ' || pid FROM pg_stat_activity WHERE backend_xid IS NOT NULL \
                        UNION ALL SELECT format('prepared transaction %L', gid) FROM pg_prepared_xacts";
            let open = listed(publisher.second().texts(open).await?);
            self.operator
                .message(&format!("The slot waits for the open transactions of {}: {open}", publisher.label()))?;
            created.await?;
        }
        let Some(cluster) = self.cluster(from).filter(|_| !is_synchronised) else { return Ok(()) };
        let slot = json!({"type": "logical", "database": publisher.address.dbname, "plugin": "pgoutput"});
        cluster.configure(&format!("/slots/{name}"), false, json!({"slots": {name: slot}})).await
    }

    /// Starts the subscription unless it runs. It skips the publisher's changes before the LSN `position`.
    pub(super) async fn enable(&self, from: LinkSide, position: Option<&str>) -> Result<(), LinkError> {
        let Some(found) = self.subscription(from).await?.filter(|it| !it.is_enabled) else { return Ok(()) };
        let skip = position
            .map(escape_literal)
            .map(|lsn| format!("SELECT pg_catalog.pg_replication_origin_advance('pg_{}', {lsn});", found.oid));
        self.on(from.other())
            .define(&format!("{}ALTER SUBSCRIPTION {} ENABLE", skip.unwrap_or_default(), self.object))
            .await
    }

    /// Makes the subscription take over the tables of the publication.
    pub(super) async fn refresh_subscription(&self, from: LinkSide, copies: bool) -> Result<(), LinkError> {
        let refresh = format!("ALTER SUBSCRIPTION {} REFRESH PUBLICATION WITH (copy_data = {copies})", self.object);
        self.on(from.other()).run(&refresh).await
    }

    /// Drops the subscription without a connection to the publisher.
    pub(super) async fn unsubscribe(&self, from: LinkSide) -> Result<(), LinkError> {
        if self.subscription(from).await?.is_none() {
            return Ok(());
        }
        let (subscriber, name) = (self.on(from.other()), &self.object);
        subscriber.define(&format!("ALTER SUBSCRIPTION {name} DISABLE")).await?;
        subscriber.define(&format!("ALTER SUBSCRIPTION {name} SET (slot_name = NONE); DROP SUBSCRIPTION {name}")).await
    }

    /// Drops the slot, the publication and the role.
    pub(super) async fn unpublish(&self, from: LinkSide) -> Result<(), LinkError> {
        let (publisher, name) = (self.on(from), &self.object);
        if let Some(cluster) = self.cluster(from) {
            cluster.configure(&format!("/slots/{name}"), true, json!({"slots": {name: null}})).await?;
            if self.has_role(from).await? {
                self.drop_role(from).await?;
            }
        }
        self.drop_slots(from, &format!("^{name}$")).await?;
        publisher.define(&format!("DROP PUBLICATION IF EXISTS {name}")).await
    }

    /// A restored dump has the role's permissions in another database. The role then stays, without any power.
    async fn drop_role(&self, side: LinkSide) -> Result<(), LinkError> {
        let (database, name) = (self.on(side), &self.object);
        let disarm = format!("ALTER ROLE {name} NOLOGIN NOREPLICATION NOBYPASSRLS PASSWORD NULL");
        database.run(&format!("DROP OWNED BY {name}; {disarm}")).await?;
        let Err(error) = database.run(&format!("DROP ROLE {name}")).await else { return Ok(()) };
        let (label, cause) = (database.label(), error.causes.join(": "));
        self.operator.warn(&format!("{label} keeps the role {name}, which cannot log in any more: {cause}"))
    }

    /// Drops the slots whose names match a regular expression, and sees them gone.
    async fn drop_slots(&self, from: LinkSide, pattern: &str) -> Result<(), LinkError> {
        let drop = format!(
            "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text \
             ELSE pg_drop_replication_slot(slot_name)::text END \
             FROM pg_replication_slots WHERE slot_name ~ '{pattern}' AND database = current_database()"
        );
        let used = || LinkError::new(format!("a slot of the link is still in use on {}", self.label(from)));
        let look = async || match self.on(from).texts(&drop).await {
            Ok(found) if found.is_empty() => Ok(Look::Done(())),
            result => Ok(Look::NotYet(result.and_then(|_| Err(used().next("repeat the command"))))),
        };
        Waiter::every(5 * MARK_INTERVAL).until(STOP_LIMIT, look).await
    }

    /// Removes this direction from both sides.
    pub(super) async fn remove_stream(&self, from: LinkSide) -> Result<(), LinkError> {
        let copying = self.subscription(from).await?.filter(|found| !found.unready.is_empty());
        self.unsubscribe(from).await?;
        if let Some(SubscriptionState { oid, .. }) = copying {
            let system: String = self.on(from.other()).value("(pg_control_system()).system_identifier::text").await?;
            self.drop_slots(from, &format!("^pg_{oid}_sync_[0-9]+_{system}$")).await?;
        }
        self.unpublish(from).await
    }

    /// Writes a mark. It is a time, so it exceeds one that a failover has lost.
    pub(super) async fn mark(&self, from: LinkSide) -> Result<u64, LinkError> {
        let update = format!(
            "UPDATE pgherd_link.marks SET number = greatest(number + 1, (extract(epoch FROM now()) * 1e6)::int8) \
             WHERE side = '{}' RETURNING number::text",
            from.word()
        );
        let written = self.on(from).parsed(&self.on(from).texts(&update).await?)?.pop();
        written.ok_or_else(|| LinkError::new(format!("the table pgherd_link.marks of {} is empty", self.label(from))))
    }

    /// Whether the other side has this mark within the limit, and so all changes that were committed before it.
    pub(super) async fn arrives(&self, from: LinkSide, mark: u64, limit: Duration) -> Result<bool, LinkError> {
        let query = format!("SELECT FROM pgherd_link.marks WHERE side = '{}' AND number >= {mark}", from.word());
        let subscriber = self.on(from.other());
        let look = async || Ok(if subscriber.has(&query).await? { Look::Done(true) } else { Look::NotYet(Ok(false)) });
        Waiter::every(MARK_INTERVAL).until(limit, look).await
    }

    /// How long a new mark takes; `None`: longer than the limit.
    pub(super) async fn lag(&self, from: LinkSide, limit: Duration) -> Result<Option<Duration>, LinkError> {
        let (mark, began) = (self.mark(from).await?, Instant::now());
        Ok(self.arrives(from, mark, limit).await?.then(|| began.elapsed()))
    }
}
