//! The Kubernetes objects of a cluster: names, labels and annotations, and their conversion to the keys of other
//! stores. Pure.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, de};
use serde_json::{Map, Value, json};

use crate::layout::{KeyValue, Layout, write};
use pgherd_cluster::{FailoverKey, Status, SyncState, Version};
use pgherd_config::KubernetesConfig;
use pgherd_config::dynamic::MAX_DURATION;

/// The label with the number of the Citus group.
const GROUP_LABEL: &str = "citus-group";

/// Annotations to write. The value null removes an annotation.
pub(super) type Annotations = Map<String, Value>;

/// The metadata of an object, which contains the whole state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub(super) struct Object {
    metadata: Metadata,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    #[serde(deserialize_with = "number")]
    resource_version: u64,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// A consistent list of objects.
#[derive(Debug, Deserialize)]
pub(super) struct ObjectList {
    metadata: Metadata,
    /// Null if there are none.
    items: Option<Vec<Object>>,
}

/// Parses `resourceVersion`: a string with a number that increases with every change of any object.
pub(super) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(|_| de::Error::custom(format!("the resourceVersion '{text}' is not a number")))
}

impl ObjectList {
    pub(super) fn version(&self) -> u64 {
        self.metadata.resource_version
    }

    pub(super) fn into_items(self) -> Vec<Object> {
        self.items.unwrap_or_default()
    }
}

impl Object {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn version(&self) -> u64 {
        self.metadata.resource_version
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.get(name).map(String::as_str)
    }

    pub(super) fn label(&self, name: &str) -> Option<&str> {
        self.metadata.labels.get(name).map(String::as_str)
    }

    /// Whether the object has all these annotations.
    pub(super) fn has(&self, annotations: &Annotations) -> bool {
        annotations.iter().all(|(name, value)| self.annotation(name) == value.as_str())
    }
}

/// The leader's record: the annotations that a renewal writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LeaderRecord {
    leader: Option<String>,
    /// When the leader key was taken, or taken over by a new process of the same member.
    pub(super) acquired: Option<String>,
    renewed: Option<String>,
    ttl: Option<String>,
    transitions: Option<String>,
}

impl LeaderRecord {
    pub(super) fn of(object: &Object) -> Self {
        let text = |name: &str| object.annotation(name).map(str::to_owned);
        Self {
            leader: text("leader"),
            acquired: text("acquireTime"),
            renewed: text("renewTime"),
            ttl: text("ttl"),
            transitions: text("transitions"),
        }
    }

    /// The name of the leader, if there is one.
    pub(super) fn leader(&self) -> Option<&str> {
        self.leader.as_deref().filter(|name| !name.is_empty())
    }

    /// The number of leader changes, including the present one if `is_change`.
    pub(super) fn transitions(&self, is_change: bool) -> u64 {
        let before: u64 = self.transitions.as_deref().and_then(|text| text.parse().ok()).unwrap_or_default();
        before.saturating_add(u64::from(is_change))
    }

    /// The time in [`Self::acquired`].
    pub(super) fn acquired_at(&self) -> Option<Timestamp> {
        self.acquired.as_deref()?.parse().ok()
    }

    /// The version of the leader key. It does not change with renewals, but with each member or process that takes the
    /// key, so it is not the version of the object. It grows with `acquireTime`; the lowest bits are a hash of the
    /// record. Another build of this program may calculate other versions, which then match nothing.
    pub(super) fn version(&self) -> Version {
        const HASH_BITS: u32 = 12;
        let mut hasher = DefaultHasher::new();
        (&self.leader, &self.acquired, &self.transitions).hash(&mut hasher);
        let (hash, micros) = (hasher.finish(), self.acquired_at().map(|at| at.as_microsecond().cast_unsigned()));
        Version::new(micros.map_or(hash, |micros| (micros << HASH_BITS) | (hash % (1 << HASH_BITS))))
    }

    /// The lifetime of the leadership. `own` is used if the record contains none. Patroni writes its `ttl` without an
    /// upper limit.
    pub(super) fn ttl(&self, own: Duration) -> Duration {
        let seconds = self.ttl.as_deref().and_then(|text| text.parse::<u64>().ok()).filter(|seconds| *seconds > 0);
        seconds.map_or(own, |seconds| Duration::from_secs(seconds).min(MAX_DURATION))
    }
}

/// A time in the leader's record, as Patroni writes it.
pub(super) fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S.%6f+00:00").to_string()
}

/// The objects of a cluster other than its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateDocument {
    /// `leader`, `status`, `failsafe`.
    Leader,
    /// `config`, `initialize`, `history`.
    Config,
    /// `failover`.
    Failover,
    /// `sync`.
    Sync,
    /// `operations` and `runs`, which are no part of the snapshot. Patroni ignores this object.
    Operations,
}

impl StateDocument {
    pub(super) const ALL: [Self; 5] = [Self::Leader, Self::Config, Self::Failover, Self::Sync, Self::Operations];

    /// The keys that other stores would have instead, by their names. The leader's name is not included, because the
    /// object alone does not show whether the leader is still valid.
    fn entries(self, object: &Object) -> Vec<(&'static str, Vec<u8>)> {
        let text = |name: &'static str| Some((name, object.annotation(name)?.as_bytes().to_vec()));
        let fields = |names: &[&str]| {
            let pair = |name: &&str| Some(((*name).to_owned(), object.annotation(name)?.into()));
            names.iter().filter_map(pair).collect::<Map<String, Value>>()
        };
        match self {
            Self::Leader => {
                let status = fields(&STATUS_FIELDS);
                let status = (!status.is_empty()).then(|| ("status", write::object(&status)));
                status.into_iter().chain(text("failsafe")).collect()
            }
            Self::Config => ["config", "initialize", "history"].into_iter().filter_map(text).collect(),
            Self::Failover => vec![("failover", write::object(&fields(&["leader", "member", "scheduled_at", "site"])))],
            Self::Sync => {
                let sync = fields(&["leader", "quorum", "sync_standby"]);
                if sync.is_empty() { Vec::new() } else { vec![("sync", write::object(&sync))] }
            }
            Self::Operations => Vec::new(),
        }
    }

    /// The version of the document in an object with a single one. `None`: the document was deleted, and the object is
    /// empty.
    pub(super) fn version(self, object: Option<&Object>) -> Option<Version> {
        object.filter(|object| !self.entries(object).is_empty()).map(|object| Version::new(object.version()))
    }
}

/// The kinds of objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    /// The members.
    Pods,
    /// Endpoints or ConfigMaps.
    Documents,
    /// Headless services that prevent the deletion of Endpoints.
    Services,
}

/// The names and labels of the objects of one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectNames {
    pub(super) namespace: String,
    pub(super) is_endpoints: bool,
    labels: BTreeMap<String, String>,
    scope_label: String,
    scope: String,
    group: Option<u32>,
}

impl ObjectNames {
    /// Creates the names. An empty scope means all clusters.
    pub(super) fn new(config: &KubernetesConfig, scope: &str, group: Option<u32>) -> Self {
        Self {
            namespace: config.namespace.clone(),
            is_endpoints: config.use_endpoints,
            labels: config.labels.clone(),
            scope_label: config.scope_label.clone(),
            scope: scope.to_owned(),
            group,
        }
    }

    /// The same for one cluster.
    fn of(&self, scope: &str, group: Option<u32>) -> Self {
        Self { scope: scope.to_owned(), group, ..self.clone() }
    }

    pub(super) fn resource(&self, resource: Resource) -> &'static str {
        match resource {
            Resource::Pods => "pods",
            Resource::Documents if self.is_endpoints => "endpoints",
            Resource::Documents => "configmaps",
            Resource::Services => "services",
        }
    }

    /// The name of an object of this cluster.
    pub(super) fn document(&self, document: StateDocument) -> String {
        self.document_of(self.group, document)
    }

    fn document_of(&self, group: Option<u32>, document: StateDocument) -> String {
        let cluster = group.map_or_else(|| self.scope.clone(), |group| format!("{}-{group}", self.scope));
        match document {
            // Endpoints have the same name as the service of the leader.
            StateDocument::Leader if self.is_endpoints => cluster,
            StateDocument::Leader => format!("{cluster}-leader"),
            StateDocument::Config => format!("{cluster}-config"),
            StateDocument::Failover => format!("{cluster}-failover"),
            StateDocument::Sync => format!("{cluster}-sync"),
            StateDocument::Operations => format!("{cluster}-operations"),
        }
    }

    /// The labels of every object.
    pub(super) fn labels(&self) -> Map<String, Value> {
        let mut labels: Map<_, _> = self.labels.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
        labels.insert(self.scope_label.clone(), json!(self.scope));
        if let Some(group) = self.group {
            labels.insert(GROUP_LABEL.to_owned(), json!(group.to_string()));
        }
        labels
    }

    /// The label selector for the objects. A Citus coordinator selects all groups.
    pub(super) fn selector(&self) -> String {
        let mut parts: Vec<String> = self.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        parts.push(match self.scope.as_str() {
            "" => self.scope_label.clone(),
            scope => format!("{}={scope}", self.scope_label),
        });
        parts.extend(self.group.filter(|group| *group != 0).map(|group| format!("{GROUP_LABEL}={group}")));
        parts.join(",")
    }

    /// The first required label that the pod lacks.
    pub(super) fn missing_label(&self, pod: &Object) -> Option<String> {
        let labels = self.labels();
        let missing = labels.iter().find(|(name, value)| pod.label(name) != value.as_str());
        missing.map(|(name, value)| format!("{name}: {}", value.as_str().unwrap_or_default()))
    }

    /// The key names that this cluster would have in another store.
    pub(super) fn layout(&self) -> Layout {
        Layout::new("", &self.scope, self.group)
    }

    /// The group of an object. The outer `None`: the object is not part of this member's view.
    fn group_of(&self, object: &Object) -> Option<Option<u32>> {
        let Some(own) = self.group else { return Some(None) };
        let group = object.label(GROUP_LABEL)?.parse().ok()?;
        (own == group || own == 0).then_some(Some(group))
    }

    /// Whether the object belongs to the own Citus group. A coordinator also sees the objects of the workers.
    pub(super) fn is_of_own_group(&self, object: &Object) -> bool {
        self.group_of(object) == Some(self.group)
    }

    /// Converts objects into the keys that another store would have. `leader`: the record of the own cluster, if its
    /// leader is valid.
    pub(super) fn keys<'a>(
        &self,
        pods: impl Iterator<Item = &'a Object>,
        documents: impl Iterator<Item = &'a Object>,
        leader: Option<&LeaderRecord>,
    ) -> Vec<KeyValue> {
        let key = |key: String, value: &[u8], version| KeyValue { key, value: value.to_vec(), version, session: None };
        let leader_key = |layout: &Layout, record: &LeaderRecord| {
            Some(key(layout.key("leader"), record.leader()?.as_bytes(), record.version()))
        };
        let mut keys: Vec<KeyValue> =
            leader.and_then(|record| leader_key(&self.layout(), record)).into_iter().collect();
        for pod in pods {
            // A pod becomes a member when its agent has written its state.
            if let (Some(group), Some(status)) = (self.group_of(pod), pod.annotation("status")) {
                let name = Layout::new("", &self.scope, group).member(pod.name());
                keys.push(key(name, status.as_bytes(), Version::new(pod.version())));
            }
        }
        for object in documents {
            let Some(group) = self.group_of(object) else { continue };
            let is_it = |document: &StateDocument| self.document_of(group, *document) == object.name();
            let Some(document) = StateDocument::ALL.into_iter().find(is_it) else { continue };
            let layout = Layout::new("", &self.scope, group);
            if document == StateDocument::Leader && group != self.group {
                keys.extend(leader_key(&layout, &LeaderRecord::of(object)));
            }
            let entries = document.entries(object).into_iter();
            keys.extend(entries.map(|(name, value)| key(layout.key(name), &value, Version::new(object.version()))));
        }
        keys
    }

    /// Returns all clusters that have one of these objects, by name.
    pub(super) fn clusters<'a>(
        &self,
        objects: impl Iterator<Item = &'a Object>,
        group: Option<u32>,
    ) -> BTreeMap<String, Self> {
        let scopes = objects.filter_map(|object| object.label(&self.scope_label)).filter(|scope| !scope.is_empty());
        scopes.map(|scope| (scope.to_owned(), self.of(scope, group))).collect()
    }

    /// Whether the object belongs to this cluster.
    pub(super) fn has(&self, object: &Object) -> bool {
        object.label(&self.scope_label) == Some(&self.scope)
    }
}

fn text(bytes: Vec<u8>) -> Value {
    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// Creates a single annotation. `None` removes it.
pub(super) fn annotation(name: &str, value: Option<Vec<u8>>) -> Annotations {
    Map::from_iter([(name.to_owned(), value.map_or(Value::Null, text))])
}

/// The fields of `status`.
const STATUS_FIELDS: [&str; 5] = ["optime", "slots", "retain_slots", "current_site", "timeline"];

/// The annotations of `status`, one for each field. Absent fields are removed.
pub(super) fn status(status: &Status) -> Annotations {
    let written: Map<String, Value> = serde_json::from_slice(&write::status(status)).unwrap_or_default();
    let field = |name: &str| {
        (
            name.to_owned(),
            match written.get(name) {
                None => Value::Null,
                Some(text @ Value::String(_)) => text.clone(),
                Some(value) => value.to_string().into(),
            },
        )
    };
    STATUS_FIELDS.map(field).into_iter().collect()
}

/// The annotations of `failover`. Absent fields are removed. Patroni 4.2 takes a `site` that is left over for a
/// request, and its leader demotes itself.
pub(super) fn failover(request: &FailoverKey) -> Annotations {
    let written: Map<String, Value> = serde_json::from_slice(&write::failover(request)).unwrap_or_default();
    let field = |name: &str| (name.to_owned(), written.get(name).cloned().unwrap_or_default());
    ["leader", "member", "scheduled_at", "site"].map(field).into_iter().collect()
}

/// The annotations of `sync`. `None` deletes it.
pub(super) fn sync(state: Option<&SyncState>) -> Annotations {
    let written: Map<String, Value> =
        state.and_then(|state| serde_json::from_slice(&write::sync(state)).ok()).unwrap_or_default();
    let field = |name: &str| {
        let value = match written.get(name) {
            Some(Value::Number(number)) => number.to_string().into(),
            Some(value) => value.clone(),
            None => Value::Null,
        };
        (name.to_owned(), value)
    };
    ["leader", "quorum", "sync_standby"].map(field).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::Lsn;

    fn names(is_endpoints: bool, group: Option<u32>) -> ObjectNames {
        let config = KubernetesConfig {
            labels: BTreeMap::from([("app".to_owned(), "pg".to_owned())]),
            scope_label: "cluster-name".to_owned(),
            use_endpoints: is_endpoints,
            ..KubernetesConfig::default()
        };
        ObjectNames::new(&config, "demo", group)
    }

    fn object(name: &str, group: Option<&str>, annotations: &Annotations) -> Object {
        let annotations: Map<_, _> = annotations.clone().into_iter().filter(|(_, value)| !value.is_null()).collect();
        let labels = group.map_or(json!({}), |group| json!({"citus-group": group}));
        let metadata = json!({"name": name, "resourceVersion": "7", "labels": labels, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata})).unwrap()
    }

    #[test]
    fn objects_have_patronis_names_and_labels() {
        let all = |names: ObjectNames| StateDocument::ALL.map(|document| names.document(document));
        assert_eq!(
            all(names(false, None)),
            ["demo-leader", "demo-config", "demo-failover", "demo-sync", "demo-operations"]
        );
        assert_eq!(
            all(names(true, Some(1))),
            ["demo-1", "demo-1-config", "demo-1-failover", "demo-1-sync", "demo-1-operations"]
        );
        assert_eq!(names(true, None).selector(), "app=pg,cluster-name=demo");
        assert_eq!(names(true, Some(0)).selector(), "app=pg,cluster-name=demo");
        assert_eq!(names(true, Some(2)).selector(), "app=pg,cluster-name=demo,citus-group=2");
        let labels = names(true, Some(0)).labels();
        assert_eq!(Value::from(labels), json!({"app": "pg", "cluster-name": "demo", "citus-group": "0"}));
    }

    #[test]
    fn the_lifetime_of_a_leadership_is_limited() {
        let ttl = |text: &str| {
            let record = LeaderRecord { ttl: Some(text.to_owned()), ..LeaderRecord::default() };
            record.ttl(Duration::from_secs(30)).as_secs()
        };
        assert_eq!(["20", "0", "9223372036854775807"].map(ttl), [20, 30, 315_360_000]);
    }

    #[test]
    fn leader_changes_are_counted_from_any_number() {
        let after = |text: &str| {
            LeaderRecord { transitions: Some(text.to_owned()), ..LeaderRecord::default() }.transitions(true)
        };
        assert_eq!(["4", "x", "18446744073709551615"].map(after), [5, 1, u64::MAX]);
    }

    #[test]
    fn written_documents_are_read_back() {
        let names = names(false, None);
        let state = Status {
            optime: Some(Lsn(5)),
            retain_slots: Some(vec!["a".into()]),
            slots: None,
            current_site: Some("dc1".into()),
            timeline: Some(pgherd_cluster::Timeline(7)),
        };
        let request = FailoverKey { candidate: Some("b".into()), ..FailoverKey::default() };
        let standbys = SyncState { leader: Some("a".into()), quorum: 1, voters: vec!["b".into()], version: None };
        assert_eq!(Value::from(sync(Some(&standbys))), json!({"leader": "a", "quorum": "1", "sync_standby": "b"}));
        let documents = [
            object("demo-leader", None, &status(&state)),
            object("demo-failover", None, &failover(&request)),
            object("demo-sync", None, &sync(Some(&standbys))),
            object("demo-config", None, &annotation("initialize", Some(b"1".to_vec()))),
            object("demo-repl", None, &annotation("leader", Some(b"x".to_vec()))),
        ];
        let members =
            [object("a", None, &annotation("status", Some(b"{}".to_vec()))), object("new", None, &Map::new())];
        let view = names.layout().view(&names.keys(members.iter(), documents.iter(), None));
        assert_eq!((view.status, view.initialize.as_deref()), (state, Some("1")));
        assert_eq!(view.failover.unwrap().candidate, request.candidate);
        assert_eq!(view.sync, SyncState { version: Some(Version::new(7)), ..standbys });
        assert!(view.leader.is_none() && view.members.len() == 1 && view.members[0].name == "a");
        assert_eq!(StateDocument::Sync.version(Some(&object("demo-sync", None, &sync(None)))), None);
    }

    #[test]
    fn no_site_of_an_earlier_writer_is_left() {
        let request = FailoverKey { candidate: Some("b".into()), ..FailoverKey::default() };
        for (written, name) in [
            (status(&Status::default()), "current_site"),
            (failover(&FailoverKey::default()), "site"),
            (failover(&request), "site"),
        ] {
            assert_eq!(written.get(name), Some(&Value::Null), "{written:?}");
        }
    }

    #[test]
    fn a_coordinator_sees_all_groups_and_a_worker_its_own() {
        let leader = |name: &str| annotation("leader", Some(name.as_bytes().to_vec()));
        let documents = [object("demo-1-leader", Some("1"), &leader("w")), object("demo-x", Some("x"), &leader("y"))];
        let keys = |group| names(false, Some(group)).keys([].iter(), documents.iter(), None);
        let view = names(false, Some(0)).layout().view(&keys(0));
        assert!(view.leader.is_none() && view.workers[&1].has_lock("w"));
        assert!(keys(2).is_empty() && keys(1).is_empty(), "the object alone does not show whether the leader is valid");
    }

    #[test]
    fn fuzz_kubernetes_answers() {
        let leader = json!({"leader": "a", "ttl": "30", "renewTime": "2026-12-21T12:14:51.540200+00:00",
            "acquireTime": "2026-12-21T12:14:21.000000+00:00", "transitions": "3", "optime": "83886080",
            "slots": "{\"a\":83886080}", "failsafe": "{\"a\":\"http://10.0.0.1:8008/patroni\"}"});
        let mut examples = Vec::new();
        for keys in crate::layout::tests::recorded_keys() {
            let value = |name: &str| keys.iter().find(|kv| kv.key.ends_with(name)).map(KeyValue::text);
            let objects = [
                ("demo-leader", leader.clone()),
                (
                    "demo-config",
                    json!({"config": value("/config"), "initialize": value("/initialize"), "history": value("/history")}),
                ),
                ("demo-sync", json!({"leader": "a", "sync_standby": "b"})),
                ("demo-failover", json!({"leader": "a", "member": "b", "scheduled_at": "2026-12-21T12:14:51+00:00"})),
                ("a", json!({"status": keys.iter().find(|kv| kv.key.contains("/members/")).map(KeyValue::text)})),
            ];
            let objects = objects.map(|(name, mut annotations)| {
                annotations.as_object_mut().unwrap().retain(|_, value| !value.is_null());
                json!({"metadata": {"name": name, "resourceVersion": "7", "annotations": annotations,
                    "labels": {"cluster-name": "demo", "app": "pg"}}})
            });
            examples.push(json!({"metadata": {"resourceVersion": "9"}, "items": objects}).to_string());
        }
        let names = names(false, None);
        pgherd_testing::fuzz::run("kubernetes_answers", examples, |input| {
            let list = match serde_json::from_slice::<ObjectList>(input) {
                Ok(list) => list.into_items(),
                Err(error) => return error.to_string(),
            };
            let record = list.first().map(LeaderRecord::of).unwrap_or_default();
            let known = (record.ttl(Duration::from_secs(30)), record.transitions(true), record.leader());
            let view = names.layout().view(&names.keys(list.iter(), list.iter(), Some(&record)));
            format!("{known:?} {view:?} {:?}", names.clusters(list.iter(), None))
        });
    }
}
