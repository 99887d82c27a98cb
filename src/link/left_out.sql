-- What a link does not carry, one sentence each. $1: relations.sql. $2: the OIDs of the published tables.
-- $3: those of the extensions' tables whose rows are copied. $4: whether large objects are.
WITH relations AS ($1), lost_rows (text) AS (
    SELECT format(CASE relpersistence WHEN 'u' THEN 'the rows of the unlogged table %s' ELSE 'the rows of the excluded table %s' END, oid::regclass)
        FROM relations WHERE relkind = 'r' AND oid <> ALL ($2)
    UNION SELECT format('the rows that foreign key %I of %s refers to', conname, conrelid::regclass)
        FROM pg_constraint JOIN relations r ON r.oid = confrelid WHERE conrelid = ANY ($2) AND relkind = 'r' AND confrelid <> ALL ($2)
    UNION SELECT format('your rows in table %s of extension %I', relation::regclass, extname) FROM pg_extension, unnest(extconfig) relation
        JOIN pg_class c ON c.oid = relation WHERE relkind = 'r' AND relation <> ALL ($3)
    UNION SELECT format('large objects (%s)', count(*)) FROM pg_largeobject_metadata WHERE NOT $4 HAVING count(*) > 0
    UNION SELECT 'the rows in schema pgherd_conflicts' WHERE to_regnamespace('pgherd_conflicts') IS NOT NULL
), other_things (text) AS (
    SELECT format('the rows of materialized view %s; a cut-over refreshes it', oid::regclass)
        FROM relations WHERE relkind = 'm' AND relispopulated
    UNION SELECT format('a TRUNCATE of %s, which stops the link until you drop foreign key %I of %s on the following side', confrelid::regclass, conname, conrelid::regclass)
        FROM pg_constraint JOIN relations r ON r.oid = conrelid WHERE confrelid = ANY ($2) AND relkind = 'r' AND conrelid <> ALL ($2)
    UNION SELECT format('the invalid index %s', oid::regclass) FROM relations JOIN pg_index ON indexrelid = oid
        WHERE relkind = 'i' AND NOT (indisvalid AND indisready)
    UNION SELECT format('tablespace %I; its objects go to the default one', spcname) FROM relations JOIN pg_tablespace t ON t.oid = reltablespace
    UNION SELECT format('publication %I', pubname) FROM pg_publication
    UNION SELECT format('subscription %I', subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()
    UNION SELECT format('replication slot %s', slot_name) FROM pg_replication_slots WHERE database = current_database()
    UNION SELECT format('the options of the user mapping for %s on server %I', usename, srvname)
        FROM pg_user_mappings WHERE umoptions IS NULL AND NOT current_setting('is_superuser')::bool
    UNION SELECT format('your %s %s', type, identity) FROM pg_depend JOIN pg_namespace n ON (n.tableoid, n.oid) = (refclassid, refobjid),
        pg_identify_object(classid, objid, 0) WHERE nspname = 'information_schema' AND objid >= 16384 AND n.oid < 16384
    UNION SELECT format('your function pg_catalog.%s', oid::regprocedure) FROM pg_proc p
        WHERE oid >= 16384 AND pronamespace = 'pg_catalog'::regnamespace
        AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))
)
SELECT text, true AS loses_rows FROM lost_rows UNION ALL SELECT text, false FROM other_things ORDER BY 1
