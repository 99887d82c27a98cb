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
    fn statement(self, number: u64) -> String {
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
    for number in 1.. {
        let result = send(&mut client, &dsn, &kind.statement(number)).await;
        {
            let Ledger { experience, acknowledged } = &mut *ledger.lock();
            match result {
                Ok(()) if kind == Work::Write => {
                    experience.write_gap =
                        experience.write_gap.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                    experience.successes.push(kind);
                    acknowledged.insert(number);
                }
                Ok(()) => experience.successes.push(kind),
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

    /// Waits until each client has had ten more successes.
    pub async fn take(&self, groups: &Groups) -> Experience {
        self.ledger.lock().experience.successes.clear();
        let works = |kind: &Work| self.ledger.lock().experience.successes.iter().filter(|it| *it == kind).count() >= 10;
        groups.cluster.until("all clients work", LIMIT, async || self.tasks.iter().all(|(kind, _)| works(kind))).await;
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
