//! `pgherdctl`'s own output of a cluster's members.

use serde_json::json;

use super::table::state_word;
use super::{MembersLayout, TreeRow, in_order, nodes, ordered, reasons, scheduled, table};
use crate::conditions::{Facts, Health};
use crate::documents::{
    Archiving, BackupHealth, Cluster, ClusterList, Copying, Member, PendingReason, ScheduledRestart,
    ScheduledSwitchover, SourceWord, Synchronous, TwoSites,
};
use crate::render::conditions;
use crate::render::pgherdctl::{self, Shade};
use crate::render::tree::tree;
use crate::render::{Format, TermStyle};
use crate::view::{
    Groups, MembersView, Part, Position, Row, bytes, cell_text, copied, fast_failover, in_state, site_members,
    site_summary, span,
};
use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::{Lag, printable};

/// Renders one table per cluster, or one document for all clusters, without the final newline.
pub fn as_pgherdctl(views: &[MembersView], layout: MembersLayout, style: TermStyle) -> String {
    match layout.format {
        Format::Pretty => views.iter().map(|view| pretty(view, layout.is_tree, style)).collect::<Vec<_>>().join("\n\n"),
        Format::Tsv => tsv(views, layout.is_tree),
        Format::Name => names(views, layout.is_tree),
        format => pgherdctl::document(&document(views, layout.is_tree, style.now), format),
    }
}

/// Names of the members, one per line. With several clusters, each name has its cluster as prefix.
fn names(views: &[MembersView], is_tree: bool) -> String {
    let of_view = |view: &MembersView| -> Vec<String> {
        let prefix = if views.len() > 1 { format!("{}/", view.cluster) } else { String::new() };
        ordered(view, is_tree)
            .iter()
            .map(|tree_row| pgherdctl::field(&format!("{prefix}{}", tree_row.row.name)))
            .collect()
    };
    views.iter().flat_map(of_view).collect::<Vec<_>>().join("\n")
}

fn document(views: &[MembersView], is_tree: bool, now: i64) -> ClusterList {
    let mut clusters = Vec::new();
    for view in views {
        let health = Health::of(&Facts::of(view, now));
        clusters.extend(view.parts.iter().map(|part| cluster_document(view, &health, part, is_tree)));
    }
    ClusterList { clusters }
}

fn cluster_document(view: &MembersView, health: &Health, part: &Part, is_tree: bool) -> Cluster {
    let member =
        |tree_row: &TreeRow<'_>| Member { depth: is_tree.then_some(tree_row.depth), ..member_document(tree_row.row) };
    let conditions = health.present().filter(|it| it.group.is_none_or(|group| group == part.group));
    Cluster {
        conditions: conditions.map(|condition| health.entry(condition)).collect(),
        name: view.cluster.clone(),
        group: (view.groups != Groups::Plain).then_some(part.group),
        source: if view.source.is_dcs() { SourceWord::Dcs } else { SourceWord::Members },
        known: !view.is_unknown,
        system_id: part.initialize.clone().filter(|id| !id.is_empty()),
        initializing: part.initialize.as_deref() == Some(""),
        leader: part.leader.clone(),
        lease_end_epoch_seconds: part.lease_end,
        paused: part.mode.is_paused,
        paused_until: part.mode.paused_until.map(|end| end.to_string()),
        synchronous_mode: match (part.mode.is_synchronous, part.mode.is_quorum) {
            (false, _) => Synchronous::Off,
            (true, false) => Synchronous::On,
            (true, true) => Synchronous::Quorum,
        },
        sync: part.sync.clone(),
        commit_wait: view.waiting_commits(part),
        standby_cluster: part.mode.is_standby_cluster,
        two_sites: view.site_report().map(TwoSites::of),
        scheduled_switchover: part.switchover.clone().map(|s| ScheduledSwitchover {
            at: s.at,
            from: s.from,
            to: s.to,
            site: s.site,
        }),
        members: in_order(part, is_tree, Row::real_upstream).iter().map(member).collect(),
        missing_members: part.missing.clone(),
        etcd: view.etcd.clone(),
    }
}

fn member_document(row: &Row) -> Member {
    let lsn = |position: Option<Position>| position.and_then(|position| position.lsn).map(|lsn| lsn.to_string());
    let lag = |position: Option<Position>| match position.map(|position| position.lag) {
        Some(Lag::Bytes(bytes)) => Some(bytes),
        _ => None,
    };
    let (receive, replay) = (row.positions.map(|p| p.0), row.positions.map(|p| p.1));
    let reason = |(name, old, new): &(String, String, String)| PendingReason {
        parameter: name.clone(),
        old_value: old.clone(),
        new_value: new.clone(),
    };
    let scheduled = row.scheduled_restart.clone();
    Member {
        name: row.name.clone(),
        site: row.site.clone(),
        depth: None,
        host: row.address.as_ref().map(|(host, _)| host.clone()),
        port: row.address.as_ref().map(|(_, port)| *port),
        api_url: row.api_url.clone(),
        role: row.role,
        state: Some(state_word(row).to_owned()).filter(|state| !state.is_empty()),
        timeline: row.timeline.as_ref().and_then(serde_json::Value::as_u64),
        receive_lsn: lsn(receive),
        receive_lag_bytes: lag(receive),
        replay_lsn: lsn(replay),
        replay_lag_bytes: lag(replay),
        replay_lag_seconds: row.replay_age,
        apply_delay_ms: row.report.apply_delay_ms,
        catch_up_seconds: row.catch_up,
        streams_from: row.report.streams_from.clone(),
        last_seen_epoch_seconds: row.last_seen,
        connecting_since_epoch_seconds: row.report.connecting_since,
        rejects_agent: row.report.turns_away.clone(),
        guard_missing: row.report.is_guard_missing,
        api_open: row.report.is_api_open,
        archiving: row.report.archiving.map(|archiving| Archiving {
            behind: archiving.is_behind,
            ready_segments: archiving.ready_segments,
            ready_since_epoch_seconds: archiving.ready_since,
            failures_in_row: archiving.failures_in_row,
            last_archived_epoch_seconds: archiving.last_archived,
            wal_bytes: archiving.wal_bytes,
            free_bytes: archiving.free_bytes,
            full_in_seconds: archiving.full_in_seconds,
        }),
        backup: row.report.backup.as_ref().map(|backup| BackupHealth {
            alarm: backup.alarm.clone(),
            last_epoch_seconds: backup.last,
            last_type: backup.kind.map(|kind| kind.as_str().to_owned()),
            oldest_epoch_seconds: backup.oldest,
            failures_in_row: backup.failures,
            problem: backup.problem.clone(),
        }),
        copying: row.report.copying.map(|progress| Copying {
            percent: progress.percent,
            bytes: progress.bytes,
            total_bytes: progress.total_bytes,
            bytes_per_second: progress.bytes_per_second,
            seconds_left: progress.seconds_left,
        }),
        pending_restart: row.is_pending_restart,
        pending_restart_reasons: row.pending_reasons.iter().map(reason).collect(),
        scheduled_restart: scheduled.map(|(at, below)| ScheduledRestart { at, if_version_below: below }),
        tags: row.tags.clone().unwrap_or_default(),
        agent: Some(row.agent.clone()).filter(|agent| !agent.is_empty()),
    }
}

/// TSV with a fixed set of columns and one line per member.
fn tsv(views: &[MembersView], is_tree: bool) -> String {
    const HEAD: [&str; 16] = [
        "cluster",
        "group",
        "member",
        "host",
        "port",
        "role",
        "state",
        "timeline",
        "receive_lsn",
        "receive_lag_bytes",
        "replay_lsn",
        "replay_lag_bytes",
        "pending_restart_reasons",
        "scheduled_restart",
        "tags",
        "agent",
    ];
    let mut lines = vec![HEAD.join("\t")];
    for view in views {
        for tree_row in ordered(view, is_tree) {
            let row = tree_row.row;
            let bytes = |position: Option<Position>| match position.map(|position| position.lag) {
                Some(Lag::Bytes(bytes)) => bytes.to_string(),
                _ => String::new(),
            };
            let lsn_text = |position: Option<Position>| {
                position.and_then(|position| position.lsn).map(|lsn| lsn.to_string()).unwrap_or_default()
            };
            let (receive, replay) = (row.positions.map(|p| p.0), row.positions.map(|p| p.1));
            let pending = reasons(row);
            let fields = [
                view.cluster.clone(),
                if view.groups == Groups::Plain { String::new() } else { tree_row.part.group.to_string() },
                row.name.clone(),
                row.address.as_ref().map(|(host, _)| host.clone()).unwrap_or_default(),
                row.address.as_ref().map(|(_, port)| port.to_string()).unwrap_or_default(),
                row.role.word().to_owned(),
                state_word(row).to_owned(),
                cell_text(&row.timeline),
                lsn_text(receive),
                bytes(receive),
                lsn_text(replay),
                bytes(replay),
                if pending.is_empty() && row.is_pending_restart { "unknown".to_owned() } else { pending },
                scheduled(row),
                row.tags.as_ref().map(|tags| json!(tags).to_string()).unwrap_or_default(),
                row.agent.clone(),
            ];
            lines.push(fields.map(|field| pgherdctl::field(&field)).join("\t"));
        }
    }
    lines.join("\n")
}

fn pretty(view: &MembersView, is_tree: bool, style: TermStyle) -> String {
    let timeline = table::common_timeline(view).map(|timeline| format!(", timeline {timeline}"));
    let heading = heading(view) + &timeline.unwrap_or_default();
    let conditions::AroundTable { above: mut lines, below } = conditions::around_table(view, style);
    lines.push(printable::line(&heading).into_owned());
    lines.extend(table::table(view, is_tree, style));
    lines.extend(below);
    for part in &view.parts {
        let which = if view.groups == Groups::All { format!("group {}: ", part.group) } else { String::new() };
        let remark = |remark: String| table::sentence(&format!("{which}{remark}"), Shade::Plain, style);
        lines.extend(table::sentences(view, part, style).into_iter().map(|text| format!("{which}{text}")));
        lines.extend(remarks(view, part, is_tree, style.now).into_iter().map(remark));
    }
    lines.extend(crate::render::citus::remarks(view));
    lines.extend(other_site(view, style));
    lines.join("\n")
}

/// The members of the site with another DCS, and which site writes.
fn other_site(view: &MembersView, style: TermStyle) -> Vec<String> {
    let Some(report) = view.site_report() else { return Vec::new() };
    let sentence = |text: String| {
        let mut letters = text.chars();
        let first = letters.next().map(|first| first.to_ascii_uppercase());
        table::sentence(&String::from_iter(first.into_iter().chain(letters).chain(['.'])), Shade::Plain, style)
    };
    vec![sentence(site_members(report)), sentence(site_summary(report))]
}

fn heading(view: &MembersView) -> String {
    let heading = heading_of(view);
    if view.source.is_dcs() { heading } else { format!("{heading}, as its members say") }
}

fn heading_of(view: &MembersView) -> String {
    let what = match view.groups {
        Groups::Plain => format!("Cluster {}", view.cluster),
        Groups::One(group) => format!("Citus cluster {}, group {group}", view.cluster),
        Groups::All => return format!("Citus cluster {}", view.cluster),
    };
    match view.parts.first().and_then(|part| part.initialize.as_deref()) {
        None if view.is_unknown => format!("{what}: nothing known"),
        None if !view.source.is_dcs() => what,
        None => format!("{what} (not initialized)"),
        Some("") => format!("{what} (being initialized)"),
        Some(id) => format!("{what} (system {id})"),
    }
}

/// State of a member's WAL archiving. `None` if it does not archive.
fn archiving(row: &Row, now: i64) -> Option<String> {
    let archiving = row.report.archiving?;
    let name = &row.name;
    if archiving.ready_segments == 0 {
        return Some(match archiving.last_archived {
            Some(at) => format!("WAL archive: {name} archived its last segment {} ago.", span(now - at)),
            None => format!("WAL archive: {name} has not archived a segment yet."),
        });
    }
    let waited = archiving.ready_since.map_or_else(String::new, |since| format!(", since {}", span(now - since)));
    let mut text = format!("WAL archive: segments that wait on {name}: {}{waited}", archiving.ready_segments);
    if !archiving.is_behind {
        return Some(text + ".");
    }
    if archiving.failures_in_row > 0 {
        let times = archiving.failures_in_row;
        text += &format!("; attempts that failed in a row: {times}");
    }
    if let (Some(wal), Some(free)) = (archiving.wal_bytes, archiving.free_bytes) {
        text += &format!("; pg_wal has {}, and {} are left", bytes(wal), bytes(free));
    }
    if let Some(seconds) = archiving.full_in_seconds {
        text += &format!(", enough for about {}", span(i64::try_from(seconds).unwrap_or(i64::MAX)));
    }
    Some(text + ".")
}

/// State of the cluster's backups. Those of one group do not show to which times all can be restored.
fn backup(backup: &BackupSummary, groups: Groups, now: i64) -> String {
    let mut text = match (backup.last, backup.kind) {
        (Some(last), Some(kind)) => format!("Backup: {}, {} ago", kind.as_str(), span(now - last)),
        _ if backup.is_unread => "Backup: not known yet".to_owned(),
        _ => "Backup: none yet".to_owned(),
    };
    if let Some(oldest) = backup.oldest.filter(|_| backup.alarm.is_none() && groups == Groups::Plain) {
        let newest = backup.newest.or(backup.last).unwrap_or(oldest);
        let range = format!("from {} ago to {} ago", span(now - oldest), span(now - newest));
        text += &match backup.is_archive_listed {
            true => format!("; the cluster can be restored to any moment {range}"),
            false => format!("; the backups reach {range}, and their archive was not searched for gaps"),
        };
    }
    // An alarm is a condition, and has the reason.
    match (backup.problem.as_ref().filter(|_| backup.alarm.is_none()), backup.failures) {
        (Some(why), 1..) => text + &format!("; attempts that failed since: {}: {why}", backup.failures),
        (Some(why), 0) => text + &format!("; {why}"),
        (None, _) => text + ".",
    }
}

/// The message during a point-in-time restore: in asynchronous mode, the key `sync` then contains a leader and no
/// standbys, so that only this member can lead.
fn restore_message(view: &MembersView, part: &Part) -> Option<String> {
    let is_asynchronous = !part.mode.is_synchronous && !part.mode.is_standby_cluster;
    let sync = part.sync.as_ref().filter(|sync| is_asynchronous && sync.standbys.is_empty())?;
    let leader = sync.leader.as_ref()?;
    Some(format!(
        "Only {leader} may lead: it is restoring the cluster to an earlier point in time, and the other members have \
         later data. If {leader} does not come back, continue with the later data: {}",
        view.target(part).ctl("failover", &["--candidate", "MEMBER"])
    ))
}

/// The message when the DCS has lost the cluster's keys while members run. They wait for a primary or a manual
/// failover.
fn lost_keys_message(view: &MembersView, part: &Part) -> Option<String> {
    let is_known = part.initialize.as_deref().is_some_and(|id| !id.is_empty());
    let serves = |row: &Row| matches!(row.state.as_str(), "running" | "streaming" | "in archive recovery");
    (!is_known && part.rows.iter().any(serves)).then(|| {
        format!(
            "The DCS does not know this cluster: its keys were removed, or this is another DCS than before. A running \
             primary restores them. If none is left, choose the member that is furthest and run: {}",
            view.target(part).ctl("failover", &["--candidate", "MEMBER"])
        )
    })
}

/// What the cluster's own etcd and fast failover mean for the loss of a host. `witnesses`: as the leader reports them.
fn takeover_remarks(view: &MembersView, part: &Part, witnesses: Option<&str>) -> Vec<String> {
    let mut remarks = Vec::new();
    // All groups share the etcd.
    let is_first = view.parts.first().is_none_or(|first| first.group == part.group);
    let etcd = view.etcd.as_ref();
    let dependence = etcd.filter(|etcd| etcd.has_majority && is_first).and_then(|etcd| etcd.dependence());
    remarks.extend(dependence.map(|text| format!("Note: {text}.")));
    let needs_leader = etcd.zip(part.leader.as_ref()).is_some_and(|(etcd, leader)| etcd.need_of(leader).is_some());
    let witnesses = witnesses.filter(|_| !needs_leader && view.etcd_outage().is_none());
    remarks.extend(witnesses.map(|state| format!("Fast failover is {}.", fast_failover(state))));
    remarks
}

/// Facts below the table that are no conditions.
fn remarks(view: &MembersView, part: &Part, is_tree: bool, now: i64) -> Vec<String> {
    let mut remarks = Vec::new();
    if part.leader.is_none() && view.source.is_dcs() && !view.is_unknown {
        remarks.extend(lost_keys_message(view, part));
        remarks.extend(restore_message(view, part));
    }
    let old = Vec::from_iter(part.rows.iter().filter(|row| row.is_replication_unknown).map(|row| row.name.as_str()));
    if !old.is_empty() {
        remarks.push(format!("Not known whether they replicate, because their Patroni is old: {}.", old.join(", ")));
    }
    let witnesses = part.rows.iter().find_map(|row| row.report.fast_failover.as_deref());
    remarks.extend(takeover_remarks(view, part, witnesses));
    let surplus = |row: &Row| {
        let surplus = bytes(row.surplus_wal?);
        let state = in_state(&row.name, state_word(row));
        Some(format!("{state}; it has {surplus} more WAL than every running member."))
    };
    remarks.extend(part.rows.iter().filter_map(surplus));
    let copying = |row: &Row| Some(format!("Copy on {}: {}.", row.name, copied(row.report.copying.as_ref()?)));
    remarks.extend(part.rows.iter().filter_map(copying));
    remarks.extend(part.rows.iter().filter_map(|row| archiving(row, now)));
    let is_standby_site = part.mode.is_standby_cluster && view.site_report().is_some();
    let newest = part.newest_backup().filter(|one| !is_standby_site || one.alarm.is_some());
    remarks.extend(newest.map(|one| backup(one, view.groups, now)));
    if let Some(switchover) = &part.switchover {
        let from = switchover.from.as_ref().map(|from| format!(" from {from}")).unwrap_or_default();
        let to = switchover.target().map(|to| format!(" to {to}")).unwrap_or_default();
        remarks.push(format!("A switchover{from}{to} is scheduled at {}.", switchover.at));
    }
    let (_, disconnected) = tree(&nodes(part, Row::real_upstream));
    if is_tree && !disconnected.is_empty() {
        let names: Vec<&str> = disconnected.iter().map(|index| part.rows[*index].name.as_str()).collect();
        remarks.push(format!("Not reached from the leader (replicatefrom goes in a circle): {}.", names.join(", ")));
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::{self, ShownRole};
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_end_of_maintenance_mode_is_shown() {
        let builder = ClusterBuilder::new(&["a", "b"]).with(|view| {
            let document = view.config.as_mut().unwrap().document.as_mut().unwrap();
            document.insert("pause".to_owned(), json!(true));
            document.insert("pause_until".to_owned(), json!("1970-01-01T01:00:00Z"));
        });
        let view = [view::members("demo", Groups::Plain, &builder.build(), false)];
        let shown = |format| {
            as_pgherdctl(
                &view,
                MembersLayout { format, is_tree: false },
                TermStyle { now: 1800, ..TermStyle::default() },
            )
        };
        let text = shown(Format::Pretty);
        assert!(text.contains("is on until 1970-01-01T01:00:00Z: no automatic failover (for 30 min more)"), "{text}");
        assert!(shown(Format::Json).contains(r#""paused_until": "1970-01-01T01:00:00Z""#), "{}", shown(Format::Json));
    }

    #[test]
    fn several_leaders_are_named() {
        let mut view = view::members("demo", Groups::Plain, &ClusterBuilder::new(&["a", "b"]).build(), false);
        view.source = view::ViewSource::Members { why: "frozen".to_owned(), asked: 2, answered: 2, reported_by: None };
        view.parts[0].leader = None;
        view.parts[0].rows.iter_mut().for_each(|row| row.role = ShownRole::Leader);
        let layout = MembersLayout { format: Format::Pretty, is_tree: false };
        let text = as_pgherdctl(&[view], layout, TermStyle::default());
        assert!(text.contains("Outage: several members say that they lead: a, b."), "{text}");
    }

    #[test]
    fn members_with_an_unprotected_rest_api_are_reported() {
        let shown = |builder: ClusterBuilder| {
            let view = view::members("demo", Groups::Plain, &builder.build(), false);
            as_pgherdctl(&[view], MembersLayout { format: Format::Pretty, is_tree: false }, TermStyle::default())
        };
        let builder = ClusterBuilder::new(&["a", "b"]);
        assert!(!shown(builder.clone()).contains("REST API"));
        let text = shown(builder.member_field("b", "api_open", json!(true)));
        assert!(text.contains("everyone who reaches the REST API of b may send commands."), "{text}");
    }

    #[test]
    fn a_server_that_rejects_its_agent_is_reported_with_its_message() {
        let cluster =
            ClusterBuilder::new(&["a", "b"]).member_field("b", "turns_away", json!("FATAL: no entry")).build();
        let view = view::members("demo", Groups::Plain, &cluster, false);
        let layout = MembersLayout { format: Format::Pretty, is_tree: false };
        let text = as_pgherdctl(&[view], layout, TermStyle::default());
        assert!(text.contains("b refuses connections: FATAL: no entry"), "{text}");
    }

    #[test]
    fn a_stopped_member_with_more_wal_is_reported() {
        let cluster = ClusterBuilder::new(&["a", "b"])
            .unlocked()
            .member_field("a", "state", json!("stopped"))
            .member_field("a", "wal_on_disk", json!({"end": 3_097_152}))
            .member_field("b", "xlog_location", json!(1_000_000))
            .build();
        let view = view::members("demo", Groups::Plain, &cluster, false);
        let layout = MembersLayout { format: Format::Pretty, is_tree: false };
        let text = as_pgherdctl(&[view], layout, TermStyle::default());
        assert!(text.contains("a is stopped; it has 2.0 MB more WAL than every running member."), "{text}");
    }

    #[test]
    fn documents_contain_the_problems_that_the_text_names() {
        let fields = [
            ("turns_away", json!("FATAL: no entry")),
            ("guard_missing", json!(true)),
            ("api_open", json!(true)),
            ("connecting_since", json!(7)),
        ];
        let builder = ClusterBuilder::new(&["a", "b"]);
        let cluster = fields.into_iter().fold(builder, |all, (name, value)| all.member_field("b", name, value)).build();
        let view = view::members("demo", Groups::Plain, &cluster, false);
        let text = as_pgherdctl(&[view], MembersLayout { format: Format::Json, is_tree: false }, TermStyle::default());
        let document: serde_json::Value = serde_json::from_str(&text).unwrap();
        let shown = |index: usize| {
            let names = ["rejects_agent", "guard_missing", "api_open", "connecting_since_epoch_seconds"];
            json!(names.map(|name| &document["clusters"][0]["members"][index][name]))
        };
        assert_eq!(shown(0), json!([null, false, false, null]));
        assert_eq!(shown(1), json!(["FATAL: no entry", true, true, 7]));
    }

    #[test]
    fn wal_archiving_is_reported_in_one_line() {
        let shown = |archiving: serde_json::Value| {
            let cluster = ClusterBuilder::new(&["a"]).member_field("a", "archiving", archiving).build();
            let view = view::members("demo", Groups::Plain, &cluster, false);
            let style = TermStyle { now: 10_000, ..TermStyle::default() };
            let text = as_pgherdctl(&[view], MembersLayout { format: Format::Pretty, is_tree: true }, style);
            text.lines().last().unwrap().to_owned()
        };
        let expected = "WAL archive: a archived its last segment 40 s ago.";
        assert_eq!(shown(json!({"last_archived": 9_960})), expected);
        let expected = "WAL archive: segments that wait on a: 2, since 5 s.";
        assert_eq!(shown(json!({"ready_segments": 2, "ready_since": 9_995})), expected);
        let behind = json!({
            "ready_segments": 37, "ready_since": 9_280, "failures_in_row": 14, "wal_bytes": 637_534_208,
            "free_bytes": 9_663_676_416_u64, "full_in_seconds": 9_000, "is_behind": true
        });
        assert_eq!(
            shown(behind),
            "WAL archive: segments that wait on a: 37, since 12 min; attempts that failed in a row: 14; \
             pg_wal has 608 MB, and 9.0 GB are left, enough for about 2 h."
        );
    }

    #[test]
    fn the_progress_of_a_copy_is_reported() {
        let progress = json!({"percent": 42, "bytes": 42, "total_bytes": 100, "seconds_left": 300});
        let cluster = ClusterBuilder::new(&["a", "b"]).member_field("b", "copying", progress).build();
        let view = [view::members("demo", Groups::Plain, &cluster, false)];
        let shown = |format| as_pgherdctl(&view, MembersLayout { format, is_tree: false }, TermStyle::default());
        assert!(shown(Format::Pretty).contains("Copy on b: 42 % of 100 B, 5 min left."), "{}", shown(Format::Pretty));
        let document: serde_json::Value = serde_json::from_str(&shown(Format::Json)).unwrap();
        let members = &document["clusters"][0]["members"];
        assert!(members[0]["copying"].is_null() && members[1]["copying"]["bytes_per_second"].is_null(), "{members}");
        assert_eq!(members[1]["copying"]["percent"], 42);
    }

    #[test]
    fn backups_are_reported_in_one_line() {
        let shown = |backup: serde_json::Value| {
            let cluster = ClusterBuilder::new(&["a"]).member_field("a", "backup", backup).build();
            let view = view::members("demo", Groups::Plain, &cluster, false);
            let style = TermStyle { now: 400_000, ..TermStyle::default() };
            let text = as_pgherdctl(&[view], MembersLayout { format: Format::Pretty, is_tree: false }, style);
            text.lines().last().unwrap().to_owned()
        };
        assert_eq!(shown(json!({})), "Backup: none yet.");
        assert_eq!(shown(json!({"unread": true})), "Backup: not known yet.");
        let mut good = json!({"last": 389_000, "kind": "incremental", "oldest": 50_000});
        assert!(shown(good.clone()).ends_with("to 3 h ago, and their archive was not searched for gaps."));
        (good["newest"], good["listed"]) = (json!(399_960), json!(true));
        assert!(shown(good).ends_with("; the cluster can be restored to any moment from 4 days ago to 40 s ago."));
        let failing = json!({"failures": 2, "problem": "no space\nleft"});
        assert_eq!(shown(failing), "Backup: none yet; attempts that failed since: 2: no space\\nleft");
    }

    #[test]
    fn a_standby_without_upstream_shows_how_long_it_has_been_connecting() {
        let shown = |state: Option<&str>, waited: i64, format: Format| {
            let mut builder = ClusterBuilder::new(&["a", "b"]).member_field("b", "connecting_since", json!(1_000));
            if let Some(state) = state {
                builder = builder.member_field("b", "replication_state", json!(state));
            }
            let view = view::members("demo", Groups::Plain, &builder.build(), false);
            as_pgherdctl(
                &[view],
                MembersLayout { format, is_tree: false },
                TermStyle { now: 1_000 + waited, ..TermStyle::default() },
            )
        };
        for (waited, expected) in [(40, " connecting for 40 s "), (400, " connecting for 6 min "), (9_000, " for 2 h ")]
        {
            let text = shown(None, waited, Format::Pretty);
            assert!(text.contains(expected) && !text.contains("not replicating"), "{text}");
        }
        // The clocks of the two hosts may differ.
        assert!(shown(None, -5, Format::Pretty).contains(" connecting "));
        let text = shown(Some("in archive recovery"), 40, Format::Pretty);
        assert!(text.contains("in archive recovery, connecting for 40 s"), "{text}");
        assert!(shown(None, 40, Format::Json).contains("\"state\": \"connecting\""));
    }
}
