-- The expressions with functions of users that a subscription evaluates for each row of these tables. $1: their OIDs.
-- $2: whether a superuser may run the functions of other roles.
WITH RECURSIVE domains (relation, attname, declared, type) AS (
    SELECT attrelid, attname, atttypid, atttypid FROM pg_attribute WHERE attrelid = ANY ($1) AND attnum > 0 AND atttypid >= 16384
    UNION SELECT relation, attname, declared, greatest(typbasetype, typelem) FROM domains JOIN pg_type t ON t.oid = type
), expressions (relation, expression, tree) AS (
    SELECT conrelid, pg_get_expr(conbin, conrelid), conbin::text FROM pg_constraint WHERE contype = 'c'
    UNION ALL SELECT indrelid, pg_get_expr(indpred, indrelid), indpred::text FROM pg_index
    UNION ALL SELECT indrelid, concat('CASE WHEN ', coalesce(pg_get_expr(indpred, indrelid), 'true'), ' THEN ROW(', pg_get_expr(indexprs, indrelid), ') END'),
           indexprs::text FROM pg_index WHERE indexprs IS NOT NULL
    UNION ALL SELECT adrelid, pg_get_expr(adbin, adrelid), adbin::text
        FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
    UNION ALL SELECT relation, format('%I::text::%s', attname, declared::regtype), conbin::text
        FROM domains JOIN pg_constraint ON contypid = type WHERE contype = 'c' AND convalidated
)
SELECT relation::int8, expression, string_agg(DISTINCT format('ALTER FUNCTION %s SET search_path = %s', p.oid::regprocedure,
       concat_ws(', ', nullif(pronamespace::regnamespace::text, 'public'), 'public', 'pg_temp')), '; ') AS advice,
       bool_and(coalesce(proconfig::text ~ 'search_path=', false) OR prosrc = '') AS has_paths,
       bool_and(has_schema_privilege(relowner, pronamespace, 'USAGE')) AS owner_can_name,
       string_agg(DISTINCT format('GRANT EXECUTE ON FUNCTION %s TO %I', p.oid::regprocedure, rolname), '; ')
           FILTER (WHERE NOT has_function_privilege(relowner, p.oid, 'EXECUTE')) AS missing_grants
FROM expressions JOIN pg_class c ON c.oid = relation JOIN pg_roles r ON r.oid = relowner,
     regexp_matches(tree, 'funcid (\d+)', 'g') called (id) JOIN pg_proc p ON p.oid = id[1]::oid JOIN pg_language l ON l.oid = prolang
WHERE relation = ANY ($1) AND p.oid >= 16384 AND lanname NOT IN ('c', 'internal')
AND ($2 OR NOT rolsuper OR NOT EXISTS (SELECT FROM pg_proc JOIN pg_roles o ON o.oid = proowner WHERE NOT o.rolsuper))
-- A missing right is an obstacle of its own.
AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(relation, 'SELECT') AND NOT row_security_active(relation)
GROUP BY 1, 2 ORDER BY 1, 2
