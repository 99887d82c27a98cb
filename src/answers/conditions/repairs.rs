//! The advice for a server or a client that fails. This is the one place that reads the errors of PostgreSQL and of
//! its tools for advice. An error that it does not know is still quoted, and the advice names the log.

use super::facts::Facts;
use crate::view::{NO_ANSWER, Part, Row, Runbook, Step, sql_name};
use pgherd_api::login::WRONG_PASSWORD;
use pgherd_cluster::faulty_setting::{FaultySetting, is_named};
use pgherd_config::by_role::{PARAMETERS, with_variants};
use pgherd_config::merge::text;

pub(super) const NO_ACCESS_RULE: &str = "pg_hba.conf";

/// What repairs this member, the most direct step first. `error`: why its server or a step of its agent fails.
pub(super) fn repairs(facts: &Facts<'_>, part: &Part, row: &Row, error: Option<&str>) -> Vec<Step> {
    let (view, name, target) = (facts.view, row.name.as_str(), facts.view.target(part));
    if row.state == NO_ANSWER {
        return vec![view.start_step(name)];
    }
    let mut steps = Vec::from_iter(error.and_then(|error| of_error(facts, part, row, error)));
    if part.mode.is_paused && !row.serves() && row.state != "running" {
        steps.push(target.ctl("resume", &[]).remark("in maintenance mode, no agent starts a server"));
    }
    // Without a leader, this member's data may be the best that are left.
    let has_source = part.leader.as_ref().is_some_and(|leader| leader != name) && !row.has_no_data;
    let reinit =
        has_source.then(|| target.ctl("reinit", &[name]).remark("replaces its data by a copy from the leader"));
    if !row.serves() && facts.decision(name).into_iter().chain(error).any(|said| said.contains("reinitialize")) {
        steps.extend(reinit.clone());
    }
    if !steps.is_empty() {
        return steps;
    }
    match (error, row.report.connecting_since.filter(|_| !row.has_damaged_files())) {
        (None, _) if facts.decisions.is_none() => vec![target.ctl("explain", &[name])],
        (None, Some(since)) => {
            let minutes = format!("{}min", facts.now.saturating_sub(since).max(0) / 60 + 1);
            vec![target.ctl("events", &["--since", &minutes]).remark(format!("a warning of {name} has the reason"))]
        }
        (None, None) | (Some(_), Some(_)) => vec![view.log_step(name)],
        (Some(_), None) => {
            let reinit = reinit.map(|step| step.lead("if its files are damaged"));
            std::iter::once(view.log_step(name)).chain(reinit).collect()
        }
    }
}

/// The runbook that the errors of this member point to.
pub(super) fn runbook(row: &Row) -> Option<Runbook> {
    match (row.full_disk(), &row.report.turns_away) {
        (Some(_), _) => Some(Runbook::DiskFull),
        (None, Some(_)) if row.has_damaged_files() => Some(Runbook::MemberDown),
        (None, Some(_)) => Some(Runbook::ConnectionsRefused),
        (None, None) => None,
    }
}

fn of_error(facts: &Facts<'_>, part: &Part, row: &Row, error: &str) -> Option<Step> {
    let (name, target, has) = (row.name.as_str(), facts.view.target(part), |words| error.contains(words));
    Some(if has("No space left on device") {
        Step::say(format!("free space on {name}; it then goes on by itself"))
    } else if has("could not open shared memory segment") {
        let restart = target.ctl("restart", &[name, "--scheduled", "now"]);
        restart.remark("its files in /dev/shm were removed, as systemd does with RemoveIPC=yes")
    } else if has("out of shared memory") {
        // The operator may be unable to log in, so a restart is the way to end the session with the locks.
        let restart = target.ctl("restart", &[name, "--scheduled", "now"]);
        restart.remark("the table of locks is full; if that happens again, raise max_locks_per_transaction")
    } else if error == "the database system is shutting down" {
        let restart = target.ctl("restart", &[name, "--scheduled", "now"]);
        restart.remark("SIGTERM or `pg_ctl stop -m smart` has begun a shutdown that waits for all sessions")
    } else if has("could not fork") || has("Resource temporarily unavailable") || has("SSL negotiation: E") {
        // Only a failed fork lets the server answer the request for TLS with an error.
        Step::say(format!("on {name}: free memory, or allow more processes (TasksMax, LimitNPROC)"))
    } else if has("Too many open files") {
        Step::say(format!("on {name}: allow more open files (LimitNOFILE, fs.file-max)"))
    } else if has("out of memory") || has("by signal 9") {
        let kernel = Step::run(&["journalctl", "-k", "--grep", "Killed process"]).on(name);
        kernel.remark("if memory is short, lower work_mem or the number of sessions; otherwise stop what kills")
    } else if has("Read-only file system") || has("Input/output error") || has("Operation not permitted") {
        Step::say(format!("repair the file system of {name}, and mount it for writing; its kernel's log has the cause"))
    } else if has("lock file ") && (has(" is empty") || has("bogus data")) {
        let file = quoted(error)
            .filter(|file| file.starts_with('/') && file.ends_with(".lock") && file.contains("/.s.PGSQL."));
        let lead = "if no PostgreSQL runs there";
        file.map_or_else(
            || Step::say(format!("remove that file on {name}, {lead}")),
            |it| Step::run(&["rm", it]).on(name).remark(lead),
        )
    } else if has("could not create ") && has("No such file or directory") {
        Step::say(format!("create the directory of that file on {name}, for the user of PostgreSQL"))
    } else if error.starts_with("directory \"/") && error.ends_with("does not exist") {
        Step::say(format!("create that directory on {name}, or mount its volume, for the user of PostgreSQL"))
    } else if has("cannot be run") {
        Step::say(format!("install that program on {name}, or correct postgresql.bin_dir there"))
    } else if has("Address already in use") {
        let port = format!(":{}", row.address.as_ref()?.1);
        Step::run(&["ss", "-ltnp", "sport", "=", &port]).on(name).lead("stop the program that has its port")
    } else if has("Permission denied") || has("has invalid permissions") || has("has wrong ownership") {
        Step::say("give that file back to the user of PostgreSQL, with mode 600, or 700 for a directory")
    } else if has(NO_ACCESS_RULE) {
        access_rules(facts, part)
    } else if has(WRONG_PASSWORD) || has("is not permitted to log in") {
        match facts.servers {
            // The server says the same of a role that has expired.
            None => target.ctl("explain", &[]),
            Some(_) if row.report.turns_away.as_deref() == Some(error) => Runbook::ConnectionsRefused
                .step()
                .lead("give the superuser the password of the members' files again, with ALTER ROLE"),
            Some(_) => wrong_password("that role"),
        }
    } else if has("too many clients") || has("connection slots are reserved") {
        Runbook::ConnectionsRefused.step().lead("end sessions, or hand over")
    } else if has("all replication slots are in use") {
        more_of(facts, part, "max_replication_slots")
    } else if has("exceeds max_wal_senders") || has("exceeds \"max_wal_senders\"") {
        more_of(facts, part, "max_wal_senders")
    } else {
        // The message about shared memory names none of the settings that add up to it.
        let is_of_memory = has("could not map anonymous shared memory") || has("could not create shared memory");
        let of_memory = is_of_memory.then(|| target.undo().remark("if the last change needs that memory"));
        of_setting(facts, part, row, error).or(of_memory)?
    })
}

/// What ends an error of pgBackRest or another `archive_command` on this member.
pub(super) fn of_archive_error(member: &str, error: &str) -> Option<Step> {
    if error.contains("Permission denied") {
        let files = format!("the repository, and the directory DATA_DIR.pgbackrest on {member},");
        return Some(Step::say(format!("give {files} back to the user of PostgreSQL, with chown -R")));
    }
    if error.contains("nice: ") && error.ends_with("No such file or directory") {
        return Some(Step::say(format!("install that program on {member}")));
    }
    let (_, stanza) = error.split_once("stop file exists for ")?;
    let stanza = stanza.strip_prefix("stanza ").and_then(|it| it.split(' ').next()).map(|it| format!("--stanza={it}"));
    let start = ["pgbackrest", "--config=DATA_DIR.pgbackrest/pgbackrest.conf"].into_iter().chain(stanza.as_deref());
    Some(
        Step::run(&Vec::from_iter(start.chain(["start"])))
            .on(member)
            .remark("as the user of PostgreSQL, with postgresql.data_dir for DATA_DIR"),
    )
}

/// The first name in double quotes.
fn quoted(error: &str) -> Option<&str> {
    error.split('"').nth(1)
}

/// What ends an error that the clients of this member get. `role`: the error is a refusal of its login. A client
/// chooses some names in these messages, so the beginning of a message decides.
pub(super) fn of_client_error(facts: &Facts<'_>, part: &Part, row: &Row, error: &str, role: Option<&str>) -> Vec<Step> {
    let (name, target) = (row.name.as_str(), facts.view.target(part));
    let leader = part.leader.as_deref().unwrap_or(name);
    let begins = |starts: &[&str]| starts.iter().any(|start| error.starts_with(start));
    let object = sql_name(role.or(quoted(error)).unwrap_or_default());
    let alter = |kind: &str, change: &str| {
        target.sql_on(leader, &[&format!("ALTER {kind} {object} {change}")]).lead("unless that is intended")
    };
    let settings =
        || target.sql_on(leader, &[r"\drds"]).remark("shows the settings of roles and databases; RESET it there");
    let step = if begins(&["no pg_hba.conf", "pg_hba.conf"]) {
        access_rules(facts, part)
    } else if begins(&["too many connections for role"]) {
        alter("ROLE", "CONNECTION LIMIT -1")
    } else if begins(&["too many connections for database"]) {
        // The limit 0 keeps writes away from the side of a link whose rows would be lost.
        alter("DATABASE", "CONNECTION LIMIT -1").lead("only if no link has closed it (`link list`)")
    } else if begins(&["role "]) {
        alter("ROLE", "LOGIN")
    } else if begins(&[WRONG_PASSWORD]) && error.ends_with("expired password") {
        alter("ROLE", "VALID UNTIL $$infinity$$")
    } else if begins(&[WRONG_PASSWORD]) {
        let set =
            target.sql_on(leader, &["SET password_encryption = $$scram-sha-256$$", &format!(r"\password {object}")]);
        set.lead("if the application has the right password, give it to the role, or to its file if it is declared")
    } else if role.is_some() {
        return Vec::new();
    } else if begins(&["database \""]) {
        alter("DATABASE", "ALLOW_CONNECTIONS true")
    } else if begins(&["cannot execute ", "canceling statement due to "]) {
        settings()
    } else if begins(&["could not access file", "could not load library"]) {
        return vec![Step::say(format!("install that library on {name}")), settings().lead("if a setting loads it")];
    } else if begins(&["permission denied "]) {
        Step::say("GRANT that privilege to the application's role, unless it was withdrawn on purpose")
    } else if begins(&["nextval: ", "integer out of range"]) {
        Step::say("widen the column to bigint, and its sequence by ALTER SEQUENCE … AS bigint NO MAXVALUE")
    } else if begins(&["cannot update table", "cannot delete from table"]) {
        Step::say(format!("give {object} a primary key or REPLICA IDENTITY FULL, or take it out of the publication"))
    } else if begins(&["index ", "table tid "]) {
        Step::say("REINDEX that index, in the application's database")
    } else if begins(&["could not accept SSL"]) {
        Step::say(format!("give {name} a valid certificate, or the clients the certificate of its authority"))
    } else if begins(&["could not ", "out of ", "invalid page", "unexpected data"]) || error.contains(" failed: ") {
        let leave = target.ctl("switchover", &[]).remark(format!("if only {name} has this fault"));
        return of_error(facts, part, row, error).into_iter().chain((name == leader).then_some(leave)).collect();
    } else {
        return Vec::new();
    };
    vec![step]
}

/// The command is in the runbook, because it contains the password.
pub(super) fn wrong_password(role: &str) -> Step {
    Runbook::ReplicaBehind.step().lead(format!("give {role} the password of the members' files again, with ALTER ROLE"))
}

/// Where the access rules of the members are corrected.
pub(super) fn access_rules(facts: &Facts<'_>, part: &Part) -> Step {
    match with_variants("pg_hba").find_map(|key| part.config.get("postgresql")?.get(key)) {
        Some(_) => facts.view.target(part).undo().remark("if the last change was to pg_hba"),
        None => Step::say("correct postgresql.pg_hba in the members' files, or their pg_hba.conf"),
    }
}

/// Doubles the number of replication slots or of WAL senders. `roll` would refuse while a member is down.
pub(super) fn more_of(facts: &Facts<'_>, part: &Part, parameter: &str) -> Step {
    const DEFAULT: u32 = 10;
    let value = part.config.get("postgresql").and_then(|section| section.get(PARAMETERS)?.get(parameter));
    let value = value.and_then(|value| text(value).parse().ok()).unwrap_or(DEFAULT).saturating_mul(2);
    let target = facts.view.target(part);
    let change = target.ctl("edit-config", &["-p", &format!("{parameter}={value}")]);
    let working = part.rows.iter().filter(|row| row.serves()).map(|row| row.name.as_str());
    let restart = target.ctl("restart", &Vec::from_iter(working.chain(["--scheduled", "now"])));
    change.then(restart).lead("remove those that nobody needs, or allow more").remark("writes pause for the restart")
}

/// Where the setting is corrected that the error is about.
fn of_setting(facts: &Facts<'_>, part: &Part, row: &Row, error: &str) -> Option<Step> {
    let (name, target) = (&row.name, facts.view.target(part));
    let of_cluster = with_variants(PARAMETERS).find_map(|mapping| {
        let mut parameters = part.config.get("postgresql")?.get(&mapping)?.as_object()?.iter();
        let (key, _) = parameters.find(|(key, value)| is_named(error, key, &text(value)))?;
        Some(match mapping == PARAMETERS {
            true => target.ctl("edit-config", &["-p", &format!("{key}=null")]),
            false => target.set(&format!("postgresql.{mapping}.{key}=null")),
        })
    });
    match (&row.report.faulty_setting, of_cluster) {
        (Some(FaultySetting { name: key, file: Some(file) }), _) => Some(removal_from_file(name, key, file)),
        (_, Some(step)) => Some(step.remark("removes it; or give it a correct value")),
        (Some(FaultySetting { name: key, file: None }), None) => Some(
            target
                .ctl("reload", &[name])
                .lead(format!("correct postgresql.parameters.{key} in the file of {name}; then")),
        ),
        (None, None) => None,
    }
}

/// Removes a parameter from a file of PostgreSQL on a member.
pub(super) fn removal_from_file(member: &str, name: &str, file: &str) -> Step {
    // The name and the path come from another host, and become parts of a command.
    match name.chars().all(|it| it.is_ascii_alphanumeric() || "_.".contains(it)) && !file.starts_with('-') {
        true => Step::run(&["sed", "-i", &format!("s/^\\s*{name}\\b/# &/I"), file])
            .on(member)
            .remark(format!("removes {name} there")),
        false => Step::say(format!("correct it in {file} on {member}")),
    }
}
