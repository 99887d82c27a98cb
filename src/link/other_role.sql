-- The setting `role` with which a subscription of the present user would start in the database $1, if that role
-- cannot act as this user, who owns the link's tables. $2: the name of the side.
SELECT format('%s: with the setting role = %I, a subscription could not apply changes', $2, rolname) AS text,
       format('ALTER ROLE %I%s SET role = none', current_user, ' IN DATABASE ' || quote_ident(datname)) AS next
FROM (
    SELECT substring(setting FROM '^role=(.*)') AS name, datname
    FROM pg_db_role_setting LEFT JOIN pg_database d ON datname::text = $1, unnest(setconfig) setting
    WHERE setting ~ '^role=' AND setdatabase IN (0, d.oid) AND setrole IN (0, quote_ident(current_user)::regrole::oid)
    ORDER BY setrole DESC, setdatabase DESC LIMIT 1
) strongest JOIN pg_roles r ON rolname::text = name
WHERE pg_has_role(r.oid, 'SET') AND NOT pg_has_role(r.oid, current_user, 'SET')
