//! The replacement of a cluster's certificate authority and passwords: the order, and how far each host has come. An
//! authority is named by the fingerprint of its certificate. Nothing here is a secret.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::citus::{self, COORDINATOR};
use super::member::Member;
use super::view::ClusterView;

/// How long a rotation waits for a host unless its order names another time, in seconds.
pub const USUAL_WAIT: u64 = 150;

/// The groups that share the secrets, the coordinator first. Without workers, it has no number.
pub fn sharing_groups(view: &ClusterView) -> impl Iterator<Item = (Option<u32>, &ClusterView)> {
    let workers = view.workers.iter().filter(|(_, keys)| !citus::has_left(keys));
    let own = (!view.workers.is_empty()).then_some(COORDINATOR);
    std::iter::once((own, view)).chain(workers.map(|(group, keys)| (Some(*group), keys)))
}

/// Their leaders. The error says who has none.
pub fn sharing_leaders(view: &ClusterView) -> Result<Vec<&Member>, String> {
    let lack = |group: Option<u32>| match group {
        Some(group) => format!("group {group} has no leader"),
        None => "the cluster has no leader".to_owned(),
    };
    sharing_groups(view).map(|(group, keys)| keys.leader_member().ok_or_else(|| lack(group))).collect()
}

/// The order of `rotate authority`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RotationOrder {
    /// No other host gets a secret. If it is empty, the agent names those that the cluster has.
    pub hosts: Vec<String>,
    /// The named logins that are not revoked.
    pub keep_logins: Vec<String>,
    /// How long to wait for a host, in seconds; `None`: [`USUAL_WAIT`].
    pub within: Option<u64>,
}

/// How far a host has come with one authority. All hosts reach a stage before any goes on, and hosts of neighbouring
/// stages work together for any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// It knows nothing of it.
    Unprepared,
    /// A member has the new secrets beside the old ones, and accepts both passwords. An arbiter has a new key.
    Prepared,
    /// Its certificate is of the new authority, which the old one has signed. So either `ca.pem` verifies it.
    Certified,
    /// Its `ca.pem` is the new one.
    Trusting,
    /// PostgreSQL has the new passwords, and the member uses them.
    Switched,
    /// It has forgotten the old passwords. An arbiter, which has none, gets here from `Certified`.
    Finished,
}

/// New secrets that a member keeps beside the old ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedAuthority {
    /// Its fingerprint.
    pub id: String,
    /// The hosts for which it was made.
    pub hosts: Vec<String>,
}

/// The files of a host: `GET /authority`, and a part of [`ServiceReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// The authority of its certificate.
    pub issuer: String,
    /// The only authority in its `ca.pem`; empty if there are several.
    pub trusts: String,
    /// Only on a member.
    pub staged: Option<StagedAuthority>,
    /// The public key for an arbiter's next certificate, as PEM.
    pub public_key: Option<String>,
    /// Its files have the staged passwords for the other members.
    pub uses_passwords: bool,
    /// Its PostgreSQL has answered, and lacks the staged passwords.
    pub server_lacks_passwords: bool,
    /// What its programs do not use or show yet. Time may end that.
    pub pending: Option<String>,
    /// Why it cannot take part, and what helps.
    pub obstacle: Option<String>,
    /// What opens the cluster from this host, and is not replaced.
    pub kept: Vec<String>,
    /// It presents a chain to as many earlier authorities as it can, so the next rotation ends the oldest.
    pub is_chain_full: bool,
    /// The addresses from which it may connect.
    pub addresses: Vec<String>,
    /// In a fleet: the authority that its record has. A new one gets there only with a new key of the fleet.
    pub fleet_authority: Option<String>,
}

/// The warning about what none of these hosts replaces; `None`: there is nothing.
pub fn not_replaced<'a>(reports: impl Iterator<Item = &'a HostReport>) -> Option<String> {
    let kept: BTreeSet<&str> = reports.flat_map(|report| &report.kept).map(String::as_str).collect();
    let kept = Some(Vec::from_iter(kept).join(" and ")).filter(|text| !text.is_empty())?;
    Some(format!("a removed host keeps full control until you change {kept} yourself"))
}

impl HostReport {
    /// How far the host has come with this authority.
    pub fn stage(&self, id: &str) -> Stage {
        let is_staged = self.staged.as_ref().is_some_and(|staged| staged.id == id);
        match (self.issuer == id, self.trusts == id) {
            (false, _) if is_staged || self.public_key.is_some() => Stage::Prepared,
            (false, _) => Stage::Unprepared,
            (true, false) => Stage::Certified,
            (true, true) if !is_staged => Stage::Finished,
            (true, true) if self.uses_passwords => Stage::Switched,
            (true, true) => Stage::Trusting,
        }
    }

    /// Whether the key of its fleet, or its copy of that, is from before its authority.
    pub fn has_old_fleet_key(&self) -> bool {
        self.fleet_authority.as_ref().is_some_and(|id| *id != self.trusts)
    }

    /// The staged authority, if the host's certificate is of it.
    pub fn begun(&self) -> Option<&StagedAuthority> {
        self.staged.as_ref().filter(|staged| staged.id == self.issuer)
    }
}

/// The key `/pgherd/rotation`: what the services for etcd are to do on hosts without a member. While it exists, all
/// services report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArbiterOrder {
    /// The new `ca.pem`.
    pub authority: String,
    /// The hosts that make a new key.
    #[serde(rename = "witnesses")]
    pub arbiters: Vec<String>,
    /// By host: the certificate for that key, with its issuers.
    pub certificates: BTreeMap<String, String>,
    /// These hosts replace their `ca.pem`.
    pub trust: bool,
}

/// The key `/pgherd/rotating/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceReport {
    /// Without what only an agent knows.
    pub files: HostReport,
    /// The authority with which its etcd server was started; `None`: it runs none.
    pub server_trusts: Option<String>,
    /// By cluster: the member that is set up on this host.
    pub members: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_for_arbiters_is_stored_as_earlier_versions_store_it() {
        let stored = r#"{"authority":"ca","witnesses":["c"],"certificates":{},"trust":true}"#;
        let order: ArbiterOrder = serde_json::from_str(stored).unwrap();
        assert_eq!(order.arbiters, ["c"]);
        assert_eq!(serde_json::to_string(&order).unwrap(), stored);
    }
}
