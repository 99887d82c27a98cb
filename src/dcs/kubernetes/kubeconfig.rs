//! Where the API server is and who logs in: from the service account inside of a pod, from a kubeconfig elsewhere.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;

use crate::config::address::join_host_port;
use crate::config::{KubernetesConfig, yaml};
use crate::io::files;

/// The context that Patroni prefers if none is configured.
const DEFAULT_CONTEXT: &str = "kind-kind";

/// Where the kubelet mounts the files of a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// An entry of a kubeconfig's list `clusters`, `users` or `contexts`. It contains secrets, so it has no `Debug`.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub(super) settings: Value,
    /// The directory of its file, to which its paths are relative.
    directory: PathBuf,
}

/// Certificates or a key.
pub(super) enum Pem {
    /// In a file, which may be replaced at any time.
    File(String),
    Text(Vec<u8>),
}

impl Entry {
    /// The mapping with this name.
    pub(super) fn part(&self, key: &str) -> Option<Self> {
        let settings = self.settings.get(key).filter(|part| part.is_object())?.clone();
        Some(Self { settings, directory: self.directory.clone() })
    }

    /// `None`: the setting is missing or empty.
    pub(super) fn text(&self, key: &str) -> Option<String> {
        text(&self.settings[key]).filter(|text| !text.is_empty())
    }

    pub(super) fn path(&self, key: &str) -> Option<String> {
        Some(self.directory.join(self.text(key)?).display().to_string())
    }

    /// The content of the setting `KEY-data`, or the file of `KEY`.
    pub(super) fn pem(&self, key: &str) -> Result<Option<Pem>, String> {
        let Some(text) = self.text(&format!("{key}-data")) else { return Ok(self.path(key).map(Pem::File)) };
        let decoded = BASE64.decode(text.split_whitespace().collect::<String>());
        decoded.map(|pem| Some(Pem::Text(pem))).map_err(|_| format!("`{key}-data` is not valid base64"))
    }
}

/// A scalar as a text: a name such as `1234` is a number in YAML.
pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// The server and the user of a context.
#[derive(Clone)]
pub(super) struct KubeContext {
    pub(super) cluster: Entry,
    pub(super) user: Entry,
}

impl KubeContext {
    /// Finds the context that these settings and the environment name. The error contains the next step.
    pub(super) fn find(config: &KubernetesConfig) -> Result<Self, String> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let mut context = match (&config.kubeconfig, variable("KUBERNETES_SERVICE_HOST")) {
            (None, Some(host)) => Self::of_pod(&host, variable("KUBERNETES_SERVICE_PORT")).map_err(|problem| {
                format!(
                    "the pod's service account cannot be used ({problem}); set `serviceAccountName` and leave \
                     `automountServiceAccountToken` on in the pod's specification"
                )
            })?,
            (file, _) => {
                let paths = match (file, variable("KUBECONFIG")) {
                    (Some(file), _) => vec![file.into()],
                    (None, Some(list)) => std::env::split_paths(&list).collect(),
                    (None, None) => vec![std::env::home_dir().unwrap_or_default().join(".kube/config")],
                };
                Self::of_files(&paths, config.context.as_deref()).map_err(|problem| {
                    format!(
                        "this is not a pod, and the kubeconfig cannot be used ({problem}); name one in the variable \
                         KUBECONFIG or in `kubernetes.kubeconfig`"
                    )
                })?
            }
        };
        if let Some(path) = &config.cacert {
            let path = std::path::absolute(path).map_err(|error| format!("`cacert`: {error}"))?;
            context.cluster.settings["certificate-authority"] = path.display().to_string().into();
            context.cluster.settings["certificate-authority-data"] = Value::Null;
        }
        Ok(context)
    }

    fn of_pod(host: &str, port: Option<String>) -> Result<Self, String> {
        let port = port.and_then(|port| port.parse().ok()).ok_or("KUBERNETES_SERVICE_PORT is no port")?;
        let server = format!("https://{}", join_host_port(host, port));
        let token = Path::new(SERVICE_ACCOUNT).join("token");
        files::read_small(&token).map_err(|error| format!("{}: {error}", token.display()))?;
        let entry = |settings| Entry { settings, directory: SERVICE_ACCOUNT.into() };
        Ok(Self {
            cluster: entry(serde_json::json!({"server": server, "certificate-authority": "ca.crt"})),
            user: entry(serde_json::json!({"tokenFile": "token"})),
        })
    }

    /// Merges the files as `kubectl` does: the first entry with a name counts, and a file may be missing.
    fn of_files(paths: &[PathBuf], context: Option<&str>) -> Result<Self, String> {
        let (mut entries, mut current) = (BTreeMap::new(), None);
        let has_any = paths.iter().any(|path| path.exists());
        for path in paths.iter().filter(|path| !has_any || path.exists()) {
            let failed = |problem: String| format!("{}: {problem}", path.display());
            let content = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
            for document in content.replace("\r\n", "\n").split("\n---\n") {
                let document = yaml::read(document).map_err(|error| failed(error.to_string()))?;
                current = current.or(text(&document["current-context"]).filter(|name| !name.is_empty()));
                for kind in ["cluster", "user", "context"] {
                    for named in document[format!("{kind}s")].as_array().into_iter().flatten() {
                        let Some(name) = text(&named["name"]).filter(|_| named[kind].is_object()) else { continue };
                        let directory = files::directory_of(path).to_owned();
                        entries.entry((kind, name)).or_insert(Entry { settings: named[kind].clone(), directory });
                    }
                }
            }
        }
        let find = |kind, name: &str| {
            entries.get(&(kind, name.to_owned())).cloned().ok_or_else(|| format!("it has no {kind} {name:?}"))
        };
        let preferred = find("context", DEFAULT_CONTEXT).is_ok().then_some(DEFAULT_CONTEXT);
        let name = context.or(preferred).or(current.as_deref()).ok_or("it has no `current-context`")?;
        let context = find("context", name)?;
        let cluster = find("cluster", &context.text("cluster").unwrap_or_default())?;
        // Without a user, the requests are anonymous, for example those to `kubectl proxy`.
        Ok(Self { cluster, user: context.text("user").and_then(|name| find("user", &name).ok()).unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_context_kind_kind_precedes_the_current_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config").display().to_string();
        let file = |names: &[&str]| {
            let clusters = names.iter().map(|name| json!({"name": name, "cluster": {"server": name}}));
            let contexts = names.iter().map(|name| json!({"name": name, "context": {"cluster": name, "user": "u"}}));
            let (clusters, contexts): (Vec<_>, Vec<_>) = (clusters.collect(), contexts.collect());
            json!({"clusters": clusters, "contexts": contexts, "current-context": "a"}).to_string()
        };
        let config = KubernetesConfig { kubeconfig: Some(path.clone()), ..KubernetesConfig::default() };
        let server = |config: &KubernetesConfig| KubeContext::find(config).map(|it| it.cluster.text("server").unwrap());
        assert!(server(&config).unwrap_err().contains("config: No such file"));
        fs::write(&path, file(&["a", "b"])).unwrap();
        assert_eq!(server(&config).unwrap(), "a");
        assert_eq!(server(&KubernetesConfig { context: Some("b".into()), ..config.clone() }).unwrap(), "b");
        fs::write(&path, file(&["a", "kind-kind"])).unwrap();
        assert_eq!(server(&config).unwrap(), "kind-kind");
        let lost = server(&KubernetesConfig { context: Some("c".into()), ..config }).unwrap_err();
        assert!(lost.contains("kubeconfig") && lost.contains("no context \"c\""), "{lost}");
    }

    #[test]
    fn the_first_file_wins_and_paths_are_relative_to_their_file() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["missing", "first", "other/second"].map(|name| dir.path().join(name));
        fs::create_dir(dir.path().join("other")).unwrap();
        let first = "\u{feff}current-context: 1\r\nusers: [{name: u, user: {token: first}}]\r\n---\r\n\
                     contexts: [{name: 1, context: {cluster: c, user: u}}]\r\n";
        fs::write(&paths[1], first).unwrap();
        let second = "current-context: other\nusers: [{name: u, user: {token: second}}]\n\
                      clusters: [{name: c, cluster: {certificate-authority: ca.pem, client-key-data: 'YQ=='}}]";
        fs::write(&paths[2], second).unwrap();
        let context = KubeContext::of_files(&paths, None).unwrap();
        assert_eq!(context.user.text("token").unwrap(), "first");
        let authority = context.cluster.pem("certificate-authority").unwrap();
        assert!(matches!(authority, Some(Pem::File(path)) if Path::new(&path) == dir.path().join("other/ca.pem")));
        assert!(matches!(context.cluster.pem("client-key").unwrap(), Some(Pem::Text(text)) if text == b"a"));
    }
}
