-- The objects of a database, in words that are mostly the same in every version. `shape` is a hash of the definition and
-- the owner; grants.sql compares the permissions. `hash` also covers these, and links store it for known differences.
-- $1: relations.sql. $2: the name of the link's role.
WITH relations AS ($1), objects (class, id, part, owner, acl, definition) AS (
    SELECT tableoid, oid, 0, CASE WHEN nspname <> 'public' THEN nspowner END, coalesce(nspacl, acldefault('n', nspowner)), ''
        FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'
    UNION ALL SELECT 'pg_class'::regclass, oid, 0, relowner, relacl, concat_ws(' ', relpersistence = 'u' AND relkind = 'r', relrowsecurity,
           relforcerowsecurity, relreplident, pg_get_expr(relpartbound, oid), pg_get_partkeydef(oid), pg_get_indexdef(oid),
           -- From version 16 on, the columns of a view on one table are written without it.
           CASE WHEN relkind IN ('v', 'm') THEN regexp_replace(pg_get_viewdef(oid), '\w+[.]', '', 'g') END,
           (SELECT (seqtypid, seqincrement, seqmin, seqmax, seqcycle)::text FROM pg_sequence WHERE seqrelid = oid))
        FROM relations WHERE relkind <> 'c' AND NOT (relkind = 'i' AND oid IN (SELECT indexrelid FROM pg_index WHERE NOT (indisvalid AND indisready)))
    UNION ALL SELECT 'pg_class'::regclass, attrelid, attnum, NULL, attacl,
           concat_ws(' ', format_type(atttypid, atttypmod), attcollation::regcollation, attnotnull, attidentity, attgenerated, pg_get_expr(adbin, adrelid))
        FROM relations r JOIN pg_attribute ON attrelid = r.oid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE relkind IN ('r', 'p', 'f', 'c') AND attnum > 0 AND NOT attisdropped
    UNION ALL SELECT * FROM (
        SELECT tableoid, oid, 0, NULL::oid, NULL::aclitem[], pg_get_constraintdef(oid) FROM pg_constraint
            WHERE contype NOT IN ('n', 't') AND conislocal AND conparentid = 0 AND (conrelid IN (SELECT oid FROM relations) OR contypid <> 0
            AND contypid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_type'::regclass AND deptype = 'e'))
        UNION ALL SELECT tableoid, oid, 0, proowner, coalesce(proacl, acldefault('f', proowner)), concat_ws(' ', prorettype::regtype, provolatile,
               prosecdef, proisstrict, proconfig, pg_get_expr(proargdefaults, 0), CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END) FROM pg_proc
        UNION ALL SELECT tableoid, oid, 0, typowner, coalesce(typacl, acldefault('T', typowner)), concat_ws(' ', format_type(typbasetype, typtypmod),
               typnotnull, ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)) FROM pg_type t
        UNION ALL SELECT tableoid, oid, 0, NULL, NULL, concat(tgenabled, pg_get_triggerdef(oid)) FROM pg_trigger
            WHERE NOT tgisinternal AND tgparentid = 0 AND tgrelid IN (SELECT oid FROM relations)
        UNION ALL SELECT tableoid, oid, 0, NULL, NULL, pg_get_ruledef(oid) FROM pg_rewrite
            WHERE rulename <> '_RETURN' AND ev_class IN (SELECT oid FROM relations)
        UNION ALL SELECT tableoid, oid, 0, NULL, NULL, concat_ws(' ', polcmd, polpermissive, polroles::regrole[], pg_get_expr(polqual, polrelid),
               pg_get_expr(polwithcheck, polrelid)) FROM pg_policy
        UNION ALL SELECT tableoid, oid, 0, defaclrole, defaclacl, '' FROM pg_default_acl
        UNION ALL SELECT tableoid, oid, 0, NULL, NULL, '' FROM pg_extension WHERE extname <> 'plpgsql'
        UNION ALL SELECT DISTINCT classid, objid, 0, NULL::oid, NULL::aclitem[], '' FROM pg_depend WHERE classid = ANY (
            '{pg_operator, pg_cast, pg_collation, pg_conversion, pg_opclass, pg_language, pg_statistic_ext, pg_event_trigger, pg_foreign_server, pg_ts_config, pg_ts_dict}'::regclass[])
    ) own (class, id) WHERE id >= 16384
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (class, id) AND deptype IN ('e', 'i'))
)
SELECT object, hashtextextended(whole COLLATE "C", 0) AS hash, hashtextextended(coalesce(shape, whole) COLLATE "C", 0) AS shape FROM (
    -- From version 17 on, the type json is written without its schema.
    SELECT regexp_replace(replace(type || ' ' || identity, '"', ''), '\mpg_catalog[.](?=json\M)', '', 'g'), replace(concat_ws(' ', definition, owner::regrole, ARRAY(
        SELECT DISTINCT concat(grantee::regrole, privilege_type, is_grantable) COLLATE "C" FROM aclexplode(nullif(acl, '{}'))
        WHERE grantee <> grantor AND privilege_type <> 'MAINTAIN' AND pg_get_userbyid(grantee) <> $2 ORDER BY 1)), '"', ''),
        CASE WHEN class <> 'pg_default_acl'::regclass THEN replace(concat_ws(' ', definition, owner::regrole), '"', '') END
    FROM objects, pg_identify_object(class, id, part) WHERE identity !~ '^(pgherd_link($|[.])|pg_temp|pg_catalog[.]|information_schema[.])'
    -- These options decide whose rights a view has, and what it lets through.
    UNION ALL SELECT replace(format('the option %s of view %s', split_part(it, '=', 1), oid::regclass), '"', ''), lower(it), NULL
        FROM relations, unnest(reloptions) it WHERE relkind = 'v'
    UNION ALL SELECT replace(format('the attribute LEAKPROOF of function %s', oid::regprocedure), '"', ''), '', NULL
        FROM pg_proc WHERE proleakproof AND oid IN (SELECT id FROM objects WHERE class = 'pg_proc'::regclass)
    UNION ALL SELECT replace(format('the %s of %s %s', property, type, identity), '"', ''), replace(it, '"', ''), NULL FROM (
        SELECT 'disabled check', 'pg_constraint'::regclass::oid, tgconstraint, 0, string_agg(DISTINCT tgenabled::text, '') FROM pg_trigger
            WHERE tgisinternal AND tgconstraint <> 0 AND tgenabled <> 'O' GROUP BY tgconstraint
        UNION ALL SELECT 'firing mode', tableoid, oid, 0, ev_enabled::text FROM pg_rewrite WHERE ev_enabled <> 'O'
        UNION ALL SELECT 'firing mode', tableoid, oid, 0, evtenabled::text FROM pg_event_trigger
        UNION ALL SELECT 'option list', tableoid, oid, 0, ARRAY(SELECT unnest(srvoptions) COLLATE "C" ORDER BY 1)::text FROM pg_foreign_server
        UNION ALL SELECT 'option list', 'pg_class'::regclass, ftrelid, 0, srvname || ARRAY(SELECT unnest(ftoptions) COLLATE "C" ORDER BY 1)::text
            FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver
        UNION ALL SELECT 'default', tableoid, oid, 0, pg_get_expr(typdefaultbin, 0) FROM pg_type WHERE typdefaultbin IS NOT NULL
        UNION ALL SELECT 'default', 'pg_class'::regclass, adrelid, adnum, pg_get_expr(adbin, adrelid)
            FROM pg_attrdef JOIN relations r ON r.oid = adrelid WHERE relkind = 'v'
        UNION ALL SELECT 'owning column', classid, objid, 0, (pg_identify_object(refclassid, refobjid, refobjsubid)).identity
            FROM pg_depend JOIN relations r ON (classid, objid) = ('pg_class'::regclass, r.oid) WHERE relkind = 'S' AND deptype = 'a' AND refobjsubid > 0
    ) properties (property, class, id, part, it), pg_identify_object(class, id, part)
        WHERE (class, id) IN (SELECT class, id FROM objects) AND identity !~ '^(pgherd_link($|[.])|pg_temp)'
    -- No dump has these changes of an extension's objects.
    UNION ALL SELECT replace(format('the row security of table %s', oid::regclass), '"', ''), relforcerowsecurity::text, NULL
        FROM pg_class WHERE relrowsecurity AND oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
    UNION ALL SELECT replace(format('the attribute SECURITY DEFINER of function %s', oid::regprocedure), '"', ''), '', NULL
        FROM pg_proc WHERE prosecdef AND oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_proc'::regclass AND deptype = 'e')
    UNION ALL SELECT 'the database, with its settings,', concat(datdba::regrole, ARRAY(
        SELECT concat(setrole::regrole, replace(lower(setting), '"', '')) COLLATE "C" FROM pg_db_role_setting, unnest(setconfig) setting
        -- `other_role.sql` advises the first setting for one side. `stream.rs` and `write_lock.rs` make the others.
        WHERE setdatabase = d.oid AND (setrole, setting) NOT IN ((quote_ident(current_user)::regrole::oid, 'role=none'),
            (quote_ident(current_user)::regrole::oid, 'transaction_timeout=0'), (0, 'default_transaction_read_only=YES'))
        ORDER BY 1)), NULL FROM pg_database d WHERE datname = current_database()
) texts (object, whole, shape)
