-- What pg_dump leaves out: roles, and the properties of the database. Each row has a statement for the target, or the
-- description of something that is not copied. $1: the target's roles. $2: those of them with special rights. $3: its
-- database. $4: its settings that every role may change. $5: its other settings. $6: pg_authid, or pg_roles.
-- $7: its superusers. $8: the roles to copy; NULL: all. $9: the target's roles that may get new members.
WITH new AS (
    SELECT *, nullif(rolpassword, '********') AS verifier FROM $6
    WHERE rolname !~ '^(pg|pgherd)_' AND rolname <> ALL ($1) AND rolname = ANY ($8) IS NOT FALSE
), db AS (
    SELECT * FROM pg_database WHERE datname = current_database()
), memberships AS (
    -- From version 16 on, each grantor has a row of its own, and their options add up.
    SELECT format('GRANT %s TO %s', roleid::regrole, member::regrole)
           || CASE WHEN bool_or(to_jsonb(m) ? 'set_option') THEN format(' WITH ADMIN %s, INHERIT %s, SET %s', bool_or(admin_option)::text,
                   bool_or((to_jsonb(m)->>'inherit_option')::bool)::text, bool_or((to_jsonb(m)->>'set_option')::bool)::text)
              WHEN bool_or(admin_option) THEN ' WITH ADMIN OPTION' ELSE '' END AS statement,
           pg_get_userbyid(roleid) = ANY ($2) AS is_special,
           roleid IN (SELECT oid FROM new) OR pg_get_userbyid(roleid) = ANY ($9) AS is_safe
    FROM pg_auth_members m WHERE (roleid IN (SELECT oid FROM new) OR member IN (SELECT oid FROM new))
    AND pg_get_userbyid(member) !~ '^(pg|pgherd)_'
    AND ARRAY[roleid, member] <@ ARRAY(SELECT oid FROM new UNION SELECT oid FROM pg_roles WHERE rolname = ANY ($1))
    GROUP BY roleid, member
), settings AS (
    SELECT setdatabase <> 0 AS is_of_database, name, subject, lower(name) = ANY ($4) OR name ~ '[.]' AND lower(name) <> ALL ($5) AS is_safe,
           format('ALTER %s SET %I = %s', subject, name, CASE WHEN name NOT IN ('search_path', 'temp_tablespaces', 'local_preload_libraries')
               THEN quote_literal(value) ELSE (
               SELECT coalesce(string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', '), '''''')
               FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^,\s"]+)', 'g') item) END) AS statement
    FROM pg_db_role_setting, unnest(setconfig) setting, split_part(setting, '=', 1) name, substr(setting, length(name) + 2) value,
         concat_ws(' IN ', 'ROLE ' || nullif(setrole, 0)::regrole, CASE WHEN setdatabase <> 0 THEN 'DATABASE ' || quote_ident($3) END) subject
    WHERE setdatabase IN (SELECT oid FROM db) OR setdatabase = 0 AND setrole IN (SELECT oid FROM new)
)
SELECT kind, text FROM (
    SELECT 1, 'role', concat_ws(' ', format('CREATE ROLE %I CONNECTION LIMIT %s PASSWORD %L', rolname, rolconnlimit, verifier),
           CASE WHEN rolcanlogin THEN 'LOGIN' END, CASE WHEN NOT rolinherit THEN 'NOINHERIT' END,
           CASE WHEN rolbypassrls THEN 'BYPASSRLS' END, 'VALID UNTIL ' || quote_literal(rolvaliduntil)) FROM new
    UNION ALL SELECT 2, 'role', format('COMMENT ON ROLE %I IS %L', rolname, shobj_description(oid, 'pg_authid')) FROM new
    UNION ALL SELECT 2, 'role', statement FROM memberships WHERE is_safe AND NOT is_special
    UNION ALL SELECT 2, 'created', rolname FROM new
    UNION ALL SELECT 2, CASE WHEN is_of_database THEN 'database' ELSE 'role' END, statement FROM settings WHERE is_safe
    UNION ALL SELECT 1, 'database', format('ALTER DATABASE %1$I OWNER TO %2$s; REVOKE ALL ON DATABASE %1$I FROM PUBLIC; COMMENT ON DATABASE %1$I IS %3$L',
           $3, datdba::regrole, shobj_description(oid, 'pg_database')) FROM db
    UNION ALL SELECT 2, 'database', format('GRANT %s ON DATABASE %I TO %s%s', privilege_type, $3, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
           CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) FROM db, aclexplode(coalesce(datacl, acldefault('d', datdba)))
    UNION ALL SELECT 3, 'left_out', format('the password of role %I, which only a superuser can read', rolname)
        FROM new WHERE rolcanlogin AND rolpassword = '********'
    UNION ALL SELECT 3, 'left_out', format('a password of role %I for SCRAM; it only has one for md5', rolname) FROM new WHERE verifier ~ '^md5'
    UNION ALL SELECT 3, 'left_out', format('the password and the attributes of role %I, which the cluster has already', rolname)
        FROM pg_roles WHERE rolname !~ '^(pg|pgherd)_' AND rolname = ANY ($1) AND $8 IS NULL
    UNION ALL SELECT 4, 'left_out', concat_ws(' ', 'special rights: ALTER ROLE', quote_ident(rolname), CASE WHEN rolsuper THEN 'SUPERUSER' END,
           CASE WHEN rolcreaterole THEN 'CREATEROLE' END, CASE WHEN rolreplication THEN 'REPLICATION' END, CASE WHEN rolcreatedb THEN 'CREATEDB' END)
        FROM new WHERE rolsuper OR rolcreaterole OR rolreplication OR rolcreatedb
    UNION ALL SELECT 4, 'left_out', CASE WHEN is_special THEN 'special rights: ' ELSE 'a membership in a role that the cluster has already: ' END || statement
        FROM memberships WHERE is_special OR NOT is_safe
    -- Only a superuser can own an event trigger, and it fires for superusers, too.
    UNION ALL SELECT 5, kind, format(template, evtname) FROM pg_event_trigger, (VALUES
        ('database', 'ALTER EVENT TRIGGER %I DISABLE'),
        ('left_out', 'event trigger %I, which is disabled because its owner is no superuser in the cluster')) own (kind, template)
        WHERE pg_get_userbyid(evtowner) <> ALL ($7) AND $8 IS NULL
        AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_event_trigger'::regclass, oid, 'e'))
    UNION ALL SELECT 5, 'left_out', format('the setting %s of %s', name, subject) FROM settings WHERE NOT is_safe AND ($8 IS NULL OR NOT is_of_database)
    UNION ALL SELECT 6, 'demoted', format('%s ROLE %I SUPERUSER', CASE WHEN rolname = ANY ($1) THEN 'ALTER' ELSE 'CREATE' END, rolname)
        FROM pg_roles r WHERE rolsuper AND rolname <> ALL ($7) AND EXISTS (
            SELECT tableoid, oid FROM pg_class WHERE relowner = r.oid AND relkind IN ('v', 'm') AND relpersistence = 'p' AND oid >= 16384
            UNION SELECT tableoid, oid FROM pg_proc WHERE proowner = r.oid AND prosecdef AND oid >= 16384
            EXCEPT SELECT classid, objid FROM pg_depend WHERE deptype = 'e')
) steps (step, kind, text) ORDER BY step, text
