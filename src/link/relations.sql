-- The relations that a dump has, without those of the link.
SELECT c.*, nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid >= 16384 AND nspname !~ '^(pg_|pgherd_link$|pgherd_conflicts$|information_schema$)'
AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e'))
