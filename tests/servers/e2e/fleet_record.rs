//! The record of a fleet in an object store: S3 by SeaweedFS, with TLS and static keys.

use std::time::Duration;

use futures::future::try_join_all;
use pgherd::cluster::fleet::{DataOrigin, Generation, HostReport};
use pgherd::io::record::{FleetStore, read_config};
use serde_json::json;

use crate::e2e::repositories::ObjectStore;
use crate::support::harness::{AgentKind, Cluster, Store};

#[tokio::test(flavor = "multi_thread")]
async fn an_object_store_lets_one_claim_win() {
    let cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(server) = ObjectStore::start(&cluster).await else { return };
    let backup = json!({"engine": "pgbackrest", "repository": server.for_pgbackrest(&cluster)});
    cluster.write("fleet.yml", &json!({"scope": "demo", "fleet": {"size": 3}, "backup": backup}).to_string());
    let file = cluster.path("fleet.yml");
    // In its first seconds, SeaweedFS answers no conditional write, and may still carry it out.
    let succeeds = |command: &str| cluster.ctl(&["fleet", command, file.to_str().unwrap()]).status.success();
    let is_created = async || succeeds("create") || succeeds("status");
    cluster.until("the record", Duration::from_secs(90), is_created).await;
    let mut store = FleetStore::of(&read_config(&file).unwrap()).unwrap();
    store.id().await.unwrap();
    for number in 1..=4 {
        let claims = Vec::from_iter((0..5).map(|host| Generation {
            number,
            founder: host.to_string(),
            origin: DataOrigin::New,
        }));
        let results = try_join_all(claims.iter().map(|claim| store.claim(claim))).await.unwrap();
        let winners = Vec::from_iter(claims.into_iter().zip(results).filter(|(_, won)| *won).map(|(claim, _)| claim));
        assert_eq!(Vec::from_iter(store.read().await.unwrap().generation), winners);
    }
    for name in ["a", "b"] {
        store.report(name, &HostReport::default()).await.unwrap();
    }
    store.forget("a").await.unwrap();
    assert_eq!(cluster.run_ctl(&["fleet", "status", file.to_str().unwrap(), "--format", "name"]).trim(), "b");

    assert!(!store.has_stanza().await.unwrap());
    server.request("/buckets/backups/demo/backup/demo/1F/backup.manifest", &["-T", file.to_str().unwrap()]);
    assert!(store.has_backup().await.unwrap());
    store.set_stanza_aside(2).await.unwrap();
    assert!(!store.has_backup().await.unwrap());
    assert_eq!(
        server.request("/buckets/backups/demo/backup/demo.before-2/1F/backup.manifest", &[]),
        std::fs::read(file).unwrap()
    );
    the_record_is_beside_the_backups(&cluster, &server).await;
}

async fn the_record_is_beside_the_backups(cluster: &Cluster, server: &ObjectStore) {
    let file = cluster.path("fleet.yml");
    let creates = |path: &str| {
        let mut repository = server.for_pgbackrest(cluster);
        repository["path"] = path.into();
        let backup = json!({"engine": "pgbackrest", "repository": repository});
        cluster.write("fleet.yml", &json!({"scope": "demo", "fleet": {"size": 3}, "backup": backup}).to_string());
        cluster.ctl(&["fleet", "create", file.to_str().unwrap()]).status.success()
    };
    let sees_backup = async |in_url: &str| {
        let manifest = format!("/buckets/backups/{in_url}/backup/demo/1F/backup.manifest");
        server.request(&manifest, &["-T", file.to_str().unwrap()]);
        let mut store = FleetStore::of(&read_config(&file).unwrap()).unwrap();
        store.id().await.unwrap();
        store.has_backup().await.unwrap()
    };
    for (path, in_url) in [("/données", "donn%C3%A9es"), ("/~a/b[1]", "~a/b%5B1%5D"), ("/a b#c", "a%20b%23c")] {
        assert!(creates(path) && sees_backup(in_url).await, "{path}");
        server.request(&format!("/buckets/backups/{in_url}/pgherd/demo/fleet"), &[]);
    }
    // Earlier versions have created the record of the second path at the first.
    assert!(creates("/%7Eold") && !creates("/~old") && sees_backup("~old").await);
}
