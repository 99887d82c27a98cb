-- Follows user_code.sql: the tables among $3 and the materialized views for which a superuser of the subscriber would run
-- the code of another role. $4: the names of those superusers. $5: whether one of them applies all changes.
SELECT c.oid::int8 AS relation, c.oid::regclass::text AS name FROM pg_class c
WHERE (c.oid = ANY ($3) OR relkind = 'm') AND ($5 AND relkind = 'r' OR pg_get_userbyid(relowner) = ANY ($4)) AND (
    (c.tableoid, c.oid) IN (TABLE code)
    OR c.oid IN (SELECT tgrelid FROM pg_trigger WHERE tgenabled IN ('A', 'R')
                 AND ((tableoid, oid) IN (TABLE code) OR relowner NOT IN (TABLE trusted)))
    -- Some functions of PostgreSQL run any query, or write files.
    OR relowner NOT IN (TABLE trusted) AND EXISTS (
        SELECT FROM pg_constraint, regexp_matches(conbin::text, 'funcid (\d+)', 'g') called (id)
        JOIN pg_proc p ON p.oid = id[1]::oid WHERE conrelid = c.oid AND (provolatile = 'v' OR proname ~ '_to_xml')))
ORDER BY 2
