//! The finding about subscriptions that apply no changes.

use super::released::of_servers;
use crate::conditions::logical::SUBSCRIPTION_FAILS;
use crate::documents::HealthFinding;
use crate::view::{ServerReports, Survey};
use pgherd_cluster::ClusterView;

#[doc(hidden)]
pub fn stopped(cluster: &str, view: &ClusterView, reports: &ServerReports) -> Option<HealthFinding> {
    of_servers(&Survey::new(cluster, view.clone(), Default::default()), reports).finding_of(&[SUBSCRIPTION_FAILS])
}
