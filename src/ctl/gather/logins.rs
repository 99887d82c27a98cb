//! Asks members for the named logins.

use std::time::Duration;

use crate::{CtlError, Exit};
use pgherd_api::gateway::LoginsAnswer;
use pgherd_api::{Client, HttpResponse};
use pgherd_cluster::ClusterView;

/// Time limit for the answer of a member, which asks the DCS for it.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The error for an answer that is no success.
pub(crate) fn refusal(what: String, answer: &HttpResponse) -> CtlError {
    let error = CtlError::new(what).because(answer.text.clone()).with_exit(Exit::of_status(answer.status));
    if error.exit() == Exit::Denied {
        error.next("run it on a member as root, or with a login that administers")
    } else {
        error
    }
}

/// `None`: the member knows no named logins.
pub(crate) async fn ask(client: &Client, api_url: &str) -> Result<Option<LoginsAnswer>, CtlError> {
    let what = || "could not read the logins".to_owned();
    let answer = client.get_guarded(api_url, "/logins").await;
    let answer = answer.map_err(|error| CtlError::new(what()).because(error).with_exit(Exit::Unreachable))?;
    match answer.json() {
        Some(document) => Ok(serde_json::from_value(document).ok()),
        None => Err(refusal(what(), &answer)),
    }
}

/// The answer of the first member that has one, with the address of its REST API.
pub(crate) async fn read(client: &Client, view: &ClusterView) -> Result<(String, LoginsAnswer), CtlError> {
    let mut failure = CtlError::new("all members run Patroni or an earlier version of pgherd")
        .next("install this version on their hosts, and run: pgherdctl roll");
    let replicas = view.members.iter().filter(|member| !view.has_lock(&member.name));
    for api_url in view.leader_member().into_iter().chain(replicas).filter_map(|member| member.api_url()) {
        match ask(client, api_url).await {
            Ok(Some(answer)) => return Ok((api_url.to_owned(), answer)),
            Ok(None) => {}
            Err(error) if error.exit() == Exit::Denied => return Err(error),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
