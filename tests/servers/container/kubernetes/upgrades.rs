//! After a successful `helm upgrade`, the values are in force. After a failed one, the cluster serves as before.

use super::nodes::{self, sh, tag_image, try_sh};
use super::release::{Helm, Release, put_secret};
use super::selected;

/// An upgrade that succeeds.
struct Change {
    name: &'static str,
    values: &'static str,
    /// These commands print `expected` for each member as soon as Helm has ended, and not before it starts.
    probe: &'static str,
    expected: &'static str,
    may_restart: bool,
}

const WORK_MEM: Change = Change {
    name: "work_mem",
    values: "config: {postgresql: {parameters: {work_mem: 9MB}}}",
    probe: "sql 'SHOW work_mem'",
    expected: "9MB",
    may_restart: false,
};

const SHARED_BUFFERS: Change = Change {
    name: "shared_buffers",
    values: "config: {postgresql: {parameters: {shared_buffers: 96MB}}}",
    probe: "sql 'SHOW shared_buffers'",
    expected: "96MB",
    may_restart: true,
};

const PARAMETERS: &[Change] = &[
    WORK_MEM,
    SHARED_BUFFERS,
    Change {
        name: "more max_connections",
        values: "config: {postgresql: {parameters: {max_connections: 150}}}",
        probe: "sql 'SHOW max_connections'",
        expected: "150",
        may_restart: true,
    },
    Change {
        name: "fewer max_connections",
        values: "config: {postgresql: {parameters: {max_connections: 60}}}",
        probe: "sql 'SHOW max_connections'",
        expected: "60",
        may_restart: true,
    },
];

const PODS: &[Change] = &[
    Change {
        name: "resources",
        values: "resources: {requests: {memory: 600Mi}, limits: {memory: 600Mi}}",
        probe: "sql 'SHOW shared_buffers'",
        expected: "150MB",
        may_restart: true,
    },
    Change {
        name: "image",
        values: "image: localhost/pgherd:next",
        probe: "field .spec.containers[0].image",
        expected: "localhost/pgherd:next",
        may_restart: true,
    },
    Change {
        name: "labels",
        values: "{labels: {common: {team: shop}}, podLabels: {tier: data}}",
        probe: "field .metadata.labels.team; echo; field .metadata.labels.tier",
        expected: "shop\ndata",
        may_restart: true,
    },
    Change {
        name: "TLS Secret",
        values: "tls: {secret: issued}",
        probe: "openssl s_client -starttls postgres -connect $(field .status.podIP):5432 | sed -n 's/^subject.*= //p'",
        expected: "issued",
        may_restart: true,
    },
    Change {
        name: "sidecar and volumes",
        values: "
            volumes: [{name: notes, emptyDir: {}}]
            volumeMounts: [{name: notes, mountPath: /notes}]
            sidecars:
            - name: writer
              image: localhost/pgherd:next
              command: [sh, -c, 'trap exit TERM; echo hello >/notes/text; sleep infinity & wait']
              volumeMounts: [{name: notes, mountPath: /notes}]",
        probe: "inside cat /notes/text || true",
        expected: "hello",
        may_restart: true,
    },
];

const STORAGE: Change = Change {
    name: "storage",
    values: "storage: {size: 20Gi}",
    probe: "kubectl get pvc data-$pod -o jsonpath={.status.capacity.storage}",
    expected: "20Gi",
    may_restart: false,
};

/// Makes a Secret with the keys that cert-manager writes.
const ISSUE_CERTIFICATE: &str = "
    new='openssl req -x509 -newkey rsa:2048 -nodes'
    $new -subj /CN=issuer -keyout ca.key -out ca.crt
    $new -subj /CN=issued -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
      -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:shop.databases
    kubectl create secret generic issued --type kubernetes.io/tls --from-file={ca.crt,tls.crt,tls.key}";

/// Does in the background what the resizer of a storage driver does: it reports the size that a claim requests.
const RESIZER: &str = r#"
    exec >resizer.log 2>&1
    for claim in pvc/data-shop-{0,1,2}; do
      kubectl wait $claim --for 'jsonpath={.spec.resources.requests.storage}=20Gi' --timeout 12m &&
        kubectl patch $claim --subresource status --patch '{"status": {"capacity": {"storage": "20Gi"}}}' &
    done"#;

/// An upgrade that fails: its name, its values, and a word of the reason that Helm, the hook or an event gives.
type Mistake = (&'static str, &'static str, &'static str);

const WRONG_PARAMETERS: &[Mistake] = &[
    ("missing library", "config: {postgresql: {parameters: {shared_preload_libraries: absent}}}", "absent"),
    ("invalid parameter", "config: {postgresql: {parameters: {work_mem: plenty}}}", "work_mem"),
    ("unknown parameter", "config: {postgresql: {parameters: {wrok_mem: 9MB}}}", "wrok_mem"),
    ("no rule for replication", "config: {postgresql: {pg_hba: [host all all all scram-sha-256]}}", "pg_hba refuses"),
    (
        "unusable rule for replication",
        "config: {postgresql: {pg_hba: [host all all all scram-sha-256, host replication all all ident]}}",
        "cannot log in",
    ),
    ("other port", "config: {postgresql: {listen: '0.0.0.0:5433'}}", "port"),
];

const WRONG_PODS: &[Mistake] = &[
    ("missing image", "image: localhost/pgherd:absent", "pgherd:absent"),
    ("unschedulable resources", "resources: {requests: {cpu: 4000}}", "cpu"),
    ("other selector", "labels: {common: {application: other}}", "labels"),
    ("storage that cannot grow", "storage: {size: 20Gi}", "storage"),
    ("other Secret with other passwords", "secret: other", "differ"),
    ("smaller storage", "storage: {size: 5Gi}", "storage"),
];

/// Prints what a failed upgrade must leave as it was, for a member and for the pod that will replace it.
const STATE: &str = "
    sql 'SHOW work_mem; SHOW shared_preload_libraries; SELECT name FROM pg_file_settings WHERE error IS NOT NULL'
    field .spec.containers[0].image; field .spec.containers[0].resources
    kubectl get statefulset/shop service/shop configmap/shop-settings pvc/data-$pod \
      -o 'jsonpath={range .items[*]}{.spec.template}{.spec.selector}{.spec.resources}{.data}{end}'";

fn apply(release: &mut Release, helm: &mut Helm, change: &Change) {
    let starts = "sql 'SELECT pg_postmaster_start_time()'";
    let started = (!change.may_restart).then(|| release.on_each(starts));
    assert_ne!(release.on_leader(change.probe), change.expected, "{} is no change", change.name);
    release.step(change.name, change.may_restart.into(), |release| {
        helm.upgrade(change.values);
        release.assert_each(change.probe, change.expected);
    });
    if let Some(started) = started {
        assert_eq!(release.on_each(starts), started, "a server has restarted");
    }
}

/// Applies the changes one after the other, and rolls the last one back.
fn apply_and_roll_back(release: &mut Release, helm: &mut Helm, changes: &[Change]) {
    let mut changes = selected(changes, |change| change.name.to_owned());
    let last = changes.pop().unwrap();
    release.lead_from_last_pod();
    changes.into_iter().for_each(|change| apply(release, helm, change));
    let before = release.on_leader(last.probe);
    apply(release, helm, last);
    release.step("rollback", last.may_restart.into(), |release| {
        sh("helm rollback shop --timeout 12m");
        release.assert_each(last.probe, &before);
    });
}

/// Makes each mistake, and then an upgrade that restarts all servers.
fn fail_and_recover(mistakes: &[Mistake]) {
    let (mut release, mut helm) = Release::install("");
    let before = release.on_each(STATE);
    for (name, values, reason) in selected(mistakes, |mistake| mistake.0.to_owned()) {
        release.step(name, 0, |_| {
            helm.values.push(format!("{values}\nhooks: {{timeoutSeconds: 60}}"));
            let refusal = try_sh(&helm.command("upgrade")).expect_err("the upgrade fails");
            helm.values.pop();
            let said = refusal + &sh("kubectl logs job/shop-hook || kubectl events --types Warning | tail");
            println!("{said}");
            assert!(said.to_lowercase().contains(reason), "{name}: nothing says {reason:?}");
        });
        assert_eq!(release.on_each(STATE), before, "{name}");
    }
    apply(&mut release, &mut helm, &SHARED_BUFFERS);
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn new_parameters_are_in_force() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("");
        apply_and_roll_back(&mut release, &mut helm, PARAMETERS);
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn new_pods_are_in_force() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("");
        tag_image("localhost/pgherd:next");
        sh(ISSUE_CERTIFICATE);
        apply_and_roll_back(&mut release, &mut helm, PODS);
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn volumes_grow_and_a_pooler_follows_the_leader() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("");
        sh(RESIZER);
        apply(&mut release, &mut helm, &STORAGE);
        release.step("PgBouncer", 0, |release| {
            helm.upgrade("pgbouncer: {enabled: true}");
            let uri = release.application.uri.replace("@shop", "@shop-pgbouncer");
            release.application.connect(&uri);
        });
        apply(&mut release, &mut helm, &SHARED_BUFFERS);
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn wrong_parameters_leave_the_cluster_as_it_was() {
    nodes::run(|| fail_and_recover(WRONG_PARAMETERS));
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn wrong_pods_leave_the_cluster_as_it_was() {
    nodes::run(|| {
        sh(r#"kubectl patch storageclass standard --patch '{"allowVolumeExpansion": false}'"#);
        put_secret("other", 2);
        fail_and_recover(WRONG_PODS);
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_next_upgrade_follows_an_interrupted_one() {
    nodes::run(|| {
        // The user of Spilo's image, who is not called postgres.
        let (mut release, mut helm) = Release::install("{user: 101, group: 103, createSecret: true}");
        release.step("an upgrade is interrupted, and rolled back", 0, |release| {
            let wrong = "--set resources.requests.cpu=4000,config.postgresql.parameters.max_connections=150";
            try_sh(&format!("{} {wrong} --timeout 20s", helm.command("upgrade"))).expect_err("Helm gives up");
            nodes::until("a pod waits for a node", || try_sh("kubectl get pods | grep 'shop-[0-9].*Pending'"));
            sh("helm rollback shop 1 --wait");
            release.assert_each("sql 'SHOW max_connections'", "100");
            assert!(!release.on_leader("inside pgherdctl show-config").contains("150"));
            assert_eq!(sh("kubectl get statefulset shop -o jsonpath={.spec.updateStrategy.type}"), "RollingUpdate");
        });
        release.step("maintenance mode refuses an upgrade", 0, |release| {
            release.on_leader("inside pgherdctl pause shop");
            let refusal = try_sh(&helm.command("upgrade")).expect_err("the upgrade fails");
            assert!(refusal.contains("maintenance mode"), "{refusal}");
            release.on_leader("inside pgherdctl resume shop");
        });
        release.step("a new role gets a password, and the others keep theirs", 0, |_| {
            helm.upgrade("config: {postgresql: {declared: {roles: {new: {password_file: /etc/pgherd-secrets/new}}}}}");
            let password = sh("kubectl get secret passwords -o 'go-template={{.data.new | base64decode}}'");
            sh(&format!("psql -X postgresql://new:{password}@shop.databases/app -c ''"));
        });
    });
}

/// Starts two unrelated etcd servers. Each has two ports for clients: N1 and N2.
const TWO_ETCDS: &str = "
    for n in 3237 3247; do
      etcd --data-dir etcd$n --listen-peer-urls http://127.0.0.1:${n}0 --advertise-client-urls http://10.77.0.1:${n}1 \
        --listen-client-urls http://10.77.0.1:${n}1,http://10.77.0.1:${n}2 >etcd$n.log 2>&1 &
    done";

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn no_upgrade_leads_a_pod_to_another_etcd() {
    nodes::run(|| {
        sh(TWO_ETCDS);
        let (mut release, mut helm) = Release::install("etcd3: {hosts: ['10.77.0.1:32371']}\nseparateNodes: false");
        let before = release.on_each(STATE);
        for values in [
            "etcd3: {hosts: ['10.77.0.1:32471']}",
            "etcd3: {hosts: ['10.77.0.1:32371', '10.77.0.1:32471']}",
            "config: {etcd3: {hosts: ['10.77.0.1:32471']}}",
        ] {
            helm.values.push(format!("{values}\nreplicas: 4"));
            let refusal = try_sh(&helm.command("upgrade")).expect_err(values);
            helm.values.pop();
            assert!((refusal + &sh("kubectl logs job/shop-hook")).contains("etcd3.hosts"), "{values}");
            assert!(try_sh("kubectl get pvc data-shop-3").is_err() && release.on_each(STATE) == before, "{values}");
        }
        release.step("another address", 0, |_| helm.upgrade("etcd3: {hosts: ['10.77.0.1:32372']}"));
    });
}
