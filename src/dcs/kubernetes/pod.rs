//! The labels of a member's pod, which services select by role, and the address in the Endpoints. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::objects::{Object, ObjectNames};
use pgherd_cluster::{PostgresState, Role};
use pgherd_config::KubernetesConfig;

/// The port of PostgreSQL if `ports` is not configured.
const DEFAULT_PORT: u16 = 5432;

/// The labels of the pod of a member with this value. `None` removes a label.
pub(super) fn labels(
    config: &KubernetesConfig,
    is_leader: bool,
    member: &Map<String, Value>,
) -> BTreeMap<String, Option<String>> {
    let text = |key: &str| member.get(key).and_then(Value::as_str).unwrap_or_default();
    let role = Role::parse(text("role"));
    let follows = text("state") == PostgresState::Running.as_str() && role != Some(Role::Primary);
    let (label, plain) = if is_leader {
        let is_standby = role == Some(Role::StandbyLeader);
        let label = if is_standby { &config.standby_leader_label_value } else { &config.leader_label_value };
        (label.as_str(), Role::Primary.as_str())
    } else if follows {
        let is_replica = role == Some(Role::Replica);
        (if is_replica { config.follower_label_value.as_str() } else { text("role") }, text("role"))
    } else {
        ("", "")
    };
    let value = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let mut labels = BTreeMap::from([(config.role_label.clone(), value(label))]);
    if let Some(name) = &config.tmp_role_label {
        labels.insert(name.clone(), value(plain));
    }
    let bootstrap_states = [
        PostgresState::Initdb,
        PostgresState::CustomBootstrap,
        PostgresState::BootstrapStarting,
        PostgresState::CreatingReplica,
    ];
    let is_bootstrapping = bootstrap_states.iter().any(|state| state.as_str() == text("state"));
    let of_bootstrap = |(name, value): (&String, &String)| (name.clone(), is_bootstrapping.then(|| value.clone()));
    labels.extend(config.bootstrap_labels.iter().map(of_bootstrap));
    labels
}

/// The pods of other members that have the leader's label although `me` leads. Workers of Citus have their own leaders.
pub(super) fn mislabelled<'a>(
    config: &KubernetesConfig,
    names: &ObjectNames,
    me: &str,
    pods: impl Iterator<Item = &'a Object>,
) -> Vec<Object> {
    let is_labelled = |pod: &&Object| pod.label(&config.role_label) == Some(&config.leader_label_value);
    pods.filter(is_labelled).filter(|pod| pod.name() != me && names.is_of_own_group(pod)).cloned().collect()
}

/// The `subsets` of the Endpoints while this pod leads. `None`: the pod's address is unknown, and the old value stays.
pub(super) fn subsets(config: &KubernetesConfig, name: &str, pod: &Value) -> Option<Value> {
    let of_pod = |path: &str| pod.pointer(path).and_then(Value::as_str);
    let ip = config.pod_ip.as_deref().or_else(|| of_pod("/status/podIP")).filter(|ip| !ip.is_empty())?;
    let mut address = json!({"ip": ip});
    if let Some(uid) = of_pod("/metadata/uid") {
        address["targetRef"] = json!({"kind": "Pod", "name": name, "namespace": config.namespace, "uid": uid});
    }
    for (field, path) in [("hostname", "/spec/hostname"), ("nodeName", "/spec/nodeName")] {
        if let Some(text) = of_pod(path) {
            address[field] = text.into();
        }
    }
    let mut ports: Vec<Value> = config
        .ports
        .iter()
        .map(
            |port| json!({"name": port.name, "port": port.port, "protocol": port.protocol.as_deref().unwrap_or("TCP")}),
        )
        .collect();
    if ports.is_empty() {
        ports.push(json!({"port": DEFAULT_PORT, "protocol": "TCP"}));
    }
    Some(json!([{"addresses": [address], "ports": ports}]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> KubernetesConfig {
        KubernetesConfig {
            role_label: "role".into(),
            leader_label_value: "primary".into(),
            follower_label_value: "follower".into(),
            standby_leader_label_value: "standby".into(),
            tmp_role_label: Some("tmp".into()),
            bootstrap_labels: BTreeMap::from([("boot".into(), "yes".into())]),
            ..KubernetesConfig::default()
        }
    }

    #[test]
    fn labels_show_the_role() {
        for (is_leader, state, role, wanted) in [
            (true, "running", "primary", ["-", "primary", "primary"]),
            (true, "starting", "replica", ["-", "primary", "primary"]),
            (true, "running", "standby_leader", ["-", "standby", "primary"]),
            (false, "running", "replica", ["-", "follower", "replica"]),
            (false, "running", "demoted", ["-", "demoted", "demoted"]),
            (false, "running", "primary", ["-", "-", "-"]),
            (false, "stopped", "replica", ["-", "-", "-"]),
            (false, "creating replica", "replica", ["yes", "-", "-"]),
        ] {
            let member = json!({"state": state, "role": role});
            let labels = labels(&config(), is_leader, member.as_object().unwrap());
            let found: Vec<_> = labels.values().map(|value| value.as_deref().unwrap_or("-")).collect();
            assert_eq!(found, wanted, "{is_leader} {state} {role}");
        }
    }

    #[test]
    fn a_coordinator_leaves_the_labels_of_the_workers_alone() {
        let pod = |name: &str, group: &str, role: &str| -> Object {
            let labels = json!({"role": role, "citus-group": group});
            serde_json::from_value(json!({"metadata": {"name": name, "resourceVersion": "1", "labels": labels}}))
                .unwrap()
        };
        let pods =
            [pod("a", "0", "primary"), pod("b", "0", "primary"), pod("c", "0", "follower"), pod("w", "1", "primary")];
        let names = ObjectNames::new(&config(), "demo", Some(0));
        let found = mislabelled(&config(), &names, "a", pods.iter());
        assert_eq!(found.iter().map(Object::name).collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn endpoints_contain_the_address_of_the_pod() {
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"nodeName": "n"}, "status": {"podIP": "10.0.0.1"}});
        let subsets = subsets(&config(), "a", &pod).unwrap();
        assert_eq!(subsets[0]["addresses"][0]["ip"], "10.0.0.1");
        assert_eq!(subsets[0]["addresses"][0]["targetRef"]["name"], "a");
        assert_eq!(subsets[0]["ports"], json!([{"port": 5432, "protocol": "TCP"}]));
        assert_eq!(super::subsets(&config(), "a", &json!({})), None);
        let known = KubernetesConfig { pod_ip: Some("10.0.0.2".into()), ..config() };
        assert_eq!(super::subsets(&known, "a", &json!({})).unwrap()[0]["addresses"], json!([{"ip": "10.0.0.2"}]));
    }
}
