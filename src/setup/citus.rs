//! What `init --citus` and `join --group` check, wait for and print.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use pgherd_agent::commands::cli::{InitArgs, JoinArgs};
use pgherd_answers::view::groups_report;
use pgherd_api::invitation::JoinAnswer;
use pgherd_cluster::citus::joining::{FirstData, GroupState, keys_of, lack_of_route};
use pgherd_cluster::citus::{COORDINATOR, is_removed};
use pgherd_cluster::printable;
use pgherd_config::backup::{BACKUP_METHOD, shell_quote};
use pgherd_config::citus::stanza_of;
use pgherd_config::repository::Repository;
use pgherd_config::{CitusConfig, LocalConfig};
use pgherd_io::failure::{Failure, FailureKind, chain};
use pgherd_postgres::create::last_commit;
use pgherd_postgres::version;

use super::backups::{Backups, repository};
use super::files::Writer;
use super::host::{Programs, check_name};
use super::places::Places;
use super::{external_dcs, peers, say};

/// The oldest version that can pause the writes to a worker.
const OLDEST: [u32; 2] = [12, 1];

/// How long the coordinator may take to register a group.
const PATIENCE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn usage(text: impl Into<String>) -> Failure {
    Failure::new(text.into()).of_kind(FailureKind::Usage)
}

/// Refuses to restore a Citus cluster as a plain one.
pub(super) async fn check_restored(args: &InitArgs, repository: &Repository, writer: &Writer) -> Result<(), Failure> {
    if args.restore
        && args.citus.is_empty()
        && !Backups::read(repository, &args.cluster, writer).await?.exist()
        && Backups::read(repository, &stanza_of(&args.cluster, COORDINATOR), writer).await?.exist()
    {
        return Err(usage(format!("{} was a Citus cluster; add --citus with each of its databases", args.cluster)));
    }
    Ok(())
}

/// Refuses the options of `init` that cannot work with Citus.
pub(super) fn check_options(args: &InitArgs) -> Result<(), Failure> {
    if args.citus.is_empty() {
        return Ok(());
    }
    args.citus.iter().try_for_each(|name| check_name("name of a database", name))?;
    if let Some(name) = args.citus.iter().find(|name| ["template0", "template1"].contains(&name.as_str())) {
        return Err(usage(format!(
            "{name} cannot have Citus, because other databases are copied from it; name another"
        )));
    }
    match args.host.data_dir.as_deref().filter(|dir| version::of_data_dir(dir).is_some()) {
        Some(dir) => Err(usage(format!(
            "--citus takes no server over, because new groups would lack its roles and settings, and {} has one; choose \
             an empty directory, and copy the data with pg_dump",
            dir.display()
        ))),
        None => Ok(()),
    }
}

/// Checks that these programs have Citus. `wanted`: the version that the cluster has.
pub(super) fn check_installed(programs: &Programs, wanted: Option<&str>) -> Result<(), Failure> {
    let needed =
        wanted.map_or_else(|| format!("{}.{} or later", OLDEST[0], OLDEST[1]), |it| printable::line(it).into());
    let refusal = |has: &str| {
        let major = programs.major;
        Failure::new(format!(
            "the cluster needs Citus {needed}, and PostgreSQL {major} on this host has {has}; install it from Citus's \
             packages or source"
        ))
    };
    let found =
        version::of_extension(&programs.path("pg_config"), "citus").map_err(|why| refusal("none").because(why))?;
    let numbers = found.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    if wanted.map_or_else(|| numbers.ge(OLDEST), |wanted| wanted == found) { Ok(()) } else { Err(refusal(&found)) }
}

/// Checks whether this host fits the group of `--group`, before the invitation is used.
pub(super) async fn check_group(
    args: &JoinArgs,
    answer: &JoinAnswer,
    programs: &Programs,
    data_dir: &Path,
    writer: &Writer,
) -> Result<(), Failure> {
    let (Some(number), cluster) = (args.group, &answer.scope) else { return Ok(()) };
    let Some(group) = &answer.group else {
        return Err(usage(format!("{} does not know --group; leave it out, or update pgherd there", answer.name)));
    };
    check_installed(programs, Some(&group.version))?;
    let data = match (args.restore, peers::system_id(data_dir)) {
        (true, Some(_)) => return Err(usage(format!("{} has data; leave out --restore", data_dir.display()))),
        (true, None) => FirstData::Backup,
        (false, Some(_)) => FirstData::Own,
        (false, None) => FirstData::Empty,
    };
    group.state.obstacle(data, cluster, number).map_or(Ok(()), |why| Err(Failure::new(why)))?;
    let (section, stanza) = (answer.document.get("backup"), stanza_of(cluster, number));
    if args.restore && section.is_none() {
        return Err(Failure::new(format!("{cluster} makes no backups, so only a member of the group has its data")));
    }
    let Some(directory) = section.and_then(|it| it["repository"].as_str()).map(Path::new) else { return Ok(()) };
    let place = Repository::Directory(directory.display().to_string());
    let backups = Backups::read(&place, &stanza, writer).await?;
    if args.restore {
        repository(directory, writer)?;
        backups.major()?;
        return backups.check_abandoned(writer).await;
    }
    // With the key `initialize`, another host is creating the group and its stanza.
    if group.state == GroupState::New && answer.system_id.is_none() && backups.check_owner(None).is_err() {
        return Err(Failure::new(format!(
            "{} has backups of an earlier group {number}; choose another number, or move backup/{stanza} and \
             archive/{stanza} out of it",
            directory.display()
        )));
    }
    Ok(())
}

/// Refuses options that differ from the configuration of an earlier `join`.
pub(super) fn check_repeated(args: &JoinArgs, local: &LocalConfig, places: &Places) -> Result<(), Failure> {
    let is_restored = local.document.get("bootstrap").is_some_and(|section| section["method"] == BACKUP_METHOD);
    let options = [
        ("--group", args.group.is_some() && args.group != local.citus.as_ref().map(|citus| citus.group)),
        ("--restore", args.restore && !is_restored),
    ];
    let Some((option, _)) = options.into_iter().find(|(_, differs)| *differs) else { return Ok(()) };
    let reset = places.reset_command();
    Err(usage(format!("this host is set up without this {option}; leave the option out, or start over: {reset}")))
}

/// Says that a group which has returned from its backups may be behind the others, and how all can agree again.
pub(super) fn warn_of_loss(places: &Places, local: &LocalConfig) {
    let data_dir =
        local.document.get("postgresql").and_then(|section| section["data_dir"].as_str()).unwrap_or_default();
    let end = std::fs::read_to_string(Path::new(data_dir).join(last_commit::FILE)).unwrap_or_default();
    let time = end.split_once(" UTC").map(|(time, _)| printable::line(time));
    let until = time.as_ref().map_or_else(|| "the end of its archive".to_owned(), |time| format!("{time} UTC"));
    say(&format!(
        "Warning: this group has only the commits up to {until}.\nLater transactions over several groups are there in \
         part, and reference tables may differ.\nWhen all groups run, this makes them agree, at the price of their later commits.\nOf several such lines, take the earliest:"
    ));
    let (ctl, cluster) = (places.ctl(&local.scope), &local.scope);
    say(&time.map_or_else(
        || format!("{ctl} runbook group-lost"),
        |time| format!("{ctl} restore {cluster} --to '{time}+00'"),
    ));
}

/// Waits until the coordinator uses the group of this member.
pub(super) async fn wait_for_coordinator(places: &Places, local: &LocalConfig) -> Result<(), Failure> {
    let Some(group) = local.citus.as_ref().map(|citus| citus.group) else { return Ok(()) };
    let (dcs, ctl) = (external_dcs::open(&places.member(&local.scope), &local.scope)?, places.ctl(&local.scope));
    let began = Instant::now();
    let all = loop {
        match dcs.load().await.map_err(|it| chain(&it)).and_then(|all| lack_of_route(&all, group).map_or(Ok(all), Err))
        {
            Ok(all) => break all,
            Err(_) if began.elapsed() < PATIENCE => sleep(POLL_INTERVAL).await,
            Err(why) => {
                let why = printable::line(&why);
                let text = format!("the coordinator does not use group {group} yet: {why}. See: {ctl} group list");
                // Under `--dir`, a failure would stop the member.
                if places.dir.is_none() {
                    return Err(Failure::new(format!("this host runs, but {text}")).of_kind(FailureKind::Unfinished));
                }
                say(&format!("Warning: {text}"));
                return Ok(());
            }
        }
    };
    if group == COORDINATOR {
        say(&format!("Group {group} is the coordinator, to which applications connect"));
        return Ok(());
    }
    say(&format!("Group {group} is registered at the coordinator"));
    let report = groups_report(&all).unwrap_or_default();
    if report.route(group).is_some_and(|own| own.shards == 0) && report.routes.iter().any(|it| it.shards > 0) {
        say(&format!("It has no shards yet. To move some there: {ctl} group rebalance"));
    }
    Ok(())
}

/// The other members of all groups, if the cluster still counts on this one. Empty if the DCS does not answer.
pub(super) async fn dependents(places: &Places, local: &LocalConfig) -> Vec<String> {
    let read = async {
        let group = local.citus.as_ref()?.group;
        let all = external_dcs::open(&places.member(&local.scope), &local.scope).ok()?.load().await.ok()?;
        // A group without members may have its only data here.
        keys_of(&all, group)
            .filter(|keys| !is_removed(keys) && (keys.members.is_empty() || keys.member(&local.name).is_some()))?;
        let names = all.members_of_all_groups().map(|member| &member.name).filter(|name| **name != local.name);
        Some(names.map(ToString::to_string).collect())
    };
    read.await.unwrap_or_default()
}

/// The commands that create a user, and print its URI. Only in a database with Citus does a role reach the workers.
pub(super) fn first_steps(citus: &CitusConfig, ctl: &str) -> [String; 3] {
    let database = shell_quote(citus.databases.first().map_or("", String::as_str));
    [
        format!("{ctl} psql -d {database} -- -c 'CREATE USER app' -c '\\password app'"),
        format!("{ctl} psql -d {database} -- -c 'GRANT ALL ON SCHEMA public TO app'"),
        format!("{ctl} dsn --uri --user app --database {database}"),
    ]
}
