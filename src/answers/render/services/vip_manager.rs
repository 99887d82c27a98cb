//! vip-manager: reads the leader key, and gives the leader's host a virtual IP address.

use serde_json::{Map, Value, json};

use crate::render::yaml;
use crate::view::identifier;
use pgherd_config::DcsConfig;

/// Returns the configuration for the host of `member`. `key`: the complete name of the leader key. `None`: vip-manager
/// does not support this DCS, or cannot find its servers.
pub fn configuration(dcs: &DcsConfig, key: &str, member: &str, address: (&str, u8), interface: &str) -> Option<String> {
    let mut settings = Map::new();
    let mut set = |key: &str, value: Value| settings.insert(key.to_owned(), value);
    let (version, secret) = match dcs {
        DcsConfig::Etcd3(etcd) | DcsConfig::Etcd(etcd) if !etcd.hosts.is_empty() => {
            let scheme = if etcd.is_https { "https" } else { "http" };
            let url = |host: &String| if host.contains("://") { host.clone() } else { format!("{scheme}://{host}") };
            set("dcs-type", "etcd".into());
            set("dcs-endpoints", etcd.hosts.iter().map(url).collect());
            set("trigger-key", key.into());
            // The key may be in the certificate's file. vip-manager needs the names of both files.
            let key_file = if etcd.key.is_some() { &etcd.key } else { &etcd.cert };
            let files = [("etcd-ca-file", &etcd.cacert), ("etcd-cert-file", &etcd.cert), ("etcd-key-file", key_file)];
            for (name, value) in [("etcd-user", &etcd.username)].into_iter().chain(files) {
                if let Some(value) = value {
                    set(name, value.as_str().into());
                }
            }
            // Version 2 replaced etcd's v2 API by its v3 API.
            let version = if matches!(dcs, DcsConfig::Etcd3(_)) { "2 or later" } else { "1" };
            (version, etcd.password.as_ref().map(|_| "VIP_ETCD_PASSWORD"))
        }
        DcsConfig::Consul(consul) => {
            set("dcs-type", "consul".into());
            set("dcs-endpoints", json!([consul.url]));
            set("trigger-key", key.trim_start_matches('/').into());
            ("1 or later", consul.token.as_ref().map(|_| "VIP_CONSUL_TOKEN"))
        }
        // Without `hosts`, the servers are found by DNS, or in a file that changes.
        DcsConfig::Etcd3(_)
        | DcsConfig::Etcd(_)
        | DcsConfig::Kubernetes(_)
        | DcsConfig::ZooKeeper(_)
        | DcsConfig::Unsupported(_)
        | DcsConfig::Missing => return None,
    };
    set("trigger-value", member.into());
    set("ip", address.0.into());
    set("netmask", address.1.into());
    set("interface", interface.into());
    set("interval", 500.into());
    let secret = secret.map(|name| format!("# Set the variable {name} in the environment of the service.\n"));
    Some(format!(
        "# vip-manager on the host of {}, written by `pgherdctl generate vip-manager`.\n\
         # The leader's host has the address {}. Each host needs its own file.\n\
         # This file requires version {version} of vip-manager.\n{}{}",
        identifier(member),
        address.0,
        secret.unwrap_or_default(),
        yaml::document(&Value::Object(settings))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Etcd3Config;

    fn of_etcd(etcd: Etcd3Config) -> Option<String> {
        configuration(&DcsConfig::Etcd3(etcd), "/service/demo/leader", "pg1", ("10.0.0.100", 24), "eth0")
    }

    #[test]
    fn a_client_certificate_always_has_a_key_file() {
        let etcd =
            Etcd3Config { hosts: vec!["e1:2379".to_owned()], cert: Some("/c.pem".to_owned()), ..Default::default() };
        let text = of_etcd(etcd.clone()).unwrap();
        assert!(text.contains("etcd-cert-file: /c.pem\netcd-key-file: /c.pem\n"), "{text}");
        let text = of_etcd(Etcd3Config { key: Some("/c.key".to_owned()), ..etcd }).unwrap();
        assert!(text.contains("etcd-cert-file: /c.pem\netcd-key-file: /c.key\n"), "{text}");
    }

    #[test]
    fn servers_that_dns_names_are_not_supported() {
        assert_eq!(of_etcd(Etcd3Config { srv: Some("example.com".to_owned()), ..Default::default() }), None);
    }
}
