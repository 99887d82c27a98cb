-- What all roles of a side share. A superuser owns it.
-- Each new stamp is above the floor, so the versions below it can be forgotten.
CREATE SEQUENCE pgherd_link.floor MINVALUE 0;
-- A row for each change that a constraint across rows or a missing right has kept out. The agents read this table.
CREATE TABLE pgherd_link.blocked (at timestamptz NOT NULL DEFAULT clock_timestamp());
-- Default privileges may have let other roles write.
DO $$ DECLARE role text; BEGIN
    FOR role IN SELECT DISTINCT coalesce(nullif(grantee, 0::oid)::regrole::text, 'PUBLIC')
        FROM pg_default_acl, aclexplode(defaclacl) WHERE pg_get_userbyid(grantee) <> current_user
    LOOP EXECUTE 'REVOKE ALL ON pgherd_link.floor, pgherd_link.blocked FROM ' || role;
    END LOOP;
END $$;
GRANT SELECT ON pgherd_link.floor, pgherd_link.blocked TO PUBLIC;
-- A subscription and a repair write under an origin, and their changes are not sent back.
CREATE FUNCTION pgherd_link.is_arriving() RETURNS bool LANGUAGE sql SECURITY DEFINER
    RETURN pg_replication_origin_session_is_setup();
CREATE FUNCTION pgherd_link.refuse_truncate() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = tg_relid AND prqual IS NOT NULL) THEN
        RETURN NULL;
    END IF;
    RAISE 'table % cannot be truncated, because its link decides conflicts row by row', tg_table_name
        USING ERRCODE = 'feature_not_supported', HINT = 'Use DELETE.';
END $$;
-- The stored columns of a table. `class` is the operator class in the key's index, and NULL for another column.
CREATE FUNCTION pgherd_link.columns(relation oid) RETURNS TABLE (name text, type oid, class oid, is_identity bool) LANGUAGE sql STABLE
BEGIN ATOMIC
    SELECT attname::text, atttypid, (
        SELECT indclass[array_position(indkey::int2[], attnum)] FROM pg_index WHERE indrelid = relation
        AND CASE (SELECT relreplident FROM pg_class WHERE oid = relation) WHEN 'i' THEN indisreplident ELSE indisprimary END
    ), attidentity = 'a' FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped AND attgenerated = '';
END;
-- An expression for the values of `source` by column, as the texts that replication would send. The table's key alone, or all of its row.
CREATE FUNCTION pgherd_link.texts(relation oid, source text, only_key bool) RETURNS text LANGUAGE plpgsql STABLE AS $$ BEGIN
    RETURN (SELECT format('jsonb_object(%L::text[], ARRAY[%s])', array_agg(name),
                   string_agg(format('CASE num_nulls(%1$s.%2$I) WHEN 0 THEN concat(%1$s.%2$I) COLLATE "C" END', source, name), ', '))
            FROM pgherd_link.columns(relation) WHERE NOT only_key OR class IS NOT NULL HAVING count(*) > 0);
END $$;
-- The condition for the row `t` with a key. Equal values with different texts, such as 1.0 and 1.00, have different versions.
CREATE FUNCTION pgherd_link.has_key(relation oid, key jsonb) RETURNS text LANGUAGE plpgsql STABLE AS $$ BEGIN
    RETURN (SELECT string_agg(format('t.%1$I::%2$s %3$s %4$L::%2$s AND concat(t.%1$I) COLLATE "C" = %4$L', name,
        format_type(pg_basetype(type), -1),
        (SELECT (SELECT format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) FROM pg_operator WHERE oid = (
             SELECT amopopr FROM pg_amop WHERE (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)))
         FROM pg_opclass WHERE oid = class),
        key ->> name), ' AND ') FROM pgherd_link.columns(relation) WHERE class IS NOT NULL);
END $$;
-- Reads a row, and waits for the transactions that are changing it. That takes the right to update.
CREATE FUNCTION pgherd_link.locked_row(relation regclass, key jsonb, OUT content jsonb) LANGUAGE plpgsql AS $$ BEGIN
    EXECUTE format('SELECT %s FROM ONLY %s t WHERE %s %s', pgherd_link.texts(relation, 't', false), relation, pgherd_link.has_key(relation, key),
                   CASE WHEN has_any_column_privilege(relation, 'UPDATE') THEN 'FOR NO KEY UPDATE' END) INTO content;
END $$;
-- Turns a locked row into `wanted`; NULL is no row. Only an update lets a waiting transaction find the row afterwards.
CREATE FUNCTION pgherd_link.write_row(relation regclass, key jsonb, present jsonb, wanted jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE changes text; is_replaced bool;
BEGIN
    SELECT string_agg(format('%I = %L', it.key, value), ', '), bool_or(is_identity) INTO changes, is_replaced
        FROM jsonb_each_text(wanted) it LEFT JOIN pgherd_link.columns(relation) ON name = it.key WHERE present -> it.key IS DISTINCT FROM wanted -> it.key;
    is_replaced := is_replaced OR present IS NULL OR wanted IS NULL;
    IF is_replaced AND present IS NOT NULL THEN
        EXECUTE format('DELETE FROM ONLY %s t WHERE %s', relation, pgherd_link.has_key(relation, key));
    END IF;
    IF is_replaced AND wanted IS NOT NULL THEN
        EXECUTE (SELECT format('INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE VALUES (%s)', relation, string_agg(quote_ident(it.key), ', '),
                        string_agg(quote_nullable(value), ', ')) FROM jsonb_each_text(wanted) it);
    ELSIF changes IS NOT NULL THEN
        EXECUTE format('UPDATE ONLY %s t SET %s WHERE %s', relation, changes, pgherd_link.has_key(relation, key));
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION pgherd_link.is_arriving, pgherd_link.columns, pgherd_link.texts, pgherd_link.has_key, pgherd_link.locked_row,
    pgherd_link.write_row TO PUBLIC;
-- The kept rows have a schema of their own, which outlasts the link. Another owner of it could plant code there.
CREATE SCHEMA IF NOT EXISTS pgherd_conflicts;
DO $$ DECLARE role text; BEGIN
    IF EXISTS (SELECT FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'pgherd_conflicts' AND NOT rolsuper) THEN
        RAISE 'the schema pgherd_conflicts belongs to a user; rename it';
    END IF;
    FOR role IN SELECT DISTINCT coalesce(nullif(grantee, 0::oid)::regrole::text, 'PUBLIC') FROM pg_namespace, aclexplode(nspacl)
        WHERE nspname = 'pgherd_conflicts' AND grantee <> nspowner
    LOOP EXECUTE 'REVOKE CREATE ON SCHEMA pgherd_conflicts FROM ' || role;
    END LOOP;
END $$;
GRANT USAGE ON SCHEMA pgherd_conflicts TO PUBLIC
