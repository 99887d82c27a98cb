//! What the Helm chart makes of its values without Kubernetes. `tests/servers/container/kubernetes` runs it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pgherd::config::parameters::CONTROLLED;
use pgherd::config::yaml;
use serde_json::{Value, json};

use crate::support::helm::try_render;

fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/kubernetes/chart")
}

/// The objects by kind and name.
fn objects(chart: &Path, values: &Value) -> BTreeMap<String, Value> {
    let manifests = try_render(chart, values).expect("Helm is installed").unwrap();
    let id = |it: &Value| format!("{} {}", it["kind"].as_str().unwrap(), it["metadata"]["name"].as_str().unwrap());
    manifests.split("\n---\n").map(|text| yaml::read(text).unwrap()).map(|object| (id(&object), object)).collect()
}

fn settings(values: &Value, file: &str) -> Value {
    yaml::read(objects(&chart(), values)["ConfigMap pgherd-settings"]["data"][file].as_str().unwrap()).unwrap()
}

#[test]
fn plain_manifests_need_no_hook_and_keep_their_selectors() {
    let plain = objects(&chart(), &json!({"createSecret": true}));
    assert!(plain.values().all(|it| it["metadata"]["annotations"]["helm.sh/hook"].is_null() && it["kind"] != "Secret"));
    assert_eq!(plain["StatefulSet pgherd"]["spec"]["updateStrategy"], Value::Null);
    let labelled = objects(&chart(), &json!({"labels": {"common": {"team": "shop"}}, "podLabels": {"tier": "data"}}));
    for service in ["Service pgherd", "Service pgherd-replicas", "Service pgherd-members"] {
        assert_eq!(labelled[service]["spec"], plain[service]["spec"]);
    }
    assert_eq!(labelled["ConfigMap pgherd-settings"], plain["ConfigMap pgherd-settings"]);
}

#[test]
fn the_parameters_that_the_cluster_controls_go_into_the_dynamic_configuration() {
    let parameters = Value::from_iter(CONTROLLED.iter().filter_map(|it| Some((it.name, it.default?))));
    let file = settings(&json!({"config": {"postgresql": {"parameters": parameters}}}), "overrides.yml");
    assert_eq!(file["bootstrap"]["dcs"]["postgresql"]["parameters"], parameters);
    assert_eq!(file["postgresql"]["parameters"], json!({}));
}

#[test]
fn the_agent_uses_the_socket_only_if_the_access_rules_admit_it() {
    let own = json!(["hostssl all all all scram-sha-256"]);
    for (postgresql, has_socket) in [
        (json!({"pg_hba": own}), true),
        (json!({"pg_hba_replica": own, "pg_ident": ["a b c"]}), true),
        (json!({"pg_hba": []}), false),
        (json!({"pg_hba": ["hostssl all all all cert map=shared"]}), false),
        (json!({"parameters": {"hba_file": "/etc/rules"}}), false),
    ] {
        let values = json!({"config": {"postgresql": postgresql}});
        assert_eq!(settings(&values, "defaults.yml")["postgresql"]["use_unix_socket"] == true, has_socket, "{values}");
        for lines in settings(&values, "overrides.yml")["postgresql"].as_object().unwrap().values() {
            assert_eq!(lines[0].to_string().contains("pod"), has_socket, "{values}");
        }
    }
}

#[test]
fn an_affinity_is_added_to_the_rule_for_separate_nodes() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let pod = json!({"affinity": {"podAntiAffinity": {REQUIRED: [{"topologyKey": "rack"}]}}});
    for (is_separate, keys) in [(None, json!(["kubernetes.io/hostname", "rack"])), (Some(false), json!(["rack"]))] {
        let set = &objects(&chart(), &json!({"pod": pod, "separateNodes": is_separate}))["StatefulSet pgherd"];
        let terms = set["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"][REQUIRED].as_array().unwrap();
        assert_eq!(Value::from_iter(terms.iter().map(|term| term["topologyKey"].clone())), keys);
    }
}

#[test]
fn a_parent_chart_has_two_clusters() {
    let parent = tempfile::tempdir().unwrap();
    let child = |it: &str| json!({"name": "pgherd", "version": "*", "alias": it, "condition": format!("{it}.enabled")});
    let dependencies = ["one", "two", "off"].map(child);
    let file = json!({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies});
    fs::write(parent.path().join("Chart.yaml"), file.to_string()).unwrap();
    fs::create_dir(parent.path().join("charts")).unwrap();
    std::os::unix::fs::symlink(chart(), parent.path().join("charts/pgherd")).unwrap();
    let named = |name: &str| json!({"enabled": true, "fullnameOverride": name});
    let all = objects(parent.path(), &json!({"one": named("a"), "two": named("b"), "off": {"enabled": false}}));
    assert_eq!(all.len(), 2 * objects(&chart(), &json!({})).len());
    assert_eq!(all["Service b"]["spec"]["selector"]["cluster-name"], "b");
    let unnamed = json!({"one": {"enabled": true}, "two": {"enabled": true}, "off": {"enabled": false}});
    let refusal = try_render(parent.path(), &unnamed).expect("Helm is installed").unwrap_err();
    assert!(refusal.contains("give each its own fullnameOverride"), "{refusal}");
}

#[test]
fn values_that_cannot_work_are_refused() {
    for (values, advice) in [
        (json!({"fullnameOverride": "a".repeat(53)}), "more than 52 characters"),
        (json!({"podLabels": {"role": "primary"}}), "remove podLabels.role"),
        (json!({"podLabels": {"cluster-name": "other"}}), "remove podLabels.cluster-name"),
        (json!({"replicas": 0, "storage": {"ephemeral": true}}), "would delete all data"),
        (json!({"pgbouncer": {"enabled": true}}), "declare one"),
        (json!({"config": {"scope": "other"}}), "remove config.scope"),
    ] {
        let refusal = try_render(&chart(), &values).expect("Helm is installed").unwrap_err();
        assert!(refusal.contains(advice), "{refusal}");
    }
}
