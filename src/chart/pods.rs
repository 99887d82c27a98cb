//! What the status of a pod, a claim or a deployment means for the hook. Pure.

use serde_json::Value;

/// The reasons of a waiting container that Kubernetes gives when it has tried in vain.
const HOPELESS: [&str; 3] = ["ErrImageNeverPull", "ImagePullBackOff", "InvalidImageName"];

/// After so many restarts, a container that keeps crashing counts as broken. A sidecar may need the first ones.
const RESTARTS: u64 = 3;

/// The pod of a member.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MemberPod {
    pub(super) name: String,
    /// The number at the end of the name.
    pub(super) ordinal: u64,
    /// Whether the pod was made from the present template of the StatefulSet.
    pub(super) is_current: bool,
    /// Why the pod is not ready.
    pub(super) obstacle: Option<String>,
    /// Whether waiting does not remove the obstacle.
    pub(super) is_broken: bool,
}

impl MemberPod {
    /// `None`: the pod does not belong to this StatefulSet.
    pub(super) fn read(set: &Value, pod: &Value) -> Option<Self> {
        let (metadata, status) = (&pod["metadata"], &pod["status"]);
        let name = metadata["name"].as_str()?;
        let containers = || items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
        let is_broken = |container: &&Value| match container["state"]["waiting"]["reason"].as_str() {
            Some("CrashLoopBackOff") => container["restartCount"].as_u64() >= Some(RESTARTS),
            reason => reason.is_some_and(|reason| HOPELESS.contains(&reason)),
        };
        let condition = |kind: &str| items(&status["conditions"]).find(|it| it["type"] == kind);
        let waiting = containers().filter(is_broken).chain(containers()).find_map(|it| it["state"].get("waiting"));
        let cause = waiting.or(condition("PodScheduled").filter(|it| it["status"] == "False"));
        let cause = cause.and_then(|it| it["message"].as_str().or(it["reason"].as_str()));
        let last_words =
            containers().filter(is_broken).find_map(|it| it["lastState"]["terminated"]["message"].as_str());
        let obstacle = match last_words.or(cause) {
            _ if metadata["deletionTimestamp"].is_string() => Some(format!("the pod {name} has not ended")),
            _ if condition("Ready").is_some_and(|it| it["status"] == "True") => None,
            Some(cause) => Some(format!("the pod {name} does not run: {cause}")),
            None => Some(format!("the pod {name} is not ready")),
        };
        Some(Self {
            name: name.to_owned(),
            ordinal: name.strip_prefix(set["metadata"]["name"].as_str()?)?.strip_prefix('-')?.parse().ok()?,
            is_current: metadata["labels"]["controller-revision-hash"] == set["status"]["updateRevision"],
            is_broken: containers().any(|it| is_broken(&it)),
            obstacle,
        })
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The number of pods that a StatefulSet or a deployment is to have.
pub(super) fn replicas(object: &Value) -> u64 {
    object["spec"]["replicas"].as_u64().unwrap_or_default()
}

/// Whether the status of an object describes its present specification.
pub(super) fn is_observed(object: &Value) -> bool {
    object["status"]["observedGeneration"] == object["metadata"]["generation"]
}

/// Whether a deployment has only new pods, and all of them serve.
pub(super) fn is_rolled_out(deployment: &Value) -> bool {
    let has_all = |field: &str| deployment["status"][field].as_u64().unwrap_or_default() == replicas(deployment);
    is_observed(deployment) && ["replicas", "updatedReplicas", "availableReplicas"].into_iter().all(has_all)
}

/// The bytes of a quantity of Kubernetes, such as `1.5Gi`.
pub(super) fn bytes(quantity: &Value) -> Option<u64> {
    let text = quantity.as_str()?;
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = &text[number.len()..];
    let power = |units: [&str; 6], base: f64| Some(base.powi(units.iter().position(|it| *it == unit)? as i32 + 1));
    let factor = match unit {
        "" => 1.0,
        "m" => 1e-3,
        _ => power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"], 1024.0).or(power(["k", "M", "G", "T", "P", "E"], 1e3))?,
    };
    Some((number.parse::<f64>().ok()? * factor).round() as u64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sizes_are_equal_in_every_spelling() {
        for (one, other) in [("1.5Gi", "1536Mi"), ("1.1G", "1100M"), ("1.1Gi", "1181116006400m"), ("2k", "2e3")] {
            assert!(bytes(&one.into()).is_some() && bytes(&one.into()) == bytes(&other.into()), "{one}");
        }
        assert!(bytes(&"10G".into()) < bytes(&"10Gi".into()));
        assert_eq!(bytes(&"10GB".into()), None);
    }

    #[test]
    fn only_a_pod_that_kubernetes_has_tried_in_vain_is_broken() {
        let set = json!({"metadata": {"name": "shop"}, "status": {"updateRevision": "b"}});
        let waiting = |reason, restarts| json!([{"state": {"waiting": {"reason": reason}}, "restartCount": restarts}]);
        let no_node = json!([{"type": "PodScheduled", "status": "False", "message": "no node"}]);
        for (status, cause, is_broken) in [
            (json!({"conditions": [{"type": "Ready", "status": "True"}]}), None, false),
            (json!({}), Some("is not ready"), false),
            // An autoscaler may add a node.
            (json!({"conditions": no_node}), Some("does not run: no node"), false),
            (
                json!({"containerStatuses": waiting("CrashLoopBackOff", 1)}),
                Some("does not run: CrashLoopBackOff"),
                false,
            ),
            (
                json!({"containerStatuses": waiting("CrashLoopBackOff", 3)}),
                Some("does not run: CrashLoopBackOff"),
                true,
            ),
            (
                json!({"initContainerStatuses": waiting("InvalidImageName", 0)}),
                Some("does not run: InvalidImageName"),
                true,
            ),
        ] {
            let pod = MemberPod::read(&set, &json!({"metadata": {"name": "shop-12"}, "status": status}));
            let (name, obstacle) = ("shop-12".to_owned(), cause.map(|it| format!("the pod shop-12 {it}")));
            assert_eq!(pod, Some(MemberPod { name, ordinal: 12, is_current: false, obstacle, is_broken }));
        }
        assert_eq!(MemberPod::read(&set, &json!({"metadata": {"name": "shop-2-0"}})), None);
    }
}
