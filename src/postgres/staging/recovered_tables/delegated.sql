-- Follows user_code.sql: the entries of a dump that may run the code of a database user.
--
-- Columns: the entry as contents::TocEntry::key, the owner unless that is a superuser, and the permissions that it needs.
-- These are NULL if only a superuser could load it, so that it is left out. The last column then has the statement that
-- creates it, or NULL if that of its parent does.
, objects (class, id, owner, relation) AS (
    -- Only the owner of both may join a table to its parent.
    SELECT 'pg_class'::regclass::oid, oid, relowner, oid FROM pg_class c WHERE relkind <> 'c' AND NOT EXISTS (
        SELECT FROM pg_inherits JOIN pg_class p ON p.oid = inhparent WHERE inhrelid = c.oid AND p.relowner <> c.relowner)
    UNION ALL SELECT 'pg_type'::regclass, oid, typowner, 0 FROM pg_type WHERE typtype = 'd'
    UNION ALL SELECT 'pg_constraint'::regclass, k.oid, typowner, 0 FROM pg_constraint k JOIN pg_type t ON t.oid = contypid
    UNION ALL SELECT 'pg_proc'::regclass, p.oid, proowner, 0 FROM pg_proc p JOIN pg_language l ON l.oid = prolang
        WHERE lanpltrusted AND (proargdefaults IS NOT NULL OR prosrc = '')
    UNION ALL SELECT class, id, relowner, c.oid FROM pg_class c JOIN (
        SELECT 'pg_constraint'::regclass, oid, conrelid FROM pg_constraint
        UNION ALL SELECT 'pg_attrdef'::regclass, oid, adrelid FROM pg_attrdef
        UNION ALL SELECT 'pg_trigger'::regclass, oid, tgrelid FROM pg_trigger WHERE tgqual IS NOT NULL
        UNION ALL SELECT 'pg_policy'::regclass, oid, polrelid FROM pg_policy
        UNION ALL SELECT 'pg_rewrite'::regclass, oid, ev_class FROM pg_rewrite
        UNION ALL SELECT 'pg_statistic_ext'::regclass, oid, stxrelid FROM pg_statistic_ext
    ) AS parts (class, id, relation) ON c.oid = relation
), definitions AS (
    SELECT * FROM objects JOIN code USING (class, id) WHERE owner NOT IN (TABLE trusted)
), computed (index, relation) AS (
    SELECT indexrelid, indrelid FROM pg_index WHERE (indexprs IS NOT NULL OR indpred IS NOT NULL) AND EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, indexrelid)
        AND refclassid <> 'pg_class'::regclass AND (refclassid, refobjid) IN (TABLE code))
), planned (relation) AS (
    -- The planner evaluates the expressions of a table's indexes and statistics.
    SELECT root FROM trees WHERE member IN (
        SELECT relation FROM computed
        UNION ALL SELECT stxrelid FROM pg_statistic_ext WHERE ('pg_statistic_ext'::regclass::oid, oid, 0) IN (TABLE callers))
), held (key, relation, again) AS (
    SELECT concat_ws(' ', 'pg_class'::regclass::oid, index), relation,
           CASE WHEN NOT relispartition THEN replace(pg_get_indexdef(index), ' ON ONLY ', ' ON ') END
        FROM computed JOIN pg_class ON oid = index
    UNION ALL SELECT concat_ws(' ', 'INDEX ATTACH', nspname, relname, pg_get_userbyid(relowner)), relation, NULL
        FROM computed JOIN pg_class c ON c.oid = index JOIN pg_namespace n ON n.oid = relnamespace
    UNION ALL SELECT concat_ws(' ', 'pg_statistic_ext'::regclass::oid, oid), stxrelid, pg_get_statisticsobjdef(oid) FROM pg_statistic_ext
        WHERE ('pg_statistic_ext'::regclass::oid, oid, 0) IN (TABLE callers)
    -- A foreign key plans a query. A check has an entry of its own if it is added to the rows later.
    UNION ALL SELECT concat_ws(' ', 'pg_constraint'::regclass::oid, oid), conrelid,
           format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid)) FROM pg_constraint
        WHERE contype = 'x' AND conindid IN (SELECT index FROM computed) OR contype = 'f' AND confrelid IN (TABLE planned)
           OR contype = 'c' AND convalidated AND ('pg_constraint'::regclass::oid, oid, 0) IN (TABLE callers)
    UNION ALL SELECT concat_ws(' ', 'MATERIALIZED VIEW DATA', nspname, relname, pg_get_userbyid(relowner)), c.oid,
           format('REFRESH MATERIALIZED VIEW %s', c.oid::regclass)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind = 'm' AND ('pg_class'::regclass::oid, c.oid) IN (TABLE code)
), entries (key, owner, class, id, relation, is_data) AS (
    SELECT concat_ws(' ', class, id), owner, class, id, relation, false FROM definitions
    UNION ALL SELECT concat_ws(' ', CASE WHEN relkind IN ('i', 'I') THEN 'INDEX' ELSE 'TABLE' END, 'ATTACH', nspname, relname,
                               pg_get_userbyid(owner)), owner, class, id, relation, false
        FROM definitions JOIN pg_class c ON (class, id) = ('pg_class'::regclass, c.oid)
        JOIN pg_namespace n ON n.oid = relnamespace WHERE relispartition
    -- An expression of an owner's may also call those functions of PostgreSQL that only a superuser may call.
    UNION ALL SELECT 'TABLE DATA ' || c.oid, relowner, 'pg_class'::regclass, c.oid, c.oid, true FROM pg_class c
        WHERE relkind = 'r' AND c.oid >= 16384
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
        AND (('pg_class'::regclass::oid, c.oid) IN (TABLE code) OR relowner NOT IN (TABLE trusted)
             AND (relchecks > 0 OR relispartition OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '')))
)
SELECT key, CASE WHEN owner NOT IN (TABLE trusted) THEN pg_get_userbyid(owner)::text END, ARRAY(
    SELECT format(CASE WHEN is_data THEN 'USAGE ON SCHEMA %s' ELSE 'ALL ON SCHEMA %s' END, schema)
        FROM (SELECT class, id UNION SELECT 'pg_class'::regclass, relation WHERE relation <> 0) AS own (c, i),
             pg_identify_object(c, i, 0) WHERE schema IS NOT NULL
    UNION SELECT format('INSERT ON %s', relation::regclass) WHERE is_data
    UNION SELECT format('REFERENCES ON %s', confrelid::regclass) FROM pg_constraint
        WHERE (class, id) = ('pg_constraint'::regclass, oid) AND contype = 'f'
    UNION SELECT unnest(ARRAY['USAGE ON SCHEMA ' || o.schema]
                        || CASE WHEN d.refclassid = 'pg_proc'::regclass THEN ARRAY['EXECUTE ON ROUTINE ' || o.identity] END)
        FROM (SELECT class, id
              UNION SELECT classid, objid FROM pg_depend WHERE (refclassid, refobjid) = (class, id) AND deptype IN ('a', 'i')
                  AND classid IN ('pg_constraint'::regclass, 'pg_attrdef'::regclass, 'pg_rewrite'::regclass)) AS parts (c, i)
        JOIN pg_depend d ON (d.classid, d.objid) = (c, i), pg_identify_object(d.refclassid, d.refobjid, 0) o
        WHERE d.refobjid >= 16384 AND o.schema IS NOT NULL), NULL
FROM entries
UNION ALL SELECT key, NULL, NULL, again FROM held WHERE relation IN (TABLE by_superuser)
