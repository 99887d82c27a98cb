//! Decides whether the first word after a command is a cluster or a member. `restart node2` is sufficient if the
//! cluster is known: from the configuration, or because the namespace has only one.

use crate::plan::targets::members_are;
use crate::{Context, CtlError};
use pgherd_answers::view::{find, parts};
use pgherd_cluster::ClusterView;

/// The words of a command that takes a cluster and then members.
pub(crate) struct TargetWords<'a> {
    /// The first word: the cluster, unless only members were named.
    pub cluster: &'a mut Option<String>,
    /// The members, and after them the event of `flush`.
    pub others: &'a mut Vec<String>,
}

/// Completes the words: after that, the first one is the cluster. A cluster with that name comes before a member, so
/// that a command has the same meaning for each form of the configuration.
pub(crate) async fn complete(context: &Context<'_>, words: TargetWords<'_>) -> Result<(), CtlError> {
    let TargetWords { cluster, others } = words;
    let scope = &context.settings.scope;
    let Some(first) = cluster.clone().filter(|first| scope.as_ref() != Some(first)) else {
        *cluster = cluster.take().or_else(|| scope.clone());
        return Ok(());
    };
    let groups = context.groups();
    if context.load(&first, groups).await? != ClusterView::default() {
        return Ok(());
    }
    // With several clusters, the command itself reports that there is none with this name.
    let Ok(only) = context.only_cluster().await else { return Ok(()) };
    let view = context.load(&only, groups).await?;
    if find(&view, &first).is_some() {
        others.insert(0, first);
        *cluster = Some(only);
        return Ok(());
    }
    let names: Vec<&str> = parts(&view).flat_map(|part| &part.members).map(|member| member.name.as_str()).collect();
    let error = context.unknown_cluster(&first, &format!(", and cluster {only} has no member {first}"));
    Err(if names.is_empty() { error } else { error.next(members_are(&[&first], &names)) })
}
