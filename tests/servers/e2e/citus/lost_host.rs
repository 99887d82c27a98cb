//! The loss of a worker's host: its packets vanish. Times are figures, and fail no test.

use std::time::{Duration, Instant};

use serde_json::json;

use super::clients::{Clients, Experience, Newcomers};
use super::fixture::{DATABASE, Groups, LIMIT, real_citus, rounds};
use crate::support::harness::AgentKind;
use crate::support::network;

/// The group that loses its leader.
const GROUP: u32 = 1;

/// Runs the body of the calling test in a network of its own, with this number of hosts.
pub fn with_hosts(count: usize, test: impl Future<Output = ()>) {
    assert!(real_citus().is_some(), "PGHERD_TEST_CITUS must name the programs of a PostgreSQL with Citus");
    network::run_test(|| {
        network::build(count);
        // PostgreSQL leaves files there when it is killed.
        network::shell("mount -t tmpfs -o mode=1777 none /dev/shm");
        tokio::runtime::Runtime::new().unwrap().block_on(test);
    });
}

/// What has followed a loss, while the host stayed away.
pub struct Loss {
    /// From the loss to the first new write to the group. `None`: there was none within the time limit.
    pub outage: Option<Duration>,
    /// Within the time limit, all clients have worked again, and no prepared transaction was left.
    pub is_over: bool,
    /// From the loss to the look since which no prepared transaction is left. The looks begin after the outage.
    pub recovery: Option<Duration>,
    pub seen: Experience,
}

/// A running cluster with a host for each member, and its clients.
pub struct Hosted {
    pub groups: Groups,
    pub clients: Clients,
    newcomers: Newcomers,
}

impl Hosted {
    /// With the time limits of the guide's example. `members`: their groups.
    pub async fn start(kind: AgentKind, members: &[u32]) -> Self {
        let mut groups = Groups::new(&Vec::from_iter(members.iter().map(|group| (*group, kind))), &[DATABASE]);
        groups.cluster.move_to_hosts(0);
        for i in 0..members.len() {
            groups.cluster.reconfigure(i, |document| {
                // Small files of WAL keep the rewinds short.
                document["bootstrap"]["initdb"].as_array_mut().unwrap().push(json!({"wal-segsize": "1"}));
                let dynamic = &mut document["bootstrap"]["dcs"];
                dynamic["fast_failover"] = json!("auto");
                dynamic["postgresql"]["keep_failed_copies"] = json!(1);
                let parameters = &mut dynamic["postgresql"]["parameters"];
                parameters["citus.node_conninfo"] =
                    json!("sslmode=prefer tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=2");
                parameters["citus.node_connection_timeout"] = json!(3000);
            });
        }
        groups.start(0..members.len()).await;
        Self { newcomers: Newcomers::new(&groups, GROUP).await, clients: Clients::start(&groups).await, groups }
    }

    /// The leader of the worker, when it has its witnesses.
    pub async fn victim(&self) -> usize {
        let leader = self.groups.leader(GROUP).await.unwrap();
        if self.groups.cluster.members[leader].kind == AgentKind::Pgherd {
            self.groups.cluster.wait_fast_failover(leader, "on", LIMIT).await;
        }
        leader
    }

    /// Whether all workers answer, and none has a transaction that was prepared more than a second ago.
    async fn is_recovered(&self) -> bool {
        let (groups, query) =
            (&self.groups, "SELECT gid FROM pg_prepared_xacts WHERE prepared < now() - interval '1 s'");
        let workers = (0..groups.of.len()).filter(|i| groups.of[*i] != 0 && groups.cluster.runs(*i));
        let answers = futures::future::join_all(workers.map(|i| groups.sql(i, "postgres", query))).await;
        answers.iter().all(|answer| answer.as_ref().is_ok_and(Vec::is_empty))
    }

    /// Loses a member's host. It returns only when the loss is over, or after `limit`, because it would reset the
    /// connections on which statements wait.
    pub async fn lose(&mut self, member: usize, limit: Duration) -> Loss {
        let began = Instant::now();
        self.groups.cluster.lose_host(member);
        let outage = tokio::time::timeout(limit, self.newcomers.first_write()).await.ok().map(|()| began.elapsed());
        let (mut is_over, mut recovery) = (false, None);
        self.clients.forget_successes();
        let has_ended = async || {
            let do_work = self.clients.do_work();
            recovery = self.is_recovered().await.then(|| recovery.unwrap_or_else(|| began.elapsed()));
            is_over = do_work && recovery.is_some();
            is_over || began.elapsed() >= limit
        };
        self.groups.cluster.until("the end of the loss", limit + LIMIT, has_ended).await;
        network::reconnect(member);
        self.groups.start([member]).await;
        Loss { outage, is_over, recovery, seen: self.clients.take(&self.groups).await }
    }
}

#[test]
#[ignore = "release: needs Citus"]
fn nothing_is_lost_and_nothing_stays_after_losses_of_a_host() {
    let members = [0, 1, 1, 2];
    with_hosts(members.len(), async {
        let mut hosted = Hosted::start(AgentKind::Pgherd, &members).await;
        let mut figures = [("first new write", 4), ("longest statement", 25), ("end of prepared transactions", 25)]
            .map(|(what, aim)| (what, Duration::from_secs(aim), Vec::new()));
        for round in 0..rounds(20) {
            let victim = hosted.victim().await;
            // The clients leave one only by chance.
            let prepare = "BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'citus_0_1_999999999_0'";
            hosted.groups.sql(victim, DATABASE, prepare).await.unwrap();
            let Loss { outage, is_over, recovery, seen } = hosted.lose(victim, LIMIT).await;
            let (outage, recovery) = outage.zip(recovery).filter(|_| is_over).unwrap_or_else(|| {
                let found = format!("first new write {outage:?}, recovery {recovery:?}, {seen:?}");
                panic!("loss {round} is not over after {LIMIT:?}: {found}\n{}", hosted.groups.cluster.dump())
            });
            print!("loss {round}: {} failures", seen.failures.len());
            for ((what, _, times), time) in figures.iter_mut().zip([outage, seen.longest_statement, recovery]) {
                print!(", {what} {time:.1?}");
                times.push(time);
            }
            println!();
        }
        hosted.groups.wait_whole().await;
        hosted.clients.finish(&hosted.groups).await;
        println!("safety: ok: no row is lost, the sum holds, no statement and no prepared transaction has stayed");
        for (what, aim, mut times) in figures {
            times.sort();
            let (count, met) = (times.len(), times.partition_point(|time| *time <= aim));
            let (median, worst) = (times[count / 2], times[count - 1]);
            println!("speed: {what}: median {median:.1?}, worst {worst:.1?}; {met} of {count} within {aim:?}");
        }
    });
}
