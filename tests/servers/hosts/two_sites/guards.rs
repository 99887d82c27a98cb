//! Sends wrong values for every key, by every route that writes it, with every role, to both sites.

use std::fs;

use pgherd::cluster::access::{AccessRole, digest};
use pgherd::cluster::operations::running::SILENCE;
use pgherd_testing::rng::SeededRng;
use serde_json::{Value, json};

use super::fixture::{EAST, NAMES, Sites, WEST, with_sites};
use crate::hosts::lab::{CLUSTER, name, text};
use crate::support::network::address;

/// Each key that a client can write, with its routes.
const WAYS: [(&str, &[&str]); 5] = [
    ("config", &["PATCH /config", "PUT /config", "PUT /dcs/config"]),
    ("failover", &["POST /switchover", "POST /failover", "PUT /dcs/failover"]),
    ("operations", &["PUT /dcs/operations"]),
    ("runs", &["PUT /dcs/runs"]),
    ("logins", &["PUT /logins/wrong"]),
];

/// Each wrong entry has this ID, or begins with it.
const WRONG: &str = "wrong";

/// The REST API of a site's leader. Each role has a login whose name and password are the role's name.
struct SiteApi<'a> {
    sites: &'a Sites<'a>,
    site: usize,
}

impl<'a> SiteApi<'a> {
    fn new(sites: &'a Sites<'a>, site: usize) -> Self {
        let password = fs::read_to_string(sites.lab.dir(0).join("secrets").join(CLUSTER).join("restapi")).unwrap();
        let (api, login) = (Self { sites, site }, format!("operator:{}", password.trim()));
        for role in AccessRole::ALL {
            let body = json!({"role": role, "digest": digest(role.word())});
            assert_eq!(api.curl(&login, &format!("PUT /logins/{role}"), &body).0, 200);
        }
        api
    }

    fn curl(&self, login: &str, request: &str, body: &Value) -> (u16, String) {
        let ((method, path), host) = (request.split_once(' ').unwrap(), self.sites.host(self.site));
        let (mut curl, file) = (self.sites.lab.on(host, "/usr/bin/curl"), self.sites.lab.dir(0).with_file_name("body"));
        curl.args(["-sk", "-u", login, "-X", method, "-w", "\n%{http_code}", "--max-time", "10"]);
        if method != "GET" {
            fs::write(&file, body.to_string()).unwrap();
            curl.args(["-H", "Expect: 100-continue", "--data-binary", &format!("@{}", file.display())]);
        }
        let answer = text(&curl.arg(format!("https://{}:8008{path}", address(host))).output().unwrap());
        answer.rsplit_once('\n').map(|(body, code)| (code.parse().unwrap(), body.to_owned())).unwrap()
    }

    fn read(&self, path: &str) -> Value {
        let (_, body) = self.curl("look:look", &format!("GET {path}"), &Value::Null);
        serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body:.300}"))
    }

    /// Writes a change in the form of this route: a patch of the configuration, a request, or further entries.
    fn write(&self, role: AccessRole, request: &str, change: &Value) -> (u16, String) {
        let patched = || {
            let mut document = self.read("/config").as_object().unwrap().clone();
            pgherd::config::merge::patch(&mut document, change.as_object().unwrap());
            json!(document)
        };
        loop {
            let body = match request {
                "PUT /config" => patched(),
                "PUT /dcs/config" => json!({"value": patched()}),
                "PUT /dcs/failover" => json!({"value": change}),
                "PUT /dcs/operations" | "PUT /dcs/runs" => {
                    json!({"value": change, "version": self.read(&request["PUT ".len()..])["version"]})
                }
                _ => change.clone(),
            };
            let answer = self.curl(&format!("{role}:{role}"), request, &body);
            if answer.1 != "the key has another version" {
                return answer;
            }
        }
    }

    fn wrong_values(&self, key: &str, rng: &mut SeededRng) -> Vec<Value> {
        let long = json!("x".repeat(20_000 + rng.index(20_000)));
        let deep = (0..rng.between(33, 90)).fold(json!(1), |inner, _| json!({"a": inner}));
        let mistyped = rng.pick(&[json!([1]), json!({"a": 1}), json!(1.5)]).clone();
        let (usual, fields) = match key {
            "config" => {
                let writer = json!({"writer": NAMES[WEST], "term": rng.between(2, 9)});
                return vec![
                    json!({"pause": mistyped}),
                    json!({"pause": long}),
                    json!({"pause_until": long}),
                    json!({WRONG: deep}),
                    json!({WRONG: "x".repeat(1_600_000)}),
                    json!({"sites": null, "standby_cluster": null}),
                    json!({"sites": writer, "standby_cluster": null}),
                ];
            }
            "failover" => (
                json!({"version": 0, "leader": name(self.sites.host(self.site)), "scheduled_at": "2099-01-01T00:00:00Z"}),
                vec![("candidate", &long), ("site", &long), ("scheduled_at", &long), ("scheduled_at", &mistyped)],
            ),
            "logins" => (json!({"role": "look", "digest": digest("")}), vec![("role", &mistyped), ("digest", &long)]),
            "operations" => (entry(WRONG, "restart"), vec![("id", &long), ("leader", &long), ("at_ms", &mistyped)]),
            _ => (roll(WRONG), vec![("id", &long), ("later", &long), ("plan", &deep), ("cancel", &mistyped)]),
        };
        let each = fields.into_iter().map(|(field, value)| with(usual.clone(), field, value.clone()));
        if !["operations", "runs"].contains(&key) {
            return each.collect();
        }
        let many =
            (0..rng.between(100, 400)).map(|number| with(usual.clone(), "id", json!(format!("{WRONG}{number}"))));
        each.map(|entry| json!([entry])).chain([many.collect(), mistyped.clone()]).collect()
    }

    /// Returns the requests that were not refused.
    fn send_wrong_values(&self, rng: &mut SeededRng) -> Vec<String> {
        let (before, mut accepted) = (self.read("/config"), Vec::new());
        for (key, requests) in WAYS {
            for (request, role) in requests.iter().flat_map(|request| AccessRole::ALL.map(|role| (request, role))) {
                for value in self.wrong_values(key, rng) {
                    let (status, answer) = self.write(role, request, &value);
                    let case = format!("{role}: {request} {:.120}: {status} {answer:.120}", value.to_string());
                    accepted.extend((!(400..500).contains(&status) || status == 401).then_some(case));
                }
            }
        }
        let keys = ["/dcs/operations", "/dcs/runs", "/logins"].map(|path| self.read(path).to_string()).concat();
        let has_entry = ["id", "name"].iter().any(|field| keys.contains(&format!("\"{field}\":\"{WRONG}")));
        let is_scheduled = self.read("/cluster").get("scheduled_switchover").is_some();
        accepted.extend((has_entry || is_scheduled || self.read("/config") != before).then(|| "a key".to_owned()));
        accepted
    }

    /// `operate` ends an administrator's run only after the member has seen it silent, and then leaves runs open.
    fn get_in_the_way(&self) {
        let write = |role, request: &str, value: Value| self.write(role, request, &value).0;
        let operate = |request: &str, value| write(AccessRole::Operate, request, value);
        let run = with(entry("living", "link create"), "order", json!({"do": "create_link", "link": "shop"}));
        assert_eq!(write(AccessRole::Administer, "PUT /dcs/runs", json!([run])), 200);
        let stored =
            self.read("/dcs/runs")["value"].as_array().unwrap().iter().find(|it| it["id"] == "living").cloned();
        let ended = with(stored.unwrap(), "outcome", json!({"result": "unknown", "message": "x"}));
        let ended = json!([with(ended, "order", Value::Null)]);
        assert_eq!(operate("PUT /dcs/runs", ended.clone()), 403);
        assert_eq!(operate("PUT /dcs/operations", json!([entry("forged", "edit-config")])), 403);
        let from_another = json!({"leader": "gone", "scheduled_at": "2099-01-01T00:00:00Z"});
        assert_eq!(operate("POST /switchover", from_another), 403);
        let opened = (0..6).map(|number| operate("PUT /dcs/runs", json!([roll(&format!("left{number}"))])));
        assert_eq!(Vec::from_iter(opened), [200, 200, 200, 200, 403, 403]);
        self.sites.until("end of the silent run", SILENCE / 12, || operate("PUT /dcs/runs", ended.clone()) == 200);
    }
}

fn entry(id: &str, command: &str) -> Value {
    json!({"id": id, "at_ms": 1, "command": command, "actor": "ann"})
}

/// A run that claims more than its order needs.
fn roll(id: &str) -> Value {
    with(with(entry(id, "roll"), "order", json!({"do": "roll"})), "claims", json!(["members", "repository"]))
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

#[test]
fn no_wrong_document_makes_two_writers_or_stops_an_administrator() {
    // Another test compares this page with the server's routes.
    let routes = include_str!("../../../../docs/security.md").split('`');
    for route in routes.filter(|it| it.starts_with("PUT /") || it.starts_with("PATCH /")) {
        assert!(WAYS.iter().flat_map(|(_, requests)| *requests).any(|it| it.starts_with(route)), "{route}");
    }
    with_sites(1, true, |sites| {
        let (began, seed) = (std::time::Instant::now(), std::env::var("SEED").map_or(1, |it| it.parse().unwrap()));
        let (mut rng, apis) = (SeededRng::new(seed), [EAST, WEST].map(|site| SiteApi::new(sites, site)));
        let accepted = Vec::from_iter(apis.iter().flat_map(|api| api.send_wrong_values(&mut rng)));
        assert!(accepted.is_empty(), "seed {seed}: {accepted:#?}");
        apis[EAST].get_in_the_way();
        sites.assert_no_writes(WEST, began);
        sites.assert_all_rows();
        sites.succeeds(EAST, &["backup", "create"]);
        sites.writer.stop();
        sites.succeeds(EAST, &["rotate", "authority", "--yes"]);
    });
}
