//! Invitations for new hosts. Each is an operation, so every DCS stores them, and `op list` shows who has made them.
//!
//! The record contains no secret. A token proves its time [`InvitationRecord::until`] with the key of the cluster's CA,
//! and is valid only while a record with this time allows it.

use serde::{Deserialize, Serialize};

use crate::access::digest;

use super::{Operation, OperationOutcome, OperationResult, Operations};

/// How long an invitation is valid unless the operator chooses another time, in seconds.
pub const USUAL_SECONDS: u32 = 3600;

/// How many hosts may use an invitation unless the operator chooses another number.
pub const USUAL_USES: u8 = 4;

/// How many hosts may use an invitation at most. Each one is in the record.
pub const MAX_USES: u8 = 32;

/// What the cluster knows of an invitation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRecord {
    /// Its end, in seconds since the epoch. No other invitation has the same.
    pub until: u32,
    /// How many hosts may use it.
    pub uses: u8,
    /// The hosts that have used it, each with name and address.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// The digest of each host's random number, by which its repeated request is recognised.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nonces: Vec<String>,
    /// An operator has ended it.
    #[serde(default)]
    pub is_revoked: bool,
    /// If it is for the first host of a second site: the name of the cluster's own site, and that of the new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<[String; 2]>,
}

/// Why a member does not accept a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInvitation {
    /// It is for another cluster, or was changed.
    #[error("this token does not belong to the cluster")]
    Foreign,
    /// Its time is over.
    #[error("this invitation is not valid any more")]
    Expired,
    /// An operator has ended it.
    #[error("this invitation was revoked")]
    Revoked,
    /// As many hosts have joined as it allows.
    #[error("this invitation is used up")]
    UsedUp,
    /// Later invitations have displaced its record, or the DCS has lost it.
    #[error("the cluster has no record of this invitation any more")]
    Unrecorded,
}

impl InvitationRecord {
    /// Whether a further host could use it at this time, in seconds since the epoch.
    pub fn is_open(&self, now: i64) -> bool {
        !self.is_revoked && now <= i64::from(self.until) && self.hosts.len() < usize::from(self.uses)
    }
}

impl Operations {
    /// The invitations, oldest first.
    pub fn invitations(&self) -> impl Iterator<Item = (&Operation, &InvitationRecord)> {
        self.0.iter().filter_map(|operation| Some((operation, operation.invitation.as_ref()?)))
    }

    /// Records that this operation invites hosts, for some seconds from its beginning. Returns the end.
    pub fn invite(&mut self, operation: &Operation, seconds: u64, uses: u8) -> u32 {
        let wanted = u64::try_from(operation.at_ms / 1000).unwrap_or_default().saturating_add(seconds);
        // The margin leaves room for as many invitations as are recorded.
        let wanted = u32::try_from(wanted).unwrap_or(u32::MAX).min(u32::MAX - 1000);
        let is_free = |until: &u32| self.invitations().all(|(_, known)| known.until != *until);
        let until = (wanted..u32::MAX).find(is_free).unwrap_or(u32::MAX);
        self.put(Operation {
            outcome: Some(OperationOutcome { at_ms: operation.at_ms, result: OperationResult::Done, message: None }),
            invitation: Some(InvitationRecord { until, uses, ..operation.invitation.clone().unwrap_or_default() }),
            ..operation.clone()
        });
        until
    }

    /// Counts a host as a use of the invitation with this end, and returns the ID of that invitation. A request with
    /// the `nonce` and the host of an earlier one is the same use: a name and an address could be claimed by anyone.
    pub fn use_invitation(&mut self, until: u32, host: &str, nonce: Option<&str>) -> Result<String, InvalidInvitation> {
        let mut records = self.0.iter_mut().filter_map(|it| Some((&it.id, it.invitation.as_mut()?)));
        let (id, record) = records.find(|(_, record)| record.until == until).ok_or(InvalidInvitation::Unrecorded)?;
        if record.is_revoked {
            return Err(InvalidInvitation::Revoked);
        }
        let nonce = nonce.map(|nonce| digest(&format!("{nonce} {host}"))[..32].to_owned());
        if nonce.as_ref().is_some_and(|nonce| record.nonces.contains(nonce)) {
            return Ok(id.clone());
        }
        if record.hosts.len() >= usize::from(record.uses.min(MAX_USES)) {
            return Err(InvalidInvitation::UsedUp);
        }
        record.hosts.push(host.to_owned());
        record.nonces.extend(nonce);
        Ok(id.clone())
    }

    /// Ends all invitations. Returns how many were open at this time, in seconds since the epoch.
    pub fn revoke_invitations(&mut self, now: i64) -> usize {
        let open = self.invitations().filter(|(_, record)| record.is_open(now)).count();
        self.0.iter_mut().filter_map(|it| it.invitation.as_mut()).for_each(|record| record.is_revoked = true);
        open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(id: usize) -> Operation {
        Operation { id: id.to_string(), at_ms: 1_000_000, command: "invite".to_owned(), ..Operation::default() }
    }

    #[test]
    fn each_host_counts_once_until_the_invitation_is_used_up_or_revoked() {
        let mut operations = Operations::default();
        let (first, second) = (operations.invite(&operation(1), 60, 2), operations.invite(&operation(2), 60, 2));
        assert_eq!((first, second), (1_060, 1_061));
        for (host, nonce, is_accepted) in [
            ("a", Some("1"), true),
            ("a", Some("1"), true),
            ("b", None, true),
            ("c", Some("3"), false),
            ("a", Some("1"), true),
            ("a", Some("2"), false),
            ("a", None, false),
            ("b", None, false),
            ("c", Some("1"), false),
        ] {
            let expected = if is_accepted { Ok("1".to_owned()) } else { Err(InvalidInvitation::UsedUp) };
            assert_eq!(operations.use_invitation(first, host, nonce), expected, "{host} {nonce:?}");
        }
        assert_eq!(operations.use_invitation(7, "a", None), Err(InvalidInvitation::Unrecorded));
        assert_eq!(Operations::read(&operations.to_bytes()), operations);
        assert_eq!(operations.clone().revoke_invitations(1_062), 0, "expired");
        assert_eq!(operations.revoke_invitations(1_061), 1);
        assert_eq!(operations.use_invitation(first, "a", None), Err(InvalidInvitation::Revoked));
        let third = operations.invite(&operation(3), 60, 1);
        assert_eq!((third, operations.use_invitation(third, "a", None)), (1_062, Ok("3".to_owned())));
        assert!(operations.invite(&operation(4), u64::MAX, 1) < operations.invite(&operation(5), u64::MAX, 1));
    }

    #[test]
    fn other_commands_do_not_displace_an_invitation() {
        let mut operations = Operations::default();
        let until = operations.invite(&operation(0), 60, 1);
        (1..100).for_each(|id| operations.put(Operation { steps: vec!["x".repeat(200); 20], ..operation(id) }));
        assert_eq!(operations.use_invitation(until, "a", None), Ok("0".to_owned()));
    }
}
