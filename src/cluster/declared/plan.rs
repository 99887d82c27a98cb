//! What the leader changes so that its server is as declared. No change drops, revokes or gives away anything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize;

use super::password::{PasswordEvidence, PasswordState};
use super::{DeclaredDatabase, DeclaredObstacle, DeclaredReport};

/// What the leader's server has.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ExistingObjects {
    /// The declared roles that exist, each with the roles that are granted to it.
    pub roles: BTreeMap<String, BTreeSet<String>>,
    /// All superusers.
    pub superusers: BTreeSet<String>,
    /// The declared roles that have `LOGIN`.
    pub with_login: BTreeSet<String>,
    /// All databases, each with its owner.
    pub databases: BTreeMap<String, String>,
    /// The extensions in the databases that were looked into.
    pub extensions: BTreeMap<String, BTreeSet<String>>,
    /// The databases that have existed while they were declared.
    pub remembered: BTreeSet<String>,
}

/// One statement.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Display` says what each one does")]
pub enum DeclaredChange {
    CreateRole { role: String, login: bool },
    SetPassword { role: String },
    Grant { group: String, role: String },
    CreateDatabase { database: String, owner: Option<String> },
    Remember { databases: BTreeSet<String> },
    CreateExtension { database: String, extension: String },
}

impl fmt::Display for DeclaredChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateRole { role, .. } => write!(f, "create role {role}"),
            Self::SetPassword { role } => write!(f, "set the password of {role}"),
            Self::Grant { group, role } => write!(f, "grant {group} to {role}"),
            Self::CreateDatabase { database, .. } => write!(f, "create database {database}"),
            Self::Remember { .. } => write!(f, "record which databases exist"),
            Self::CreateExtension { database, extension } => write!(f, "create extension {extension} in {database}"),
        }
    }
}

/// Everything that the decision depends on.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeclaredFacts {
    /// The leader's own report.
    pub own: DeclaredReport,
    /// What its server has.
    pub existing: ExistingObjects,
    /// [`PasswordEvidence::fitted`], by role.
    pub fitted: BTreeMap<String, i64>,
    /// The reports of the other running members with pgherd. That of a silent one is empty.
    pub others: BTreeMap<String, DeclaredReport>,
    /// See [`PasswordEvidence::is_member_away`].
    pub is_member_away: bool,
}

/// The decision. What belongs into a new database is a part of the next one.
#[derive(Clone, Debug, Default)]
pub struct DeclaredPlan {
    /// In the order of their execution.
    pub changes: Vec<DeclaredChange>,
    /// What no change can repair.
    pub obstacles: Vec<DeclaredObstacle>,
    /// Other reports of the members might allow more changes.
    pub waits: bool,
}

impl DeclaredFacts {
    /// Decides what to do now.
    pub fn plan(&self) -> DeclaredPlan {
        let mut plan = DeclaredPlan::default();
        let databases = &self.own.declaration.databases;
        self.roles(&mut plan);
        databases.iter().for_each(|(name, wanted)| self.database(name, wanted, &mut plan));
        self.remember(&mut plan);
        databases.iter().for_each(|(name, wanted)| self.extensions(name, wanted, &mut plan));
        plan
    }

    fn roles(&self, plan: &mut DeclaredPlan) {
        let mut grants = Vec::new();
        for (role, wanted) in &self.own.declaration.roles {
            if let Some(role) = wanted.member_of.iter().chain([role]).find(|it| self.existing.superusers.contains(*it))
            {
                plan.obstacles.push(DeclaredObstacle::Superuser { role: role.clone() });
                continue;
            }
            let granted = self.existing.roles.get(role);
            if granted.is_none() {
                plan.changes.push(DeclaredChange::CreateRole { role: role.clone(), login: wanted.login });
            } else if self.existing.with_login.contains(role) != wanted.login {
                plan.obstacles.push(DeclaredObstacle::OtherLogin { role: role.clone(), declared: wanted.login });
            }
            self.password(role, plan);
            let missing = wanted.member_of.iter().filter(|group| granted.is_none_or(|all| !all.contains(*group)));
            grants.extend(missing.map(|group| DeclaredChange::Grant { group: group.clone(), role: role.clone() }));
        }
        plan.changes.extend(grants);
    }

    fn password(&self, role: &str, plan: &mut DeclaredPlan) {
        let state = |report: &DeclaredReport| report.passwords.get(role).cloned().unwrap_or(PasswordState::Unknown);
        let (own, others) = (&state(&self.own), &Vec::from_iter(self.others.values().map(state)));
        let fitted = self.fitted.get(role).copied();
        let evidence = PasswordEvidence { own, fitted, others, is_member_away: self.is_member_away };
        if evidence.calls_for_change() {
            plan.changes.push(DeclaredChange::SetPassword { role: role.to_owned() });
        } else {
            plan.waits |= matches!(own, PasswordState::Differs { .. });
        }
    }

    fn database(&self, name: &str, wanted: &DeclaredDatabase, plan: &mut DeclaredPlan) {
        let database = name.to_owned();
        match (self.existing.databases.get(name).cloned(), wanted.owner.clone()) {
            // An empty database would hide the loss.
            (None, _) if self.existing.remembered.contains(name) => {
                plan.obstacles.push(DeclaredObstacle::DatabaseGone { database });
            }
            (None, owner) => plan.changes.push(DeclaredChange::CreateDatabase { database, owner }),
            (Some(owner), Some(declared)) if owner != declared => {
                plan.obstacles.push(DeclaredObstacle::OtherOwner { database, owner, declared });
            }
            (Some(_), _) => {}
        }
    }

    /// A database is forgotten when both it and its entry are gone. A refused entry may be its own.
    fn remember(&self, plan: &mut DeclaredPlan) {
        let (declaration, remembered) = (&self.own.declaration, &self.existing.remembered);
        let exists = |name: &&String| self.existing.databases.contains_key(*name);
        let may_be_declared = |name: &str| declaration.databases.contains_key(name) || !declaration.refused.is_empty();
        let kept = remembered.iter().filter(|name| exists(name) || may_be_declared(name));
        let databases = BTreeSet::from_iter(kept.chain(declaration.databases.keys().filter(exists)).cloned());
        if databases != *remembered {
            plan.changes.push(DeclaredChange::Remember { databases });
        }
    }

    /// A member without the files of an extension could not serve what uses it.
    fn extensions(&self, database: &str, wanted: &DeclaredDatabase, plan: &mut DeclaredPlan) {
        let Some(created) = self.existing.extensions.get(database) else { return };
        for extension in wanted.extensions.difference(created).cloned() {
            let has_it = |report: &DeclaredReport| report.extensions.get(&extension).copied();
            if self.others.values().chain([&self.own]).all(|report| has_it(report) == Some(true)) {
                plan.changes.push(DeclaredChange::CreateExtension { database: database.to_owned(), extension });
                continue;
            }
            plan.waits = true;
            if let Some((member, _)) = self.others.iter().find(|(_, report)| has_it(report).is_none()) {
                plan.obstacles.push(DeclaredObstacle::Unconfirmed { extension, member: member.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The plan for a server that is as declared, after these changes of the facts: `PATH=JSON`.
    fn planned(changes: &str) -> String {
        let report = json!({
            "declaration": {
                "roles": {"app": {"member_of": ["readers"]}, "readers": {}},
                "databases": {"shop": {"owner": "app", "extensions": ["a", "b"]}},
            },
            "passwords": {"app": {"state": "fits", "version": 7}},
            "extensions": {"a": true, "b": true},
        });
        let existing = json!({
            "roles": {"app": ["readers", "more"], "readers": []}, "databases": {"shop": "app", "other": "x"},
            "extensions": {"shop": ["a", "b", "more"]}, "remembered": ["shop"],
        });
        let mut facts = json!({"own": report, "others": {"n": report}, "existing": existing});
        for (path, value) in changes.split_whitespace().filter_map(|change| change.split_once('=')) {
            *path.split('.').fold(&mut facts, |it, key| &mut it[key]) = value.replace('\'', "\"").parse().unwrap();
        }
        let plan = DeclaredFacts::deserialize(facts).unwrap().plan();
        let kind = |obstacle: Value| obstacle["kind"].as_str().unwrap().to_owned();
        let words = plan.changes.iter().map(ToString::to_string).chain(plan.obstacles.iter().map(|it| kind(json!(it))));
        Vec::from_iter(words.chain(plan.waits.then(|| "waits".to_owned()))).join(", ")
    }

    #[test]
    fn only_what_is_missing_is_created() {
        for (changes, expected) in [
            ("", ""),
            ("own={}", ""),
            (
                "existing={} own.passwords.app.state='unset'",
                "create role app, set the password of app, create role readers, grant readers to app, \
                 create database shop",
            ),
            ("existing.roles.app=[]", "grant readers to app"),
            ("existing.roles.app=[] existing.superusers=['readers']", "superuser, superuser"),
            ("existing.superusers=['app'] own.passwords.app.state='unset'", "superuser"),
            ("own.passwords.app.state='differs'", "waits"),
            ("own.passwords.app.state='differs' others.n={}", "waits"),
            ("own.passwords.app.state='differs' others.n.passwords.app.state='differs'", "set the password of app"),
            ("existing.with_login=['readers']", "other_login"),
            ("own.declaration.roles.app.login=true", "other_login"),
            ("own.declaration.roles.app.login=true existing.with_login=['app']", ""),
            ("existing.databases.shop='x'", "other_owner"),
            ("existing.databases.shop='x' own.declaration.databases.shop.owner=null", ""),
            ("existing.remembered=[]", "record which databases exist"),
            ("existing.databases={}", "database_gone"),
            ("existing.databases={} own={}", "record which databases exist"),
            ("existing.databases={} own.declaration={'refused':{'a':'b'}}", ""),
            ("existing.extensions={}", ""),
            ("existing.extensions.shop=['a']", "create extension b in shop"),
            ("existing.extensions.shop=[] others.n.extensions.a=false", "create extension b in shop, waits"),
            ("existing.extensions.shop=[] own.extensions.b=false", "create extension a in shop, waits"),
            ("existing.extensions.shop=['a'] others.n={}", "unconfirmed, waits"),
        ] {
            assert_eq!(planned(changes), expected, "{changes}");
        }
    }
}
