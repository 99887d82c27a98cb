-- A sum over the tables, their rights, the functions with their callers, and the roles. $1: pg_authid, or pg_roles.
SELECT sum(hashtextextended(it COLLATE "C", 0))::text FROM (
    SELECT (oid, relnatts, relowner, relacl, relrowsecurity, relforcerowsecurity, reloptions)::text FROM pg_class
        WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND (relpersistence = 'p' OR relacl IS NOT NULL)
    UNION ALL SELECT (attrelid, attnum, attacl)::text FROM pg_attribute WHERE attacl IS NOT NULL
    UNION ALL SELECT (p.oid, p.xmin)::text FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname !~ '^pg_temp'
    UNION ALL SELECT (objid, refobjid)::text FROM pg_depend WHERE refclassid = 'pg_proc'::regclass AND refobjid >= 16384
    UNION ALL SELECT (oid, nspowner, nspacl)::text FROM pg_namespace WHERE nspname !~ '^pg_(toast_)?temp'
    UNION ALL SELECT (oid, xmin)::text FROM pg_policy
    UNION ALL SELECT (datdba, datacl)::text FROM pg_database WHERE datname = current_database()
    UNION ALL SELECT r::text FROM $1 r WHERE rolname !~ '^pgherd_'
    UNION ALL SELECT m::text FROM pg_auth_members m
) parts (it)
