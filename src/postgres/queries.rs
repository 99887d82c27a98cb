//! Queries on the catalogue that `link` shares with `recover` or with the agent.

/// The beginning of a query about the objects that may run the code of a database user.
pub const USER_CODE: &str = include_str!("staging/recovered_tables/user_code.sql");

/// The statement that creates the database `$1` with the locale of the present one. The names of the columns differ
/// between the versions.
pub const CREATE_DATABASE: &str = "
    SELECT format('CREATE DATABASE %I TEMPLATE template0 ENCODING %L LC_COLLATE %L LC_CTYPE %L',
                  $1::text, pg_encoding_to_char(encoding), datcollate, datctype)
        || CASE d->>'datlocprovider'
           WHEN 'i' THEN format(' LOCALE_PROVIDER icu ICU_LOCALE %L', coalesce(d->>'datlocale', d->>'daticulocale'))
           WHEN 'b' THEN format(' LOCALE_PROVIDER builtin BUILTIN_LOCALE %L', d->>'datlocale')
           WHEN 'c' THEN ' LOCALE_PROVIDER libc' ELSE '' END
        || coalesce(' ICU_RULES ' || quote_literal(d->>'daticurules'), '')
      FROM pg_database, to_jsonb(pg_database) d WHERE datname = current_database()";

/// The failed copies of tables in the row `e` of `pg_stat_get_subscription_stats`, which exists since PostgreSQL 15.
/// Version 19 has renamed the column.
pub const COPY_ERRORS: &str = "coalesce(to_jsonb(e) -> 'sync_table_error_count', to_jsonb(e) -> 'sync_error_count')";
