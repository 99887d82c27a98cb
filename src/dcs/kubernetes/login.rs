//! Credentials that change while this process runs: a token in a file, or what a login program prints.
//!
//! `kube` handles all others. With these, it would run the program three times for each client and on the calling
//! thread, and would keep a token that the server has rejected, or a certificate that has expired.

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::config::{AuthInfo, ExecConfig, ExecInteractiveMode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use pgherd_cluster::printable;
use pgherd_config::yaml;
use pgherd_io::clock::local_now;
use pgherd_io::{files, spawn};

/// A token's file is read again after this time, and a login program runs at most so long before its token expires.
const MINUTE: SignedDuration = SignedDuration::from_secs(60);

/// A server that rejects everything makes a login program run at most once in this time.
const REJECTION_PAUSE: Duration = Duration::from_secs(2);

/// The login programs that have run, with their settings. A command may open the DCS many times.
static PROGRAMS: Mutex<Vec<(Value, Arc<Login>)>> = Mutex::new(Vec::new());

/// What identifies the user at the moment. It is secret, so it has no `Debug`.
#[derive(Clone, Default)]
pub(super) struct Proof {
    pub(super) token: Option<String>,
    /// A certificate and its key, as PEM.
    pub(super) identity: Option<(String, String)>,
    /// When it must be obtained again. `None`: never.
    renew_at: Option<Timestamp>,
}

/// Where the proof comes from.
pub(super) enum ProofSource {
    /// The library has the credentials.
    Kubeconfig,
    TokenFile(String),
    Program(Box<ExecConfig>),
}

/// The login of one user, for all servers.
pub(super) struct Login {
    pub(super) source: ProofSource,
    proof: Mutex<Proof>,
    /// Held while the proof is obtained again, so that a login program runs once for all requests.
    renewal: Arc<tokio::sync::Mutex<()>>,
    rejected_at: Mutex<Option<Instant>>,
}

impl Login {
    /// Takes its part out of `user`, and obtains the first proof. A login program may ask the operator, and blocks this
    /// thread until it ends.
    pub(super) fn take_from(user: &mut AuthInfo) -> Result<Arc<Self>, String> {
        let program = user.exec.take();
        // As with `kubectl`, the file comes before the token, unless it is missing.
        let file = user.token_file.take().filter(|path| user.token.is_none() || Path::new(path).exists());
        if let Some(path) = file {
            user.token = None;
            return Self::new(ProofSource::TokenFile(path));
        }
        let has_own = user.token.is_some() || user.password.is_some() || user.auth_provider.is_some();
        let Some(program) = program.filter(|_| !has_own) else { return Self::new(ProofSource::Kubeconfig) };
        let settings = json!([program, program.cluster]);
        let mut programs = PROGRAMS.lock();
        if let Some((_, login)) = programs.iter().find(|(known, _)| *known == settings) {
            return Ok(Arc::clone(login));
        }
        Self::new(ProofSource::Program(program.into())).inspect(|login| programs.push((settings, Arc::clone(login))))
    }

    fn new(source: ProofSource) -> Result<Arc<Self>, String> {
        let proof = Mutex::new(source.obtain()?);
        Ok(Arc::new(Self { source, proof, renewal: Arc::default(), rejected_at: Mutex::default() }))
    }

    /// A server has rejected the proof: the next request obtains it again.
    pub(super) fn forget_proof(&self) {
        let mut rejected_at = self.rejected_at.lock();
        if matches!(self.source, ProofSource::Program(_))
            && rejected_at.is_some_and(|at| at.elapsed() < REJECTION_PAUSE)
        {
            return;
        }
        *rejected_at = Some(Instant::now());
        self.proof.lock().renew_at = Some(Timestamp::MIN);
    }

    /// The last proof, which may have expired.
    pub(super) fn last_proof(&self) -> Proof {
        self.proof.lock().clone()
    }

    /// The proof for a request.
    pub(super) async fn proof(self: &Arc<Self>) -> Result<Proof, String> {
        let is_due = || self.proof.lock().renew_at.is_some_and(|at| at <= local_now().timestamp());
        if is_due() {
            let turn = Arc::clone(&self.renewal).lock_owned().await;
            if is_due() {
                let login = Arc::clone(self);
                // If the request is given up before the program ends, the next one waits for its result.
                let renew = move || {
                    let _turn = turn;
                    login.renew()
                };
                spawn::blocking(renew).await.map_err(|error| error.to_string())??;
            }
        }
        Ok(self.last_proof())
    }

    fn renew(&self) -> Result<(), String> {
        match self.source.obtain() {
            Ok(proof) => *self.proof.lock() = proof,
            // The file is missing for a moment while it is replaced, and the old token is valid for longer.
            Err(problem) if matches!(self.source, ProofSource::TokenFile(_)) => {
                tracing::debug!("the old token stays in use: {problem}");
            }
            Err(problem) => return Err(problem),
        }
        Ok(())
    }
}

impl ProofSource {
    fn obtain(&self) -> Result<Proof, String> {
        match self {
            Self::Kubeconfig => Ok(Proof::default()),
            Self::TokenFile(path) => {
                let token = files::read_small(Path::new(path)).map_err(|error| format!("{path}: {error}"))?;
                Ok(Proof { token: Some(token), identity: None, renew_at: Some(local_now().timestamp() + MINUTE) })
            }
            Self::Program(program) => {
                let name = program.command.as_deref().ok_or("`exec` names no `command`")?;
                from_program(name, program).map_err(|problem| format!("the login program {name:?} {problem}"))
            }
        }
    }
}

/// Runs a credential plugin: `client.authentication.k8s.io`.
fn from_program(name: &str, program: &ExecConfig) -> Result<Proof, String> {
    let mut command = Command::new(name);
    command.args(program.args.iter().flatten());
    command.envs(program.env.iter().flatten().filter_map(|it| Some((it.get("name")?, it.get("value")?))));
    let may_ask = program.interactive_mode != Some(ExecInteractiveMode::Never);
    let is_interactive = may_ask && std::io::stdin().is_terminal();
    if may_ask {
        // It may print an address for a browser.
        command.stderr(Stdio::inherit());
    }
    if is_interactive {
        command.stdin(Stdio::inherit());
    }
    let mut spec = json!({"interactive": is_interactive});
    program.cluster.iter().for_each(|cluster| spec["cluster"] = json!(cluster));
    let request = json!({"apiVersion": program.api_version, "kind": "ExecCredential", "spec": spec});
    let output = command.env("KUBERNETES_EXEC_INFO", request.to_string()).output().map_err(|error| {
        let hint = program.install_hint.as_ref().map(|hint| hint.split_whitespace().collect::<Vec<_>>().join(" "));
        format!("cannot be started: {error}{}", hint.map(|hint| format!("; {hint}")).unwrap_or_default())
    })?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!("has failed ({}) {}", output.status, printable::line(said.trim())));
    }
    let answer = yaml::read(&String::from_utf8_lossy(&output.stdout)).unwrap_or_default();
    let status = |key: &str| answer["status"][key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let renew_at = status("expirationTimestamp").map(|time| before(&time)).transpose()?;
    match (status("token"), status("clientCertificateData").zip(status("clientKeyData"))) {
        (None, None) => Err("has printed no credentials".to_owned()),
        (token, identity) => Ok(Proof { token, identity, renew_at }),
    }
}

/// When to renew credentials that expire at this time: in the last tenth of their life.
fn before(expiry: &str) -> Result<Timestamp, String> {
    let expiry: Timestamp =
        expiry.parse().map_err(|_| format!("has printed the expiry {expiry:?}, which is no time"))?;
    let margin = (expiry.duration_since(local_now().timestamp()) / 10).clamp(SignedDuration::ZERO, MINUTE);
    Ok(expiry.saturating_sub(margin).unwrap_or(expiry))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn login(user: &Value) -> Result<Arc<Login>, String> {
        Login::take_from(&mut serde_json::from_value(user.clone()).unwrap())
    }

    async fn token(login: &Arc<Login>) -> String {
        login.proof().await.unwrap().token.unwrap()
    }

    #[tokio::test]
    async fn a_login_program_runs_again_only_when_its_token_expires_or_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let script = r#"echo run >>"$0"; [ -t 0 ] || case $KUBERNETES_EXEC_INFO in *:true*) exit 3;; esac
            echo "{\"status\": {\"token\": \"t$(wc -l <"$0")\", \"expirationTimestamp\": \"$UNTIL\"}}""#;
        for (seconds, expected) in [(3600, "t1 t1 t2"), (50, "t1 t1 t2"), (-1, "t2 t3 t4")] {
            let until = (local_now().timestamp() + SignedDuration::from_secs(seconds)).to_string();
            let args = json!(["-c", script, dir.path().join(&until)]);
            let user = json!({"exec": {"command": "sh", "args": args, "env": [{"name": "UNTIL", "value": until}]}});
            let mut tokens = vec![token(&login(&user).unwrap()).await, token(&login(&user).unwrap()).await];
            login(&user).unwrap().forget_proof();
            tokens.push(token(&login(&user).unwrap()).await);
            assert_eq!(tokens.join(" "), expected, "{seconds}");
        }
    }

    #[test]
    fn the_failure_of_a_login_program_is_explained() {
        for (exec, said) in [
            (json!({"command": "sh", "args": ["-c", "echo log in >&2; exit 1"], "interactiveMode": "Never"}), "log in"),
            (json!({"command": "/no/such", "installHint": "Install it\nwith apt"}), "Install it with apt"),
            (json!({"command": "true"}), "\"true\" has printed no credentials"),
        ] {
            let error = login(&json!({"exec": exec})).err().unwrap();
            assert!(error.contains(said), "{error}");
        }
    }

    #[tokio::test]
    async fn the_token_in_a_file_comes_first_and_stays_while_that_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        fs::write(&file, "first").unwrap();
        let login = login(&json!({"token": "old", "tokenFile": file})).unwrap();
        fs::remove_file(&file).unwrap();
        login.forget_proof();
        assert_eq!(token(&login).await, "first");
        fs::write(&file, "second").unwrap();
        assert_eq!(token(&login).await, "second");
    }
}
