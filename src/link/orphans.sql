-- For each foreign key from or to one of the tables $1: its table, its name, and a query for the rows that violate it.
ARRAY(SELECT json_build_array(conrelid::int8, conname, (
    SELECT format('SELECT count(*)::text FROM ONLY %s c WHERE %s AND NOT EXISTS (SELECT FROM %s p WHERE %s)', conrelid::regclass,
                  string_agg(format('c.%I IS NOT NULL', c.attname), ' AND '), confrelid::regclass,
                  string_agg(format('p.%I OPERATOR(%s.%s) c.%I', p.attname, oprnamespace::regnamespace, oprname, c.attname), ' AND '))
    FROM unnest(conkey, confkey, conpfeqop) pairs (own, other, equals) JOIN pg_operator o ON o.oid = equals
    JOIN pg_attribute c ON (c.attrelid, c.attnum) = (conrelid, own) JOIN pg_attribute p ON (p.attrelid, p.attnum) = (confrelid, other)))
FROM pg_constraint k WHERE contype = 'f' AND convalidated
AND ARRAY[conrelid, confrelid] || ARRAY(SELECT relid::oid FROM pg_partition_tree(confrelid)) && $1
-- A key to a partitioned table has a part for each partition.
AND NOT EXISTS (SELECT FROM pg_constraint WHERE oid = k.conparentid AND confrelid <> k.confrelid))
