-- What a database has, in words that are the same in every version: the name of an object, and a fact about it.
-- Parts of extensions and of other objects are left out. The first database also lists what belongs to the cluster ($1).
WITH objects (class, id) AS (
    SELECT classid, objid FROM pg_depend WHERE objid >= 16384
    UNION SELECT 'pg_namespace'::regclass, oid FROM pg_namespace WHERE oid >= 16384
    UNION SELECT 'pg_extension'::regclass, oid FROM pg_extension
    UNION SELECT 'pg_class'::regclass, oid FROM pg_class WHERE oid >= 16384
    UNION SELECT 'pg_proc'::regclass, oid FROM pg_proc WHERE oid >= 16384
    UNION SELECT 'pg_publication'::regclass, oid FROM pg_publication
    EXCEPT SELECT classid, objid FROM pg_depend WHERE deptype IN ('e', 'i', 'P', 'S') AND objsubid = 0
), named AS (
    -- Version 18 has changed the identity of a transform.
    SELECT class, id, type, CASE type WHEN 'transform' THEN replace(identity, ' on language ', ' language ') ELSE identity END AS identity
    FROM objects, pg_identify_object(class, id, 0)
    WHERE class NOT IN ('pg_largeobject'::regclass, 'pg_amop'::regclass, 'pg_amproc'::regclass)
    AND identity !~ '(^| )pg_(toast|temp)' AND type NOT IN ('default value', 'table constraint')
    -- The names of a child's inherited constraints may change.
    UNION ALL SELECT 'pg_constraint'::regclass, k.oid, type, identity
        FROM pg_constraint k, pg_identify_object('pg_constraint'::regclass, k.oid, 0)
        WHERE k.oid >= 16384 AND conrelid <> 0 AND conislocal AND contype <> 'n' AND identity !~ ' pg_temp'
)
SELECT identity, type || ' ' || identity FROM named
UNION ALL SELECT identity, format(CASE deptype WHEN 'o' THEN 'the owner %I of %s %s' ELSE 'the rights of %I on %s %s' END,
                                  pg_get_userbyid(refobjid), type, identity)
    FROM named JOIN pg_shdepend ON (classid, objid) = (class, id) AND deptype IN ('o', 'a')
    AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
-- The new cluster has this schema from initdb, with the usual permissions. PUBLIC cannot read the excepted relations.
UNION ALL SELECT 'information_schema', format('the changed permissions of %s', object) FROM (
    SELECT 'schema information_schema', nspacl, nspowner FROM pg_namespace WHERE nspname = 'information_schema'
    UNION ALL SELECT 'information_schema.' || relname, relacl, relowner FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE nspname = 'information_schema' AND c.oid < 16384 AND relkind IN ('r', 'v') AND relname !~ '^(_pg_|sql_parts$|transforms$)'
) AS standard (object, acl, owner)
    WHERE ARRAY(SELECT grantee FROM aclexplode(acl) WHERE grantee <> owner) <> ARRAY[0::oid]
UNION ALL SELECT 'large objects', format('some of %s large objects', count(*)) FROM pg_largeobject_metadata
UNION ALL SELECT * FROM (
    SELECT rolname::text, format('role %I', rolname) FROM pg_roles WHERE oid >= 16384
    UNION ALL SELECT pg_get_userbyid(member)::text, format('the membership of %s in %s', member::regrole, roleid::regrole)
        FROM pg_auth_members WHERE member >= 16384
    UNION ALL SELECT split_part(setting, '=', 1), concat_ws(' ', 'the setting', split_part(setting, '=', 1),
            'of role ' || nullif(setrole, 0)::regrole, 'in database ' || datname)
        FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) AS setting
    UNION ALL SELECT subname::text, format('subscription %I', subname) FROM pg_subscription
    UNION ALL SELECT roname, format('replication origin %s with its position', roname) FROM pg_replication_origin
        WHERE roname !~ '^pg_[0-9_]+$'
) AS of_cluster WHERE $1::bool
