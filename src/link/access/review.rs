//! Judges the roles of two servers, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_identifier;

use super::{Membership, RoleAccess, ServerRoles, unequal};
use crate::database::listed;
use crate::obstacles::LinkObstacle;
use crate::record::Risk;
use crate::status::some_of;
use crate::write_lock::WriteLock;
use pgherd_cluster::link::LinkSide::{self, Source, Target};

/// From this version on, each membership has its own options `INHERIT` and `SET`.
const HAS_MEMBERSHIP_OPTIONS: u32 = 160_000;

/// The predefined roles whose members may read or change the tables of every database.
const OF_ALL_DATA: [&str; 2] = ["pg_read_all_data", "pg_write_all_data"];

/// What a cut-over would change for the roles.
#[derive(Debug, Default)]
pub(super) struct AccessReview {
    pub(super) obstacles: Vec<LinkObstacle>,
    pub(super) warnings: Vec<String>,
    /// The verifiers that the following side is to get, by role.
    pub(super) passwords: BTreeMap<String, Option<String>>,
    /// The roles with rights that the following side lacks.
    pub(super) missing: Vec<String>,
    /// The roles whose passwords cannot be compared.
    unreadable: Vec<String>,
}

/// The roles of both sides of a link.
pub(super) struct RolePair<'a> {
    pub(super) sides: &'a [ServerRoles; 2],
    pub(super) writer: LinkSide,
    /// See `LinkSettings::copied_roles`.
    pub(super) copied: &'a BTreeMap<String, String>,
    /// The command that copies missing roles from the source.
    pub(super) refresh: &'a str,
    /// The lock of the following side.
    pub(super) lock: WriteLock,
}

/// The special rights that only the first role has.
fn surplus(role: &RoleAccess, other: &RoleAccess) -> Option<String> {
    let rights = listed(role.special_rights.difference(&other.special_rights).cloned());
    (!rights.is_empty() && !other.is_superuser).then_some(rights)
}

/// The owners whose code would have more rights in the cluster. The administrator of a cloud service is often called
/// `postgres`, and is no superuser there.
pub(super) fn promoted_owners(source: &ServerRoles, target: &ServerRoles) -> Vec<LinkObstacle> {
    let obstacle = |role: &RoleAccess| {
        let (rights, name) = (surplus(target.roles.get(&role.name)?, role)?, &role.quoted);
        let (heir, cluster) = (escape_identifier(&format!("{}_owner", role.name)), &target.label);
        let text =
            format!("{}: the code of role {name} would get its special rights in {cluster}: {rights}", source.label);
        let next = format!(
            "rename the role; or CREATE ROLE {heir}; GRANT {heir} TO {name}; GRANT CREATE ON SCHEMA public TO {heir}; \
             REASSIGN OWNED BY {name} TO {heir}"
        );
        Some(LinkObstacle::new(text, next).unless_accepted(Risk::Code))
    };
    source.roles.values().filter(|role| role.is_owner).filter_map(obstacle).collect()
}

impl RolePair<'_> {
    fn old(&self) -> &ServerRoles {
        &self.sides[self.writer]
    }

    fn new_side(&self) -> &ServerRoles {
        &self.sides[self.writer.other()]
    }

    /// Whether the role with this name matters in the database. The link's own role has rights only for its work.
    fn is_used(&self, name: &str) -> bool {
        let is_of_link = self.sides[Source].roles.get(name).is_some_and(|role| role.is_of_link);
        let is_used = |role: &RoleAccess| role.is_connected || if is_of_link { role.is_owner } else { role.has_rights };
        self.sides.iter().filter_map(|side| side.roles.get(name)).any(is_used)
    }

    pub(super) fn review(&self) -> AccessReview {
        let mut found = AccessReview::default();
        if self.writer == Source {
            found.obstacles = promoted_owners(&self.sides[Source], &self.sides[Target]);
        }
        for name in BTreeSet::from_iter(self.sides.iter().flat_map(|side| side.roles.keys())) {
            // A superuser of the cluster is not compared with a role of the source that only has the same name.
            if self.sides[Target].roles.get(name).is_some_and(|it| it.is_superuser) && !self.copied.contains_key(name) {
                continue;
            }
            let matters = self.is_used(name) || self.copied.contains_key(name);
            match (self.old().roles.get(name), self.new_side().roles.get(name)) {
                (Some(old), Some(new)) if matters => {
                    self.compare_passwords(old, new, &mut found);
                    self.compare_rights(old, new, &mut found);
                }
                (Some(old), None) => self.name_missing(old, &mut found),
                (None, Some(new)) if matters && new.can_log_in => {
                    let (here, there, name) = (&self.new_side().label, &self.old().label, &new.quoted);
                    let text = format!("{here}: role {name} can use the database, and {there} has no such role");
                    let next = format!("if nothing else on {here} needs it: ALTER ROLE {name} NOLOGIN");
                    found.obstacles.push(unequal(text, next));
                }
                (Some(_) | None, Some(_)) | (None, None) => {}
            }
        }
        if !found.unreadable.is_empty() {
            let (names, label) = (some_of(&found.unreadable), &self.sides[Source].label);
            found.warnings.push(format!(
                "only a superuser of {label} could see whether both sides have the same passwords for {names}"
            ));
        }
        found
    }

    fn name_missing(&self, role: &RoleAccess, found: &mut AccessReview) {
        let (here, name) = (&self.new_side().label, &role.quoted);
        // A permission of such a role is a difference of its own.
        let is_idle = self.writer == Target && !(role.can_log_in || role.has_login || role.is_connected);
        if self.is_used(&role.name) && !is_idle {
            let next = if self.writer == Source { self.refresh } else { "create it there" };
            let obstacle = unequal(format!("{here} lacks role {name}, which uses the database"), next.to_owned());
            found.obstacles.push(if role.is_connected { obstacle.unless_accepted(Risk::Logins) } else { obstacle });
            found.missing.push(role.name.clone());
        } else if role.can_log_in && self.writer == Source {
            found.warnings.push(format!("{here} will lack role {name}"));
        }
    }

    fn compare_passwords(&self, old: &RoleAccess, new: &RoleAccess, found: &mut AccessReview) {
        let (here, there, name) = (&self.new_side().label, &self.old().label, &new.quoted);
        let logs_in = old.can_log_in && old.may_connect && self.is_used(&old.name);
        let is_as_copied = |role: &RoleAccess| self.copied.get(&role.name).is_some_and(|it| it == role.password_mark());
        // The owner of a copy without special rights must not take the original over by changing its password.
        let is_carried = is_as_copied(new) && !new.is_of_link && surplus(new, old).is_none();
        let mut result = new;
        if !self.sides.iter().all(|side| side.has_passwords) {
            found.unreadable.extend(logs_in.then(|| name.clone()));
        } else if old.verifier == new.verifier {
        } else if is_carried {
            found.passwords.insert(old.name.clone(), old.verifier.clone());
            result = old;
        } else if is_as_copied(old) {
            found.warnings.push(format!("role {name} keeps the password that it got on {here}"));
        } else if old.can_log_in && (new.verifier.is_some() || self.writer == Target) {
            let text = format!("{here}: role {name} may have another password than on {there}");
            let next = format!("check that its programs know the password on {here}, and that nobody else does");
            found.obstacles.push(LinkObstacle::new(text, next).unless_accepted(Risk::Logins));
        }
        if self.writer == Source && logs_in && !result.has_scram() {
            let text = format!("{here}: role {name} uses the database, and has no password for SCRAM");
            let next =
                format!("in psql on {}: \\password {name}", if result.verifier == new.verifier { here } else { there });
            found.obstacles.push(LinkObstacle::new(text, next).unless_accepted(Risk::Logins));
        }
    }

    fn compare_rights(&self, old: &RoleAccess, new: &RoleAccess, found: &mut AccessReview) {
        let (here, there, name) = (&self.new_side().label, &self.old().label, &new.quoted);
        if (old.is_of_link || new.is_of_link) && !self.is_used(&old.name) {
            return;
        }
        let pairs = old.attributes.iter().zip(&new.attributes);
        let (wanted, own): (Vec<_>, Vec<_>) =
            pairs.filter(|(a, b)| a != b).map(|(a, b)| (a.clone(), b.clone())).unzip();
        if !wanted.is_empty() {
            let text = format!("{here}: role {name} has {}, unlike on {there}", listed(own));
            found.obstacles.push(unequal(text, self.advice(new, &format!("ALTER ROLE {name} {}", wanted.join(" ")))));
        }
        if old.settings != new.settings {
            let setting = |it: &String| it.split('=').next().unwrap_or_default().to_owned();
            let names = listed(BTreeSet::from_iter(old.settings.symmetric_difference(&new.settings).map(setting)));
            let text = format!("{here}: role {name} has other settings than on {there}: {names}");
            found.obstacles.push(unequal(text, "make them equal; psql shows them with \\drds".to_owned()));
        }
        let is_lost = |right: &&str| old.memberships.contains_key(*right) && !new.special_rights.contains(*right);
        let lost = listed(OF_ALL_DATA.into_iter().filter(is_lost).map(str::to_owned));
        if !lost.is_empty() && !new.is_superuser && old.has_login {
            let text = format!("{here}: role {name} is no member of {lost}, unlike on {there}");
            let grant = self.lock.passed_by(&format!("GRANT {lost} TO {name}"));
            found.obstacles.push(unequal(text, format!("if that may apply to all databases of {here}: {grant}")));
        } else if let Some(rights) = surplus(old, new) {
            found.warnings.push(format!("role {name} will lack its special rights on {here}: {rights}"));
        }
        if let Some(rights) = surplus(new, old) {
            let text = format!("{here}: role {name} has special rights that it lacks on {there}: {rights}");
            match self.writer {
                // `promoted_owners` names it.
                Source if old.is_owner => {}
                Source => found.obstacles.push(unequal(text, format!("take them away on {here}"))),
                // They may be those that the move has left out, so they do not stop the way back.
                Target => found.warnings.push(text),
            }
        }
        for granted in BTreeSet::from_iter(old.memberships.keys().chain(new.memberships.keys())) {
            let (wanted, own) = (old.memberships.get(granted), new.memberships.get(granted));
            let Some(granted) = self.new_side().roles.get(granted).filter(|_| wanted != own && self.is_used(granted))
            else {
                continue;
            };
            let state = match (wanted, own) {
                (Some(_), None) => "is no member",
                (None, Some(_) | None) => "is a member",
                (Some(_), Some(_)) => "has other options as a member",
            };
            let text = format!("{here}: role {name} {state} of {}, unlike on {there}", granted.quoted);
            let revoke = own.map(|_| format!("REVOKE {} FROM {name}", granted.quoted));
            let grant = wanted.map(|it| format!("GRANT {} TO {name}{}", granted.quoted, self.options(*it)));
            let statements = Vec::from_iter(revoke.into_iter().chain(grant)).join("; ");
            found.obstacles.push(unequal(text, self.advice(granted, &statements)));
        }
    }

    fn options(&self, Membership { is_admin, inherits, may_set }: Membership) -> String {
        match self.new_side().version >= HAS_MEMBERSHIP_OPTIONS {
            true => format!(" WITH ADMIN {is_admin}, INHERIT {inherits}, SET {may_set}"),
            false => if is_admin { " WITH ADMIN OPTION" } else { "" }.to_owned(),
        }
    }

    /// The statements that change this role of the following side. They are no plain advice if the role has rights
    /// beyond the database.
    fn advice(&self, role: &RoleAccess, statements: &str) -> String {
        let (statements, here) = (self.lock.passed_by(statements), &self.new_side().label);
        match role.reaches_further || !role.special_rights.is_empty() {
            true => {
                format!("if that may also apply to the rights of {} elsewhere on {here}: {statements}", role.quoted)
            }
            false => statements,
        }
    }
}

#[cfg(test)]
mod tests;
