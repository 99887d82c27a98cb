//! The column of the table of crossings for a release of the chart.

use std::fs;
use std::process::{Child, Command, Stdio};

use pgherd::generated::crossings::ClusterKind;

use super::nodes::{self, client, file, sh, try_sh, until};
use super::release::{Helm, put_secret};
use crate::crossings::{Source, Stage, Target, walk};
use crate::support::prerequisites::cache;

/// The pod in which `pgherdctl` runs.
const HOME: &str = "shop-0";

/// The address of the control plane, where the source for links runs.
const CONTROL_PLANE: &str = "10.77.0.1";

#[derive(Default)]
struct Pods {
    /// It ends with the nodes.
    source: Option<Child>,
}

/// The image has only PostgreSQL 15, so the pods get the version before it from the machine.
fn values() -> String {
    format!(
        "secret: passwords
volumes: [{{name: old, hostPath: {{path: {old:?}}}}}, {{name: files, hostPath: {{path: {files:?}}}}}]
volumeMounts:
- {{name: old, mountPath: /usr/lib/postgresql/14, readOnly: true}}
- {{name: old, mountPath: {old:?}, readOnly: true}}
- {{name: files, mountPath: /files}}
config: {{postgresql: {{bin_dir: /usr/lib/postgresql/14/bin}}}}",
        old = cache().join("postgresql/14"),
        files = file("files"),
    )
}

impl Stage for Pods {
    fn pgherdctl(&self, _: Target) -> Command {
        let mut command = client("kubectl");
        command.args(["exec", HOME, "-c", "pgherd", "--", "env", "PGUSER=postgres", "PGPASSWORD=superuser-1"]);
        command.arg("pgherdctl");
        command
    }

    fn file(&self, name: &str, text: &str) -> String {
        fs::write(file("files").join(name), text).unwrap();
        sh(&format!("chown 999 files/{name}; chmod 600 files/{name}"));
        format!("/files/{name}")
    }

    fn home(&self) -> String {
        HOME.to_owned()
    }

    fn hand_out_password(&self, password: &str) {
        sh(&format!(r#"kubectl patch secret passwords -p '{{"stringData": {{"replication": "{password}"}}}}'"#));
    }

    fn lose(&mut self, member: &str) {
        assert_eq!(member, "shop-2");
        sh("kubectl scale statefulset shop --replicas 2");
    }

    fn source(&mut self) -> Source {
        let uri = format!("postgresql://postgres@{CONTROL_PLANE}");
        if self.source.is_none() {
            // That file system ends with the nodes.
            sh("install -d -o postgres /run/source");
            let mut server = client("setpriv");
            server.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups", "sh", "-c", Source::SCRIPT]);
            server.current_dir("/").arg("/run/source/data").arg(cache().join("postgresql/14/bin"));
            self.source = Some(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
            until("the source", || try_sh(&format!("psql {uri} -c SELECT")));
        }
        Source { uri, psql: Box::new(|| client("psql")) }
    }

    fn standby_cluster(&mut self, _: bool) -> String {
        let standby = "replicas: 1\nconfig: {bootstrap: {dcs: {standby_cluster: {host: shop, port: 5432}}}}";
        sh(&Helm::new(&[&values(), standby]).command("install").replacen(" shop ", " west ", 1));
        until("the standby cluster", || {
            try_sh("pod=west-0; inside pgherdctl wait --for role=standby-leader --for healthy")
        });
        format!("http://{}:8008", sh("pod=west-0; field .status.podIP"))
    }
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn every_operation_in_pods() {
    nodes::run(|| {
        sh("install -d -o 999 -g 999 backups files");
        put_secret("passwords", 1);
        let backups = format!("backups: {{hostPath: {{path: {:?}}}}}", file("backups"));
        sh(&Helm::new(&[&values(), &backups]).command("install"));
        until("three members", || try_sh("kubectl wait --for condition=Ready pod/shop-{0,1,2}"));
        let differences = walk(&mut Pods::default(), ClusterKind::Kubernetes);
        assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    });
}
