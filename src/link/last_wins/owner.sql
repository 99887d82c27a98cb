-- The objects for the tables of one owner. Its code gets no further rights through them. $1: the end of their names. $2: the role.
-- $3: this side's lowest bit of a stamp. $4: the settings of the functions. $5, $6: the first two parameters of EXECUTE.
-- $7: the name of the table with the kept rows, as a constant.
--
-- The latest change of each key, also of a deleted one. A stamp is a time in microseconds, and one bit for the side.
-- `seen` is the stamp that the change has replaced. For a change of this side, `xid` is its transaction, `first` the place
-- that the row had before that, and `place` its new one.
CREATE TABLE pgherd_link.versions$1 (id bytea PRIMARY KEY, stamp int8 NOT NULL, seen int8, xid xid8, first tid, place tid, is_disordered bool);
-- A change passes through this table within its transaction. The subscription runs the trigger as the table's owner.
CREATE TABLE pgherd_link.changes$1 (
    stamp int8, id bytea, seen int8 NOT NULL, relation text NOT NULL, key jsonb NOT NULL, content jsonb, PRIMARY KEY (stamp, id));
CREATE TABLE IF NOT EXISTS pgherd_conflicts.$2 (
    id int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY, at timestamptz NOT NULL DEFAULT clock_timestamp(), table_name text NOT NULL,
    key jsonb NOT NULL, lost_row jsonb, kept_row jsonb, was_written_here bool NOT NULL, error text);

CREATE FUNCTION pgherd_link.send$1() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER $4 AS $$
DECLARE
    of_key text := pgherd_link.texts(tg_relid, 't', true);
    old_key jsonb; new_key jsonb; new_row jsonb; changed jsonb; version pgherd_link.versions$1; sent tid;
BEGIN
    -- A restored copy of a table has the trigger, too.
    IF NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = tg_relid AND prqual IS NOT NULL) THEN
        RETURN NULL;
    ELSIF of_key IS NULL THEN
        RAISE 'table % has lost the key that its link needs', tg_relid::regclass USING HINT = 'Add a primary key.';
    END IF;
    EXECUTE format('SELECT (SELECT %1$s FROM (SELECT ($5).*) t), %1$s, %2$s FROM (SELECT ($6).*) t', of_key, pgherd_link.texts(tg_relid, 't', false))
        INTO old_key, new_key, new_row USING OLD, NEW;
    FOREACH changed IN ARRAY array_remove(CASE tg_op WHEN 'INSERT' THEN ARRAY[new_key] WHEN 'DELETE' THEN ARRAY[old_key]
                                          ELSE ARRAY[nullif(old_key, new_key), new_key] END, NULL) LOOP
        -- A change is later than all that its side has seen of the key, whatever the clocks say.
        INSERT INTO pgherd_link.versions$1 AS known
            SELECT sha256(convert_to(jsonb_build_array(tg_table_schema, tg_table_name, changed)::text, getdatabaseencoding())),
                   greatest((extract(epoch FROM clock_timestamp()) * 1000000)::int8, last_value / 2 + 1) * 2 + $3, last_value, pg_current_xact_id(),
                   CASE WHEN tg_op <> 'INSERT' AND changed = old_key THEN OLD.ctid END, CASE WHEN tg_op <> 'DELETE' AND changed = new_key THEN NEW.ctid END
            FROM pgherd_link.floor
            ON CONFLICT (id) DO UPDATE SET stamp = greatest(excluded.stamp, (known.stamp / 2 + 1) * 2 + $3), seen = known.stamp, xid = excluded.xid,
                first = CASE known.xid WHEN excluded.xid THEN known.first ELSE excluded.first END, place = excluded.place,
                is_disordered = known.xid = excluded.xid AND (known.is_disordered OR known.place IS DISTINCT FROM excluded.first OR known.first = excluded.place)
            RETURNING * INTO version;
        -- The triggers of nested statements may fire out of order. From then on, the row is sent as it is now.
        INSERT INTO pgherd_link.changes$1 VALUES (version.stamp, version.id, version.seen, tg_relid::regclass::text, changed,
            CASE WHEN version.is_disordered THEN pgherd_link.locked_row(tg_relid, changed) WHEN version.place IS NOT NULL THEN new_row END)
            RETURNING ctid INTO sent;
        -- A search in the index would make serializable transactions conflict.
        DELETE FROM pgherd_link.changes$1 WHERE ctid = sent;
    END LOOP;
    RETURN NULL;
END $$;

-- Where a superuser applies all changes, this passes row security that a table has got since they were sent.
CREATE FUNCTION pgherd_link.receive$1() RETURNS trigger LANGUAGE plpgsql $4 AS $$
DECLARE known int8; present jsonb; refusal text;
BEGIN
    LOOP
        IF refusal IS NULL THEN
            known := (SELECT stamp FROM pgherd_link.versions$1 WHERE id = NEW.id);
        END IF;
        BEGIN
            present := pgherd_link.locked_row(NEW.relation::regclass, NEW.key);
            EXIT WHEN known >= NEW.stamp;
            IF refusal IS NULL THEN
                PERFORM pgherd_link.write_row(NEW.relation::regclass, NEW.key, present, NEW.content);
            END IF;
            -- A transaction of this side also locks the row first and its version second. It may have committed meanwhile.
            INSERT INTO pgherd_link.versions$1 AS now VALUES (NEW.id, NEW.stamp)
                ON CONFLICT (id) DO UPDATE SET stamp = NEW.stamp, xid = NULL WHERE now.stamp = known;
            EXIT WHEN FOUND;
            RAISE SQLSTATE 'PH001';
        EXCEPTION
            WHEN SQLSTATE 'PH001' THEN refusal := NULL;
            WHEN unique_violation OR exclusion_violation THEN refusal := SQLERRM;
            -- The owner of a table that only grows may have given up the right to overwrite a row.
            WHEN insufficient_privilege THEN
                IF present IS NULL OR refusal IS NOT NULL THEN
                    RAISE insufficient_privilege USING MESSAGE = format(
                        '%s; role %I applies this change, so it needs the rights to read and write %s. If it is the former owner, '
                        'grant these rights, run link refresh, and revoke them again', SQLERRM, current_user, NEW.relation);
                END IF;
                refusal := SQLERRM;
        END;
    END LOOP;
    IF refusal IS NOT NULL THEN
        INSERT INTO pgherd_link.blocked DEFAULT VALUES;
    END IF;
    IF present IS NOT DISTINCT FROM NEW.content THEN
        RETURN NULL;
    ELSIF known >= NEW.stamp OR refusal IS NOT NULL THEN
        INSERT INTO pgherd_conflicts.$2 (table_name, key, lost_row, kept_row, was_written_here, error)
            VALUES (NEW.relation, NEW.key, NEW.content, present, false, refusal);
    ELSIF known % 2 = $3 AND known > NEW.seen THEN
        INSERT INTO pgherd_conflicts.$2 (table_name, key, lost_row, kept_row, was_written_here)
            VALUES (NEW.relation, NEW.key, present, NEW.content, true);
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER receive AFTER INSERT ON pgherd_link.changes$1 FOR EACH ROW WHEN (NEW.stamp % 2 <> $3) EXECUTE FUNCTION pgherd_link.receive$1();
ALTER TABLE pgherd_link.changes$1 ENABLE REPLICA TRIGGER receive;
-- Default privileges may have let other roles read or call these objects.
DO $$ DECLARE role text; BEGIN
    FOR role IN SELECT grantee::regrole::text FROM pg_default_acl, aclexplode(defaclacl)
        WHERE grantee <> 0 AND pg_get_userbyid(grantee) <> current_user
        AND grantee <> (SELECT relowner FROM pg_class WHERE oid = $7::regclass) UNION SELECT 'PUBLIC'
    LOOP
        EXECUTE format('REVOKE ALL ON pgherd_link.versions$1, pgherd_link.changes$1, %s, %s FROM %s', $7, pg_get_serial_sequence($7, 'id'), role);
        EXECUTE format('REVOKE ALL ON FUNCTION pgherd_link.send$1, pgherd_link.receive$1 FROM %s', role);
    END LOOP;
END $$;
ALTER TABLE pgherd_link.versions$1 OWNER TO $2;
ALTER TABLE pgherd_link.changes$1 OWNER TO $2;
-- A role that may read all data must still not pass the row security of the original tables.
ALTER TABLE pgherd_conflicts.$2 OWNER TO $2, ENABLE ROW LEVEL SECURITY;
ALTER FUNCTION pgherd_link.send$1 OWNER TO $2;
ALTER FUNCTION pgherd_link.receive$1 OWNER TO $2;
GRANT INSERT ON pgherd_link.blocked TO $2
