//! Reads clusters for commands that show them: from the DCS, or from the members if the DCS does not answer.

use pgherd_cluster::ClusterView;

use super::{Context, CtlError};
use pgherd_answers::view::{self, Groups, MembersView, ViewSource};

pub(super) mod backups;
pub(super) mod citus;
pub(super) mod database_logins;
pub(super) mod facts;
pub(super) mod forecast;
pub(super) mod lag_times;
pub(super) mod last_contact;
mod last_seen;
pub(super) mod latency;
pub(super) mod logins;
pub(super) mod member_cache;
mod member_responses;
pub(super) mod members_fallback;
pub(super) mod operations;
pub(super) mod other_site;
pub(super) mod own_agent;
pub(super) mod own_etcd;
pub(super) mod pause_origins;
pub(super) mod senders;
pub(super) mod server_health;
pub(super) mod silent;
pub(super) mod survey;

use member_cache::MemberCache;

/// Up to this number of clusters, each is read by itself. For more, the whole namespace is read at once.
const MAX_SINGLE_READS: usize = 16;

/// Reads one cluster from the DCS.
pub(super) async fn from_dcs(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    is_extended: bool,
) -> Result<MembersView, CtlError> {
    Ok(view::members(name, groups, &context.load(name, groups).await?, is_extended))
}

/// Reads one cluster, from its members if the DCS does not answer. Unlike [`clusters`], it asks for nothing else.
pub(super) async fn from_dcs_or_members(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
) -> Result<MembersView, CtlError> {
    let cache = MemberCache::new(context.environment, &context.settings, name);
    let read = from_dcs(context, name, groups, false);
    members_fallback::read_with_fallback(context, &cache, (name, groups, false), read).await
}

/// Reads the clusters with these names, or all clusters of the namespace if there are no names. If the DCS does not
/// answer, asks the members.
pub(super) async fn clusters(
    context: &Context<'_>,
    names: &[String],
    groups: Groups,
    is_extended: bool,
) -> Result<Vec<MembersView>, CtlError> {
    clusters_with_ages(context, names, groups, is_extended, false).await
}

/// As [`clusters`]. With `with_ages`, also reads how old the data about each member are, unless the whole namespace is
/// read at once. This takes one more request to the DCS.
pub(super) async fn clusters_with_ages(
    context: &Context<'_>,
    names: &[String],
    groups: Groups,
    is_extended: bool,
    with_ages: bool,
) -> Result<Vec<MembersView>, CtlError> {
    if names.is_empty() || names.len() > MAX_SINGLE_READS {
        return read_namespace(context, names, groups, is_extended).await;
    }
    let mut views = Vec::new();
    for name in names {
        views.push(cluster(context, name, groups, is_extended, with_ages).await?);
    }
    Ok(views)
}

/// Reads one cluster, from its members if the DCS does not answer.
async fn cluster(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    is_extended: bool,
    with_ages: bool,
) -> Result<MembersView, CtlError> {
    let cache = MemberCache::new(context.environment, &context.settings, name);
    let read = last_seen::read(context, name, groups, is_extended, with_ages);
    let mut view = members_fallback::read_with_fallback(context, &cache, (name, groups, is_extended), read).await?;
    if view.source == ViewSource::Dcs {
        cache.update(&mut view, context.ui.timestamp());
    }
    Ok(view)
}

/// Reads the named clusters, or all of the namespace, with one DCS read.
async fn read_namespace(
    context: &Context<'_>,
    names: &[String],
    groups: Groups,
    is_extended: bool,
) -> Result<Vec<MembersView>, CtlError> {
    let all = context.load_all(groups).await?;
    if !names.is_empty() {
        let unknown = ClusterView::default();
        let one = |name: &String| view::members(name, groups, all.get(name).unwrap_or(&unknown), is_extended);
        let mut views: Vec<MembersView> = names.iter().map(one).collect();
        silent::mark(context, &mut views).await;
        return Ok(views);
    }
    if all.is_empty() {
        return Err(context.no_cluster());
    }
    let (known, strange): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, one)| *one != ClusterView::default());
    if !strange.is_empty() {
        let names: Vec<&str> = strange.iter().map(|(name, _)| name.as_str()).collect();
        context.ui.warn(&format!("not shown, because they have other keys (Citus?): {}", names.join(", ")))?;
    }
    let mut views: Vec<_> = known.iter().map(|(name, one)| view::members(name, groups, one, is_extended)).collect();
    silent::mark(context, &mut views).await;
    Ok(views)
}
