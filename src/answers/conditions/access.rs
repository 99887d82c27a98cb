//! Whether the doors of the cluster are locked, and its certificates and secrets are valid.

use serde_json::Value;

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::all_of;
use crate::view::{Survey, counted};
use pgherd_api::rest_backend::{CERTIFICATES, UNUSABLE_SECRETS};

/// So many days before the expiry of a certificate or token, it is a warning.
const WARNING_DAYS: i64 = 30;
const CRITICAL_DAYS: i64 = 7;

kinds! {
    /// Everybody who reaches the REST API of a member may send commands.
    API_OPEN = Kind::risk("access").critical();
    /// Every user of a member's host may send commands.
    API_OPEN_TO_HOST = Kind::risk("access");
    /// An access rule lets users in without a password.
    ACCESS_TRUSTED = Kind::risk("passwords");
    /// `rotate authority` has begun, and is not complete.
    ROTATION_UNFINISHED = Kind::risk("rotation");
    /// A certificate of a member expires within 30 days. It is critical within 7 days.
    CERTIFICATE_EXPIRES = Kind::risk("certificates").alert("PgherdCertificateExpires");
    /// The token for the DCS expires within 30 days. It is critical within 7 days.
    TOKEN_EXPIRES = Kind::risk("token");
    /// The file with a secret is empty or cannot be read.
    SECRET_UNUSABLE = Kind::risk("secrets").alert("PgherdUnusableSecret");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    found.setup("access", "no member is known to take commands from everybody");
    if let Some(names) = facts.members_with(|row| row.report.is_api_open) {
        let text = format!("everyone who reaches the REST API of {} may send commands", all_of(&names));
        let advice = "set restapi.authentication, restapi.allowlist or restapi.verify_client in the members' files";
        found.raise(API_OPEN, text).say(advice);
    }
    if let Some(names) = facts.servers_with(|health| health.is_api_open_to_host) {
        let text = format!("every user of the host of {} may send commands to its REST API", all_of(&names));
        found.raise(API_OPEN_TO_HOST, text).say("set restapi.authentication in the members' files");
    }
    let trusting = facts.healths().filter_map(|(name, health)| Some((name, health.trusting_rules.as_ref()?.first()?)));
    let (names, rules): (Vec<&str>, Vec<&String>) = trusting.unzip();
    if let Some(rule) = rules.first() {
        let text = format!("PostgreSQL of {} lets users in without a password: `{rule}`", all_of(&names));
        let lead = "let postgresql.pg_hba require scram-sha-256, or peer for `local`, in the members' files or by";
        found.raise(ACCESS_TRUSTED, text).next(facts.target().ctl("edit-config", &[]).lead(lead));
    }
    if facts.healths().any(|(_, health)| health.is_rotating) {
        let text = "`rotate authority` is not complete: old files still open the cluster, and no host can join";
        let again = facts.target().ctl("rotate authority", &[]);
        found.raise(ROTATION_UNFINISHED, text).next(match facts.view.site_report() {
            Some(report) if report.writer != report.here => again.lead(format!("in site {}", report.writer)),
            Some(_) | None => again,
        });
    }
    // The members usually have the same token as this program.
    if let Some(end) = facts.store.and_then(|store| store.ok()?.token_expires_at) {
        let advice = "create another one; without a valid token, members cannot renew the leader key";
        expiry(TOKEN_EXPIRES, "the token for the DCS", end.saturating_sub(facts.now), advice, found);
    }
    facts.survey.iter().for_each(|survey| files(survey, facts.now, found));
}

fn files(survey: &Survey, now: i64, found: &mut Found) {
    let field =
        |field| survey.statuses.iter().filter_map(move |(name, it)| Some((name, it.as_ref().ok()?.data.get(field)?)));
    let certificates = field(CERTIFICATES).flat_map(|(name, ends)| {
        ends.as_object().into_iter().flatten().filter_map(move |(setting, end)| Some((end.as_i64()?, setting, name)))
    });
    if let Some((end, setting, member)) = certificates.min() {
        let advice = "replace the file; the agent then uses the new one at once";
        expiry(CERTIFICATE_EXPIRES, &format!("{setting} of {member}"), end.saturating_sub(now), advice, found);
    }
    let secrets = field(UNUSABLE_SECRETS).flat_map(|(name, settings)| {
        let settings = settings.as_array().into_iter().flatten().filter_map(Value::as_str);
        settings.map(move |setting| format!("{setting} of {name}"))
    });
    if let Some(secrets) = some(secrets) {
        let text =
            format!("the file of {} is empty or cannot be read; the agent uses the last secret", all_of(&secrets));
        found.raise(SECRET_UNUSABLE, text).say("write the file again; the agent's log names it");
    }
}

fn expiry(kind: &'static Kind, what: &str, seconds_left: i64, advice: &str, found: &mut Found) {
    let days = seconds_left.div_euclid(24 * 3600);
    let text = match days {
        ..0 => format!("{what} has expired"),
        0 => format!("{what} expires today"),
        days => format!("{what} expires in {}", counted(days, "day")),
    };
    found.setup(kind.topic, &text).value(days as f64).limit(WARNING_DAYS as f64);
    if days < WARNING_DAYS {
        found.raise(kind, text).critical_if(days < CRITICAL_DAYS).say(advice);
    }
}
