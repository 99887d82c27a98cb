//! The settings of section `kubernetes`.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::reader::Section;
use pgherd_cluster::tags::as_integer;

/// The port of an item of `ports` without `port`, as in Patroni.
const DEFAULT_PORT: u16 = 5432;

/// Section `kubernetes`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KubernetesConfig {
    /// Namespace of the cluster's objects, default `default`.
    pub namespace: String,
    /// Labels of all objects of the cluster.
    pub labels: BTreeMap<String, String>,
    /// Name of the label with the cluster's name, default `cluster-name`.
    pub scope_label: String,
    /// Name of the pod label with the member's role, default `role`.
    pub role_label: String,
    /// Value of `role_label` for the leader, default `primary`.
    pub leader_label_value: String,
    /// Value of `role_label` for replicas, default `replica`.
    pub follower_label_value: String,
    /// Value of `role_label` for the leader of a standby cluster, default `primary`.
    pub standby_leader_label_value: String,
    /// Name of a second label with the role, used while the values of `role_label` are migrated.
    pub tmp_role_label: Option<String>,
    /// Additional labels of a pod while it bootstraps.
    pub bootstrap_labels: BTreeMap<String, String>,
    /// Store the state in Endpoints instead of ConfigMaps.
    pub use_endpoints: bool,
    /// IP address of this pod, published in the Endpoints.
    pub pod_ip: Option<String>,
    /// Ports published in the Endpoints.
    pub ports: Vec<ServicePort>,
    /// CA certificate file. `None`: that of the service account.
    pub cacert: Option<String>,
    /// Context in the kubeconfig file, for members outside of a pod.
    pub context: Option<String>,
    /// Path of a kubeconfig file. `None`: the pod's service account, or the default kubeconfig file.
    pub kubeconfig: Option<String>,
    /// HTTP status codes after which a request is retried, in addition to the default ones.
    pub retriable_http_codes: Vec<u16>,
    /// Connect to the API servers directly, not through the `kubernetes` service.
    pub bypass_api_service: bool,
}

/// An item of `kubernetes.ports`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// Name of the port; may be empty when there is only one.
    pub name: String,
    /// Port number.
    pub port: u16,
    /// Protocol. `None`: `TCP`.
    pub protocol: Option<String>,
}

impl KubernetesConfig {
    pub(super) fn read(section: &Section<'_>) -> Self {
        let text = |key: &str, default: &str| section.text(key).unwrap_or_else(|| default.to_owned());
        let codes = section.texts("retriable_http_codes").unwrap_or_default().join(",");
        let code = |text: &str| {
            let code = text.trim().parse().ok().filter(|code| (100..600).contains(code));
            if code.is_none() {
                let path = section.path_of("retriable_http_codes");
                section.warn("retriable_http_codes", format!("{path}: '{text}' is not an HTTP status and is ignored"));
            }
            code
        };
        Self {
            namespace: text("namespace", "default"),
            labels: section.text_map("labels"),
            scope_label: text("scope_label", "cluster-name"),
            role_label: text("role_label", "role"),
            leader_label_value: text("leader_label_value", "primary"),
            follower_label_value: text("follower_label_value", "replica"),
            standby_leader_label_value: text("standby_leader_label_value", "primary"),
            tmp_role_label: section.text("tmp_role_label"),
            bootstrap_labels: section.text_map("bootstrap_labels"),
            use_endpoints: section.flag("use_endpoints", false),
            pod_ip: section.text("pod_ip"),
            ports: ports(section),
            cacert: section.text("cacert"),
            context: section.text("context"),
            kubeconfig: section.text("kubeconfig"),
            retriable_http_codes: codes.split(',').filter(|text| !text.trim().is_empty()).filter_map(code).collect(),
            bypass_api_service: section.flag("bypass_api_service", false),
        }
    }
}

/// A port, also in quotes.
fn port_number(value: &Value) -> Option<u16> {
    as_integer(value).and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)
}

fn ports(section: &Section<'_>) -> Vec<ServicePort> {
    let items = match section.value("ports") {
        Some(Value::Array(items)) => items.as_slice(),
        Some(_) => {
            section.warn("ports", format!("{} is not a list and is ignored", section.path_of("ports")));
            &[]
        }
        None => &[],
    };
    let port = |(index, item): (usize, &Value)| {
        let port = match item {
            Value::Object(item) => {
                item.get("port").filter(|port| !port.is_null()).map_or(Some(DEFAULT_PORT), port_number)
            }
            _ => None,
        };
        if port.is_none() {
            let path = format!("ports.{index}");
            let why = "has no port from 1 to 65535 and is ignored";
            section.warn(&path, format!("{} {why}", section.path_of(&path)));
        }
        let text = |key: &str| item.get(key).and_then(Value::as_str).map(str::to_owned);
        Some(ServicePort { name: text("name").unwrap_or_default(), port: port?, protocol: text("protocol") })
    };
    items.iter().enumerate().filter_map(port).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::Findings;
    use serde_json::json;

    #[test]
    fn defaults_apply_and_invalid_values_are_reported() {
        let findings = Findings::default();
        let document = json!({"kubernetes": {
            "labels": {"app": "pg"}, "use_endpoints": "on", "retriable_http_codes": "429, x",
            "ports": [{"name": "pg", "port": "5433"}, {"name": "default"}, {"name": "none", "port": "x"}, "y"],
        }});
        let section = Section::top(document.as_object().unwrap(), &findings).section("kubernetes");
        let config = KubernetesConfig::read(&section);
        assert!(config.use_endpoints && config.labels["app"] == "pg" && config.role_label == "role");
        let port = |name: &str, port| ServicePort { name: name.into(), port, protocol: None };
        assert_eq!(config.ports, [port("pg", 5433), port("default", 5432)]);
        assert_eq!(config.retriable_http_codes, [429]);
        assert_eq!(findings.into_vec().len(), 3);
    }
}
