//! Two sites with three hosts and a backup repository each.

use std::time::Duration;

use pgherd_testing::rng::SeededRng;

use super::faults::{self, Fault};
use super::rows::Rows;
use super::{Kind, OPERATIONS, ctl, until};
use crate::hosts::lab::{CLUSTER, Lab};
use crate::hosts::two_sites::fixture::{EAST, HOSTS, NAMES, WEST, create_site, line_to_the_west, repository};
use crate::support::long_line::LongLine;
use crate::support::network;

pub struct TwoSites {
    line: LongLine,
}

fn hosts(site: usize) -> Vec<usize> {
    (site * HOSTS..(site + 1) * HOSTS).collect()
}

/// The site that writes, and the other one.
fn roles(rows: &Rows) -> (usize, usize) {
    if hosts(EAST).contains(&rows.leader(0)) { (EAST, WEST) } else { (WEST, EAST) }
}

impl TwoSites {
    pub fn create(lab: &mut Lab) -> Self {
        let line = line_to_the_west();
        create_site(lab, EAST, HOSTS, true, &["init", CLUSTER, "--address", &network::address(0)].map(str::to_owned));
        let invitation = lab.invitation(0, &["--site", NAMES[WEST], "--here", NAMES[EAST]]);
        create_site(lab, WEST, HOSTS, true, &invitation);
        Self { line }
    }
}

impl Kind for TwoSites {
    fn groups(&self) -> Vec<Vec<usize>> {
        vec![[hosts(EAST), hosts(WEST)].concat()]
    }

    fn cut_store(&self, lab: &Lab, is_cut: bool) {
        [EAST, WEST].into_iter().for_each(|site| faults::lock_directory(&repository(lab, site), is_cut));
    }

    fn cut_line(&self, is_cut: bool) {
        self.line.cut(is_cut);
    }

    fn faults(&self) -> Vec<Fault> {
        [&faults::EVERYWHERE[..], &[Fault::LineCut; 2]].concat()
    }

    fn checks(&self) -> Vec<(usize, &'static str)> {
        let lines = ["list --check", "check --only other_site"];
        lines.into_iter().flat_map(|line| [EAST, WEST].map(|site| (site * HOSTS, line))).collect()
    }

    fn operation(&self, _: &Lab, rows: &Rows, rng: &mut SeededRng) -> (usize, String) {
        let (writer, standby) = roles(rows);
        if rng.one_in(2) {
            return (rng.index(2 * HOSTS), format!("switchover --site {} --yes", NAMES[standby]));
        }
        let site = if rng.one_in(4) { standby } else { writer };
        (*rng.pick(&hosts(site)), (*rng.pick(&OPERATIONS)).to_owned())
    }

    fn loss(&self, lab: &mut Lab, rows: &mut Rows, turn: u64, rng: &mut SeededRng) -> String {
        let (writer, standby) = roles(rows);
        let (operator, takeover) = (*rng.pick(&hosts(standby)), format!("failover --site {} --yes", NAMES[standby]));
        if turn.is_multiple_of(2) {
            faults::cut_power(lab, &hosts(writer));
            rows.accept_loss();
            until(|| ctl(lab, operator, &takeover).map(drop));
            faults::boot(lab, self, &hosts(writer));
            return format!("site {} is lost, is taken over, and returns", NAMES[writer]);
        }
        let port = *rng.pick(&[5432, 8008]);
        for (near, far) in hosts(EAST).into_iter().flat_map(|near| hosts(WEST).into_iter().map(move |far| (near, far)))
        {
            network::close_port(near, port, far);
            network::close_port(far, port, near);
        }
        // Three `ttl` of silence would allow a takeover.
        std::thread::sleep(Duration::from_secs(35));
        let outcome = ctl(lab, operator, &takeover);
        assert!(outcome.is_err(), "safety: FAILED: a takeover beside a living writer: {outcome:?}");
        (0..2 * HOSTS).for_each(network::unblock);
        format!("port {port} is blocked between the sites, and a takeover is refused")
    }
}
