//! `pgherd reset`: takes from this host what `init` and `join` have set up. It renames files, and deletes none.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::ZonedDateTime;

use pgherd_agent::commands::cli::ResetArgs;
use pgherd_config::LocalConfig;
use pgherd_etcd::OwnEtcd;
use pgherd_io::failure::Failure;
use pgherd_io::files;
use pgherd_io::tls::host_files;
use pgherd_postgres::data::data_dir_removal::failed_copies;
use pgherd_postgres::version;

use super::files::Writer;
use super::host::{self, MAJOR, Programs};
use super::leftovers::{SET_ASIDE, etcd_files};
use super::places::Places;
use super::{citus, client, confirm, external_dcs, mounts, output, say, services, written};

/// How long the member of this host may take to name the others.
const MEMBER_LIMIT: Duration = Duration::from_secs(5);

/// Stops the programs of this host, and sets their files aside.
///
/// # Errors
///
/// The error says what to change. The same command then continues.
pub async fn reset(args: &ResetArgs) -> Result<(), Failure> {
    let places = Places::new(args.dir.as_deref())?;
    let writer = Writer { user: host::user(&places)?, is_dry_run: args.dry_run };
    let members = places.members().iter().map(|cluster| written(&places, cluster)).collect::<Result<Vec<_>, _>>()?;
    let Belongings { data, fixed, paths } = Belongings::find(&places, &members);
    if paths.is_empty() {
        say("Nothing of `init` or `join` is on this host");
        return Ok(());
    }
    if !args.force {
        check_others(&places, &members).await?;
    }
    let ending = ending();
    say(&format!("This stops PostgreSQL and etcd here, and appends {ending} to:"));
    paths.iter().for_each(|path| say(&format!("  {}", path.display())));
    for path in fixed.iter().cloned().chain(data.iter().flat_map(|data_dir| linked(data_dir))) {
        say(&format!("This stays, and a new member needs it empty: {}", path.display()));
    }
    for copy in members.iter().flat_map(|local| failed_copies(host::data_dir(local))) {
        say(&format!("This copy of earlier data stays: {}", copy.display()));
    }
    if args.dry_run {
        return Ok(());
    }
    confirm(args.yes, "Reset this host?", "to reset this host")?;
    services::stop(&places, &members, "disable")?;
    // Until it has stopped, an agent may create its data directory, or set it aside.
    Belongings::find(&places, &members).set_aside(&ending, &writer)?;
    say(
        "This host is ready for `pgherd init` or `pgherd join`. The renamed files\nkeep their space until you delete them",
    );
    Ok(())
}

/// What a renamed file gets after its name.
pub(super) fn ending() -> String {
    format!("{SET_ASIDE}{}", ZonedDateTime::now().strftime("%Y%m%d-%H%M%S"))
}

/// What `init` or `join` has put on this host.
pub(super) struct Belongings {
    /// The data directories that can be renamed.
    data: Vec<PathBuf>,
    /// Those that cannot.
    fixed: Vec<PathBuf>,
    /// All that is renamed, in this order.
    pub(super) paths: Vec<PathBuf>,
}

impl Belongings {
    pub(super) fn find(places: &Places, members: &[LocalConfig]) -> Self {
        let (data, fixed): (Vec<PathBuf>, Vec<PathBuf>) = data(members).into_iter().partition(|it| can_move(it));
        let paths = Vec::from_iter(data.iter().cloned().chain(events(members)).chain(own_files(places)));
        Self { data, fixed, paths }
    }

    /// The programs must have been stopped.
    pub(super) fn set_aside(&self, ending: &str, writer: &Writer) -> Result<(), Failure> {
        self.data.iter().chain(&self.fixed).try_for_each(|data_dir| stop_server(data_dir, writer))?;
        self.paths.iter().try_for_each(|path| {
            let mut aside = path.clone().into_os_string();
            aside.push(ending);
            let renamed = std::fs::rename(path, &aside).and_then(|()| files::sync_parent(path));
            renamed.map_err(|error| Failure::new(format!("cannot rename {}", path.display())).because(error))
        })
    }
}

/// The data directories that are not empty.
fn data(members: &[LocalConfig]) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = members.iter().map(|local| host::data_dir(local).to_owned()).collect();
    found.retain(|dir| dir.is_absolute() && std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()));
    found
}

/// The events that the agents keep beside their data directories.
fn events(members: &[LocalConfig]) -> Vec<PathBuf> {
    let beside = |dir: &Path| ["events", "events.old"].map(|end| PathBuf::from(format!("{}.{end}", dir.display())));
    let paths = members.iter().flat_map(|local| beside(host::data_dir(local)));
    paths.filter(|path| path.is_absolute() && path.exists()).collect()
}

/// The other files that exist. They follow the data, which an interrupted call finds by the configurations.
fn own_files(places: &Places) -> Vec<PathBuf> {
    let of_member = |cluster: &String| {
        let drop_in = places.dir.is_none().then(|| mounts::drop_in_file(cluster));
        drop_in.into_iter().chain([places.member(cluster), places.config.join(Places::secrets(cluster))])
    };
    let data = if can_move(&places.etcd_data()) { vec![places.etcd_data()] } else { etcd_files(places) };
    let of_etcd = [places.arbiter(), places.etcd()].into_iter().chain(data).chain([places.servers()]);
    let certificates = host_files::ALL.map(|name| places.tls().join(name));
    let members = places.members();
    members.iter().flat_map(of_member).chain(of_etcd).chain(certificates).filter(|path| path.exists()).collect()
}

/// Whether a rename frees the place of a directory: it is neither a mount point nor a link.
fn can_move(dir: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    !dir.is_symlink() && device(dir) == device(files::directory_of(dir))
}

/// The directories outside of a data directory that have its WAL or its tablespaces.
fn linked(data_dir: &Path) -> Vec<PathBuf> {
    let tablespaces = std::fs::read_dir(data_dir.join("pg_tblspc")).into_iter().flatten().flatten();
    let links = tablespaces.map(|entry| entry.path()).chain([data_dir.join("pg_wal")]);
    links.filter_map(|link| link.read_link().ok()).collect()
}

/// Refuses while other hosts run that count on this one.
async fn check_others(places: &Places, members: &[LocalConfig]) -> Result<(), Failure> {
    let list = places.server_list();
    let file = members.first().map_or_else(|| places.arbiter(), |local| places.member(&local.scope));
    let config = external_dcs::read(&file.display().to_string()).ok().filter(|_| list.is_registered());
    let mut others = Vec::new();
    // The hosts of a later cluster do not accept this one's certificate.
    if let Some(etcd) = config.and_then(|config| OwnEtcd::open(&config.dcs).ok()?)
        && let Ok(state) = etcd.state().await
        && !(state.has_majority && etcd.has_removed_this_host().await)
    {
        let answering = state.hosts.into_iter().filter(|host| host.answers).map(|host| host.name);
        others.extend(answering.filter(|name| Some(name) != list.own_host.as_ref()));
    }
    for local in members {
        others.extend(citus::dependents(places, local).await);
        let Ok(client) = client(&places.ca()) else { break };
        let url = format!("https://{}", local.restapi.connect_address);
        let cluster = client.with_timeout(MEMBER_LIMIT).get(&url, Some("/cluster")).await.ok().and_then(|it| it.json());
        let names = cluster.iter().filter_map(|cluster| cluster["members"].as_array()).flatten();
        let names = names.filter_map(|member| member["name"].as_str()).filter(|name| local.name != *name);
        others.extend(names.map(str::to_owned));
    }
    others.sort_unstable();
    others.dedup();
    let own = members.first().map(|local| local.name.to_string()).or(list.own_host);
    let Some(own) = own.filter(|_| !others.is_empty()) else { return Ok(()) };
    Err(Failure::new(format!(
        "nothing was changed, because the cluster runs on {}, too. To give all of it up, add --force. To take only this \
         host out, first run: pgherdctl leave {own}",
        others.join(", ")
    )))
}

/// Stops a server that has outlived its agent, as it does in maintenance mode.
pub(super) fn stop_server(data_dir: &Path, writer: &Writer) -> Result<(), Failure> {
    let Some(major) = version::of_data_dir(data_dir).filter(|_| data_dir.join("postmaster.pid").exists()) else {
        return Ok(());
    };
    let program = Programs::find(Some(major / MAJOR))?.path("pg_ctl");
    let pg_ctl = |args: &[&str]| output(writer.command(&program).args(args).arg("-D").arg(data_dir), "");
    match pg_ctl(&["status"]) {
        Ok(_) => pg_ctl(&["stop", "--mode=fast", "--wait", "--timeout=3600"]).map(drop),
        Err(_) => Ok(()),
    }
}
