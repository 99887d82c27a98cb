//! The book's chapter, typed on hosts with systemd.

use crate::hosts::lab::run;
use crate::hosts::systemd::machines::Machines;
use crate::hosts::systemd::reader::{OPERATOR, type_in, typed};
use crate::support::citus::real_citus;
use crate::support::pages::section;

#[test]
#[ignore = "release: needs Citus"]
fn the_chapter_leads_to_shards_in_a_third_group() {
    run(|lab| {
        let (programs, hosts) = (real_citus().expect("PGHERD_TEST_CITUS is set"), Machines::new(lab, 4));
        (0..4).for_each(|host| drop(hosts.succeeds(host, &format!("ln -sf {}/postgres /usr/bin", programs.display()))));
        let chapter = |heading| section("citus_first_cluster", heading);
        // The first block prints a line for the new hosts.
        let add = |heading, inviter: usize, new: &[usize]| {
            let section = chapter(heading);
            let [invite, look] = section.blocks()[..] else { panic!("the blocks of {heading}") };
            let said = hosts.succeeds(inviter, &typed(invite, "-e"));
            let line = said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
            let joined = String::from_iter(new.iter().map(|host| hosts.succeeds(*host, line)));
            let seen = hosts.succeeds(OPERATOR, &typed(look, "-e"));
            println!("{said}{joined}{seen}");
            joined + &seen
        };
        add("Create the coordinator and a worker", 0, &[1, 2]);
        type_in(&hosts, &chapter("Distribute a table"));
        let said = add("Add a third group", OPERATOR, &[3]);
        assert!(said.contains("It has no shards yet") && said.contains(" 10000"), "{said}");
        let shards =
            "pgherdctl psql -d app -- -XAtc 'SELECT groupid, count(*) FROM pg_dist_placement GROUP BY 1 ORDER BY 1'";
        assert_eq!(hosts.succeeds(3, shards), "1|4\n2|4\n");
    });
}
