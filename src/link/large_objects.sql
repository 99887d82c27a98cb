-- The large objects with the OIDs $1, which are read in pieces of $2 bytes. 262144 is INV_READ.
SELECT m.oid::int8, pg_get_userbyid(lomowner) AS owner, size, obj_description(m.oid, 'pg_largeobject') AS comment,
    ARRAY(SELECT json_build_array(pg_get_userbyid(nullif(grantee, 0)), privilege_type, is_grantable)
          FROM aclexplode(nullif(coalesce(lomacl, acldefault('L', lomowner)), '{}'))) AS grants,
    (SELECT encode(sha256(string_agg(sha256(lo_get(m.oid, at, $2)), '' ORDER BY at)), 'hex') FROM generate_series(0, size - 1, $2) at) AS hash
FROM pg_largeobject_metadata m, LATERAL (SELECT lo_lseek64(it, 0, 2) + lo_close(it) AS size FROM lo_open(m.oid, 262144) it OFFSET 0) s
WHERE m.oid = ANY ($1)
