//! Where the API server is and who logs in: from the service account inside of a pod, from a kubeconfig elsewhere.

use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::Config;
use kube::config::{AuthInfo, Cluster, ExecAuthCluster, Kubeconfig};
use serde::Serialize;
use serde::de::DeserializeOwned;

use pgherd_config::KubernetesConfig;
use pgherd_io::tls;

/// The context that Patroni prefers if none is configured.
const DEFAULT_CONTEXT: &str = "kind-kind";

/// Time limit for establishing a connection. Requests have their own timeouts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Finds the server and the user that these settings and the environment name. The error contains the next step.
pub(super) fn find(config: &KubernetesConfig) -> Result<Config, String> {
    let mut access = if config.kubeconfig.is_none() && variable("KUBERNETES_SERVICE_HOST").is_some() {
        Config::incluster().map_err(|problem| {
            format!(
                "the pod's service account cannot be used ({problem}); set `serviceAccountName` and leave \
                 `automountServiceAccountToken` on in the pod's specification"
            )
        })?
    } else {
        let paths = match (&config.kubeconfig, variable("KUBECONFIG")) {
            (Some(file), _) => vec![file.into()],
            (None, Some(list)) => std::env::split_paths(&list).collect(),
            (None, None) => vec![std::env::home_dir().unwrap_or_default().join(".kube/config")],
        };
        of_files(&paths, config.context.as_deref()).map_err(|problem| {
            // Further lines quote the file, which contains secrets.
            format!(
                "this is not a pod, and the kubeconfig cannot be used ({}); name one in the variable KUBECONFIG or in \
                 `kubernetes.kubeconfig`",
                problem.to_string().lines().next().unwrap_or_default()
            )
        })?
    };
    if !matches!(access.cluster_url.scheme_str(), Some("http" | "https")) {
        return Err(format!(
            "the `server` of the kubeconfig, {}, is no URL like https://host:6443",
            access.cluster_url
        ));
    }
    if let Some(path) = &config.cacert {
        tls::read_certificates(path).map_err(|error| format!("`cacert`: {error}"))?;
        access.root_cert_file = Some(path.into());
    }
    access.connect_timeout = Some(CONNECT_TIMEOUT);
    Ok(access)
}

/// Merges the files as `kubectl` does: the first entry with a name counts, and a file may be missing.
fn of_files(paths: &[PathBuf], context: Option<&str>) -> Result<Config, Box<dyn Error>> {
    let has_any = paths.iter().any(|path| path.exists());
    let mut present = paths.iter().filter(|path| !has_any || path.exists());
    let file = present.try_fold(Kubeconfig::default(), |all, path| {
        let mut next = Kubeconfig::read_from(path)?;
        next.current_context.take_if(|name| name.is_empty());
        all.merge(next)
    })?;
    let preferred = file.contexts.iter().any(|context| context.name == DEFAULT_CONTEXT).then_some(DEFAULT_CONTEXT);
    let name = context.or(preferred).or(file.current_context.as_deref()).ok_or("it has no `current-context`")?;
    let context = file.contexts.iter().find(|named| named.name == name).and_then(|named| named.context.as_ref());
    let context = context.ok_or_else(|| format!("it has no context {name:?}"))?;
    let cluster = file.clusters.iter().find(|named| named.name == context.cluster).and_then(|it| it.cluster.as_ref());
    let cluster = cluster.ok_or_else(|| format!("it has no cluster {:?}", context.cluster))?;
    // Without a user, the requests are anonymous, for example those to `kubectl proxy`.
    let user = file.auth_infos.iter().find(|named| Some(&named.name) == context.user.as_ref());
    of_context(cluster, user.and_then(|named| named.auth_info.as_ref()).unwrap_or(&AuthInfo::default()))
}

/// The library's own conversion fails for values of `NO_PROXY` that `kubectl` accepts.
fn of_context(cluster: &Cluster, user: &AuthInfo) -> Result<Config, Box<dyn Error>> {
    let cluster = without_empty_texts(cluster)?;
    let info = ExecAuthCluster::try_from(&cluster)?;
    let mut access = Config::new(cluster.server.ok_or("its cluster has no `server`")?.parse()?);
    if let Some(pem) = info.certificate_authority_data.clone().filter(|_| cluster.certificate_authority_data.is_some())
    {
        let authorities = tls::Pem::new("`certificate-authority-data`", pem).certificates()?;
        access.root_cert = Some(authorities.iter().map(|certificate| certificate.to_vec()).collect());
    }
    // The file is read again, because it may be replaced.
    access.root_cert_file =
        cluster.certificate_authority.filter(|_| cluster.certificate_authority_data.is_none()).map(PathBuf::from);
    access.accept_invalid_certs = cluster.insecure_skip_tls_verify == Some(true);
    access.tls_server_name = cluster.tls_server_name;
    access.auth_info = without_empty_texts(user)?;
    if let Some(program) = access.auth_info.exec.as_mut().filter(|program| program.provide_cluster_info) {
        program.cluster = Some(info);
    }
    // The URL may contain a password, so no error quotes it. With SOCKS5, the proxy always resolves the name.
    let parse = |url: String| {
        let url = url.replacen("socks5h://", "socks5://", 1).parse::<Uri>().ok();
        let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https" | "socks5")));
        url.ok_or("`proxy-url` or HTTPS_PROXY is no URL with http, https or socks5")
    };
    access.proxy_url = cluster.proxy_url.or_else(|| proxy_for(&access.cluster_url, variable)).map(parse).transpose()?;
    Ok(access)
}

/// For `kubectl`, an empty setting is a missing one.
fn without_empty_texts<T: Serialize + DeserializeOwned>(settings: &T) -> serde_json::Result<T> {
    let mut settings = serde_json::to_value(settings)?;
    settings.as_object_mut().into_iter().for_each(|all| all.retain(|_, value| *value != ""));
    serde_json::from_value(settings)
}

/// The proxy that the environment names for this server, as `kubectl` chooses it. The library would compare `NO_PROXY`
/// with the address of the proxy.
fn proxy_for(server: &Uri, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let either = |name: &str| variable(name).or_else(|| variable(&name.to_lowercase()));
    let host = server.host()?.trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let exceptions = either("NO_PROXY").unwrap_or_default();
    let is_named =
        exceptions.split(',').map(str::trim).any(|it| it == "*" || server.authority().is_some_and(|own| own == it));
    let proxy = either("HTTPS_PROXY").filter(|_| !is_local && !is_named)?;
    Matcher::builder().https(&proxy).no(exceptions).build_lossy().intercept(server)?;
    Some(if proxy.contains("://") { proxy } else { format!("http://{proxy}") })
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
            let clusters =
                names.iter().map(|name| json!({"name": name, "cluster": {"server": format!("https://{name}")}}));
            let contexts = names.iter().map(|name| json!({"name": name, "context": {"cluster": name, "user": "u"}}));
            let (clusters, contexts): (Vec<_>, Vec<_>) = (clusters.collect(), contexts.collect());
            json!({"clusters": clusters, "contexts": contexts, "current-context": "a"}).to_string()
        };
        let config = KubernetesConfig { kubeconfig: Some(path.clone()), ..KubernetesConfig::default() };
        let server = |config: &KubernetesConfig| find(config).map(|it| it.cluster_url.host().unwrap().to_owned());
        assert!(server(&config).unwrap_err().contains("No such file"));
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
        let first = "\u{feff}current-context: 1\r\nusers: [{name: u, user: {username: first, token: ''}}]\r\n---\r\n\
                     contexts: [{name: 1, context: {cluster: c, user: u}}]\r\n";
        fs::write(&paths[1], first).unwrap();
        let second = "current-context: other\nusers: [{name: u, user: {username: second}}]\n\
                      clusters: [{name: c, cluster: {certificate-authority: ca.pem, server: 'https://c'}}]";
        fs::write(&paths[2], second).unwrap();
        fs::write(dir.path().join("other/ca.pem"), "").unwrap();
        let access = of_files(&paths, None).unwrap();
        assert!(access.auth_info.token.is_none());
        assert_eq!(access.auth_info.username.unwrap(), "first");
        assert_eq!(access.root_cert_file, Some(dir.path().join("other/ca.pem")));
    }

    #[test]
    fn an_error_does_not_quote_a_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "users:\n- name: u\n  user: {token: s3cret, as-groups: {]\n").unwrap();
        let kubeconfig = Some(file.path().display().to_string());
        let error = find(&KubernetesConfig { kubeconfig, ..KubernetesConfig::default() }).unwrap_err();
        assert!(error.contains("line 3") && !error.contains("s3cret"), "{error}");
        let cluster = serde_json::from_value(json!({"server": "https://a", "proxy-url": "ftp://me:s3cret@b"})).unwrap();
        assert!(!of_context(&cluster, &AuthInfo::default()).unwrap_err().to_string().contains("s3cret"));
    }

    #[test]
    fn no_proxy_names_servers() {
        for (server, exceptions, is_used) in [
            ("https://api.example.org:6443", "", true),
            ("https://api.example.org:6443", "proxy", true),
            ("https://api.example.org:6443", "a, .example.org", false),
            ("https://api.example.org:6443", "api.example.org:6443", false),
            ("https://10.1.2.3", "10.0.0.0/8", false),
            ("https://10.1.2.3", "*", false),
            ("https://[::1]:6443", "", false),
            ("http://api.example.org", "", false),
        ] {
            let environment = json!({"https_proxy": "me:word@proxy:3128", "NO_PROXY": exceptions});
            let proxy = proxy_for(&server.parse().unwrap(), |name| environment[name].as_str().map(str::to_owned));
            assert_eq!(proxy.as_deref(), is_used.then_some("http://me:word@proxy:3128"), "{server}, {exceptions}");
        }
    }
}
