use super::*;
use pgherd_cluster::WalSender;
use pgherd_config::SynchronousMode;

/// A primary with the synchronous standby `b`, which is looked at once a second.
struct Primary {
    watch: CommitWatch,
    now_ms: u64,
    instance: InstanceState,
    settings: Dynamic,
    is_overridden: bool,
}

impl Primary {
    fn new() -> Self {
        let lsn = Some(Lsn(1_000));
        let sender = WalSender {
            application_name: "B".into(),
            write_lsn: lsn,
            flush_lsn: lsn,
            replay_lsn: lsn,
            ..WalSender::default()
        };
        let monitor = Monitor {
            flush_lsn: Lsn(1_000),
            senders: vec![sender],
            synchronous_commit: "on".into(),
            synchronous_standby_names: "b".into(),
            ..Monitor::default()
        };
        let mut settings = Dynamic::from_document(&serde_json::Map::new()).0;
        settings.synchronous_mode = SynchronousMode::Priority;
        let instance = InstanceState { monitor: Some(monitor), is_postmaster_alive: true, ..InstanceState::default() };
        Self { watch: CommitWatch::default(), now_ms: 0, instance, settings, is_overridden: false }
    }

    fn monitor(&mut self) -> &mut Monitor {
        self.instance.monitor.as_mut().unwrap()
    }

    fn b(&mut self) -> &mut WalSender {
        &mut self.monitor().senders[0]
    }

    fn write(&mut self) -> &mut Self {
        self.monitor().flush_lsn.0 += 100;
        self
    }

    /// One commit that waits from now on.
    fn commit(&mut self) -> &mut Self {
        if self.monitor().waiting_commits.is_empty() {
            self.write().monitor().waiting_commits.push("1".into());
        }
        self
    }

    fn receive(&mut self) -> &mut Self {
        let end = Some(self.monitor().flush_lsn);
        (self.b().write_lsn, self.b().flush_lsn) = (end, end);
        self
    }

    fn creep(&mut self) {
        self.b().flush_lsn.as_mut().unwrap().0 += 1;
    }

    fn look(&mut self) -> Commits {
        self.now_ms += 1_000;
        self.watch.observe(&Look {
            between_ms: (self.now_ms, self.now_ms),
            wall_ms: self.now_ms.cast_signed(),
            instance: &self.instance,
            settings: &self.settings,
            members: &Names::from(["b".to_owned(), "c".to_owned()]),
            is_overridden: self.is_overridden,
        })
    }

    /// The number of the first look, within a minute, with this result. `second` precedes each look.
    fn first(&mut self, second: Second, wanted: impl Fn(&Commits) -> bool) -> Option<u64> {
        (1..=60).find(|_| {
            second(self);
            wanted(&self.look())
        })
    }
}

/// What happens in each second.
type Second = fn(&mut Primary);

#[test]
fn when_a_standby_is_left_out() {
    let rows: [(&str, Second, Option<u64>); 14] = [
        ("there is nothing to confirm", |_| {}, None),
        ("it keeps up", |it| _ = it.write().receive(), None),
        ("it confirms nothing", |it| _ = it.write(), Some(4)),
        ("it is slow, and falls behind", |it| it.write().creep(), None),
        ("it is so slow that a commit waits for ttl", |it| it.commit().creep(), Some(31)),
        ("it writes, and does not flush", |it| it.write().b().write_lsn = Some(Lsn(u64::MAX)), Some(4)),
        (
            "the same with remote_write",
            |it| {
                it.monitor().synchronous_commit = "remote_write".into();
                it.write().b().write_lsn = Some(Lsn(u64::MAX));
            },
            None,
        ),
        (
            "it has not reported its replay of WAL without a commit",
            |it| it.write().receive().monitor().synchronous_commit = "remote_apply".into(),
            None,
        ),
        ("a commit waits for its replay", |it| _ = it.commit().receive(), Some(4)),
        ("it replays old WAL", |it| it.commit().receive().b().replay_lsn.as_mut().unwrap().0 += 1, Some(31)),
        ("no commit waits for standbys", |it| it.write().monitor().synchronous_commit = "local".into(), None),
        ("one session does", |it| it.commit().monitor().synchronous_commit = "local".into(), Some(4)),
        ("the primary sends nothing", |it| it.write().b().sent_lsn = Some(Lsn(1_000)), Some(31)),
        ("the primary accepts no connections", |it| it.write().instance.new_connections_fail = true, Some(31)),
    ];
    for (what, second, expected) in rows {
        assert_eq!(Primary::new().first(second, |commits| commits.left_out().contains("b")), expected, "{what}");
    }
}

#[test]
fn what_is_reported() {
    type Report = Option<(WaitCause, &'static [&'static str])>;
    let rows: [(&str, Second, Report); 10] = [
        ("short waits", |it| it.write().receive().monitor().waiting_commits = vec![format!("{}", it.now_ms)], None),
        ("it hangs", |it| _ = it.commit(), Some((WaitCause::Silent, &["b"]))),
        ("it is gone, and no session waits", |it| it.monitor().senders.clear(), Some((WaitCause::Absent, &["b"]))),
        (
            "strict mode without a standby, and no session waits",
            |it| {
                it.settings.synchronous_mode_strict = true;
                it.monitor().synchronous_standby_names = pgherd_cluster::standby_names::PLACEHOLDER.into();
            },
            Some((WaitCause::Strict, &[])),
        ),
        (
            "an operator's names without a synchronous mode",
            |it| {
                it.settings.synchronous_mode = SynchronousMode::Off;
                it.monitor().synchronous_standby_names = "2 (b, old)".into();
            },
            Some((WaitCause::ForeignNames, &["b", "old"])),
        ),
        (
            "names from the command line",
            |it| (it.is_overridden, it.monitor().synchronous_standby_names) = (true, "old".into()),
            Some((WaitCause::ForeignNames, &["old"])),
        ),
        ("any standby will do", |it| it.monitor().synchronous_standby_names = "*".into(), None),
        ("a quorum is met", |it| it.monitor().synchronous_standby_names = "ANY 1 (b,c)".into(), None),
        (
            "no commit would wait",
            |it| (it.monitor().senders, it.monitor().synchronous_commit) = (Vec::new(), "off".into()),
            None,
        ),
        (
            "the server has not released a commit",
            |it| it.commit().monitor().synchronous_standby_names.clear(),
            Some((WaitCause::Other, &[])),
        ),
    ];
    for (what, second, expected) in rows {
        let mut primary = Primary::new();
        assert_eq!(primary.first(second, |commits| commits.wait.is_some()), expected.map(|_| 6), "{what}");
        let Some((cause, standbys)) = expected else { continue };
        let wait = Some(CommitWait { since: 1, cause, standbys: standbys.iter().map(ToString::to_string).collect() });
        assert_eq!(primary.first(second, |commits| commits.wait != wait), None, "{what}");
        let healthy = Primary::new();
        (primary.instance, primary.settings) = (healthy.instance, healthy.settings);
        assert_eq!(primary.look().wait, None, "{what}");
    }
}

#[test]
fn a_standby_returns_later_after_each_relapse() {
    let mut primary = Primary::new();
    let mut returns = Vec::new();
    for _ in 0..5 {
        primary.first(|it| _ = it.write(), |commits| commits.silent.contains("b")).unwrap();
        assert_eq!(primary.first(|it| it.write().creep(), |commits| !commits.unsteady.contains("b")), None);
        returns.push(primary.first(|it| _ = it.write().receive(), Commits::is_empty).unwrap());
    }
    assert_eq!(returns, [2, 12, 22, 32, 32]);
}

#[test]
fn the_time_without_an_answer_of_the_primary_does_not_count() {
    let mut primary = Primary::new();
    primary.write().look();
    let monitor = primary.instance.monitor.take();
    assert_eq!(primary.first(|_| {}, |commits| !commits.is_empty()), None);
    primary.instance.monitor = monitor;
    assert_eq!(primary.first(|_| {}, |commits| !commits.is_empty()), Some(4));
}

#[test]
fn only_members_and_named_standbys_are_judged() {
    for (name, is_judged) in [("c", true), ("subscription", false)] {
        let mut primary = Primary::new();
        let other = WalSender { application_name: name.into(), ..primary.b().clone() };
        primary.monitor().senders.push(other);
        let found = primary.first(|it| _ = it.write().receive(), |commits| !commits.is_empty());
        assert_eq!(found.is_some(), is_judged, "{name}");
    }
}

#[test]
fn when_replication_counts_as_cut() {
    let rows: [(&str, &[u32], Second, bool); 5] = [
        ("no host acknowledges a packet", &[2, 3], |it| _ = it.commit(), true),
        ("no commit waits", &[2, 3], |it| _ = it.write(), false),
        ("one standby is only slow", &[2, 0], |it| _ = it.commit(), false),
        ("one standby confirms after all", &[2, 3], |it| _ = it.commit().write().receive(), false),
        ("there is only one standby", &[3], |it| _ = it.commit(), false),
    ];
    for (case, retransmissions, second, is_cut) in rows {
        let mut primary = Primary::new();
        let b = primary.b().clone();
        let sender = |(name, count): (&str, &u32)| WalSender {
            application_name: name.into(),
            retransmissions: Some(*count),
            ..b.clone()
        };
        primary.monitor().senders = ["b", "c"].into_iter().zip(retransmissions).map(sender).collect();
        let look = primary.first(second, |commits| commits.is_replication_cut);
        assert_eq!(look.map(|look| look <= 2), is_cut.then_some(true), "{case}");
    }
}
