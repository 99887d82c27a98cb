//! The term for which a primary may lead without the DCS, stored beside its data for the next agent.
//!
//! A new agent that starts while the DCS is unreachable cannot read the list of members there. But every member has
//! promised its predecessor not to lead before a certain time. Until then no other member can have been elected, so
//! until then the new agent may send the same request to the same members. The stored term is void after that time,
//! after a restart of the machine, and once the DCS has answered, because the list of members may change from then on.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use pgherd_cluster::{MemberName, as_ms};
use pgherd_config::dynamic::lease_margin;
use pgherd_io::clock::since_boot;

use super::lease::RequestInstant;

/// File name in the data directory. The name is pgherd's own: Patroni has no such file, since its agents wait for the
/// DCS.
const FILE: &str = "pgherd.failsafe.json";

/// Linux's random identifier of the current boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Proof that every member accepted this primary without the DCS.
#[derive(Clone, Debug)]
pub struct FailsafeTerm {
    /// All members of the failsafe topology, this one included, with their REST addresses.
    pub members: BTreeMap<MemberName, String>,
    /// The time just before the members were last asked. All of them have accepted.
    pub requested_at: RequestInstant,
    /// How long the members' promises last, counted from `requested_at`.
    pub ttl: Duration,
}

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct StoredTerm {
    name: MemberName,
    boot_id: String,
    asked_ms_since_boot: u64,
    ttl_ms: u64,
    members: BTreeMap<MemberName, String>,
}

impl FailsafeTerm {
    /// How long no other member can have been elected and the server need not be stopped; `None`: the term is over.
    pub fn remaining(&self) -> Option<Duration> {
        let held = self.ttl.saturating_sub(lease_margin(self.ttl));
        let awake = (self.requested_at.at() + held).saturating_duration_since(Instant::now());
        let remaining = (self.requested_at.since_boot() + held).saturating_sub(since_boot()).min(awake);
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Stores the term in this directory.
    pub(crate) fn write(&self, dir: &Path, name: &MemberName) -> io::Result<()> {
        let stored = StoredTerm {
            name: name.clone(),
            boot_id: boot_id()?,
            asked_ms_since_boot: as_ms(self.requested_at.since_boot()),
            ttl_ms: as_ms(self.ttl),
            members: self.members.clone(),
        };
        // No `fsync`: the term is void after a restart of the machine.
        let new = dir.join(format!("{FILE}.new"));
        fs::write(&new, serde_json::to_string(&stored)?)?;
        fs::rename(&new, dir.join(FILE))
    }

    /// Reads the term that an earlier agent of this name stored; `None` if it is void.
    pub(crate) fn read(dir: &Path, name: &MemberName) -> Option<Self> {
        let stored: StoredTerm = serde_json::from_str(&fs::read_to_string(dir.join(FILE)).ok()?).ok()?;
        let is_ours = stored.name == *name && stored.boot_id == boot_id().ok()? && stored.members.contains_key(name);
        let requested_at = RequestInstant::from_boot_time(Duration::from_millis(stored.asked_ms_since_boot))?;
        let term = Self { members: stored.members, requested_at, ttl: Duration::from_millis(stored.ttl_ms) };
        term.remaining().filter(|_| is_ours)?;
        Some(term)
    }

    /// Deletes the file.
    pub(crate) fn remove(dir: &Path) -> io::Result<()> {
        match fs::remove_file(dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the identifier of the current boot.
pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string(BOOT_ID)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(ttl: u64) -> FailsafeTerm {
        let members = ["a", "b"].map(|name| (name.into(), format!("http://{name}"))).into();
        FailsafeTerm { members, requested_at: RequestInstant::now(), ttl: Duration::from_secs(ttl) }
    }

    #[test]
    fn a_stored_term_is_valid_for_its_owner_until_another_member_may_lead() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = ("a".into(), "b".into());
        assert!(FailsafeTerm::read(dir.path(), &a).is_none());
        let given = term(300);
        given.write(dir.path(), &a).unwrap();
        let found = FailsafeTerm::read(dir.path(), &a).unwrap();
        assert_eq!((&found.members, found.ttl), (&given.members, given.ttl));
        let early = given.requested_at.since_boot().saturating_sub(found.requested_at.since_boot());
        assert!(early < Duration::from_millis(1), "cut to whole milliseconds, never later: {early:?}");
        // Five sixths of the ttl, like the deadline of a lease.
        assert!(
            found.remaining().is_some_and(|remaining| remaining <= Duration::from_secs(250)),
            "{:?}",
            found.remaining()
        );
        assert!(FailsafeTerm::read(dir.path(), &b).is_none(), "a clone has its source's file");

        term(1).write(dir.path(), &a).unwrap();
        assert!(FailsafeTerm::read(dir.path(), &a).is_none(), "over");
        let foreign = FailsafeTerm { members: [("b".into(), String::new())].into(), ..term(300) };
        foreign.write(dir.path(), &a).unwrap();
        assert!(FailsafeTerm::read(dir.path(), &a).is_none(), "this member is not in the list");
        let file = dir.path().join(FILE);
        given.write(dir.path(), &a).unwrap();
        let earlier = fs::read_to_string(&file).unwrap().replace(&boot_id().unwrap(), "another");
        fs::write(&file, earlier).unwrap();
        assert!(FailsafeTerm::read(dir.path(), &a).is_none(), "the machine was restarted");
        let future = fs::read_to_string(&file).unwrap().replace("another", &boot_id().unwrap());
        let at = given.requested_at.since_boot().as_millis().to_string();
        fs::write(&file, future.replace(&at, "99999999999999")).unwrap();
        assert!(FailsafeTerm::read(dir.path(), &a).is_none(), "not yet asked");
        fs::write(&file, "{").unwrap();
        assert!(FailsafeTerm::read(dir.path(), &a).is_none());

        FailsafeTerm::remove(dir.path()).unwrap();
        FailsafeTerm::remove(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<StoredTerm>(FILE);
    }
}
