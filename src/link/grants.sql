-- How the permissions of each object differ from those that it began with. $1: the privileges that only one side knows.
-- $2: the name of the link's role. $3: the role with which the link logs in to the source, where it needs further rights.
WITH objects (class, id, part, word, owner, acl, usual) AS (
    SELECT tableoid, oid, 0, CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, relowner, relacl,
           acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner) FROM pg_class
    UNION ALL SELECT 'pg_class'::regclass, attrelid, attnum, 'TABLE', relowner, attacl, NULL
        FROM pg_attribute JOIN pg_class ON oid = attrelid WHERE NOT attisdropped
    UNION ALL SELECT tableoid, oid, 0, 'ROUTINE', proowner, proacl, acldefault('f', proowner) FROM pg_proc
    UNION ALL SELECT tableoid, oid, 0, 'TYPE', typowner, typacl, acldefault('T', typowner) FROM pg_type
    UNION ALL SELECT tableoid, oid, 0, 'SCHEMA', nspowner, nspacl, acldefault('n', nspowner) FROM pg_namespace
    UNION ALL SELECT tableoid, oid, 0, 'LANGUAGE', lanowner, lanacl, acldefault('l', lanowner) FROM pg_language
    UNION ALL SELECT tableoid, oid, 0, 'FOREIGN DATA WRAPPER', fdwowner, fdwacl, acldefault('F', fdwowner) FROM pg_foreign_data_wrapper
    UNION ALL SELECT tableoid, oid, 0, 'FOREIGN SERVER', srvowner, srvacl, acldefault('S', srvowner) FROM pg_foreign_server
    -- The copy of the database gets all its permissions from its owner, so their grantors are not compared.
    UNION ALL SELECT tableoid, oid, 0, 'DATABASE', NULL, datacl, acldefault('d', datdba) FROM pg_database WHERE datname = current_database()
), changes AS (
    SELECT class, id, part, word, delegate, grantee, is_option, bool_or(is_present) AS is_granted, privilege_type
    FROM objects LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, part)
        -- The schema public begins with other permissions since PostgreSQL 15.
        AND (word, id) <> ('SCHEMA', 2200::oid),
    LATERAL (VALUES (true, acl), (false, coalesce(initprivs, usual))) lists (is_present, list), aclexplode(nullif(list, '{}')),
    LATERAL (SELECT false UNION ALL SELECT true WHERE is_grantable) options (is_option),
    LATERAL (SELECT CASE WHEN is_present AND grantor <> owner THEN grantor END) grantors (delegate)
    WHERE acl IS NOT NULL AND privilege_type <> ALL ($1) AND pg_get_userbyid(grantee) <> $2
    AND NOT (pg_get_userbyid(grantee) = $3 AND (word = 'DATABASE' OR word = 'ROUTINE' AND id < 16384))
    GROUP BY class, id, part, word, delegate, grantee, is_option, privilege_type HAVING bool_or(is_present) = bool_and(is_present)
)
SELECT CASE WHEN word <> 'DATABASE' THEN word || ' ' || identity END AS object,
       coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS grantee, is_option, is_granted, delegate::regrole::text AS grantor,
       array_agg(privilege_type || coalesce(' (' || quote_ident(attname) || ')', '')) AS privileges
FROM changes LEFT JOIN pg_attribute ON part > 0 AND (attrelid, attnum) = (id, part), pg_identify_object(class, id, 0)
WHERE identity !~ '^(pgherd_(link|conflicts)($|[.])|pg_temp|information_schema($|[.]))'
GROUP BY 1, 2, 3, 4, 5
