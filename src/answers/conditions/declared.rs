//! Whether the server has the roles, databases and extensions of `postgresql.declared`, and would after a failover.

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::all_of;
use crate::view::{Runbook, sql_name};
use pgherd_cluster::declared::password::{ChangedSide, PasswordState};
use pgherd_cluster::declared::{DeclaredObstacle, DeclaredReport};
use pgherd_config::declared::{DECLARED, findings, read};

kinds! {
    /// A declared database has existed and is gone. It is not created again.
    DECLARED_DATABASE_GONE = Kind::notice("declared");
    /// An entry of `postgresql.declared` has a mistake, or names a superuser.
    DECLARATION_REFUSED = Kind::notice("declared");
    /// The members have different declarations, or one cannot apply any.
    DECLARATIONS_DIFFER = Kind::notice("declared").metric(false);
    /// A member lacks the files of a declared extension.
    EXTENSION_MISSING = Kind::notice("declared");
    /// The password file of a declared role cannot be used on a member.
    PASSWORD_FILE_UNUSABLE = Kind::notice("declared");
    /// The password file of a declared role or of a user of the agents has another password than the server.
    PASSWORD_FILE_DIFFERS = Kind::notice("declared");
    /// A declared database has another owner.
    DECLARED_OWNER_DIFFERS = Kind::notice("declared");
    /// A statement for a declared object has failed or waits for a member, or a role has another `login`.
    DECLARATION_NOT_APPLIED = Kind::notice("declared");
}

const SAME_FILE: &str = "give all members the same file; when all run and have it, the primary sets the password";
const SHARED_PASSWORD: &str =
    "write the present password into the file: no primary sets a password that other clusters use";

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let reports = Vec::from_iter(facts.healths().filter_map(|(name, health)| Some((name, health.declared.as_ref()?))));
    let mut refused = Vec::new();
    for (member, report) in &reports {
        report.obstacles.iter().for_each(|it| obstacle(facts, member, it, found));
        files(member, report, found);
        refused.extend(findings(&report.declaration).into_iter().map(|finding| finding.message));
    }
    agent_passwords(facts, found);
    refused.sort();
    refused.dedup();
    for text in refused {
        found.raise(DECLARATION_REFUSED, text).say("correct the entry, with `edit-config` or in the members' files");
    }
    let first = reports.iter().find(|(name, _)| facts.leader() == Some(name)).or(reports.first());
    differences(facts, first.copied(), found);
    if first.is_some() {
        found.state("declared", "no member reports a problem with the declared roles and databases");
    }
}

/// `first`: the report with which the others are compared.
fn differences(facts: &Facts<'_>, first: Option<(&str, &DeclaredReport)>, found: &mut Found) {
    let Some(survey) = facts.survey else { return };
    let shared = survey.settings.document.get("postgresql").map(|section| read(&section["declared"], &[]));
    let shared = shared.as_ref().filter(|it| !it.is_empty()).map(|it| ("the dynamic configuration", it));
    let Some((origin, wanted)) = first.map(|(name, report)| (name, &report.declaration)).or(shared) else { return };
    if let Some(names) =
        facts.servers_with(|it| it.declared.as_ref().is_none_or(|it| !it.declaration.asks_same_as(wanted)))
    {
        let text = format!("{DECLARED} of {origin} is not in force on {}", all_of(&names));
        let advice = "make it equal in the members' files, update agents of an earlier version, and run";
        found.raise(DECLARATIONS_DIFFER, text).next(facts.target().ctl("reload", &[]).lead(advice));
    }
    if let Some(names) = some(survey.view.members.iter().filter(|it| !it.runs_pgherd()).map(|it| it.name.as_str())) {
        let text = format!("Patroni ignores {DECLARED} on {}", all_of(&names));
        found.raise(DECLARATIONS_DIFFER, text).say("run these members with pgherd");
    }
}

fn files(member: &str, report: &DeclaredReport, found: &mut Found) {
    for (extension, _) in report.extensions.iter().filter(|(_, has_it)| !**has_it) {
        let advice = format!("install its package on {member}, or correct its name");
        found.raise(EXTENSION_MISSING, format!("{member} lacks extension {extension}")).on(member).say(advice);
    }
    for (role, path) in report.declaration.password_files() {
        let (kind, text, advice) = match report.passwords.get(role) {
            Some(PasswordState::Unusable { why }) => (
                PASSWORD_FILE_UNUSABLE,
                format!("{path} on {member} {why}"),
                format!("write the password of {role} into it as one line, which the agent's user may read"),
            ),
            Some(PasswordState::Differs { .. }) => (
                PASSWORD_FILE_DIFFERS,
                format!("{path} on {member} does not have the present password of {role}"),
                SAME_FILE.to_owned(),
            ),
            Some(PasswordState::Unset | PasswordState::Fits { .. } | PasswordState::Unknown) | None => continue,
        };
        found.raise(kind, text).on(member).say(advice);
    }
}

fn agent_passwords(facts: &Facts<'_>, found: &mut Found) {
    for (member, health) in facts.healths() {
        for (role, password) in health.agent_passwords.iter().filter(|(_, password)| !password.fits()) {
            let text = format!("the password file on {member} does not have the present password of {role}");
            found.raise(PASSWORD_FILE_DIFFERS, text).on(member).say(match password.changed {
                Some(ChangedSide::Server) => "it was changed in PostgreSQL; write it into the file, or change it back",
                Some(ChangedSide::File) | None if health.shares_passwords => SHARED_PASSWORD,
                Some(ChangedSide::File) | None => SAME_FILE,
            });
        }
    }
}

fn obstacle(facts: &Facts<'_>, reporter: &str, obstacle: &DeclaredObstacle, found: &mut Found) {
    match obstacle {
        DeclaredObstacle::Superuser { role } => found
            .raise(DECLARATION_REFUSED, format!("an entry of {DECLARED} is ignored, because {role} is a superuser"))
            .say("remove that name from the declaration, and manage superusers with SQL"),
        DeclaredObstacle::DatabaseGone { database } => {
            found.raise(DECLARED_DATABASE_GONE, format!("the declared database {database} is gone")).next(
                Runbook::DataDamaged.step().lead("for an empty one, remove its entry and add it again; for its data"),
            )
        }
        DeclaredObstacle::OtherOwner { database, owner, declared } => {
            let statement = format!("ALTER DATABASE {} OWNER TO {}", sql_name(database), sql_name(declared));
            found
                .raise(DECLARED_OWNER_DIFFERS, format!("the database {database} belongs to {owner}, not to {declared}"))
                .next(facts.target().sql_on(reporter, &[&statement]).lead("correct its entry, or run"))
        }
        DeclaredObstacle::OtherLogin { role, declared } => {
            let (has, wanted) = if *declared { ("cannot", "LOGIN") } else { ("can", "NOLOGIN") };
            let statement = format!("ALTER ROLE {} {wanted}", sql_name(role));
            found
                .raise(
                    DECLARATION_NOT_APPLIED,
                    format!("the role {role} {has} log in, but is declared with `login: {declared}`"),
                )
                .next(facts.target().sql_on(reporter, &[&statement]).lead("correct its entry, or run"))
        }
        DeclaredObstacle::Unconfirmed { extension, member } => found
            .raise(DECLARATION_NOT_APPLIED, format!("extension {extension} waits until {member} says that it has it"))
            .say(format!("give {member} the same declaration, and let {reporter} log in to its REST API")),
        DeclaredObstacle::Failed { action, error } => found
            .raise(DECLARATION_NOT_APPLIED, format!("{reporter} cannot {action}"))
            .because(Some(error))
            .say("remove the cause, or correct the entry; the agent tries again within a minute"),
        DeclaredObstacle::Other => found
            .raise(DECLARATION_NOT_APPLIED, format!("{reporter} reports a problem that this version does not know"))
            .say("update pgherdctl"),
    };
}
