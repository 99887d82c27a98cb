//! Asks a member whether it can take part in `rotate authority`, and how far it has come.

use super::client::Client;
use pgherd_cluster::rotation::HostReport;
use pgherd_cluster::{Member, MemberReport};

/// The longest `recovery_min_apply_delay` that a rotation waits for.
const MAX_DELAY_MS: u64 = 30_000;

/// The path of the report, and of the steps.
pub const PATH: &str = "/authority";

/// Asks a member what it has. The error says why it is absent.
pub async fn report_of(client: &Client, member: &Member) -> Result<HostReport, String> {
    let unable = |why: &str| Ok(HostReport { obstacle: Some(why.to_owned()), ..HostReport::default() });
    let api_url = member.api_url().unwrap_or_default();
    if !member.runs_pgherd() {
        return unable("it runs Patroni; replace its certificates and passwords by hand");
    }
    if !api_url.starts_with("https://") {
        return unable("its REST API has no certificate, so the cluster has no authority to replace");
    }
    if MemberReport::of(&member.data).apply_delay_ms.is_some_and(|delay| delay > MAX_DELAY_MS) {
        return unable(
            "it replays with a delay, so it would get the new passwords late; remove its recovery_min_apply_delay \
             for the time of the rotation, or let it leave",
        );
    }
    let answer = client.get_guarded(api_url, PATH).await.map_err(|error| error.to_string())?;
    if answer.status == 403 {
        return unable(&format!(
            "it refuses the request ({:.100}); members need restapi.allowlist_include_members beside an allowlist, and \
             ctl.certfile beside verify_client",
            answer.text
        ));
    }
    if answer.json().is_some_and(|json| json.get("patroni").is_some()) {
        return unable("it runs an earlier version of pgherd; update it, and run `pgherdctl roll`");
    }
    serde_json::from_str(&answer.text)
        .map_err(|_| format!("it answers with code {}: {:.200}", answer.status, answer.text))
}
