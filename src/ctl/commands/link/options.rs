//! The options that several subcommands of `link` share.

use std::path::PathBuf;

use crate::args::features::Completion;
use crate::change::pooler::PoolerArgs;
use crate::{Context, CtlError};
use pgherd_cluster::link::LinkSide;
use pgherd_io::secret_file;
use pgherd_link::Risk;
use pgherd_link::copy::CopyTerms;
use pgherd_link::cutover::CutoverTerms;
use pgherd_link::ends::SourceUri;
use pgherd_postgres::client::libpq::{Keywords, PasswordFile};

/// The options that name the source of a link.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SourceArgs {
    /// The source, as a connection string or URI without a password
    #[arg(long, value_name = "URI")]
    pub from: Option<String>,
    /// The source is the cluster of this context in the configuration file
    #[arg(long, value_name = "NAME", conflicts_with = "from", add = Completion::Contexts)]
    pub from_context: Option<String>,
    /// File that contains only the password for --from [default: ~/.pgpass, or a prompt]
    #[arg(long, value_name = "FILE", requires = "from", add = Completion::Files)]
    pub password_file: Option<PathBuf>,
}

impl SourceArgs {
    pub(super) fn is_given(&self) -> bool {
        self.from.is_some() || self.from_context.is_some()
    }

    /// The keywords of `--from`, with role, database and password. `PGPASSWORD` is the cluster's, so it is not used.
    pub(super) async fn keywords(&self, context: &Context<'_>, dbname: &str) -> Result<Keywords, CtlError> {
        let Some(text) = &self.from else { return Ok(Keywords::new()) };
        let SourceUri { mut keywords, user, dbname, host, port } = SourceUri::parse(text, dbname)?;
        let password = match &self.password_file {
            Some(path) => {
                let next = "name a file that has only the password";
                let file = secret_file::read(path);
                let file = file.map_err(|why| CtlError::usage(format!("{} {why}", path.display())).next(next))?;
                file.warning.iter().try_for_each(|why| context.ui.warn(&format!("{}: {why}", path.display())))?;
                Some(file.text)
            }
            None => {
                let environment = context.postgres_environment();
                let named = environment.get("PGPASSFILE").map(|path| ("passfile".to_owned(), path.clone()));
                let file = PasswordFile::of(&Keywords::from_iter(named), &environment, &dbname, &user);
                let (password, warning) = file.map(|file| file.look_up(&host, port)).unwrap_or_default();
                warning.iter().try_for_each(|warning| context.ui.warn(warning))?;
                password
            }
        };
        let password = match password {
            None if context.ui.terminals().input => {
                Some(context.ui.prompt_hidden(&format!("Password of {user} on {host}"), "--password-file").await?)
            }
            found => found,
        };
        keywords.extend(password.map(|password| ("password".to_owned(), password)));
        Ok(keywords)
    }
}

/// The options of `link create` and `link refresh`.
#[derive(Clone, Debug, clap::Args)]
pub struct CopyArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Do not carry the rows of this table, or of its partitions; can be repeated
    #[arg(long, value_name = "TABLE")]
    pub exclude: Vec<String>,
    /// Go on despite this risk; can be repeated
    #[arg(long, value_name = "RISK", value_enum, value_delimiter = ',')]
    pub accept: Vec<Risk>,
}

impl CopyArgs {
    pub(super) fn terms(&self) -> CopyTerms<'_> {
        CopyTerms { exclude: &self.exclude, accept: &self.accept }
    }
}

/// The options of `link cutover`.
#[derive(Clone, Debug, clap::Args)]
pub struct CutoverOptions {
    /// Return to the source
    #[arg(long)]
    pub back: bool,
    /// Run this command, without a shell, when the new side is open; it has 15 s to send the clients there
    #[arg(long, value_name = "COMMAND")]
    pub then: Option<String>,
    /// Do not let the closed side follow
    #[arg(long)]
    pub no_way_back: bool,
    /// Go on despite this risk; can be repeated
    #[arg(long, value_name = "RISK", value_enum, value_delimiter = ',')]
    pub accept: Vec<Risk>,
    #[command(flatten)]
    pub poolers: PoolerArgs,
    /// Open a side although the other does not answer; with --back, name the source. Both may then be open
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub source: SourceArgs,
}

impl CutoverOptions {
    pub(super) fn terms(&self) -> CutoverTerms<'_> {
        let to = if self.back { LinkSide::Source } else { LinkSide::Target };
        CutoverTerms { to, no_way_back: self.no_way_back, accept: &self.accept, force: self.force }
    }
}
