-- The fields of `WriteFacts`. The search path of the session is pg_catalog.
WITH clients AS (
    SELECT datid, usesysid, wait_event_type, wait_event, query_start, state, query
    FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'
), defaults AS (
    SELECT setdatabase, split_part(item, '=', 2)::bool AS is_on FROM pg_db_role_setting, unnest(setconfig) item
    WHERE setrole = 0 AND split_part(item, '=', 1) = 'default_transaction_read_only'
), databases AS (
    -- A link closes a database with the limit 0. An interrupted DROP DATABASE leaves -2.
    SELECT oid, datname, datconnlimit, is_on FROM pg_database LEFT JOIN defaults ON setdatabase = oid
    WHERE datallowconn AND NOT datistemplate AND datconnlimit NOT IN (0, -2)
), limits AS (
    SELECT oid, datname, datconnlimit AS most FROM databases WHERE datconnlimit > 0
    UNION ALL SELECT NULL, NULL, current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0)
)
SELECT json_build_object(
    'of_server', (SELECT json_build_array(setting::bool, sourcefile) FROM pg_settings
        WHERE name = 'default_transaction_read_only' AND source IN ('default', 'configuration file', 'command line')),
    'of_all_roles', (SELECT bool_or(is_on) FROM defaults WHERE setdatabase = 0),
    'is_inherited', EXISTS (SELECT FROM databases WHERE is_on IS NULL),
    'read_only', ARRAY(SELECT datname FROM databases WHERE is_on ORDER BY 1 LIMIT 4),
    'full', ARRAY(SELECT json_build_array(datname, most,
            coalesce(pg_get_userbyid(mode() WITHIN GROUP (ORDER BY usesysid)), ''))
        FROM limits JOIN clients ON oid IS NULL OR oid = datid
        GROUP BY datname, most HAVING count(*) >= most ORDER BY datname NULLS FIRST LIMIT 4),
    -- These are the limits of SetTransactionIdLimit in PostgreSQL's varsup.c.
    'wraparound', (SELECT datname FROM pg_database WHERE datconnlimit <> -2 AND age(datfrozenxid) >= 2147483647
            - CASE WHEN current_setting('server_version_num')::int >= 140000 THEN 3000000 ELSE 1000000 END
        ORDER BY age(datfrozenxid) DESC, datname LIMIT 1),
    'piled_up', ARRAY(SELECT datname FROM databases JOIN clients ON oid = datid
        WHERE state = 'active' AND query_start <= now() - interval '30 s'
            AND query ~* $$(?n)^\s*(insert|update|delete|merge)\M$$ AND wait_event IS DISTINCT FROM 'SyncRep'
        GROUP BY 1 HAVING count(*) >= 4 ORDER BY 1 LIMIT 4),
    'mere_role', (SELECT rolname FROM pg_roles WHERE rolname = current_user AND NOT rolsuper),
    'next_xid', txid_snapshot_xmax(txid_current_snapshot()),
    'has_waiters', EXISTS (SELECT FROM clients WHERE wait_event_type = 'Lock'
        AND wait_event IN ('relation', 'transactionid') AND query_start <= now() - interval '10 s'))
