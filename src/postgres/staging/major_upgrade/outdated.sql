-- The indexes that may give wrong answers with the new version: OID, name, whether it can be rebuilt
-- concurrently, and file.
-- $1: the changed collations. $2: text search has changed. $3: further indexes.
WITH changed AS (SELECT unnest($1::oid[]))
SELECT indexrelid, indexrelid::regclass::text, NOT indisexclusion, relfilenode
FROM pg_index i JOIN pg_class c ON c.oid = indexrelid
WHERE indexrelid >= 16384 AND relkind = 'i' AND indisvalid AND relpersistence <> 't' AND (
    indexrelid = ANY ($3::oid[])
    OR indcollation::oid[] && ARRAY(TABLE changed)
    OR EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, indexrelid)
               AND refclassid = 'pg_collation'::regclass AND refobjid IN (TABLE changed))
    -- An expression or a predicate may compare or convert the text of a column.
    OR (indexprs IS NOT NULL OR indpred IS NOT NULL) AND EXISTS (
        SELECT FROM pg_depend JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
        WHERE (classid, objid) = ('pg_class'::regclass, indexrelid) AND refclassid = 'pg_class'::regclass
        AND attcollation IN (TABLE changed))
    OR $2::bool AND EXISTS (
        SELECT FROM pg_opclass o WHERE o.oid = ANY (indclass::oid[])
        AND (opcname::text LIKE '%trgm_ops' OR opcname = 'tsvector_ops' AND indexprs IS NOT NULL)))
ORDER BY 2
