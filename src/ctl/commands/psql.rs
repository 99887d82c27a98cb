//! `psql`: runs PostgreSQL's terminal, connected to a member.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::database::member_login::member_login;
use crate::gather::members_fallback;
use crate::plan::targets;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{RoleFilter, is_plain_host};
use pgherd_postgres::installation::find_program;

/// Arguments of `psql`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
With the configuration of a member, it logs in as that member's superuser, unless
-U, PGUSER or PGSERVICE names another user. The exit code is that of psql.

Examples:
  pgherdctl psql demo
  pgherdctl psql demo -r replica -- -c 'SELECT pg_is_in_recovery()'")]
pub struct PsqlArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Connect to a member with this role [default: leader]
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Connect to this member
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
    /// Database user
    #[arg(short = 'U', long = "user", alias = "username", value_name = "NAME")]
    pub username: Option<String>,
    /// Database
    #[arg(short = 'd', long = "database", alias = "dbname", value_name = "NAME")]
    pub dbname: Option<String>,
    /// Options of psql
    #[arg(last = true, value_name = "PSQL_OPTIONS")]
    pub options: Vec<String>,
}

/// Runs `psql`. It replaces this process, so this returns only with an error.
pub(super) async fn run(context: &Context<'_>, args: &PsqlArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let (view, _) = members_fallback::read_keys(context, cluster, context.groups()).await?;
    let found = targets::any_member(&view, args.role, args.member.as_deref())?;
    let found = found.ok_or_else(|| targets::no_suitable_member(&view, args.member.as_deref()))?;
    let address = found.address.filter(|(host, _)| is_plain_host(host));
    let (host, port) = address.ok_or_else(|| targets::no_address(&found.name))?;
    let program = context.program("psql").or_else(|| find_program("psql"));
    let program = program.ok_or_else(|| {
        CtlError::new("psql is not installed")
            .next("install it; `pgherdctl query -c STATEMENT` runs one statement without it")
    })?;
    let login = member_login(context, args.username.as_deref())?;
    let mut environment = login.unwrap_or_else(|| context.postgres_environment());
    // In a file for this address, the password does not follow `\connect` to another server.
    let mut _passwords = None;
    if let (None, Some(user), Some(password)) =
        (context.environment.get("PGPASSWORD"), environment.get("PGUSER"), environment.get("PGPASSWORD"))
    {
        let file = password_file(&[&host, &port.to_string(), "*", user, password]);
        let file = file.map_err(|error| CtlError::new("cannot write a temporary file").because(error))?;
        environment.insert("PGPASSFILE".to_owned(), format!("/dev/fd/{}", file.as_raw_fd()));
        environment.remove("PGPASSWORD");
        _passwords = Some(file);
    }
    environment.remove("PGHOSTADDR");
    let mut psql = Command::new(program);
    psql.env_clear().envs(environment).arg(format!("--host={host}")).arg(format!("--port={port}"));
    psql.args(args.username.iter().map(|user| format!("--username={user}")));
    psql.args(args.dbname.iter().map(|database| format!("--dbname={database}")));
    Err(CtlError::new("cannot run psql").because(psql.args(&args.options).exec()))
}

/// A password file with one line and without a name. The next program of this process inherits it.
fn password_file(fields: &[&str]) -> std::io::Result<File> {
    let escaped: Vec<String> = fields.iter().map(|field| field.replace('\\', r"\\").replace(':', r"\:")).collect();
    let mut file = tempfile::NamedTempFile::new()?.into_file();
    writeln!(file, "{}", escaped.join(":"))?;
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(file)
}
