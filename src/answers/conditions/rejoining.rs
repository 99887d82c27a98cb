//! Whether a member gets the leader's data, by a copy or a rewind, and may log in for them.

use super::commits::NO_SYNC_STANDBY;
use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::members::{NO_DATA, REPLICA_DOWN};
use super::repairs::{self, NO_ACCESS_RULE, access_rules, more_of, repairs, wrong_password};
use super::replication::REPLICA_NOT_STREAMING;
use crate::answers::all_of;
use crate::view::{Part, Runbook, Survey, sql_name};
use pgherd_api::login::{DatabaseUser, LoginResult, WRONG_PASSWORD};
use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::tags::is_truthy;

const STEP: Kind =
    Kind::fault("replication").see(Runbook::MemberDown).explains_own(&[REPLICA_DOWN, REPLICA_NOT_STREAMING]);

kinds! {
    /// A role of the members' configuration has expired, or may not log in.
    ROLE_BARRED = Kind::risk("passwords")
        .see(Runbook::ReplicaBehind)
        .metric(true)
        .explains(&[LOGIN_REFUSED, REPLICA_NOT_STREAMING, COPY_FAILS, REWIND_FAILS]);
    /// The role with which the agents work in PostgreSQL is no superuser.
    SUPERUSER_LOST = Kind::fault("passwords").explains(&[REPLICA_NOT_STREAMING, NO_SYNC_STANDBY, SLOT_FAILS]);
    /// The leader refuses new logins of its standbys.
    LOGIN_REFUSED = Kind::risk("passwords").see(Runbook::ReplicaBehind);
    /// The first data of the cluster cannot be created or restored.
    BOOTSTRAP_FAILS = STEP;
    /// A member cannot copy the data of another member, or of a backup.
    COPY_FAILS = STEP.explains(&[NO_DATA]);
    /// `pg_rewind` fails on a former leader.
    REWIND_FAILS = STEP;
    /// A member cannot create a replication slot.
    SLOT_FAILS = Kind::fault("slots");
    /// An agent repeats a step that fails, and that only a later version knows.
    STEP_FAILS = STEP;
    /// A standby has tried what `pg_rewind` needs of the leader, and was refused.
    REWIND_DENIED = Kind::risk("rewind").explains(&[REWIND_FAILS]);
    /// `pg_rewind` is not enabled, or no standby has tried what it needs.
    REWIND_UNTRIED = Kind::doubt("rewind");
    /// A server has neither checksums nor `wal_log_hints`, so `pg_rewind` cannot work there.
    REWIND_WITHOUT_HINTS = Kind::risk("hints");
    /// The leader has no replication slot or WAL sender left for a copy.
    NO_ROOM_FOR_COPY = Kind::risk("slots").metric(true);
    /// `postgresql.use_slots` is off.
    SLOTS_OFF = Kind::risk("slots");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    failing_steps(facts, found);
    let Some(part) = facts.home() else { return };
    leader(facts, part, found);
    logins(facts, part, found);
    let target = facts.target();
    if let Some(names) = facts.servers_with(|health| !health.has_checksums && !health.logs_hints) {
        let text = format!("pg_rewind cannot work on {}: it needs checksums or wal_log_hints", all_of(&names));
        let step = target.ctl("edit-config", &["-p", "wal_log_hints=on"]).then(target.ctl("roll", &[]));
        found.raise(REWIND_WITHOUT_HINTS, text).next(step);
    }
    let Some(survey) = facts.survey else { return };
    found.setup("slots", "the leader keeps the WAL that its standbys need");
    if !survey.settings.use_slots {
        let text = "replication slots are off: a standby that was away may need WAL that the leader has removed";
        found.raise(SLOTS_OFF, text).next(target.set("postgresql.use_slots=true"));
    }
    rewind(facts, part, survey, found);
}

fn failing_steps(facts: &Facts<'_>, found: &mut Found) {
    for (part, row) in facts.members() {
        let name = &row.name;
        for error in &row.report.last_errors {
            let object = error.object.as_deref().unwrap_or_default();
            let (kind, text) = match error.step {
                FailingStep::Bootstrap => (BOOTSTRAP_FAILS, format!("{name} cannot create the cluster's data")),
                FailingStep::Copy => (COPY_FAILS, format!("{name} cannot copy the data")),
                FailingStep::Rewind => (REWIND_FAILS, format!("pg_rewind failed on {name}")),
                FailingStep::Slot => (SLOT_FAILS, format!("{name} cannot create the replication slot {object}")),
                FailingStep::Superuser => {
                    superuser_lost(facts, part, object, found);
                    continue;
                }
                FailingStep::Other => (STEP_FAILS, format!("a step of the agent of {name} fails")),
                FailingStep::Archive
                | FailingStep::Subscription
                | FailingStep::FleetRecord
                | FailingStep::Server
                | FailingStep::LeaderPort
                | FailingStep::DcsWrite => continue,
            };
            let condition = found.raise(kind, text).on(name).because(Some(&error.message));
            // Only `explain` and `doctor` let the members try their logins.
            let is_untried = kind == REWIND_FAILS && facts.decisions.is_none();
            condition.steps(is_untried.then(|| facts.at(name).ctl("explain", &[name])));
            condition.steps(repairs(facts, part, row, Some(&error.message))).see(repairs::runbook(row));
        }
    }
}

fn superuser_lost(facts: &Facts<'_>, part: &Part, role: &str, found: &mut Found) {
    let statement = format!("ALTER ROLE {} SUPERUSER", sql_name(role));
    let grant = facts.view.target(part).ctl("psql", &["-U", "NAME", "-d", "postgres", "--", "-c", &statement]);
    let text = format!("the agents cannot see or manage replication: their role {role} is no superuser");
    found.raise(SUPERUSER_LOST, text).within(part).next(grant.lead("with another superuser's name"));
}

fn leader(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let Some((name, health)) = facts.leader().and_then(|name| Some((name, facts.health(name)?))) else { return };
    for role in &health.barred_roles {
        let statement = format!("ALTER ROLE {} LOGIN VALID UNTIL $$infinity$$", sql_name(role));
        // No standby may be able to confirm this commit.
        let step = facts.target().sql_on(name, &["SET synchronous_commit = local", &statement]);
        let text = format!("the role {role}, which the members use, has expired or may not log in");
        found.raise(ROLE_BARRED, text).within(part).next(step);
    }
    // `pg_basebackup` takes one slot, and one sender each for the files and the WAL.
    for (free, needed, parameter) in
        [(health.free_slots, 1, "max_replication_slots"), (health.free_senders, 2, "max_wal_senders")]
    {
        if free.is_some_and(|free| free < needed) {
            let text = format!("{parameter} of {name} leaves no room for the copy of a new or damaged member");
            found.raise(NO_ROOM_FOR_COPY, text).on(name).next(more_of(facts, part, parameter));
        }
    }
}

/// The logins as this user that were tried, by member.
fn tried<'a>(facts: &Facts<'a>, user: DatabaseUser) -> impl Iterator<Item = (&'a str, &'a LoginResult)> {
    facts.logins.iter().filter(move |(_, it, _)| *it == user).map(|(member, _, result)| (member.as_str(), result))
}

/// Other conditions report a leader that is not reached.
fn logins(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    for (user, causes, effect) in [
        (DatabaseUser::Replication, &[WRONG_PASSWORD, NO_ACCESS_RULE][..], "replication ends with its connection"),
        // Where nothing is rewound, no rule has to admit this user.
        (DatabaseUser::Rewind, &[WRONG_PASSWORD], "pg_rewind would fail"),
    ] {
        let is_refusal = |why: &String| causes.iter().any(|cause| why.contains(cause));
        let refused = tried(facts, user).filter(|(_, result)| result.problem.as_ref().is_some_and(is_refusal));
        let (members, results): (Vec<&str>, Vec<&LoginResult>) = refused.unzip();
        let Some(LoginResult { login: role, problem: Some(why), .. }) = results.first() else { continue };
        let text = format!("the leader refuses new logins of {role} from {}, so {effect}", all_of(&members));
        found.raise(LOGIN_REFUSED, text).because(Some(why)).next(match why.contains(WRONG_PASSWORD) {
            true => wrong_password(role),
            false => access_rules(facts, part),
        });
    }
}

fn rewind(facts: &Facts<'_>, part: &Part, survey: &Survey, found: &mut Found) {
    let target = facts.target();
    let shared = survey.view.config_document().and_then(|document| document.get("postgresql")?.get("use_pg_rewind"));
    let is_shared = shared.is_some_and(is_truthy);
    let all = || tried(facts, DatabaseUser::Rewind).map(|(_, result)| result);
    let enabled = || all().filter(|result| result.is_rewind_enabled.unwrap_or(is_shared));
    let lacking =
        enabled().find_map(|it| Some((&it.login, some(it.missing_grants.iter().flatten().map(String::as_str))?)));
    if let Some((role, functions)) = lacking {
        let grant = format!("GRANT EXECUTE ON FUNCTION {} TO {}", functions.join(", "), sql_name(role));
        // An agent tries a failed rewind again when it starts.
        let failed = part.rows.iter().filter(|row| row.last_error(FailingStep::Rewind).is_some());
        let failed = some(failed.map(|row| row.name.as_str()));
        let step = failed.iter().fold(target.sql_in("postgres", &[&grant]), |step, names| {
            step.remark(format!("then restart the agent of {}", all_of(names)))
        });
        found.raise(REWIND_DENIED, format!("{role} may not execute the functions that pg_rewind needs")).next(step);
    } else if let Some(why) = enabled().find_map(|it| it.problem.as_deref().filter(|why| why.contains(NO_ACCESS_RULE)))
    {
        found.raise(REWIND_DENIED, "the leader refuses pg_rewind").because(Some(why)).next(access_rules(facts, part));
    } else if enabled().count() < all().count() || (!is_shared && all().next().is_none()) {
        let text = "the cluster's configuration does not enable pg_rewind: unless the members' files do, a former \
                    leader with rows of its own needs a new copy of all data";
        found.raise(REWIND_UNTRIED, text).next(target.set("postgresql.use_pg_rewind=true"));
    } else if all().any(|it| it.missing_grants.is_some()) && all().all(|it| it.problem.is_none()) {
        found.setup("rewind", "a former leader follows the new one without a new copy");
    } else {
        let condition = found.raise(REWIND_UNTRIED, "it is not known whether the leader would let pg_rewind work");
        condition.because(all().find_map(|it| it.problem.as_deref()));
        condition.say("a standby with this version of pgherd tries that, if it can log in at the leader");
    }
}
