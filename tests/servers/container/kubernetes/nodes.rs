//! The nodes of `tests/fixtures/nodes/nodes`, and the shell in which the stories type their commands.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::container::image::{FIXTURES, IMAGE, programs};
use crate::support::prerequisites::cache;
use crate::support::wait::Wait;

/// The longest wait for a condition. A kubelet needs up to 90 seconds to update the files of a Secret.
const LIMIT: Duration = Duration::from_secs(240);

/// Every command can use these functions. They are about the pod `$pod`.
const FUNCTIONS: &str = r#"
    inside() { kubectl exec "$pod" -c pgherd -- "$@"; }
    sql() { inside psql -U postgres -XAtq -c "$1"; }
    field() { kubectl get pod "$pod" -o "jsonpath={$1}"; }
"#;

/// Prints what a person would look at after a failure.
const REPORT: &str = r#"
    set +e; exec 2>&1
    kubectl get pods,jobs,pvc,endpointslices -o wide -L role
    kubectl events | tail -n 25
    for pod in $(kubectl get pods -o name); do echo "--- $pod"; kubectl logs --all-containers --tail 50 "$pod"; done
    for pod in $(kubectl get pods -l role -o name); do inside timeout 20 pgherdctl explain && break; done
    tail -v -n 15 application.log
"#;

fn script() -> Command {
    let mut command = Command::new(format!("{FIXTURES}/nodes"));
    command.stdin(Stdio::null());
    command
}

fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let messages = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(text) } else { Err(format!("{}\n{text}\n{messages}", output.status)) }
}

/// Runs a command of the script, such as `crash 1`.
pub(super) fn control(arguments: &[&str]) {
    output(script().args(arguments)).unwrap_or_else(|error| panic!("nodes {arguments:?}: {error}"));
}

/// Nodes that start afterwards have this image.
pub(super) fn build_image(programs: &Path, name: &str) {
    println!("building {name} from {}; the first build takes minutes", programs.display());
    control(&["image", programs.to_str().unwrap(), name]);
}

/// Gives the image a further name on all running nodes.
pub(super) fn tag_image(name: &str) {
    for node in ["1", "2", "3"] {
        control(&["on", node, "ctr", "images", "tag", IMAGE, name]);
    }
}

/// A file in the working directory of all commands. The nodes see it, too, and it is removed with them.
pub(super) fn file(name: &str) -> PathBuf {
    cache().join("nodes/work").join(name)
}

/// A program that runs beside the API server, and ends with the nodes at the latest.
pub(super) fn client(program: &str) -> Command {
    let mut command = script();
    command.args(["run", program]).current_dir(file(""));
    command
}

/// Returns the output of these commands, or all that they have printed if one fails.
pub(super) fn try_sh(commands: &str) -> Result<String, String> {
    output(client("timeout").args(["900", "bash", "-euo", "pipefail", "-c", &format!("{FUNCTIONS}{commands}")]))
}

#[track_caller]
pub(super) fn sh(commands: &str) -> String {
    match try_sh(commands) {
        Ok(text) => text,
        Err(error) => panic!("{commands}: {error}"),
    }
}

/// Waits until `attempt` succeeds. Its error says what it has seen instead.
#[track_caller]
pub(super) fn until<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    // Each start of kubectl takes processor time from the nodes.
    let mut wait = Wait::at_most(LIMIT).every(Duration::from_secs(1));
    loop {
        match attempt() {
            Ok(result) => return result,
            Err(seen) => assert!(wait.pause_thread(), "not within {LIMIT:?}: {what}\n{seen}"),
        }
    }
}

/// Runs a story on new nodes. Its commands use the namespace `databases`, which does not exist yet.
pub(super) fn run(story: fn()) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    let began = Instant::now();
    build_image(&programs(), IMAGE);
    // The script removes the nodes when this pipe closes. In its own group, it survives the signal that kills a test.
    let mut nodes = script().arg("up").stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn().unwrap();
    let is_ready = BufReader::new(nodes.stdout.take().unwrap()).lines().any(|line| line.unwrap() == "ready");
    let outcome = std::panic::catch_unwind(|| {
        assert!(is_ready, "the nodes have not started; the reason is above");
        println!("the nodes are ready after {:.0?}", began.elapsed());
        fs::create_dir(file("")).unwrap();
        sh("kubectl config set-context --current --namespace databases");
        story();
    });
    if is_ready && outcome.is_err() {
        println!("{}", try_sh(REPORT).unwrap_or_else(|printed| printed));
    }
    let status = nodes.wait().unwrap();
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    assert!(status.success(), "the nodes have not left the machine as it was; the reason is above");
}
