-- The objects of superusers that other roles may use, and that may reach beyond the database.
WITH RECURSIVE superusers AS (SELECT oid FROM pg_roles WHERE rolsuper), windows (id) AS (
    SELECT oid FROM pg_class WHERE relkind IN ('v', 'm') AND oid >= 16384 AND pg_get_viewdef(oid) ~ '\mpg_'
    UNION SELECT ftrelid FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver
        JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw WHERE fdwname = 'file_fdw'
    UNION SELECT ev_class FROM windows JOIN pg_depend ON (refclassid, refobjid) = ('pg_class'::regclass, id)
        JOIN pg_rewrite r ON (classid, objid) = (r.tableoid, r.oid)
), objects (class, id, owner, acl) AS (
    SELECT tableoid, oid, proowner, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc
        WHERE prosecdef AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
    -- An extension closes its dangerous functions, as dblink does with dblink_connect_u.
    UNION ALL SELECT p.tableoid, p.oid, proowner, proacl FROM pg_proc p JOIN pg_init_privs ON (classoid, objoid) = (p.tableoid, p.oid)
    UNION ALL SELECT c.tableoid, c.oid, relowner, acl FROM windows JOIN pg_class c ON c.oid = id,
        LATERAL (SELECT relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = c.oid) lists (acl)
    UNION ALL SELECT tableoid, oid, fdwowner, fdwacl FROM pg_foreign_data_wrapper
)
SELECT DISTINCT type || ' ' || identity FROM objects LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, 0),
    aclexplode(nullif(acl, '{}')) granted, pg_identify_object(class, id, 0)
WHERE id >= 16384 AND owner IN (TABLE superusers) AND grantee NOT IN (TABLE superusers) AND identity !~ '^(pgherd_link|pg_catalog)[.]'
AND NOT EXISTS (SELECT FROM aclexplode(nullif(initprivs, '{}')) usual WHERE usual.grantee IN (0, granted.grantee))
AND (grantee <> 0 OR (class, id) NOT IN (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'))
ORDER BY 1
