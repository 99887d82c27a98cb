//! An operator who types the commands of the book's pages.

use super::{ALL, Machines};
use crate::hosts::lab::{self, name, text};
use crate::support::pages::{Section, section};

/// The host of the operator, unless a block names others.
pub const OPERATOR: usize = 2;

/// The operator's terminal keeps its variables from one block to the next.
const SESSION: &str =
    "touch /run/variables; . /run/variables; export PAGER=cat NO_COLOR=1; trap 'export -p >/run/variables' EXIT";

/// The hosts of a block.
fn places(block: &str) -> Vec<usize> {
    match block.lines().next().and_then(|line| line.strip_prefix("# on ")) {
        Some(names) => ALL.into_iter().filter(|host| names.contains(&name(*host))).collect(),
        None => vec![OPERATOR],
    }
}

/// A line that runs a block in a terminal, and answers its questions with yes.
pub fn typed(block: &str, options: &str) -> String {
    let answers = "printf 'y\\ny\\n'";
    format!(
        "cat >/run/block <<'END'\n{SESSION}\n{block}END\n{answers} | script -qec 'bash {options} /run/block' /dev/null"
    )
}

/// Runs the commands of a section, which must succeed, or end with an exit code that the text names.
pub fn type_in(hosts: &Machines, section: &Section) -> String {
    let excuse = if section.text.contains("exit code 9") { " || [ $? = 9 ]" } else { "" };
    let mut said = String::new();
    for block in section.blocks() {
        let output = places(block).into_iter().map(|host| hosts.succeeds(host, &(typed(block, "-e") + excuse)));
        let output = String::from_iter(output).replace('\r', "");
        println!("$ {block}{output}");
        said += &output;
    }
    said
}

/// Repeats the check of a runbook until it says this. `explain` must then name that runbook.
pub fn check(hosts: &Machines, runbook: &str, says: &str) {
    let check = section(&format!("runbooks/{runbook}"), "Check");
    let (first, link) = (check.blocks()[0], format!("pgherdctl runbook {runbook}"));
    let is_seen = |said: String| said.contains(says) && (said.contains(&link) || !first.contains("pgherdctl explain"));
    let said = hosts.until_seen(places(first)[0], &typed(first, ""), |output| is_seen(text(output)));
    println!("$ {first}{said}");
    for block in &check.blocks()[1..] {
        println!("$ {block}{}", hosts.succeeds(places(block)[0], &typed(block, "-e")));
    }
}

/// Repeats the proof of a runbook until all its commands succeed.
pub fn prove(hosts: &Machines, runbook: &str) {
    for block in section(&format!("runbooks/{runbook}"), "Proof").blocks() {
        println!("$ {block}{}", hosts.until(places(block)[0], &typed(block, "-e")));
    }
}

#[test]
fn the_first_chapter_leads_to_a_failover_under_an_application() {
    lab::run(|lab| {
        let mut hosts = Machines::new(lab, 3);
        let chapter = |heading| section("first_cluster", heading);
        let (create, lose) = (chapter("Create the cluster"), chapter("Lose the leader"));
        let ([init, look], [write, count, end]) = (&create.blocks()[..], &lose.blocks()[..]) else { panic!("blocks") };
        let said = hosts.succeeds(0, &typed(init, "-e"));
        let line = said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
        (1..3).for_each(|host| drop(hosts.succeeds(host, line)));
        println!("{said}{}", hosts.succeeds(OPERATOR, &typed(look, "-e")));
        type_in(&hosts, &chapter("Connect an application"));

        let background = format!("({}\ntouch /run/ended) >/run/rows 2>&1 &", typed(write, ""));
        hosts.succeeds(OPERATOR, &background);
        hosts.until(OPERATOR, "[ $(grep -c '|' /run/rows) -ge 20 ]");
        hosts.cut_power(&[0]);
        let rows = hosts.until(OPERATOR, "[ -e /run/ended ]; cat /run/rows");
        println!("{rows}{}", hosts.succeeds(OPERATOR, &typed(count, "-e")));
        let kept = hosts.succeeds(OPERATOR, ". /run/variables; psql \"$URI\" -XAtc 'TABLE visits'");
        let printed = Vec::from_iter(rows.lines().filter(|line| line.starts_with("20")));
        lab.assert_safe(printed.iter().all(|row| kept.contains(row)), &format!("printed:\n{rows}kept:\n{kept}"));
        let server = |row: Option<&&str>| row.unwrap().split('|').nth(1).unwrap().to_owned();
        assert_ne!(server(printed.first()), server(printed.last()), "{rows}");
        hosts.boot(&[0]);
        println!("{}", hosts.succeeds(OPERATOR, &typed(end, "-e")));
    });
}
