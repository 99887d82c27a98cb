//! Connections to PostgreSQL servers, with the parameters of libpq.

pub mod auth_methods;
pub mod connection;
pub mod dsn;
mod keywords;
pub mod libpq;
pub mod limits;
pub mod passwords;
pub mod pgpass;
pub(crate) mod present_passwords;
pub mod primary_check;
pub mod query;
pub mod replication;
pub mod tls;
pub mod wire;
