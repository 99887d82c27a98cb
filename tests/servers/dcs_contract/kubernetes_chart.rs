//! The Helm chart: a real API server accepts every field, and the chart's settings and permissions are sufficient for a
//! member.

use std::collections::BTreeMap;
use std::path::Path;

use kube::core::Request;
use kube::core::params::ListParams;
use pgherd::config::recommended::weaknesses;
use pgherd::config::{DcsConfig, Dynamic, Etcd3Config, KubernetesConfig, LocalConfig, PostgresConfig, overlay, yaml};
use pgherd::dcs::{ClusterLocation, connect_as_member, open_health_check};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use crate::dcs_contract::backend::object;
use crate::dcs_contract::cases_notifications::SOON;
use crate::dcs_contract::kubernetes::TIMING;
use crate::dcs_contract::kubernetes_servers::create_token;
use crate::support::helm;
use crate::support::kubernetes::{Server, own_address};
use crate::support::wait::Wait;

/// The first pod of the StatefulSet, and its address.
const POD: &str = "pgherd-0";
const POD_IP: &str = "10.1.2.3";

/// The values of the tested releases, by their namespaces. `etcd`: the address of an etcd.
fn releases(etcd: &str) -> [(&'static str, Value); 5] {
    let other_values = json!({
        "image": "registry.example.com/pgherd:1", "replicas": 1, "secret": "passwords", "user": null, "resources": null,
        "storage": {"size": "1Ti", "class": "fast"},
        "config": {"restapi": {"certfile": "/etc/pgherd-secrets/tls.crt", "keyfile": "/etc/pgherd-secrets/tls.key"}},
        "pod": {"nodeSelector": {"disk": "fast"}, "tolerations": [{"key": "database", "operator": "Exists"}]},
        "annotations": {"prometheus.io/scrape": "true"},
        "restapiClients": [{"namespaceSelector": {"matchLabels": {"team": "monitoring"}}}],
        "serviceMonitor": {"enabled": true, "labels": {"release": "prometheus"}, "endpoint": {"interval": "15s"}},
        "backups": {"persistentVolumeClaim": {"claimName": "backups"}},
    });
    let roles = json!({"app": {"password_file": "/etc/pgherd-secrets/app"}});
    let ephemeral = json!({
        "storage": {"ephemeral": true}, "restapiClients": [], "tls": {"secret": "issued"}, "podLabels": {"team": "shop"},
        "pgbouncer": {"enabled": true}, "config": {"postgresql": {"declared": {"roles": roles}}},
        "service": {"type": "LoadBalancer", "annotations": {"internal": "true"}},
        "serviceAccount": {"annotations": {"role": "backups"}}, "sidecars": [{"name": "exporter", "image": "exporter"}],
        "volumes": [{"name": "more", "emptyDir": {}}], "volumeMounts": [{"name": "more", "mountPath": "/more"}],
    });
    // The pods of Zalando's operator.
    let taken_over = json!({
        "labels": {"common": {"application": "spilo"}, "role": "spilo-role", "primary": "master"},
        "storage": {"name": "pgdata"}, "user": 101, "group": 103, "config": {"kubernetes": {"use_endpoints": true}},
    });
    let with_etcd = json!({
        "etcd3": {"hosts": [etcd], "tlsSecret": "etcd-tls", "credentialsSecret": "etcd-login"},
    });
    [
        ("chart", json!({})),
        ("chart-with-values", other_values),
        ("chart-without-volumes", ephemeral),
        ("chart-taken-over", taken_over),
        ("chart-with-etcd", with_etcd),
    ]
}

pub(crate) async fn members_run_with_the_charts_manifests(server: &Server) {
    create_service_monitors(server).await;
    for (namespace, values) in releases(&server.etcd.address()) {
        // Another thread waits for Helm, because other tests measure time on this one.
        let rendered = tokio::task::spawn_blocking(move || helm::render(&values)).await.unwrap();
        let Some(manifests) = rendered else { return };
        server.post("/api/v1/namespaces", json!({"metadata": {"name": namespace}}).to_string(), "json").await;
        let mut objects = BTreeMap::new();
        for text in manifests.split("\n---\n") {
            let object = yaml::read(text).unwrap();
            let id = create(server, namespace, &object).await;
            objects.insert(id, object);
        }
        if let Some(monitor) = objects.get("ServiceMonitor pgherd") {
            // As `pgherdctl generate prometheus` sets them for the same alert rules.
            let labels = json!([
                {"targetLabel": "job", "replacement": "pgherd-pgherd"},
                {"targetLabel": "scope", "replacement": "pgherd"},
            ]);
            assert_eq!(monitor["spec"]["endpoints"][0]["relabelings"], labels);
        }
        let environment = create_pod(server, namespace, &objects["StatefulSet pgherd"]["spec"]["template"]).await;
        let settings = &objects["ConfigMap pgherd-settings"];
        let local = read_settings(settings, &environment);
        if matches!(local.dcs, DcsConfig::Etcd3(_)) {
            lead_in_etcd(&local, &objects["StatefulSet pgherd"]["spec"]["template"]).await;
            let script = settings["data"]["label-pod"].as_str().unwrap();
            label_pod(server, namespace, script, &environment).await;
        } else {
            lead(server, namespace, &local).await;
        }

        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let pod = server.get(&pods, POD).await.unwrap();
        let labels = &pod["metadata"]["labels"];
        let is_selected_by = |service: &str| {
            let selector = objects[service]["spec"]["selector"].as_object().unwrap();
            selector.iter().all(|(name, value)| labels[name] == *value)
        };
        if objects["Service pgherd"]["spec"]["selector"].is_null() {
            let endpoints = server.get(&pods.replace("pods", "endpoints"), "pgherd").await.unwrap();
            let subset = &endpoints["subsets"][0];
            assert_eq!(
                (&subset["addresses"][0]["ip"], &subset["ports"][0]["name"]),
                (&json!(POD_IP), &json!("postgresql"))
            );
            assert_eq!(labels["spilo-role"], "master");
        } else {
            assert!(is_selected_by("Service pgherd"), "{labels}");
        }
        assert!(is_selected_by("Service pgherd-members"), "{labels}");
        assert!(!is_selected_by("Service pgherd-replicas"), "{labels}");
    }
}

/// Creates the resource of Prometheus' operator, with the fields that the chart uses.
async fn create_service_monitors(server: &Server) {
    let text = json!({"type": "string"});
    let selector = json!({"type": "object", "properties": {
        "matchLabels": {"type": "object", "additionalProperties": text},
    }});
    let relabeling = json!({"type": "object", "properties": {"targetLabel": text, "replacement": text}});
    let endpoint = json!({"type": "object", "properties": {
        "port": text, "path": text, "scheme": text, "interval": text, "honorLabels": {"type": "boolean"},
        "relabelings": {"type": "array", "items": relabeling},
    }});
    let spec = json!({"type": "object", "properties": {
        "selector": selector, "endpoints": {"type": "array", "items": endpoint},
    }});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let definition = json!({
        "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com", "scope": "Namespaced",
            "names": {"plural": "servicemonitors", "singular": "servicemonitor", "kind": "ServiceMonitor"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    server.post(definitions, definition.to_string(), "json").await;
    let list = Request::new("/apis/monitoring.coreos.com/v1/servicemonitors").list(&ListParams::default()).unwrap();
    let mut wait = Wait::at_most(SOON);
    while let Err(error) = server.admin.request::<Value>(list.clone()).await {
        assert!(wait.pause().await, "the server does not serve the new resource: {error}");
    }
}

/// Creates an object and returns its kind and name. Asserts that the server has stored every field, because it
/// silently drops unknown ones.
async fn create(server: &Server, namespace: &str, object: &Value) -> String {
    let path = server.create(namespace, object).await;
    let name = object["metadata"]["name"].as_str().unwrap();
    let stored = server.get(&path, name).await.unwrap();
    let id = format!("{} {name}", object["kind"].as_str().unwrap());
    assert_contains(&stored, object, &id);
    id
}

/// Asserts that `stored` has the fields of `sent`. The server adds others, and it appends tolerations and volumes to
/// the lists of a pod.
fn assert_contains(stored: &Value, sent: &Value, place: &str) {
    match (stored, sent) {
        (Value::Object(stored), Value::Object(sent)) => {
            for (key, value) in sent {
                assert_contains(stored.get(key).unwrap_or(&Value::Null), value, &format!("{place}.{key}"));
            }
        }
        (Value::Array(stored), Value::Array(sent)) if stored.len() >= sent.len() => {
            for (index, (stored, sent)) in stored.iter().zip(sent).enumerate() {
                assert_contains(stored, sent, &format!("{place}.{index}"));
            }
        }
        _ => assert_eq!(stored, sent, "{place}"),
    }
}

/// Creates the first pod as the controller of the StatefulSet does. Returns its environment variables.
async fn create_pod(server: &Server, namespace: &str, template: &Value) -> BTreeMap<String, String> {
    let mut pod = template.clone();
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod["metadata"]["name"] = POD.into();
    // The first mount is that of the data.
    let data = pod["spec"]["containers"][0]["volumeMounts"][0]["name"].as_str().unwrap().to_owned();
    let volumes = pod["spec"]["volumes"].as_array_mut().unwrap();
    if volumes.iter().all(|volume| volume["name"] != data.as_str()) {
        volumes.push(json!({"name": data, "persistentVolumeClaim": {"claimName": format!("{data}-{POD}")}}));
    }
    create(server, namespace, &pod).await;

    let value = |variable: &Value| match variable.pointer("/valueFrom/fieldRef/fieldPath").and_then(Value::as_str) {
        Some("metadata.name") => POD.to_owned(),
        Some("metadata.namespace") => namespace.to_owned(),
        Some("spec.nodeName") => "node1".to_owned(),
        Some("status.podIP") => POD_IP.to_owned(),
        Some(other) => panic!("the test does not know {other}"),
        None if variable.pointer("/valueFrom/secretKeyRef/key").is_some() => "from-secret".to_owned(),
        None => variable["value"].as_str().unwrap().replace("$(POD_IP)", POD_IP),
    };
    let variables = pod["spec"]["containers"][0]["env"].as_array().unwrap();
    variables.iter().map(|variable| (variable["name"].as_str().unwrap().to_owned(), value(variable))).collect()
}

/// Reads the settings as the agent does. Asserts that there is nothing to report about them.
fn read_settings(config_map: &Value, environment: &BTreeMap<String, String>) -> LocalConfig {
    let files = config_map["data"].as_object().unwrap().iter().filter(|(name, _)| name.ends_with(".yml"));
    let files: Vec<_> = files.map(|(name, text)| (name.clone(), text.as_str().unwrap().to_owned())).collect();
    let mut merged = overlay::assemble(&files, environment).unwrap();
    merged.read_secrets(environment, &mut |_| Ok(Some("secret".to_owned()))).unwrap();
    let (local, mut findings, _) = LocalConfig::from_merged(merged).unwrap();
    let dynamic = local.bootstrap.as_ref().unwrap().dcs.clone();
    let (postgres, more) = PostgresConfig::build(&local, &dynamic).unwrap();
    findings.extend(more);
    findings.extend(weaknesses(&local, &postgres, &Dynamic::from_document(&dynamic).0));
    assert!(findings.is_empty(), "{findings:?}");
    assert!(local.restapi.connect_address.starts_with(POD_IP), "{:?}", local.restapi);
    local
}

/// Connects as the chart's service account, and takes the leader key.
async fn lead(server: &Server, namespace: &str, local: &LocalConfig) {
    let DcsConfig::Kubernetes(config) = &local.dcs else { panic!("{:?}", local.dcs) };
    let kubeconfig = Some(server.kubeconfig(namespace, &server.address()));
    let config = DcsConfig::Kubernetes(Box::new(KubernetesConfig { kubeconfig, ..KubernetesConfig::clone(config) }));
    let place = ClusterLocation { namespace: &local.namespace, scope: &local.scope, citus_group: None };
    let health = open_health_check(&config, &place, TIMING).unwrap();
    let mut wait = Wait::at_most(SOON);
    loop {
        let missing: Vec<String> = match health.check_health().await {
            Ok(health) => health.permissions.into_iter().filter(|it| !it.is_granted).map(|it| it.what).collect(),
            Err(error) => vec![error.to_string()],
        };
        if missing.is_empty() {
            break;
        }
        // The server applies new permissions with a delay.
        assert!(wait.pause().await, "the role of the chart lacks permissions: {missing:?}");
    }
    let member = connect_as_member(&config, &place, local.name.clone(), TIMING).unwrap();
    assert!(member.acquire_leader(None).await.unwrap());
    member.touch_member(&object(json!({"state": "running", "role": "primary"}))).await.unwrap();
}

/// Asserts that the settings for etcd name files that the pods mount. Takes the leader key, without TLS and login.
async fn lead_in_etcd(local: &LocalConfig, template: &Value) {
    let DcsConfig::Etcd3(config) = &local.dcs else { panic!("{:?}", local.dcs) };
    assert!(config.is_https && config.username.as_deref() == Some("from-secret"), "{config:?}");
    assert!(config.password.is_some(), "{config:?}");
    let mounts = template["spec"]["containers"][0]["volumeMounts"].as_array().unwrap();
    for (file, name) in [(&config.cacert, "ca.crt"), (&config.cert, "tls.crt"), (&config.key, "tls.key")] {
        let directory = file.as_deref().and_then(|file| file.strip_suffix(name)).unwrap().trim_end_matches('/');
        assert!(mounts.iter().any(|mount| mount["mountPath"] == directory), "{file:?} is not mounted");
    }
    let plain = DcsConfig::Etcd3(Etcd3Config { hosts: config.hosts.clone(), ..Etcd3Config::default() });
    let place = ClusterLocation { namespace: &local.namespace, scope: &local.scope, citus_group: None };
    let member = connect_as_member(&plain, &place, local.name.clone(), TIMING).unwrap();
    assert!(member.acquire_leader(None).await.unwrap());
}

/// Runs the script by which members label their pods if the state of the cluster is in etcd, with the token of the
/// chart's service account. At the end, the pod is labelled as the primary.
async fn label_pod(server: &Server, namespace: &str, script: &str, environment: &BTreeMap<String, String>) {
    let account = tempfile::tempdir().unwrap();
    let kubeconfig = std::fs::read_to_string(server.kubeconfig(namespace, &server.address())).unwrap();
    let kubeconfig: Value = serde_json::from_str(&kubeconfig).unwrap();
    let ca = Path::new(kubeconfig["clusters"][0]["cluster"]["certificate-authority"].as_str().unwrap());
    std::fs::copy(ca, account.path().join("ca.crt")).unwrap();
    std::fs::write(account.path().join("token"), create_token(server, namespace, "label-pod").await).unwrap();
    let script = script.replace("/var/run/secrets/kubernetes.io/serviceaccount", account.path().to_str().unwrap());
    for (event, role, label) in [
        ("on_start", "replica", json!("replica")),
        ("on_stop", "replica", Value::Null),
        ("on_role_change", "primary", json!("primary")),
    ] {
        let mut command = Command::new("sh");
        command.args(["-c", &script, "label-pod", event, role, "pgherd"]).envs(environment).kill_on_drop(true);
        command.env("KUBERNETES_SERVICE_HOST", own_address().to_string());
        command.env("KUBERNETES_SERVICE_PORT", server.port.to_string());
        // The script repeats its request until the server has applied the permissions.
        let output = timeout(SOON, command.output()).await.expect("the pod is labelled").unwrap();
        assert!(output.status.success(), "{output:?}");
        let pod = server.get(&format!("/api/v1/namespaces/{namespace}/pods"), POD).await.unwrap();
        assert_eq!(pod["metadata"]["labels"]["role"], label, "{event} {role}: {output:?}");
    }
}
