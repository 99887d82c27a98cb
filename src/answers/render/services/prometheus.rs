//! Prometheus: reads the metrics of all members. The alert rules and the dashboard use these names.

use serde_json::{Map, Value, json};

use crate::render::yaml;
use crate::view::{Endpoint, Groups, identifier};
use pgherd_config::CtlConfig;
use pgherd_config::address::join_host_port;

use super::ca_file;

/// The alert rules.
pub const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yml");

/// The dashboard for Grafana.
pub const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");

/// Returns the configuration.
pub fn configuration(cluster: &str, members: &[Endpoint], ctl: &CtlConfig) -> String {
    configuration_of_group(cluster, Groups::Plain, members, ctl)
}

/// Returns the configuration for one Citus group. All groups have one `scope`, so the alert rules need another label.
pub fn configuration_of_group(cluster: &str, group: Groups, members: &[Endpoint], ctl: &CtlConfig) -> String {
    let (mut name, mut labels) = (format!("pgherd-{}", identifier(cluster)), json!({"scope": cluster}));
    if let Groups::One(group) = group {
        name.extend((group != 0).then(|| format!("-{group}")));
        labels["group"] = group.to_string().into();
    }
    let mut groups = Vec::new();
    for (is_https, scheme) in [(false, "http"), (true, "https")] {
        let targets = members.iter().filter(|member| member.is_https == is_https);
        let targets: Vec<String> = targets.map(|member| join_host_port(&member.api_host, member.api_port)).collect();
        if !targets.is_empty() {
            labels["__scheme__"] = scheme.into();
            groups.push(json!({"targets": targets, "labels": labels}));
        }
    }
    let mut job = Map::new();
    job.insert("job_name".to_owned(), name.into());
    // The members' metrics have the label `scope`, too.
    job.insert("honor_labels".to_owned(), true.into());
    job.insert("static_configs".to_owned(), groups.into());
    if members.iter().any(|member| member.is_https) {
        let mut tls = Map::new();
        for (key, file) in [
            ("ca_file", ca_file(ctl)),
            ("cert_file", ctl.certfile.as_deref()),
            ("key_file", ctl.certfile.as_deref().map(|cert| ctl.keyfile.as_deref().unwrap_or(cert))),
        ] {
            if let Some(file) = file {
                tls.insert(key.to_owned(), file.into());
            }
        }
        if ctl.insecure {
            tls.insert("insecure_skip_verify".to_owned(), true.into());
        }
        job.insert("tls_config".to_owned(), tls.into());
    }
    format!(
        "# Prometheus for the PostgreSQL cluster {}, written by `pgherdctl generate prometheus`.\n\
         # Write it again after members were added or removed. `pgherdctl generate alerts` prints rules for `rule_files`,\n\
         # `pgherdctl generate dashboard` prints a dashboard for Grafana.\n\
         {}",
        identifier(cluster),
        yaml::document(&json!({"scrape_configs": [Value::Object(job)]}))
    )
}
