//! Patroni's own DCS code, in one cluster with a member of pgherd.

use std::path::Path;
use std::process::Command;

use pgherd::cluster::{Lsn, Status, SyncState};
use pgherd::dcs::Leadership;
use serde_json::{Value, json};

use crate::dcs_contract::backend::object;
use crate::support::prerequisites::found_or_skip;

/// Acts as the member `p`: prints what it reads, and whether it acquires the leader key.
const SCRIPT: &str = r#"
import json, sys
from patroni.dcs import get_dcs
dcs = get_dcs({'scope': 'demo', 'namespace': 'service', 'name': 'p', 'ttl': 60, 'loop_wait': 10, 'retry_timeout': 10,
               **json.loads(sys.argv[1])})
before = dcs.get_cluster()
dcs.touch_member({'state': 'running', 'role': 'replica', 'version': '4.1.5'})
won = dcs.attempt_to_acquire_leader()
print(json.dumps({
    'leader': before.leader and before.leader.name, 'members': [m.name for m in before.members],
    'config': before.config and before.config.data, 'sync': before.sync.leader, 'optime': before.status.last_lsn,
    'won': won,
}))
"#;

/// `section` configures the store for Patroni. `dcs` is the connection of member `a` to it. The cluster has no keys
/// yet.
pub(crate) async fn shares_a_cluster(dcs: &dyn Leadership, section: &Value) {
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/venv/bin/python3");
    let python =
        found_or_skip(python.is_file().then_some(python), "Patroni in target/venv", "nothing; run .ci/setup test");
    let Some(python) = python else { return };
    let patroni = || {
        let output = Command::new(&python).args(["-c", SCRIPT, &section.to_string()]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        serde_json::from_str::<Value>(&text).unwrap_or_else(|_| panic!("{output:?}"))
    };
    dcs.touch_member(&object(json!({"state": "running", "role": "primary"}))).await.unwrap();
    assert!(dcs.acquire_leader(None).await.unwrap());
    dcs.write_config(&object(json!({"ttl": 60})), None).await.unwrap();
    dcs.write_sync(&SyncState { leader: Some("a".into()), ..SyncState::default() }, None).await.unwrap().unwrap();
    assert!(dcs.renew_leader(Some(&Status { optime: Some(Lsn(7)), ..Status::default() })).await.unwrap());
    let seen = json!({
        "leader": "a", "members": ["a"], "config": {"ttl": 60}, "sync": "a", "optime": 7, "won": false,
    });
    assert_eq!(patroni(), seen);
    assert!(dcs.renew_leader(None).await.unwrap());
    assert!(dcs.release_leader(None).await.unwrap());
    assert_eq!(patroni()["won"], true);
    let view = dcs.load().await.unwrap();
    assert!(view.has_lock("p") && view.members.len() == 2);
    assert!(!dcs.acquire_leader(None).await.unwrap());
    assert!(!dcs.renew_leader(None).await.unwrap());
}
