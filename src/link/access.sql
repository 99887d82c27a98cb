-- What each role of a server may do. $1: pg_authid, or pg_roles. $2: the application name of the link's sessions.
WITH RECURSIVE db AS (
    SELECT oid FROM pg_database WHERE datname = current_database()
), reach (member, role) AS (
    SELECT oid, oid FROM pg_roles UNION SELECT reach.member, roleid FROM reach JOIN pg_auth_members m ON m.member = role
), uses AS (
    SELECT refobjid AS role, classid, objid, deptype, dbid = db.oid AS is_inside,
           dbid = db.oid OR (classid, objid) = ('pg_database'::regclass, db.oid) AS is_here
    FROM pg_shdepend, db WHERE refclassid = 'pg_authid'::regclass AND (dbid <> 0 OR classid = 'pg_database'::regclass)
), owners AS (
    -- Only these objects have code, or run it.
    SELECT relowner AS role FROM pg_class WHERE relnamespace IS DISTINCT FROM to_regnamespace('pgherd_link') AND relpersistence <> 't' AND relkind IN ('r', 'p', 'v', 'm', 'f')
    UNION SELECT proowner FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname !~ '^(pg_temp|pgherd_link$)'
    UNION SELECT typowner FROM pg_type WHERE typtype = 'd'
), reached AS (
    SELECT role FROM reach JOIN pg_roles m ON m.oid = member
    WHERE rolcanlogin AND NOT rolsuper AND rolname <> current_user AND has_database_privilege(member, current_database(), 'CONNECT')
), users AS (
    SELECT member AS role FROM reach WHERE role IN (SELECT role FROM uses WHERE is_here)
    OR pg_get_userbyid(role) IN ('pg_read_all_data', 'pg_write_all_data') AND member IN (TABLE reached)
), abroad AS (
    SELECT member AS role FROM reach WHERE role IN (SELECT role FROM uses WHERE NOT is_here)
)
SELECT rolname AS name, quote_ident(rolname) AS quoted, rolname = current_user AS is_of_link, rolsuper AS is_superuser,
    r.oid IN (TABLE owners) AS is_owner, r.oid IN (TABLE abroad) AS reaches_further,
    r.oid IN (SELECT usesysid FROM pg_stat_activity WHERE datname = current_database() AND application_name <> $2
              AND pid NOT IN (SELECT pid FROM pg_stat_replication UNION SELECT pid FROM pg_stat_subscription WHERE pid IS NOT NULL)
              AND usesysid IS NOT NULL) AS is_connected,
    r.oid IN (TABLE users) AS has_rights, r.oid IN (TABLE reached) AS has_login,
    has_database_privilege(r.oid, current_database(), 'CONNECT') AS may_connect,
    rolcanlogin AS can_log_in, nullif(rolpassword, '********') AS verifier,
    ARRAY[CASE WHEN rolcanlogin THEN 'LOGIN' ELSE 'NOLOGIN' END, CASE WHEN rolinherit THEN 'INHERIT' ELSE 'NOINHERIT' END,
          CASE WHEN rolbypassrls THEN 'BYPASSRLS' ELSE 'NOBYPASSRLS' END, 'CONNECTION LIMIT ' || rolconnlimit,
          format('VALID UNTIL %L', coalesce(rolvaliduntil, 'infinity'))] AS attributes,
    ARRAY(SELECT DISTINCT it FROM reach JOIN pg_roles s ON s.oid = role, unnest(ARRAY[
              CASE WHEN s.rolsuper THEN 'SUPERUSER' END, CASE WHEN s.rolcreaterole THEN 'CREATEROLE' END,
              CASE WHEN s.rolreplication THEN 'REPLICATION' END, substring(s.rolname FROM '^pg_.*')]) it
          WHERE member = r.oid AND it IS NOT NULL) AS special_rights,
    (SELECT coalesce(json_object_agg(pg_get_userbyid(roleid), options), '{}') FROM (
        SELECT roleid, json_build_object('is_admin', bool_or(admin_option),
                   'inherits', bool_or(coalesce((to_jsonb(m)->>'inherit_option')::bool, rolinherit)),
                   'may_set', bool_or(coalesce((to_jsonb(m)->>'set_option')::bool, true))) AS options
        FROM pg_auth_members m WHERE member = r.oid GROUP BY roleid) granted) AS memberships,
    -- `roles.sql` leaves out the settings that only a superuser may change, and `other_role.sql` advises role=none.
    ARRAY(SELECT replace(lower(setting), '"', '') FROM pg_db_role_setting, unnest(setconfig) setting, lower(split_part(setting, '=', 1)) name
          WHERE (setdatabase, setrole) = (0::oid, r.oid) AND setting <> 'role=none'
          AND name NOT IN (SELECT lower(s.name) FROM pg_settings s WHERE context <> 'user')) AS settings
FROM $1 r WHERE rolname !~ '^(pg|pgherd)_'
