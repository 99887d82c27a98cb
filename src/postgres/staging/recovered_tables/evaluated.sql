-- Follows user_code.sql: the definitions in the schema $3, or in all, that only a superuser can load, and for which
-- PostgreSQL would run the code of a database user. It plans generated columns, partition keys and the checks of
-- partitions, and it checks the domains within a constant, such as '{1}'::amount[].
--
-- Columns: the statement that removes the definition, or NULL if there is none that loses nothing else; its description;
-- the statement that creates it again, or else its expression.
, relations (relation) AS (
    SELECT relation FROM by_superuser JOIN pg_class c ON c.oid = relation JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname::text = coalesce($3::text, nspname::text)
), definitions (statement, what, again, is_planned, tree) AS (
    -- Before version 15, the column itself depends on what its expression calls.
    SELECT format('ALTER TABLE %s ALTER %I DROP %s', attrelid::regclass, attname,
                  CASE attgenerated WHEN '' THEN 'DEFAULT' ELSE 'EXPRESSION' END),
           format('%s of column %I of %s', CASE attgenerated WHEN '' THEN 'default' ELSE 'expression' END, attname, attrelid::regclass),
           format(CASE attgenerated WHEN '' THEN 'ALTER TABLE ONLY %2$s ALTER %3$I SET DEFAULT %1$s' ELSE 'GENERATED ALWAYS AS (%s) STORED' END,
                  pg_get_expr(adbin, adrelid), attrelid::regclass, attname),
           attgenerated <> '' AND (('pg_attrdef'::regclass::oid, e.oid, 0) IN (TABLE callers)
                                   OR ('pg_class'::regclass::oid, attrelid, attnum::int) IN (TABLE callers)), adbin::text
        FROM pg_attribute JOIN pg_attrdef e ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid IN (TABLE relations) AND (attgenerated = '' OR attinhcount = 0)
    UNION ALL SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname),
           format('check %I of %s', conname, conrelid::regclass),
           format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(k.oid)),
           (relispartition OR relkind = 'p') AND ('pg_constraint'::regclass::oid, k.oid, 0) IN (TABLE callers), conbin::text
        FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid WHERE c.oid IN (TABLE relations) AND contype = 'c' AND coninhcount = 0
    UNION ALL SELECT NULL, format('the partition key of %I', relname), NULL,
           ('pg_class'::regclass::oid, c.oid, 0) IN (TABLE callers), concat((
               SELECT string_agg(relpartbound::text, ' ') FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE inhparent = c.oid))
        FROM pg_class c WHERE relkind = 'p' AND c.oid IN (TABLE relations)
    UNION ALL SELECT CASE WHEN NOT EXISTS (SELECT FROM pg_depend WHERE refobjid IN (c.oid, reltype) AND deptype = 'n' AND objid <> r.oid)
               THEN format('DROP %s %s', kind, c.oid::regclass) END, format('%s %s', lower(kind), c.oid::regclass),
           format('CREATE %s %s AS%s', kind, c.oid::regclass, rtrim(pg_get_viewdef(c.oid), ';')), false, ev_action::text
        FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class, concat(CASE relkind WHEN 'm' THEN 'MATERIALIZED ' END, 'VIEW') AS kind
        WHERE c.oid IN (TABLE relations) AND rulename = '_RETURN' AND (r.tableoid, r.oid) IN (TABLE code)
    UNION ALL SELECT NULL, pg_describe_object(class, id, 0), NULL, false, tree FROM (
        SELECT tableoid, oid, r::text FROM pg_rewrite r WHERE ev_class IN (TABLE relations) AND rulename <> '_RETURN'
        UNION ALL SELECT tableoid, oid, p::text FROM pg_policy p WHERE polrelid IN (TABLE relations)
        UNION ALL SELECT tableoid, oid, tgqual::text FROM pg_trigger WHERE tgrelid IN (TABLE relations)
        UNION ALL SELECT tableoid, oid, p::text FROM pg_proc p WHERE $3 IS NULL AND proowner IN (TABLE trusted)
        UNION ALL SELECT tableoid, oid, typdefaultbin::text FROM pg_type WHERE $3 IS NULL AND typowner IN (TABLE trusted)
        UNION ALL SELECT k.tableoid, k.oid, conbin::text FROM pg_constraint k JOIN pg_type t ON t.oid = contypid
            WHERE $3 IS NULL AND typowner IN (TABLE trusted)
    ) AS others (class, id, tree) WHERE (class, id) IN (TABLE code)
)
SELECT statement, what, again FROM definitions WHERE is_planned OR EXISTS (
    SELECT FROM regexp_matches(tree, '\{CONST :consttype (\d+) [^{}]* :constisnull false', 'g') AS constant (type)
    WHERE ('pg_type'::regclass::oid, type[1]::oid) IN (TABLE code))
ORDER BY 2
