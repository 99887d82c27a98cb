//! What the service beside etcd's leader does for all hosts: it changes the list of servers, and frees space.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::Service;
use crate::client::{EtcdMember, HostKey, View};
use crate::replacements::{MEMORY, Seat};
use crate::step::{self, Contact, Server, Step};
use pgherd_cluster::etcd_state::wanted_voters;
use pgherd_cluster::printable;

/// The pause between two attempts to free etcd's space.
const SPACE_PAUSE: Duration = Duration::from_secs(600);

impl Service {
    /// Changes the list of servers if etcd's leader runs on this host.
    pub(super) async fn lead(&mut self, view: &View) {
        let seat =
            |it: &EtcdMember| Some(Seat { id: it.id, host: view.host_of(it)?.name.clone(), is_learner: it.is_learner });
        let seats = view.members.iter().filter_map(seat).collect();
        self.replacements.observe(self.started.elapsed(), seats, &waiting_hosts(view));
        let own = self.settings.client_url();
        let status = match self.process {
            Some(_) => self.servers.status(&own).await.ok(),
            None => None,
        };
        let Some(status) = status.filter(|status| status.id == status.leader) else {
            self.contacts.clear();
            self.last_hope = Instant::now();
            return;
        };
        let asked = view.members.iter().map(async |member| match member.client_urls.first() {
            Some(url) => self.servers.status(url).await.is_ok_and(|status| status.id == member.id),
            None => false,
        });
        let answers = join_all(asked).await;
        if status.is_full {
            let voters = view.members.iter().zip(&answers).filter(|(member, answers)| **answers && !member.is_learner);
            self.free_space(&own, voters.filter_map(|(member, _)| member.client_urls.first()).collect()).await;
        }
        let leader = view.member_at(&self.settings.peer_url()).map(|member| member.id);
        let seen = self.observe(view, &answers, leader);
        let kept = seen.list.iter().find(|it| seen.keeps_silent_voters && !it.is_learner && seen.is_replaceable(it));
        if let Some(host) = kept.and_then(|server| server.host.as_ref()) {
            self.report(format!(
                "the silent etcd server of {host} keeps its vote, because the replacements of the last {} min have not \
                 helped. Look for overloaded hosts; if this host is lost, remove it with `pgherdctl forget`",
                MEMORY.as_secs() / 60
            ));
        }
        let Some(step) = step::step(&seen) else { return };
        let done = match &step {
            Step::Add(name) => match view.hosts.get(name) {
                Some(host) => self.servers.add(&own, &host.peer_url).await,
                None => return,
            },
            Step::Promote(id) => self.servers.promote(&own, *id).await,
            Step::Remove(id) => self.servers.remove(&own, *id).await,
            Step::HandOver(id) => self.servers.hand_over(&own, *id).await,
        };
        let name = |id: &u64| {
            let member = view.members.iter().find(|member| member.id == *id);
            member.map_or_else(String::new, |it| view.host_of(it).map_or(it.name.clone(), |host| host.name.clone()))
        };
        let text = match &step {
            Step::Add(name) => format!("{name} gets an etcd server"),
            Step::Promote(id) => format!("the etcd server of {} has a vote", name(id)),
            Step::Remove(id) => format!("the etcd server of {} is removed", name(id)),
            Step::HandOver(id) => format!("the etcd server of {} becomes etcd's leader", name(id)),
        };
        let text = printable::line(&text);
        match done {
            Ok(()) => tracing::info!("{text}"),
            Err(problem) => tracing::debug!("not yet: {text}: {}", printable::line(&problem)),
        }
    }

    async fn free_space(&mut self, own: &str, urls: Vec<&String>) {
        // If the space is used up again at once, the keys themselves are too many.
        if self.freed.is_some_and(|at| at.elapsed() < SPACE_PAUSE) {
            return;
        }
        self.freed = Some(Instant::now());
        match self.servers.free_space(own, urls).await {
            Ok(()) => tracing::warn!("etcd had used up its space; old revisions of the keys were removed"),
            Err(problem) => self.report(format!("etcd has used up its space, and none could be freed: {problem}")),
        }
    }

    /// What [`step`] needs to know. `answers`: whether each member has answered now.
    fn observe(&mut self, view: &View, answers: &[bool], leader: Option<u64>) -> step::Servers {
        let now = Instant::now();
        self.contacts.retain(|id, _| view.members.iter().any(|member| member.id == *id));
        let mut list = Vec::new();
        for (member, answers) in view.members.iter().zip(answers) {
            let contact = self.contacts.entry(member.id).or_insert((*answers, now));
            if contact.0 != *answers {
                *contact = (*answers, now);
            }
            let time = now - contact.1;
            list.push(Server {
                id: member.id,
                host: view.host_of(member).map(|host| host.name.clone()),
                is_learner: member.is_learner,
                is_leader: Some(member.id) == leader,
                contact: if *answers { Contact::Answers(time) } else { Contact::Silent(time) },
            });
        }
        let seen = step::Servers {
            list,
            hosts: view.hosts.len(),
            waiting: waiting_hosts(view),
            even_for: Duration::ZERO,
            keeps_silent_voters: self.replacements.are_suspended(wanted_voters(view.hosts.len())),
        };
        if !seen.stays_even() {
            self.last_hope = now;
        }
        step::Servers { even_for: now - self.last_hope, ..seen }
    }
}

/// The hosts that run without a server.
fn waiting_hosts(view: &View) -> Vec<String> {
    let has_no_server = |host: &&HostKey| view.member_at(&host.peer_url).is_none();
    let waiting = view.waiting.iter().filter_map(|name| view.hosts.get(name)).filter(has_no_server);
    waiting.map(|host| host.name.clone()).collect()
}
