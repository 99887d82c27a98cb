//! The connection settings of `pgherd_sql`, with the error of a command.

use crate::CtlError;
use pgherd_postgres::client::libpq::PgEnvironment;
pub use pgherd_sql::login::{DatabaseLogin, LoginArgs};

/// Combines the command line, the service file and the environment; the earlier ones take precedence.
pub fn login(host: &str, port: u16, given: &LoginArgs, environment: &PgEnvironment) -> Result<DatabaseLogin, CtlError> {
    let login = pgherd_sql::login::login(host, port, given, environment);
    login.map_err(|error| CtlError::usage(error.problem).next(error.hint))
}
