//! The access rules that a group of a Citus cluster has beside the operator's.

use super::PostgresConfig;
use crate::citus::logins;

impl PostgresConfig {
    /// With `citus.trust_certificates`, lets the other groups in. The first rule that fits an address decides, and the
    /// coordinator's clients have passwords, so it lets only itself in.
    pub(super) fn admit_groups(&mut self) {
        let Some(citus) = self.citus.as_ref().filter(|citus| citus.trusts_certificates) else { return };
        let address = match (citus.is_coordinator(), logins::loopback(&self.listen_addresses)) {
            (false, _) => "all".to_owned(),
            (true, Some(own)) => format!("{own}/{}", if own.contains(':') { 128 } else { 32 }),
            (true, None) => return,
        };
        let users = [&self.superuser, &self.replication].into_iter().chain(&self.rewind);
        let roles = Vec::from_iter(users.filter_map(|user| user.username.as_deref()));
        let databases = Vec::from_iter(citus.databases.iter().map(String::as_str));
        for rules in self.pg_hba.iter_mut().chain(self.roles.values_mut().filter_map(|role| role.pg_hba.as_mut())) {
            logins::add_rules(rules, &address, &databases, &roles);
        }
    }
}
