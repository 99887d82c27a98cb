//! The statements with which the operator uses recovered tables. They are read from the restored copy while the tables
//! still have their own names.

use crate::PgError;
use crate::client::connection::PgSession;
use pgherd_cluster::lost_tables::{RecoveredTable, RecoveredTables};

use super::{HAS_SCHEMA, exists, failed, texts};

/// The beginning of a query on the table `$1` and its descendants.
const TREE: &str = "WITH RECURSIVE tree(part) AS (SELECT $1::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = part)";

/// The statements that move them and their statistics from the schema `$2` to where they were, and the schema that each
/// needs.
const MOVES: &str = "
    SELECT format('ALTER %s %I.%I SET SCHEMA %I', kind, $2::text, name, nspname), nspname::text,
           format('CREATE SCHEMA IF NOT EXISTS %I AUTHORIZATION %s', nspname, nspowner::regrole)
      FROM (SELECT 'TABLE', relname, relnamespace, oid FROM pg_class JOIN tree ON oid = part UNION ALL
            SELECT 'STATISTICS', stxname, stxnamespace, oid FROM pg_statistic_ext JOIN tree ON stxrelid = part)
           AS moved(kind, name, schema, id) JOIN pg_namespace n ON n.oid = schema ORDER BY id";

/// The statements that create what is not copied. A foreign key to another copy also has that table, because it must
/// refer to the original if this still exists. So has the foreign key of another table, which `DROP … CASCADE` removes.
const DEFINITIONS: &str = "
    SELECT format('ALTER TABLE %1$s DROP CONSTRAINT IF EXISTS %2$I, ADD CONSTRAINT %2$I %3$s', conrelid::regclass, conname,
                  pg_get_constraintdef(oid)), CASE WHEN confrelid IN (TABLE taken) THEN confrelid::regclass::text END
      FROM pg_constraint JOIN tree ON conrelid = part WHERE contype = 'f' AND conparentid = 0
    UNION ALL SELECT format('ALTER TABLE %1$s DROP CONSTRAINT IF EXISTS %2$I, ADD CONSTRAINT %2$I %3$s', conrelid::regclass, conname,
                  pg_get_constraintdef(oid)), conrelid::regclass::text
      FROM pg_constraint JOIN tree ON confrelid = part WHERE conparentid = 0 AND conrelid NOT IN (TABLE taken)
    UNION ALL SELECT format('ALTER TABLE ONLY %s ALTER %I SET DEFAULT %s', adrelid::regclass, attname, pg_get_expr(adbin, adrelid)), NULL
      FROM pg_attrdef d JOIN tree ON adrelid = part JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
     WHERE d.oid IN (TABLE outer_defaults)
    UNION ALL SELECT pg_get_triggerdef(oid), NULL FROM pg_trigger JOIN tree ON tgrelid = part WHERE NOT tgisinternal AND tgparentid = 0
    UNION ALL SELECT rtrim(pg_get_ruledef(oid), ';'), NULL FROM pg_rewrite JOIN tree ON ev_class = part
    UNION ALL SELECT concat(format('CREATE POLICY %I ON %s AS %s FOR %s TO ', policyname, part::regclass, permissive, cmd),
                  (SELECT string_agg(quote_ident(role), ', ') FROM unnest(roles) AS role),
                  ' USING (' || qual || ')', ' WITH CHECK (' || with_check || ')'), NULL
      FROM pg_policies JOIN tree ON part = format('%I.%I', schemaname, tablename)::regclass
    UNION ALL SELECT format('ALTER PUBLICATION %I ADD TABLE ONLY %s', pubname, prrelid::regclass), NULL
      FROM pg_publication_rel r JOIN tree ON prrelid = part JOIN pg_publication p ON p.oid = prpubid
     WHERE to_jsonb(r)->>'prqual' IS NULL AND to_jsonb(r)->>'prattrs' IS NULL";

/// The statements that give their triggers and rules the state that they had; a new one is enabled. Each partition has
/// a state of its own.
const STATES: &str = "
    SELECT format('ALTER TABLE ONLY %s %s %s %I', part::regclass,
                  CASE state WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END, kind, name)
    FROM (SELECT tgrelid, 'TRIGGER', tgname, tgenabled FROM pg_trigger WHERE NOT tgisinternal OR tgconstraint = 0
          UNION ALL SELECT ev_class, 'RULE', rulename, ev_enabled FROM pg_rewrite) AS o(part, kind, name, state)
        JOIN tree USING (part) WHERE state <> 'O' ORDER BY part, name";

/// The sequences that their defaults use and that belong to no copied table, each with the statements that create it as
/// it was. No backup has the value of an unlogged one.
const OUTER_SEQUENCES: &str = "
    SELECT DISTINCT s::text, ARRAY[
           format('CREATE SEQUENCE %s AS %s INCREMENT %s MINVALUE %s MAXVALUE %s START %s CACHE %s%s', s, seqtypid::regtype,
                  seqincrement, seqmin, seqmax, seqstart, seqcache, CASE WHEN seqcycle THEN ' CYCLE' END),
           format('ALTER SEQUENCE %s OWNER TO %s', s, relowner::regrole)]
        || ARRAY(SELECT format('GRANT %s ON SEQUENCE %s TO %s', privilege_type, s, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
                   FROM aclexplode(relacl) WHERE grantee <> relowner)
        || ARRAY(SELECT format('SELECT pg_catalog.setval(%L, %s)', s, last)
                   FROM coalesce(CASE relpersistence WHEN 'p' THEN pg_sequence_last_value(s) END) AS last WHERE last IS NOT NULL)
      FROM pg_attrdef d JOIN tree ON adrelid = part
      JOIN pg_depend ON (classid, objid, refclassid) = ('pg_attrdef'::regclass, d.oid, 'pg_class'::regclass)
      JOIN pg_sequence ON seqrelid = refobjid JOIN pg_class c ON c.oid = seqrelid, CAST(seqrelid AS regclass) AS s
     WHERE d.oid IN (TABLE outer_defaults) AND NOT EXISTS (SELECT FROM pg_depend o WHERE o.refobjid IN (TABLE taken)
           AND (o.classid, o.objid) = ('pg_class'::regclass, seqrelid))";

/// The parents of the table `$1`, each with the statement that joins it again.
const PARENTS: &str = "
    SELECT inhparent::regclass::text, format(CASE WHEN relispartition THEN 'ALTER TABLE %1$s ATTACH PARTITION %2$s %3$s'
           ELSE 'ALTER TABLE %2$s INHERIT %1$s' END, inhparent::regclass, oid::regclass, pg_get_expr(relpartbound, oid))
      FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE oid = $1 ORDER BY inhseqno";

/// The statement that adds the rows of the copy `$2` that the table `$1` lacks. No row if only the operator can tell
/// which these are: the table has no primary key, children that the key does not cover, or rules. A conflict in another
/// unique index is an error, because the row would stay lost.
const ADD_ROWS: &str = "
    SELECT format('INSERT INTO %1$s (%2$s)%3$s SELECT %2$s FROM %4$s ON CONFLICT (%5$s) DO NOTHING', c.oid::regclass,
                  string_agg(quote_ident(attname), ', ' ORDER BY attnum),
                  CASE WHEN bool_or(attidentity = 'a') THEN ' OVERRIDING SYSTEM VALUE' END, $2::text,
                  (SELECT string_agg(quote_ident(k.attname), ', ' ORDER BY k.attnum) FROM pg_constraint JOIN pg_attribute k
                       ON k.attrelid = conrelid AND k.attnum = ANY(conkey) WHERE conrelid = c.oid AND contype = 'p'))
      FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
     WHERE c.oid = $1 AND (relkind = 'p' OR NOT relhassubclass) AND NOT relhasrules
       AND EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate) GROUP BY c.oid";

/// The statements that move the ascending sequences of the table `$1` past its rows, as after `RESTART IDENTITY`. A
/// superuser runs them with the search path of the database.
const SEQUENCES: &str = "
    SELECT format('SELECT pg_catalog.setval(%1$L, pg_catalog.max(%2$I)) FROM %3$s HAVING pg_catalog.max(%2$I) '
                  'OPERATOR(pg_catalog.>) coalesce(pg_catalog.pg_sequence_last_value(%1$L), 0)',
                  seqrelid::regclass, attname, attrelid::regclass)
      FROM pg_sequence JOIN pg_depend ON (classid, objid) = ('pg_class'::regclass, seqrelid) AND deptype IN ('a', 'i')
      JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
     WHERE attrelid = $1 AND seqincrement > 0 AND atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype)";

/// The triggers that an insertion into the table named `$1` fires, in the cluster: the statements that disable each
/// one, and that enable it as it was. Those that check foreign keys stay. Each partition has a row trigger of its own.
const INSERT_TRIGGERS: &str = "
    SELECT format('ALTER TABLE ONLY %s DISABLE TRIGGER %I', tgrelid::regclass, tgname),
           format('ALTER TABLE ONLY %s ENABLE %sTRIGGER %I', tgrelid::regclass, CASE tgenabled WHEN 'A' THEN 'ALWAYS ' END, tgname)
      FROM pg_trigger t JOIN pg_proc p ON p.oid = tgfoid
     WHERE (tgrelid = to_regclass($1) OR tgrelid IN (SELECT relid FROM pg_partition_tree(to_regclass($1))))
       AND tgtype & 4 <> 0 AND tgenabled IN ('O', 'A')
       AND NOT (tgisinternal AND p.oid < 16384 AND proname ~ '^(RI_FKey_|unique_key_recheck)') ORDER BY t.oid";

/// Adds the rows that the originals lack, as the backup has them. A trigger would change these rows, or count them a
/// second time in another table.
#[derive(Default)]
pub(super) struct RowAdder {
    /// The statements that enable the triggers again.
    enabling: Vec<String>,
    /// The tables that have such triggers.
    with_triggers: Vec<String>,
}

impl RowAdder {
    /// The statements for one table. `oid`: in the restored copy.
    pub(super) async fn statements(
        &mut self,
        copy: &PgSession,
        live: &PgSession,
        oid: u32,
        table: &RecoveredTable,
    ) -> Result<Vec<String>, PgError> {
        let insertion = texts(&copy.query(ADD_ROWS, &[&oid, &table.copy]).await.map_err(failed)?);
        if insertion.is_empty() {
            return Ok(insertion);
        }
        let triggers = live.query(INSERT_TRIGGERS, &[&table.original]).await.map_err(failed)?;
        self.enabling.extend(triggers.iter().map(|row| row.get::<_, String>(1)));
        self.with_triggers.extend(triggers.first().map(|_| table.original.clone()));
        Ok([texts(&triggers), insertion, texts(&copy.query(SEQUENCES, &[&oid]).await.map_err(failed)?)].concat())
    }

    /// Enables the triggers after the last insertion. A table with deferred checks cannot be altered, and these may
    /// need the rows of all tables.
    pub(super) fn finish(self, found: &mut RecoveredTables) {
        let last = found.tables.iter_mut().rfind(|table| table.exists && !table.statements.is_empty());
        let Some(last) = last.filter(|_| !self.enabling.is_empty()) else { return };
        last.statements.push("SET CONSTRAINTS ALL IMMEDIATE".to_owned());
        last.statements.extend(self.enabling);
        found.warnings.push(format!(
            "the statements fire no trigger of {}, and writes to these tables wait for the commit. If a trigger \
             maintains rows that were not lost, such as a sum, correct those yourself",
            self.with_triggers.join(", ")
        ));
    }
}

/// Puts a table of the schema `into` in the place of the original, which is gone.
pub(super) async fn moves(copy: &PgSession, live: &PgSession, table: u32, into: &str) -> Result<Vec<String>, PgError> {
    let mut statements = Vec::new();
    for row in copy.query(&format!("{TREE} {MOVES}"), &[&table, &into]).await.map_err(failed)? {
        let (schema, create): (&str, String) = (row.get(1), row.get(2));
        let has_schema: bool = live.query_one(HAS_SCHEMA, &[&schema]).await.map_err(failed)?.get(0);
        if !has_schema && !statements.contains(&create) {
            statements.push(create);
        }
        statements.push(row.get(0));
    }
    for row in copy.query(PARENTS, &[&table]).await.map_err(failed)? {
        if exists(Some(live), row.get(0), None).await? {
            statements.push(row.get(1));
        }
    }
    Ok(statements)
}

/// Gives a table that was put back what refers to the outside.
pub(super) async fn definitions(copy: &PgSession, live: &PgSession, table: u32) -> Result<Vec<String>, PgError> {
    let mut statements = Vec::new();
    for row in copy.query(&format!("{TREE} {OUTER_SEQUENCES}"), &[&table]).await.map_err(failed)? {
        if !exists(Some(live), row.get(0), None).await? {
            statements.extend(row.get::<_, Vec<String>>(1));
        }
    }
    for row in copy.query(&format!("{TREE} {DEFINITIONS}"), &[&table]).await.map_err(failed)? {
        let is_needed = match row.get::<_, Option<&str>>(1) {
            Some(other) => exists(Some(live), other, None).await?,
            None => true,
        };
        statements.extend(is_needed.then(|| row.get::<_, String>(0)));
    }
    statements.extend(texts(&copy.query(&format!("{TREE} {STATES}"), &[&table]).await.map_err(failed)?));
    Ok(statements)
}
