//! What the same applications see with pgherd and its HAProxy, and with Patroni and the HAProxy of its example.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::runtime::Runtime;

use super::pools::{self, Application, Figures, SCHEMA, dsn, lost_rows, wait_for_writes};
use super::{Event, IN_PYTHON, OTHERS, rounds};
use crate::hosts::lab::{self, Lab};
use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::network;

const LONG: Duration = Duration::from_secs(120);

/// Has the limits and the health check of `haproxy.cfg` in Patroni's repository.
fn haproxy_for_patroni(cluster: &Cluster) -> String {
    let mut text = "listen leader\n bind 127.0.0.1:5000\n mode tcp\n retries 2\n option httpchk\n".to_owned();
    for (limit, time) in [("connect", "4s"), ("check", "5s"), ("client", "30m"), ("server", "30m")] {
        let _ = writeln!(text, " timeout {limit} {time}");
    }
    for member in &cluster.members {
        let server = format!("{} {}:{} check port {}", member.name, member.address(), member.pg_port, member.api_port);
        let _ = writeln!(text, " server {server} inter 3s rise 2 fall 3 on-marked-down shutdown-sessions");
    }
    text
}

async fn settled_leader(cluster: &Cluster) -> usize {
    let leader = cluster.settled_leader(LONG).await;
    let has_quorum =
        async || cluster.get(leader, "/cluster").await.is_some_and(|(_, it)| it.matches("quorum_standby").count() == 2);
    cluster.until("two standbys in the quorum", LONG, has_quorum).await;
    if cluster.members[leader].kind == AgentKind::Pgherd {
        cluster.wait_fast_failover(leader, "on", LONG).await;
    }
    leader
}

fn measure(lab: &mut Lab, kind: AgentKind) -> Figures {
    let runtime = Runtime::new().unwrap();
    let settings = json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum",
                          "fast_failover": "auto", "postgresql": {"use_pg_rewind": true}});
    let mut cluster = runtime.block_on(async { Cluster::new(Store::Etcd, &[kind; 3], settings) });
    cluster.move_to_hosts(0);
    (0..3).for_each(|i| cluster.start(i));
    runtime.block_on(async { cluster.sql(settled_leader(&cluster).await, SCHEMA).await.unwrap() });
    let file = match kind {
        AgentKind::Pgherd => cluster.run_ctl(&["generate", "haproxy", "--listen", "127.0.0.1"]),
        AgentKind::Patroni => haproxy_for_patroni(&cluster),
    };
    let (_haproxy, first) = (pools::haproxy(lab, &file), Instant::now());
    // Some pools end if their first connection fails, and HAProxy needs 3 s for its first checks of Patroni.
    std::thread::sleep(Duration::from_secs(4));
    let start = |options: &&'static str| Application::start(lab, options, &cluster.run_ctl(&dsn(options)));
    let applications = Vec::from_iter(IN_PYTHON[..2].iter().chain(&OTHERS).map(start));
    let (mut figures, mut leader) = (Figures::default(), runtime.block_on(settled_leader(&cluster)));
    for event in
        [Event::Switchover, Event::Switchover, Event::Crash, Event::Switchover, Event::LostHost].repeat(rounds(3))
    {
        wait_for_writes(lab, &applications, usize::MAX);
        let began = Instant::now();
        if event == Event::Switchover {
            let request = json!({"leader": cluster.members[leader].name});
            let answer = runtime.block_on(cluster.request("POST", leader, "/switchover", &request));
            assert_eq!(answer.map(|(code, _)| code), Some(200));
        } else if event == Event::Crash {
            cluster.kill_postmaster(leader);
        } else {
            cluster.lose_host(leader);
        }
        // The last acknowledgements of the old server may still be under way.
        std::thread::sleep(Duration::from_millis(500));
        wait_for_writes(lab, &applications, usize::MAX);
        if event == Event::LostHost {
            network::restore(leader);
            cluster.start(leader);
        }
        leader = runtime.block_on(settled_leader(&cluster));
        // HAProxy takes a former leader of Patroni out only after 9 s. Errors until then belong to this event.
        std::thread::sleep(Duration::from_secs(11).saturating_sub(began.elapsed()));
        figures.add(event, &applications, began);
    }
    let table = || runtime.block_on(cluster.sql(leader, "SELECT string_agg(id::text, chr(10)) FROM orders"));
    let lost = lost_rows(&applications, first, || table().unwrap()[0][0].clone().unwrap());
    assert!(lost.is_empty(), "safety: FAILED: {kind:?} has lost {lost:?}");
    figures
}

#[test]
#[ignore = "tool: a measurement"]
fn beside_patroni() {
    lab::run(|lab| {
        for kind in [AgentKind::Pgherd, AgentKind::Patroni] {
            println!("{kind:?}");
            measure(lab, kind).print();
        }
    });
}
