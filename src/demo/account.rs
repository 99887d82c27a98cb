//! Switches from root to the user that runs PostgreSQL.
//!
//! Root only creates the directory and changes its owner. All files in it are written with the user's permissions,
//! including the copies of pgherd's programs. So nothing that the user prepared there, such as a symbolic link, can
//! make root write to another place.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::fcntl::OFlag;
use nix::unistd::User;

use pgherd_agent::commands::cli::DemoArgs;

use super::workspace;
use pgherd_io::child::as_user;
use pgherd_io::failure::Failure;

/// Shell script that writes stdin to the program `$2` in the directory `$1`. It replaces the file by a rename, because
/// the file of a running program cannot be written.
const INSTALL: &str = r#"umask 022; mkdir -p "$1" && cat >"$1/.$2" && chmod 755 "$1/.$2" && mv -f "$1/.$2" "$1/$2""#;

/// Replaces this process by a demo that runs as the other user on the same terminal. Returns only if that fails.
pub(super) fn exec_as_user(args: &DemoArgs, dir: &Path) -> Failure {
    match prepare(args, dir) {
        Ok(mut command) => {
            let error = command.exec();
            Failure::new("cannot run setpriv, to change the user; install the package util-linux").because(error)
        }
        Err(error) => error,
    }
}

/// Returns an error unless `wanted` is the current user: only root can run the demo as another user.
pub(super) fn check_user(wanted: &str) -> Result<(), Failure> {
    let own = User::from_uid(nix::unistd::geteuid()).ok().flatten().map(|user| user.name);
    if own.as_deref() == Some(wanted) {
        return Ok(());
    }
    let own = own.unwrap_or_else(|| "a user without a name".to_owned());
    Err(Failure::new(format!("only root can run the demo as {wanted}, this is {own}; leave out --user, or use sudo")))
}

fn prepare(args: &DemoArgs, dir: &Path) -> Result<Command, Failure> {
    let name = args.user.as_deref().unwrap_or("postgres");
    let user = User::from_name(name).map_err(|error| Failure::new(format!("cannot look up {name}")).because(error))?;
    let user = user.ok_or_else(|| {
        Failure::new(format!("PostgreSQL must not run as root, and there is no user {name}; name another with --user"))
    })?;
    if user.uid.is_root() {
        return Err(Failure::new(format!("PostgreSQL refuses to run as {name}; name another user with --user")));
    }
    let dir = create_dir_for(dir, &user)?;
    let own = std::env::current_exe().map_err(|error| Failure::new("cannot find the own program").because(error))?;
    let bin = dir.join(workspace::PROGRAMS);
    install(&own, "pgherd", &bin, &user)?;
    let ctl = own.with_file_name("pgherdctl");
    if ctl.exists() {
        install(&ctl, "pgherdctl", &bin, &user)?;
    }
    let mut command = as_user(&user);
    command.arg(bin.join("pgherd")).arg("demo").arg("--dir").arg(&dir).current_dir(&dir);
    if let Some(bin_dir) = &args.bin_dir {
        let absolute = std::path::absolute(bin_dir).unwrap_or_else(|_| bin_dir.clone());
        command.arg("--bin-dir").arg(absolute);
    }
    command.args(args.fresh.then_some("--fresh")).args(args.script.then_some("--script"));
    // libpq looks for certificates in HOME, and the user cannot read root's home directory.
    command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
    Ok(command)
}

/// Creates the directory for the user. An existing one must belong to the user, or to root and be empty; then its owner
/// is changed.
fn create_dir_for(dir: &Path, user: &User) -> Result<PathBuf, Failure> {
    let shown = dir.display();
    let failed = |what: &str, error: std::io::Error| {
        Failure::new(format!("cannot {what} {shown}; choose another directory with --dir")).because(error)
    };
    fs::create_dir_all(dir).map_err(|error| failed("create", error))?;
    let dir = fs::canonicalize(dir).map_err(|error| failed("enter", error))?;
    let flags = (OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).bits();
    let open = File::options().read(true).custom_flags(flags).open(&dir).map_err(|error| failed("open", error))?;
    let owner = open.metadata().map_err(|error| failed("look at", error))?.uid();
    if owner == user.uid.as_raw() {
        return Ok(dir);
    }
    workspace::refuse_foreign(&dir).map_err(|error| failed("read", error))??;
    if owner != 0 {
        let owner = User::from_uid(owner.into()).ok().flatten().map_or_else(|| owner.to_string(), |owner| owner.name);
        return Err(Failure::new(format!(
            "{shown} belongs to {owner}, not to {}; run the demo with --user {owner}, or choose another --dir",
            user.name
        )));
    }
    fchown(&open, Some(user.uid.as_raw()), Some(user.gid.as_raw())).map_err(|error| failed("give away", error))?;
    Ok(dir)
}

/// Copies a program. Root reads it and the user writes it, because the user may have no access to the original.
fn install(program: &Path, name: &str, bin: &Path, user: &User) -> Result<(), Failure> {
    let shown = program.display();
    let open = File::open(program).map_err(|error| Failure::new(format!("cannot read {shown}")).because(error))?;
    let mut command = as_user(user);
    command.args(["sh", "-c", INSTALL, "sh"]).arg(bin).arg(name).current_dir("/").stdin(open).stdout(Stdio::null());
    let output = command.output();
    let output = output.map_err(|error| {
        Failure::new("cannot run setpriv, to change the user; install the package util-linux").because(error)
    })?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(Failure::new(format!(
        "user {} cannot write to {}: {stderr}; check that it may enter the directories above, or choose another --dir",
        user.name,
        bin.display()
    )))
}
