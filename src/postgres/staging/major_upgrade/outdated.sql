-- The indexes that may give wrong answers with the new version: OID, name, whether it can be rebuilt
-- concurrently, and file.
-- $1, $2: names and versions of the predefined collations on the old server; initdb creates them anew, with the present
-- versions. $3: text search has changed, as in databases without libc from PostgreSQL 18 on. $4: further indexes.
-- $5: the collation of the database, whose OID is 100, has changed.
WITH database AS (
    SELECT oid, to_jsonb(d) AS columns FROM pg_database d WHERE datname = current_database()
), changed AS (
    SELECT c.oid FROM pg_collation c
        LEFT JOIN unnest($1::text[], $2::text[]) AS old (name, version) ON name = collname AND c.oid < 16384
        WHERE collprovider <> 'd' AND (c.oid >= 16384 OR name IS NOT NULL)
        AND coalesce(version, collversion) <> pg_collation_actual_version(c.oid)
    UNION SELECT 100 WHERE $5::bool
)
SELECT indexrelid, indexrelid::regclass::text, NOT indisexclusion, relfilenode
FROM pg_index i JOIN pg_class c ON c.oid = indexrelid
WHERE indexrelid >= 16384 AND relkind = 'i' AND indisvalid AND relpersistence <> 't' AND (
    indexrelid = ANY ($4::oid[])
    OR indcollation::oid[] && ARRAY(TABLE changed)
    OR EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, indexrelid)
               AND refclassid = 'pg_collation'::regclass AND refobjid IN (TABLE changed))
    -- An expression or a predicate may compare or convert the text of a column.
    OR (indexprs IS NOT NULL OR indpred IS NOT NULL) AND EXISTS (
        SELECT FROM pg_depend JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
        WHERE (classid, objid) = ('pg_class'::regclass, indexrelid) AND refclassid = 'pg_class'::regclass
        AND attcollation IN (TABLE changed))
    OR $3::bool AND (SELECT columns ->> 'datlocprovider' <> 'c' FROM database) AND EXISTS (
        SELECT FROM pg_opclass o WHERE o.oid = ANY (indclass::oid[])
        AND (opcname::text LIKE '%trgm_ops' OR opcname = 'tsvector_ops' AND indexprs IS NOT NULL)))
ORDER BY 2
