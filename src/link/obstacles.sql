-- What keeps a database from being published. $1: relations.sql. $2: the OIDs of the tables. $3: the name of the slot.
-- $4: the roles that pass row security on the subscriber. $5: identities.sql. $6: whether both sides write.
WITH RECURSIVE relations AS ($1), tables AS (SELECT * FROM relations WHERE oid = ANY ($2)),
keys AS (
    SELECT t.oid, (indkey::int2[])[0:indnkeyatts - 1] AS key FROM tables t JOIN pg_index ON indrelid = t.oid
    WHERE indisvalid AND indimmediate AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END
), compared (relation, attname, type) AS (
    -- Without a key, the subscriber compares all columns, and so all their parts.
    SELECT t.oid, attname, atttypid FROM tables t JOIN pg_attribute ON attrelid = t.oid
    WHERE attnum > 0 AND NOT attisdropped AND t.oid NOT IN (SELECT oid FROM keys)
    UNION SELECT relation, attname, part FROM compared JOIN pg_type y ON y.oid = type, LATERAL (
        SELECT typbasetype UNION ALL SELECT typelem WHERE typlen = -1
        UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0) parts (part) WHERE part <> 0
), incomparable AS (
    SELECT compared.* FROM compared JOIN pg_type y ON y.oid = type WHERE typtype = 'b' AND NOT (typelem <> 0 AND typlen = -1) AND NOT EXISTS (
        SELECT FROM pg_opclass JOIN pg_am m ON m.oid = opcmethod WHERE opcdefault AND amname IN ('btree', 'hash')
        AND (opcintype = type OR opcintype IN (SELECT casttarget FROM pg_cast WHERE (castsource, castmethod, castcontext) = (type, 'b', 'i'))))
), carried (setting, encoding, reset) AS (
    -- The subscriber gets these settings, and they apply to the superuser that runs its copy.
    SELECT setting, encoding, format('ALTER %sDATABASE %I RESET %s', 'ROLE ' || quote_ident(rolname) || ' IN ', datname, split_part(setting, '=', 1))
    FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) setting
    WHERE datname = current_database() AND (setrole = 0 OR rolname = ANY ($4))
), of_tables (relation, text, next) AS (
    SELECT oid, 'has no key, so publishing it would make its updates fail',
           concat_ws('; or ', 'add a primary key that is not deferrable', coalesce(statement, CASE
               WHEN oid NOT IN (SELECT relation FROM incomparable UNION SELECT attrelid FROM pg_attribute WHERE attgenerated <> '' AND NOT attisdropped)
               THEN format('ALTER TABLE %s REPLICA IDENTITY FULL', oid::regclass) END))
        FROM tables LEFT JOIN ($5) identities ON relation = oid::int8 WHERE relreplident <> 'f' AND oid NOT IN (SELECT oid FROM keys) AND is_free IS NOT TRUE
    UNION ALL SELECT relation, format('has no key, and values of the type %s in its column %I cannot be compared', type::regtype, attname),
           'add a primary key'
        FROM incomparable JOIN tables t ON t.oid = relation WHERE relreplident = 'f'
    UNION ALL SELECT t.oid, format('has the generated column %I in its replica identity, and that is not published', attname),
           'make a key of other columns its replica identity'
        FROM tables t JOIN pg_attribute ON attrelid = t.oid LEFT JOIN keys ON keys.oid = t.oid
        WHERE attgenerated <> '' AND NOT attisdropped AND (relreplident = 'f' OR attnum = ANY (key))
    UNION ALL SELECT oid, format('forces row security, so role %I cannot read all rows', current_user),
           'name a role in --from that has BYPASSRLS, and that no application uses'
        FROM tables WHERE relforcerowsecurity AND row_security_active(oid)
    UNION ALL SELECT t.oid, format('belongs to the superuser %I, so %I cannot publish it', rolname, current_user),
           format('ALTER TABLE %s OWNER TO %I', t.oid::regclass, current_user)
        FROM tables t JOIN pg_roles r ON r.oid = relowner WHERE rolsuper AND NOT pg_has_role(relowner, 'USAGE')
)
SELECT text, next, relation::int8, NULL AS risk FROM of_tables
UNION ALL SELECT text, next, NULL, NULL FROM (
    SELECT format('role %I may not replicate', rolname), coalesce(
        (SELECT format('GRANT rds_replication TO %I', current_user) WHERE to_regrole('rds_replication') IS NOT NULL),
        format('ALTER ROLE %I REPLICATION', rolname))
        FROM pg_roles WHERE rolname = current_user AND NOT (rolsuper OR rolreplication)
        AND pg_has_role(to_regrole('rds_replication'), 'MEMBER') IS NOT TRUE
    UNION SELECT format('role %I may not create a publication', current_user),
           format('GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user)
        WHERE NOT has_database_privilege(current_database(), 'CREATE')
    UNION SELECT format('role %I may not publish the tables of %I', current_user, rolname), format('GRANT %I TO %I', rolname, current_user)
        FROM tables JOIN pg_roles r ON r.oid = relowner WHERE NOT rolsuper AND NOT pg_has_role(relowner, 'USAGE')
    UNION SELECT format('role %I may not use schema %I', current_user, nspname), format('GRANT USAGE ON SCHEMA %I TO %I', nspname, current_user)
        FROM relations WHERE relkind IN ('r', 'p', 'S') AND NOT has_schema_privilege(relnamespace, 'USAGE')
    UNION SELECT format('role %I may not read all %s in schema %I', current_user, lower(kind), nspname),
           format('GRANT SELECT ON ALL %s IN SCHEMA %I TO %I', kind, nspname, current_user)
        FROM relations, concat(CASE relkind WHEN 'S' THEN 'SEQUENCES' ELSE 'TABLES' END) kind
        WHERE relkind IN ('r', 'p', 'S') AND NOT has_table_privilege(oid, 'SELECT')
    UNION SELECT format('the slot %s belongs to %s', slot_name, coalesce('database ' || database, 'a standby')),
           'give the database another name in the cluster'
        FROM pg_replication_slots WHERE slot_name = $3 AND database IS DISTINCT FROM current_database()
    UNION SELECT 'with array_nulls = off, the copy would turn NULL in arrays into text', reset FROM carried WHERE setting ~* '^array_nulls=(of|f|n|0)'
    UNION SELECT 'with xmloption = document, the copy would refuse fragments of XML', reset FROM carried WHERE lower(setting) = 'xmloption=document'
        AND ARRAY['xml'::regtype, 'xml[]'::regtype]::oid[] && ARRAY(SELECT atttypid FROM pg_attribute UNION SELECT typbasetype FROM pg_type)
    -- The copy would convert the text a second time.
    UNION SELECT format('with %s, the copy would garble all characters beyond ASCII', setting), reset FROM carried
        WHERE encoding <> 0 AND pg_char_to_encoding(substring(setting FROM '^client_encoding=(.*)')::name) NOT IN (0, encoding)
) rights (text, next)
UNION ALL SELECT format('with writes on both sides, a link carries no large objects, and the database has %s', count(*)),
       'store them as bytea', NULL, 'large-objects' FROM pg_largeobject_metadata WHERE $6 HAVING count(*) > 0
UNION ALL SELECT format('role %I may not read the large objects of %I', current_user, rolname),
       CASE WHEN rolsuper THEN 'give them an owner who is no superuser' ELSE format('GRANT %I TO %I', rolname, current_user) END, NULL, 'large-objects'
    FROM pg_roles WHERE NOT $6 AND NOT pg_has_role(oid, 'USAGE') AND oid IN (SELECT lomowner FROM pg_largeobject_metadata)
UNION ALL SELECT format('publication %I has all tables, so its subscribers would stop at those in the schema pgherd_link', pubname),
       'let it list its tables', NULL, 'publications' FROM pg_publication WHERE puballtables
UNION ALL SELECT format('has the trigger %I, which would also fire for each row that arrives', tgname),
       format('ALTER TABLE %s %s TRIGGER %I', tgrelid::regclass, CASE tgenabled WHEN 'A' THEN 'ENABLE' ELSE 'DISABLE' END, tgname), tgrelid::int8, 'triggers'
    FROM pg_trigger WHERE tgrelid = ANY ($2) AND tgenabled IN ('A', 'R') AND tgname !~ '^pgherd_link'
ORDER BY 3, 1
