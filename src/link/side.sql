-- The objects of a link that both sides have. $1: the link's ID. $2: its cluster. $3: the
-- connection limit with which the database is open. $4: the further statements of this side.
CREATE SCHEMA pgherd_link;
CREATE TABLE pgherd_link.side (id text PRIMARY KEY, cluster text NOT NULL, turn int8 NOT NULL, open_limit int NOT NULL);
INSERT INTO pgherd_link.side VALUES ($1, $2, 0, $3);
CREATE TABLE pgherd_link.marks (side text PRIMARY KEY, number int8 NOT NULL);
CREATE FUNCTION pgherd_link.run(statement text) RETURNS SETOF text LANGUAGE plpgsql
    AS 'BEGIN RETURN QUERY EXECUTE statement; END';
GRANT EXECUTE ON FUNCTION pgherd_link.run TO PUBLIC;
$4;
-- Default privileges may have let other roles write.
DO $$ DECLARE role text; BEGIN
    FOR role IN SELECT DISTINCT coalesce(nullif(grantee, 0::oid)::regrole::text, 'PUBLIC')
        FROM pg_default_acl, aclexplode(defaclacl) WHERE pg_get_userbyid(grantee) <> current_user
    LOOP EXECUTE 'REVOKE ALL ON SCHEMA pgherd_link FROM ' || role || '; REVOKE ALL ON ALL TABLES IN SCHEMA pgherd_link FROM ' || role;
    END LOOP;
END $$;
-- A role that could dump the database must still be able to.
GRANT USAGE ON SCHEMA pgherd_link TO PUBLIC;
GRANT SELECT ON ALL TABLES IN SCHEMA pgherd_link TO PUBLIC
