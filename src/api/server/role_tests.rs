//! Every route and order with every kind of client. The expected roles are those of the guide's security page.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::tests::{TestServer, config, parse_response};
use crate::fake::FakeNode;
use crate::permissions::{Needs, ROUTES};
use pgherd_cluster::access::AccessRole::{self, Administer, Look, Operate};
use pgherd_cluster::operations::order::{Claim, Order};
use pgherd_cluster::operations::running::Run;
use pgherd_config::{RestApiConfig, Secret};

const PAGE: &str = include_str!("../../../docs/security.md");

/// Credentials, with their role. `operator` is the members' own login.
const CLIENTS: [(Option<&str>, Option<AccessRole>); 8] = [
    (None, None),
    (Some("operator:wrong"), None),
    (Some("administer:look"), None),
    (Some("nobody:administer"), None),
    (Some("look:look"), Some(Look)),
    (Some("operate:operate"), Some(Operate)),
    (Some("administer:administer"), Some(Administer)),
    (Some("operator:secret"), Some(Administer)),
];

/// What the page says of each word in backticks in this column of its table of roles.
fn documented(column: usize) -> BTreeMap<String, Needs> {
    let (_, section) = PAGE.split_once("\n## The roles\n").unwrap();
    let rows = section.lines().skip_while(|line| !line.starts_with("|---")).skip(1).take_while(|it| !it.is_empty());
    let mut found = BTreeMap::new();
    for cells in rows.map(|row| row.split('|').map(str::trim).collect::<Vec<_>>()) {
        let needs = match cells[1].trim_matches('`') {
            "nothing" => Needs::Nothing,
            "an invitation" => Needs::Invitation,
            role => Needs::Role(AccessRole::of(role).unwrap()),
        };
        for word in cells[column].split('`').skip(1).step_by(2) {
            assert_eq!(found.insert(word.to_owned(), needs), None, "{word} is in two rows");
        }
    }
    found
}

fn documented_requests() -> BTreeMap<String, Needs> {
    documented(3)
}

/// A valid body for each order, with its role.
fn documented_orders() -> Vec<(Value, Needs)> {
    let body = |name: &str| match name {
        "restore_group" => json!({"do": name, "from": {"to_name": "a"}, "of": "1", "origin": "a", "groups": [0]}),
        "restore" | "restore_groups" => json!({"do": name, "to_end": true}),
        "recover" => json!({"do": name, "to_end": true, "tables": ["t"], "into": "old"}),
        "switch_site" | "take_over" => json!({"do": name, "site": "west"}),
        "create_link" | "refresh_link" | "cut_over" | "repair_link" => json!({"do": name, "link": "shop"}),
        "upgrade" => json!({"do": name, "to": 18}),
        "leave" | "forget" => json!({"do": name, "member": "pg2"}),
        "adopt_site" | "remove_site" => json!({"do": name, "site": "west", "is_lost": false}),
        _ => json!({"do": name}),
    };
    documented(4).into_iter().map(|(name, needs)| (body(&name), needs)).collect()
}

async fn guarded(allowlist: &[&str]) -> TestServer {
    let authentication = Some(("operator".to_owned(), Secret::new("secret")));
    let allowlist = allowlist.iter().map(ToString::to_string).collect();
    TestServer::start(FakeNode::leader(), &RestApiConfig { authentication, allowlist, ..config() }).await
}

async fn send(server: &TestServer, login: Option<&str>, request: &str, headers: &str, body: &str) -> (u16, String) {
    let login = login.map(|it| format!("Authorization: Basic {}\r\n", BASE64.encode(it))).unwrap_or_default();
    let head = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    let (code, _, text) = parse_response(&server.raw(&format!("{head}{login}{headers}\r\n{body}")).await);
    (code, text)
}

/// Sends a request as every client, from an address inside and from one outside of the allowlist.
async fn judge(request: &str, body: &str, needs: Needs, open_run: Option<&Run>) {
    for (server, is_listed) in [(guarded(&["127.0.0.1"]).await, true), (guarded(&["192.0.2.1"]).await, false)] {
        *server.node.open_run.lock() = open_run.cloned();
        for (login, role) in CLIENTS {
            let refusal = match (needs, role) {
                (Needs::Nothing, _) => None,
                (Needs::Invitation | Needs::Role(_), _) if !is_listed => Some(403),
                (Needs::Invitation, _) => None,
                (Needs::Role(_), None) => Some(401),
                (Needs::Role(wanted), Some(role)) => (role < wanted).then_some(403),
            };
            let (code, text) = send(&server, login, request, "", body).await;
            let case = format!("{request} {body} as {login:?}, listed: {is_listed}: {code} {text}");

            let is_refusal = [401, 403].contains(&code);
            assert_eq!(is_refusal.then_some(code), refusal, "{case}");
            let calls = server.node.calls();
            assert!(refusal.is_none() || calls.is_empty(), "{case}: {calls:?}");
            assert!(body.is_empty() || code != 400, "{case}");
        }
    }
}

#[test]
fn the_security_page_has_every_route_and_order() {
    let routes = ROUTES.iter().map(|route| (format!("{} {}", route.method, route.path), route.needs));
    assert_eq!(documented_requests(), routes.collect());
    // The error lists the variants.
    let error = serde_json::from_value::<Order>(json!({"do": "?"})).unwrap_err().to_string();
    let orders: BTreeSet<&str> = error.split('`').skip(3).step_by(2).collect();
    assert_eq!(documented(4).keys().map(String::as_str).collect::<BTreeSet<_>>(), orders);
}

#[tokio::test]
async fn every_route_needs_its_role() {
    let health_checks =
        ["GET /primary", "HEAD /replica", "OPTIONS /health", "GET /"].map(|it| (it.to_owned(), Needs::Nothing));
    for (request, needs) in documented_requests().into_iter().chain(health_checks) {
        for target in [request.clone(), format!("{request}/more?a=b"), request.replace(" /", " //")] {
            judge(&target, "", needs, None).await;
        }
    }
}

#[tokio::test]
async fn every_order_needs_its_role_by_every_path() {
    for (body, needs) in documented_orders() {
        judge("POST /operations", &body.to_string(), needs, None).await;
        let order: Order = serde_json::from_value(body.clone()).unwrap();
        let run = Run { id: "a1".to_owned(), order: body.clone(), ..Run::default() };
        for request in ["POST /operations/a1", "DELETE /operations/a1"] {
            judge(request, "", needs, Some(&run)).await;
        }
        if order.facts().work.is_some() {
            // The older route does not know this order.
            if !matches!(order, Order::RestoreGroup(_)) {
                judge("POST /backup", &body.to_string(), needs, None).await;
            }
            judge("POST /backup", r#"{"do": "go"}"#, needs, Some(&run)).await;
            judge("DELETE /backup", "", needs, Some(&run)).await;
        }
    }
}

#[tokio::test]
async fn a_lower_role_disturbs_no_operation_that_it_may_not_cancel() {
    let requests = ["POST /switchover", "DELETE /switchover", "PUT /dcs/failover", "POST /restart", "PATCH /config"];
    let forced = ("POST /operations", r#"{"do": "switch_site", "site": "west", "force": true}"#);
    let (upgrade, roll) = (json!({"do": "upgrade", "to": 18}), json!({"do": "roll"}));
    for (order, renewed_ms, role) in
        [(&upgrade, i64::MAX, Administer), (&upgrade, 0, Operate), (&roll, i64::MAX, Operate)]
    {
        let run =
            Run { id: "a1".into(), order: order.clone(), claims: vec![Claim::Members], renewed_ms, ..Run::default() };
        for (request, body) in requests.map(|request| (request, "")).into_iter().chain([forced]) {
            judge(request, body, Needs::Role(role), Some(&run)).await;
        }
    }
}

#[tokio::test]
async fn some_bodies_need_more_than_their_route() {
    for (request, body, role) in [
        ("PATCH /config", json!({"pause": true, "pause_until": "2099-01-01T00:00:00Z"}), Operate),
        ("PATCH /config", json!({"pause": null}), Operate),
        ("PATCH /config", json!({"pause": true, "ttl": 20}), Administer),
        ("PATCH /config", json!({"postgresql": {"parameters": {"archive_command": "true"}}}), Administer),
        ("POST /backup", json!({"do": "point", "name": "a"}), Operate),
        ("POST /backup", json!({"do": "plan_restore", "to_end": true}), Administer),
        ("POST /backup", json!({"do": "plan_clone", "to_end": true}), Administer),
        ("POST /backup", json!({"do": "clone", "to_end": true}), Administer),
        ("POST /backup", json!({"do": "restore", "to_end": true, "dry_run": true}), Administer),
    ] {
        judge(request, &body.to_string(), Needs::Role(role), None).await;
    }
}

#[tokio::test]
async fn changes_and_refusals_are_recorded_with_what_was_verified() {
    let claim = "Pgherd-Actor: boss\r\n";
    for (login, request, headers, command, by) in [
        (Some("operate:operate"), "POST /reload", "", "reload", "operate from 127.0.0.1"),
        (Some("operator:secret"), "POST /restart", claim, "restart", "operator from 127.0.0.1 (claimed: boss)"),
        (Some("look:look"), "POST /restart", claim, "refused POST /restart", "look from 127.0.0.1 (claimed: boss)"),
        (Some("operator:wrong"), "GET /events", "", "refused GET /events", "127.0.0.1 (claimed: operator)"),
        (None, "POST /failover", claim, "refused POST /failover", "127.0.0.1 (claimed: boss)"),
    ] {
        let server = guarded(&[]).await;
        send(&server, login, request, headers, "").await;
        let entries = server.node.operations.lock().iter().map(|it| (it.command.clone(), it.by())).collect::<Vec<_>>();
        assert_eq!(entries, [(command.to_owned(), Some(by.to_owned()))]);
        let lines = server.node.audited.lock().clone();
        assert!(matches!(&lines[..], [line] if line.contains(&format!("{request} by {by}"))), "{lines:?}");
    }
}

/// These change nothing, or are recorded by the agent, which knows more.
const NOT_RECORDED_HERE: [&str; 9] = [
    "POST /join",
    "PUT /dcs/operations",
    "PUT /dcs/runs",
    "POST /failsafe",
    "POST /sigterm",
    "POST /citus",
    "POST /site",
    "POST /site/authority",
    "POST /mpp",
];

#[tokio::test]
async fn every_route_that_changes_something_is_recorded() {
    for request in documented_requests().into_keys() {
        let server = guarded(&[]).await;
        let body = match request.as_str() {
            "POST /operations" => r#"{"do": "verify"}"#,
            "POST /upgrade" => r#"{"to": 18}"#,
            _ => "",
        };
        send(&server, Some("administer:administer"), &request, "", body).await;
        let is_change = !request.starts_with("GET ") && !NOT_RECORDED_HERE.contains(&request.as_str());
        let logins: Vec<_> = server.node.operations.lock().iter().map(|it| it.requester.clone()?.login).collect();
        assert_eq!(logins, Vec::from_iter(is_change.then(|| Some("administer".to_owned()))), "{request}");
        assert_eq!(server.node.audited.lock().len(), logins.len(), "{request}");
    }
}
