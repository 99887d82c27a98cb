//! Copies the source's roles and the properties of its database. No role gets special rights in the cluster by that.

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

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RoleItem {
    /// A statement about a new role. It may contain a verifier.
    Role,
    /// A statement about the new database.
    Database,
    /// The description of something that is not copied.
    LeftOut,
    /// The name of an ordinary owner that has special rights in the cluster.
    Promoted,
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
    pub(super) async fn read(link: &Link<'_>) -> Result<Self, LinkError> {
        let (source, target) = (link.on(Source), &link.target.server);
        let of_target = async |query: &str| target.texts(query).await.map(text_array);
        let has_verifiers = source.value("has_table_privilege('pg_authid', 'SELECT')").await?;
        let values: [&str; 7] = [
            &of_target("SELECT rolname::text FROM pg_roles").await?,
            &of_target(SPECIAL).await?,
            &escape_literal(&link.dbname),
            &of_target("SELECT lower(name) FROM pg_settings WHERE context = 'user'").await?,
            &of_target("SELECT lower(name) FROM pg_settings WHERE context <> 'user'").await?,
            if has_verifiers { "pg_authid" } else { "pg_roles" },
            &of_target(SUPERUSERS).await?,
        ];
        source.rows(&filled(include_str!("roles.sql"), &values)).await.map(Self)
    }

    pub(super) fn texts(&self, kind: RoleItem) -> Vec<String> {
        self.0.iter().filter(|row| row.kind == kind).map(|row| row.text.clone()).collect()
    }

    pub(super) fn obstacles(&self, link: &Link<'_>) -> Vec<LinkObstacle> {
        let obstacle = |name: &String| {
            let text = format!("role {name} has special rights in {}, which its code would get", link.label(Target));
            LinkObstacle::new(text, "rename the role on the source").unless_accepted(Risk::Code)
        };
        let text = format!(
            "{}: the views or SECURITY DEFINER functions of a superuser would lose its rights",
            link.label(Target)
        );
        let demoted = self.texts(RoleItem::Demoted).into_iter();
        let demoted = demoted.map(|next| LinkObstacle::new(text.clone(), next).unless_accepted(Risk::Schema));
        self.texts(RoleItem::Promoted).iter().map(obstacle).chain(demoted).collect()
    }
}
