//! The one table of the routes with the role that each needs, and the roles of the orders. A route that is not in
//! [`ROUTES`] does not exist. `docs/security.md` shows both, and a test compares them.

use hyper::Method;
use serde_json::{Map, Value};

use super::requests::HandoverKind;
use super::rest_backend::{OperationCommand, RestBackend, RunSelector};
use pgherd_cluster::access::AccessRole::{self, Administer, Look, Operate};
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::{ClusterView, FailoverKey, MemberName};
use pgherd_config::PAUSE_UNTIL;

/// All endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Health,
    Watch,
    Liveness,
    Readiness,
    Status,
    Cluster,
    History,
    Config,
    Failsafe,
    Metrics,
    Journal,
    Events,
    PostgresLog,
    Login,
    ServerHealth,
    HotPages,
    Decision,
    Page,
    Backups,
    BackupConfig,
    Backup,
    CancelBackup,
    UpgradeState,
    Upgrade,
    CancelUpgrade,
    Submit,
    RunState,
    ContinueRun,
    CancelRun,
    PatchConfig,
    PutConfig,
    Reload,
    Restart,
    CancelRestart,
    Reinitialize,
    Leave,
    Forget,
    Join,
    Handover(HandoverKind),
    CancelSwitchover,
    FailsafeRequest,
    Sigterm,
    Mpp,
    Shards,
    SiteState,
    SiteExchange,
    SiteRotation,
    ReadDcs,
    WriteConfig,
    WriteFailover,
    WriteRecord,
    RemoveHost,
    HasRole,
    Logins,
    IssueLogin,
    RevokeLogin,
    Token,
    RotationState,
    RotationStep,
}

/// What a client must have for a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Needs {
    /// No check applies.
    Nothing,
    /// The token of an invitation takes the place of login and certificate.
    Invitation,
    /// At least this role. The functions below name the bodies that need more.
    Role(AccessRole),
}

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) method: &'static str,
    /// Further segments may follow. A segment in capitals stands for any.
    pub(super) path: &'static str,
    pub(super) endpoint: Endpoint,
    pub(super) needs: Needs,
}

const fn open(path: &'static str, endpoint: Endpoint) -> Route {
    Route { method: "GET", path, endpoint, needs: Needs::Nothing }
}

const fn guarded(method: &'static str, path: &'static str, endpoint: Endpoint, role: AccessRole) -> Route {
    Route { method, path, endpoint, needs: Needs::Role(role) }
}

/// The first row that matches applies. What reveals more than a status, or takes a connection of the server, needs a
/// role.
pub(super) const ROUTES: &[Route] = &[
    open("/patroni", Endpoint::Status),
    open("/cluster", Endpoint::Cluster),
    open("/history", Endpoint::History),
    open("/config", Endpoint::Config),
    open("/failsafe", Endpoint::Failsafe),
    open("/metrics", Endpoint::Metrics),
    open("/decision", Endpoint::Decision),
    open("/backup", Endpoint::Backups),
    open("/ui", Endpoint::Page),
    open("/liveness", Endpoint::Liveness),
    open("/readiness", Endpoint::Readiness),
    open("/watch", Endpoint::Watch),
    Route { method: "POST", path: "/join", endpoint: Endpoint::Join, needs: Needs::Invitation },
    guarded("GET", "/journal", Endpoint::Journal, Look),
    guarded("GET", "/events", Endpoint::Events, Look),
    guarded("GET", "/postgres_log", Endpoint::PostgresLog, Look),
    guarded("GET", "/server_health", Endpoint::ServerHealth, Look),
    guarded("GET", "/hot_pages", Endpoint::HotPages, Look),
    guarded("GET", "/groups", Endpoint::Shards, Look),
    guarded("GET", "/site", Endpoint::SiteState, Look),
    guarded("GET", "/login", Endpoint::Login, Look),
    guarded("GET", "/logins", Endpoint::Logins, Look),
    guarded("GET", "/backup_config", Endpoint::BackupConfig, Look),
    guarded("GET", "/upgrade", Endpoint::UpgradeState, Look),
    guarded("GET", "/operations", Endpoint::RunState, Look),
    guarded("GET", "/dcs", Endpoint::ReadDcs, Look),
    guarded("POST", "/switchover", Endpoint::Handover(HandoverKind::Switchover), Operate),
    guarded("DELETE", "/switchover", Endpoint::CancelSwitchover, Operate),
    guarded("POST", "/restart", Endpoint::Restart, Operate),
    guarded("DELETE", "/restart", Endpoint::CancelRestart, Operate),
    guarded("POST", "/reload", Endpoint::Reload, Operate),
    guarded("PATCH", "/config", Endpoint::PatchConfig, Operate),
    guarded("POST", "/backup", Endpoint::Backup, Operate),
    guarded("DELETE", "/backup", Endpoint::CancelBackup, Operate),
    guarded("POST", "/operations/ID", Endpoint::ContinueRun, Operate),
    guarded("POST", "/operations", Endpoint::Submit, Operate),
    guarded("DELETE", "/operations", Endpoint::CancelRun, Operate),
    guarded("PUT", "/dcs/failover", Endpoint::WriteFailover, Operate),
    guarded("PUT", "/dcs/operations", Endpoint::WriteRecord, Operate),
    guarded("PUT", "/dcs/runs", Endpoint::WriteRecord, Operate),
    guarded("GET", "/roles/operate", Endpoint::HasRole, Operate),
    // It may give up acknowledged commits.
    guarded("POST", "/failover", Endpoint::Handover(HandoverKind::Failover), Administer),
    guarded("PUT", "/config", Endpoint::PutConfig, Administer),
    guarded("PUT", "/dcs/config", Endpoint::WriteConfig, Administer),
    guarded("POST", "/reinitialize", Endpoint::Reinitialize, Administer),
    guarded("POST", "/upgrade", Endpoint::Upgrade, Administer),
    guarded("DELETE", "/upgrade", Endpoint::CancelUpgrade, Administer),
    guarded("POST", "/leave", Endpoint::Leave, Administer),
    guarded("DELETE", "/members", Endpoint::Forget, Administer),
    guarded("DELETE", "/hosts", Endpoint::RemoveHost, Administer),
    guarded("POST", "/invitations", Endpoint::Token, Administer),
    guarded("GET", "/roles/administer", Endpoint::HasRole, Administer),
    guarded("PUT", "/logins", Endpoint::IssueLogin, Administer),
    guarded("DELETE", "/logins", Endpoint::RevokeLogin, Administer),
    guarded("GET", "/authority", Endpoint::RotationState, Administer),
    guarded("POST", "/authority", Endpoint::RotationStep, Administer),
    guarded("POST", "/failsafe", Endpoint::FailsafeRequest, Administer),
    guarded("POST", "/site/authority", Endpoint::SiteRotation, Administer),
    guarded("POST", "/site", Endpoint::SiteExchange, Administer),
    guarded("POST", "/sigterm", Endpoint::Sigterm, Administer),
    guarded("POST", "/citus", Endpoint::Mpp, Administer),
    guarded("POST", "/mpp", Endpoint::Mpp, Administer),
];

/// Finds the route of a request. Unknown paths are health checks if the method allows it, as with Patroni. `None`: the
/// method is not supported for this path.
pub(super) fn route(method: &Method, path: &str) -> Option<Route> {
    let has_path = |route: &&Route| {
        let mut given = path.trim_start_matches('/').split('/');
        let fits = |wanted: &str| given.next().is_some_and(|it| it == wanted || (wanted == "ID" && !it.is_empty()));
        route.path.split('/').skip(1).all(fits)
    };
    let is_read = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    let has_method = |route: &&Route| route.method == method || (is_read && route.endpoint == Endpoint::Watch);
    ROUTES.iter().filter(has_path).find(has_method).copied().or(is_read.then_some(open("/", Endpoint::Health)))
}

/// The role that may give, continue and cancel an order.
pub fn role_for_order(order: &Order) -> AccessRole {
    match order {
        Order::Backup { .. }
        | Order::Verify
        | Order::Expire
        | Order::Drill { .. }
        | Order::Roll
        | Order::SwitchSite { .. } => Operate,
        Order::Recover(_)
        | Order::MoveShards(_)
        | Order::TakeOver { .. }
        | Order::Restore(_)
        | Order::RestoreGroups(_)
        | Order::RestoreGroup(_)
        | Order::Upgrade(_)
        | Order::RotatePassword
        | Order::ReturnToOldVersion
        | Order::AdoptSite { .. }
        | Order::RemoveSite { .. }
        | Order::Leave { .. }
        | Order::Forget { .. }
        | Order::CreateLink { .. }
        | Order::RefreshLink { .. }
        | Order::CutOver { .. }
        | Order::RepairLink { .. }
        | Order::RotateAuthority(_) => Administer,
    }
}

/// The same for all commands of `/operations`, `/backup` and `/upgrade`.
pub(super) fn role_for_command(node: &dyn RestBackend, command: &OperationCommand) -> AccessRole {
    let of_run = |selector: &RunSelector| match node.run(selector).filter(|state| state.run.outcome.is_none()) {
        Some(state) => state.run.order().as_ref().map_or(Administer, role_for_order),
        // The work after an upgrade outlasts its run.
        None if node.run(selector).is_some_and(|state| matches!(state.run.order(), Some(Order::Upgrade(_)))) => {
            Administer
        }
        None => Operate,
    };
    match command {
        OperationCommand::Submit(order, _) | OperationCommand::Plan(order) => role_for_order(order),
        OperationCommand::Continue(selector) | OperationCommand::Cancel(selector) => of_run(selector),
        OperationCommand::RestorePoint(_) => Operate,
        OperationCommand::PlanClone(_)
        | OperationCommand::PlanGroupsClone(_)
        | OperationCommand::FindOldData
        | OperationCommand::DeleteOldData => Administer,
    }
}

/// Only maintenance mode belongs to the operation of a cluster. Other settings can run any command on its hosts.
pub(super) fn role_for_patch(patch: &Map<String, Value>) -> AccessRole {
    if patch.keys().all(|key| key == "pause" || key == PAUSE_UNTIL) { Operate } else { Administer }
}

/// A request that does not name the present leader acts as a failover. To replace the request for a failover that has
/// not happened yet needs the same role.
pub(super) fn role_for_handover(request: &FailoverKey, view: Option<&ClusterView>) -> AccessRole {
    let leads = |name: &Option<MemberName>| name.as_ref().zip(view).is_some_and(|(name, view)| view.has_lock(name));
    let replaced = view.and_then(ClusterView::failover_request);
    let ends_failover = replaced.is_some_and(|it| !it.is_switchover() && !leads(&it.candidate));
    if (request.is_blank() || leads(&request.leader)) && !ends_failover { Operate } else { Administer }
}
