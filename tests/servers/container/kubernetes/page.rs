//! From a values file to the application's first table.

use std::fs;

use super::nodes::{self, file, sh, tag_image};
use super::release::{Release, chart, uri_of_notes};
use crate::container::image::REPOSITORY;

fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split(&format!("```{language}\n")).skip(1).map(|rest| rest.split_once("```").unwrap().0).collect()
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_page_leads_to_the_first_table() {
    nodes::run(|| {
        let page = fs::read_to_string(format!("{REPOSITORY}/docs/kubernetes.md")).unwrap();
        let values = blocks(&page, "yaml")[0];
        assert!(values.lines().count() <= 10, "{values}");
        fs::write(file("values.yaml"), values).unwrap();
        tag_image("registry.example.com/pgherd:0.1.0");
        sh(&format!("mkdir -p deploy/kubernetes; cp -r '{}' deploy/kubernetes/chart", chart()));
        // The reader's context names no namespace, and one shell keeps the variables of all blocks.
        let reader = "cp $KUBECONFIG reader; KUBECONFIG=$PWD/reader; kubectl config set-context --current --namespace=";
        println!("{}", sh(&format!("{reader}; exec 2>&1; set -x\n{}", blocks(&page, "sh").concat())));

        let uri = uri_of_notes();
        let user = uri.trim_start_matches("postgresql://").split_once('@').unwrap().0;
        let password = sh(&format!("kubectl get secret shop -o jsonpath={{.data.{user}}} | base64 -d"));
        let mut release = Release::watch("shop", &uri, &password);
        let tables = "SELECT count(*) FROM pg_tables WHERE tableowner = user AND tablename <> 'written'";
        assert_ne!(release.application.sql(tables), "0", "the page has created no table");
        assert_eq!(release.application.sql("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"), "t");
        release.delete_leader();
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_extensions_of_the_image_can_be_declared_and_used() {
    nodes::run(|| {
        let (mut release, _) = Release::install(
            "config: {postgresql: {declared: {databases: {app: {extensions: [postgis, pg_repack]}}}}}",
        );
        release.application.sql("CREATE TABLE places AS SELECT ST_Point(3, 4) AS place");
        release.step("pg_repack rewrites the application's table", 0, |release| {
            release.application.sql("SELECT 'repack'::regnamespace");
            let table_file = || release.application.sql("SELECT pg_relation_filenode('written')");
            let before = table_file();
            release.on_leader("inside pg_repack --dbname app --table written");
            assert_ne!(table_file(), before);
        });
        release.delete_leader();
        assert_eq!(release.application.sql("SELECT ST_Distance(place, ST_Point(0, 0)) FROM places"), "5");
    });
}
