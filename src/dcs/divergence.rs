//! Servers of etcd whose keys differ. If most servers return from images and another one does not, they have applied
//! different entries under the same indexes. Raft does not notice that, and members see different leaders. Pure.

/// A server reads its revision and its Raft index one after the other, so they may differ by a few writes.
const WRITES_BETWEEN: u64 = 2;

/// In how many rounds of requests a server must differ from the others.
pub const ROUNDS: usize = 3;

/// How far a server has applied the Raft log, and the revision of its keys there.
#[derive(Clone, Copy, Debug)]
pub struct Applied {
    index: u64,
    revision: i64,
}

impl Applied {
    /// `None`: the server reports no index, as before version 3.4.
    pub fn new(index: u64, revision: i64) -> Option<Self> {
        (index > 0).then_some(Self { index, revision })
    }
}

/// The servers that contradict at least half of the others. An entry of the log adds one revision at most, so the
/// revisions of two servers with the same log differ by no more than their indexes.
pub fn contradicting<'a>(servers: &[(&'a str, Applied)]) -> Vec<&'a str> {
    let differ = |a: Applied, b: Applied| a.revision.abs_diff(b.revision) > a.index.abs_diff(b.index) + WRITES_BETWEEN;
    let others = |own: Applied| servers.iter().filter(|(_, other)| differ(own, *other)).count();
    servers.iter().filter(|(_, own)| others(*own) * 2 >= servers.len()).map(|(name, _)| *name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_other_keys_is_told_from_one_that_lags() {
        for (case, states, expected) in [
            ("alone", &[(10, 5)][..], &[][..]),
            ("equal", &[(10, 5), (10, 5), (10, 5)], &[]),
            ("one lags", &[(1910, 1007), (1000, 100), (1910, 1007)], &[]),
            ("a write in between", &[(10, 5), (10, 6), (10, 5)], &[]),
            ("one has more", &[(1910, 1007), (1910, 1651), (1910, 1007)], &["b"]),
            ("one has less", &[(1910, 900), (1911, 1008), (1910, 1007)], &["a"]),
            ("two that differ", &[(1910, 1007), (1910, 1651)], &["a", "b"]),
            ("two of five", &[(90, 50), (90, 70), (90, 50), (90, 70), (90, 50)], &["b", "d"]),
        ] {
            let applied = states.iter().map(|&(index, revision)| Applied { index, revision });
            let servers: Vec<_> = ["a", "b", "c", "d", "e"].into_iter().zip(applied).collect();
            assert_eq!(contradicting(&servers), expected, "{case}");
        }
    }
}
