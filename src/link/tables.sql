-- The tables that can be published. $1: relations.sql. $2: the name of the publication and of the subscription.
SELECT c.oid::int8, nspname AS schema, relname AS name, pg_get_userbyid(relowner) AS owner,
    relrowsecurity AND relforcerowsecurity AND relowner NOT IN (SELECT oid FROM pg_roles WHERE rolsuper OR rolbypassrls) AS forces_row_security,
    lacking AS owner_lacks, NOT has_schema_privilege(relowner, relnamespace, 'USAGE') AS is_schema_closed,
    -- An owner needs no right to change rows that nobody may change. A statement on a parent changes the rows of its
    -- children, whatever the rights on these are.
    lacking && '{SELECT,INSERT}' OR lacking <> '{}' AND lacking && ARRAY(
        WITH RECURSIVE parents (parent) AS (SELECT c.oid UNION SELECT inhparent FROM parents JOIN pg_inherits ON inhrelid = parent)
        SELECT privilege_type FROM parents JOIN pg_class p ON p.oid = parent, aclexplode(coalesce(p.relacl, acldefault('r', p.relowner)))
        UNION SELECT privilege_type FROM parents JOIN pg_attribute ON attrelid = parent, aclexplode(attacl) WHERE grantee <> c.relowner
        UNION SELECT unnest('{UPDATE,DELETE}'::text[]) FROM pg_auth_members WHERE roleid = to_regrole('pg_write_all_data')) AS is_lack_felt,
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
) i (key) ON true, LATERAL (SELECT ARRAY(
    SELECT it FROM unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE}'::text[]) it WHERE NOT has_table_privilege(relowner, c.oid, it)
)) rights (lacking)
WHERE relkind = 'r' AND relpersistence = 'p'
