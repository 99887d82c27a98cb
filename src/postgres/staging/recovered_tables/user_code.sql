-- The beginning of a query on the copy. `code` has the objects that may run the code of a database user: a check, a
-- generated column, a domain, or a function that PostgreSQL evaluates while it reads a definition. $1: the names of the
-- cluster's superusers. $2: the names of the functions and domains that belong to other roles in the target database.
WITH RECURSIVE trusted AS (
    SELECT oid FROM pg_roles WHERE rolname::text = ANY ($1::text[])
), edges (from_class, from_id, to_class, to_id) AS MATERIALIZED (
    SELECT refclassid, refobjid, classid, objid FROM pg_depend WHERE objid >= 16384 AND deptype <> 'e'
    -- The code of a part runs when the whole is used.
    UNION ALL SELECT 'pg_constraint'::regclass, oid, 'pg_type'::regclass, contypid FROM pg_constraint WHERE contypid <> 0
    UNION ALL SELECT 'pg_constraint'::regclass, oid, 'pg_class'::regclass, conrelid FROM pg_constraint WHERE contype = 'c'
    UNION ALL SELECT 'pg_attrdef'::regclass, oid, 'pg_class'::regclass, adrelid FROM pg_attrdef
    UNION ALL SELECT 'pg_rewrite'::regclass, oid, 'pg_class'::regclass, ev_class FROM pg_rewrite
    UNION ALL SELECT 'pg_statistic_ext'::regclass, oid, 'pg_class'::regclass, stxrelid FROM pg_statistic_ext
    UNION ALL SELECT 'pg_class'::regclass, indexrelid, 'pg_class'::regclass, indrelid FROM pg_index
    UNION ALL SELECT 'pg_class'::regclass, oid, 'pg_type'::regclass, reltype FROM pg_class WHERE relkind = 'c'
), code (class, id) AS (
    SELECT 'pg_proc'::regclass::oid, oid FROM pg_proc WHERE proowner NOT IN (TABLE trusted)
        OR oid >= 16384 AND oid::regproc::text IN (SELECT unnest($2::text[]))
    UNION SELECT 'pg_type'::regclass, oid FROM pg_type WHERE typtype = 'd' AND typowner NOT IN (TABLE trusted)
        OR oid >= 16384 AND oid::regtype::text IN (SELECT unnest($2::text[]))
    UNION SELECT to_class, to_id FROM code JOIN edges ON (from_class, from_id) = (class, id)
), trees (root, member) AS (
    SELECT oid, oid FROM pg_class WHERE oid >= 16384 AND relkind NOT IN ('i', 'I', 't', 'S')
    UNION SELECT root, inhrelid FROM trees JOIN pg_inherits ON inhparent = member
), by_superuser (relation) AS (
    -- Only a superuser may create these, or join them: they are a superuser's, or their tree has several owners.
    SELECT member FROM trees WHERE root IN (SELECT root FROM trees JOIN pg_class c ON c.oid = member GROUP BY root
        HAVING count(DISTINCT relowner) > 1 OR bool_or(relowner IN (TABLE trusted)))
), callers (class, id, attribute) AS (
    -- Those that name such code themselves, and do not only belong to a table that has some.
    SELECT classid, objid, objsubid FROM pg_depend WHERE objid >= 16384
        AND refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_type'::regclass) AND (refclassid, refobjid) IN (TABLE code)
)
