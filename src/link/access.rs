//! Compares what the roles of both sides may do. After a cut-over, each role must have the rights that it had before.
//!
//! Roles belong to a whole server, so the following side may use a name for another role. A link therefore changes
//! only the passwords that it has copied itself, and names every other difference.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::database::{LinkDatabase, filled, listed};
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::Risk;
use super::status::some_of;
use pgherd_cluster::link::APPLICATION;
use pgherd_cluster::link::LinkSide::{self, Source, Target};

mod review;

use review::{AccessReview, RolePair};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
struct Membership {
    is_admin: bool,
    inherits: bool,
    may_set: bool,
}

/// A row of `access.sql`.
#[derive(Clone, Debug, Default, Deserialize)]
struct RoleAccess {
    name: String,
    /// The name in a statement.
    quoted: String,
    /// The link logs in as this role.
    is_of_link: bool,
    is_superuser: bool,
    /// It owns an object that has code, or runs code.
    is_owner: bool,
    /// It owns or was granted something in the database, itself or as a member, or may read or write all data.
    has_rights: bool,
    /// An ordinary role that can log in to the database is this one, or a member of it.
    has_login: bool,
    /// It has such rights in another database.
    reaches_further: bool,
    is_connected: bool,
    may_connect: bool,
    can_log_in: bool,
    verifier: Option<String>,
    /// As in `ALTER ROLE`, in the same order for all roles.
    attributes: Vec<String>,
    /// The attributes and predefined roles that reach beyond a database, also those of the roles that it belongs to.
    special_rights: BTreeSet<String>,
    memberships: BTreeMap<String, Membership>,
    settings: BTreeSet<String>,
}

impl RoleAccess {
    /// A text that changes with the password. It is the salt, which the server tells every client.
    fn password_mark(&self) -> &str {
        match self.verifier.as_deref() {
            None => "",
            Some(verifier) => verifier.split('$').nth(1).unwrap_or("md5"),
        }
    }

    fn has_scram(&self) -> bool {
        self.verifier.as_deref().is_some_and(|verifier| verifier.starts_with("SCRAM"))
    }
}

/// The roles of one server.
#[derive(Clone, Debug, Default)]
struct ServerRoles {
    label: String,
    version: u32,
    /// The link can read and change their passwords.
    has_passwords: bool,
    roles: BTreeMap<String, RoleAccess>,
}

impl ServerRoles {
    async fn read(database: &LinkDatabase) -> Result<Self, LinkError> {
        let (facts, table) = (database.facts().await?, database.role_table().await?);
        let query = filled(include_str!("access.sql"), &[table, &escape_literal(APPLICATION)]);
        let roles = database.rows::<RoleAccess>(&query).await?.into_iter().map(|it| (it.name.clone(), it)).collect();
        Ok(Self {
            label: database.label().to_owned(),
            version: facts.version,
            has_passwords: facts.is_superuser,
            roles,
        })
    }
}

impl LinkDatabase {
    /// The catalogue of roles that shows the most.
    pub(super) async fn role_table(&self) -> Result<&'static str, LinkError> {
        Ok(if self.value("has_table_privilege('pg_authid', 'SELECT')").await? { "pg_authid" } else { "pg_roles" })
    }
}

impl Link<'_> {
    async fn both_roles(&self) -> Result<[ServerRoles; 2], LinkError> {
        tokio::try_join!(ServerRoles::read(self.on(Source)), ServerRoles::read(self.on(Target))).map(Into::into)
    }

    async fn review_access(&self, writer: LinkSide) -> Result<AccessReview, LinkError> {
        let (sides, copied) = (self.both_roles().await?, self.settings().copied_roles);
        let (refresh, lock) = (self.command("refresh"), self.on(writer.other()).lock().await?);
        Ok(RolePair { sides: &sides, writer, copied: &copied, refresh: &refresh, lock }.review())
    }

    /// The owners on the source whose names have more rights in the cluster. The database need not exist there.
    pub(super) async fn owner_obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let (source, target) =
            tokio::try_join!(ServerRoles::read(self.on(Source)), ServerRoles::read(&self.target.server))?;
        Ok(review::promoted_owners(&source, &target))
    }

    /// How the roles and the permissions of the following side differ from the writer's.
    pub(super) async fn access_obstacles(&self, writer: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let mut found = self.review_access(writer).await?.obstacles;
        found.extend(self.grant_obstacles(writer).await?);
        Ok(found)
    }

    /// Names the differences that do not prevent a cut-over, and what cannot be compared.
    pub(super) async fn warn_of_access(&self, writer: LinkSide) -> Result<(), LinkError> {
        let AccessReview { warnings, passwords, .. } = self.review_access(writer).await?;
        warnings.iter().try_for_each(|text| self.operator.warn(text))?;
        let (names, follower) = (Vec::from_iter(passwords.into_keys()), self.label(writer.other()));
        if names.is_empty() {
            return Ok(());
        }
        self.operator.message(&format!("{follower} will get the new passwords of {}", some_of(&names)))
    }

    /// The roles with rights in the source's database that the cluster lacks.
    pub(super) async fn missing_roles(&self) -> Result<Vec<String>, LinkError> {
        Ok(self.review_access(Source).await?.missing)
    }

    /// Gives the following side the passwords that have changed on the writer since the link copied them.
    pub(super) async fn carry_passwords(&self, writer: LinkSide) -> Result<(), LinkError> {
        let passwords = self.review_access(writer).await?.passwords;
        let alter = |(name, verifier): (&String, &Option<String>)| {
            let verifier = verifier.as_deref().map_or_else(|| "NULL".to_owned(), escape_literal);
            format!("ALTER ROLE {} PASSWORD {verifier};", escape_identifier(name))
        };
        if !passwords.is_empty() {
            self.on(writer.other()).define_quietly(&String::from_iter(passwords.iter().map(alter))).await?;
        }
        self.remember_roles(&[]).await
    }

    /// Records the roles that are copies of each other: those `created` just now, and those with the same verifier that
    /// use the database. The agents' roles of two clusters may have the same verifier, too, and must stay apart.
    pub(super) async fn remember_roles(&self, created: &[String]) -> Result<(), LinkError> {
        let ([source, target], mut copied) = (self.both_roles().await?, self.settings().copied_roles);
        for (name, role) in &target.roles {
            let is_equal = source.roles.get(name).is_some_and(|it| it.verifier == role.verifier);
            let is_copy = source.has_passwords && (copied.contains_key(name) || role.has_rights && role.has_scram());
            if created.contains(name) || is_equal && is_copy {
                copied.insert(name.clone(), role.password_mark().to_owned());
            }
        }
        self.save(|settings| settings.copied_roles = copied).await
    }

    /// Names the cluster's other databases with objects that the copied roles can enter, as every role can.
    pub(super) async fn warn_of_open_databases(&self) -> Result<(), LinkError> {
        let (server, mut open) = (&self.target.server, Vec::new());
        let query = format!(
            "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname::text <> {} \
             AND has_database_privilege('public', oid, 'CONNECT') ORDER BY 1",
            escape_literal(&self.dbname)
        );
        for name in server.texts(&query).await? {
            if server.beside(&name).has("SELECT FROM pg_depend WHERE objid >= 16384").await.unwrap_or(true) {
                open.push(escape_identifier(&name));
            }
        }
        if open.is_empty() {
            return Ok(());
        }
        let names = listed(open);
        self.operator.warn(&format!(
            "the copied roles can use what is granted to PUBLIC in other databases of {}. To prevent that, grant CONNECT \
             to the roles that need it, and run: REVOKE CONNECT ON DATABASE {names} FROM PUBLIC",
            self.label(Target)
        ))
    }
}

/// An obstacle that `--accept access` overrides.
fn unequal(text: String, next: String) -> LinkObstacle {
    LinkObstacle::new(text, next).unless_accepted(Risk::Access)
}
