//! Logical replication carries no large objects. So the commands compare them, and copy those that differ. A cut-over
//! does that once before its pause, and in the pause for those that have changed since.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::compare::WorkMeter;
use super::database::{LinkDatabase, filled, listed, text_array};
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::{Risk, fence};
use pgherd_cluster::link::LinkSide;

/// The objects of one transaction, which holds a lock for each.
const BATCH: usize = 500;

/// The most bytes that one statement carries.
const PIECE: u64 = 4 << 20;

/// The fields of [`ObjectsSeen`]. From version 15 on, a session reports its counters before it is gone.
const SEEN: &str = "SELECT pg_snapshot_xmin(pg_current_snapshot())::xid::text::int8 AS horizon, ( \
      SELECT concat_ws(' ', pg_postmaster_start_time(), pg_stat_get_db_stat_reset_time(min(d.oid)), \
        sum(pg_stat_get_tuples_inserted(it) + pg_stat_get_tuples_updated(it) + pg_stat_get_tuples_deleted(it))) \
      FROM pg_database d, unnest('{pg_largeobject, pg_largeobject_metadata, pg_description}'::regclass[]) it \
      WHERE datname = current_database() \
      HAVING current_setting('server_version_num')::int >= 150000 AND current_setting('track_counts')::bool) AS counters";

/// The objects that a transaction from `$1` on has changed. Only a superuser can read `pg_largeobject`.
const CHANGED: &str = "ARRAY(SELECT loid::int8 FROM pg_largeobject WHERE age(xmin) <= age('$1'::xid) \
    UNION SELECT oid::int8 FROM pg_largeobject_metadata WHERE age(xmin) <= age('$1'::xid) \
    UNION SELECT objoid::int8 FROM pg_description WHERE classoid = 'pg_largeobject'::regclass AND age(xmin) <= age('$1'::xid))";

/// The writer's state before its large objects were last compared.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct ObjectsSeen {
    /// All transactions before this one had ended.
    horizon: u32,
    /// A text that changes with any large object; `None`: the server does not count exactly.
    counters: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum ObjectPrivilege {
    Select,
    Update,
}

/// A row of `large_objects.sql`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct LargeObject {
    oid: u32,
    owner: String,
    size: u64,
    comment: Option<String>,
    /// The role or, without one, `PUBLIC`; the privilege; and whether it has the grant option.
    grants: BTreeSet<(Option<String>, ObjectPrivilege, bool)>,
    hash: Option<String>,
}

impl LargeObject {
    /// The statements that give a new object its owner, its permissions and its comment.
    fn definition(&self) -> String {
        let (name, owner) = (format!("LARGE OBJECT {}", self.oid), escape_identifier(&self.owner));
        let grant = |(role, privilege, is_grantable): &(Option<String>, ObjectPrivilege, bool)| {
            let role = role.as_deref().map_or_else(|| "PUBLIC".to_owned(), escape_identifier);
            let privilege = match privilege {
                ObjectPrivilege::Select => "SELECT",
                ObjectPrivilege::Update => "UPDATE",
            };
            format!("GRANT {privilege} ON {name} TO {role}{};", if *is_grantable { " WITH GRANT OPTION" } else { "" })
        };
        let usual = [ObjectPrivilege::Select, ObjectPrivilege::Update].map(|it| (Some(self.owner.clone()), it, false));
        let mut statements = format!("ALTER {name} OWNER TO {owner};");
        if !self.grants.iter().eq(&usual) {
            statements += &format!("REVOKE ALL ON {name} FROM {owner};");
            statements.extend(self.grants.iter().map(grant));
        }
        statements.extend(self.comment.iter().map(|text| format!("COMMENT ON {name} IS {};", escape_literal(text))));
        statements
    }
}

/// A constant of the type `oid[]`.
fn array(oids: impl IntoIterator<Item = u32>) -> String {
    format!("'{{{}}}'::oid[]", listed(oids.into_iter().map(|oid| oid.to_string())))
}

/// The OID and the offset of each piece of these objects, in groups that one statement can carry.
fn pieces(objects: &[LargeObject]) -> Vec<Vec<(u32, u64)>> {
    let (mut groups, mut room) = (Vec::<Vec<_>>::new(), 0);
    for object in objects {
        for offset in (0..object.size.div_ceil(PIECE)).map(|index| index * PIECE) {
            let length = PIECE.min(object.size - offset);
            if length > room {
                groups.push(Vec::new());
                room = PIECE;
            }
            room -= length;
            groups.last_mut().into_iter().for_each(|group| group.push((object.oid, offset)));
        }
    }
    groups
}

impl LinkDatabase {
    async fn object_ids(&self) -> Result<BTreeSet<u32>, LinkError> {
        self.value("ARRAY(SELECT oid::int8 FROM pg_largeobject_metadata)").await
    }

    async fn large_objects(&self, oids: &[u32]) -> Result<BTreeMap<u32, LargeObject>, LinkError> {
        let query = filled(include_str!("large_objects.sql"), &[&array(oids.iter().copied()), &PIECE.to_string()]);
        let found = self.slowly(&format!("SELECT to_json(found)::text FROM ({query}) found")).await?;
        Ok(self.parsed::<LargeObject>(&found)?.into_iter().map(|it| (it.oid, it)).collect())
    }

    /// Makes these objects equal to those of `writer`, in a transaction that ends with the statement `fence`.
    async fn follow_objects(&self, writer: &Self, oids: &[u32], fence: &str) -> Result<(), LinkError> {
        let (mut wanted, mut present) = tokio::try_join!(writer.large_objects(oids), self.large_objects(oids))?;
        wanted.retain(|oid, object| present.get(oid) != Some(object) || present.remove(oid).is_none());
        if wanted.is_empty() && present.is_empty() {
            return Ok(());
        }
        let (old, new) = (array(present.into_keys()), array(wanted.keys().copied()));
        self.slowly(&format!(
            "BEGIN; SELECT FROM unnest({old}) a, lo_unlink(a); SELECT FROM unnest({new}) b, lo_create(b)"
        ))
        .await?;
        let wanted = Vec::from_iter(wanted.into_values());
        for group in pieces(&wanted) {
            let read = format!(
                "SELECT json_build_array(id, at, encode(lo_get(m.oid, at, {PIECE}), 'base64'))::text \
                 FROM (VALUES {}) pieces (id, at) JOIN pg_largeobject_metadata m ON m.oid = id::oid",
                listed(group.iter().map(|(oid, offset)| format!("({oid}::int8, {offset}::int8)")))
            );
            let put = |(oid, offset, bytes): (u32, u64, String)| {
                format!("SELECT FROM lo_put({oid}, {offset}, decode({}, 'base64'));", escape_literal(&bytes))
            };
            let found = writer.parsed(&writer.texts(&read).await?)?;
            self.run(&String::from_iter(found.into_iter().map(put))).await?;
        }
        self.run(&format!("{} {fence}; COMMIT", String::from_iter(wanted.iter().map(LargeObject::definition)))).await
    }
}

impl Link<'_> {
    pub(super) fn carries_large_objects(&self) -> bool {
        let settings = self.settings.borrow();
        !settings.is_both_ways && !settings.accepted.contains(&Risk::LargeObjects)
    }

    /// The owners to whom the link's role on the side `to` cannot give the other side's large objects.
    pub(super) async fn large_object_obstacles(&self, to: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let (follower, facts) = (self.on(to), self.on(to).facts().await?);
        if facts.is_superuser || !self.carries_large_objects() {
            return Ok(Vec::new());
        }
        let owners = "SELECT DISTINCT pg_get_userbyid(lomowner)::text FROM pg_largeobject_metadata";
        let query = format!(
            "SELECT format('%s: role %I may not give large objects to %I', {}, current_user, rolname) AS text, \
               format({}, rolname, current_user) AS next \
             FROM pg_roles WHERE rolname = ANY ({}) AND NOT pg_has_role(oid, 'USAGE')",
            escape_literal(follower.label()),
            escape_literal(&follower.lock().await?.passed_by("GRANT %I TO %I")),
            text_array(self.on(to.other()).texts(owners).await?)
        );
        follower.rows(&query).await
    }

    /// Gives the closed side `to` the large objects of the other one, as an order of this turn. With `since`, the
    /// result of an earlier call, it reads as few as it can.
    pub(super) async fn carry_large_objects(
        &self,
        to: LinkSide,
        turn: u64,
        since: Option<&ObjectsSeen>,
    ) -> Result<Option<ObjectsSeen>, LinkError> {
        let has_copy = self.settings().has_copied_objects;
        if !self.carries_large_objects() {
            if has_copy {
                self.save(|settings| settings.has_copied_objects = false).await?;
            }
            return Ok(None);
        }
        let writer = self.on(to.other());
        let seen = writer.rows::<ObjectsSeen>(SEEN).await?.pop();
        if since.zip(seen.as_ref()).is_some_and(|(then, now)| now.counters.is_some() && then.counters == now.counters) {
            return Ok(seen);
        }
        let (wanted, present) = tokio::try_join!(writer.object_ids(), self.on(to).object_ids())?;
        if !has_copy && !present.is_empty() {
            let text = format!("{} has large objects that {} may never have got", self.label(to), writer.label());
            return Err(LinkError::new(text).next("keep those of each side with --accept large-objects"));
        } else if !has_copy {
            self.save(|settings| settings.has_copied_objects = true).await?;
        }
        let suspects = match since {
            Some(then) if !wanted.is_empty() && writer.facts().await?.is_superuser => {
                &(&wanted ^ &present) | &writer.value(&filled(CHANGED, &[&then.horizon.to_string()])).await?
            }
            Some(_) | None => &wanted | &present,
        };
        // An error must not leave the link's connection in a transaction.
        let (follower, fence, suspects) = (self.on(to).second(), fence(&self.pair.id, turn), Vec::from_iter(suspects));
        let mut meter = WorkMeter::new();
        for (index, oids) in suspects.chunks(BATCH).enumerate() {
            meter.report(self, &format!("Comparing the large objects: {} of {}", index * BATCH, suspects.len()))?;
            follower.follow_objects(writer, oids, &fence).await.map_err(|error| {
                let failed = LinkError::new(format!("cannot copy the large objects to {}", self.label(to)));
                failed.with_exit(error.exit).because(error).next("correct that, and repeat the command")
            })?;
        }
        Ok(seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_statement_carries_more_than_a_piece() {
        let object = |(oid, size)| LargeObject {
            oid,
            size,
            owner: String::new(),
            comment: None,
            grants: BTreeSet::new(),
            hash: None,
        };
        let objects = [(1, 0), (2, 7), (3, PIECE - 7), (4, PIECE + 1), (5, 9)].map(object);
        assert_eq!(pieces(&objects), [vec![(2, 0), (3, 0)], vec![(4, 0)], vec![(4, PIECE), (5, 0)]]);
    }
}
