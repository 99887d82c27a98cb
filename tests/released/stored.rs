//! The keys and files that released programs have written open without a loss. `pgherd_testing::released` describes
//! the fixtures.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use base64::prelude::*;
use etcd_client::{Client, GetOptions};
use pgherd::cluster::access::Logins;
use pgherd::cluster::backup::BackupState;
use pgherd::cluster::citus::points::Points;
use pgherd::cluster::event::Event;
use pgherd::cluster::operations::running::Runs;
use pgherd::cluster::rotation::{ArbiterOrder, ServiceReport};
use pgherd::cluster::{LeadershipEnd, Member, MemberReport, Operations, Version, WalOnDisk};
use pgherd::config::etcd_servers::ServerList;
use pgherd::config::fleet::FleetMarker;
use pgherd::config::{Dynamic, LocalConfig, OperatorConfig, ignored, overlay, yaml};
use pgherd::dcs::layout::{read, write};
use pgherd::etcd::settings::EtcdSettings;
use pgherd::ha::{replay, witness};
use pgherd::io::record::{self, FleetKey, FleetStore};
use pgherd::store::access::StoreAccess;
use pgherd_testing::released::{self, assert_opens_as, assert_whole, documents, texts};
use serde_json::{Value, json};

/// The fields of a member's key that have no type of their own: Patroni's, and the version of pgherd.
const PLAIN_FIELDS: &str = "api_url checkpoint_after_promote conn_url pause pgherd receive_lsn replay_lsn \
    replication_state role site state tags timeline version xlog_location";

/// Reads the value of a key, and writes it again.
type Rewrite = fn(&[u8]) -> Vec<u8>;

#[test]
fn keys_are_written_again_without_a_loss() {
    let keys: [(&str, Rewrite); 8] = [
        ("failover", |value| write::failover(&read::failover(value, Version::new(1)))),
        ("failsafe", |value| write::failsafe(&read::failsafe(value).unwrap())),
        ("logins", |value| Logins::read(value).to_bytes()),
        ("operations", |value| json!(Vec::from_iter(Operations::read(value).iter())).to_string().into()),
        ("points", |value| Points::read(value).to_bytes()),
        ("runs", |value| json!(Vec::from_iter(Runs::read(value).iter())).to_string().into()),
        ("status", |value| write::status(&read::status(value))),
        ("sync", |value| write::sync(&read::sync(value, Version::new(1)))),
    ];
    for (name, rewrite) in keys {
        for stored in documents(name) {
            assert_whole(name, &stored, &serde_json::from_slice(&rewrite(stored.to_string().as_bytes())).unwrap());
        }
    }
    for stored in documents("history") {
        assert_eq!(read::history(stored.to_string().as_bytes()).lines().len(), stored.as_array().unwrap().len());
    }
    for stored in documents("members") {
        let member = Member { data: read::member(stored.to_string().as_bytes()), ..Member::default() };
        let mut opened = json!(MemberReport::of(&member.data));
        opened["wal_on_disk"] = json!(WalOnDisk::of(&member.data));
        opened["leadership_end"] = json!(LeadershipEnd::of(&member));
        PLAIN_FIELDS.split(' ').for_each(|name| opened[name] = json!(member.data.get(name)));
        assert_whole("members", &stored, &opened);
    }
}

#[test]
fn the_dynamic_configuration_keeps_its_settings_and_records() {
    for stored in documents("config") {
        let document = stored.as_object().unwrap();
        let (dynamic, findings) = Dynamic::from_document(document);
        assert_eq!([findings, ignored::in_dynamic(document)].concat(), []);
        assert_whole("sites", &stored["sites"], &json!(dynamic.sites));
        assert_whole("upgrade", &stored["upgrade"], &json!(dynamic.upgrade));
    }
}

#[test]
fn documents_open_whole() {
    assert_opens_as::<ArbiterOrder>("/pgherd/rotation");
    assert_opens_as::<ServiceReport>("/pgherd/rotating");
    assert_opens_as::<BackupState>("backup");
    assert_opens_as::<Event>("event");
    assert_opens_as::<FleetMarker>("fleet.json");
    assert_opens_as::<witness::Epoch>("pgherd.deposed");
}

#[test]
fn journals_open_whole() {
    for stored in documents("journal") {
        let opened = json!(replay::read(&stored.to_string()).unwrap());
        ["seen", "memory", "decision"].into_iter().for_each(|part| assert_whole(part, &stored[part], &opened[part]));
    }
}

#[test]
fn the_files_of_init_open_without_a_finding() {
    let no_variables = BTreeMap::new();
    for text in texts("member.yml") {
        let mut merged = overlay::assemble(&[("/srv/demo.yml".into(), text)], &no_variables).unwrap();
        merged.read_secrets(&no_variables, &mut |_| Ok(Some("secret".into()))).unwrap();
        let (local, findings, _) = LocalConfig::from_merged(merged).unwrap();
        assert_eq!([findings, ignored::in_file(&local.document)].concat(), []);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    for text in texts("etcd.yml") {
        fs::write(&file, &text).unwrap();
        assert_whole("etcd.yml", &yaml::read(&text).unwrap(), &json!(EtcdSettings::read(file.path()).unwrap()));
    }
    for text in texts("servers") {
        let written = ServerList::read(&text).to_string();
        assert!(text.lines().all(|line| written.lines().any(|it| it == line)), "{text} has become {written}");
    }
}

#[test]
fn the_file_of_a_login_still_fits_the_stored_digest() {
    let all = Vec::from_iter(documents("logins").iter().map(|stored| Logins::read(stored.to_string().as_bytes())));
    for text in texts("login.yml") {
        let file = yaml::read(&text).unwrap();
        assert_eq!(OperatorConfig::from_document(file.as_object().unwrap().clone()).1, []);
        let [name, password] = ["username", "password"].map(|it| file["ctl"]["authentication"][it].as_str().unwrap());
        assert_eq!(json!(all.iter().find_map(|logins| logins.verify(name, password))), "operate");
    }
}

/// The fixture has the encrypted files, their key, and their content without the secrets.
#[tokio::test]
async fn the_record_of_a_fleet_opens_whole() {
    for (stored, settings) in documents("fleet").iter().zip(texts("fleet.yml")) {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in stored["files"].as_object().unwrap() {
            let path = dir.path().join("backups").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, BASE64_STANDARD.decode(content.as_str().unwrap()).unwrap()).unwrap();
        }
        let file = dir.path().join("fleet.yml");
        fs::write(&file, settings.replace("/srv/fleet", dir.path().to_str().unwrap())).unwrap();
        let key = FleetKey::parse(stored["key"].as_str().unwrap()).unwrap();
        let mut store = FleetStore::open(&record::read_config(&file).unwrap(), key.clone()).unwrap();
        let (id, read) = (store.id().await.unwrap(), store.read().await.unwrap());
        let opened = json!({"id": id, "generation": read.generation, "state": read.state, "hosts": read.hosts});
        assert_whole("fleet", &stored["record"], &opened);
        let authority = read.state.unwrap().authority_key().unwrap();
        assert!(FleetKey::of_authority(&authority) == key, "the authority no longer gives the key of its rotation");
    }
}

/// Beside each store is what `etcdctl get --prefix / -w json` printed for it, without the term, which rises.
#[tokio::test]
async fn the_embedded_store_has_its_keys_revisions_and_leases() {
    for file in released::files("store.redb.gz") {
        let dir = tempfile::tempdir().unwrap();
        let unpacked = Command::new("gzip").arg("-dc").arg(&file).output().unwrap().stdout;
        fs::write(dir.path().join("store.redb"), unpacked).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let compare = async {
            let stored = serde_json::from_slice(&fs::read(file.with_file_name("store.json")).unwrap()).unwrap();
            assert_whole("store", &stored, &dump(Client::connect([address], None).await.unwrap()).await);
        };
        pgherd::store::serve(listener, dir.path(), StoreAccess::default(), compare).await.unwrap();
    }
}

async fn dump(mut client: Client) -> Value {
    let found = client.get("/", Some(GetOptions::new().with_prefix())).await.unwrap();
    let leases = client.leases().await.unwrap();
    let keys = found.kvs().iter().map(|it| {
        json!({
            "key": BASE64_STANDARD.encode(it.key()), "value": BASE64_STANDARD.encode(it.value()),
            "create_revision": it.create_revision(), "mod_revision": it.mod_revision(), "version": it.version(),
            "lease": leases.leases().iter().map(|lease| lease.id()).find(|id| *id == it.lease()),
        })
    });
    let header = found.header().unwrap();
    let header =
        json!({"cluster_id": header.cluster_id(), "member_id": header.member_id(), "revision": header.revision()});
    json!({"header": header, "kvs": Vec::from_iter(keys), "count": found.count()})
}
