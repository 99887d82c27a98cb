//! The Helm chart in `deploy/kubernetes/chart`, as `helm template` renders it.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::prerequisites::{cache, found_or_skip};

/// The manifests of a release with the name `pgherd`, as one YAML text. `None`: Helm is not installed, and a message
/// was printed.
pub(crate) fn render(values: &Value) -> Option<String> {
    Some(try_render(&Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/kubernetes/chart"), values)?.unwrap())
}

/// Renders any chart. The error is Helm's message. Kubernetes is said to have the resources of Prometheus' operator.
pub(crate) fn try_render(chart: &Path, values: &Value) -> Option<Result<String, String>> {
    let helm = cache().join("helm/4/bin/helm");
    let helm = found_or_skip(helm.is_file().then_some(helm), "Helm", "nothing; run .ci/setup test")?;
    let mut file = tempfile::NamedTempFile::new().unwrap();
    write!(file, "{values}").unwrap();
    let mut command = Command::new(helm);
    command.args(["template", "pgherd", "--api-versions=monitoring.coreos.com/v1"]).arg(chart);
    let output = command.arg("--values").arg(file.path()).output().expect("the program exists");
    if !output.status.success() {
        return Some(Err(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().skip(1).filter(|line| !line.is_empty() && !line.starts_with("# Source: "));
    Some(Ok(lines.map(|line| format!("{line}\n")).collect()))
}
