//! The DCS as a client sees it that has only a login: a member reads and writes for it, as far as its role allows.
//! Commands do not notice the difference, because this is one more [`Dcs`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{FuturesUnordered, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::change::advice::next_step;
use super::error::MemberFailure;
use pgherd_api::client::CERTIFICATE_REQUIRED;
use pgherd_api::gateway::{DcsRead, Versioned};
use pgherd_api::{Client, ClientError, HttpResponse};
use pgherd_cluster::access::AccessRole;
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, Session, Status, SyncState, Version};
use pgherd_dcs::{Dcs, DcsError, RecordKey, SessionLifetime};

/// How long a member may be silent before the next one is asked, too.
const HEAD_START: Duration = Duration::from_millis(700);

impl MemberFailure {
    fn error(answer: Option<&HttpResponse>, text: String) -> DcsError {
        let status = answer.map(|answer| answer.status);
        let advice = match status {
            None => Some(
                "check that the hosts in ctl.members run and are reached, and that the file has their present ca.pem",
            ),
            Some(401) => Some("the login is revoked, or its password is wrong; `pgherdctl login create` issues one"),
            Some(403) => answer.and_then(next_step),
            Some(503) => Some("`pgherdctl list` shows what the members know without their DCS"),
            Some(_) => None,
        };
        let (what, source) = ("a member".to_owned(), Some(Box::new(Self { text, advice }) as _));
        match status {
            None | Some(503) => DcsError::Unavailable { what, source },
            Some(401 | 403) => DcsError::Denied { what, source },
            Some(_) => DcsError::Refused { what, source },
        }
    }

    fn of(url: &str, answer: Result<HttpResponse, ClientError>) -> DcsError {
        match answer {
            Err(error) if error.to_string().contains(CERTIFICATE_REQUIRED) => {
                let text = "client certificate required".to_owned();
                Self::of(
                    url,
                    Ok(HttpResponse { status: 403, text, lsn: None, refusal: Some(RefusalCode::NeedsCertificate) }),
                )
            }
            Err(error) => Self::error(None, error.to_string()),
            // Patroni and earlier agents answer an unknown path with their status, or with a page.
            Ok(answer) if answer.text.starts_with(['{', '<']) => {
                Self::error(None, format!("{url} runs Patroni or an earlier pgherd, which knows no named logins"))
            }
            Ok(answer) => Self::error(Some(&answer), format!("{url}: {:.400}", answer.text)),
        }
    }
}

fn needs_dcs<T>() -> Result<T, DcsError> {
    let text = "this command works in the DCS itself, which a login does not reach".to_owned();
    let source = MemberFailure { text, advice: Some("run it on a member, as root") };
    Err(DcsError::Refused { what: "a member".to_owned(), source: Some(source.into()) })
}

/// The members of one cluster.
pub(crate) struct ThroughMembers {
    client: Client,
    cluster: String,
    urls: Vec<String>,
    /// The index of the member that has answered last. The connections of a command share it.
    preferred: Arc<AtomicUsize>,
    /// Nothing is sent: commands look again at their usual interval.
    changes: watch::Sender<u64>,
}

impl ThroughMembers {
    pub(super) fn new(client: Client, cluster: &str, urls: Vec<String>, preferred: Arc<AtomicUsize>) -> Self {
        Self { client, cluster: cluster.to_owned(), urls, preferred, changes: watch::Sender::new(0) }
    }

    /// The members with their indexes, the preferred one first.
    fn in_order(&self) -> impl Iterator<Item = (usize, &String)> {
        self.urls.iter().enumerate().cycle().skip(self.preferred.load(Ordering::Relaxed)).take(self.urls.len())
    }

    /// Reads a part of the DCS.
    pub(crate) async fn read<T: DeserializeOwned>(&self, subject: DcsRead) -> Result<T, DcsError> {
        let cluster: String = form_urlencoded::byte_serialize(self.cluster.as_bytes()).collect();
        let query = if cluster.is_empty() { "" } else { "?cluster=" };
        self.get(&format!("/dcs/{}{query}{cluster}", subject.word())).await
    }

    /// Fails unless the login has this role. The record of the refusal names the command.
    pub(super) async fn check_role(&self, role: AccessRole, command: &str) -> Result<(), DcsError> {
        self.get::<bool>(&format!("/roles/{role}/{}", command.replace(' ', "/"))).await.map(drop)
    }

    /// Returns the first usable answer.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, DcsError> {
        let (mut left, mut asked) = (Vec::from_iter(self.in_order()).into_iter(), FuturesUnordered::new());
        let mut failure = None;
        loop {
            asked.extend(
                left.next().map(|(index, url)| async move { (index, self.client.get_guarded(url, path).await) }),
            );
            let Ok(next) = tokio::time::timeout(HEAD_START, asked.next()).await else { continue };
            let Some((index, answer)) = next else { return failure.map_or_else(needs_dcs, Err) };
            let text = answer.as_ref().ok().filter(|answer| answer.status == 200).map(|answer| &answer.text);
            if let Some(Ok(document)) = text.map(|text| serde_json::from_str(text)) {
                self.preferred.store(index, Ordering::Relaxed);
                return Ok(document);
            }
            // What a member says explains more than the silence of another. All know the same logins.
            let is_answer = answer.as_ref().is_ok_and(|answer| !answer.text.starts_with(['{', '<']));
            match MemberFailure::of(&self.urls[index], answer) {
                denied @ DcsError::Denied { .. } => return Err(denied),
                error if is_answer || failure.is_none() => failure = Some(error),
                DcsError::Unavailable { .. } | DcsError::Refused { .. } | DcsError::Config(_) => {}
            }
        }
    }

    /// Sends a change to the member that answers now. It is never repeated: a lost answer leaves its outcome unknown.
    async fn change(
        &self,
        send: impl AsyncFnOnce(&Client, &str) -> Result<HttpResponse, ClientError>,
    ) -> Result<HttpResponse, DcsError> {
        self.read::<Versioned<Value>>(DcsRead::Runs).await?;
        let url = &self.urls[self.preferred.load(Ordering::Relaxed) % self.urls.len()];
        match send(&self.client, url).await {
            Ok(answer)
                if [200, 409].contains(&answer.status) && answer.refusal != Some(RefusalCode::InvalidDocument) =>
            {
                Ok(answer)
            }
            failed => Err(MemberFailure::of(url, failed)),
        }
    }

    /// `false`: the key has another version.
    async fn write(&self, key: &str, value: impl Serialize, version: Option<Version>) -> Result<bool, DcsError> {
        let (path, body) = (format!("/dcs/{key}"), json!(Versioned { value, version }));
        Ok(self.change(async |client, url| client.put(url, &path, &body).await).await?.status == 200)
    }

    /// As [`OwnEtcd::remove_host`](pgherd_etcd::OwnEtcd::remove_host).
    pub(crate) async fn remove_host(&self, name: &str) -> Result<bool, DcsError> {
        Ok(self.change(async |client, url| client.delete(url, &format!("/hosts/{name}")).await).await?.status == 200)
    }

    /// The token of the recorded invitation with this end.
    pub(crate) async fn token(&self, until: u32) -> Result<String, DcsError> {
        let body = json!({"until": until});
        let answer = self.change(async |client, url| client.post(url, "/invitations", Some(&body)).await).await?;
        let token = answer.json().and_then(|json| Some(json.get("token")?.as_str()?.to_owned()));
        token.ok_or_else(|| MemberFailure::error(Some(&answer), answer.text.clone()))
    }
}

#[async_trait]
impl Dcs for ThroughMembers {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        self.read(DcsRead::Cluster).await
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        self.write("config", document, expected).await
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        self.write("failover", request, expected).await
    }

    async fn read_record(&self, key: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        let Versioned::<Value> { value, version } = match key {
            RecordKey::Operations => self.read(DcsRead::Operations).await?,
            RecordKey::Runs => self.read(DcsRead::Runs).await?,
            RecordKey::Logins | RecordKey::Points => return needs_dcs(),
        };
        Ok((value.to_string().into_bytes(), version))
    }

    async fn write_record(&self, key: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        self.write(key.name(), serde_json::from_slice::<Value>(value).unwrap_or_default(), expected).await
    }

    async fn session_lifetimes(&self, _: &BTreeSet<Session>) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        Ok(BTreeMap::new())
    }

    async fn race_initialize(&self, _: &str) -> Result<bool, DcsError> {
        needs_dcs()
    }

    async fn set_initialize(&self, _: &str) -> Result<(), DcsError> {
        needs_dcs()
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        needs_dcs()
    }

    async fn write_sync(&self, _: &SyncState, _: Option<Version>) -> Result<Option<Version>, DcsError> {
        needs_dcs()
    }

    async fn delete_sync(&self, _: Option<Version>) -> Result<bool, DcsError> {
        needs_dcs()
    }

    async fn write_status(&self, _: &Status) -> Result<(), DcsError> {
        needs_dcs()
    }

    async fn write_history(&self, _: &Value) -> Result<(), DcsError> {
        needs_dcs()
    }

    async fn write_failsafe(&self, _: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        needs_dcs()
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        needs_dcs()
    }
}
