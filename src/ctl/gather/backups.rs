//! Asks a member for the state of the backups.

use pgherd_answers::view::find;
use pgherd_api::Client;
use pgherd_cluster::ClusterView;
use pgherd_cluster::backup::BackupState;

/// The state of the backups, as the member reports it.
pub(crate) async fn state(client: &Client, view: &ClusterView, member: &str) -> Result<BackupState, String> {
    let api_url = find(view, member).and_then(|member| member.api_url());
    let api_url = api_url.ok_or("it publishes no address of its REST API")?;
    let answer = client.get(api_url, Some("/backup")).await.map_err(|error| error.to_string())?;
    match answer.status {
        200 => serde_json::from_str(&answer.text)
            .map_err(|_| "it makes no backups (Patroni, or an older pgherd)".to_owned()),
        _ => Err(answer.text),
    }
}
