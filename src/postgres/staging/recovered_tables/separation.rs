//! Moves the selected tables of the restored copy into a schema of their own, without what refers to the outside: a
//! foreign key would lock a table of the running cluster, and a trigger may need functions that are gone.

use std::collections::BTreeMap;

use crate::PgError;
use crate::client::connection::PgSession;
use pgherd_cluster::lost_tables::{RecoveredTable, RecoveredTables, TableSelection};

use super::{HAS_SCHEMA, Transfer, exists, failed, put_back, quoted, refused, run_each, texts};

/// The kind of a table, and whether an extension owns it.
const TABLE: &str = "SELECT relkind::text, EXISTS (SELECT FROM pg_depend \
                     WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') FROM pg_class c WHERE oid = $1";

const TABLES_OF_SCHEMA: &str = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                                WHERE n.nspname = $1 AND c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM pg_depend \
                                WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

/// Tables whose name contains this text, or is part of it.
const SIMILAR: &str = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_class c \
                       JOIN pg_namespace n ON n.oid = c.relnamespace \
                       WHERE c.relkind IN ('r', 'p') AND n.nspname NOT IN ('pg_catalog', 'information_schema') \
                       AND (strpos(lower(c.relname), $1) > 0 OR strpos($1, lower(c.relname)) > 0) ORDER BY 1 LIMIT 3";

/// Adds the tables, with their partitions and children, to those to copy.
const TAKE: &str = "WITH RECURSIVE tree(t) AS (SELECT unnest($1::oid[]) \
                    UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = t) INSERT INTO taken TABLE tree";

/// Two of the tables, or of their indexes and sequences, that cannot be in one schema.
const NAMESAKES: &str = "SELECT string_agg(oid::regclass::text, ' and ' ORDER BY oid) FROM pg_class c \
                         WHERE oid IN (TABLE taken) OR oid IN (SELECT indexrelid FROM pg_index JOIN taken ON t = indrelid) \
                         GROUP BY relname HAVING count(*) > 1 ORDER BY min(relkind::text) DESC LIMIT 1";

/// The statements that separate the tables from their parents.
const PARENTS: &str = "SELECT format(CASE WHEN c.relispartition THEN 'ALTER TABLE %1$s DETACH PARTITION %2$s' \
                       ELSE 'ALTER TABLE %2$s NO INHERIT %1$s' END, i.inhparent::regclass, i.inhrelid::regclass) \
                       FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
                       WHERE i.inhrelid IN (SELECT t FROM taken) AND i.inhparent NOT IN (SELECT t FROM taken)";

/// What refers to objects outside of the tables: a statement that removes it, and its description. The default of a
/// table's own sequence stays.
const REFERENCES: &str = "
    SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname),
           format('foreign key %I of %s', conname, conrelid::regclass)
      FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
       AND conrelid IN (SELECT t FROM taken) AND confrelid NOT IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass), format('trigger %I of %s', tgname, tgrelid::regclass)
      FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0 AND tgrelid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP POLICY %I ON %s', polname, polrelid::regclass), format('policy %I of %s', polname, polrelid::regclass)
      FROM pg_policy WHERE polrelid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP RULE %I ON %s', rulename, ev_class::regclass), format('rule %I of %s', rulename, ev_class::regclass)
      FROM pg_rewrite WHERE rulename <> '_RETURN' AND ev_class IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('ALTER TABLE %s ALTER %I DROP DEFAULT', a.attrelid::regclass, a.attname),
           format('default of column %I of %s', a.attname, a.attrelid::regclass)
      FROM pg_attrdef d JOIN pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
     WHERE d.oid IN (TABLE outer_defaults)
    UNION ALL
    SELECT '', format('%s in publication %I', prrelid::regclass, pubname)
      FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE prrelid IN (TABLE taken)";

/// Notes the defaults that refer to functions or to sequences of other tables.
const OUTER_DEFAULTS: &str = "
    CREATE TEMP TABLE outer_defaults AS SELECT d.oid AS id
      FROM pg_attrdef d JOIN pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
     WHERE a.attgenerated = '' AND d.adrelid IN (SELECT t FROM taken) AND EXISTS (
       SELECT FROM pg_depend p
        WHERE p.classid = 'pg_attrdef'::regclass AND p.objid = d.oid
          AND p.refclassid IN ('pg_proc'::regclass, 'pg_class'::regclass) AND p.refobjid NOT IN (SELECT t FROM taken)
          AND NOT EXISTS (SELECT FROM pg_depend o WHERE o.objid = p.refobjid AND o.deptype IN ('a', 'i')
                             AND o.refobjid IN (SELECT t FROM taken)))";

/// The tables that have no parent among them: OID, name, the name of the copy in the schema `$1`, the original's
/// schema, and for it with its descendants their size and their names in the schema `$2`. Tables follow those that
/// their foreign keys refer to, as far as 20 steps.
const NAMES: &str = "
    WITH RECURSIVE depths(id, depth) AS (SELECT t, 0 FROM taken UNION SELECT conrelid, depth + 1
      FROM pg_constraint JOIN depths ON confrelid = id WHERE conrelid <> id AND depth < 20)
    SELECT c.oid, format('%I.%I', nspname, relname), format('%I.%I', $1::text, relname), format('%I', nspname), size, names
      FROM taken JOIN pg_class c ON c.oid = t JOIN pg_namespace n ON n.oid = relnamespace, LATERAL (
        WITH RECURSIVE tree(part) AS (SELECT c.oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = part)
        SELECT sum(pg_total_relation_size(part))::int8, array_agg(format('%I.%I', $2::text, relname))
          FROM tree JOIN pg_class ON oid = part) AS parts(size, names)
     WHERE NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid AND inhparent IN (TABLE taken))
     ORDER BY (SELECT max(depth) FROM depths WHERE id = c.oid), 2";

const MOVES: &str = "SELECT format('ALTER TABLE %s SET SCHEMA %I', t::regclass, $1::text) FROM taken UNION ALL \
                     SELECT format('ALTER STATISTICS %s.%I SET SCHEMA %I', stxnamespace::regnamespace, stxname, $1::text) \
                     FROM pg_statistic_ext WHERE stxrelid IN (TABLE taken)";

/// The views and foreign keys outside of the tables that depend on them, and the sequences of their schemas that belong
/// to no table: a description, the relation, and the name of the key.
const DEPENDENTS: &str = "
    SELECT DISTINCT format('view %s', r.ev_class::regclass), r.ev_class::regclass::text, NULL
      FROM pg_depend d JOIN pg_rewrite r ON d.classid = 'pg_rewrite'::regclass AND r.oid = d.objid
     WHERE r.rulename = '_RETURN' AND d.refclassid = 'pg_class'::regclass AND d.refobjid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('foreign key %I of %s', conname, conrelid::regclass), conrelid::regclass::text, conname::text
      FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
       AND confrelid IN (SELECT t FROM taken) AND conrelid NOT IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('sequence %s', s.oid::regclass), s.oid::regclass::text, NULL FROM pg_class s
     WHERE relkind = 'S' AND relnamespace IN (SELECT relnamespace FROM pg_class JOIN taken ON oid = t) AND NOT EXISTS (
           SELECT FROM pg_depend WHERE (classid, objid, refclassid) = ('pg_class'::regclass, s.oid, 'pg_class'::regclass))
     ORDER BY 1";

/// The columns that probably refer to large objects, which are no part of a table.
const LARGE_OBJECTS: &str = "SELECT format('large objects of column %I of %s', attname, attrelid::regclass) \
                             FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid \
                             WHERE attrelid IN (SELECT t FROM taken) AND attnum > 0 AND attinhcount = 0 \
                             AND typname IN ('oid', 'lo') ORDER BY 1";

/// The tables in their new schema.
pub(super) struct Separated {
    found: RecoveredTables,
    /// For each table, its name there and those of its descendants.
    parts: Vec<Vec<String>>,
}

impl Separated {
    /// The result, with the rows that have arrived in each table.
    pub(super) fn with_rows(mut self, rows: &BTreeMap<String, i64>) -> RecoveredTables {
        for (table, parts) in self.found.tables.iter_mut().zip(&self.parts) {
            table.rows = parts.iter().filter_map(|part| rows.get(part)).sum();
        }
        self.found
    }
}

/// Moves the tables into `schema`. `live`: their database in the cluster, if it still exists.
pub(super) async fn separate(
    transfer: &Transfer<'_>,
    live: Option<&PgSession>,
    schema: &str,
) -> Result<Separated, PgError> {
    let (session, into) = (transfer.copy, &transfer.selection.into);
    let selected = selected(session, transfer.selection).await?;
    session.batch_execute("CREATE TEMP TABLE taken (t oid PRIMARY KEY)").await.map_err(failed)?;
    session.execute(TAKE, &[&selected]).await.map_err(failed)?;
    session.batch_execute(OUTER_DEFAULTS).await.map_err(failed)?;
    if let Some(names) = texts(&session.query(NAMESAKES, &[]).await.map_err(failed)?).first() {
        return Err(refused(format!(
            "{names} cannot be in one schema; recover them one by one, each with its own --into"
        )));
    }
    let (mut found, mut parts) =
        (RecoveredTables { dbname: transfer.dbname.to_owned(), ..Default::default() }, Vec::new());
    let mut adder = put_back::RowAdder::default();
    for row in session.query(NAMES, &[into, &schema]).await.map_err(failed)? {
        let (oid, [original, copy, schema]) = (row.get(0), [1, 2, 3].map(|i| row.get::<_, String>(i)));
        let exists = exists(live, &original, None).await?;
        let table =
            RecoveredTable { original, copy, schema, rows: 0, bytes: row.get(4), exists, statements: Vec::new() };
        let statements = match live {
            Some(live) if exists => adder.statements(session, live, oid, &table).await?,
            Some(live) => {
                let mut definitions = put_back::definitions(session, live, oid).await?;
                // Tables may share a sequence.
                definitions.retain(|statement| !found.definitions.contains(statement));
                found.definitions.extend(definitions);
                put_back::moves(session, live, oid, into).await?
            }
            None => Vec::new(),
        };
        found.tables.push(RecoveredTable { statements, ..table });
        parts.push(row.get(5));
    }
    adder.finish(&mut found);
    transfer.check_room(found.tables.iter().map(|table| table.bytes).sum())?;
    for row in session.query(DEPENDENTS, &[]).await.map_err(failed)? {
        if live.is_some() && !exists(live, row.get(1), row.get(2)).await? {
            found.also_gone.push(row.get(0));
        }
    }
    for statement in texts(&session.query(PARENTS, &[]).await.map_err(failed)?) {
        session.batch_execute(&statement).await.map_err(failed)?;
    }
    found.left_out = run_each(session, &session.query(REFERENCES, &[]).await.map_err(failed)?).await?;
    found.left_out.extend(super::unlogged(session, "c.oid IN (TABLE taken)").await?);
    if transfer.selection.into_database.is_none() {
        found.left_out.extend(texts(&session.query(LARGE_OBJECTS, &[]).await.map_err(failed)?));
    }
    // The backup may contain the result of an earlier recovery.
    let quoted = quoted(schema);
    if session.query_one(HAS_SCHEMA, &[&schema]).await.map_err(failed)?.get(0) {
        session.batch_execute(&format!("ALTER SCHEMA {quoted} RENAME TO pgherd_earlier")).await.map_err(failed)?;
    }
    // Default privileges of that time must not open the schema.
    let close = "UPDATE pg_namespace SET nspacl = NULL WHERE nspname = $1";
    session.batch_execute(&format!("CREATE SCHEMA {quoted}")).await.map_err(failed)?;
    session.execute(close, &[&schema]).await.map_err(failed)?;
    for statement in texts(&session.query(MOVES, &[&schema]).await.map_err(failed)?) {
        session.batch_execute(&statement).await.map_err(failed)?;
    }
    Ok(Separated { found, parts })
}

/// The OIDs of the tables in the copy.
async fn selected(session: &PgSession, selection: &TableSelection) -> Result<Vec<u32>, PgError> {
    let place = format!("in database {} at that time", selection.dbname.as_deref().unwrap_or_default());
    let elsewhere = "; --database names another database";
    if let Some(schema) = &selection.schema {
        let rows = session.query(TABLES_OF_SCHEMA, &[schema]).await.map_err(failed)?;
        let none = || refused(format!("schema {schema} had no tables {place}{elsewhere}"));
        return (!rows.is_empty()).then(|| rows.iter().map(|row| row.get(0)).collect()).ok_or_else(none);
    }
    let mut found = Vec::new();
    for name in &selection.tables {
        let Some(oid) = resolve(session, name).await? else {
            let last = name.rsplit('.').next().unwrap_or_default().trim_matches('"').to_lowercase();
            let similar = texts(&session.query(SIMILAR, &[&last]).await.map_err(failed)?).join(", ");
            let hint = if similar.is_empty() { elsewhere.to_owned() } else { format!("; there were {similar}") };
            return Err(refused(format!("there was no table {name} {place}{hint}")));
        };
        let row = session.query_one(TABLE, &[&oid]).await.map_err(failed)?;
        if !["r", "p"].contains(&row.get::<_, &str>(0)) || row.get(1) {
            return Err(refused(format!(
                "{name} is a view, a foreign table, or part of an extension, and no table; --database copies it"
            )));
        }
        found.push(oid);
    }
    Ok(found)
}

/// A name without a schema means a table in `public`, as for most clients. Users can put operators and functions there,
/// so the query has none that is not qualified.
async fn resolve(session: &PgSession, name: &str) -> Result<Option<u32>, PgError> {
    session.batch_execute("SET search_path = public").await.map_err(failed)?;
    let found = session.query_one("SELECT pg_catalog.to_regclass($1::pg_catalog.text)::pg_catalog.oid", &[&name]).await;
    session.batch_execute("RESET search_path").await.map_err(failed)?;
    Ok(found.map_err(failed)?.get(0))
}
