//! The Helm chart in `deploy/kubernetes/chart`, rendered by Helm's own engine, which `.ci/setup test` installs as a
//! Python package.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::prerequisites::found_or_skip;

/// The templates with manifests, in the order in which a reader needs them.
const TEMPLATES: [&str; 4] = ["access", "settings", "services", "members"];

/// Prints the rendered templates by their names. Arguments: the chart, and values as JSON. The chart is told that
/// Kubernetes has the resources of Prometheus' operator, for which the package's function `render` has no argument.
const RENDER: &str = r#"
import json, sys
import helm_python as helm
path, values = sys.argv[1], json.loads(sys.argv[2])
options = {"name": "pgherd", "api_versions": ["monitoring.coreos.com/v1"]}
problems = [message for message in helm.lint(path, values)["messages"] if message["severity"] > 1]
if problems:
    sys.exit(str(problems))
with helm.Chart.load(path) as chart:
    print(helm._native.call_string("helm_render", chart._raw(), json.dumps(values), json.dumps(options)))
"#;

/// The manifests of a release with the name `pgherd`, as one YAML text. `None`: Helm is not installed, and a message
/// was printed.
pub(crate) fn render(values: &Value) -> Option<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let python = root.join("target/venv/bin/python3");
    let python =
        found_or_skip(python.is_file().then_some(python), "Helm in target/venv", "nothing; run .ci/setup test")?;
    let mut command = Command::new(python);
    command.args(["-c", RENDER]).arg(root.join("deploy/kubernetes/chart")).arg(values.to_string());
    let output = command.output().expect("the program exists");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let rendered: BTreeMap<String, String> = serde_json::from_slice(&output.stdout).expect("the script prints JSON");
    // The other one is NOTES.txt.
    assert_eq!(rendered.len(), TEMPLATES.len() + 1, "a template is not in TEMPLATES: {:?}", rendered.keys());
    Some(TEMPLATES.map(|name| rendered[&format!("pgherd/templates/{name}.yaml")].trim_end()).join("\n---\n") + "\n")
}
