//! All facts of a healthy cluster, and a short notation for changes of them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::conditions::{CheckLimits, Facts, Latency, PoolerTrial};
use crate::view::{
    Groups, KnownFrom, MembersView, MissingMember, ServerReport, ServerReports, Survey, ViewSource, members,
};
use pgherd_api::NodeStatus;
use pgherd_api::login::DatabaseUser;
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::fixtures::etcd_state;
use pgherd_cluster::{ClusterView, Lsn, MemberName};
use pgherd_config::yaml;
use pgherd_dcs::{StoreHealth, StoreServer};

/// In seconds since the epoch.
pub(super) const NOW: i64 = 1_000_000;

/// The member `a` leads, and `b` and `c` stream. Each has its `key`, its `status` and its `server`.
fn healthy() -> Value {
    let server = ServerHealth {
        has_checksums: true,
        logical_slots: Some(Vec::new()),
        now_ms: NOW * 1000,
        ..ServerHealth::default()
    };
    let replica = json!({
        "key": {"pgherd": "0.1.0", "replication_state": "streaming", "replay_lsn": 1000},
        "status": {"xlog": {"received_location": 1000, "replayed_location": 1000}},
        "server": server,
    });
    json!({
        "a": {
            "key": {"pgherd": "0.1.0", "write_obstacles": [], "size_bytes": 22 << 20, "backup": {"last": NOW - 7200}},
            "status": {"xlog": {"location": 1000}},
            "server": server,
        },
        "b": replica,
        "c": replica,
        "leader": "a",
        "config": {"failsafe_mode": true, "postgresql": {"use_pg_rewind": true}},
        "login": {"replication": {"login": "rep"}, "rewind": {"login": "rew", "missing_grants": []}},
        "store": [true, true, true],
    })
}

/// Calls `look` with the facts after these changes: `PATH=YAML`, separated by ` & `. `null` removes a value.
pub(super) fn with_facts<T>(changes: &str, groups: Groups, look: impl FnOnce(&Facts<'_>, &Survey) -> T) -> T {
    let mut world = healthy();
    for (path, value) in changes.split(" & ").filter_map(|change| change.split_once('=')) {
        let value = yaml::read(&format!("value: {value}")).unwrap()["value"].clone();
        *path.split('.').fold(&mut world, |section, key| &mut section[key]) = value;
    }
    let keys = keys(&world);
    let of_members = || keys.members.iter().map(|member| (member, &world[member.name.as_str()]));
    let statuses = of_members().map(|(member, own)| {
        let fields = own["status"].as_object().map(|status| member.data.clone().into_iter().chain(status.clone()));
        let status = fields.map(|fields| Value::from_iter(fields.filter(|(_, value)| !value.is_null())).to_string());
        (member.name.clone(), status.map(|status| NodeStatus::parse(&status).unwrap()).ok_or("no answer".to_owned()))
    });
    let survey = Survey {
        etcd: world["etcd"].as_str().map(etcd_state),
        ..Survey::new("my db", keys.clone(), statuses.collect())
    };
    let servers = ServerReports::from_iter(of_members().map(|(member, own)| {
        let (health, ahead) =
            (serde_json::from_value::<Option<_>>(own["server"].clone()).unwrap(), own["clock"].as_i64().unwrap_or(0));
        (
            member.name.clone(),
            health.map(|health| ServerReport { health, ahead_ms: (ahead, ahead) }).ok_or("no answer".to_owned()),
        )
    }));
    let logins = [DatabaseUser::Replication, DatabaseUser::Rewind].map(|user| {
        (MemberName::from("b"), user, serde_json::from_value(world["login"][user.word()].clone()).unwrap())
    });
    let time = Duration::from_millis(world["latency"].as_u64().unwrap_or(1));
    let (view, store, decisions) = (view(&world, &survey, groups), store(&world), BTreeMap::new());
    let absentee: Option<_> = serde_json::from_value(world["absentee"].clone()).unwrap();
    let pooler = world["pooler"].as_str().map(|why| PoolerTrial::Fails { why: why.into(), advice: "start it".into() });
    let facts = Facts {
        poolers: pooler.as_slice(),
        view: &view,
        now: NOW,
        limits: CheckLimits { members: world["least"].as_u64(), scheduled: true, ..CheckLimits::default() },
        survey: Some(&survey),
        servers: Some(&servers),
        decisions: Some(&decisions),
        absentees: absentee.as_slice(),
        logins: &logins,
        dcs_refusal: None,
        latency: Some(Latency { requests: 1, median: time, read: time, write: time }),
        store: Some(store.as_ref().ok_or("no answer")),
        other_site: world["other_site"].as_object(),
        coordinator: world["is_worker"].as_bool().map(|_| &view),
    };
    look(&facts, &survey)
}

fn keys(world: &Value) -> ClusterView {
    if world["config"].is_null() {
        return ClusterView::default();
    }
    let mut keys = ClusterBuilder::new(&["a", "b", "c"]).build();
    keys.leader.take_if(|_| world["leader"].is_null());
    keys.config.as_mut().unwrap().document = world["config"].as_object().cloned();
    keys.sync = serde_json::from_value::<Option<_>>(world["sync"].clone()).unwrap().unwrap_or_default();
    keys.status.retain_slots = Some(keys.members.iter().map(|member| member.name.to_string()).collect());
    keys.status.optime = Some(Lsn(world["optime"].as_u64().unwrap_or(1000)));
    keys.failsafe = Some(keys.members.iter().map(|member| (member.name.clone(), String::new())).collect());
    keys.members.retain(|member| !world[member.name.as_str()].is_null());
    for member in &mut keys.members {
        member.data.extend(world[member.name.as_str()]["key"].as_object().unwrap().clone());
        member.data.retain(|_, value| !value.is_null());
    }
    keys
}

fn view(world: &Value, survey: &Survey, groups: Groups) -> MembersView {
    let mut view = MembersView { etcd: survey.etcd.clone(), ..members(&survey.cluster, groups, &survey.view, false) };
    survey.complete(&mut view);
    survey.mark_silent(&mut view);
    view.own_agent_error = serde_json::from_value(world["own_agent"].clone()).unwrap();
    let gone = |name: &str| MissingMember { name: name.to_owned(), known_from: KnownFrom::EarlierList, since: None };
    view.parts[0].missing.extend(world["gone"].as_str().map(gone));
    if world["has_keys"] == false {
        view.source = ViewSource::MembersWithoutKeys;
    }
    if let Some(why) = world["dcs_error"].as_str() {
        view.source = ViewSource::Members { why: why.to_owned(), asked: 3, answered: 3, reported_by: None };
    }
    view
}

fn store(world: &Value) -> Option<StoreHealth> {
    let server = |answers: &Value| StoreServer {
        address: "etcd".to_owned(),
        state: if *answers == true { Ok("3.5".to_owned()) } else { Err("no answer".to_owned()) },
    };
    Some(StoreHealth {
        servers: world["store"].as_array()?.iter().map(server).collect(),
        diverged: Vec::from_iter(world["diverged"].as_str().map(str::to_owned)),
        token_expires_at: world["token"].as_i64(),
        ..StoreHealth::default()
    })
}
