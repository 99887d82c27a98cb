//! The member as a service in Consul's catalogue, as Patroni registers it (`patroni/dcs/consul.py`). DNS resolves the
//! leader as `primary.SCOPE.service.consul`.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Url;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::client::ConsulClient;
use crate::keyed::KeyStoreError;
use pgherd_cluster::Session;
use pgherd_config::{ConsulConfig, Secret};

/// Maximum length of the service name: the 253 characters of a DNS name without `replica.` and `.service.consul`.
const MAX_NAME: usize = 230;

/// The tags by which clients find a member of a role. Patroni also sets `master`.
const ROLE_TAGS: [&str; 3] = ["primary", "replica", "standby-leader"];

/// The last state that was sent to the local Consul agent.
#[derive(Clone, Debug, PartialEq)]
enum ServiceRegistration {
    /// The service was registered with this definition and token.
    Registered(Value, Option<Secret>),
    /// The service was deregistered.
    Deregistered,
}

/// What is known about the service in Consul.
struct KnownService {
    registration: ServiceRegistration,
    /// Consul may have removed the service when one of these two has changed.
    session: Option<Session>,
    state: String,
    /// When Consul was known to have this registration.
    seen_at: Instant,
}

/// What an update has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Nothing,
    /// Ask Consul what it has, and correct that if it differs.
    Compare,
    Send,
}

/// Keeps the service consistent with the value of the member key.
pub(super) struct Service {
    name: String,
    id: String,
    /// `None`: no request has succeeded yet.
    known: Mutex<Option<KnownService>>,
    /// When the last request was sent that had no answer in time. Consul may apply it after later ones.
    unanswered: Mutex<Option<Instant>>,
    /// Why the last request failed; `None`: it succeeded.
    failure: Mutex<Option<String>>,
}

impl Service {
    pub(super) fn new(scope: &str, member: &str) -> Self {
        Self {
            name: service_name(scope),
            id: format!("{scope}/{member}"),
            known: Mutex::default(),
            unanswered: Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Records the result of a request. Returns whether to log it: not if the last request failed for the same reason.
    fn record_result(&self, failure: Option<&str>) -> bool {
        let mut last = self.failure.lock();
        let is_new = failure.is_some() && last.as_deref() != failure;
        *last = failure.map(str::to_owned);
        is_new
    }

    /// Registers or deregisters the member if something has changed, or if Consul has something else: it removes the
    /// service after the check has failed for long, an agent with a new data directory has no services, and an earlier
    /// request may have arrived late. A failure is logged once, and each further update tries again.
    pub(super) async fn update(
        &self,
        client: &ConsulClient,
        member: &Map<String, Value>,
        session: Option<Session>,
        ttl: Duration,
    ) {
        let access = client.access();
        let state = member.get("state").and_then(Value::as_str).unwrap_or_default();
        let Some(desired) = self.desired(&access.config, member, ttl) else {
            if let Some(known) = self.known.lock().as_mut() {
                known.state = state.to_owned();
            }
            return;
        };
        let may_be_outdated = self.may_be_outdated(ttl);
        let answer = match self.task(&desired, session.as_ref(), state, ttl) {
            // A member that has never registered a service need not deregister it.
            _ if !access.config.register_service && !may_be_outdated && self.known.lock().is_none() => return,
            Task::Nothing => return,
            Task::Send => self.send(client, &desired).await,
            Task::Compare => match client.service(&self.id).await {
                Ok(found) if is_registered(&desired, found.as_ref(), may_be_outdated) => Ok(()),
                Ok(found) => {
                    let entry = if found.is_some() { "an outdated entry" } else { "no entry" };
                    tracing::info!(service = self.id, "Consul has {entry} for the service; this is corrected");
                    self.send(client, &desired).await
                }
                // The next update asks again.
                Err(_) => return,
            },
        };
        match answer {
            Ok(()) => {
                let (state, seen_at) = (state.to_owned(), Instant::now());
                *self.known.lock() = Some(KnownService { registration: desired, session, state, seen_at });
                self.record_result(None);
            }
            Err(failure) => {
                let reason = failure.reason();
                if self.record_result(Some(&reason)) {
                    tracing::warn!(error = reason, service = self.id, "the service could not be kept up to date");
                }
            }
        }
    }

    /// Whether an earlier request may have replaced the last one.
    fn may_be_outdated(&self, ttl: Duration) -> bool {
        self.unanswered.lock().is_some_and(|at| at.elapsed() < ttl)
    }

    fn task(&self, desired: &ServiceRegistration, session: Option<&Session>, state: &str, ttl: Duration) -> Task {
        let is_unwanted = *desired == ServiceRegistration::Deregistered;
        match &*self.known.lock() {
            Some(known) if known.registration != *desired => Task::Send,
            _ if self.may_be_outdated(ttl) => Task::Compare,
            // After a restart of the agent, the service of the previous one may still be there.
            None if is_unwanted => Task::Compare,
            None => Task::Send,
            Some(_) if is_unwanted => Task::Nothing,
            Some(known) if known.session.as_ref() != session || known.state != state => Task::Send,
            Some(known) if known.seen_at.elapsed() < ttl => Task::Nothing,
            Some(_) => Task::Compare,
        }
    }

    /// Sends the registration. The caller may drop this call at a timeout.
    async fn send(&self, client: &ConsulClient, desired: &ServiceRegistration) -> Result<(), KeyStoreError> {
        let before = self.unanswered.lock().replace(Instant::now());
        let answer = match desired {
            ServiceRegistration::Registered(service, _) => client.change_service(&["register"], Some(service)).await,
            ServiceRegistration::Deregistered => client.change_service(&["deregister", &self.id], None).await,
        };
        if !matches!(answer, Err(KeyStoreError::NoResponse(_))) {
            *self.unanswered.lock() = before;
        }
        answer
    }

    /// The service that matches the member's value. `None`: leave it unchanged.
    fn desired(
        &self,
        config: &ConsulConfig,
        member: &Map<String, Value>,
        ttl: Duration,
    ) -> Option<ServiceRegistration> {
        let text = |key: &str| member.get(key).and_then(Value::as_str);
        let state = text("state")?;
        if !config.register_service || state == "stopped" {
            return Some(ServiceRegistration::Deregistered);
        }
        let role = text("role").filter(|role| matches!(*role, "primary" | "replica" | "standby_leader"))?;
        if state != "running" {
            return None;
        }
        let role_tag = role.replace('_', "-");
        let server = Url::parse(text("conn_url")?).ok()?;
        let mut check = Url::parse(text("api_url")?).ok()?;
        check.set_path(&role_tag);
        let mut tags = config.service_tags.clone();
        tags.sort_unstable();
        tags.push(role_tag);
        if role == "primary" {
            tags.push("master".to_owned());
        }
        let mut service = json!({
            "Name": self.name,
            "ID": self.id,
            "Address": server.host_str()?.trim_matches(['[', ']']),
            "Tags": tags,
            "Check": {
                "HTTP": check.as_str(),
                "Interval": config.service_check_interval,
                "DeregisterCriticalServiceAfter": format!("{}s", 5 * ttl.as_secs()),
            },
        });
        if let Some(port) = server.port() {
            service["Port"] = port.into();
        }
        // Consul 1.8 does not support this field and rejects the whole definition.
        if let Some(name) = &config.service_check_tls_server_name {
            service["Check"]["TLSServerName"] = name.as_str().into();
        }
        Some(ServiceRegistration::Registered(service, config.token.clone()))
    }
}

/// Whether Consul's entry matches. Other programs may have added tags at the Consul agent, so usually only the tags of
/// the role count. `exactly`: all tags do.
fn is_registered(desired: &ServiceRegistration, found: Option<&Value>, exactly: bool) -> bool {
    let (wanted, found) = match (desired, found) {
        (ServiceRegistration::Registered(wanted, _), Some(found)) => (wanted, found),
        (ServiceRegistration::Registered(..), None) => return false,
        (ServiceRegistration::Deregistered, found) => return found.is_none(),
    };
    let tags = |service: &Value| -> BTreeSet<String> {
        let tags = service["Tags"].as_array().into_iter().flatten().filter_map(Value::as_str);
        tags.filter(|tag| exactly || ROLE_TAGS.contains(tag)).map(str::to_owned).collect()
    };
    let port = |service: &Value| service["Port"].as_u64().unwrap_or_default();
    wanted["Address"] == found["Address"] && port(wanted) == port(found) && tags(wanted) == tags(found)
}

/// Converts the scope into a name that is valid in DNS, as Patroni does.
fn service_name(scope: &str) -> String {
    let letter = |c: char| match c {
        'a'..='z' | '0'..='9' | '-' => c.to_string(),
        '.' | ' ' | '_' => "-".to_owned(),
        _ => format!("u{:04}", u32::from(c)),
    };
    scope.to_lowercase().chars().map(letter).collect::<String>().chars().take(MAX_NAME).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_becomes_a_dns_name() {
        assert_eq!(service_name("My_Cluster.1 x"), "my-cluster-1-x");
        assert_eq!(service_name("é/a"), "u0233u0047a");
        assert_eq!(service_name(&"x".repeat(300)).len(), MAX_NAME);
    }

    #[test]
    fn a_failure_is_logged_again_only_with_another_reason_or_after_a_success() {
        let service = Service::new("demo", "a");
        let results = [Some("denied"), Some("denied"), Some("timeout"), None, Some("timeout")];
        let logged = results.map(|failure| service.record_result(failure));
        assert_eq!(logged, [true, false, true, false, true]);
    }
}
