//! The credentials of a kubeconfig's user: fixed ones, a token in a file, or what a login program prints.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::kubeconfig::{Entry, KubeContext, Pem, text};
use crate::cluster::printable;
use crate::config::yaml;
use crate::io::clock::local_now;
use crate::io::{files, spawn};

/// A token's file is read again after this time, and a login program runs so long before its token expires.
const MINUTE: SignedDuration = SignedDuration::from_secs(60);

/// What identifies the user at the moment. It is secret, so it has no `Debug`.
#[derive(Clone, Default)]
struct Proof {
    /// The value of the header `Authorization`.
    authorization: Option<String>,
    /// A certificate and its key from a login program, as PEM.
    identity: Option<(String, String)>,
    /// When it must be obtained again. `None`: never.
    renew_at: Option<Timestamp>,
}

impl Proof {
    fn bearer(token: &str, renew_at: Option<Timestamp>) -> Self {
        Self { authorization: Some(format!("Bearer {}", token.trim())), identity: None, renew_at }
    }
}

/// The login of one user, for all servers.
pub(super) struct Login {
    context: KubeContext,
    proof: Mutex<Proof>,
    /// Held while the proof is obtained again, so that a login program runs once for all requests.
    renewal: tokio::sync::Mutex<()>,
}

impl Login {
    /// Obtains the first proof. A login program may ask the operator, and blocks this thread until it ends.
    pub(super) fn new(context: KubeContext) -> Result<Arc<Self>, String> {
        let proof = Mutex::new(obtain(&context)?);
        Ok(Arc::new(Self { context, proof, renewal: tokio::sync::Mutex::default() }))
    }

    /// The file with the credentials, which can be replaced while this process runs.
    pub(super) fn file(&self) -> Option<String> {
        let user = &self.context.user;
        user.path("tokenFile").filter(|_| user.text("token").is_none()).or_else(|| user.path("client-certificate"))
    }

    /// Lets the next request read the token's file again.
    pub(super) fn forget_token(&self) {
        if self.file().is_some() {
            self.proof.lock().renew_at = Some(Timestamp::MIN);
        }
    }

    /// The client's certificate and its key.
    pub(super) fn identity(&self) -> Result<Option<(Pem, Pem)>, String> {
        if let Some((certificate, key)) = self.proof.lock().identity.clone() {
            return Ok(Some((Pem::Text(certificate.into()), Pem::Text(key.into()))));
        }
        match (self.context.user.pem("client-certificate")?, self.context.user.pem("client-key")?) {
            (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err("`client-certificate` and `client-key` belong together".into()),
        }
    }

    /// The headers that say who sends a request.
    pub(super) async fn headers(self: &Arc<Self>) -> Result<HeaderMap, String> {
        let is_due = || self.proof.lock().renew_at.is_some_and(|at| at <= local_now().timestamp());
        if is_due() {
            let _renewal = self.renewal.lock().await;
            if is_due() {
                let login = Arc::clone(self);
                // If the request is given up before the program ends, its result is still stored.
                spawn::blocking(move || login.renew()).await.map_err(|error| error.to_string())??;
            }
        }
        let mut headers = impersonation(&self.context.user)?;
        if let Some(authorization) = &self.proof.lock().authorization {
            let value = HeaderValue::from_str(authorization);
            let mut value = value.map_err(|_| "the token contains characters that no token has")?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        Ok(headers)
    }

    fn renew(&self) -> Result<(), String> {
        match obtain(&self.context) {
            Ok(proof) => *self.proof.lock() = proof,
            // The file is missing for a moment while it is replaced, and the old token is valid for longer.
            Err(problem) if self.file().is_some() => tracing::debug!("the old token stays in use: {problem}"),
            Err(problem) => return Err(problem),
        }
        Ok(())
    }
}

fn obtain(context: &KubeContext) -> Result<Proof, String> {
    let user = &context.user;
    if let Some(provider) = user.part("auth-provider") {
        return from_provider(&provider);
    }
    if let (Some(name), Some(password)) = (user.text("username"), user.text("password")) {
        let authorization = Some(format!("Basic {}", BASE64.encode(format!("{name}:{password}"))));
        return Ok(Proof { authorization, ..Proof::default() });
    }
    if let Some(token) = user.text("token") {
        return Ok(Proof::bearer(&token, None));
    }
    if let Some(path) = user.path("tokenFile") {
        let token = files::read_small(Path::new(&path)).map_err(|error| format!("{path}: {error}"))?;
        return Ok(Proof::bearer(&token, Some(local_now().timestamp() + MINUTE)));
    }
    user.part("exec").map_or_else(|| Ok(Proof::default()), |exec| from_program(&exec, &context.cluster))
}

/// Runs a credential plugin: `client.authentication.k8s.io`.
fn from_program(exec: &Entry, cluster: &Entry) -> Result<Proof, String> {
    let name = exec.text("command").ok_or("`exec` names no `command`")?;
    let mut command = Command::new(exec.path("command").filter(|_| name.contains('/')).unwrap_or(name));
    let list = |key: &str| exec.settings[key].as_array().into_iter().flatten();
    command.args(list("args").filter_map(text));
    command.envs(list("env").filter_map(|variable| Some((text(&variable["name"])?, text(&variable["value"])?))));
    let is_interactive = exec.text("interactiveMode").is_none_or(|mode| mode != "Never");
    if is_interactive {
        command.stdin(Stdio::inherit()).stderr(Stdio::inherit());
    }
    let mut spec = json!({"interactive": is_interactive});
    if exec.settings["provideClusterInfo"] == true {
        spec["cluster"] = cluster_info(cluster)?;
    }
    let request = json!({"apiVersion": exec.text("apiVersion"), "kind": "ExecCredential", "spec": spec});
    let printed = output(command.env("KUBERNETES_EXEC_INFO", request.to_string()))?;
    let answer = yaml::read(&printed).unwrap_or_default();
    let status = |key: &str| text(&answer["status"][key]).filter(|text| !text.is_empty());
    let renew_at = status("expirationTimestamp").map(|time| before(&time)).transpose()?;
    match (status("token"), status("clientCertificateData").zip(status("clientKeyData"))) {
        (Some(token), identity) => Ok(Proof { identity, ..Proof::bearer(&token, renew_at) }),
        (None, identity @ Some(_)) => Ok(Proof { authorization: None, identity, renew_at }),
        (None, None) => Err(format!("the login program {:?} has printed no credentials", command.get_program())),
    }
}

/// The cluster as a credential plugin gets it.
fn cluster_info(cluster: &Entry) -> Result<Value, String> {
    let authority = match cluster.pem("certificate-authority")? {
        Some(Pem::File(path)) => Some(std::fs::read(&path).map_err(|error| format!("{path}: {error}"))?),
        Some(Pem::Text(text)) => Some(text),
        None => None,
    };
    let mut extensions = cluster.settings["extensions"].as_array().into_iter().flatten();
    let config = extensions.find(|it| it["name"] == "client.authentication.k8s.io/exec").map(|it| &it["extension"]);
    Ok(json!({
        "server": cluster.text("server"),
        "tls-server-name": cluster.text("tls-server-name"),
        "insecure-skip-tls-verify": cluster.settings["insecure-skip-tls-verify"],
        "certificate-authority-data": authority.map(|pem| BASE64.encode(pem)),
        "config": config,
    }))
}

/// The providers `oidc` and `gcp`, which Kubernetes has replaced by credential plugins.
fn from_provider(provider: &Entry) -> Result<Proof, String> {
    let config = provider.part("config").unwrap_or_default();
    if let Some(token) = config.text("id-token") {
        return Ok(Proof::bearer(&token, None));
    }
    let renew_at = config.text("expiry").map(|time| before(&time)).transpose()?;
    if let Some(token) = config.text("access-token").filter(|_| renew_at > Some(local_now().timestamp())) {
        return Ok(Proof::bearer(&token, renew_at));
    }
    let program = config.text("cmd-path").ok_or("`auth-provider` has no valid token; use an `exec` plugin")?;
    let printed = output(Command::new(program).args(config.text("cmd-args").unwrap_or_default().split_whitespace()))?;
    if config.text("token-key").is_none() {
        return Ok(Proof::bearer(&printed, None));
    }
    let answer: Value = serde_json::from_str(&printed).unwrap_or_default();
    // A key is a path such as `{.credential.access_token}`.
    let field = |key: &str| {
        let path = config.text(key)?;
        let path = path.trim_matches(['"', '{', '}']).trim_start_matches(['$', '.']).replace('.', "/");
        text(answer.pointer(&format!("/{path}"))?)
    };
    let token = field("token-key").ok_or("the program of `auth-provider` has printed no token")?;
    Ok(Proof::bearer(&token, field("expiry-key").map(|time| before(&time)).transpose()?))
}

/// When to renew credentials that expire at this time.
fn before(expiry: &str) -> Result<Timestamp, String> {
    let expiry: Timestamp = expiry.parse().map_err(|_| format!("the expiry of the token, {expiry:?}, is no time"))?;
    Ok(expiry.saturating_sub(MINUTE).unwrap_or(expiry))
}

fn output(command: &mut Command) -> Result<String, String> {
    let program = format!("the login program {:?}", command.get_program());
    let output = command.output().map_err(|error| format!("{program} cannot be started: {error}"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} has failed ({}) {}", output.status, printable::line(said.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The headers with which a user acts as another one.
fn impersonation(user: &Entry) -> Result<HeaderMap, String> {
    let values = |list: &Value| list.as_array().into_iter().flatten().filter_map(text).collect::<Vec<_>>();
    let mut named = vec![
        ("user".to_owned(), Vec::from_iter(user.text("as"))),
        ("uid".to_owned(), Vec::from_iter(user.text("as-uid"))),
        ("group".to_owned(), values(&user.settings["as-groups"])),
    ];
    for (key, list) in user.settings["as-user-extra"].as_object().into_iter().flatten() {
        let key: String = form_urlencoded::byte_serialize(key.as_bytes()).collect();
        named.push((format!("extra-{}", key.replace('+', "%20")), values(list)));
    }
    let mut headers = HeaderMap::new();
    for (name, values) in named {
        for value in values {
            let header = HeaderName::try_from(format!("impersonate-{name}")).ok().zip(value.parse().ok());
            let (name, value) = header.ok_or("a setting `as…` of the user contains a control character")?;
            headers.append(name, value);
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::KubernetesConfig;

    fn login(dir: &Path, user: Value) -> Result<Arc<Login>, String> {
        let file = json!({
            "clusters": [{"name": "a", "cluster": {"server": "https://service"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "u"}}],
            "users": [{"name": "u", "user": user}], "current-context": "a",
        });
        let path = dir.join("config");
        fs::write(&path, file.to_string()).unwrap();
        let config = KubernetesConfig { kubeconfig: Some(path.display().to_string()), ..KubernetesConfig::default() };
        Login::new(KubeContext::find(&config).unwrap())
    }

    async fn authorization(login: &Arc<Login>) -> String {
        login.headers().await.unwrap()[AUTHORIZATION].to_str().unwrap().to_owned()
    }

    #[tokio::test]
    async fn each_kind_of_user_logs_in() {
        let dir = tempfile::tempdir().unwrap();
        let gcp = json!({
            "access-token": "old", "expiry": "2020-01-01T00:00:00Z",
            "cmd-path": "echo", "cmd-args": r#"{"credential":{"token":"new"}}"#, "token-key": "{.credential.token}",
        });
        for (user, expected) in [
            (json!({"token": "abc"}), "Bearer abc"),
            (json!({"username": "a", "password": 1}), "Basic YTox"),
            (json!({"auth-provider": {"name": "oidc", "config": {"id-token": "id"}}}), "Bearer id"),
            (json!({"auth-provider": {"name": "gcp", "config": gcp}}), "Bearer new"),
        ] {
            assert_eq!(authorization(&login(dir.path(), user).unwrap()).await, expected);
        }
        let user = json!({"as": "b", "as-groups": ["c", "d"], "as-user-extra": {"e/f": ["g"]}});
        let headers = login(dir.path(), user).unwrap().headers().await.unwrap();
        assert_eq!(headers["impersonate-user"], "b");
        assert_eq!(headers.get_all("impersonate-group").iter().count(), 2);
        assert_eq!(headers["impersonate-extra-e%2ff"], "g");
    }

    #[tokio::test]
    async fn a_login_program_runs_again_only_when_its_token_expires() {
        let dir = tempfile::tempdir().unwrap();
        let script = r#"echo run >>"$0"; case $KUBERNETES_EXEC_INFO in *https://service*) ;; *) exit 3;; esac
            echo "{\"status\": {\"token\": \"t$(wc -l <"$0")\", \"expirationTimestamp\": \"$UNTIL\"}}""#;
        for (until, expected) in [("2999-01-01T00:00:00Z", "Bearer t1"), ("2020-01-01T00:00:00Z", "Bearer t2")] {
            let exec = json!({
                "command": "sh", "args": ["-c", script, dir.path().join(until)], "interactiveMode": "Never",
                "env": [{"name": "UNTIL", "value": until}], "provideClusterInfo": true,
            });
            assert_eq!(authorization(&login(dir.path(), json!({"exec": exec})).unwrap()).await, expected);
        }
        let failing =
            json!({"command": "sh", "args": ["-c", "echo no session >&2; exit 1"], "interactiveMode": "Never"});
        let error = login(dir.path(), json!({"exec": failing})).err().unwrap();
        assert!(error.contains("\"sh\" has failed") && error.contains("no session"), "{error}");
    }

    #[tokio::test]
    async fn a_token_stays_in_use_while_its_file_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        fs::write(&file, "first\n").unwrap();
        let login = login(dir.path(), json!({"tokenFile": "token"})).unwrap();
        fs::remove_file(&file).unwrap();
        login.forget_token();
        assert_eq!(authorization(&login).await, "Bearer first");
        fs::write(&file, "second").unwrap();
        assert_eq!(authorization(&login).await, "Bearer second");
    }
}
