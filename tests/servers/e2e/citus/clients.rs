//! Clients of the coordinator. Each sends a statement every 50 ms, and connects again after it has lost its connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_postgres::{Client, NoTls};
use tokio_util::task::AbortOnDropHandle;

use super::fixture::{Groups, LIMIT, real_citus};

const PERIOD: Duration = Duration::from_millis(50);

/// The number of rows between which amounts are transferred.
const ACCOUNTS: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Write,
    Read,
    /// A transaction over two rows, which are often in two groups. Only with Citus.
    Transfer,
}

impl Work {
    pub fn statement(self, number: u64) -> String {
        let change =
            |id: u64, by: i32| format!("UPDATE accounts SET amount = amount + {by} WHERE id = {};", id % ACCOUNTS);
        match (self, real_citus().is_some()) {
            (Self::Write, true) => format!("INSERT INTO rows VALUES ({number})"),
            (Self::Write, false) => format!("SELECT stub.write({number})"),
            (Self::Read, true) => "SELECT count(*) FROM rows".to_owned(),
            (Self::Read, false) => "SELECT count(*) FROM stub.read()".to_owned(),
            (Self::Transfer, _) => format!("BEGIN; {} {} COMMIT", change(number, 1), change(number * 7 + 1, -1)),
        }
    }
}

/// What the clients have seen since the last [`Clients::take`].
#[derive(Debug, Default)]
pub struct Experience {
    pub failures: Vec<(Work, String)>,
    /// The longest time between two successful writes.
    pub write_gap: Duration,
    /// The same for transfers.
    pub transfer_gap: Duration,
    /// The longest time that a client has waited for a result or an error.
    pub longest_statement: Duration,
    successes: Vec<Work>,
}

impl Experience {
    /// The failures of statements outside of a transaction block.
    pub fn plain_failures(&self) -> Vec<&(Work, String)> {
        self.failures.iter().filter(|(work, _)| *work != Work::Transfer).collect()
    }
}

#[derive(Default)]
struct Ledger {
    experience: Experience,
    acknowledged: BTreeSet<u64>,
}

pub struct Clients {
    ledger: Arc<Mutex<Ledger>>,
    tasks: Vec<(Work, AbortOnDropHandle<()>)>,
}

async fn send(client: &mut Option<Client>, dsn: &str, statement: &str) -> Result<(), tokio_postgres::Error> {
    if client.as_ref().is_none_or(Client::is_closed) {
        let (new, connection) = tokio_postgres::connect(dsn, NoTls).await?;
        tokio::spawn(connection);
        *client = Some(new);
    }
    let client = client.as_ref().unwrap();
    let result = client.batch_execute(statement).await;
    if result.is_err() {
        let _ = client.batch_execute("ROLLBACK").await;
    }
    result
}

async fn work(kind: Work, dsn: String, ledger: Arc<Mutex<Ledger>>) {
    let (mut client, mut last) = (None, Instant::now());
    for number in 1..=u64::MAX {
        let sent = Instant::now();
        let result = send(&mut client, &dsn, &kind.statement(number)).await;
        {
            let Ledger { experience, acknowledged } = &mut *ledger.lock();
            experience.longest_statement = experience.longest_statement.max(sent.elapsed());
            match result {
                Ok(()) => {
                    let gap = std::mem::replace(&mut last, Instant::now()).elapsed();
                    experience.successes.push(kind);
                    match kind {
                        Work::Write => {
                            experience.write_gap = experience.write_gap.max(gap);
                            acknowledged.insert(number);
                        }
                        Work::Transfer => experience.transfer_gap = experience.transfer_gap.max(gap),
                        Work::Read => {}
                    }
                }
                Err(error) => {
                    experience.failures.push((kind, error.as_db_error().map_or(error.to_string(), ToString::to_string)))
                }
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

impl Clients {
    /// Creates the tables, and returns when each client has had a success.
    pub async fn start(groups: &Groups) -> Self {
        let mut kinds = vec![Work::Write, Work::Read];
        if real_citus().is_some() {
            kinds.push(Work::Transfer);
            let tables = format!(
                "SET citus.shard_count = 8; CREATE TABLE rows (id bigint PRIMARY KEY); \
                 CREATE TABLE accounts (id bigint PRIMARY KEY, amount int); SELECT create_distributed_table('rows', 'id'), \
                 create_distributed_table('accounts', 'id'); INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS}), 0"
            );
            groups.run(&tables).await;
        }
        let ledger = Arc::<Mutex<Ledger>>::default();
        let start = |kind| {
            (kind, AbortOnDropHandle::new(tokio::spawn(work(kind, groups.coordinator_dsn(), Arc::clone(&ledger)))))
        };
        let clients = Self { tasks: kinds.into_iter().map(start).collect(), ledger: Arc::clone(&ledger) };
        clients.take(groups).await;
        clients
    }

    pub fn forget_successes(&self) {
        self.ledger.lock().experience.successes.clear();
    }

    /// Whether each client has had ten successes since [`Self::forget_successes`].
    pub fn do_work(&self) -> bool {
        let works = |kind: &Work| self.ledger.lock().experience.successes.iter().filter(|it| *it == kind).count() >= 10;
        self.tasks.iter().all(|(kind, _)| works(kind))
    }

    /// Waits until each client has had ten more successes.
    pub async fn take(&self, groups: &Groups) -> Experience {
        self.forget_successes();
        groups.cluster.until("all clients work", LIMIT, async || self.do_work()).await;
        std::mem::take(&mut self.ledger.lock().experience)
    }

    /// Checks that no acknowledged row is lost, and that each transfer was made whole or not at all.
    pub async fn finish(self, groups: &Groups) {
        drop(self.tasks);
        let read = if real_citus().is_some() { "SELECT id FROM rows WHERE id > 0" } else { "SELECT stub.read()" };
        let found: BTreeSet<u64> = groups.run(read).await.iter().map(|id| id.parse().unwrap()).collect();
        let lost = Vec::from_iter(self.ledger.lock().acknowledged.difference(&found).copied());
        groups.cluster.assert_rows(lost, Vec::<u64>::new());
        if real_citus().is_some() {
            let holds = async || groups.run("SELECT sum(amount) FROM accounts").await == ["0"];
            groups.cluster.until("the sum of all transfers is 0", Duration::from_secs(25), holds).await;
        }
    }
}

/// Sessions that begin after a fault, and write to one group. Only with Citus.
pub struct Newcomers {
    dsn: String,
    insert: String,
}

impl Newcomers {
    /// Creates their table.
    pub async fn new(groups: &Groups, group: u32) -> Self {
        let table = "CREATE TABLE probes (id int); SELECT create_distributed_table('probes', 'id', shard_count := 4)";
        groups.run(table).await;
        let of_group = format!(
            "SELECT min(id) FROM generate_series(1, 100) id, pg_dist_placement \
             WHERE groupid = {group} AND shardid = get_shard_id_for_distribution_column('probes', id)"
        );
        let insert = format!("INSERT INTO probes VALUES ({})", groups.run(&of_group).await[0]);
        Self { dsn: groups.coordinator_dsn() + " options=-cstatement_timeout=900", insert }
    }

    /// Ten sessions take turns, so that a write is tried every 100 ms while others wait. Ends with the first success.
    pub async fn first_write(&self) {
        let (began, period) = (tokio::time::Instant::now(), Duration::from_secs(1));
        let session = |number: u32| async move {
            let (mut client, mut turns) = (None, tokio::time::interval_at(began + period / 10 * number, period));
            turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            turns.tick().await;
            while send(&mut client, &self.dsn, &self.insert).await.is_err() {
                turns.tick().await;
            }
        };
        futures::future::select_all((0..10).map(|number| Box::pin(session(number)))).await;
    }
}
