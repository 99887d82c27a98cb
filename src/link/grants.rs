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
}

/// A row of `grants.sql`.
#[derive(Deserialize)]
struct GrantRow {
    #[serde(flatten)]
    grant: Grant,
    privileges: Vec<String>,
}

impl Grant {
    fn statement(&self, privileges: &str, object: &str) -> String {
        let grantee = &self.grantee;
        match (self.is_granted, self.is_option) {
            (true, false) => format!("GRANT {privileges} ON {object} TO {grantee}"),
            (true, true) => format!("GRANT {privileges} ON {object} TO {grantee} WITH GRANT OPTION"),
            (false, false) => format!("REVOKE {privileges} ON {object} FROM {grantee}"),
            (false, true) => format!("REVOKE GRANT OPTION FOR {privileges} ON {object} FROM {grantee}"),
        }
    }
}

/// The statements that the follower needs, each with its privileges.
fn corrections(writer: &[GrantRow], follower: &[GrantRow]) -> BTreeMap<Grant, BTreeSet<String>> {
    // Versions differ in the names that they quote.
    let key = |grant: &Grant, privilege: &str| format!("{grant:?} {privilege}").replace(['"', '\\'], "");
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for (own, other, is_undone) in [(writer, follower, false), (follower, writer, true)] {
        let known = BTreeSet::from_iter(other.iter().flat_map(|it| it.privileges.iter().map(|p| key(&it.grant, p))));
        for GrantRow { grant, privileges } in own {
            for privilege in privileges.iter().filter(|it| !known.contains(&key(grant, it))) {
                let correction = Grant { is_granted: grant.is_granted != is_undone, ..grant.clone() };
                found.entry(correction).or_default().insert(privilege.clone());
            }
        }
    }
    found
}

impl Link<'_> {
    /// The permissions of the following side that differ from the writer's.
    pub(super) async fn grant_obstacles(&self, writer: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let (old, new) = (self.on(writer), self.on(writer.other()));
        let unknown = (self.on(Source).facts().await?.version < HAS_MAINTAIN).then_some("MAINTAIN");
        let login: String = self.on(Source).value("current_user").await?;
        let values = [text_array(unknown), escape_literal(&self.object), escape_literal(&login)];
        let query = filled(include_str!("grants.sql"), &values.each_ref().map(String::as_str));
        let rows: [Vec<GrantRow>; 2] =
            tokio::try_join!(self.on(Source).rows(&query), self.on(Target).rows(&query))?.into();
        let (database, lock) = (format!("DATABASE {}", escape_identifier(&new.address.dbname)), new.lock().await?);
        let obstacle = |(grant, privileges): (Grant, BTreeSet<String>)| {
            let (object, privileges) = (grant.object.as_ref().unwrap_or(&database), listed(privileges));
            let verb = if grant.is_granted { "lacks" } else { "has" };
            let option = if grant.is_option { "the grant option for " } else { "" };
            let (here, there, grantee) = (new.label(), old.label(), &grant.grantee);
            let text = format!("{here}: {grantee} {verb} {option}{privileges} on {object}, unlike on {there}");
            LinkObstacle::new(text, lock.passed_by(&grant.statement(&privileges, object))).unless_accepted(Risk::Schema)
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
                let grant = Grant { object, grantee: "r".to_owned(), is_option: false, is_granted };
                GrantRow { grant, privileges: privileges.split(' ').map(str::to_owned).collect() }
            }))
        };
        for (writer, follower, expected) in [
            ("+t SELECT;-u DELETE", "-u DELETE;+\"t\" SELECT", ""),
            ("+t SELECT INSERT UPDATE", "+t SELECT", "GRANT INSERT, UPDATE ON t TO r"),
            ("", "+t SELECT", "REVOKE SELECT ON t FROM r"),
            ("-t DELETE", "", "REVOKE DELETE ON t FROM r"),
            ("", "-t DELETE", "GRANT DELETE ON t TO r"),
        ] {
            let found = corrections(&rows(writer), &rows(follower)).into_iter();
            let statements = found.map(|(it, names)| it.statement(&listed(names), it.object.as_ref().unwrap()));
            assert_eq!(String::from_iter(statements), expected, "{writer} | {follower}");
        }
    }
}
