//! Finds the servers of a side: those of a cluster, or those of a connection string.

use std::path::PathBuf;

use serde_json::Value;

use super::database::{DatabaseAddress, LinkDatabase};
use crate::args::features::Completion;
use crate::database::member_login::member_login;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, Mode, is_plain_host};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, Member};
use pgherd_config::backup::shell_quote;
use pgherd_config::{Dynamic, merge};
use pgherd_io::secret_file;
use pgherd_postgres::client::dsn;
use pgherd_postgres::client::libpq::{self, Keywords, PasswordFile, PgEnvironment};

const DEFAULT_PORT: &str = "5432";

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
        let mut keywords = dsn::parse(text).ok_or_else(|| wrong("is no connection string"))?;
        if keywords.contains_key("password") {
            let error = CtlError::usage("--from contains a password, which every user of this host can see");
            return Err(error.next("leave it out, and use --password-file FILE or ~/.pgpass"));
        }
        let is_known = |name: &&String| {
            ["host", "port", "connect_timeout"].contains(&name.as_str()) || libpq::variable_of(name).is_some()
        };
        let is_own = |name: &&String| ["hostaddr", "options", "passfile"].contains(&name.as_str());
        if let Some(name) = keywords.keys().find(|name| !is_known(name) || is_own(name)) {
            return Err(wrong(&format!("cannot have the parameter {name}")));
        }
        let user = keywords.get("user").cloned().ok_or_else(|| wrong("names no role"))?;
        let dbname = keywords.entry("dbname".to_owned()).or_insert_with(|| dbname.to_owned()).clone();
        let (host, port) = servers(&keywords)?.swap_remove(0);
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

fn wrong(why: &str) -> CtlError {
    CtlError::usage(format!("--from {why}")).next("write it like postgresql://ROLE@HOST:5432/DATABASE?sslmode=require")
}

fn servers(keywords: &Keywords) -> Result<Vec<(String, u16)>, CtlError> {
    let hosts = Vec::from_iter(keywords.get("host").map_or("", String::as_str).split(','));
    if !hosts.iter().all(|host| !host.is_empty() && is_plain_host(host)) {
        return Err(wrong("needs a host that all members can reach"));
    }
    let ports = keywords.get("port").map_or("", String::as_str).split(',');
    let ports = ports.map(|port| if port.is_empty() { DEFAULT_PORT } else { port }.parse().ok());
    let ports = ports.collect::<Option<Vec<u16>>>().filter(|ports| ports.len() == 1 || ports.len() == hosts.len());
    let ports = ports.ok_or_else(|| wrong("needs one port, or one for each host"))?;
    Ok(hosts.into_iter().map(str::to_owned).zip(ports.into_iter().cycle()).collect())
}

/// A side that is a cluster.
#[derive(Clone)]
pub(super) struct ClusterEnd<'a> {
    pub(super) context: Context<'a>,
    pub(super) name: String,
    pub(super) view: ClusterView,
}

impl<'a> ClusterEnd<'a> {
    pub(super) async fn load(context: Context<'a>, name: &str) -> Result<Self, CtlError> {
        if context.groups() != Groups::Plain {
            return Err(CtlError::new("a Citus cluster cannot have a link").next("move the database with pg_dump"));
        }
        let view = context.load_known(name, Groups::Plain).await?;
        if let Some(record) = SiteRecord::of(&view).filter(|record| !record.writes()) {
            let error = CtlError::new(format!("site {} only follows, so it cannot have a link", record.here));
            return Err(error.next(format!("run it in site {}", record.other.name)));
        }
        if Mode::of(view.config_document()).is_standby_cluster {
            let error = CtlError::new(format!("{name} is a standby cluster, so it cannot have a link"));
            return Err(error.next("link the cluster that it follows"));
        }
        Ok(Self { context, name: name.to_owned(), view })
    }

    pub(super) fn settings(&self) -> Dynamic {
        Dynamic::from_document(&self.view.config_document().cloned().unwrap_or_default()).0
    }

    /// The agents' database, as a superuser.
    pub(super) fn database(&self) -> Result<LinkDatabase, CtlError> {
        let mut members = Vec::from_iter(&self.view.members);
        members.sort_by_key(|member| !self.view.has_lock(&member.name));
        let servers = members.iter().filter_map(|member| member.address()).filter(|(host, _)| is_plain_host(host));
        let environment = member_login(&self.context, None)?.unwrap_or_else(|| self.context.postgres_environment());
        let dbname = self.view.members.iter().find_map(Member::database).unwrap_or_else(|| "postgres".to_owned());
        let label = self.name.clone();
        Ok(LinkDatabase::new(DatabaseAddress { label, servers: servers.collect(), dbname, environment }))
    }

    /// The same, after a login.
    pub(super) async fn log_in(&self) -> Result<LinkDatabase, CtlError> {
        let (database, name) = (self.database()?, &self.name);
        let next = "run it on a member as root; or set PGUSER to a superuser, with PGPASSWORD or ~/.pgpass";
        match database.facts().await {
            Ok(facts) if facts.is_superuser => Ok(database),
            Ok(_) => Err(CtlError::new(format!("links need a superuser of {name}")).with_exit(Exit::Denied).next(next)),
            Err(error) if error.exit() == Exit::Denied => Err(error.next(next)),
            Err(error) => Err(error.next(self.command(&format!("explain {name}")))),
        }
    }

    /// A command for this cluster.
    pub(super) fn command(&self, words: &str) -> String {
        let context = self.context.global.extended.context.as_deref();
        let option = context.map(|name| format!("--context {} ", shell_quote(name)));
        format!("pgherdctl {}{words}", option.unwrap_or_default())
    }

    /// Patches the dynamic configuration if that has, or lacks, the setting with this JSON pointer.
    pub(super) async fn configure(&self, pointer: &str, is_present: bool, patch: Value) -> Result<(), CtlError> {
        let (context, name) = (&self.context, &self.name);
        let config = context.load(name, Groups::Plain).await?.config;
        let Some((version, Some(mut document))) = config.map(|it| (it.version, it.document)) else { return Ok(()) };
        if Value::Object(document.clone()).pointer(pointer).is_some() != is_present {
            return Ok(());
        }
        merge::patch(&mut document, &patch.as_object().cloned().unwrap_or_default());
        let (dcs, failed) = (context.dcs(name, Groups::Plain)?, format!("could not change the settings of {name}"));
        let is_written = context.write_dcs(failed.clone(), dcs.write_config(&document, Some(version))).await?;
        if is_written { Ok(()) } else { Err(CtlError::new(failed).next("repeat the command")) }
    }
}

/// The source: the cluster of the context with this `name`, or else the server with these `keywords`. `target`: the
/// name of the other side.
pub(super) async fn source<'a>(
    context: &Context<'a>,
    (name, keywords): (Option<&str>, &Keywords),
    target: &str,
    dbname: &str,
) -> Result<(DatabaseAddress, Option<ClusterEnd<'a>>), CtlError> {
    let distinct = |label: &str| if label == target { format!("{label} (source)") } else { label.to_owned() };
    if let Some(name) = name {
        let context = context.of_context(name)?;
        let cluster = context.only_cluster().await?;
        let cluster = ClusterEnd::load(context, &cluster).await?;
        let label = distinct(if cluster.name == target { name } else { &cluster.name });
        return Ok((DatabaseAddress { label, ..cluster.database()?.beside(dbname).address }, Some(cluster)));
    }
    let servers = servers(keywords)?;
    let variables = keywords.iter().filter_map(|(name, value)| Some((libpq::variable_of(name)?, value)));
    let variables = variables.chain(context.environment.get("HOME").map(|home| ("HOME", home)));
    let environment: PgEnvironment = variables.map(|(name, value)| (name.to_owned(), value.clone())).collect();
    let dbname = keywords.get("dbname").map_or(dbname, String::as_str).to_owned();
    Ok((DatabaseAddress { label: distinct(&servers[0].0), servers, dbname, environment }, None))
}
