//! Sends the messages: the leader to all members of the other site, and each other member to its own leader, to learn
//! whether their site has a primary. A leader that misses the other one also asks that site's servers. Without a
//! second site, the task sleeps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Known, SiteExchange};
use crate::ports::Ports;
use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::sites::SiteAddresses;
use pgherd_cluster::sites::contact::{LifeSign, SILENT_AFTER_MS, SiteMessage};
use pgherd_cluster::{MemberName, Upstream};
use pgherd_io::spawn;
use pgherd_postgres::Probe;

const PERIOD: Duration = Duration::from_secs(1);

/// The period of the standby leader during a switchover, while clients wait for its position.
const HURRIED_PERIOD: Duration = Duration::from_millis(40);

/// Its time limit keeps a server that hangs from making its site silent.
const PROBE: Probe = Probe { slots: false, senders: false, standby_timeline: true, budget: PERIOD };

/// Runs until the task is dropped. A member that does not answer delays no other message.
pub(crate) async fn run(link: Arc<SiteExchange>, ports: Ports) {
    let mut questions = Vec::new();
    loop {
        next_round(&link, &ports).await;
        questions.retain(|question: &AbortOnDropHandle<()>| !question.is_finished());
        let round = link.with(|known| (known.recipients(), known.message(&link.lease)));
        let Some((recipients, message)) = round else { continue };
        for (member, api_url) in recipients {
            let (link, peers, message) = (Arc::clone(&link), Arc::clone(&ports.peers), message.clone());
            let asked_at = Instant::now();
            questions.push(AbortOnDropHandle::new(spawn::task(async move {
                link.note_answer(&member, message.leads, asked_at, peers.exchange_with_site(&api_url, &message).await);
            })));
        }
        for server in link.with(|known| known.servers_in_doubt()).into_iter().flatten() {
            let (link, postgres) = (Arc::clone(&link), Arc::clone(&ports.postgres));
            questions.push(AbortOnDropHandle::new(spawn::task(async move {
                if postgres.may_be_primary(&server, false).await {
                    link.with(|known| known.note_life(LifeSign::Server));
                }
            })));
        }
    }
}

async fn next_round(link: &SiteExchange, ports: &Ports) {
    let look = async {
        match link.with(|known| known.is_hurried()) {
            Some(is_hurried) => sleep(if is_hurried { HURRIED_PERIOD } else { PERIOD }).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = link.has_news.notified() => return,
        () = look => {}
    }
    // The next cycle may be `loop_wait` away.
    if link.with(|known| known.own.leads && known.own.server.is_some()) == Some(true) {
        let at = Instant::now();
        let instance = ports.postgres.probe(&PROBE).await;
        if instance.monitor.is_some() {
            link.with(|known| known.note_server(&instance, at));
        }
    }
}

impl Known {
    fn is_hurried(&self) -> bool {
        let hands_over = |(message, at): &(SiteMessage, Instant)| {
            message.is_changing && message.agreed.writer == message.site && super::ago_ms(*at) < SILENT_AFTER_MS
        };
        self.own.leads && self.heard.as_ref().is_some_and(hands_over)
    }

    fn other_members(&self) -> BTreeMap<MemberName, SiteAddresses> {
        let mut members = self.record.other.members.clone();
        let heard = self.heard.iter().flat_map(|(message, _)| &message.members);
        members.extend(heard.map(|member| (member.name.clone(), member.addresses.clone())));
        members
    }

    /// The other site's servers while its leader is silent. Only the port of the REST API may be blocked.
    fn servers_in_doubt(&self) -> Vec<Upstream> {
        if !self.seeks_life() {
            return Vec::new();
        }
        let addresses = self.other_members().into_values().filter_map(|it| parse_conn_url(&it.conn_url));
        let server =
            |(host, port, database)| Upstream { host: Some(host), port: Some(port), database, ..Upstream::default() };
        addresses.map(server).collect()
    }

    fn recipients(&self) -> Vec<(MemberName, String)> {
        let mut members = self.other_members();
        // A primary without the leader key must learn of a later term, too.
        let asks_other_site = self.own.leads || self.own.is_primary();
        members.retain(|name, _| asks_other_site && (!self.is_hurried() || name == self.last_leader()));
        // A leader whose agent was restarted has forgotten that its site has just had a primary.
        if self.record.writes() && self.own.leads && !self.own.is_primary() && !self.own.is_changing {
            let others = self.own.members.iter().filter(|member| member.name != self.own.member);
            members.extend(others.map(|member| (member.name.clone(), member.addresses.clone())));
        }
        let own = self.own_leader.clone().filter(|_| self.record.writes());
        members.into_iter().map(|(name, addresses)| (name, addresses.api_url)).chain(own).collect()
    }
}
