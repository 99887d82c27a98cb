use proptest::prelude::*;

use super::*;

fn at(host: &str) -> NodeAddress {
    NodeAddress { host: host.into(), port: 5432 }
}

/// The hosts of group 1 are `1a`, `1b` and so on. A row of the form `+1a` is a primary row.
fn metadata(rows: &str) -> CitusMetadata {
    let row = |(id, word): (i32, &str)| {
        let host = word.trim_start_matches('+');
        let (group, is_primary) = (host[..1].parse().unwrap(), word.starts_with('+'));
        DistNode { id, group, address: at(host), is_primary, has_metadata: is_primary, is_synced: is_primary }
    };
    CitusMetadata { nodes: (1..).zip(rows.split_whitespace()).map(row).collect(), ..CitusMetadata::default() }
}

struct Case {
    metadata: CitusMetadata,
    wanted: BTreeMap<u32, WantedGroup>,
    answers: BTreeMap<u32, Result<NodeAnswer, String>>,
    shards: BTreeMap<u32, u64>,
    paused: BTreeSet<u32>,
}

impl Case {
    /// `members` has the form of the rows, with `+` before the leaders. All servers that are asked accept writes.
    fn new(rows: &str, members: &str) -> Self {
        let mut wanted: BTreeMap<u32, WantedGroup> = BTreeMap::new();
        for member in metadata(members).nodes {
            let group = wanted.entry(member.group).or_default();
            if member.is_primary { group.leader = Some(member.address) } else { group.replicas.push(member.address) }
        }
        let (metadata, answer) = (metadata(rows), NodeAnswer { accepts_writes: true, ..NodeAnswer::default() });
        let answers = addresses_to_ask(&metadata, &wanted).into_keys().map(|group| (group, Ok(answer.clone())));
        Self { answers: answers.collect(), metadata, wanted, shards: BTreeMap::new(), paused: BTreeSet::new() }
    }

    fn answer(&mut self, group: u32) -> &mut NodeAnswer {
        self.answers.get_mut(&group).unwrap().as_mut().unwrap()
    }

    fn facts(&self) -> RoutingFacts<'_> {
        RoutingFacts {
            metadata: &self.metadata,
            wanted: &self.wanted,
            answers: &self.answers,
            shards: &self.shards,
            paused: &self.paused,
        }
    }

    /// The steps, and after a bar the problems.
    fn verdict(&self, is_sync_overdue: bool) -> String {
        let step = |step: Upkeep| match step {
            Upkeep::Announce(row) => format!("announce {}", row.address.host),
            Upkeep::Recover => "recover".to_owned(),
            Upkeep::Register(_, address) => format!("register {}", address.host),
            Upkeep::AddReplica(_, address) => format!("add {}", address.host),
            Upkeep::RemoveReplica(_, address) => format!("remove {}", address.host),
        };
        let steps: Vec<String> = self.facts().upkeep(is_sync_overdue).into_iter().map(step).collect();
        let problems = self.facts().troubles().into_iter().map(|(kind, it)| format!("{kind:?} {}", it.group.unwrap()));
        format!("{} | {}", steps.join(", "), problems.collect::<Vec<_>>().join(", ")).trim().to_owned()
    }
}

#[test]
fn rows_follow_the_members() {
    let cases = [
        ("+0a +1a 1b", "+0a +1a 1b", "|"),
        ("", "+0a +1a", "register 0a | Unregistered 0, Unregistered 1"),
        ("+0a", "+0a 0b +1a 1b", "add 0b, register 1a | Unregistered 1"),
        ("+0a +1a 1b", "+0a +1a 1c", "remove 1b, add 1c |"),
        // During a failover, the row of the next leader is kept for the exchange.
        ("+0a +1a 1b", "+0a 1c", "|"),
        ("+0a +1a 1b", "+0a +1b", "| Misrouted 1"),
        // The keys of a group are lost.
        ("+0a +1a 1b", "+0a", "|"),
    ];
    for (rows, members, expected) in cases {
        assert_eq!(Case::new(rows, members).verdict(false), expected, "{rows} for {members}");
    }
}

#[test]
fn nothing_is_changed_that_would_wait_for_a_worker_or_mislead_one() {
    type Change = fn(&mut Case);
    let cases: [(&str, Change, bool, &str); 12] = [
        ("usual", |_| {}, false, "add 2b |"),
        ("empty", |case| case.shards.extend([(1, 8)]), false, "add 2b | Empty 1"),
        ("a pause", |case| case.paused.extend([1]), true, "|"),
        ("other rows", |case| case.answer(1).digest = "old".into(), false, "announce 1b | OutOfSync 1"),
        ("Citus updates", |case| case.metadata.nodes[1].is_synced = false, false, "| OutOfSync 1"),
        ("and takes long", |case| case.metadata.nodes[1].is_synced = false, true, "announce 1b | OutOfSync 1"),
        ("prepared", |case| case.answer(2).overdue = 1, false, "recover, add 2b | Prepared 2"),
        ("lost", |case| drop(case.answers.insert(1, Err("silent".into()))), true, "| Unusable 1"),
        (
            "lost, and prepared elsewhere",
            |case| {
                case.answer(2).overdue = 1;
                case.answers.insert(1, Err("silent".into()));
            },
            true,
            "recover | Unusable 1, Prepared 2",
        ),
        (
            "a standby, and prepared elsewhere",
            |case| (case.answer(1).accepts_writes, case.answer(2).overdue) = (false, 1),
            true,
            "| Unusable 1, Prepared 2",
        ),
        ("drained", |case| case.wanted.get_mut(&1).unwrap().is_removed = true, false, "remove 1b, add 2b |"),
        (
            "drained and removed",
            |case| {
                case.wanted.get_mut(&2).unwrap().is_removed = true;
                case.metadata.nodes.pop();
            },
            false,
            "|",
        ),
    ];
    for (name, change, is_sync_overdue, expected) in cases {
        let mut case = Case::new("+0a +1a 1b +2a", "+0a +1a 1b +2a 2b");
        change(&mut case);
        assert_eq!(case.verdict(is_sync_overdue), expected, "{name}");
    }
}

#[test]
fn a_group_without_a_primary_is_an_outage_before_it_is_asked() {
    let cases = [
        ("+0a +1a", None, None),
        ("+0a 1b", None, Some("no leader")),
        ("+0a", None, Some("no leader")),
        ("+0a +1a", Some(1), Some("paused")),
    ];
    for (members, paused, expected) in cases {
        let (case, mut report) = (Case::new("+0a +1a", members), GroupsReport::default());
        report.add_database(&case.metadata, &case.shards);
        report.problems = evident_outages(&report, &case.wanted, &BTreeSet::from_iter(paused));
        assert_eq!(report.problems.len(), expected.iter().count(), "{members}");
        assert!(report.problems.iter().zip(expected).all(|(it, words)| it.is_outage && it.text.contains(words)));
        assert_eq!(evident_outages(&report, &case.wanted, &BTreeSet::from_iter(paused)), []);
    }
}

#[test]
fn the_group_whose_library_and_extension_differ_is_named() {
    for (group, library, extension, expected) in [
        (1, "13.2.2", "13.2-1", None),
        (1, "14.0devel", "14.0-1", None),
        (1, "", "13.2-1", None),
        (1, "13.10.0", "13.2-1", Some("ALTER EXTENSION")),
        (1, "12.1.8", "13.2-1", Some("newer package")),
        (0, "13.2.2", "13.0-1", Some("ALTER EXTENSION")),
    ] {
        let mut case = Case::new("+0a +1a", "+0a +1a");
        case.answer(group).library = Some(library.into());
        case.answer(group).extension = Some(extension.into());
        if group == COORDINATOR {
            case.answers.insert(1, Err("refused".into()));
        }
        let found = case.facts().troubles();
        assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
        assert!(found.iter().zip(expected).all(|((_, it), words)| it.is_outage_of(group) && it.text.contains(words)));
    }
}

#[test]
fn an_extension_of_the_minor_version_before_is_no_outage() {
    let mut case = Case::new("+0a +1a", "+0a +1a");
    case.answer(1).library = Some("13.2.2".into());
    case.answer(1).extension = Some("13.1-1".into());
    assert_eq!(case.verdict(false), "| OutOfSync 1");
}

#[test]
fn an_entry_for_a_pool_is_named_when_it_leads_to_no_primary() {
    let mut case = Case::new("+0a +1b 1a", "+0a +1b 1a");
    case.metadata.pools.insert(1, "host=1a".into());
    assert_eq!(case.verdict(false), "|");
    for answer in [Ok(NodeAnswer::default()), Err("silent".to_owned())] {
        case.answers.insert(1, answer);
        let (_, problem) = case.facts().troubles().remove(0);
        assert!(problem.is_outage && problem.text.contains("`host=1a` of node 2 in pg_dist_poolinfo"), "{problem:?}");
    }
}

proptest! {
    /// Citus refuses two rows with one address, also within a transaction.
    #[test]
    fn a_route_keeps_the_addresses_unique_and_the_other_primaries(targets in prop::collection::vec((0..3_u32, 0..8_usize), 1..20)) {
        let mut metadata = metadata("+0a 0b +1a 1b 1c +2a");
        for (group, host) in targets {
            let target = at(["0a", "0b", "1a", "1b", "1c", "1d", "2a", "2b"][host]);
            let others = |all: &CitusMetadata| {
                Vec::from_iter(all.nodes.iter().filter(|row| row.is_primary && row.group != group).cloned())
            };
            let before = others(&metadata);
            let Ok(moves) = moves_to(&metadata, group, &target) else {
                prop_assert!(before.iter().any(|row| row.address == target));
                continue;
            };
            for (id, address) in moves {
                prop_assert!(metadata.nodes.iter().all(|row| row.address != address));
                metadata.nodes.iter_mut().find(|row| row.id == id).unwrap().address = address;
            }
            prop_assert_eq!(&metadata.primary(group).unwrap().address, &target);
            prop_assert_eq!(others(&metadata), before);
        }
    }
}
