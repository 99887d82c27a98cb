//! What `doctor` says about the settings of roles in the dynamic configuration.

use crate::documents::{HealthFinding, Severity};
use crate::view::Survey;
use pgherd_config::by_role::{PARAMETERS, SettingsRole, keys_in, pending_after_role_change};

use super::all_of;

const TOPIC: &str = "roles";

/// The first version of Patroni that knows them.
const KNOWN_SINCE: [u32; 2] = [4, 2];

/// No findings if no role has settings of its own.
pub(super) fn findings(survey: &Survey) -> Vec<HealthFinding> {
    let (document, cluster) = (&survey.settings.document, &survey.cluster);
    let keys = keys_in(document);
    if keys.is_empty() {
        return Vec::new();
    }
    let is_old = |version: Vec<u32>| version.as_slice() < KNOWN_SINCE.as_slice();
    let old = survey.view.members.iter().filter(|it| !it.runs_pgherd() && it.agent_version().is_some_and(is_old));
    let old = Vec::from_iter(old.map(|member| member.name.as_str()));
    let ignored = (!old.is_empty()).then(|| {
        let text = format!("Patroni before 4.2 ignores {} on {}", all_of(&keys), all_of(&old));
        HealthFinding::new(TOPIC, Severity::Warning, text).next("run these members with pgherd, or a later Patroni")
    });
    let pending = pending_after_role_change(&document.clone().into()).into_iter().map(|(path, text)| {
        HealthFinding::new(TOPIC, Severity::Warning, text).next(format!("pgherdctl edit-config {cluster} -s {path}="))
    });
    let fine = HealthFinding::new(TOPIC, Severity::Ok, format!("roles have their own settings: {}", all_of(&keys)));
    ignored.into_iter().chain(pending).chain([fine]).collect()
}

/// The command that gives parameters these values in a role: where the role has its own, it changes those.
pub(super) fn change(survey: &Survey, role: SettingsRole, parameters: &[(&str, &str)]) -> String {
    let key = role.key(PARAMETERS);
    let own = survey.settings.document.get("postgresql").and_then(|section| section.get(&key));
    let option = |(name, value): &(&str, &str)| match own.and_then(|own| own.get(name)) {
        Some(_) => format!(" -s postgresql.{key}.{name}={value}"),
        None => format!(" -p {name}={value}"),
    };
    format!("pgherdctl edit-config {}{}", survey.cluster, String::from_iter(parameters.iter().map(option)))
}
