//! Requests the status of several members at the same time.

use std::time::Duration;

use futures::future::join_all;

use crate::{Context, CtlError};
use pgherd_answers::view::{Groups, Survey, counted};
use pgherd_api::{ClientError, NodeStatus};
use pgherd_cluster::ClusterView;
use pgherd_cluster::etcd_state::EtcdState;

/// Time limit for the response of a member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The response of a member to `GET /patroni`.
pub(crate) struct StatusReply {
    /// Its name.
    pub member: String,
    /// Its status, or why there is none.
    pub status: Result<NodeStatus, ClientError>,
}

/// Requests the status of each member. `members` contains their names and REST URLs.
///
/// # Errors
///
/// The section `ctl` of the configuration is wrong. A member that does not answer is no error.
pub(crate) async fn ask(context: &Context<'_>, members: Vec<(String, String)>) -> Result<Vec<StatusReply>, CtlError> {
    if members.is_empty() {
        return Ok(Vec::new());
    }
    let client = context.api(STATUS_TIMEOUT)?;
    let _progress = context.ui.progress(&format!("asking {}", counted(members.len(), "member")));
    let asked = members.into_iter().map(|(member, api_url)| {
        let client = client.clone();
        async move { StatusReply { status: client.node_status(&api_url).await, member } }
    });
    Ok(join_all(asked).await)
}

/// The names and REST URLs of the members, for [`ask`].
pub(crate) fn addresses(view: &ClusterView) -> Vec<(String, String)> {
    view.members.iter().filter_map(|member| Some((member.name.to_string(), member.api_url()?.to_owned()))).collect()
}

/// Reads a cluster and requests the status of its members.
pub(crate) async fn survey(context: &Context<'_>, cluster: &str, groups: Groups) -> Result<Survey, CtlError> {
    let view = context.load_known(cluster, groups).await?;
    let replies = ask(context, addresses(&view)).await?.into_iter();
    let statuses = replies.map(|reply| (reply.member.as_str().into(), reply.status.map_err(|error| error.to_string())));
    Ok(Survey::new(cluster, view, statuses.collect()))
}

/// As [`survey`], with the state of the cluster's own etcd.
pub(crate) async fn survey_with_etcd(context: &Context<'_>, cluster: &str, groups: Groups) -> Result<Survey, CtlError> {
    let (survey, etcd) = tokio::join!(Box::pin(survey(context, cluster, groups)), super::own_etcd::read(context));
    // The answer of the DCS proves a majority.
    Ok(Survey { etcd: etcd.map(|etcd| EtcdState { has_majority: true, ..etcd }), ..survey? })
}
