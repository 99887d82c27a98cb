//! Named logins on a computer without access to the DCS, and what an invitation gives to whom.

use std::fs;
use std::process::Output;

use serde_json::{Value, json};

use super::create;
use super::lab::{self, CLUSTER, Lab, name, text};
use crate::support::network::address;
use crate::support::processes::processes_of;

/// The host of the people and programs that have only a login.
const LAPTOP: usize = 6;

const CURL: &str = "/usr/bin/curl";

/// Runs `pgherdctl` with the file of a login.
pub(super) fn as_login(lab: &Lab, login: &str, words: &str) -> Output {
    let file = lab.dir(LAPTOP).with_file_name(format!("{login}.yml"));
    lab.on(LAPTOP, "pgherdctl").arg("-c").arg(file).args(words.split(' ')).output().unwrap()
}

pub(super) fn issue(lab: &Lab, login: &str, role: &str) {
    let file = lab.dir(LAPTOP).with_file_name(format!("{login}.yml"));
    lab.succeeds(0, &["login", "create", login, "--role", role, "--output", file.to_str().unwrap()]);
}

/// The commands of each role, with those of the lower ones. The first word of each is in the records.
const COMMANDS: [(&str, &[&str]); 3] = [
    (
        "look",
        &[
            "list --check",
            "topology",
            "check",
            "doctor",
            "explain",
            "forecast",
            "history",
            "events",
            "show-config",
            "op list",
            "login list",
            "invite --list",
            "dsn",
            "wait --for healthy",
        ],
    ),
    (
        "operate",
        &[
            "pause --wait",
            "resume --wait",
            "reload demo host2 --yes",
            "restart demo host3 --yes --wait",
            "switchover --candidate host2 --yes --wait",
            "roll demo host3 --yes --before true",
        ],
    ),
    (
        "administer",
        &[
            "edit-config -p work_mem=7MB --yes",
            "invite",
            "invite --revoke",
            "failover --candidate host1 --yes --wait",
            "reinit demo host3 --yes --wait",
            "leave demo host3 --yes",
        ],
    ),
];

/// A file with only the login and `ca.pem` is enough.
fn monitor_with_member_url(lab: &Lab) {
    let file = |login: &str| lab.dir(LAPTOP).with_file_name(format!("{login}.yml"));
    let issued = pgherd::config::yaml::read(&fs::read_to_string(file("look")).unwrap()).unwrap();
    let ctl = json!({"authentication": issued["ctl"]["authentication"], "cacert": lab.dir(0).join("tls/ca.pem")});
    fs::write(file("short"), json!({"ctl": ctl}).to_string()).unwrap();
    for command in ["check", "doctor"] {
        let seen = as_login(lab, "short", &format!("{command} {CLUSTER} --member-url {}:8008", address(1)));
        assert!(seen.status.success(), "{command}: {seen:?}");
    }
}

fn entries(lab: &Lab) -> Vec<Value> {
    let list: Value = serde_json::from_str(&lab.succeeds(0, &["op", "list", "-f", "json"])).unwrap();
    list["operations"].as_array().unwrap().clone()
}

#[test]
fn a_login_does_what_its_role_allows_and_is_recorded() {
    lab::run(|lab| {
        create(lab);
        COMMANDS.iter().for_each(|(role, _)| issue(lab, role, role));
        monitor_with_member_url(lab);
        for (level, (role, commands)) in COMMANDS.iter().enumerate() {
            for words in *commands {
                if let Some((lower, _)) = level.checked_sub(1).map(|level| COMMANDS[level]) {
                    let refused = as_login(lab, lower, words);
                    let is_told = text(&refused).contains("needs the role");
                    assert!(refused.status.code() == Some(4) && is_told, "{lower}: {words}: {refused:?}");
                }
                let done = as_login(lab, role, words);
                assert!(done.status.success(), "{role}: {words}: {done:?}{}", lab.logs());
                let is_own = |entry: &Value| {
                    entry["command"].as_str().is_some_and(|command| words.starts_with(command))
                        && (&entry["login"], &entry["address"]) == (&json!(role), &json!(address(LAPTOP)))
                };
                assert!(level == 0 || entries(lab).iter().any(is_own), "{words}: {:#?}", entries(lab));
            }
        }
        let logs = String::from_iter((0..3).map(|host| fs::read_to_string(lab.dir(host).join("pgherd.log")).unwrap()));
        for record in [lab.succeeds(0, &["op", "list"]), lab.succeeds(0, &["events"]), logs] {
            for role in ["operate", "administer"] {
                assert!(record.contains(&format!("{role} from {}", address(LAPTOP))), "{role}: {record}");
            }
            assert!(record.contains("refused "), "{record}");
        }
        for words in ["restore demo --to-end -y", "recover --table t --to-end", "rotate authority --dry-run", "invite"]
        {
            let refused = as_login(lab, "look", words);
            assert!(refused.status.code() == Some(4) && text(&refused).contains("role administer"), "{refused:?}");
        }
        assert!(as_login(lab, "administer", "login revoke look").status.success());
        assert_eq!(as_login(lab, "look", "op list").status.code(), Some(4));
    });
}

/// The status code and the body of the answer to `POST /join`.
fn ask_to_join(lab: &Lab, host: usize, token: &str, fields: Value) -> (String, String) {
    let mut body = json!({"token": token, "name": name(host), "address": address(host), "ports": [], "nonce": "n"});
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let url = format!("https://{}:8008/join", address(0));
    let answer = lab.on(host, CURL).args(["-sk", "-w", "\n%{http_code}", "-d", &body.to_string(), &url]).output();
    text(&answer.unwrap()).rsplit_once('\n').map(|(body, code)| (code.to_owned(), body.to_owned())).unwrap()
}

/// A line of each file of host 0 that has a secret.
fn secrets(lab: &Lab) -> Vec<String> {
    let passwords = fs::read_dir(lab.dir(0).join("secrets").join(CLUSTER)).unwrap().map(|file| file.unwrap().path());
    let files = passwords.chain(["tls/ca.key", "tls/node.key"].map(|file| lab.dir(0).join(file)));
    // The first line of all keys begins alike.
    let line =
        |text: String| text.lines().rfind(|line| line.len() >= 32 && !line.starts_with("---")).map(str::to_owned);
    files.map(|file| line(fs::read_to_string(file).unwrap()).unwrap()).collect()
}

#[test]
fn a_secret_leaves_only_for_a_member_and_is_counted() {
    lab::run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        let secrets = secrets(lab);
        let has_secret = |text: &str| secrets.iter().any(|secret| text.contains(secret));
        let invitation = lab.invitation(0, &["--uses", "2"]);
        let token = invitation.last().unwrap();
        for fields in [json!({"is_dry_run": true}), json!({"is_dry_run": true, "is_witness": true})] {
            let (code, body) = ask_to_join(lab, 1, token, fields);
            assert!(code == "200" && !has_secret(&body), "{code} {body}");
        }
        // The earlier name of `--arbiter`.
        lab.start(2, &invitation.iter().map(String::as_str).chain(["--witness"]).collect::<Vec<_>>());
        let found = std::process::Command::new("grep").args(["-rlF", &secrets.join("\n")]).arg(lab.dir(2)).output();
        assert_eq!(text(&found.unwrap()), "");
        let lines = processes_of(lab.dir(0).parent().unwrap());
        assert!(lines.iter().any(|(_, line)| line.contains("pgherd join")), "{lines:?}");
        assert!(lines.iter().all(|(_, line)| !line.contains(token) && !has_secret(line)), "{lines:?}");

        assert_eq!(ask_to_join(lab, 4, token, json!({"name": name(0)})).0, "409");
        // Only the same request may be repeated.
        for _ in 0..2 {
            let (code, body) = ask_to_join(lab, 1, token, json!({}));
            assert!(code == "200" && has_secret(&body), "{code} {body}");
        }
        for (host, fields) in [
            (3, json!({"nonce": "other"})),
            (3, json!({"nonce": "other", "is_dry_run": true})),
            (3, json!({"nonce": "other", "name": name(1), "address": address(1)})),
            (3, json!({"nonce": null, "name": name(1), "address": address(1)})),
        ] {
            let (code, body) = ask_to_join(lab, host, token, fields);
            assert!(code == "403" && body.contains("used up"), "{code} {body}");
        }
        let entries = entries(lab);
        let is_failure = |entry: &Value| entry["address"] == address(4) && entry["state"] == "failed";
        assert!(entries.iter().any(is_failure), "{entries:#?}");
        for (command, host) in [("join --dry-run", 1), ("join --witness", 2), ("join", 1), ("refused POST /join", 3)] {
            let is_it = |entry: &Value| entry["command"] == command && entry["address"] == address(host);
            assert!(entries.iter().any(is_it), "{command}: {entries:#?}");
        }
    });
}
