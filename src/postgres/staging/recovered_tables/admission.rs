//! Lets the role that loads users' code log in where the access rules do not provide for it.
//!
//! Its rules are at the top of the server's `pg_hba.conf` while tables are loaded. If the agent is killed, the next
//! recovery removes them; until then they concern a role whose password expires within minutes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::client::connection::PgSession;
use crate::conf::write;
use crate::{PgError, blocking};

use super::{failed, refused};

/// The end of each added line.
const MARK: &str = " # only during pgherdctl recover\n";

const NAMING_RULE: &str = "SELECT FROM pg_hba_file_rules WHERE $1::text = ANY (user_name) LIMIT 1";

/// Lets `role` log in from this host with its password. The server reads the file a moment later. Fails if the
/// operator has a rule for that role, which stays in force.
pub(super) async fn grant(session: &PgSession, role: &str) -> Result<(), PgError> {
    revoke(session).await?;
    if session.query_opt(NAMING_RULE, &[&role]).await.map_err(failed)?.is_some() {
        return Err(refused("a rule of pg_hba names it"));
    }
    set(session, format!("local all {role} scram-sha-256{MARK}host all {role} samehost scram-sha-256{MARK}")).await
}

/// Removes the added rules, if there are any.
pub(super) async fn revoke(session: &PgSession) -> Result<(), PgError> {
    set(session, String::new()).await
}

async fn set(session: &PgSession, rules: String) -> Result<(), PgError> {
    let path: String = session.query_one("SHOW hba_file", &[]).await.map_err(failed)?.get(0);
    if blocking(move || put_first(Path::new(&path), &rules)).await? {
        session.batch_execute("SELECT pg_reload_conf()").await.map_err(failed)?;
    }
    Ok(())
}

/// Puts `rules` in the place of those that were added before. `true`: the file has changed.
fn put_first(path: &Path, rules: &str) -> Result<bool, PgError> {
    let unusable = |source| PgError::Io { path: path.display().to_string(), source };
    let present = fs::read(path).map_err(unusable)?;
    let others = present.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.ends_with(MARK.as_bytes()));
    let wanted = Vec::from_iter(rules.bytes().chain(others.flatten().copied()));
    if wanted == present {
        return Ok(false);
    }
    // A file that the agent may not write is not replaced either.
    let metadata = fs::File::options().write(true).open(path).and_then(|file| file.metadata()).map_err(unusable)?;
    write::replace_bytes(path, &wanted, metadata.permissions().mode() & 0o777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_as_before_when_the_rules_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let (path, rules) = (root.path().join("pg_hba.conf"), format!("a{MARK}b{MARK}"));
        for original in [b"".as_slice(), b"local all all peer", b"# J\xfcrgen\r\n\nlocal all \\\n all peer\n"] {
            fs::write(&path, original).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
            for (rules, changes) in [("", false), (rules.as_str(), true), (rules.as_str(), false), ("", true)] {
                assert_eq!(put_first(&path, rules).unwrap(), changes);
                assert_eq!(fs::read(&path).unwrap(), [rules.as_bytes(), original].concat());
                assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
            }
        }
    }
}
