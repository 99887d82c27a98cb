-- Follows user_code.sql: the partitions in the schema $3, or in all, that have another owner than their table, if that
-- belongs to a database user and has a check, an index, statistics, a key or a generated column with such code. With one
-- owner, no superuser has to load them.
--
-- Columns: the statement that gives a partition to the table's owner; its description.
SELECT format('ALTER TABLE %s OWNER TO %s', p.oid::regclass, r.relowner::regrole),
       format('the owner %s of the partition %s (it belongs to %s, as its table)', p.relowner::regrole, p.oid::regclass, r.relowner::regrole)
FROM trees JOIN pg_class r ON r.oid = root JOIN pg_class p ON p.oid = member JOIN pg_namespace n ON n.oid = p.relnamespace
WHERE r.relkind = 'p' AND NOT r.relispartition AND p.relowner <> r.relowner AND r.relowner NOT IN (TABLE trusted)
AND nspname::text = coalesce($3::text, nspname::text) AND root IN (SELECT root FROM trees WHERE member IN (
    SELECT id FROM callers WHERE (class, attribute) = ('pg_class'::regclass, 0)
    UNION ALL SELECT refobjid FROM callers JOIN pg_depend ON (classid, objid, objsubid) = (class, id, 0)
        WHERE class IN ('pg_class'::regclass, 'pg_constraint'::regclass, 'pg_statistic_ext'::regclass) AND refclassid = 'pg_class'::regclass
    UNION ALL SELECT adrelid FROM pg_attribute JOIN pg_attrdef e ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attgenerated <> '' AND (('pg_attrdef'::regclass::oid, e.oid, 0) IN (TABLE callers)
                                      OR ('pg_class'::regclass::oid, attrelid, attnum::int) IN (TABLE callers))))
ORDER BY 2
