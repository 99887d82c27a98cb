-- PostgreSQL evaluates parts of a definition with the rights of the role that creates it. So while a superuser restores
-- the schema, each new function returns a constant, and each new check of a domain passes. $1: the columns of pg_proc that
-- hold the code. $2: their further values.
CREATE TABLE pgherd_link.functions AS SELECT oid AS id, $1 FROM pg_proc LIMIT 0;
CREATE TABLE pgherd_link.checks AS SELECT oid AS id, conbin FROM pg_constraint LIMIT 0;
CREATE DOMAIN pgherd_link.anything AS bool CHECK (true);
CREATE FUNCTION pgherd_link.take_code() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE created oid;
BEGIN
    FOR created IN SELECT objid FROM pg_event_trigger_ddl_commands() WHERE NOT in_extension LOOP
        IF tg_tag = 'CREATE FUNCTION' THEN
            -- The planner calls only immutable functions. It must still see the body of another one in SQL, to inline it.
            INSERT INTO pgherd_link.functions SELECT oid, $1 FROM pg_proc WHERE oid = created
                AND prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('c', 'internal') OR lanname = 'sql' AND provolatile <> 'i');
            CONTINUE WHEN NOT FOUND;
            -- A partition key must not become a constant. So the body cannot be inlined, and avoids NULL.
            UPDATE pg_proc SET ($1) = ((SELECT oid FROM pg_language WHERE lanname = 'sql'), (
                SELECT format('SELECT %L%s LIMIT 1', CASE WHEN typcategory IN ('B', 'N', 'S', 'T') THEN '1' WHEN typcategory = 'D' THEN 'now' END,
                              CASE WHEN typtype <> 'p' THEN '::' || t.oid::regtype END) FROM pg_type t WHERE t.oid = prorettype), $2)
                WHERE oid = created;
        ELSE
            INSERT INTO pgherd_link.checks SELECT oid, conbin FROM pg_constraint
                WHERE contypid = created AND contype = 'c' AND oid NOT IN (SELECT id FROM pgherd_link.checks);
            UPDATE pg_constraint SET conbin = (SELECT conbin FROM pg_constraint WHERE contypid = 'pgherd_link.anything'::regtype)
                WHERE contypid = created AND contype = 'c';
        END IF;
    END LOOP;
END $$;
CREATE EVENT TRIGGER pgherd_link ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION', 'CREATE DOMAIN', 'ALTER DOMAIN')
    EXECUTE FUNCTION pgherd_link.take_code();
ALTER EVENT TRIGGER pgherd_link ENABLE ALWAYS
