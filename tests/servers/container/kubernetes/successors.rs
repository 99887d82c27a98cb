//! Releases that continue what an earlier one has left: its volumes, its backups, or its running pods.

use std::path::{Path, PathBuf};

use super::faults::wait_for_passwords;
use super::nodes::{self, build_image, file, sh, try_sh, until};
use super::release::{Helm, Release, chart, put_secret};
use crate::container::image::{IMAGE, REPOSITORY};
use crate::support::prerequisites::cache;

const LAST_RELEASE: &str = "de0126d2";
const LAST_IMAGE: &str = "localhost/pgherd:released";

fn uninstall(release: &Release) {
    sh("helm uninstall shop; kubectl delete secret passwords");
    release.wait_for_end_of_pods(0);
}

fn install_with_new_secret(release: &Release, helm: &Helm) {
    put_secret("passwords", 2);
    release.application.use_password("app-2");
    sh(&helm.command("install"));
    wait_for_passwords(2);
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn a_new_release_continues_on_old_volumes() {
    nodes::run(|| {
        let (mut release, helm) = Release::install("");
        // The leader may still hand over while all pods stop.
        release.step("a new release with a new Secret", 2, |release| {
            uninstall(release);
            install_with_new_secret(release, &helm);
        });
        release.delete_leader();
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn a_new_release_restores_the_backups() {
    nodes::run(|| {
        sh("install -d -o 999 -g 999 backups");
        let (mut release, mut helm) =
            Release::install(&format!("backups: {{hostPath: {{path: {:?}}}}}", file("backups")));
        // The command is refused while the first scheduled backup runs.
        until("a backup", || try_sh("pod=shop-0; inside pgherdctl backup create shop"));
        release.application.wait_for_writes();
        // The restore itself begins a timeline, too.
        release.step("a new release with new volumes and a new Secret", 3, |release| {
            uninstall(release);
            sh("kubectl delete pvc,configmap --selector application=pgherd,cluster-name=shop");
            assert_eq!(sh("kubectl get pvc -o name"), "");
            helm.values.push("config: {bootstrap: {method: backup}}".to_owned());
            install_with_new_secret(release, &helm);
        });
        release.delete_leader();
    });
}

fn programs_of_last_release() -> PathBuf {
    let installed = Path::new(REPOSITORY).join("target/released").join(LAST_RELEASE).join("pgherd");
    let agent = std::env::var_os("PGHERD_TEST_OTHER_VERSION").map_or(installed, PathBuf::from);
    assert!(agent.is_file(), "{} is missing: run `make setup-released`", agent.display());
    agent.parent().unwrap().to_owned()
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn helm_3_upgrades_the_last_release_in_place() {
    build_image(&programs_of_last_release(), LAST_IMAGE);
    nodes::run(|| {
        sh(&format!("git -C '{REPOSITORY}' archive {LAST_RELEASE} deploy/kubernetes/chart | tar -x"));
        let mut helm = Helm {
            program: cache().join("helm/3/bin/helm").display().to_string(),
            chart: "deploy/kubernetes/chart".to_owned(),
            values: vec![format!("image: {LAST_IMAGE}")],
        };
        put_secret("shop", 1);
        sh(&helm.command("install"));
        let mut release = Release::watch_as_superuser("shop");
        release.lead_from_last_pod();
        helm.chart = chart();
        release.step("the present chart and image", 1, |release| {
            helm.upgrade(&format!("image: {IMAGE}"));
            release.assert_each("field .spec.containers[0].image", IMAGE);
        });
        release.step("a parameter", 0, |release| {
            helm.upgrade("config: {postgresql: {parameters: {work_mem: 9MB}}}");
            release.assert_each("sql 'SHOW work_mem'", "9MB");
        });
        // The defaults of new releases do not apply, also not in a later upgrade.
        release.assert_each("sql 'SHOW ssl; SHOW shared_buffers'", "off\n128MB");
        release.assert_each("field ..requiredDuringSchedulingIgnoredDuringExecution", "");
    });
}
