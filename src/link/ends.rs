//! Finds the servers of a side: those of a cluster, or those of a connection string.

use std::rc::Rc;

use serde_json::Value;

use super::database::{DatabaseAddress, LinkDatabase};
use super::error::LinkError;
use super::ports::{ClusterAccess, Operator};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::{Mode, is_plain_host};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, Member};
use pgherd_config::{Dynamic, merge};
use pgherd_postgres::client::dsn;
use pgherd_postgres::client::libpq::{self, Keywords, PgEnvironment};

const DEFAULT_PORT: &str = "5432";

/// A connection string that names a source.
pub struct SourceUri {
    /// libpq's keywords, with role and database, and without a password.
    pub keywords: Keywords,
    /// The role.
    pub user: String,
    /// The database on the source.
    pub dbname: String,
    /// The first host.
    pub host: String,
    /// The port of that host.
    pub port: u16,
}

impl SourceUri {
    /// `dbname`: the database, unless the text names one.
    pub fn parse(text: &str, dbname: &str) -> Result<Self, LinkError> {
        let mut keywords = dsn::parse(text).ok_or_else(|| wrong("is no connection string"))?;
        if keywords.contains_key("password") {
            let error = LinkError::usage("--from contains a password, which every user of this host can see");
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
        Ok(Self { keywords, user, dbname, host, port })
    }
}

fn wrong(why: &str) -> LinkError {
    LinkError::usage(format!("--from {why}")).next("write it like postgresql://ROLE@HOST:5432/DATABASE?sslmode=require")
}

fn servers(keywords: &Keywords) -> Result<Vec<(String, u16)>, LinkError> {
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
    pub(super) access: Rc<dyn ClusterAccess + 'a>,
    pub(super) name: String,
    pub(super) view: ClusterView,
}

impl<'a> ClusterEnd<'a> {
    pub(super) async fn load(access: Rc<dyn ClusterAccess + 'a>) -> Result<Self, LinkError> {
        let (name, view) = (access.name().to_owned(), access.view().await?);
        if let Some(record) = SiteRecord::of(&view).filter(|record| !record.writes()) {
            let error = LinkError::new(format!("site {} only follows, so it cannot have a link", record.here));
            return Err(error.next(format!("run it in site {}", record.other.name)));
        }
        if Mode::of(view.config_document()).is_standby_cluster {
            let error = LinkError::new(format!("{name} is a standby cluster, so it cannot have a link"));
            return Err(error.next("link the cluster that it follows"));
        }
        Ok(Self { access, name, view })
    }

    pub(super) fn settings(&self) -> Dynamic {
        Dynamic::from_document(&self.view.config_document().cloned().unwrap_or_default()).0
    }

    /// The agents' database, as a superuser.
    pub(super) fn database(&self) -> Result<LinkDatabase, LinkError> {
        let mut members = Vec::from_iter(&self.view.members);
        members.sort_by_key(|member| !self.view.has_lock(&member.name));
        let servers = members.iter().filter_map(|member| member.address()).filter(|(host, _)| is_plain_host(host));
        let environment = self.access.login()?;
        let dbname = self.view.members.iter().find_map(Member::database).unwrap_or_else(|| "postgres".to_owned());
        let label = self.name.clone();
        Ok(LinkDatabase::new(DatabaseAddress { label, servers: servers.collect(), dbname, environment }))
    }

    /// The same, after a login.
    pub(super) async fn log_in(&self) -> Result<LinkDatabase, LinkError> {
        let (database, name) = (self.database()?, &self.name);
        let next = "run it on a member as root; or set PGUSER to a superuser, with PGPASSWORD or ~/.pgpass";
        match database.facts().await {
            Ok(facts) if facts.is_superuser => Ok(database),
            Ok(_) => {
                Err(LinkError::new(format!("links need a superuser of {name}")).with_exit(Exit::Denied).next(next))
            }
            Err(error) if error.exit == Exit::Denied => Err(error.next(next)),
            Err(error) => Err(error.next(self.command(&format!("explain {name}")))),
        }
    }

    /// A command for this cluster.
    pub(super) fn command(&self, words: &str) -> String {
        self.access.command(words)
    }

    /// Patches the dynamic configuration if that has, or lacks, the setting with this JSON pointer.
    pub(super) async fn configure(&self, pointer: &str, is_present: bool, patch: Value) -> Result<(), LinkError> {
        let config = self.access.view().await?.config;
        let Some((version, Some(mut document))) = config.map(|it| (it.version, it.document)) else { return Ok(()) };
        if Value::Object(document.clone()).pointer(pointer).is_some() != is_present {
            return Ok(());
        }
        merge::patch(&mut document, &patch.as_object().cloned().unwrap_or_default());
        self.access.write_config(&document, version).await
    }
}

/// The source: the cluster of the context with this `name`, or else the server with these `keywords`. `target`: the
/// name of the other side.
pub(super) async fn source<'a>(
    operator: &'a dyn Operator,
    (name, keywords): (Option<&str>, &Keywords),
    target: &str,
    dbname: &str,
) -> Result<(DatabaseAddress, Option<ClusterEnd<'a>>), LinkError> {
    let distinct = |label: &str| if label == target { format!("{label} (source)") } else { label.to_owned() };
    if let Some(name) = name {
        let cluster = ClusterEnd::load(operator.cluster_of(name).await?).await?;
        let label = distinct(if cluster.name == target { name } else { &cluster.name });
        return Ok((DatabaseAddress { label, ..cluster.database()?.beside(dbname).address }, Some(cluster)));
    }
    let servers = servers(keywords)?;
    let variables = keywords.iter().filter_map(|(name, value)| Some((libpq::variable_of(name)?, value)));
    let variables = variables.chain(operator.variable("HOME").map(|home| ("HOME", home)));
    let environment: PgEnvironment = variables.map(|(name, value)| (name.to_owned(), value.clone())).collect();
    let dbname = keywords.get("dbname").map_or(dbname, String::as_str).to_owned();
    Ok((DatabaseAddress { label: distinct(&servers[0].0), servers, dbname, environment }, None))
}
