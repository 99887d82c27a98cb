//! The routes for long operations: `/operations`, and `/backup` and `/upgrade`, which give the same orders and answer
//! with documents of their own.

use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::permissions::Endpoint;
use super::request::ApiRequest;
use super::rest_backend::{CommandReply, NodeCommand, OperationCommand, RestBackend, RunSelector};
use super::wire::ApiResponse;
use pgherd_cluster::backup::{BackupKind, BackupRequestId};
use pgherd_cluster::guards::{MAX_ID, is_id};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::refusal::RequestRefusal;
use pgherd_cluster::operations::running::Run;
use pgherd_cluster::restore::{RestorePoint, RestoreTarget};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::upgrade::UpgradeOrder;

/// The fields of [`OrderTerms`].
const TERMS: [&str; 5] = ["id", "actor", "reason", "hold", "force"];

/// The other fields of `POST /backup` that are no target.
const BESIDE_TARGET: [&str; 10] =
    ["do", "dry_run", "timeline", "backup", "tables", "schema", "whole", "dbname", "into", "into_database"];

type Parsed = Result<OperationCommand, ApiResponse>;
type Answered = Result<ApiResponse, ApiResponse>;

fn wrong(why: impl Into<String>) -> ApiResponse {
    ApiResponse::text(StatusCode::BAD_REQUEST, why)
}

fn parse<T: DeserializeOwned>(body: &Map<String, Value>) -> Result<T, ApiResponse> {
    serde_json::from_value(body.clone().into()).map_err(|error| wrong(error.to_string()))
}

fn parse_order(body: &Map<String, Value>) -> Result<Order, ApiResponse> {
    let order = parse(body)?;
    if let Order::Recover(order) = &order {
        order.selection.check().map_err(wrong)?;
    }
    Ok(order)
}

/// Reads the body of `POST /operations`.
fn parse_submission(mut body: Map<String, Value>) -> Result<(Order, OrderTerms), ApiResponse> {
    for (key, value) in &body {
        serde_json::from_value::<OrderTerms>(json!({key: value})).map_err(|error| wrong(format!("{key}: {error}")))?;
    }
    let given: OrderTerms = parse(&body)?;
    if !given.id.as_deref().is_none_or(is_id) {
        return Err(wrong(format!("id: it has up to {MAX_ID} letters, digits and inner hyphens")));
    }
    body.retain(|key, _| !TERMS.contains(&key.as_str()));
    let order = parse_order(&body)?;
    let known = json!(order);
    let is_said = |value: &Value| is_truthy(value) || value.is_string();
    if let Some((key, _)) = body.iter().find(|(key, value)| is_said(value) && known.get(key).is_none()) {
        return Err(wrong(format!("{key}: it is empty, or this order has no such field")));
    }
    // A script's unset variable must not become a restore to the end of the WAL.
    if known.get("to_end").is_some() && !body.get("to_end").is_some_and(is_truthy) {
        return Err(wrong("choose a target: to, to_name, to_lsn, to_xid, immediate or to_end"));
    }
    if matches!(&order, Order::Upgrade(order) if order.go || order.finish || order.find_old_data) {
        return Err(wrong("go, finish and find_old_data begin no operation: send them to /upgrade"));
    }
    Ok((order, given))
}

/// The command in a request; `None`: its route is not one of these. Access check, record and handler all read this.
pub(super) fn command(request: &ApiRequest) -> Option<Parsed> {
    let id = || RunSelector::Id(request.second_segment().unwrap_or_default());
    let submit = |(order, terms)| OperationCommand::Submit(order, terms);
    let parsers: [(Endpoint, &dyn Fn() -> Parsed); 7] = [
        (Endpoint::Submit, &|| parse_submission(request.body.optional()?).map(submit)),
        (Endpoint::Backup, &|| parse_backup(&request.body.optional()?)),
        (Endpoint::Upgrade, &|| parse_upgrade(&request.body.required()?)),
        (Endpoint::ContinueRun, &|| Ok(OperationCommand::Continue(id()))),
        (Endpoint::CancelRun, &|| Ok(OperationCommand::Cancel(id()))),
        (Endpoint::CancelBackup, &|| Ok(OperationCommand::Cancel(RunSelector::Backups))),
        (Endpoint::CancelUpgrade, &|| Ok(OperationCommand::Cancel(RunSelector::Upgrade))),
    ];
    parsers.into_iter().find(|(endpoint, _)| *endpoint == request.endpoint()).map(|(_, parse)| parse())
}

/// Executes that command. `usual`: the terms of an order that its body does not name.
pub(super) async fn answer(node: &dyn RestBackend, request: &ApiRequest, usual: OrderTerms) -> Answered {
    let mut command = command(request).ok_or_else(|| wrong("this is no request for a long operation"))??;
    let (mut done, mut refused, mut is_order) = (StatusCode::ACCEPTED, StatusCode::CONFLICT, false);
    match &mut command {
        OperationCommand::Submit(_, given) => {
            let id = given.id.take().or(usual.id);
            (*given, is_order) = (OrderTerms { id, hold: given.hold, force: given.force, ..usual }, true);
        }
        OperationCommand::Continue(RunSelector::Id(id)) | OperationCommand::Cancel(RunSelector::Id(id)) => {
            state(node, id)?;
        }
        OperationCommand::Cancel(RunSelector::Backups | RunSelector::Upgrade) => {
            (done, refused) = (StatusCode::OK, StatusCode::NOT_FOUND);
        }
        OperationCommand::Continue(RunSelector::Backups | RunSelector::Upgrade)
        | OperationCommand::Plan(_)
        | OperationCommand::PlanClone(_)
        | OperationCommand::PlanGroupsClone(_)
        | OperationCommand::RestorePoint(_)
        | OperationCommand::FindOldData
        | OperationCommand::DeleteOldData => {}
    }
    let text = match node.command(NodeCommand::Operation(command.into())).await {
        CommandReply::Ok(text) => text,
        CommandReply::Refused(why) => return Err(ApiResponse::refusal(refused, RequestRefusal::from_text(why))),
    };
    if request.endpoint() == Endpoint::Submit {
        return Ok(ApiResponse::full(done, "application/json", text));
    }
    // The older routes answer an order with a document of their own.
    let shown = |run: Run| match request.endpoint() == Endpoint::Upgrade {
        true => run.plan,
        false => json!(BackupRequestId { accepted_ms: run.at_ms.cast_unsigned() }),
    };
    let run = serde_json::from_str(&text).ok().filter(|_| is_order);
    Ok(ApiResponse::text(done, run.map_or(text, |run| shown(run).to_string())))
}

/// `GET /operations/ID`.
pub(super) fn state(node: &dyn RestBackend, id: &str) -> Answered {
    let unknown = "this agent has no such operation (/operations/ID); `pgherdctl op list` shows those of all members";
    let state = node.run(&RunSelector::Id(id.to_owned()));
    let state = state.ok_or_else(|| ApiResponse::text(StatusCode::NOT_FOUND, unknown))?;
    Ok(ApiResponse::json(StatusCode::OK, &state))
}

/// `POST /backup`. The default is `{"do": "create", "type": "incremental"}`. Besides the orders, `do` can be `point`
/// (create a restore point), `clone` (archive the WAL up to now, and return a plan), or `go` for a restore with `hold`.
fn parse_backup(body: &Map<String, Value>) -> Parsed {
    let text = |key: &str| match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(wrong(format!("{key} is no text"))),
    };
    let is_set = |key: &str| body.get(key).is_some_and(is_truthy);
    let submit = |order| OperationCommand::Submit(order, OrderTerms { hold: is_set("hold"), ..OrderTerms::default() });
    let what = text("do")?;
    // Earlier versions of `pgherdctl` name no target for a restore to the end.
    if matches!(what.as_deref(), Some("restore" | "recover" | "clone" | "plan_restore" | "plan_clone")) {
        RestoreTarget::read_strictly(body, &[&TERMS[..], &BESIDE_TARGET].concat()).map_err(wrong)?;
    }
    Ok(match what.as_deref().unwrap_or("create") {
        "create" => {
            let kind = BackupKind::parse(text("type")?.as_deref().unwrap_or("incremental"));
            submit(Order::Backup {
                kind: kind.ok_or_else(|| wrong("type is none of full, differential, incremental"))?,
            })
        }
        "restore" | "recover" if is_set("dry_run") => OperationCommand::Plan(parse_order(body)?),
        "restore" | "recover" | "verify" | "expire" => submit(parse_order(body)?),
        "drill" => submit(Order::Drill { backup: text("backup")? }),
        "clone" => OperationCommand::PlanClone(parse(body)?),
        "plan_restore" => OperationCommand::Plan(Order::RestoreGroups(parse(body)?)),
        "plan_clone" => OperationCommand::PlanGroupsClone(parse(body)?),
        "go" => OperationCommand::Continue(RunSelector::Backups),
        "point" => match text("name")?.filter(|name| RestorePoint::is_name(name)) {
            Some(name) => OperationCommand::RestorePoint(name),
            None => return Err(wrong("name: a restore point has a name of letters, digits and -_.: of up to 63")),
        },
        _ => return Err(wrong("do is none of create, verify, expire, restore, recover, clone, drill, point")),
    })
}

/// `POST /upgrade`. Here, an upgrade always waits for `go`.
fn parse_upgrade(body: &Map<String, Value>) -> Parsed {
    Ok(match parse::<UpgradeOrder>(body)? {
        UpgradeOrder { go: true, .. } => OperationCommand::Continue(RunSelector::Upgrade),
        UpgradeOrder { finish: true, .. } => OperationCommand::DeleteOldData,
        UpgradeOrder { find_old_data: true, .. } => OperationCommand::FindOldData,
        order => OperationCommand::Submit(Order::Upgrade(order), OrderTerms { hold: true, ..OrderTerms::default() }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submission(body: &Value) -> Result<Order, String> {
        let parsed = parse_submission(body.as_object().unwrap().clone());
        parsed.map(|(order, _)| order).map_err(|answer| answer.content().unwrap().1)
    }

    #[test]
    fn every_order_is_read_as_it_is_written() {
        for body in [
            json!({"do": "create"}),
            json!({"do": "verify", "id": "night-1", "reason": "weekly"}),
            json!({"do": "restore", "to_end": true}),
            json!({"do": "drill", "backup": "b"}),
            json!({"do": "restore_groups", "to_name": "a"}),
            json!({"do": "restore", "to": "2026-01-31 12:00:00.25+01", "timeline": 3, "hold": true}),
            json!({"do": "restore", "to_lsn": "0/3000060", "backup": "b"}),
            json!({"do": "recover", "to_xid": 700, "tables": ["t"], "into": "old"}),
            json!({"do": "upgrade", "to": 18, "rehearse": true, "force": true}),
        ] {
            let order = submission(&body).unwrap_or_else(|why| panic!("{body}: {why}"));
            assert_eq!(submission(&json!(order)), Ok(order));
        }
    }

    #[test]
    fn an_empty_or_misspelt_target_is_not_the_end_of_the_wal() {
        for what in ["restore", "recover", "clone", "plan_restore", "plan_clone"] {
            for (fields, is_accepted) in [
                (json!({}), true),
                (json!({"backup": "b", "timeline": 2, "hold": true, "immediate": false}), true),
                (json!({"to_end": true}), true),
                (json!({"to_name": "a", "to": null}), true),
                (json!({"to_time": "2026-01-31 12:00+00"}), false),
                (json!({"to": ""}), false),
                (json!({"to_name": null}), false),
                (json!({"to_xid": 0}), false),
            ] {
                let mut body = fields.as_object().unwrap().clone();
                body.extend([("do", what), ("schema", "a"), ("into", "b")].map(|(key, it)| (key.into(), it.into())));
                assert_eq!(parse_backup(&body).is_ok(), is_accepted, "{what}: {fields}");
            }
        }
    }

    #[test]
    fn what_is_not_understood_begins_nothing() {
        for (body, named) in [
            (json!({"to": "2026-01-31 12:00+00"}), "`do`"),
            (json!({"do": "restore", "to_time": "2026-01-31 12:00+00"}), "to_time"),
            (json!({"do": "restore", "to_name": ""}), "to_name"),
            (json!({"do": "restore", "to_name": "a", "dry_run": true}), "dry_run"),
            (json!({"do": "restore", "to": null}), "choose a target"),
            (json!({"do": "recover", "to_xid": 0, "schema": "a", "into": "b"}), "choose a target"),
            (json!({"do": "verify", "hold": "yes"}), "hold"),
            (json!({"do": "expire", "keep": 3}), "keep"),
            (json!({"do": "upgrade", "to": 18, "rehearsal": true}), "rehearsal"),
            (json!({"do": "upgrade", "to": 18, "finish": true}), "finish"),
            (json!({"do": "verify", "id": "a/b"}), "id"),
        ] {
            assert!(submission(&body).is_err_and(|why| why.contains(named)), "{body}: {:?}", submission(&body));
        }
    }
}
