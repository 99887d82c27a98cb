//! What keeps an ordinary application from writing on a primary that runs. The agent of the primary tries that.

use super::clients::OF_CLIENTS;
use super::facts::Facts;
use super::found::{Condition, Found};
use super::kind::{Kind, kinds};
use super::repairs::removal_from_file;
use super::settings::{READ_ONLY_PARAMETER, SETTINGS_DIFFER, change};
use crate::view::{Groups, Part, Runbook, Step, span, sql_name, sql_text};
use pgherd_cluster::symptoms::{ConnectionLimit, LockHolder, ReadOnlyOrigin, WriteObstacle};
use pgherd_cluster::tags::as_boolish;
use pgherd_config::by_role::SettingsRole;

const OUTAGE: Kind = Kind::outage("leader").see(Runbook::CommitsHang).explains_own(OF_CLIENTS);

kinds! {
    /// `default_transaction_read_only` is on for all sessions of the primary.
    READ_ONLY = OUTAGE.see(Runbook::Settings).explains(&[SETTINGS_DIFFER]);
    /// `default_transaction_read_only` is on for one database.
    DATABASE_READ_ONLY = Kind::notice("settings").explains_own(OF_CLIENTS);
    /// Statements have waited for 10 s for the lock of a table, or for 30 s for the rows of an idle transaction.
    STATEMENTS_LOCKED = OUTAGE.explains(&[CONNECTIONS_USED_UP, WRITES_PILE_UP]);
    /// At least four statements that write in one database have each run for 30 s. A batch job may intend that.
    WRITES_PILE_UP = Kind::notice("clients").see(Runbook::CommitsHang);
    /// The primary or one of its databases has no connection left for ordinary roles.
    CONNECTIONS_USED_UP = OUTAGE.see(Runbook::ConnectionsRefused);
    /// PostgreSQL assigns no more transaction IDs, to prevent their wraparound.
    WRAPAROUND_STOP = OUTAGE.see(Runbook::DataDamaged);
    /// The leader's agent reports an obstacle to writes that only a later version knows.
    WRITES_FAIL = OUTAGE;
    /// The leader runs Patroni or an earlier agent, which do not try whether applications can write.
    WRITES_UNTRIED = Kind::doubt("servers");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for (part, row) in facts.view.parts.iter().filter_map(|part| Some((part, part.primary()?))) {
        let Some(obstacles) = &row.report.write_obstacles else {
            let text = format!("the agent of {} has not tried whether applications can write", row.name);
            found.raise(WRITES_UNTRIED, text).on(&row.name).say("try it yourself, or let this version of pgherd lead");
            continue;
        };
        for obstacle in obstacles {
            if let Some(condition) = raise(facts, part, &row.name, obstacle, found) {
                condition.on(&row.name);
            }
        }
    }
}

fn raise<'a>(
    facts: &Facts<'_>,
    part: &Part,
    name: &str,
    obstacle: &WriteObstacle,
    found: &'a mut Found,
) -> Option<&'a mut Condition> {
    let target = facts.view.target(part);
    Some(match obstacle {
        // The files `clients` and `leader` raise these.
        WriteObstacle::ClientsFail { .. } | WriteObstacle::NoAnswer => return None,
        WriteObstacle::ReadOnly { origin } => read_only(facts, part, name, origin, found),
        WriteObstacle::NoConnections { of, limit, role } => {
            let place = match of {
                ConnectionLimit::Server => name.to_owned(),
                ConnectionLimit::Database(database) => format!("database {database}"),
            };
            let text =
                format!("all {limit} connections of {place} for applications are in use, most of them by {role}");
            let end = format!("{END_SESSIONS} usename = {} AND state = $$idle$$", sql_text(role));
            let end = target.sql_on(name, &[&end]).remark("ends its idle sessions; then make its pools smaller");
            found.raise(CONNECTIONS_USED_UP, text).next(end)
        }
        WriteObstacle::Locked { database, holder: LockHolder::Session { pid, role, is_idle, since } } => {
            let text = format!("statements in database {database} wait for a lock of process {pid} of {role}");
            let age = span(facts.now.saturating_sub(*since));
            let age = format!("its transaction began {age} ago{}", if *is_idle { ", and is idle" } else { "" });
            // When the operator pastes this, the process may have begun another transaction.
            let end = format!(
                "{END_SESSIONS} pid = {pid} AND xact_start < pg_catalog.to_timestamp({})",
                since.saturating_add(1)
            );
            let end = target.sql_on(name, &[&end]).remark("rolls its transaction back");
            found.raise(STATEMENTS_LOCKED, text).detail(age).next(end)
        }
        WriteObstacle::Locked { database, holder: LockHolder::Prepared(id) } => {
            let text = format!("statements in database {database} wait for a lock of the prepared transaction {id}");
            let end = target.sql_in(database, &[&format!("ROLLBACK PREPARED {}", sql_text(id))]);
            let condition = found.raise(STATEMENTS_LOCKED, text).say("let its transaction manager complete it");
            // Citus has committed the other halves of its own transactions, and the agents complete these.
            let is_plain = facts.view.groups == Groups::Plain;
            condition.steps(is_plain.then(|| end.lead("only if no other system has committed its part")))
        }
        WriteObstacle::PileUp { database } => {
            let text = format!("writes pile up in database {database}: several statements have run for over 30 s");
            let show = target.sql_on(name, &[LONG_STATEMENTS]);
            found.raise(WRITES_PILE_UP, text).next(show.remark("shows them; pg_cancel_backend(PID) ends one"))
        }
        WriteObstacle::Wraparound { database } => {
            let text = format!("{name} refuses writes, to prevent a wraparound of transaction IDs in {database}");
            let vacuum = target.sql_in(database, &["VACUUM"]);
            let holders =
                target.sql_on(name, &[OLD_TRANSACTIONS]).lead("if that is not enough, first end the oldest of");
            found.raise(WRAPAROUND_STOP, text).next(vacuum).next(holders)
        }
        WriteObstacle::Other => {
            let text = format!("applications cannot write on {name}, for a reason that this version does not know");
            found.raise(WRITES_FAIL, text).next(target.ctl("explain", &[]).on(name))
        }
    })
}

/// Lists what keeps vacuum from freezing rows.
const OLD_TRANSACTIONS: &str = "SELECT age(transaction), $$prepared$$, gid FROM pg_prepared_xacts \
    UNION SELECT greatest(age(backend_xid), age(backend_xmin)), $$session$$, pid::text FROM pg_stat_activity \
    UNION SELECT greatest(age(xmin), age(catalog_xmin)), $$slot$$, slot_name FROM pg_replication_slots \
    ORDER BY 1 DESC NULLS LAST LIMIT 5";

const LONG_STATEMENTS: &str = "SELECT pid, now() - query_start AS age, wait_event, query FROM pg_stat_activity \
    WHERE state = $$active$$ AND backend_type = $$client backend$$ ORDER BY 2 DESC LIMIT 10";

const END_SESSIONS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE";

fn read_only<'a>(
    facts: &Facts<'_>,
    part: &Part,
    name: &str,
    origin: &ReadOnlyOrigin,
    found: &'a mut Found,
) -> &'a mut Condition {
    let target = facts.view.target(part);
    let reset = |object: &str| {
        let statement = format!("BEGIN READ WRITE; ALTER {object} RESET {READ_ONLY_PARAMETER}; COMMIT");
        target.sql_on(name, &[&statement]).remark("for new sessions")
    };
    let reload = || target.ctl("reload", &[name]);
    let (place, step): (&str, Step) = match origin {
        ReadOnlyOrigin::Database(database) => {
            let text = format!("by {READ_ONLY_PARAMETER}, clients cannot write in database {database}");
            let step = reset(&format!("DATABASE {}", sql_name(database))).lead("unless that is intended");
            return found.raise(DATABASE_READ_ONLY, text).next(step);
        }
        ReadOnlyOrigin::AlterSystem => {
            let statement = format!("ALTER SYSTEM RESET {READ_ONLY_PARAMETER}");
            ("ALTER SYSTEM", target.sql_on(name, &[&statement, "SELECT pg_reload_conf()"]))
        }
        ReadOnlyOrigin::AllRoles => ("ALTER ROLE ALL", reset("ROLE ALL")),
        ReadOnlyOrigin::File(file) => (file, removal_from_file(name, READ_ONLY_PARAMETER, file).then(reload())),
        ReadOnlyOrigin::Agent => match SettingsRole::Primary.parameter(&part.config, READ_ONLY_PARAMETER) {
            Some(value) if as_boolish(value) == Some(true) => (
                "the dynamic configuration",
                change(facts, part, SettingsRole::Primary, &[(READ_ONLY_PARAMETER, "off")]),
            ),
            Some(_) | None => ("its own file", reload().lead(format!("remove it from the file of {name}; then"))),
        },
    };
    let text = format!("{name} leads, but clients cannot write: {place} has switched {READ_ONLY_PARAMETER} on");
    found.raise(READ_ONLY, text).next(step)
}
