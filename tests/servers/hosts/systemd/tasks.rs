//! The book's pages on backups, restores, monitoring and updates, one after the other on the first cluster.

use super::reader::{OPERATOR, type_in};
use super::{ALL, Machines, create};
use crate::hosts::lab;
use crate::support::pages::sections;

/// Types the commands of a page. Its output must have these texts, in this order.
fn follow(hosts: &Machines, page: &str, expected: &[&str]) {
    let said = String::from_iter(sections(page).iter().map(|section| type_in(hosts, section)));
    expected.iter().fold(said.as_str(), |rest, text| {
        rest.split_once(text).unwrap_or_else(|| panic!("{page} lacks {text:?} in:\n{rest}")).1
    });
}

#[test]
fn the_task_pages_lead_from_backups_to_an_update() {
    lab::run(|lab| {
        let hosts = Machines::new(lab, 3);
        create(&hosts, "");
        hosts.sql(0, "CREATE DATABASE app");
        follow(&hosts, "backups", &["is complete", "full", "OK - demo", "days: 14"]);
        follow(
            &hosts,
            "restore",
            &[
                "ALTER TABLE recovered.orders SET SCHEMA public",
                " 100\n",
                "into app_before",
                " 100\n",
                "DELETE 100",
                " 100\n",
            ],
        );
        follow(&hosts, "monitoring", &["patroni_primary{", "PgherdAgentDown", "OK - demo"]);
        hosts.succeeds(OPERATOR, "grep panels /pgherd-dashboard.json");
        ALL.into_iter().for_each(|host| drop(hosts.succeeds(host, "dpkg -i /mnt/shared/*.deb")));
        follow(&hosts, "updates", &["Order: ", "is ready"]);
        let has_old_program = "ls -l $(pgrep -x pgherd | sed 's|.*|/proc/&/exe|') | grep deleted";
        ALL.into_iter().for_each(|host| drop(hosts.until(host, &format!("! {has_old_program}"))));
    });
}
