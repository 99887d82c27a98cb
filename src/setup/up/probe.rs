//! Looks at the member of this host: its files, its REST API and its DCS.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use nix::fcntl::OFlag;
use tokio::time::timeout;

use crate::setup::files::Writer;
use crate::setup::host::{self, MAJOR};
use crate::setup::places::Places;
use crate::setup::{client, external_dcs};
use pgherd_agent::service::departure;
use pgherd_api::NodeStatus;
use pgherd_cluster::fleet::{FleetState, HostPhase, HostReport};
use pgherd_cluster::wal_on_disk::WalOnDisk;
use pgherd_cluster::{ClusterView, Lsn, Timeline};
use pgherd_config::LocalConfig;
use pgherd_config::new_member::PASSWORDS;
use pgherd_etcd::OwnEtcd;
use pgherd_io::record::FleetKey;
use pgherd_io::tls::authority;
use pgherd_io::tls::host_files::{CA, CA_KEY, CROSS, STAGED};

/// How long the member and the DCS may take to answer. A lost etcd server that is asked first needs some of it.
const LIMIT: Duration = Duration::from_secs(6);

/// No certificate or password is larger, in bytes.
const MAX_SECRET: u64 = 1 << 20;

/// What is seen of a member.
#[derive(Default)]
pub(super) struct Probe {
    /// Without generation, invitation and activity.
    pub(super) report: HostReport,
    /// If it leads: the state, without generation and files.
    pub(super) state: Option<FleetState>,
    /// `None`: no majority of the servers of the DCS answers.
    pub(super) view: Option<Arc<ClusterView>>,
    /// See [`OwnFacts::is_vouched_for`](pgherd_ha::fleet::OwnFacts::is_vouched_for).
    pub(super) is_vouched_for: bool,
}

/// Asks the member and its DCS, unless it `is_superseded`.
pub(super) async fn probe(places: &Places, local: &LocalConfig, is_superseded: bool) -> Probe {
    let api = Some(local.restapi.connect_address.clone());
    if is_superseded {
        return Probe {
            report: HostReport { api, phase: HostPhase::Superseded, ..HostReport::default() },
            ..Probe::default()
        };
    }
    let (status, view) = tokio::join!(timeout(LIMIT, status(places, local)), timeout(LIMIT, view(places, local)));
    let (status, list) = (status.ok().flatten().unwrap_or_default(), places.server_list());
    let (view, counts_this_host) = view.ok().flatten().unzip();
    let is_running =
        |roles: &[&str]| status.state == "running" && status.role.as_deref().is_some_and(|it| roles.contains(&it));
    let (is_primary, has_lock) =
        (is_running(&["primary"]), view.as_ref().is_some_and(|view| view.has_lock(&local.name)));
    let streams = status.data.get("replication_state").is_some_and(|state| state == "streaming");
    let phase = match () {
        () if departure::has_left(host::data_dir(local), local) => HostPhase::Left,
        () if list.is_removed => HostPhase::Forgotten,
        () if has_lock && is_running(&["primary", "standby_leader"]) => HostPhase::Leads,
        () if streams && is_running(&["replica"]) => HostPhase::Streams,
        () => HostPhase::NotReady,
    };
    let state = view.as_deref().filter(|_| phase == HostPhase::Leads).and_then(|view| {
        Some(FleetState {
            system_id: view.initialize.clone().filter(|id| !id.is_empty())?,
            major: status.server_version? / MAJOR,
            hosts: list.hosts.keys().cloned().collect(),
            voters: list.servers.iter().map(|url| list.host_of(url).to_owned()).collect(),
            config: view.config_document()?.clone(),
            ..FleetState::default()
        })
    });
    let sees_leader = is_primary || view.as_ref().is_some_and(|view| view.leader_name().is_some());
    let (wal, has_majority) = (end_of_wal(&status), view.is_some());
    let report = HostReport { api, phase, wal, has_majority, sees_leader, ..HostReport::default() };
    Probe { report, state, view, is_vouched_for: counts_this_host == Some(true) }
}

async fn status(places: &Places, local: &LocalConfig) -> Option<NodeStatus> {
    let url = format!("https://{}", local.restapi.connect_address);
    let status = client(&places.ca()).ok()?.node_status(&url).await.ok()?;
    (status.data.get("patroni")?.get("name")? == local.name.as_str()).then_some(status)
}

/// The cluster, and whether its DCS counts this host as its own. All generations share an external DCS.
async fn view(places: &Places, local: &LocalConfig) -> Option<(Arc<ClusterView>, bool)> {
    let config = external_dcs::read(&places.member(&local.scope).to_string_lossy()).ok()?;
    let (dcs, etcd) = (external_dcs::connect(&config, &local.scope).ok()?, OwnEtcd::open(&config.dcs).ok()?);
    let counts = OptionFuture::from(etcd.as_ref().map(OwnEtcd::counts_this_host));
    let counts = async { counts.await.unwrap_or(Ok(true)).map_err(drop) };
    tokio::try_join!(async { dcs.load().await.map_err(drop) }, counts).ok()
}

fn end_of_wal(status: &NodeStatus) -> Option<(Timeline, Lsn)> {
    if let Some(wal) = WalOnDisk::of(&status.data) {
        return wal.timeline.zip(wal.end);
    }
    let xlog = status.data.get("xlog")?;
    let end =
        ["location", "received_location", "replayed_location"].iter().filter_map(|key| xlog[key].as_u64()).max()?;
    // A standby that does not stream may not know its timeline.
    let timeline = status.data.get("timeline").and_then(|number| u32::try_from(number.as_u64()?).ok());
    Some((Timeline(timeline.unwrap_or_default()), Lsn(end)))
}

/// The files that a later generation gets, below the directory of the configuration. The CA comes last, because the
/// other files count as left over only while it is missing.
pub(super) fn secret_paths(cluster: &str) -> Vec<PathBuf> {
    let passwords = PASSWORDS.map(|name| Places::secrets(cluster).join(name));
    passwords.into_iter().chain([CROSS, CA_KEY, CA].map(|name| Path::new("tls").join(name))).collect()
}

/// Reads them. `None`: `rotate authority` is replacing them, so they may not fit together.
pub(super) fn secrets(places: &Places, cluster: &str, writer: &Writer) -> Option<BTreeMap<String, String>> {
    if places.tls().join(STAGED).exists() {
        return None;
    }
    let paths =
        secret_paths(cluster).into_iter().filter(|path| !path.ends_with(CROSS) || places.config.join(path).exists());
    paths.map(|path| Some((path.display().to_string(), read_secret(&places.config.join(&path), writer)?))).collect()
}

/// See [`FleetKey::of_authority`]. `None`: this host has no authority.
pub(super) fn key_of_authority(places: &Places, writer: &Writer) -> Option<FleetKey> {
    read_secret(&places.tls().join(CA_KEY), writer).map(|text| FleetKey::of_authority(&text))
}

/// Whether this host and this state of the record have different certificate authorities.
pub(super) fn has_other_authority(state: Option<&FleetState>, places: &Places, writer: &Writer) -> bool {
    let keys = state.and_then(FleetState::authority_key).zip(key_of_authority(places, writer));
    keys.is_some_and(|(recorded, own)| FleetKey::of_authority(&recorded) != own)
}

/// See [`OwnFacts::is_shut_out`](pgherd_ha::fleet::OwnFacts::is_shut_out).
pub(super) fn is_shut_out(state: &FleetState, places: &Places, writer: &Writer) -> bool {
    let Some(cross) = state.files.get(&format!("tls/{CROSS}")) else { return false };
    read_secret(&places.ca(), writer).is_some_and(|own| authority::has_replaced(cross, &own))
}

/// The services can put links into these directories, so root reads only what they could read themselves.
fn read_secret(path: &Path, writer: &Writer) -> Option<String> {
    let flags = (OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits();
    let (file, mut text) = (std::fs::File::options().read(true).custom_flags(flags).open(path).ok()?, String::new());
    let found = file.metadata().ok()?;
    let is_theirs = writer.user.as_ref().is_none_or(|user| {
        found.uid() == user.uid.as_raw() || found.gid() == user.gid.as_raw() || found.mode() & 0o004 != 0
    });
    (is_theirs && file.take(MAX_SECRET).read_to_string(&mut text).is_ok()).then_some(text)
}
