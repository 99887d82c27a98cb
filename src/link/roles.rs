//! Copies the source's roles and the properties of its database. No role gets rights beyond that database.

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;

use super::Link;
use super::database::{filled, text_array};
use super::error::LinkError;
use super::obstacles::{LinkObstacle, SUPERUSERS};
use super::record::Risk;
use pgherd_cluster::link::LinkSide::{Source, Target};

/// The roles that reach beyond a database, with their members.
const SPECIAL: &str = "SELECT rolname::text FROM pg_roles r WHERE EXISTS (SELECT FROM pg_roles s \
    WHERE (rolsuper OR rolreplication OR rolcreaterole OR rolname ~ '^pg_' \
      AND (rolname <> 'pg_database_owner' OR s.oid = r.oid)) AND pg_has_role(r.oid, s.oid, 'MEMBER'))";

/// The roles that have no rights in other databases than `$1`, neither their own nor as members.
const LOCAL: &str = "SELECT rolname::text FROM pg_roles r WHERE NOT EXISTS (SELECT FROM pg_shdepend \
    JOIN pg_database d ON d.oid IN (dbid, CASE classid WHEN 'pg_database'::regclass THEN objid END) \
    WHERE datname::text <> $1 AND refclassid = 'pg_authid'::regclass AND pg_has_role(r.oid, refobjid, 'MEMBER'))";

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RoleItem {
    /// A statement about a new role. It may contain a verifier.
    Role,
    /// A statement about the new database.
    Database,
    /// The description of something that is not copied.
    LeftOut,
    /// The name of a new role.
    Created,
    /// The statement that gives a superuser's views and `SECURITY DEFINER` functions their rights in the cluster.
    Demoted,
}

#[derive(Deserialize)]
struct RoleRow {
    kind: RoleItem,
    text: String,
}

/// The rows of `roles.sql`.
pub(super) struct RolePlan(Vec<RoleRow>);

impl RolePlan {
    /// `only`: the roles that a link needs later; `None`: a new link copies all.
    pub(super) async fn read(link: &Link<'_>, only: Option<&[String]>) -> Result<Self, LinkError> {
        let (source, target) = (link.on(Source), &link.target.server);
        let of_target = async |query: &str| target.texts(query).await.map(text_array);
        let mut local = target.texts(&filled(LOCAL, &[&escape_literal(&link.dbname)])).await?;
        local.retain(|name| link.settings.borrow().copied_roles.contains_key(name));
        let values: [&str; 9] = [
            &of_target("SELECT rolname::text FROM pg_roles").await?,
            &of_target(SPECIAL).await?,
            &escape_literal(&link.dbname),
            &of_target("SELECT lower(name) FROM pg_settings WHERE context = 'user'").await?,
            &of_target("SELECT lower(name) FROM pg_settings WHERE context <> 'user'").await?,
            source.role_table().await?,
            &of_target(SUPERUSERS).await?,
            &only.map_or_else(|| "NULL::text[]".to_owned(), text_array),
            &text_array(local),
        ];
        source.rows(&filled(include_str!("roles.sql"), &values)).await.map(Self)
    }

    pub(super) fn texts(&self, kind: RoleItem) -> Vec<String> {
        self.0.iter().filter(|row| row.kind == kind).map(|row| row.text.clone()).collect()
    }

    pub(super) fn obstacles(&self, link: &Link<'_>) -> Vec<LinkObstacle> {
        let text = format!(
            "{}: the views or SECURITY DEFINER functions of a superuser would lose its rights",
            link.label(Target)
        );
        let demoted = self.texts(RoleItem::Demoted).into_iter();
        demoted.map(|next| LinkObstacle::new(text.clone(), next).unless_accepted(Risk::Schema)).collect()
    }
}

impl Link<'_> {
    /// Creates the missing roles in the cluster. See [`RolePlan::read`].
    pub(super) async fn copy_roles(&self, only: Option<&[String]>) -> Result<RolePlan, LinkError> {
        // Two links may need the same roles.
        let lock = self.target.server.second();
        lock.run("SELECT FROM pg_advisory_lock(hashtextextended('pgherd roles', 0))").await?;
        let roles = RolePlan::read(self, only).await?;
        self.on(Target).define_quietly(&(roles.texts(RoleItem::Role).join("; ") + ";")).await?;
        self.remember_roles(&roles.texts(RoleItem::Created)).await.map(|()| roles)
    }
}
