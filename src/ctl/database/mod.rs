//! Logs in to PostgreSQL and runs statements, for `query` and `psql`.

pub mod libpq;
pub(super) mod member_login;

pub use pgherd_sql as sql;
