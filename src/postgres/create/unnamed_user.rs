//! Runs `initdb` for a user whose ID has no name, as some platforms assign it to a container. Of PostgreSQL's programs,
//! only `initdb` needs the name. A user namespace gives it one: there, this user has the ID of another one, while the
//! files still belong to this user.

use nix::unistd::{Uid, User, geteuid};

use crate::PgError;
use crate::installation::Installation;
use crate::processes::programs::Program;

/// Users whose names `initdb` can use, the best one first. Without `postgresql.authentication.superuser.username`, the
/// superuser of the new cluster has the same name.
const NAMES: [&str; 2] = ["postgres", "nobody"];

/// The program that creates the namespace.
const WRAPPER: &str = "unshare";

/// `initdb` without arguments.
pub(crate) fn initdb(installation: &Installation) -> Program {
    let program = installation.tool("initdb");
    let user = if has_name(geteuid()) { None } else { NAMES.iter().find_map(|name| User::from_name(name).ok()?) };
    let Some(user) = user else { return program };
    tracing::info!("the user ID {} has no name: initdb runs in a user namespace, as {}", geteuid(), user.name);
    Program::new(WRAPPER)
        .args(["--user".to_owned(), format!("--map-user={}", user.uid), "--".to_owned()])
        .arg(installation.program_path("initdb").display().to_string())
}

/// Adds the ways out to an error of `initdb` if the missing name is its cause.
pub(crate) fn explained(error: PgError) -> PgError {
    if has_name(geteuid()) { error } else { with_ways_out(error, geteuid()) }
}

fn has_name(uid: Uid) -> bool {
    // If the users cannot be read, `initdb` finds out.
    !matches!(User::from_uid(uid), Ok(None))
}

fn with_ways_out(error: PgError, uid: Uid) -> PgError {
    let PgError::Program { program, detail } = error else { return error };
    let is_wrapper_missing = program == WRAPPER && detail.starts_with("cannot be run");
    if !is_wrapper_missing && !detail.contains("unshare: ") && !detail.contains("effective user ID") {
        return PgError::Program { program: "initdb".to_owned(), detail };
    }
    PgError::Refused(format!(
        "initdb needs a name for the user ID {uid}, and no user namespace can provide one ({program}: {detail}). Add a \
         line for this ID to /etc/passwd, start pgherd with libnss_wrapper, use pgherd's container image, or run pgherd \
         as the user postgres"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_about_the_name_get_the_ways_out() {
        let failed = |program: &str, detail: &str| {
            let error = PgError::Program { program: program.to_owned(), detail: detail.to_owned() };
            with_ways_out(error, Uid::from_raw(54321)).to_string()
        };
        for (program, detail) in [
            ("unshare", "exited with code 1: unshare: unshare failed: Operation not permitted"),
            ("unshare", "cannot be run: No such file or directory (os error 2)"),
            ("initdb", "exited with code 1: initdb: could not look up effective user ID 54321: user does not exist"),
        ] {
            let text = failed(program, detail);
            assert!(text.contains("54321") && text.contains("/etc/passwd") && text.contains(detail), "{text}");
        }
        let text = failed("unshare", "exited with code 1: initdb: error: disk full");
        assert!(text.starts_with("initdb") && !text.contains("/etc/passwd"), "{text}");
    }
}
