-- The tables among $1 that have no replica identity, each with a statement that makes its smallest unique index one.
-- `is_free`: nobody has chosen an identity, and the publication $2 does not have the table yet.
SELECT DISTINCT ON (t.oid) t.oid::int8 AS relation, format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', t.oid::regclass, i.relname) AS statement,
    t.relreplident = 'd' AND t.oid NOT IN (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = $2) AS is_free
FROM pg_class t JOIN pg_index ON indrelid = t.oid JOIN pg_class i ON i.oid = indexrelid
WHERE t.oid = ANY ($1) AND t.relreplident <> 'f' AND indisunique AND indimmediate AND indisvalid AND indpred IS NULL AND indexprs IS NULL
AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])
                AND (NOT attnotnull OR attgenerated <> ''))
AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisvalid AND indimmediate
                AND CASE t.relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END)
ORDER BY t.oid, indnkeyatts, i.relname
