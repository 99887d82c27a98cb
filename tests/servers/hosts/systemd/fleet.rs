//! The story of the book's page on fleets, with the user data that `pgherdctl` generates, and those of `deploy/aws`.

use std::fmt::Write as _;
use std::time::Instant;

use pgherd::config::backup::shell_quote;
use pgherd::config::fleet::{FLEET_FILE, FleetConfig};
use pgherd::config::{merge, yaml};

use super::{ALL, Machines, assert_nothing_lost, boot_id, start_writer, wait_for_boot};
use crate::hosts::lab::{self, Lab};
use crate::support::network;
use crate::support::pages::section;
use crate::support::writer::Writer;

/// What cloud-init does with the user data.
fn boot_script(user_data: &str) -> String {
    assert!(user_data.starts_with("#cloud-config\n"), "{user_data}");
    let (document, mut script) = (yaml::read(user_data).unwrap(), String::new());
    for file in document["write_files"].as_array().unwrap() {
        let [path, owner, mode, text] =
            ["path", "owner", "permissions", "content"].map(|key| shell_quote(file[key].as_str().unwrap()));
        writeln!(script, "printf %s {text} >{path}; chown {owner} {path}; chmod {mode} {path}").unwrap();
    }
    script
        + &Vec::from_iter(document["runcmd"].as_array().unwrap().iter().map(|line| line.as_str().unwrap())).join("\n")
}

/// The user data of the template, as CloudFormation completes them. Only the repository is another.
fn user_data_of_template(key: &str, repository: Option<&str>) -> String {
    let template = yaml::read(include_str!("../../../../deploy/aws/fleet.yml")).unwrap();
    let sub =
        &template["Resources"]["Machine"]["Properties"]["LaunchTemplateData"]["UserData"]["Fn::Base64"]["Fn::Sub"];
    let default = |name: &str| merge::text(&template["Parameters"][name]["Default"]);
    let values = [
        ("Repository", repository.or(sub[1]["Repository"]["Fn::Sub"][0].as_str()).unwrap()),
        ("Cluster", &default("Cluster")),
        ("Size", &default("Size")),
        ("RecoverAfter", &default("RecoverAfter")),
        ("FleetKey", key),
        ("Bucket", "bucket"),
        ("LeaderTargets", "leaders"),
        ("AWS::Region", "region-1"),
        ("AWS::URLSuffix", "example.com"),
        ("AWS::StackName", "stack"),
    ];
    let text = sub[0].as_str().unwrap().to_owned();
    let text = values.iter().fold(text, |text, (name, value)| text.replace(&format!("${{{name}}}"), value));
    assert!(!text.contains("${"), "{text}");
    text
}

#[test]
fn the_template_has_a_usable_file_and_script() {
    let document = yaml::read(&user_data_of_template(&"1".repeat(64), None)).unwrap();
    let content = |index: usize| document["write_files"][index]["content"].as_str().unwrap();
    let config = FleetConfig::build(FLEET_FILE, content(0), &mut |_| Ok(None)).unwrap();
    assert_eq!((config.repository.to_string().as_str(), config.mistakes()), ("s3://bucket/demo", None));
    network::shell(&format!("printf %s {} | shellcheck - >&2", shell_quote(content(2))));
}

/// Stand-ins for the programs that the template's script calls. Each notes its call, and time passes 2,000 times
/// faster. The group ends the machine after 60 requests for its liveness.
const STAND_INS: &str = r#"
    cat() { echo i-7; }
    sleep() { command sleep "$(($1 * 5))e-4"; }
    count() { grep -c "$1" calls; }
    curl() { echo "curl $*" >>calls; case "$*" in *liveness) [ "$AGENT" = lives ] ;; esac; }
    systemctl() { echo "systemctl $*" >>calls; kill $(jobs -p) 2>/dev/null; wait; }
    aws() {
      echo "aws $*" >>calls
      case $2 in
        signal-resource) [ "$(count signal-resource)" -ge 3 ] ;;
        describe-target-health) echo "$LEADER" ;;
        describe-auto-scaling-instances) [ "$(count liveness)" -lt 60 ] && echo InService || echo Terminating:Wait ;;
      esac
    }
"#;

#[test]
fn the_template_has_a_script_that_serves_the_group() {
    let document = yaml::read(&user_data_of_template(&"1".repeat(64), None)).unwrap();
    let script = format!("{STAND_INS}{}", document["write_files"][2]["content"].as_str().unwrap());
    for (agent, leader, is_replaced) in [("lives", "i-8", false), ("dead", "", false), ("dead", "i-8", true)] {
        let dir = tempfile::tempdir().unwrap();
        let (place, script) = (dir.path().display(), shell_quote(&script));
        network::shell(&format!("cd {place}; touch calls; AGENT={agent} LEADER={leader} timeout 60 bash -c {script}"));
        let calls = std::fs::read_to_string(dir.path().join("calls")).unwrap();
        let (before, after) = calls.split_once("set-instance-health --instance-id i-7").unwrap_or((&calls, ""));
        assert_eq!(!after.is_empty(), is_replaced, "{agent}, {leader}: {calls}");
        assert!(before.matches("liveness").count() >= 30 && calls.matches("signal-resource").count() == 3, "{calls}");
        assert_eq!(calls.matches("systemctl poweroff").count(), 1, "{calls}");
    }
}

/// An image for AWS, on which `aws` only notes its arguments.
const IMAGE: &str = r#"umask 022; mkdir -p /var/lib/cloud/data; echo i-7 >/var/lib/cloud/data/instance-id
    printf '#!/bin/sh\necho "$AWS_DEFAULT_REGION $*" >>/tmp/aws' >/usr/local/bin/aws; chmod +x /usr/local/bin/aws"#;

/// Follows the page until three machines run. Returns what a new one runs at its first boot.
fn create(lab: &Lab) -> (Machines, String, Writer) {
    let hosts = Machines::new(lab, 3);
    let page = section("fleet", "Create a fleet");
    let file = page.text.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    hosts.succeeds(0, &format!("cd; printf %s {} >fleet.yml; {}", shell_quote(file), page.blocks()[0]));
    let script = boot_script(&hosts.succeeds(0, "cat ~/user-data"));
    hosts.succeeds(0, &script);
    hosts.until(0, "pgherdctl list --check");
    let writer = start_writer(&hosts);
    (1..3).for_each(|host| drop(hosts.succeeds(host, &script)));
    (hosts, script, writer)
}

fn wait_whole(hosts: &Machines, seen_by: usize) -> String {
    let said = hosts.until(seen_by, section("fleet", "Lose a machine").blocks()[0]);
    hosts.wait_healthy(seen_by);
    said
}

#[test]
fn a_new_machine_takes_the_place_of_the_leaders() {
    lab::run(|lab| {
        let (mut hosts, _, writer) = create(lab);
        let key = hosts.succeeds(0, "cat /etc/pgherd/fleet.key");
        let first = |said: &str| said.lines().next().unwrap().to_owned();
        assert!(section("fleet", "Lose a machine").text.contains(&first(&wait_whole(&hosts, 1))));
        hosts.succeeds(
            1,
            "! systemctl is-enabled pgherd@demo pgherd-etcd && ! find /mnt/backups ! -user postgres | grep .",
        );
        hosts.cut_power(&[0]);
        let lost = Instant::now();
        hosts.install(&[0]);
        hosts.succeeds(0, IMAGE);
        hosts.succeeds(0, &boot_script(&user_data_of_template(key.trim(), Some("/mnt/backups"))));
        lab.wait("write", |_| writer.rows_since(lost).iter().any(|row| row.sent > lost));
        hosts.until(0, "journalctl -u pgherd-up | grep 'follows the leader'");
        println!("{}", wait_whole(&hosts, 0));
        assert_nothing_lost(lab, &hosts, &writer, "the replacement of the leader's machine");
        hosts.until(0, "grep '^region-1 cloudformation signal-resource --stack-name stack .* i-7 ' /tmp/aws");
        hosts.succeeds(0, "systemd-run --uid postgres psql -c 'SELECT pg_sleep(600)'");
        hosts.until(0, "grep -E 'put-metric-data .* Stack=stack --value [0.]*[1-9]' /tmp/aws");
    });
}

#[test]
fn a_fleet_outlasts_reboots_and_the_loss_of_most_machines() {
    lab::run(|lab| {
        let (mut hosts, script, mut writer) = create(lab);
        wait_whole(&hosts, 1);
        let interruptions = writer.interruptions();
        ALL.iter().for_each(|host| drop(hosts.succeeds(*host, "systemctl restart pgherd-up")));
        wait_whole(&hosts, 1);
        assert_eq!(writer.interruptions(), interruptions, "PostgreSQL goes on");
        let before = boot_id(&hosts, 0);
        hosts.run(0, "systemctl reboot");
        wait_for_boot(&hosts, 0, &before);
        assert_nothing_lost(lab, &hosts, &writer, "the leader's reboot");
        hosts.cut_power(&ALL);
        hosts.boot(&ALL);
        assert_nothing_lost(lab, &hosts, &writer, "a power cut of all machines");
        writer.stop();

        hosts.cut_power(&[1, 2]);
        let advice = hosts.until(0, "pgherdctl list | grep -o 'pgherdctl fleet recover .*'");
        println!("{}", hosts.succeeds(0, &format!("{} --yes", advice.trim())));
        hosts.install(&[1]);
        hosts.succeeds(1, &script);
        hosts.boot(&[2]);
        wait_whole(&hosts, 0);
        assert_nothing_lost(lab, &hosts, &writer, "the recovery");
    });
}
