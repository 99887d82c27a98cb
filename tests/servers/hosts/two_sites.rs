//! Two sites with a round trip of 30 ms, and a client that writes to every host. `make test-sites` runs all cases with
//! three hosts in each site, and prints their times.

mod conditions;
pub(super) mod fixture;
mod guards;
mod losses;
mod switchovers;
mod upkeep;

use std::time::Instant;

use super::lab::text;
use crate::support::network;
use fixture::{EAST, WEST, with_sites};

/// The repairs of runbooks that these tests follow.
pub const REPAIRS: [(&str, &str); 5] = [
    ("data-centre-lost", "Take over"),
    ("data-centre-returns", "The other site has taken over"),
    ("data-centre-returns", "It is closed, and the other site is down"),
    ("link-down", "Repair the link"),
    ("link-down", "The WAL is gone"),
];

#[test]
fn the_runbooks_lead_through_a_cut_link_a_lost_site_and_its_return() {
    with_sites(1, false, |sites| {
        upkeep::refusals_change_nothing(sites);
        sites.line.cut(true);
        sites.wait_for_text(EAST, &["list"], "site west has been silent");
        sites.follow(EAST, "link-down", "Check", "runbook link-down");
        sites.line.cut(false);
        sites.follow(WEST, "link-down", "Repair the link", "");
        // The old stream may still reach its time limit, and then the keys say so for a cycle.
        sites.wait_for_replication(EAST);
        sites.wait_for_text(EAST, &["list"], "site west is up to date");
        sites.settle();
        sites.follow(EAST, "link-down", "Proof", "OK");

        sites.lose_east_with_rows();
        let lost_at = Instant::now();
        sites.wait_for_text(WEST, &["list"], "site east has been silent");
        sites.follow(WEST, "data-centre-lost", "Check", "runbook data-centre-lost");
        sites.follow(WEST, "data-centre-lost", "Take over", "Site west accepts writes");
        sites.follow(WEST, "data-centre-lost", "Proof", "CREATE TABLE");
        sites.wait_for_text(WEST, &["history"], " 102 ");

        sites.power_on(sites.hosts(EAST));
        sites.wait_for_text(EAST, &["list"], "site east is closed");
        sites.follow(EAST, "data-centre-returns", "Check", "pgherdctl failover demo --site east");
        assert!(!sites.lab.ctl(0, &["wait", "--for", "leader", "--timeout", "1"]).status.success());
        sites.line.cut(false);
        sites.settle();
        sites.assert_no_writes(EAST, lost_at);
        sites.assert_kept();
        sites.follow(EAST, "data-centre-returns", "The other site has taken over", "No row was lost");
        sites.follow(EAST, "data-centre-returns", "Proof", "CREATE TABLE");
        let operations = sites.succeeds(EAST, &["op", "list"]);
        assert!(operations.contains("switchover --site"), "{operations}");
        sites.settle();
        sites.type_in(EAST, "two_sites", "Switch", "No row was lost. Site east follows");
        sites.assert_all_rows();
    });
}

#[test]
fn a_site_whose_agents_are_not_heard_is_not_taken_over_while_it_lives() {
    with_sites(1, false, |sites| {
        let [east, west] = [EAST, WEST].map(|site| sites.host(site));
        network::close_port(east, 8008, west);
        network::close_port(west, 8008, east);
        sites.wait_for_text(WEST, &["list"], "site east is alive");
        let refused = sites.lab.ctl(west, &["failover", "--site", "west", "--yes"]);
        assert!(!refused.status.success() && text(&refused).contains(":8008"), "{}", text(&refused));
        [east, west].into_iter().for_each(network::restore);
        sites.settle();
        assert_eq!(sites.writing_site(), EAST);
        sites.assert_all_rows();
    });
}
