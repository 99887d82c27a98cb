//! Finds the agent of the member whose configuration this command uses, and the error with which it has ended.

use std::time::Duration;

use crate::Context;
use pgherd_config::OperatorConfig;
use pgherd_service::last_error::LastError;

/// Time limit for the status of an agent on this host.
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);

/// The member that a configuration describes.
pub(super) struct OwnMember {
    pub(super) name: String,
    /// `None`: the configuration has no address of the REST API.
    pub(super) api_url: Option<String>,
}

impl OwnMember {
    /// `None`: these are no member's settings.
    pub(super) fn of(settings: &OperatorConfig) -> Option<Self> {
        let text = |key: &str| settings.document.get("restapi")?.get(key)?.as_str();
        let scheme = if settings.ctl.has_tls_server { "https" } else { "http" };
        let api_url = text("connect_address").or(text("listen")).map(|address| format!("{scheme}://{address}/patroni"));
        Some(Self { name: settings.document.get("name")?.as_str()?.to_owned(), api_url })
    }

    /// `None`: nothing answers. Another program may have the member's port, so the status must name the member.
    async fn answers(&self, context: &Context<'_>) -> Option<bool> {
        let status = context.api(STATUS_TIMEOUT).ok()?.node_status(self.api_url.as_ref()?).await.ok()?;
        let said = status.data.get("patroni")?;
        Some(said["name"] == self.name && said["scope"].as_str() == context.settings.scope.as_deref())
    }
}

/// Returns the name of this host's member, which belongs to the configured scope, and the last error of its agent.
/// `None`: the agent runs or was stopped cleanly, or the command does not use the file of a member on this host.
pub(crate) async fn read(context: &Context<'_>) -> Option<(String, String)> {
    let member = OwnMember::of(&context.settings)?;
    let error = LastError::of(&context.config_path()?).read()?;
    // An error also exists in the first seconds of the next agent, and after a second agent was started by mistake.
    (member.answers(context).await != Some(true)).then_some((member.name, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_address_follows_from_the_members_file() {
        let with_tls = json!({"listen": "*:1", "connect_address": "h:2", "certfile": "node.pem"});
        for (document, expected) in [
            (json!({"restapi": {"listen": "h:1"}}), None),
            (json!({"name": "a"}), Some(None)),
            (json!({"name": "a", "restapi": {"listen": "h:1"}}), Some(Some("http://h:1/patroni"))),
            (json!({"name": "a", "restapi": with_tls}), Some(Some("https://h:2/patroni"))),
        ] {
            let member = OwnMember::of(&OperatorConfig::from_document(document.as_object().unwrap().clone()).0);
            assert_eq!(member.as_ref().map(|member| member.api_url.as_deref()), expected, "{document}");
        }
    }
}
