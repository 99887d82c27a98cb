-- The tables that can be published. $1: relations.sql. $2: the name of the publication and of the subscription.
SELECT c.oid::int8, nspname AS schema, relname AS name, pg_get_userbyid(relowner) AS owner,
    relrowsecurity AND relforcerowsecurity AND relowner NOT IN (SELECT oid FROM pg_roles WHERE rolsuper OR rolbypassrls) AS limits_owner,
    ARRAY(SELECT json_build_array(n.nspname, p.relname) FROM pg_partition_ancestors(c.oid)
          JOIN pg_class p ON p.oid = relid JOIN pg_namespace n ON n.oid = p.relnamespace) AS ancestors,
    ARRAY(SELECT json_build_object('name', attname, 'type_name', format_type(atttypid, atttypmod),
              'is_key', coalesce(attnum = ANY (key), false),
              'is_builtin', (typtype = 'e' OR coalesce(nullif(typbasetype, 0), atttypid) < 16384)
                  AND attcollation NOT IN (SELECT oid FROM pg_collation WHERE NOT collisdeterministic))
          FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
          WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attname) AS columns,
    c.oid IN (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = $2) AS is_published,
    c.oid IN (SELECT srrelid FROM pg_subscription_rel JOIN pg_stat_subscription ON subid = srsubid WHERE subname = $2) AS is_subscribed
FROM ($1) c LEFT JOIN LATERAL (
    SELECT (indkey::int2[])[0:indnkeyatts - 1] FROM pg_index
    WHERE indrelid = c.oid AND indisvalid AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
) i (key) ON true
WHERE relkind = 'r' AND relpersistence = 'p'
