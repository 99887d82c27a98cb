//! The proof that the lease of the leader key was renewed.
//!
//! etcd counts a lease down in the memory of one server, its raft leader. `LeaseKeepAlive` restarts this count and is
//! not replicated. A server that was isolated or suspended may still act as the raft leader: it answers yes from its
//! own memory while its successor continues to count and finally deletes the key. (Before 3.5.13 etcd never contacts
//! the other servers for this; later versions do so only when they notice that they were suspended.) So the response
//! alone proves nothing. This is the proof:
//!
//! 1. The keep-alive request is answered. The header of the response contains the raft term of the last entry that this
//!    server had applied *before* it forwarded the request to the raft leader that it knows: term `t`.
//! 2. **After that response** a request is sent that needs a majority (a write, or a linearizable read) and finds that
//!    the leader key has our name and this lease. Its header contains the term that had been applied by then.
//! 3. Both terms are equal. So the majority followed the raft leader of term `t` after the keep-alive request was
//!    answered. No leader of a later term can have been elected before, because every two majorities have a server in
//!    common. A leader of an earlier term cannot have answered either, because a server stops counting leases before it
//!    applies an entry of a term in which it does not lead. So the raft leader of term `t` has restarted the count.
//!
//! A raft leader that is elected later starts with the full TTL, which ends even later. The lease therefore exists for
//! at least one TTL, counted from the moment before the keep-alive request was sent.
//!
//! If the terms differ, there was an election in between, or the first server was isolated: the lease is renewed again.
//! A lease that was granted by the same call needs no proof, because grants are replicated.
//!
//! The request that needs a majority is the one that publishes `/status` if there is a new one. So the proof costs no
//! more requests than trusting the keep-alive response.

use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_client::proto::{PbPutRequest, PbResponseHeader};
use tokio::time::Instant;

use super::pool::{PoolResponse, StoreOperation};
use super::{Etcd3, LEASE_TRIES, request};
use crate::DcsError;
use crate::layout::{KeyValue, session_of_lease, write};
use pgherd_cluster::Status;

/// The pause before the next try after the servers refused to renew the lease or to read the leader key.
const REFUSED_PAUSE: Duration = Duration::from_millis(300);

/// The ID of the etcd cluster that responded, and the raft term of the last entry that the server had applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RaftTerm {
    cluster: u64,
    term: u64,
}

impl RaftTerm {
    /// Reads cluster and term from the header of a response.
    pub(super) fn of(header: Option<&PbResponseHeader>) -> Self {
        header.map_or(Self { cluster: 0, term: 0 }, |it| Self { cluster: it.cluster_id, term: it.raft_term })
    }
}

/// A lease and the term in which it was renewed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub(super) lease: i64,
    /// The term of the keep-alive response. `None`: the lease was just granted.
    renewed_in: Option<RaftTerm>,
}

impl Renewal {
    /// A new lease, which a majority has granted.
    pub(super) fn granted(lease: i64) -> Self {
        Self { lease, renewed_in: None }
    }

    /// A renewal that a single server has confirmed.
    pub(super) fn kept_alive(lease: i64, header: Option<&PbResponseHeader>) -> Self {
        Self { lease, renewed_in: Some(RaftTerm::of(header)) }
    }

    /// Whether the renewal is proven by a later response of a majority in this term.
    fn is_proven_by(&self, confirmed_in: RaftTerm) -> bool {
        self.renewed_in.is_none_or(|term| term == confirmed_in)
    }
}

/// The owner of the leader key.
enum KeyOwnership {
    /// This member, with its current lease.
    Held,
    /// This member with another lease; or the key is absent.
    Detached,
    /// Another member.
    Foreign,
}

impl Etcd3 {
    /// Ensures that the lease was renewed, after the leader key was written with it in the term `confirmed_in`. If the
    /// terms do not prove that, the lease is renewed again. `false`: the key belongs to another member now.
    pub(super) async fn ensure_renewed(
        &self,
        operation: &StoreOperation,
        renewal: &Renewal,
        confirmed_in: RaftTerm,
    ) -> Result<bool, DcsError> {
        if renewal.is_proven_by(confirmed_in) { Ok(true) } else { self.hold_leader_key(operation, None).await }
    }

    /// Renews the lease of the leader key, with proof. The key is attached to this lease if it is absent, or belongs to
    /// this member with another lease. `status` is written while this member holds the key. `false`: the key belongs to
    /// another member.
    pub(super) async fn hold_leader_key(
        &self,
        operation: &StoreOperation,
        status: Option<&Status>,
    ) -> Result<bool, DcsError> {
        let mut status = status.map(|status| request::put(&self.layout.key("status"), &write::status(status), 0));
        let mut tries = 0;
        while tries < LEASE_TRIES {
            match self.try_hold_leader_key(operation, &mut status).await {
                // Changed passwords and permissions reach one server after the other. The lease continues in the
                // meantime.
                Err(DcsError::Refused { .. } | DcsError::Denied { .. })
                    if operation.deadline > Instant::now() + 2 * REFUSED_PAUSE =>
                {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
                Ok(None) => tries += 1,
                Ok(Some(is_ours)) => return Ok(is_ours),
                Err(error) => return Err(error),
            }
        }
        Err(DcsError::unavailable(format!(
            "{}: no majority of etcd has confirmed the renewal of the lease",
            operation.what
        )))
    }

    /// One try. `None`: it did not prove the renewal. `status` is not written after the proof: if that failed, the
    /// caller would not learn of the renewal.
    async fn try_hold_leader_key(
        &self,
        operation: &StoreOperation,
        status: &mut Option<PbPutRequest>,
    ) -> Result<Option<bool>, DcsError> {
        let me = self.me(operation.what)?.as_bytes();
        let key = self.layout.key("leader");
        let renewal = self.refresh_lease(operation).await?;
        operation.require_time()?;
        let (ownership, confirmed_in) = self.key_ownership(operation, me, renewal.lease, status).await?;
        let (renewal, confirmed_in) = match ownership {
            KeyOwnership::Held => (renewal, confirmed_in),
            KeyOwnership::Foreign => return Ok(Some(false)),
            KeyOwnership::Detached => {
                let attach = |lease| {
                    let mut request = request::reattach(&key, me, lease, status.clone());
                    if self.leaves_key_absent.load(Ordering::Acquire) {
                        request.failure.clear();
                    }
                    request
                };
                let (reply, renewal) = self.call_with_lease(operation, attach).await?;
                if !request::is_reattached(&reply.response) {
                    return Ok(Some(false));
                }
                *status = None;
                (renewal, RaftTerm::of(reply.response.header.as_ref()))
            }
        };
        Ok(renewal.is_proven_by(confirmed_in).then_some(true))
    }

    /// Reads the owner of the leader key from a majority. Clears `status` when it is written or cannot be written.
    async fn key_ownership(
        &self,
        operation: &StoreOperation,
        me: &[u8],
        lease: i64,
        status: &mut Option<PbPutRequest>,
    ) -> Result<(KeyOwnership, RaftTerm), DcsError> {
        let key = self.layout.key("leader");
        let of = |found: Option<KeyValue>| match found {
            Some(kv) if kv.value != me => KeyOwnership::Foreign,
            Some(kv) if kv.session == session_of_lease(lease) => KeyOwnership::Held,
            _ => KeyOwnership::Detached,
        };
        if let Some(put) = status.clone() {
            match self.call(&request::put_while_held(&key, me, lease, put), operation).await {
                Ok(PoolResponse { response, .. }) => {
                    let term = RaftTerm::of(response.header.as_ref());
                    if response.succeeded {
                        *status = None;
                        return Ok((KeyOwnership::Held, term));
                    }
                    return Ok((of(request::key_read_instead(response)), term));
                }
                // A full etcd accepts no writes, but leases and reads still work, so the leader continues.
                Err(error @ (DcsError::Refused { .. } | DcsError::Denied { .. })) => {
                    tracing::warn!(error = error.field(), "the status could not be published");
                    *status = None;
                }
                Err(error) => return Err(error),
            }
        }
        let response = self.call(&request::read(&key), operation).await?.response;
        let term = RaftTerm::of(response.header.as_ref());
        Ok((of(response.kvs.into_iter().next().and_then(request::key_value)), term))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, raft_term: u64) -> PbResponseHeader {
        PbResponseHeader { cluster_id, raft_term, ..PbResponseHeader::default() }
    }

    #[test]
    fn a_later_majority_response_in_the_same_term_proves_the_renewal() {
        let kept_alive = Renewal::kept_alive(7, Some(&header(1, 4)));
        assert!(kept_alive.is_proven_by(RaftTerm::of(Some(&header(1, 4)))));
        assert!(!kept_alive.is_proven_by(RaftTerm::of(Some(&header(1, 5)))), "perhaps a former raft leader responded");
        assert!(!kept_alive.is_proven_by(RaftTerm::of(Some(&header(2, 4)))), "another etcd cluster");
        assert!(Renewal::granted(7).is_proven_by(RaftTerm::of(Some(&header(1, 5)))), "grants are replicated");
    }
}
