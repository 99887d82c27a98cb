-- One `WriteObstacle::Locked` for each database in which statements have waited long. The search path of the session
-- is pg_catalog. Each call of pg_blocking_pids briefly stops the lock manager, so only a few queues are followed.
WITH RECURSIVE locks AS MATERIALIZED (
    SELECT * FROM pg_locks WHERE NOT granted OR pid IS NULL
), sessions AS MATERIALIZED (
    -- A working transaction is also idle between two statements.
    SELECT *, coalesce(state ^@ 'idle in' AND state_change <= now() - interval '5 s', false) AS is_idle
    FROM pg_stat_activity
), waiters AS (
    SELECT s.pid, datname, locktype, row_number() OVER (PARTITION BY datname, locktype ORDER BY query_start) AS place
    FROM sessions s JOIN locks l ON l.pid = s.pid
    WHERE backend_type = 'client backend' AND mode <> 'ShareUpdateExclusiveLock' AND query !~* '^\s*vacuum'
        -- PostgreSQL has the column waitstart since version 14.
        AND CASE WHEN to_jsonb(l) ? 'waitstart' THEN (to_jsonb(l) ->> 'waitstart')::timestamptz ELSE query_start END
            <= now() - CASE locktype WHEN 'relation' THEN interval '10 s' WHEN 'transactionid' THEN interval '30 s' END
    ORDER BY place, datname, locktype LIMIT 8
), queue AS (
    SELECT datname, locktype, NULL::int AS waiter, pid, 0 AS depth FROM waiters
    UNION ALL
    SELECT q.datname, q.locktype, q.pid, (
        SELECT b FROM unnest(pg_blocking_pids(q.pid)) b LEFT JOIN sessions s ON s.pid = b
        ORDER BY s.wait_event_type IS NOT DISTINCT FROM 'Lock', s.xact_start NULLS FIRST, b LIMIT 1), depth + 1
    FROM queue q WHERE depth < 16 AND q.pid IN (SELECT pid FROM locks)
), heads AS (
    -- A prepared transaction blocks with the process ID 0.
    SELECT q.*, CASE WHEN q.pid = 0 THEN (
        SELECT gid FROM locks wanted
        JOIN locks held ON held.pid IS NULL AND (held.transactionid = wanted.transactionid
            OR (held.locktype, held.database, held.relation) = ('relation', wanted.database, wanted.relation))
        JOIN locks own ON own.pid IS NULL AND own.virtualtransaction = held.virtualtransaction
        JOIN pg_prepared_xacts p ON p.transaction = own.transactionid
        WHERE wanted.pid = q.waiter
        ORDER BY array_position('{RowExclusiveLock,RowShareLock,AccessShareLock}', held.mode) NULLS FIRST, prepared
        LIMIT 1) END AS gid
    FROM queue q WHERE NOT EXISTS (SELECT FROM locks l WHERE l.pid = q.pid)
)
SELECT to_json(ARRAY(
    SELECT DISTINCT ON (h.datname) json_build_object('kind', 'locked', 'database', h.datname, 'holder',
        CASE WHEN gid IS NOT NULL THEN json_build_object('prepared', gid)
        ELSE json_build_object('session', json_build_object('pid', s.pid, 'role', coalesce(usename, ''),
            'is_idle', is_idle, 'since', floor(extract(epoch FROM coalesce(xact_start, backend_start)))::int8)) END)
    FROM heads h LEFT JOIN sessions s ON s.pid = h.pid
    WHERE gid IS NOT NULL OR is_idle OR (h.locktype = 'relation' AND backend_start IS NOT NULL)
    ORDER BY h.datname, h.locktype, gid, xact_start, s.pid LIMIT 4))
