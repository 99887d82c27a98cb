-- The objects of superusers that other roles may use, and that may reach beyond the database.
WITH RECURSIVE superusers AS (SELECT oid FROM pg_roles WHERE rolsuper), windows (id) AS (
    -- A view is a rule, and every rule runs with the rights of its relation's owner.
    SELECT ev_class FROM pg_rewrite WHERE ev_class >= 16384 AND pg_get_ruledef(oid) ~ '\mpg_'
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
), lent (class, id) AS (
    SELECT class, id FROM objects LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, 0),
        aclexplode(nullif(acl, '{}')) granted
    WHERE owner IN (TABLE superusers) AND grantee NOT IN (TABLE superusers)
    AND NOT EXISTS (SELECT FROM aclexplode(nullif(initprivs, '{}')) usual WHERE usual.grantee IN (0, granted.grantee))
    -- These need no grant: a trigger runs for every role, and a file is also read through an owner, parent or view.
    UNION SELECT tableoid, oid FROM pg_proc WHERE prosecdef AND proowner IN (TABLE superusers)
        AND oid IN (SELECT tgfoid FROM pg_trigger UNION SELECT evtfoid FROM pg_event_trigger)
    UNION SELECT 'pg_class'::regclass, ftrelid FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver
        JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw WHERE fdwname = 'file_fdw'
)
SELECT type || ' ' || identity FROM lent, pg_identify_object(class, id, 0)
WHERE id >= 16384 AND identity !~ '^(pgherd_link|pg_catalog)[.]' ORDER BY 1
