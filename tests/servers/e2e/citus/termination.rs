//! Which sessions the coordinator ends when it needs the locks on the shards of a worker.

use tokio_postgres::Client;

use super::clients::{Clients, Work};
use super::fixture::{DATABASE, Groups, LIMIT};
use crate::support::harness::AgentKind::Pgherd;

/// A session with an open transaction that has written to the worker.
async fn writer(groups: &Groups, id: u64) -> Client {
    let session = groups.session(0).await;
    session.batch_execute(&format!("BEGIN; {}", Work::Write.statement(id))).await.unwrap();
    session
}

#[tokio::test(flavor = "multi_thread")]
async fn no_session_is_ended_while_it_commits() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (1, Pgherd)], &[DATABASE]);
    groups.start(0..3).await;
    Clients::start(&groups).await.finish(&groups).await;
    groups.pretend_untested_version().await;
    for (is_planned, function, id) in [(true, "citus_pause_node", 1 << 40), (false, "citus_update_node", 1 << 41)] {
        let (committing, idle) = (writer(&groups, id).await, writer(&groups, id + 1).await);
        // A commit over several groups has this lock from its first phase to its end.
        committing.batch_execute("LOCK pg_dist_transaction IN ROW EXCLUSIVE MODE").await.unwrap();
        let leader = groups.leader(1).await.unwrap();
        if !is_planned {
            groups.kill(leader);
        }
        let change = async { if is_planned { groups.switch_over(1).await } else { groups.settle().await } };
        let observe = async {
            let overdue = format!(
                "SELECT 1 FROM pg_stat_activity WHERE query ~ '{function}' AND query_start < now() - interval '4 s' \
                 AND wait_event_type = 'Lock'"
            );
            let is_over = async || committing.is_closed() || !groups.run(&overdue).await.is_empty();
            groups.cluster.until("the cooldown is over", LIMIT, is_over).await;
            assert!(!committing.is_closed(), "{function}\n{}", groups.cluster.dump());
            drop(committing);
            groups.cluster.until("the idle session is ended", LIMIT, async || idle.is_closed()).await;
        };
        tokio::join!(change, observe);
    }
}
