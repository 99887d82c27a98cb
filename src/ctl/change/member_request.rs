//! Requests to the REST API of a member that cannot block forever.
//!
//! patronictl waits without a limit: a stopped agent whose port still accepts connections blocks it. A fixed timeout
//! alone is not enough, because a restart may take many minutes. So pgherdctl first calls `GET /liveness`, which every
//! agent answers at once, even if its PostgreSQL hangs. It repeats this call while it waits for the response to
//! the actual request.
//!
//! This also separates two failures: a request that was certainly not sent, and one that the member may have accepted.
//! Only after the first is it safe to send the request in another way.

use std::borrow::Cow;
use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_api::{Client, ClientError, HttpResponse, reload};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::{ClusterView, Member, MemberName};

use crate::plan::restart;
use crate::plan::switchover::{self, HandoverKind, HandoverPlan};
use pgherd_answers::view::ClusterTiming;

/// Time limit of a request that the member answers only after it has archived the last WAL, or has read the repository
/// or the size of its data.
const DATA_LIMIT: Duration = Duration::from_secs(150);

/// Timeouts of the liveness checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LivenessCheck {
    /// Timeout of one check, connecting included.
    pub timeout: Duration,
    /// Time between two checks while the program waits for a response.
    pub interval: Duration,
    /// After this number of failed checks in a row, the member counts as stopped.
    pub max_failures: u32,
}

impl Default for LivenessCheck {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(3), interval: Duration::from_secs(4), max_failures: 3 }
    }
}

/// Whether the holder of the leader key answers this health check with 200. The key alone outlives its host.
pub(crate) async fn does_leader_pass(client: &Client, view: &ClusterView, check: &str) -> bool {
    let Some(api_url) = view.leader_member().and_then(Member::api_url) else { return false };
    client.get(api_url, Some(check)).await.is_ok_and(|answer| answer.status == 200)
}

/// A request to the REST API of a member.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MemberRequest {
    /// `POST /switchover` or `POST /failover`.
    Handover(HandoverKind, Box<HandoverPlan>),
    /// `DELETE /switchover`.
    CancelSwitchover,
    /// `POST /restart`.
    Restart(Map<String, Value>),
    /// `DELETE /restart`.
    CancelRestart,
    /// `POST /reload`. `verifies`: the agent first checks its files.
    Reload { verifies: bool },
    /// `POST /reinitialize`.
    Reinitialize(Map<String, Value>),
    /// `POST /operations`.
    Submit(Box<Order>, OrderTerms),
    /// `POST /operations/ID`.
    ContinueRun(String),
    /// `DELETE /operations/ID`.
    CancelRun(String),
    /// `POST /backup`.
    Backup(Map<String, Value>),
    /// `DELETE /backup`.
    CancelBackup,
    /// `POST /upgrade`.
    Upgrade(Map<String, Value>),
    /// `DELETE /upgrade`.
    CancelUpgrade,
    /// `PATCH /config`.
    PatchConfig(Map<String, Value>),
    /// `POST /leave`.
    Leave,
    /// `DELETE /members/NAME`.
    Forget(MemberName),
}

#[derive(Clone, Copy)]
enum Method {
    Post,
    Patch,
    Delete,
}

impl MemberRequest {
    /// HTTP method, path and body.
    fn parts(&self) -> (Method, Cow<'static, str>, Option<Map<String, Value>>) {
        let (method, path, body) = match self {
            Self::Handover(kind, plan) => return (Method::Post, format!("/{}", kind.word()).into(), Some(plan.body())),
            Self::CancelSwitchover => (Method::Delete, "/switchover", None),
            Self::Restart(body) => (Method::Post, "/restart", Some(body)),
            Self::CancelRestart => (Method::Delete, "/restart", None),
            Self::Reload { verifies: true } => return (Method::Post, reload::path(reload::ANY).into(), None),
            Self::Reload { verifies: false } => (Method::Post, "/reload", None),
            Self::Reinitialize(body) => (Method::Post, "/reinitialize", Some(body)),
            Self::Submit(order, terms) => {
                let body = fields(order).into_iter().chain(fields(terms)).collect();
                return (Method::Post, "/operations".into(), Some(body));
            }
            Self::ContinueRun(id) => return (Method::Post, format!("/operations/{}", escape(id)).into(), None),
            Self::CancelRun(id) => return (Method::Delete, format!("/operations/{}", escape(id)).into(), None),
            Self::Backup(body) => (Method::Post, "/backup", Some(body)),
            Self::CancelBackup => (Method::Delete, "/backup", None),
            Self::Upgrade(body) => (Method::Post, "/upgrade", Some(body)),
            Self::CancelUpgrade => (Method::Delete, "/upgrade", None),
            Self::PatchConfig(body) => (Method::Patch, "/config", Some(body)),
            Self::Leave => (Method::Post, "/leave", None),
            Self::Forget(name) => return (Method::Delete, format!("/members/{}", escape(name)).into(), None),
        };
        (method, path.into(), body.cloned())
    }

    /// How long the response may take while the member is alive.
    pub(crate) fn limit(&self, view: &ClusterView) -> Duration {
        let timing = ClusterTiming::of(view);
        match self {
            Self::Handover(..) | Self::Forget(_) => switchover::response_limit(timing),
            Self::Restart(body) if self.schedule().is_none() => {
                restart::response_limit(timing, body.get("timeout").and_then(Value::as_str))
            }
            Self::Submit(..) | Self::Backup(_) | Self::CancelBackup | Self::Upgrade(_) | Self::CancelUpgrade => {
                DATA_LIMIT
            }
            // The member does not wait for PostgreSQL, but it may have to read the DCS.
            Self::CancelSwitchover
            | Self::Restart(_)
            | Self::CancelRestart
            | Self::Reload { .. }
            | Self::Reinitialize(_)
            | Self::PatchConfig(_)
            | Self::ContinueRun(_)
            | Self::CancelRun(_)
            | Self::Leave => timing.retry_timeout + Duration::from_secs(5),
        }
    }

    /// The members that the request changes: the recipient or the candidate; none if it is about the cluster.
    pub(crate) fn changed_members(&self, recipient: &str) -> Vec<MemberName> {
        match self {
            Self::Handover(_, plan) => plan.key().candidate.into_iter().collect(),
            Self::Restart(_) | Self::CancelRestart | Self::Reload { .. } | Self::Reinitialize(_) | Self::Leave => {
                vec![recipient.into()]
            }
            Self::Forget(name) => vec![name.clone()],
            Self::CancelSwitchover
            | Self::Submit(..)
            | Self::ContinueRun(_)
            | Self::CancelRun(_)
            | Self::Backup(_)
            | Self::CancelBackup
            | Self::Upgrade(_)
            | Self::CancelUpgrade
            | Self::PatchConfig(_) => Vec::new(),
        }
    }

    /// The time for which the request is scheduled; `None`: at once.
    pub(crate) fn schedule(&self) -> Option<String> {
        match self {
            Self::Handover(_, plan) => plan.key().scheduled_at,
            Self::Restart(body) => body.get("schedule")?.as_str().map(str::to_owned),
            Self::CancelSwitchover
            | Self::CancelRestart
            | Self::Reload { .. }
            | Self::Reinitialize(_)
            | Self::Submit(..)
            | Self::ContinueRun(_)
            | Self::CancelRun(_)
            | Self::Backup(_)
            | Self::CancelBackup
            | Self::Upgrade(_)
            | Self::CancelUpgrade
            | Self::PatchConfig(_)
            | Self::Leave
            | Self::Forget(_) => None,
        }
    }

    /// The operation that the request starts, as text for messages.
    pub(crate) fn describe(&self, member: &str, cluster: &str) -> String {
        match self {
            Self::Handover(kind, _) => format!("{} of cluster {cluster}", kind.word()),
            Self::CancelSwitchover => format!("removal of the scheduled switchover of cluster {cluster}"),
            Self::Restart(_) => format!("restart of {member}"),
            Self::CancelRestart => format!("removal of the scheduled restart of {member}"),
            Self::Reload { .. } => format!("reload of {member}"),
            // The member answers when it starts the operation, not when that is complete.
            Self::Reinitialize(_) => format!("start of the reinitialization of {member}"),
            Self::Submit(order, _) => format!("start of `{}` on {member}", order.facts().command),
            Self::ContinueRun(_) => format!("request to {member} to continue"),
            Self::CancelRun(id) => format!("request to cancel operation {id}"),
            Self::Backup(_) => format!("work in the backups of cluster {cluster}"),
            Self::CancelBackup => format!("end of that work in cluster {cluster}"),
            Self::Upgrade(_) => format!("request to {member} about the upgrade of cluster {cluster}"),
            Self::CancelUpgrade => format!("end of the upgrade of cluster {cluster}"),
            Self::PatchConfig(_) => format!("change of the configuration of cluster {cluster}"),
            Self::Leave => format!("shutdown of {member}"),
            Self::Forget(name) => format!("removal of {name} from the state of cluster {cluster}"),
        }
    }

    async fn send(&self, client: &Client, api_url: &str) -> Result<HttpResponse, ClientError> {
        let (method, path, body) = self.parts();
        let body = body.map(Value::Object);
        match method {
            Method::Post => client.post(api_url, &path, body.as_ref()).await,
            Method::Patch => client.patch(api_url, &path, body.as_ref()).await,
            Method::Delete => client.delete(api_url, &path).await,
        }
    }
}

/// A structure as the body of a request.
pub(crate) fn fields(value: &impl serde::Serialize) -> Map<String, Value> {
    let all = serde_json::json!(value).as_object().cloned().unwrap_or_default();
    all.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

/// A name as a part of a path.
fn escape(name: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    name.bytes().map(|byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") }).collect()
}

impl std::fmt::Display for MemberRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (method, path, body) = self.parts();
        let method = match method {
            Method::Post => "POST",
            Method::Patch => "PATCH",
            Method::Delete => "DELETE",
        };
        write!(f, "{method} {path}")?;
        body.map_or(Ok(()), |body| write!(f, " {}", Value::Object(body)))
    }
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The member has responded, with success or an error.
    Answered(HttpResponse),
    /// The member could not be reached and the request was not sent. Contains the reason.
    NotSent(String),
    /// The request was sent and not answered: the member may or may not execute it. Contains the reason.
    Unknown(String),
}

/// Sends a request. `api_url` is the URL that the member publishes in the DCS, `limit` that of
/// [`MemberRequest::limit`].
pub(crate) async fn send(
    client: &Client,
    liveness: LivenessCheck,
    api_url: Option<&str>,
    request: &MemberRequest,
    limit: Duration,
) -> RequestOutcome {
    let Some(api_url) = api_url else {
        return RequestOutcome::NotSent("it publishes no address of its REST API".to_owned());
    };
    let (probe, client) = (client.with_timeout(liveness.timeout), client.with_timeout(limit));
    if let Err(error) = probe.get(api_url, Some("/liveness")).await {
        return RequestOutcome::NotSent(error.to_string());
    }
    tokio::select! {
        biased;
        answer = request.send(&client, api_url) => match answer {
            Ok(answer) => RequestOutcome::Answered(answer),
            Err(error) => RequestOutcome::Unknown(error.to_string()),
        },
        why = wait_until_dead(&probe, liveness, api_url) => RequestOutcome::Unknown(why),
    }
}

/// Returns when the member no longer answers the liveness checks, with the last error.
async fn wait_until_dead(probe: &Client, liveness: LivenessCheck, api_url: &str) -> String {
    let mut failures = 0;
    loop {
        tokio::time::sleep(liveness.interval).await;
        match probe.get(api_url, Some("/liveness")).await {
            Ok(_) => failures = 0,
            Err(error) => {
                failures += 1;
                if failures >= liveness.max_failures {
                    return format!("it has stopped answering ({error})");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::CtlConfig;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// On a busy machine, a live member may need more than a second for a response.
    const LIVENESS: LivenessCheck =
        LivenessCheck { timeout: Duration::from_secs(2), interval: Duration::from_millis(50), max_failures: 2 };

    /// A member that answers this number of liveness checks and nothing else.
    async fn alive_for(checks: usize) -> (String, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        let task = tokio::spawn(async move {
            let mut answered = 0;
            let mut unanswered = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = vec![0; 13];
                stream.read_exact(&mut head).await.unwrap();
                if head == *b"GET /liveness" && answered < checks {
                    answered += 1;
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
                } else {
                    unanswered.push(stream);
                }
            }
        });
        (url, task)
    }

    async fn outcome(api_url: Option<&str>, limit: Duration) -> RequestOutcome {
        let client = Client::new(&CtlConfig::default(), LIVENESS.timeout).unwrap();
        send(&client, LIVENESS, api_url, &MemberRequest::Restart(Map::new()), limit).await
    }

    #[tokio::test]
    async fn a_dead_member_gets_no_request() {
        let (url, task) = alive_for(0).await;
        assert!(matches!(outcome(Some(&url), Duration::from_secs(60)).await, RequestOutcome::NotSent(_)));
        task.abort();
        assert!(matches!(outcome(None, Duration::from_secs(60)).await, RequestOutcome::NotSent(_)));
        let refused = outcome(Some("http://127.0.0.1:1/patroni"), Duration::from_secs(60)).await;
        assert!(matches!(refused, RequestOutcome::NotSent(_)), "{refused:?}");
    }

    #[tokio::test]
    async fn a_member_that_dies_during_the_request_ends_the_wait() {
        let (url, task) = alive_for(3).await;
        let RequestOutcome::Unknown(why) = outcome(Some(&url), Duration::from_secs(60)).await else { panic!("known") };
        assert!(why.contains("it has stopped answering"), "{why}");
        task.abort();
    }

    #[tokio::test]
    async fn a_live_member_has_until_the_time_limit() {
        let (url, task) = alive_for(usize::MAX).await;
        let RequestOutcome::Unknown(why) = outcome(Some(&url), Duration::from_millis(400)).await else {
            panic!("known")
        };
        assert!(why.contains("no answer in time"), "{why}");
        task.abort();
    }
}
