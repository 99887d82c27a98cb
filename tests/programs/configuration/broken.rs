//! More than fifty errors in a configuration file. Each is reported in one line that names file, line, key, value and
//! what is expected.

use std::collections::BTreeMap;

use pgherd::config::LocalConfig;

use crate::configuration::fixture::{self, ConfigFixture};

const GOOD: &str = "\
scope: demo
name: n1
restapi:
  listen: 127.0.0.1:8008
  connect_address: 10.0.0.1:8008
etcd3:
  hosts: [@ETCD@]
bootstrap:
  dcs: {ttl: 30}
postgresql:
  listen: 127.0.0.1:5999
  connect_address: 10.0.0.1:5999
  data_dir: @DIR@/data
  bin_dir: @BIN@
  authentication:
    superuser: {username: postgres, password: p}
    replication: {username: rep}
";

/// The text to replace, its replacement, and the parts that the error message must contain.
type BrokenConfig = (&'static str, &'static str, &'static [&'static str]);

const BROKEN: [BrokenConfig; 55] = [
    // Syntax: the line at which the parser stopped.
    ("scope: demo", "scope: [demo", &["broken.yml", "line 2"]),
    ("scope: demo", "scope: {demo", &["broken.yml", "line 3"]),
    ("scope: demo", "scope: 'demo", &["broken.yml", "line"]),
    ("  listen: 127.0.0.1:8008", " \tlisten: x", &["broken.yml", "line 4"]),
    ("  connect_address: 10.0.0.1:8008", "   connect_address: x", &["broken.yml", "line 5"]),
    ("name: n1", "name n1", &["broken.yml", "line 2"]),
    ("name: n1", "name: *nobody", &["broken.yml", "line 2"]),
    ("name: n1", "name: !!python/object:os.system n1", &["broken.yml", "line 2", "tag"]),
    ("name: n1", "name: n1\n---\nname: n2", &["broken.yml", "line 3", "second document"]),
    ("name: n1", "name: \u{1}", &["broken.yml", "line 2", "control character"]),
    ("name: n1", "[a, b]: n1", &["broken.yml", "line 2", "key"]),
    ("name: n1", "<<: n1", &["broken.yml", "line 2", "<<"]),
    // Documents that are no mapping.
    (GOOD, "- scope\n- name\n", &["broken.yml", "does not contain a dict"]),
    (GOOD, "", &["broken.yml", "does not contain a dict"]),
    (GOOD, "just text", &["broken.yml", "does not contain a dict"]),
    // Missing keys: the message names the line of the section, or only the file.
    ("scope: demo\n", "", &["scope  is not defined. ", "a string", "broken.yml"]),
    ("  listen: 127.0.0.1:8008\n", "", &["restapi.listen  is not defined. ", "host:port", "broken.yml line 3"]),
    ("  data_dir: @DIR@/data\n", "", &["postgresql.data_dir  is not defined.", "broken.yml line 10"]),
    (
        " {username: rep}",
        " {password: x}",
        &["postgresql.authentication.replication.username  is not defined.", "line 17"],
    ),
    ("  dcs: {ttl: 30}", "  method: x", &["bootstrap.dcs  is not defined.", "line 8"]),
    // Types.
    ("name: n1", "name: 5", &["name 5 is not a string", "broken.yml line 2", "quote"]),
    ("name: n1", "name: on", &["name True is not a string", "broken.yml line 2", "quote"]),
    ("scope: demo", "scope: [demo]", &["scope ['demo'] is not a string", "broken.yml line 1"]),
    ("restapi:\n", "restapi: 5\nx:\n", &["restapi 5 is not a dictionary", "broken.yml line 3"]),
    ("{ttl: 30}", "[ttl]", &["bootstrap.dcs ['ttl'] is not a dictionary", "broken.yml line 9"]),
    (
        "superuser: {username: postgres, password: p}",
        "superuser: postgres:p",
        &["postgresql.authentication.superuser *** is not a dictionary", "broken.yml line 16"],
    ),
    ("password: p}", "password: 5}", &["superuser.password *** is not a string", "broken.yml line 16"]),
    (
        "{ttl: 30}",
        "{postgresql: {use_slots: 'maybe'}}",
        &["use_slots maybe is not a boolean", "line 9", "true or false"],
    ),
    ("scope: demo", "scope: demo\ntags: {clonefrom: 'yes'}", &["tags.clonefrom yes is not a boolean", "line 2"]),
    ("scope: demo", "scope: demo\nlog: {file_num: many}", &["log.file_num many is not an integer", "line 2"]),
    ("scope: demo", "scope: demo\nlog: {loggers: [a]}", &["log.loggers ['a'] is not a dictionary", "line 2"]),
    (
        "bin_dir: @BIN@",
        "bin_dir: @BIN@\n  pg_hba: local all all trust",
        &["postgresql.pg_hba", "is not a list", "line 15"],
    ),
    (
        "bin_dir: @BIN@",
        "bin_dir: @BIN@\n  pg_hba:\n  - local all all trust\n  - {a: b}",
        &["pg_hba.1 {'a': 'b'} is not a string", "line 17"],
    ),
    // Bounds.
    ("{ttl: 30}", "{ttl: 4}", &["bootstrap.dcs.ttl 4 ", "at least 5", "broken.yml line 9"]),
    ("{ttl: 30}", "{ttl: soon}", &["bootstrap.dcs.ttl soon ", "at least 5", "broken.yml line 9"]),
    ("{ttl: 30}", "{loop_wait: 0}", &["bootstrap.dcs.loop_wait 0 ", "at least 1", "broken.yml line 9"]),
    ("{ttl: 30}", "{retry_timeout: -3}", &["bootstrap.dcs.retry_timeout -3 ", "at least 1", "broken.yml line 9"]),
    (
        "{ttl: 30}",
        "{postgresql: {parameters: {max_connections: 300000}}}",
        &["bootstrap.dcs.postgresql.parameters.max_connections 300000 ", "from 1 to 262143", "broken.yml line 9"],
    ),
    ("{ttl: 30}", "{synchronous_mode: quorom}", &["synchronous_mode quorom ", "true, false or quorum", "line 9"]),
    ("{ttl: 30}", "{member_slots_ttl: 30 parsecs}", &["member_slots_ttl 30 parsecs ", "at least 0", "line 9"]),
    ("{ttl: 30}", "{standby_cluster: {port: 65536}}", &["standby_cluster.port 65536 ", "at most 65535", "line 9"]),
    ("scope: demo", "scope: demo\nlog: {level: loud}", &["log.level loud ", "one of DEBUG, INFO,", "line 2"]),
    ("scope: demo", "scope: demo\nlog: {mode: 07777}", &["log.mode 4095 ", "from 0 to 511", "line 2"]),
    ("scope: demo", "scope: demo\nlog: {format: []}", &["log.format [] ", "at least one item", "line 2"]),
    (
        "scope: demo",
        "scope: demo\nwatchdog: {mode: perhaps}",
        &["watchdog.mode perhaps ", "one of off, automatic, required", "line 2"],
    ),
    (
        "scope: demo",
        "scope: demo\ntags: {failover_priority: -1}",
        &["tags.failover_priority -1 ", "at least 0", "line 2"],
    ),
    (
        "scope: demo",
        "scope: demo\ntags: {nosync: true, sync_priority: 1}",
        &["tags  Multiple of ('nosync', 'sync_priority')", "line 2"],
    ),
    (
        "  listen: 127.0.0.1:8008",
        "  listen: 127.0.0.1:8008\n  request_queue_size: 5000",
        &["request_queue_size 5000 ", "from 0 to 4096", "line 5"],
    ),
    // Addresses, directories, programs.
    (
        "  listen: 127.0.0.1:8008",
        "  listen: 127.0.0.1:99999",
        &["restapi.listen 127.0.0.1:99999 ", "0 to 65535", "line 4"],
    ),
    ("10.0.0.1:5999", "localhost:5999", &["connect_address localhost:5999 ", "must not contain", "line 12"]),
    ("[@ETCD@]", "[@ETCD@, 127.0.0.1:1]", &["etcd3.hosts.1 127.0.0.1:1 ", "is not reachable", "line 7"]),
    (
        "bin_dir: @BIN@",
        "bin_dir: /no/such/dir",
        &["bin_dir  Directory '/no/such/dir' does not exist.", "pg_ctl", "line 14"],
    ),
    ("data_dir: @DIR@/data", "data_dir: @DIR@", &["data_dir ", "doesn't look like a valid data directory", "line 13"]),
    // A setting of Patroni with which the agent would not start.
    ("etcd3:\n", "zookeeper:\n  use_ssl: true\n", &["section `zookeeper`", "`use_ssl`", "broken.yml line 6"]),
    // A rule that Patroni does not have.
    ("name: n1", "name: a/b", &["name: 'a/b'", "slash", "broken.yml line 2"]),
];

#[test]
fn every_error_is_reported_in_one_line_with_its_position() {
    let Some(fixture) = ConfigFixture::new() else { return };
    let path = fixture.write("broken.yml", GOOD);
    let args = ["--validate-config", "-i", path.to_str().unwrap()];
    let output = fixture.pgherd(&args, &BTreeMap::new());
    let message = fixture::stderr(&output);
    // It is valid, but not what pgherd recommends for a new cluster.
    let is_advice = |line: &str| {
        ["warning: bootstrap.", "without authentication", "only this host"].iter().any(|it| line.contains(it))
    };
    assert!(output.status.success() && message.lines().count() == 5 && message.lines().all(is_advice), "{message}");
    let mut wrong = Vec::new();
    for (from, to, parts) in BROKEN {
        assert!(GOOD.contains(from), "{from}");
        let text = GOOD.replacen(from, to, 1);
        fixture.write("broken.yml", &text);
        let output = fixture.pgherd(&args, &BTreeMap::new());
        let message = fixture::stderr(&output);
        let errors = message.lines().filter(|line| !line.starts_with("warning: ")).count();
        let is_reported = output.status.code() == Some(1) && errors == 1 && output.stdout.is_empty();
        if !is_reported || !parts.iter().all(|part| message.contains(part)) {
            wrong.push(format!("{to:?} wants {parts:?}\n{:?}: {message}", output.status.code()));
        }
        // Reading the file without `--validate-config` must not panic either.
        let _ = LocalConfig::build(&[("broken.yml".to_owned(), fixture.fill(&text))], &BTreeMap::new());
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_misspelt_section_is_reported_with_the_right_name() {
    let Some(fixture) = ConfigFixture::new() else { return };
    let check = |from: &str, to: &str| {
        let path = fixture.write("misspelt.yml", &GOOD.replacen(from, to, 1));
        let output = fixture.pgherd(&["--validate-config", "-i", path.to_str().unwrap()], &BTreeMap::new());
        (output.status.code(), fixture::stderr(&output))
    };
    let (code, message) = check("scope: demo", "scope: demo\nwatchdgo: {mode: off}");
    let expected = "warning: `watchdgo` is not a known setting, so it has no effect; did you mean `watchdog`? (";
    assert!(code == Some(0) && message.contains(expected) && message.contains("misspelt.yml line 2"), "{message}");
    let (code, message) = check("restapi:", "rest_api:");
    let reported = message.contains("restapi  is not defined.") && message.contains("did you mean `restapi`?");
    assert!(code == Some(1) && reported, "{message}");
}

#[test]
fn what_would_fail_or_be_dropped_at_the_start_is_reported() {
    let Some(fixture) = ConfigFixture::new() else { return };
    for (change, words) in [
        ("log: {dir: /nowhere}", "log.dir: /nowhere is missing"),
        ("postgresql: {custom_conf: /nowhere}", "custom_conf: /nowhere is missing"),
        ("postgresql: {parameters: {ssl: on, ssl_cert_file: /nowhere}}", "ssl_cert_file: /nowhere is missing"),
        ("postgresql: {parameters: {ssl: on, ssl_crl_file: /nowhere}}", "ssl_crl_file: /nowhere is missing"),
        ("postgresql: {parameters: {shared_bufers: 1GB}}", "did you mean `shared_buffers`?"),
        ("bootstrap: {dcs: {postgresql: {parameters: {work_mem: 4mb}}}}", "units are B, kB, MB"),
        ("postgresql: {listen: '127.0.0.1:1', connect_address: '192.0.2.1:1'}", "only this host reaches the server"),
    ] {
        std::fs::create_dir_all(fixture.path("parts")).unwrap();
        fixture.write("parts/1.yml", GOOD);
        fixture.write("parts/2.yml", change);
        let parts = fixture.path("parts");
        let said =
            fixture::stderr(&fixture.pgherd(&["--validate-config", "-i", parts.to_str().unwrap()], &BTreeMap::new()));
        assert!(said.contains(words), "{change}: {said}");
    }
}

#[test]
fn files_that_cannot_be_read_are_named() {
    let Some(fixture) = ConfigFixture::new() else { return };
    std::fs::write(fixture.path("binary.yml"), b"scope: \xff\xfe").unwrap();
    for (name, part) in [("none.yml", "No such file"), ("binary.yml", "UTF-8"), ("", "no *.yml or *.yaml")] {
        let dir = fixture.path("inner");
        std::fs::create_dir_all(&dir).unwrap();
        let path = if name.is_empty() { dir } else { fixture.path(name) };
        let output = fixture.pgherd(&["--validate-config", path.to_str().unwrap()], &BTreeMap::new());
        let message = fixture::stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(
            message.contains(path.to_str().unwrap()) && message.contains(part) && message.lines().count() == 1,
            "{message}"
        );
    }
}

#[test]
fn the_installed_server_decides_which_parameters_are_reported() {
    let Some(fixture) = ConfigFixture::new() else { return };
    // Only the server has the first one, as a hidden name. No version has both of the next two.
    let parameters = "postgresql:\n  parameters: {sort_mem: 9MB, force_parallel_mode: on, debug_parallel_query: on, \
                      work_men: 9MB, zero_damaged_pages: off, an.extension: 1}\n";
    fixture.write("both/1.yml", GOOD);
    fixture.write("both/2.yml", parameters);
    let output = fixture.pgherd(&["--validate-config", "-i", fixture.path("both").to_str().unwrap()], &BTreeMap::new());
    let message = fixture::stderr(&output);
    assert!(output.status.success() && !message.contains("sort_mem"), "{message}");
    assert_eq!(message.matches("this host's PostgreSQL has no parameter").count(), 1, "{message}");
    assert!(message.contains("work_men` is not a known parameter, so it has no effect; did you"), "{message}");
}
