//! The outages of two sites in all views, and their advice.

use pgherd::ctl::conditions::two_sites::{NO_WRITING_SITE, SITE_CLOSED, WRITING_SITE_SILENT};

use super::fixture::{EAST, WEST, with_sites};
use crate::views::{assert_quiet_during, paste, wait_named, wait_quiet};

#[test]
fn a_switch_raises_nothing_and_the_advice_opens_a_site() {
    with_sites(1, false, |sites| {
        wait_quiet(&sites.views(EAST));
        assert_quiet_during(&sites.views(EAST), &["switchover", "--site", "west", "--yes"]);
        sites.settle();

        sites.power_off(sites.hosts(WEST));
        paste(&sites.views(EAST), &wait_named(&sites.views(EAST), WRITING_SITE_SILENT, "west")[0]);
        sites.wait_for_write(EAST);
    });
}

#[test]
fn the_advice_opens_a_site_that_has_started_alone() {
    with_sites(1, false, |sites| {
        sites.power_off(sites.hosts(WEST).chain(sites.hosts(EAST)));
        sites.power_on(sites.hosts(EAST));
        wait_named(&sites.views(EAST), NO_WRITING_SITE, "east");
        paste(&sites.views(EAST), &wait_named(&sites.views(EAST), SITE_CLOSED, "east")[0]);
        sites.wait_for_write(EAST);
    });
}
