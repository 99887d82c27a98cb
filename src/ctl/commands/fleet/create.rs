//! `fleet create`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::{Context, CtlError, Exit};
use pgherd_answers::view::span;
use pgherd_cluster::fleet::{DataOrigin, Generation, HostReport, apis_of};
use pgherd_cluster::printable;
use pgherd_config::backup::shell_quote;
use pgherd_config::fleet::FleetConfig;
use pgherd_config::{DcsConfig, merge};
use pgherd_io::files;
use pgherd_io::record::{FleetKey, FleetStore};

use super::{check_id, unreadable};

/// The key is written before the record, and one that exists is used: the same command continues after a failure.
pub(super) async fn run(context: &Context<'_>, config: &FleetConfig, file: &Path) -> Result<Exit, CtlError> {
    let FleetConfig { scope, key_file, .. } = config;
    if let Some(mistakes) = config.mistakes() {
        return Err(CtlError::usage(format!("{} has mistakes", file.display())).because(mistakes).next("correct them"));
    }
    let no_key = |why: String| CtlError::usage("the fleet has no key").because(why);
    let is_new = !Path::new(key_file).exists();
    let new = is_new.then(FleetKey::generate).transpose().map_err(|error| no_key(error.to_string()))?;
    let key = new.as_deref().and_then(FleetKey::parse).map_or_else(|| FleetKey::read(key_file), Ok).map_err(no_key)?;
    let store = FleetStore::open(config, key).map_err(unreadable)?;
    check_id(config, &store, file).await?;
    let file = shell_quote(&file.to_string_lossy());
    if store.exists().await.map_err(unreadable)? {
        let error = CtlError::new(format!("{} has the record of a fleet already", store.place()));
        return Err(
            error.next(format!("see it with its key: pgherdctl fleet status {file}; or choose another `scope`"))
        );
    }
    let (first, members) = running_cluster(context, config, &store).await?.unzip();
    if context.extended.dry_run {
        context.report(&format!("Would create the record of fleet {scope} in {}", store.place()))?;
        return Ok(Exit::Done);
    }
    check_owner(config)?;
    store.check_condition().await.map_err(unreadable)?;
    if let Some(text) = new {
        let written = files::create_private(key_file.as_ref(), format!("{text}\n").as_bytes());
        written.map_err(|error| no_key(format!("{key_file}: {error}")).next("name another place in fleet.key_file"))?;
    }
    for (name, api) in members.iter().flatten() {
        let now_ms = context.ui.timestamp().as_millisecond();
        let report = HostReport::in_place_of_host(api, 1, config.policy.beat(), now_ms);
        store.report(name, &report).await.map_err(unreadable)?;
    }
    store.create(first.as_ref()).await.map_err(|why| unreadable(why).with_exit(Exit::Unknown))?;
    context.report(&format!("The record of fleet {scope} is in {}", store.place()))?;
    context.ui.message(&format!("Keep {key_file}: nothing starts without it."))?;
    context.ui.message(&match config.policy.recover_after.and_then(|time| i64::try_from(time.as_secs()).ok()) {
        None => "If most machines are lost at once, the others wait for `pgherdctl fleet recover`. With \
                 fleet.recover_after, they go on by themselves; that can lose commits, or make a second cluster."
            .to_owned(),
        Some(seconds) => format!(
            "If most machines are silent for {}, the others go on without them. That can lose commits, and hosts that \
             still reach only their clients are then a second cluster. With `never`, they wait for your order.",
            span(seconds)
        ),
    })?;
    if let Some(DataOrigin::Adopted { members, .. }) = first.map(|generation| generation.origin) {
        context.ui.message(&format!(
            "The fleet continues this cluster, with {}. Copy the file and the key to /etc/pgherd on these hosts, and \
             run there: systemctl enable --now pgherd-up",
            printable::line(&members.join(", "))
        ))?;
    }
    context.ui.message(&format!("User data for new machines: pgherdctl generate cloud-init {file}"))?;
    Ok(Exit::Done)
}

/// Files in a directory get its owner, and PostgreSQL's user could not write backups beside those of root.
fn check_owner(config: &FleetConfig) -> Result<(), CtlError> {
    let is_roots =
        |path: &&str| Path::new(path).metadata().is_ok_and(|found| found.uid() == 0 && found.mode() & 0o022 == 0);
    config.repository.directory().filter(is_roots).map_or(Ok(()), |path| {
        let error = CtlError::new(format!("only root can write to {path}, so PostgreSQL could make no backups"));
        Err(error.next(format!("chown postgres: {}", shell_quote(path))))
    })
}

/// The first generation and its members, if this host is a member of the cluster whose backups are in the repository.
async fn running_cluster(
    context: &Context<'_>,
    config: &FleetConfig,
    store: &FleetStore,
) -> Result<Option<(Generation, BTreeMap<String, String>)>, CtlError> {
    let (FleetConfig { scope, repository, .. }, settings) = (config, &context.settings);
    let has_own_etcd = matches!(&settings.dcs, DcsConfig::Etcd3(etcd) if etcd.hosts_file.is_some());
    let member = settings.document.get("name").map(merge::text).filter(|_| settings.scope.as_ref() == Some(scope));
    let is_set_up = settings.ctl.cacert.as_ref().is_some_and(|ca| ca.ends_with("tls/ca.pem"));
    let Some(founder) = member.filter(|_| is_set_up && has_own_etcd == config.policy.has_own_etcd) else {
        if !store.has_stanza().await.map_err(unreadable)? {
            return Ok(None);
        }
        return Err(CtlError::new(format!(
            "{repository} has backups of a cluster {scope}, so no new one is created there"
        ))
        .next(
            "choose another name or repository; to continue that cluster, run this command as root on a member that \
             `pgherd init` or `pgherd join` has set up, and name its DCS in the file if that is external; with --dir, \
             add -c and the member's file",
        ));
    };
    if settings.citus.is_some() {
        let error =
            CtlError::new(format!("{scope} cannot become a fleet")).because("the machines of a fleet have no groups");
        return Err(error.next(format!("add each host with the line of: pgherdctl invite {scope} --group NUMBER")));
    }
    let view = context.load_known(scope, context.default_group()).await?;
    let system_id = view.initialize.clone().filter(|id| !id.is_empty());
    match (system_id, store.has_backup().await.map_err(unreadable)?) {
        (Some(system_id), true) => {
            let members = view.members.iter().map(|member| member.name.to_string()).collect();
            Ok(Some((
                Generation { number: 1, founder, origin: DataOrigin::Adopted { system_id, members } },
                apis_of(&view),
            )))
        }
        (None, _) | (_, false) => {
            let error = CtlError::new(format!("this host is a member of {scope}, of which {repository} has no backup"));
            Err(error.next(format!(
                "give the members the fleet's section `backup`, and run: pgherdctl backup create {scope}"
            )))
        }
    }
}
