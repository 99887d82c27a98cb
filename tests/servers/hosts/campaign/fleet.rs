//! A fleet of three machines with its record and its backups in an S3 store.

use std::fs;
use std::path::PathBuf;

use pgherd_testing::rng::SeededRng;

use super::rows::Rows;
use super::{Kind, OPERATIONS, faults, until};
use crate::hosts::fleet::platform::{OFFICE, Platform};
use crate::hosts::lab::{Lab, name, text};
use crate::support::network;

const HOSTS: [usize; 3] = [0, 1, 2];

pub struct Fleet {
    /// The operator's directory.
    dir: PathBuf,
}

impl Fleet {
    pub fn create(lab: &mut Lab) -> Self {
        let mut platform = Platform::in_object_store(lab, "size: 3");
        platform.launch(&[0]);
        platform.lab.wait_for(0, "leads cluster");
        platform.launch(&HOSTS[1..]);
        let fleet = Self { dir: platform.dir };
        fleet.wait_whole(lab);
        fleet
    }

    fn platform<'a>(&self, lab: &'a mut Lab) -> Platform<'a> {
        Platform { lab, dir: self.dir.clone() }
    }

    /// Repeats a subcommand of `pgherdctl fleet` in the office until it succeeds.
    fn insist(&self, lab: &mut Lab, args: &[&str]) {
        let platform = self.platform(lab);
        until(|| {
            // After a rotation, the operator copies the new key from a member.
            let key = platform.file_of(0).with_file_name("fleet.key");
            fs::write(self.dir.join("fleet.key"), fs::read(key).unwrap()).unwrap();
            let output = platform.command(args);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    }

    fn wait_whole(&self, lab: &mut Lab) {
        self.insist(lab, &["status", "--check"]);
    }

    /// The platform starts a machine with a new disk in the place of one that is off.
    fn replace(&self, lab: &mut Lab, host: usize) {
        network::plug(host, true);
        self.platform(lab).launch(&[host]);
    }

    /// Two machines are lost, and the operator recovers the fleet. They return while the store is down.
    fn lose_most(&self, lab: &mut Lab, rows: &mut Rows, survivor: usize) {
        let lost = Vec::from_iter(HOSTS.into_iter().filter(|host| *host != survivor));
        faults::cut_power(lab, &lost);
        rows.accept_loss();
        self.insist(lab, &["recover", "--yes"]);
        self.cut_store(lab, true);
        faults::boot(lab, self, &lost);
        // A machine waits for the store for a minute, and then decides without it.
        lost.iter().for_each(|host| lab.wait_for(*host, "keeps its member off"));
        self.cut_store(lab, false);
    }
}

impl Kind for Fleet {
    fn groups(&self) -> Vec<Vec<usize>> {
        vec![HOSTS.to_vec()]
    }

    fn boot(&self, lab: &mut Lab, host: usize) {
        self.platform(lab).boot(&[host]);
    }

    fn cut_store(&self, _: &Lab, is_cut: bool) {
        network::plug(OFFICE, !is_cut);
    }

    fn checks(&self) -> Vec<(usize, &'static str)> {
        vec![(0, "list --check")]
    }

    fn operation(&self, _: &Lab, _: &Rows, rng: &mut SeededRng) -> (usize, String) {
        (*rng.pick(&HOSTS), (*rng.pick(&OPERATIONS)).to_owned())
    }

    fn loss(&self, lab: &mut Lab, rows: &mut Rows, turn: u64, rng: &mut SeededRng) -> String {
        let host = if rng.one_in(2) { rows.leader(0) } else { *rng.pick(&HOSTS) };
        match turn % 3 {
            0 => {
                faults::cut_power(lab, &[host]);
                self.replace(lab, host);
                format!("{} is lost and replaced", name(host))
            }
            1 => {
                lab.stop(host);
                self.replace(lab, host);
                format!("{} is shut down and replaced", name(host))
            }
            _ => {
                self.lose_most(lab, rows, host);
                format!("only {} survives; after `fleet recover`, the others return without the store", name(host))
            }
        }
    }

    fn judge(&mut self, lab: &mut Lab) {
        self.wait_whole(lab);
    }
}
