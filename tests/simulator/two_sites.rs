//! Two sites: two simulations, each with its own store, on one clock. Each sees the other's servers as mirrors, and
//! their agents exchange the real messages. The real procedures give the orders.

mod faults;
mod invariants;
mod link;
pub(crate) mod procedures;
mod random;
mod scenarios;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::cluster::ClusterView;
use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::{Run, RunOutcome};
use pgherd::cluster::sites::{OtherSite, SiteAddresses, SiteRecord};
use pgherd::operations::record::{RunOrigin, RunRecord, RunStore};
use pgherd::operations::runner;
use pgherd::operations::sites::WriterChange;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::member::SimClock;
use crate::simulation::{CONFIG, ClusterSetup, Simulation, TICK};
use faults::SiteFault;
use invariants::Checks;
pub(crate) use link::FarSite;

const NAMES: [&str; 2] = ["east", "west"];
const MEMBERS: [[&str; 3]; 2] = [["a", "b", "c"], ["x", "y", "z"]];
const TTL: Duration = Duration::from_secs(10);

/// The first line of an error names the violated invariant, and the others are the log.
type PairResult<T = ()> = Result<T, String>;

/// The outcome of an order, when it has one.
type Ordered = Arc<Mutex<Option<RunOutcome>>>;

struct Pair {
    sites: [Simulation; 2],
    /// The text of each site's configuration, and the record in it.
    stored: [(String, SiteRecord); 2],
    checks: Checks,
    orders: u64,
    /// The record of the last order.
    last_run: Option<Arc<RunRecord>>,
}

fn site(index: usize, size: usize) -> OtherSite {
    let addresses = |name: &&str| {
        let (api_url, conn_url) = (format!("http://{name}:8008/patroni"), format!("postgres://{name}:5432/postgres"));
        ((*name).into(), SiteAddresses { api_url, conn_url })
    };
    OtherSite {
        leader: MEMBERS[index][0].into(),
        members: MEMBERS[index][..size].iter().map(addresses).collect(),
        ..OtherSite::of(NAMES[index], &ClusterView::default(), TTL.as_secs())
    }
}

impl Pair {
    /// Two healthy sites with `size` members each, of which the first writes. `settings` go beyond the timing.
    async fn new(seed: u64, size: usize, settings: &Value, fault: Option<SiteFault>) -> PairResult<Self> {
        let mut config: Map<String, Value> = serde_json::from_value(settings.clone()).unwrap();
        let timing = [("ttl", TTL.as_secs()), ("loop_wait", 3), ("retry_timeout", 3)];
        config.extend(timing.map(|(name, seconds)| (name.to_owned(), seconds.into())));
        let start = |index: usize, config: Map<String, Value>| {
            let setup = ClusterSetup { config: config.into(), ..ClusterSetup::plain(size, 2 * seed + index as u64) };
            Simulation::with_names(&MEMBERS[index][..size], setup)
        };
        let records = SiteRecord::pair("pair", site(0, size), site(1, size));
        let mut sites = [start(0, config.clone()), start(1, records[1].applied_to(&config))];
        (0..size).for_each(|member| sites[1].kill_agent(member));
        link::connect(&sites, fault);
        let first = sites[0].run_until("the first site", 6 * TTL, Simulation::is_settled).await;
        first.map_err(|failure| format!("{failure:?}"))?;
        sites[0].store.put(CONFIG, json!(records[0].applied_to(&config)).to_string());
        let stored = records.map(|record| (String::new(), record));
        let mut pair = Self { sites, stored, checks: Checks::new(), orders: 0, last_run: None };
        pair.power_on(1);
        pair.run_until("the second site", 6 * TTL, Self::is_healthy).await?;
        Ok(pair)
    }

    fn record(&self, site: usize) -> &SiteRecord {
        &self.stored[site].1
    }

    fn far(&self, site: usize) -> &FarSite {
        self.sites[site].servers.far.get().unwrap()
    }

    /// The writer of the latest stored term.
    fn writer(&self) -> usize {
        let latest = self.stored.iter().map(|(_, record)| &record.agreed).max_by_key(|agreed| agreed.term);
        usize::from(latest.is_some_and(|agreed| agreed.writer == NAMES[1]))
    }

    fn writes(&self, site: usize) -> bool {
        self.sites[site].writable().is_some()
    }

    /// The members of the standby site that have the writer's timeline, and stream.
    fn followers(&self) -> usize {
        let (writer, standby) = (&self.sites[self.writer()], &self.sites[1 - self.writer()]);
        let Some(primary) = writer.writable() else { return 0 };
        let timeline = writer.servers.state().servers[primary].timeline();
        let state = standby.servers.state();
        state.servers[..standby.len()].iter().filter(|it| it.is_streaming() && it.timeline() == timeline).count()
    }

    fn is_healthy(&self) -> bool {
        let is_calm = |site| *self.record(site) == self.record(site).with_term(self.record(1 - site).agreed.clone());
        let standby = &self.sites[1 - self.writer()];
        self.followers() == standby.len()
            && standby.leader().is_some()
            && self.sites[self.writer()].is_settled()
            && is_calm(0)
            && is_calm(1)
    }

    async fn tick(&mut self) -> PairResult {
        sleep(TICK).await;
        for site in 0..2 {
            if let Some(text) = self.sites[site].store.get(CONFIG).filter(|text| *text != self.stored[site].0) {
                let document = serde_json::from_str(&text).unwrap();
                // The checks go on with the last record if the sites are separated.
                let record = SiteRecord::read(&document).unwrap_or_else(|| self.stored[site].1.clone());
                self.checks.note_record(&self.sites[site], site, &self.stored[site].1, &record);
                (self.stored[site], self.sites[site].config) = ((text, record), document);
            }
            link::mirror(&self.sites[1 - site], &self.sites[site]);
            let advanced = self.sites[site].advance();
            advanced.map_err(|failure| self.failure(&failure.message))?;
        }
        self.check().map_err(|what| self.failure(what))
    }

    async fn run_for(&mut self, time: Duration) -> PairResult {
        let end = Instant::now() + time;
        self.run_until("the time", 2 * time + TICK, |_| Instant::now() >= end).await.map(drop)
    }

    async fn run_until(&mut self, what: &str, limit: Duration, is_so: impl Fn(&Self) -> bool) -> PairResult<Duration> {
        let began = Instant::now();
        while !is_so(self) {
            if began.elapsed() >= limit {
                return Err(self.failure(&format!("{what}: not within {limit:?}")));
            }
            self.tick().await?;
        }
        Ok(began.elapsed())
    }

    fn failure(&self, what: &str) -> String {
        let mut lines = self.sites.each_ref().map(|sim| sim.servers.state().log_lines.clone()).concat();
        // Each line begins with its time, in a column of this width.
        lines.sort_by(|one, other| one[..8].cmp(&other[..8]));
        format!("{what}\n{}\n{}{}", lines.join("\n"), self.sites[0].dump(), self.sites[1].dump())
    }

    /// Cuts or restores the way of the packets from one site to the other.
    fn cut_from(&mut self, site: usize, is_cut: bool) {
        self.sites[site].log(format!("the way from {} is cut: {is_cut}", NAMES[site]));
        let (size, remote) = (self.sites[0].len(), self.sites[0].servers.remote());
        for (from, to) in (0..size).flat_map(|from| (0..size).map(move |to| (from, to))) {
            self.sites[site].cut(from, remote + to, is_cut);
            self.sites[1 - site].cut(remote + from, to, is_cut);
        }
    }

    fn cut(&mut self, is_cut: bool) {
        (0..2).for_each(|site| self.cut_from(site, is_cut));
    }

    /// Blocks the port of the REST API between the sites.
    fn block_agents(&self) {
        (0..2).for_each(|site| self.far(site).firewall.lock().agents = (0..self.sites[1 - site].len()).collect());
    }

    fn power_off(&mut self, site: usize) {
        self.sites[site].log(format!("{} loses power", NAMES[site]));
        self.sites[site].members.iter_mut().for_each(crate::member::Member::power_off);
    }

    fn power_on(&mut self, site: usize) {
        self.sites[site].log(format!("all agents of {} run", NAMES[site]));
        (0..self.sites[site].len()).for_each(|member| self.sites[site].ensure_agent(member));
    }

    fn switch_over(&mut self) -> Ordered {
        let writer = self.writer();
        self.order(writer, Order::SwitchSite { site: NAMES[1 - writer].to_owned() })
    }

    fn take_over(&mut self, site: usize, at_once: bool) -> Ordered {
        self.checks.note_takeover(site, at_once);
        self.order(site, Order::TakeOver { site: NAMES[site].to_owned(), at_once })
    }

    /// Runs the procedure in the process of the site's leader, if there is one.
    fn order(&mut self, site: usize, order: Order) -> Ordered {
        let (sim, outcome) = (&self.sites[site], Ordered::default());
        sim.log(format!("{} gets {order:?}", NAMES[site]));
        let Some((leader, shared)) = sim.leader().and_then(|it| Some((it, sim.shared_state(it)?))) else {
            return outcome;
        };
        self.orders += 1;
        let clock = Arc::new(SimClock { began: sim.servers.began, off_by_ms: Arc::default() });
        let store = RunStore { dcs: sim.store.handle("sim", None), clock, stop: CancellationToken::new() };
        let run = Run::new(self.orders.to_string(), &order, &OrderTerms::default(), 0);
        let record = Arc::new(RunRecord::new(store, run, RunOrigin::Local, false));
        self.last_run = Some(Arc::clone(&record));
        let (process, servers, result) =
            (sim.members[leader].process(), Arc::clone(&sim.servers), Arc::clone(&outcome));
        tokio::spawn(async move {
            let (to, kind) = order.writer_change().unwrap();
            let mut procedure = WriterChange::new(&*shared.sites, to, kind, "sim".to_owned());
            let end = process.run(runner::run(&mut procedure, &record, || shared.leads())).await;
            servers.log(format!("{:?}: {}", end.outcome.result, end.outcome.text()));
            *result.lock() = Some(end.outcome);
        });
        outcome
    }

    async fn outcome(&mut self, ordered: &Ordered) -> PairResult<RunOutcome> {
        self.run_until("the outcome", 12 * TTL, |_| ordered.lock().is_some()).await?;
        Ok(ordered.lock().clone().unwrap())
    }
}
