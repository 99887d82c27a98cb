use std::sync::Arc;
use std::time::Duration;

use jiff::tz::TimeZone;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use serde_json::json;

use super::draw::{ScreenStyle, draw};
use super::*;
use crate::live::tests::{cluster, keys, statuses};
use crate::live::{Instants, LastChange, LiveCluster, Update};
use pgherd_answers::view::Groups;
use pgherd_cluster::{Event, EventKind};

fn at(seconds: u64) -> Instants {
    Instants {
        wall_ms: 1_797_868_800_000 + i64::try_from(seconds * 1000).unwrap(),
        uptime: Duration::from_secs(seconds),
    }
}

/// `a` leads and writes 1 MB/s. The lag of `c` increases, and `b` was stopped a moment ago.
fn live() -> LiveCluster {
    let step = Duration::from_secs(2);
    let mut live = LiveCluster::new("demo", Groups::Plain, Arc::new(cluster().build()), step);
    for second in (0..60_u64).step_by(2) {
        let written = second << 20;
        live.update(at(second), statuses([written, written, written / 2], at(second / 10 * 10).wall_ms / 1000));
    }
    let stopped =
        cluster().member_field("b", "replication_state", json!(null)).member_field("b", "state", json!("stopped"));
    live.update(at(60), keys(stopped));
    live
}

fn style(styled: bool, is_utf8: bool) -> ScreenStyle {
    ScreenStyle { styled, is_utf8, zone: TimeZone::UTC }
}

fn screen(view: &LiveView, top: &Top, (width, height): (u16, u16), style: &ScreenStyle) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, view, top, style)).unwrap();
    terminal.backend().to_string()
}

fn press(top: &mut Top, view: &LiveView, key: char) -> Action {
    top.press(KeyEvent::new(KeyCode::Char(key), KeyModifiers::NONE), view)
}

#[test]
fn everything_fits_on_a_small_terminal() {
    insta::assert_snapshot!(screen(&live().view(at(61)), &Top::default(), (80, 24), &style(true, true)));
}

#[test]
fn a_wide_terminal_shows_the_agents_and_the_last_change_of_the_leader() {
    let mut view = live().view(at(61));
    let decision = Event::new(at(19).wall_ms, EventKind::Decision, Some(&"a".into()), "promoted self to leader");
    let sentences = ["a leads instead of b since timeline 2.", "No server accepted writes for 0.4 s."];
    let (sentences, decisions) = (sentences.map(str::to_owned).into(), vec![LiveEvent::of(&decision)]);
    view.last_change = Some(LastChange { time_ms: at(20).wall_ms, sentences, decisions });
    insta::assert_snapshot!(screen(&view, &Top::default(), (140, 18), &style(true, true)));
    assert!(!screen(&view, &Top::default(), (139, 18), &style(true, true)).contains("Last change"));
}

#[test]
fn no_size_and_no_text_from_outside_disturbs_the_screen() {
    let mut live = live();
    let name = format!("{}\u{1b}[2J", "long".repeat(40));
    let strange = cluster().with(|keys| keys.members.push(pgherd_cluster::Member::unknown(name.as_str().into())));
    live.update(at(62), keys(strange.unlocked()));
    live.update(at(63), Update::Keys(Err("京\u{1b}]0;title\u{7}".to_owned())));
    let view = live.view(at(65));
    for size in [(1, 1), (7, 3), (20, 6), (80, 24), (250, 80)] {
        for style in [style(true, true), style(false, false)] {
            let shown = screen(&view, &Top::default(), size, &style);
            assert!(!shown.contains(|c: char| c.is_control() && c != '\n'), "{size:?}: {shown:?}");
        }
    }
    let shown = screen(&view, &Top::default(), (80, 24), &style(false, false));
    assert!(shown.contains("no leader for 3 s") && shown.contains("The DCS has not answered for 2 s"), "{shown}");
}

#[test]
fn the_duration_of_an_outage_is_unknown_if_it_began_earlier() {
    let without_leader = Arc::new(cluster().unlocked().build());
    let mut live = LiveCluster::new("demo", Groups::Plain, without_leader, Duration::from_secs(2));
    live.update(at(5), keys(cluster().unlocked()));
    let shown = screen(&live.view(at(9)), &Top::default(), (80, 24), &style(false, true));
    assert!(shown.contains("demo  no leader  asynchronous"), "{shown}");
}

#[test]
fn names_and_timelines_are_not_cut_off_for_the_curve() {
    let names = ["orders-production-postgresql-0", "orders-production-postgresql-1"];
    let add = |keys: &mut pgherd_cluster::ClusterView| {
        keys.members.extend(names.map(|name| pgherd_cluster::Member::unknown(name.into())));
    };
    let mut live = live();
    live.update(at(62), keys(cluster().member_field("b", "timeline", json!(1234)).with(add)));
    let shown = screen(&live.view(at(62)), &Top::default(), (80, 24), &style(false, true));
    for part in ["-postgresql-0 Replica", "-postgresql-1 Replica", " streaming 1234 "] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
}

#[test]
fn keys_run_the_commands_of_the_same_names() {
    let run = |words: &str| Action::Run(words.split(' ').map(str::to_owned).collect());
    let (view, mut top) = (live().view(at(61)), Top::default());
    assert_eq!(press(&mut top, &view, 's'), run("switchover demo"));
    assert_eq!(press(&mut top, &view, 'r'), run("restart demo a"));
    assert_eq!(press(&mut top, &view, '?'), run("explain demo"));
    assert_eq!((press(&mut top, &view, 'j'), press(&mut top, &view, 'j')), (Action::Draw, Action::Draw));
    assert_eq!(press(&mut top, &view, 's'), run("switchover --candidate=c demo"));
    assert_eq!(press(&mut top, &view, 'j'), Action::Draw, "there are no more members");
    assert_eq!(press(&mut top, &view, '?'), run("explain demo c"));
    assert_eq!(press(&mut top, &view, 'k'), Action::Draw);
    assert_eq!(press(&mut top, &view, 'r'), run("restart demo b"));
    assert_eq!(press(&mut top, &view, 'x'), Action::Draw);
    assert_eq!(press(&mut top, &view, 'q'), Action::Quit);
    assert_eq!(top.press(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL), &view), Action::Quit);
}

#[test]
fn events_are_scrolled_and_stay_when_others_follow() {
    let (mut live, mut top) = (live(), Top::default());
    let record = |live: &mut LiveCluster, numbers: std::ops::Range<i64>| {
        let event = |number| Event::new(number * 1000, EventKind::Decision, None, &format!("event {number}"));
        live.update(at(62), Update::Events(numbers.map(event).collect()));
    };
    let newest = |top: &Top, live: &LiveCluster| top.events(&live.view(at(63)))[0].text.clone();
    record(&mut live, 0..30);
    let total = live.view(at(63)).events.len();
    let press = |top: &mut Top, live: &LiveCluster, key| {
        top.press(KeyEvent::new(key, KeyModifiers::NONE), &live.view(at(63)));
    };
    let first = newest(&top, &live);
    press(&mut top, &live, KeyCode::PageDown);
    let shown = newest(&top, &live);
    assert_ne!(shown, first);
    record(&mut live, 30..33);
    assert_eq!(newest(&top, &live), shown);
    for _ in 0..total {
        press(&mut top, &live, KeyCode::PageDown);
    }
    assert_eq!(top.events(&live.view(at(63))).len(), 1, "the oldest event stays");
    press(&mut top, &live, KeyCode::PageUp);
    assert_eq!(top.events(&live.view(at(63))).len(), 11);
    press(&mut top, &live, KeyCode::Home);
    assert_eq!(top.events(&live.view(at(63))).len(), total + 3);
}

#[test]
fn a_slip_of_the_finger_does_not_pause_the_cluster() {
    let (mut live, mut top) = (live(), Top::default());
    let view = live.view(at(61));
    assert_eq!((press(&mut top, &view, 'p'), press(&mut top, &view, 's')), (Action::Draw, Action::Draw));
    assert_eq!(press(&mut top, &view, 'p'), Action::Draw);
    assert!(screen(&view, &top, (80, 24), &style(true, true)).contains("Run `pgherdctl pause demo`? y/n"));
    assert_eq!(press(&mut top, &view, 'y'), Action::Run(vec!["pause".to_owned(), "demo".to_owned()]));

    let pause = |keys: &mut pgherd_cluster::ClusterView| {
        let document = keys.config.as_mut().and_then(|config| config.document.as_mut());
        document.unwrap().insert("pause".to_owned(), json!(true));
    };
    live.update(at(62), keys(cluster().with(pause)));
    let view = live.view(at(62));
    assert_eq!(
        (press(&mut top, &view, 'p'), press(&mut top, &view, 'y')),
        (Action::Draw, Action::Run(vec!["resume".to_owned(), "demo".to_owned()]))
    );
}

#[test]
fn a_name_is_never_read_as_an_option() {
    let names = |name: &str| [Some("demo".to_owned()), Some(name.to_owned())];
    assert_eq!(command("restart", None, names("--force")).join(" "), "restart -- demo --force");
    assert_eq!(command("restart", None, names("b")).join(" "), "restart demo b");
}
