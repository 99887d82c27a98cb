-- What was stored under a changed collation, except for indexes: the name of the object, what is wrong with its rows,
-- the condition that finds these, their table, its owner, and the repair. Without a condition, they cannot be compared.
-- $1: the changed collations. $2: text search has changed. Expressions are only printed here, and not evaluated.
WITH tables AS (
    SELECT oid::regclass AS rel, relowner FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relpersistence <> 't' AND relispopulated
), columns AS (
    SELECT attrelid::regclass AS rel, attnum, attname, atttypid, attgenerated, attidentity,
        format_type(atttypid, atttypmod) AS type
    FROM pg_attribute WHERE attrelid >= 16384 AND attnum > 0 AND NOT attisdropped
), changed (pattern) AS (
    -- Finds them in a stored expression. pg_depend would omit the collation of the database.
    SELECT format('[cC]oll(id|Oid) (%s)[ }]', array_to_string($1::oid[], '|'))
), found (rel, name, fault, condition, repair) AS (
    SELECT rel, rel::text, 'are in the wrong partition, so that queries miss them', condition,
        format('UPDATE %s SET %2$I = %2$I WHERE tableoid = %L::regclass AND %s', pg_partition_root(rel),
            (SELECT attname FROM columns c WHERE c.rel = t.rel AND attgenerated = '' AND attidentity = ''
             ORDER BY attnum LIMIT 1), rel, condition)
    FROM tables t, format('(%s) IS FALSE', coalesce(pg_get_partition_constraintdef(rel), 'true')) AS condition
    WHERE EXISTS (SELECT FROM pg_partition_ancestors(rel) JOIN pg_partitioned_table ON partrelid = relid
        WHERE partcollation::oid[] && $1 OR partexprs::text ~ (TABLE changed))
    UNION ALL
    SELECT conrelid, format('%s.%I', conrelid::regclass, conname), 'violate this check',
        format('(%s) IS FALSE', pg_get_expr(conbin, conrelid)), NULL
    FROM pg_constraint WHERE contype = 'c' AND convalidated AND conrelid <> 0 AND conbin::text ~ (TABLE changed)
    UNION ALL
    SELECT rel, format('%s.%I', rel, attname), format('violate the check %I of its domain', conname),
        -- VALUE has the collation of the base type.
        format('(SELECT %s FROM (SELECT %I%s) AS domain (value)) IS FALSE', pg_get_expr(conbin, 0), attname,
            ' COLLATE ' || nullif(base.typcollation, 0)::regcollation), NULL
    FROM columns JOIN pg_constraint ON contypid = atttypid JOIN pg_type own ON own.oid = atttypid
        JOIN pg_type base ON base.oid = own.typbasetype
    WHERE contype = 'c' AND convalidated AND conbin::text ~ (TABLE changed)
    UNION ALL
    SELECT rel, format('%s.%I', rel, attname), 'would be generated differently', condition,
        format('UPDATE ONLY %s SET %s WHERE %s', rel, (SELECT string_agg(format('%1$I = %1$I', attname), ', ' ORDER BY attnum)
            FROM columns o WHERE o.rel = c.rel AND attgenerated = '' AND attidentity = ''), condition)
    FROM columns c JOIN pg_attrdef ON (adrelid, adnum) = (rel, attnum),
        format('%I::text COLLATE "C" IS DISTINCT FROM (%s)::%s::text COLLATE "C"', attname, pg_get_expr(adbin, adrelid), type) AS condition
    WHERE attgenerated = 's' AND (adbin::text ~ (TABLE changed) OR $2::bool)
    UNION ALL
    SELECT rel, format('%s.%I', rel, attname), 'have a range that ends before it begins',
        format('lower(%1$I) > upper(%1$I) COLLATE %s', attname, rngcollation::regcollation), NULL
    FROM columns JOIN pg_range ON rngtypid = atttypid WHERE rngcollation = ANY ($1)
    UNION ALL
    SELECT rel, format('%s.%I', rel, attname), 'may have words that a search no longer finds', NULL, 'compute the column again'
    FROM columns WHERE atttypid = 'tsvector'::regtype AND attgenerated = '' AND $2
    UNION ALL
    SELECT ev_class, ev_class::regclass::text, 'were computed with the old collation', NULL,
        format('REFRESH MATERIALIZED VIEW %s', ev_class::regclass)
    FROM pg_rewrite WHERE rulename = '_RETURN' AND ev_action::text ~ (TABLE changed)
    UNION ALL
    SELECT DISTINCT rel, format('%s.%I', rel, conname), 'may no longer equal the rows that they refer to', NULL,
        'create the foreign key again'
    FROM pg_constraint JOIN pg_attribute ON attrelid = confrelid AND attnum = ANY (confkey)
        JOIN pg_collation l ON l.oid = attcollation, CAST(conrelid AS regclass) AS rel
    WHERE NOT collisdeterministic AND l.oid = ANY ($1)
)
SELECT name, fault, condition, rel::text, relowner::regrole::text,
    coalesce(repair, format('correct these: SELECT * FROM ONLY %s WHERE %s', rel, condition))
    || CASE WHEN condition IS NULL OR (SELECT rolsuper FROM pg_roles WHERE oid = relowner) THEN ''
       ELSE ' /* log in as the owner of the table, whose code this runs */' END
FROM found JOIN tables USING (rel) ORDER BY 1, 2
