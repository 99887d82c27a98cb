//! Compares the permissions on the objects of both sides, and finds the statements that make them equal.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::database::{filled, listed, text_array};
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::Risk;
use pgherd_cluster::link::LinkSide::{self, Source, Target};

/// From this version on, tables have the privilege `MAINTAIN`.
const HAS_MAINTAIN: u32 = 170_000;

/// One `GRANT` or `REVOKE`, without its privileges.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct Grant {
    /// As after `ON`. `None`: the database, which may have another name on each side.
    object: Option<String>,
    grantee: String,
    /// It concerns only the right to pass the privileges on.
    is_option: bool,
    is_granted: bool,
    /// Only this role can revoke the privileges. `None`: the object's owner.
    grantor: Option<String>,
}

/// A row of `grants.sql`.
#[derive(Deserialize)]
struct GrantRow {
    #[serde(flatten)]
    grant: Grant,
    privileges: Vec<String>,
}

impl Grant {
    /// Whether it opens an object of `pg_catalog`. Many of these show or change the whole server, as `pg_authid` does.
    fn opens_catalog(&self) -> bool {
        let name = self.object.as_ref().and_then(|object| Some(object.split_once(' ')?.1));
        self.is_granted && name.is_some_and(|name| name.starts_with("pg_catalog.") || name == "pg_catalog")
    }

    fn undone(&self) -> Self {
        Self { is_granted: !self.is_granted, ..self.clone() }
    }

    fn statement(&self, privileges: &str, object: &str) -> String {
        let grantee = &self.grantee;
        // The writer has none of the privileges that CASCADE removes: they depend on a grant option that it lacks.
        let statement = match (self.is_granted, self.is_option) {
            (true, false) => format!("GRANT {privileges} ON {object} TO {grantee}"),
            (true, true) => format!("GRANT {privileges} ON {object} TO {grantee} WITH GRANT OPTION"),
            (false, false) => format!("REVOKE {privileges} ON {object} FROM {grantee} CASCADE"),
            (false, true) => format!("REVOKE GRANT OPTION FOR {privileges} ON {object} FROM {grantee} CASCADE"),
        };
        match &self.grantor {
            Some(grantor) => format!("SET ROLE {grantor}; {statement}; RESET ROLE"),
            None => statement,
        }
    }

    /// The order of the statements. A grantor must act while it has its grant option.
    fn rank(&self) -> impl Ord + use<> {
        (self.is_granted, self.grantor.is_some() == self.is_granted, self.is_option != self.is_granted)
    }
}

/// The statements that the follower needs, in their order, each with its privileges.
fn corrections(writer: &[GrantRow], follower: &[GrantRow]) -> Vec<(Grant, BTreeSet<String>)> {
    // Versions differ in the names that they quote, and in the schema before the type json.
    let key = |grant: &Grant, privilege: &str| {
        format!("{grant:?} {privilege}").replace(['"', '\\'], "").replace("pg_catalog.json", "json")
    };
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for (own, other, is_undone) in [(writer, follower, false), (follower, writer, true)] {
        let known = BTreeSet::from_iter(other.iter().flat_map(|it| it.privileges.iter().map(|p| key(&it.grant, p))));
        for GrantRow { grant, privileges } in own {
            for privilege in privileges.iter().filter(|it| !known.contains(&key(grant, it))) {
                let correction = if is_undone { grant.undone() } else { grant.clone() };
                found.entry(correction).or_default().insert(privilege.clone());
            }
        }
    }
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|(grant, _)| grant.rank());
    found
}

impl Link<'_> {
    /// Names the objects through which a superuser of the source has passed on rights that may reach further.
    pub(super) async fn warn_of_lent_rights(&self) -> Result<(), LinkError> {
        let names = self.on(Source).texts(&filled(include_str!("lent_rights.sql"), &[])).await?;
        let cluster = self.label(Target);
        names.iter().try_for_each(|name| {
            self.operator
                .warn(&format!("{name} may give other roles a superuser's rights, which reach all of {cluster}"))
        })
    }

    /// Takes the rights on `pg_catalog` that the source had granted from a new copy, and names them.
    pub(super) async fn close_catalog(&self) -> Result<(), LinkError> {
        let query = filled(include_str!("grants.sql"), &["'{}'::text[]", "''", "''"]);
        let mut rows: Vec<GrantRow> = self.on(Target).rows(&query).await?;
        rows.retain(|row| row.grant.opens_catalog());
        for (revoke, privileges) in corrections(&[], &rows) {
            let (object, privileges) = (revoke.object.clone().unwrap_or_default(), listed(privileges));
            self.on(Target).run(&revoke.statement(&privileges, &object)).await?;
            let grant = revoke.undone().statement(&privileges, &object);
            self.operator.warn(&format!("not copied, because it may reach beyond the database: {grant}"))?;
        }
        Ok(())
    }

    /// The permissions of the following side that differ from the writer's.
    pub(super) async fn grant_obstacles(&self, writer: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let (old, new) = (self.on(writer), self.on(writer.other()));
        let unknown = (self.on(Source).facts().await?.version < HAS_MAINTAIN).then_some("MAINTAIN");
        let login: String = self.on(Source).value("current_user").await?;
        let values = [text_array(unknown), escape_literal(&self.object), escape_literal(&login)];
        let query = filled(include_str!("grants.sql"), &values.each_ref().map(String::as_str));
        let mut rows: [Vec<GrantRow>; 2] =
            tokio::try_join!(self.on(Source).rows(&query), self.on(Target).rows(&query))?.into();
        // The way back returns the rights that the move has left out.
        if writer == Target {
            let [source, target] = &mut rows;
            source.retain(|row| !row.grant.opens_catalog() || target.iter().any(|it| it.grant == row.grant));
        }
        let (database, lock) = (format!("DATABASE {}", escape_identifier(&new.address.dbname)), new.lock().await?);
        let obstacle = |(grant, privileges): (Grant, BTreeSet<String>)| {
            let (object, privileges) = (grant.object.as_ref().unwrap_or(&database), listed(privileges));
            let verb = if grant.is_granted { "lacks" } else { "has" };
            let option = if grant.is_option { "the grant option for " } else { "" };
            let (here, there, grantee) = (new.label(), old.label(), &grant.grantee);
            let from = grant.grantor.as_ref().map(|grantor| format!(" from {grantor}")).unwrap_or_default();
            let text = format!("{here}: {grantee} {verb} {option}{privileges} on {object}{from}, unlike on {there}");
            let statement = lock.passed_by(&grant.statement(&privileges, object));
            match grant.opens_catalog() {
                true => LinkObstacle::new(text, format!("if that may reach all databases of {here}: {statement}"))
                    .unless_accepted(Risk::Access),
                false => LinkObstacle::new(text, statement).unless_accepted(Risk::Schema),
            }
        };
        Ok(corrections(&rows[writer], &rows[writer.other()]).into_iter().map(obstacle).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_follower_gets_the_writers_changes_and_loses_its_own() {
        // A row is a sign, a table, and privileges.
        let rows = |text: &str| {
            Vec::from_iter(text.split_terminator(';').map(|row| {
                let (table, privileges) = row[1..].split_once(' ').unwrap();
                let (object, is_granted) = (Some(table.to_owned()), row.starts_with('+'));
                let grant = Grant { object, grantee: "r".to_owned(), is_option: false, is_granted, grantor: None };
                GrantRow { grant, privileges: privileges.split(' ').map(str::to_owned).collect() }
            }))
        };
        for (writer, follower, expected) in [
            ("+t SELECT;-u DELETE", "-u DELETE;+\"t\" SELECT", ""),
            ("-f(pg_catalog.json) EXECUTE", "-f(json) EXECUTE", ""),
            ("+t SELECT INSERT UPDATE", "+t SELECT", "GRANT INSERT, UPDATE ON t TO r"),
            ("", "+t SELECT", "REVOKE SELECT ON t FROM r CASCADE"),
            ("-t DELETE", "", "REVOKE DELETE ON t FROM r CASCADE"),
            ("", "-t DELETE", "GRANT DELETE ON t TO r"),
        ] {
            let found = corrections(&rows(writer), &rows(follower)).into_iter();
            let statements = found.map(|(it, names)| it.statement(&listed(names), it.object.as_ref().unwrap()));
            assert_eq!(String::from_iter(statements), expected, "{writer} | {follower}");
        }
    }
}
