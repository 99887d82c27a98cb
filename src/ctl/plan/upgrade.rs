//! What prevents the upgrade of a cluster to another major version, and what the way back costs. Pure.

use jiff::{Timestamp, ZonedDateTime};

use crate::error::CtlError;
use pgherd_answers::view::{
    Groups, Mode, ServerReport, ServerReports, bytes, members, span, stranded_upgrade, upgrade_record,
};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::upgrade::{UpgradeOrder, UpgradeOutcome, UpgradeRecord, UpgradeState};
use pgherd_cluster::{ClusterView, Member, MemberName, MemberReport};
use pgherd_config::backup::shell_quote;

use super::commits::{Effect, Intent, effect};

/// A rehearsal is repeated after this time, in milliseconds.
const REHEARSAL_AGE_MS: i64 = 7 * 24 * 3_600_000;

/// The space that a replica's host keeps for the cluster's WAL, in bytes.
const LEAST_FREE: u64 = 1 << 30;

/// What is known before an upgrade.
pub(crate) struct UpgradeInput<'a> {
    pub cluster: &'a str,
    pub view: &'a ClusterView,
    pub order: &'a UpgradeOrder,
    /// What the members say about their hosts.
    pub reports: &'a ServerReports,
    /// The last rehearsal, as the leader remembers it; `None`: there was none, or it does not matter.
    pub rehearsal: Option<&'a UpgradeState>,
    /// The upgrade is wanted without a rehearsal.
    pub is_unrehearsed: bool,
    pub now_ms: i64,
}

/// Something that prevents the upgrade, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UpgradeRefusal {
    pub why: String,
    pub next: String,
}

/// Everything that prevents the upgrade.
pub(crate) fn refusals(input: &UpgradeInput<'_>) -> Vec<UpgradeRefusal> {
    let UpgradeInput { cluster, view, order, .. } = input;
    let leader = view.leader_name().and_then(|name| input.reports.get(name)?.as_ref().ok());
    if let Some(present) =
        leader.and_then(|report| report.health.installed_version).filter(|it| it / 10_000 >= order.to)
    {
        let next = "name a later version with --to".to_owned();
        return vec![UpgradeRefusal { why: format!("the cluster has PostgreSQL {} already", present / 10_000), next }];
    }
    let mode = Mode::of(view.config_document());
    // No other advice helps here, such as that to rehearse.
    if mode.is_standby_cluster {
        let next = "upgrade the cluster that it follows, and create this one again".to_owned();
        return vec![UpgradeRefusal { why: "this is a standby cluster".to_owned(), next }];
    }
    let mut found = Vec::new();
    let mut add = |why: String, next: String| found.push(UpgradeRefusal { why, next });
    if mode.is_paused {
        add("the cluster is in maintenance mode".to_owned(), format!("pgherdctl resume {cluster}"));
    }
    if let Some(record) = SiteRecord::of(view).filter(|record| record.writes() && !order.rehearse) {
        let (other, next) = (record.other.name, "remove it, and create it again after the upgrade");
        add(
            format!("site {other} cannot follow an upgrade"),
            format!("{next}: pgherdctl leave {cluster} --site {other}"),
        );
    }
    for name in order.keepers.iter().flatten().filter(|name| view.member(name).is_none() || view.has_lock(name)) {
        add(format!("{name} is no replica, so it cannot keep the old data"), format!("pgherdctl list {cluster}"));
    }
    // A member that keeps its old data copies all new ones.
    let away: Vec<&str> = order.keepers.iter().flatten().map(|name| name.as_str()).collect();
    let shown = members(cluster, Groups::Plain, view, false);
    for part in &shown.parts {
        if let Some(Effect::Stop(refusal)) = effect(&shown, part, Intent::Absence(&away)) {
            let other_way = shown.way_without_standbys(part, &part.demand).unwrap_or_default();
            add(refusal.reason, format!("to give up the way back: --keep-old-data none; {other_way}"));
        }
    }
    for member in &view.members {
        member_refusals(input, member, &mut add);
    }
    if !input.is_unrehearsed
        && let Some(why) = rehearsal_problem(input)
    {
        let options = order.drop_extensions.iter().map(|name| format!(" --drop-extension {name}"));
        let options = options.chain(order.drop_slots.iter().map(|name| format!(" --drop-slot {name}")));
        let options =
            options.chain(order.accepted_losses.iter().map(|name| format!(" --accept-loss {}", shell_quote(name))));
        let next = format!("pgherdctl upgrade {cluster} --to {} --rehearse{}", order.to, options.collect::<String>());
        add(why, next);
    }
    found
}

fn member_refusals(input: &UpgradeInput<'_>, member: &Member, add: &mut impl FnMut(String, String)) {
    let (name, to, cluster) = (&member.name, input.order.to, input.cluster);
    if !member.runs_pgherd() {
        return add(
            format!("{name} is run by Patroni, which cannot follow an upgrade"),
            format!("stop Patroni on {name}"),
        );
    }
    let leads = input.view.has_lock(name);
    if !leads && !member.is_streaming() {
        add(format!("{name} does not stream"), format!("pgherdctl explain {cluster} {name}"));
    }
    let health = match input.reports.get(name) {
        Some(Ok(report)) => &report.health,
        Some(Err(why)) => {
            return add(
                format!("{name} does not say what is installed: {why}"),
                "start its agent, or update it".into(),
            );
        }
        None => return add(format!("{name} does not answer"), format!("pgherdctl explain {cluster} {name}")),
    };
    if health.old_data.as_ref().is_some_and(|old| old.is_kept) {
        add(
            format!("{name} keeps the data from before the last upgrade"),
            format!("pgherdctl upgrade {cluster} --finish"),
        );
    }
    let Some(installed) = &health.later_versions else {
        return add(format!("{name} does not say what is installed"), format!("update pgherd on {name}, or try again"));
    };
    if !installed.contains(&to) {
        add(format!("PostgreSQL {to} is not installed on {name}"), format!("install it there, e.g. postgresql-{to}"));
    }
    let size = input.rehearsal.map(|rehearsal| rehearsal.accepted.size_bytes);
    let is_keeper = input.order.keepers.iter().flatten().any(|keeper| keeper == name);
    if let (true, Some(size), Some(free)) = (is_keeper || is_delayed(member), size, health.free_bytes)
        && free < size.saturating_add(LEAST_FREE)
    {
        let why =
            format!("{name} keeps its old data beside the new ones ({}), and {} are free", bytes(size), bytes(free));
        add(why, "make room on this host, or choose another replica with --keep-old-data".to_owned());
    }
}

/// What the operator should know before the upgrade, although it is no obstacle.
pub(crate) fn side_effects(view: &ClusterView, order: &UpgradeOrder) -> Vec<String> {
    let is_keeper = |member: &Member| order.keepers.iter().flatten().any(|keeper| *keeper == member.name);
    let delayed = view.members.iter().filter(|member| is_delayed(member) && !is_keeper(member));
    let delayed =
        delayed.map(|it| format!("{} replays late, so it will copy all data and set its old ones aside", it.name));
    let dropped = [order.drop_extensions.as_slice(), &order.drop_slots].concat().join(", ");
    let dropped = (!dropped.is_empty())
        .then(|| format!("these are dropped first, with their data, and stay so if the upgrade fails: {dropped}"));
    delayed.chain(dropped).collect()
}

/// A replica with a delay has not replayed the end of the old version, so it cannot follow with its own files.
fn is_delayed(member: &Member) -> bool {
    MemberReport::of(&member.data).apply_delay_ms.is_some()
}

/// Why the last rehearsal does not count.
fn rehearsal_problem(input: &UpgradeInput<'_>) -> Option<String> {
    let to = input.order.to;
    let rehearsal = input.rehearsal.filter(|state| state.accepted.to_version / 10_000 == to);
    let Some((state, Some(UpgradeOutcome::Rehearsed(found)))) = rehearsal.map(|state| (state, &state.outcome)) else {
        return Some(format!(
            "the upgrade to PostgreSQL {to} was not rehearsed since the leader's agent started, or since the last attempt"
        ));
    };
    if !found.obstacles.is_empty() {
        return Some(format!("the last rehearsal has found something to solve ({})", found.obstacles[0].what));
    }
    let is_old = input.now_ms.saturating_sub(state.accepted.accepted_ms) > REHEARSAL_AGE_MS;
    is_old.then(|| "the last rehearsal is more than a week old".to_owned())
}

/// The upgrade that has made the present data.
pub(crate) fn last_upgrade(cluster: &str, view: &ClusterView) -> Result<UpgradeRecord, CtlError> {
    let why = match upgrade_record(view) {
        Some(upgrade) if view.system_id().as_ref() == Some(&upgrade.to_id) => return Ok(upgrade),
        Some(_) if stranded_upgrade(view).is_some() => {
            let error = CtlError::new(format!("no member of {cluster} has led with the new version"));
            return Err(error.next(format!("pgherdctl explain {cluster}")));
        }
        Some(_) => "has the version from before its last upgrade",
        None => "was not upgraded by pgherd",
    };
    Err(CtlError::new(format!("cluster {cluster} {why}")).next(format!("pgherdctl version {cluster}")))
}

/// Chooses the replica that leads with the old version after a [`stranded_upgrade`].
pub(crate) fn way_out(cluster: &str, view: &ClusterView) -> Result<WayBack, CtlError> {
    let is_replica = |it: &&Member| it.is_running() && view.sync.leader.as_ref() != Some(&it.name);
    let replicas = view.members.iter().filter(is_replica).filter(|it| !it.tags().nofailover());
    let Some(replica) = replicas.max_by_key(|replica| replica.xlog_location()) else {
        let error = CtlError::new("no replica that may lead runs with the old version");
        return Err(error.next(format!("pgherdctl explain {cluster}")));
    };
    let state = match view.last_lsn().bytes_since(replica.xlog_location().unwrap_or_default()) {
        0 => "has all WAL that the leader has published".to_owned(),
        lacking => format!("lacks at least {} of the leader's WAL, which will be lost", bytes(lacking)),
    };
    let home = replica.name.clone();
    Ok(WayBack {
        cost: format!("Any write to the new version is lost. {home} will lead with the old one, and {state}."),
        home,
    })
}

/// How a cluster returns to its old version.
#[derive(Debug)]
pub(crate) struct WayBack {
    /// The member with the most complete old data.
    pub home: MemberName,
    /// What is lost, for the operator.
    pub cost: String,
}

/// Chooses the member that leads with the old data.
pub(crate) fn way_back(
    cluster: &str,
    view: &ClusterView,
    upgrade: &UpgradeRecord,
    reports: &ServerReports,
    now: &ZonedDateTime,
) -> Result<WayBack, CtlError> {
    let may_lead = |name: &MemberName| view.member(name).is_some_and(|member| !member.tags().nofailover());
    let found =
        reports.iter().filter_map(|(name, report)| Some((name, report.as_ref().ok()?.health.old_data.as_ref()?)));
    let Some((home, old)) = found.max_by_key(|(name, old)| (may_lead(name), old.checkpoint)) else {
        let silent = reports.iter().filter_map(|(name, report)| Some(format!("{name}: {}", report.as_ref().err()?)));
        let error = CtlError::new("no member that answers has the data from before the upgrade");
        let error = silent.reduce(|all, one| format!("{all}; {one}")).into_iter().fold(error, CtlError::because);
        return Err(error.next(format!("with backups: pgherdctl clone {cluster} NEW --to-name before-upgrade-…")));
    };
    if !may_lead(home) {
        let error = CtlError::new(format!("only {home} has the data from before the upgrade, and it may not lead"));
        return Err(error.next("remove its tag `nofailover`, and reload it"));
    }
    let lacking = without_old_programs(reports, home);
    if let Some((version, _)) = lacking.as_ref().filter(|(_, names)| names.contains(&home.as_str())) {
        let error =
            CtlError::new(format!("{home} has the data from before the upgrade, but cannot run PostgreSQL {version}"));
        return Err(error.next("install it there with its libraries, beside the programs that it uses now"));
    }
    let lost = "Everything written since then";
    let state = match upgrade.old_end {
        None => format!("it is not known whether they have the last rows. {lost}"),
        Some(end) => {
            let at =
                Timestamp::from_millisecond(end.at_ms).unwrap_or_default().to_zoned_datetime(now.time_zone().clone());
            let (time, ago) =
                (at.strftime("%Y-%m-%d %H:%M:%S %Z"), span(now.timestamp().as_second() - end.at_ms / 1000));
            let wal = bytes(view.last_lsn().bytes_since(end.checkpoint));
            match end.checkpoint.bytes_since(old.checkpoint) {
                0 => format!("they have all rows of {time}. {lost} ({ago}, about {wal} of WAL)"),
                lacking => format!("they may lack the last {} of WAL before {time}. {lost} ({ago})", bytes(lacking)),
            }
        }
    };
    let cost = format!(
        "{home} will lead with the old version and the data in {}: {state} is lost for the applications. Unlogged \
         tables will be empty, dropped extensions stay dropped, and logical slots outside of the setting `slots` are \
         lost. The members keep their present data beside the data directory, and copy the old ones.",
        old.path
    );
    let cost = match upgrade.subscriptions.join(", ") {
        names if names.is_empty() => cost,
        names => {
            format!("{cost} These subscriptions are stopped, because no publisher sends the lost rows again: {names}.")
        }
    };
    let behind = lacking.map(|(version, names)| {
        format!(
            " These members will not follow until PostgreSQL {version} is installed beside the programs that they use \
             now: {}.",
            names.join(", ")
        )
    });
    Ok(WayBack { home: home.clone(), cost: cost + &behind.unwrap_or_default() })
}

/// The major version of the old data of `home`, and the members that cannot run it, such as those that have joined
/// since the upgrade. `None`: there is no such member.
fn without_old_programs<'a>(reports: &'a ServerReports, home: &MemberName) -> Option<(u32, Vec<&'a str>)> {
    let version = reports.get(home)?.as_ref().ok()?.health.old_version?;
    let lacks =
        |report: &ServerReport| report.health.earlier_versions.as_ref().is_some_and(|it| !it.contains(&version));
    let names = reports.iter().filter(|(_, report)| report.as_ref().is_ok_and(lacks)).map(|(name, _)| name.as_str());
    Some((version, names.collect::<Vec<_>>())).filter(|(_, names)| !names.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_api::server_health::ServerHealth;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::member::PGHERD_VERSION;
    use pgherd_cluster::upgrade::{AcceptedUpgrade, OldData, OldEnd, Rehearsal, UpgradeObstacle};
    use pgherd_cluster::{Lsn, SystemId};

    fn rehearsed(to_version: u32, obstacles: Vec<UpgradeObstacle>) -> UpgradeState {
        let accepted = AcceptedUpgrade {
            accepted_ms: 0,
            from_version: 150_018,
            to_version,
            size_bytes: 1 << 30,
            free_bytes: None,
        };
        let outcome = Some(UpgradeOutcome::Rehearsed(Rehearsal { obstacles, ..Rehearsal::default() }));
        UpgradeState {
            accepted,
            steps: Vec::new(),
            copying: None,
            is_prepared: false,
            pause_ms: None,
            is_replaced: false,
            remaining: Vec::new(),
            outcome,
        }
    }

    fn members() -> ClusterBuilder {
        let names = ["a", "b"];
        names.iter().fold(ClusterBuilder::new(&names), |it, name| it.member_field(name, PGHERD_VERSION, "0.1.0".into()))
    }

    #[test]
    fn the_way_back_uses_the_most_complete_data_and_says_what_is_lost() {
        let view = members().with(|view| view.status.optime = Some(Lsn(9 << 20))).build();
        let id = |text| SystemId::parse(text).unwrap();
        let mut upgrade = UpgradeRecord::new(id("7710267184385916675"), id("7710267184385916999"), 18);
        let now = Timestamp::from_second(2_520).unwrap().to_zoned_datetime(jiff::tz::TimeZone::UTC);
        let back = |upgrade: &UpgradeRecord, checkpoints: [Option<u64>; 2]| {
            let report = |checkpoint: Option<u64>| {
                let old_data = checkpoint.map(|at| OldData { path: "/old".into(), checkpoint: Lsn(at), is_kept: true });
                Ok(ServerReport { health: ServerHealth { old_data, ..ServerHealth::default() }, ahead_ms: (0, 0) })
            };
            let reports = ["a", "b"].map(MemberName::from).into_iter().zip(checkpoints.map(report)).collect();
            way_back("demo", &view, upgrade, &reports, &now).map(|it| it.cost).unwrap_or_else(|error| error.to_string())
        };
        assert!(back(&upgrade, [None, None]).starts_with("no member that answers has"));
        assert!(back(&upgrade, [None, Some(1)]).contains("not known whether they have the last rows"));
        upgrade.old_end = Some(OldEnd { at_ms: 0, checkpoint: Lsn(1 << 20), timeline: None });
        let whole = back(&upgrade, [Some(1 << 20), Some(5)]);
        assert!(whole.starts_with("a will lead") && whole.contains("all rows of 1970-01-01 00:00:00 UTC"), "{whole}");
        assert!(whole.contains(&format!("(42 min, about {} of WAL)", bytes(8 << 20))), "{whole}");
        assert!(back(&upgrade, [None, Some(0)]).contains(&format!("may lack the last {}", bytes(1 << 20))));
    }

    #[test]
    fn everything_that_prevents_an_upgrade_is_named_at_once() {
        let (view, order) =
            (members().build(), UpgradeOrder { to: 18, keepers: Some(vec!["b".into()]), ..UpgradeOrder::default() });
        let health = |free_bytes, later_versions| ServerHealth {
            free_bytes,
            later_versions: Some(later_versions),
            ..ServerHealth::default()
        };
        let reports = |health: &dyn Fn(usize) -> ServerHealth| -> ServerReports {
            let report = |i| Ok(ServerReport { health: health(i), ahead_ms: (0, 0) });
            view.members.iter().enumerate().map(|(i, member)| (member.name.clone(), report(i))).collect()
        };
        let why = |reports: &ServerReports, rehearsal: Option<&UpgradeState>, now_ms| {
            let (view, order) = (&view, &order);
            let input =
                UpgradeInput { cluster: "demo", view, order, reports, rehearsal, is_unrehearsed: false, now_ms };
            refusals(&input)
                .into_iter()
                .map(|it| it.why)
                .filter(|why| !why.ends_with("does not stream"))
                .collect::<Vec<_>>()
        };
        let good = reports(&|_| health(Some(9 << 30), vec![17, 18]));
        let done = rehearsed(180_006, Vec::new());
        assert_eq!(why(&good, Some(&done), 0), Vec::<String>::new());
        let text = why(&good, Some(&done), REHEARSAL_AGE_MS + 1).join("\n");
        assert!(text.contains("more than a week old"), "{text}");
        assert!(why(&good, Some(&rehearsed(170_000, Vec::new())), 0)[0].contains("was not rehearsed"));
        let obstacle = UpgradeObstacle { database: None, what: "a slot".to_owned(), solution: None };
        assert!(why(&good, Some(&rehearsed(180_006, vec![obstacle])), 0)[0].contains("something to solve (a slot)"));
        let bad = reports(&|i| health(Some(1 << 20), if i == 0 { vec![18] } else { Vec::new() }));
        let text = why(&bad, Some(&done), 0).join("\n");
        assert!(text.contains("is not installed on") && text.contains("keeps its old data"), "{text}");
    }

    #[test]
    fn members_without_the_old_programs_are_named_before_the_way_back() {
        let id = |text| SystemId::parse(text).unwrap();
        let upgrade = UpgradeRecord::new(id("7710267184385916675"), id("7710267184385916999"), 18);
        let (view, now) = (members().build(), Timestamp::UNIX_EPOCH.to_zoned_datetime(jiff::tz::TimeZone::UTC));
        // `a` has the old data. An earlier agent does not say which versions it finds.
        for (versions, expected) in [
            ([Some(vec![13, 14]), None], "and copy the old ones."),
            (
                [Some(vec![14]), Some(vec![13])],
                "until PostgreSQL 14 is installed beside the programs that they use now: b.",
            ),
            ([Some(vec![13]), Some(vec![14])], "a has the data from before the upgrade, but cannot run PostgreSQL 14"),
        ] {
            let report = |(name, earlier_versions): (&str, _)| {
                let old_data =
                    (name == "a").then(|| OldData { path: "/old".into(), checkpoint: Lsn(1), is_kept: true });
                let health =
                    ServerHealth { old_data, old_version: Some(14), earlier_versions, ..ServerHealth::default() };
                (MemberName::from(name), Ok(ServerReport { health, ahead_ms: (0, 0) }))
            };
            let reports = ["a", "b"].into_iter().zip(versions).map(report).collect();
            let said = way_back("demo", &view, &upgrade, &reports, &now).map_or_else(|it| it.to_string(), |it| it.cost);
            assert!(said.ends_with(expected), "{said}");
        }
    }
}
