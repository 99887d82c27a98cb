//! What `pgherdctl dcs check` reports about Consul.

use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::client::ConsulClient;
use crate::StoreServer;
use crate::keyed::KeyStoreError;

/// Appended to the description of a setting that ends sessions early.
const CONSEQUENCE: &str = "Members run by pgherd wait until the lease of such a leader has ended. Patroni and older \
                           versions of pgherd do not wait: two primaries may accept writes.";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelf {
    config: AgentConfig,
    #[serde(default)]
    debug_config: DebugConfig,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentConfig {
    server: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DebugConfig {
    leave_on_term: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Autopilot {
    cleanup_dead_servers: bool,
}

impl ConsulClient {
    /// Reads a document. `None`: the token may not read it, or it has another form.
    async fn document<T: DeserializeOwned>(&self, path: &[&str]) -> Result<Option<T>, KeyStoreError> {
        let answer = Self::send(self.server_request(Method::GET, path.iter().copied())).await?;
        Ok(if answer.status == 200 { answer.json().ok() } else { None })
    }

    /// Whether Consul ends sessions of this agent's node before their time, because it removes the node: as complete
    /// sentences for the operator.
    pub(super) async fn early_ends(&self) -> Result<Vec<String>, KeyStoreError> {
        let agent = self.document::<AgentSelf>(&["agent", "self"]).await?;
        let autopilot = match &agent {
            Some(agent) if !agent.config.server => None,
            _ => self.document::<Autopilot>(&["operator", "autopilot", "configuration"]).await?,
        };
        Ok(describe_early_ends(agent, autopilot))
    }

    /// Returns the servers, with their state if the token may read it, and remarks for the operator.
    pub(super) async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct AutopilotHealth {
            /// Absent until the leader has looked at the servers for the first time.
            servers: Option<Vec<ServerHealth>>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct ServerHealth {
            address: String,
            version: String,
            serf_status: String,
            leader: bool,
        }
        let path = ["operator", "autopilot", "health"];
        let answer = Self::send(self.server_request(Method::GET, path.into_iter())).await?;
        // 429: a server is unhealthy.
        let is_visible = matches!(answer.status, 200 | 429);
        if let Some(servers) = if is_visible { answer.json::<AutopilotHealth>()?.servers } else { None } {
            let state = |server: &ServerHealth| match (server.serf_status.as_str(), server.leader) {
                ("alive", true) => Ok(format!("Consul {}, leader", server.version)),
                ("alive", false) => Ok(format!("Consul {}", server.version)),
                (status, _) => Err(status.to_owned()),
            };
            let servers = servers.iter().map(|it| StoreServer { address: it.address.clone(), state: state(it) });
            return Ok((servers.collect(), Vec::new()));
        }
        let answer = Self::send(self.server_request(Method::GET, ["status", "peers"].into_iter())).await?;
        if answer.status != 200 {
            return Err(answer.failure());
        }
        let state = Ok("a server of Consul".to_owned());
        let servers = answer.json::<Vec<String>>()?.into_iter();
        let remark = match is_visible {
            true => "Consul has not checked the state of its servers yet.",
            false => "The state of the servers is visible only to a token with `operator = \"read\"`.",
        };
        Ok((servers.map(|address| StoreServer { address, state: state.clone() }).collect(), vec![remark.to_owned()]))
    }

    /// Returns when the configured token expires, in seconds since the epoch; `None`: never, or Consul uses no tokens.
    pub(super) async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct AclToken {
            expiration_time: Option<jiff::Timestamp>,
        }
        let path = ["acl", "token", "self"];
        let answer = Self::send(self.server_request(Method::GET, path.into_iter())).await?;
        match answer.status {
            200 => Ok(answer.json::<AclToken>()?.expiration_time.map(|at| at.as_second())),
            // Access control is off, or there is no token.
            401 | 403 | 404 => Ok(None),
            _ => Err(answer.failure()),
        }
    }
}

fn describe_early_ends(agent: Option<AgentSelf>, autopilot: Option<Autopilot>) -> Vec<String> {
    const AGENT_READ: &str = r#"agent_prefix "" { policy = "read" }"#;
    let unknown = |what: &str, right: &str| {
        format!("Whether Consul ends sessions too early is unknown: {what} is visible only to a token with `{right}`.")
    };
    let Some(agent) = agent else { return vec![unknown("the configuration of the Consul agent", AGENT_READ)] };
    let mut remarks = Vec::new();
    match agent.debug_config.leave_on_term {
        None => remarks.push(unknown("`leave_on_terminate`", AGENT_READ)),
        Some(false) => {}
        Some(true) => remarks.push(format!(
            "When this Consul agent is stopped, Consul ends the session of its member, although `ttl` has not passed \
             (`leave_on_terminate`). {CONSEQUENCE} To avoid this, set `leave_on_terminate = false` in the agent's \
             configuration."
        )),
    }
    match autopilot.filter(|_| agent.config.server) {
        None if agent.config.server => remarks.push(unknown("`cleanup_dead_servers`", r#"operator = "read""#)),
        Some(autopilot) if autopilot.cleanup_dead_servers => remarks.push(format!(
            "This Consul agent is a server. If it fails, Consul removes it and ends the session of its member, although \
             `ttl` has not passed (`cleanup_dead_servers`). {CONSEQUENCE} To avoid this, run `consul operator autopilot \
             set-config -cleanup-dead-servers=false`, or let the members use client agents."
        )),
        Some(_) | None => {}
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_end_sessions_early_are_named() {
        let agent = |server, leave_on_term| {
            Some(AgentSelf { config: AgentConfig { server }, debug_config: DebugConfig { leave_on_term } })
        };
        let autopilot = |cleanup_dead_servers| Some(Autopilot { cleanup_dead_servers });
        let server = "-cleanup-dead-servers=false";
        let stopped = "leave_on_terminate = false";
        for (agent, autopilot, wanted) in [
            (agent(true, Some(false)), autopilot(true), vec![server]),
            (agent(true, Some(true)), autopilot(true), vec![stopped, server]),
            (agent(true, Some(false)), autopilot(false), vec![]),
            (agent(true, Some(false)), None, vec!["unknown: `cleanup_dead_servers`"]),
            (agent(false, Some(true)), None, vec![stopped]),
            (agent(false, Some(false)), None, vec![]),
            (agent(false, None), None, vec!["unknown: `leave_on_terminate`"]),
            (None, None, vec!["unknown: the configuration"]),
        ] {
            let remarks = describe_early_ends(agent, autopilot);
            assert_eq!(remarks.len(), wanted.len(), "{remarks:?}");
            assert!(remarks.iter().zip(&wanted).all(|(remark, words)| remark.contains(words)), "{remarks:?}");
        }
    }
}
