//! The gRPC requests, with one trait for all of them, and the transactions.

use etcd_client::proto::{
    PbAuthenticateRequest, PbAuthenticateResponse, PbCompare, PbDeleteRequest, PbDeleteResponse, PbLeaseGrantRequest,
    PbLeaseGrantResponse, PbLeaseKeepAliveRequest, PbLeaseKeepAliveResponse, PbLeaseTimeToLiveRequest,
    PbLeaseTimeToLiveResponse, PbMemberListRequest, PbMemberListResponse, PbPutRequest, PbPutResponse, PbRangeRequest,
    PbRangeResponse, PbResponseHeader, PbStatusRequest, PbStatusResponse, PbTargetUnion, PbTxnOpRequest,
    PbTxnOpResponse, PbTxnRequest, PbTxnRequestOp, PbTxnResponse,
};
use tonic_prost::prost::Message;

use crate::layout::{KeyValue, range_end, session_of_lease};
use pgherd_cluster::Version;

/// A request with a single response.
pub(super) trait GrpcRequest: Message + Clone + 'static {
    /// The type of the response.
    type Response: Message + Default + 'static;
    /// The path of the gRPC method.
    const PATH: &'static str;
    /// The method is a stream, with one response to each request.
    const IS_STREAM: bool = false;
    /// The request changes the store. If its response is lost, the outcome is unknown.
    const IS_WRITE: bool = true;
    fn header(response: &Self::Response) -> Option<&PbResponseHeader>;
    /// The effect of the request on the keys.
    fn effect(_response: &Self::Response) -> WriteEffect {
        WriteEffect::None
    }
}

/// The effect of a request on the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteEffect {
    /// The request changed no key and had no failed condition.
    None,
    /// The request changed keys and created this revision.
    Written(i64),
    /// A condition did not hold, so nothing was changed.
    Conflict,
}

macro_rules! request {
    ($request:ty, $response:ty, $path:literal $(, $name:ident = $value:literal)* $(; $effect:expr)?) => {
        impl GrpcRequest for $request {
            type Response = $response;
            const PATH: &'static str = $path;
            $(const $name: bool = $value;)*
            fn header(response: &Self::Response) -> Option<&PbResponseHeader> {
                response.header.as_ref()
            }
            $(fn effect(response: &Self::Response) -> WriteEffect {
                $effect(response)
            })?
        }
    };
}

request!(PbRangeRequest, PbRangeResponse, "/etcdserverpb.KV/Range", IS_WRITE = false);
request!(PbPutRequest, PbPutResponse, "/etcdserverpb.KV/Put"; put_effect);
request!(PbDeleteRequest, PbDeleteResponse, "/etcdserverpb.KV/DeleteRange"; delete_effect);
request!(PbTxnRequest, PbTxnResponse, "/etcdserverpb.KV/Txn"; txn_effect);
request!(PbLeaseGrantRequest, PbLeaseGrantResponse, "/etcdserverpb.Lease/LeaseGrant");
request!(PbLeaseKeepAliveRequest, PbLeaseKeepAliveResponse, "/etcdserverpb.Lease/LeaseKeepAlive", IS_STREAM = true);
request!(PbLeaseTimeToLiveRequest, PbLeaseTimeToLiveResponse, "/etcdserverpb.Lease/LeaseTimeToLive", IS_WRITE = false);
request!(PbMemberListRequest, PbMemberListResponse, "/etcdserverpb.Cluster/MemberList", IS_WRITE = false);
request!(PbStatusRequest, PbStatusResponse, "/etcdserverpb.Maintenance/Status", IS_WRITE = false);
request!(PbAuthenticateRequest, PbAuthenticateResponse, "/etcdserverpb.Auth/Authenticate", IS_WRITE = false);

fn put_effect(response: &PbPutResponse) -> WriteEffect {
    WriteEffect::Written(revision(response.header.as_ref()))
}

/// Deleting an absent key creates no revision.
fn delete_effect(response: &PbDeleteResponse) -> WriteEffect {
    if response.deleted > 0 { WriteEffect::Written(revision(response.header.as_ref())) } else { WriteEffect::None }
}

fn txn_effect(response: &PbTxnResponse) -> WriteEffect {
    match (has_written(response), response.succeeded) {
        (true, _) => WriteEffect::Written(revision(response.header.as_ref())),
        (false, true) => WriteEffect::None,
        (false, false) => WriteEffect::Conflict,
    }
}

fn has_written(response: &PbTxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(PbTxnOpResponse::ResponsePut(_)) => true,
        Some(PbTxnOpResponse::ResponseDeleteRange(response)) => response.deleted > 0,
        Some(PbTxnOpResponse::ResponseTxn(inner)) => has_written(inner),
        _ => false,
    })
}

/// Reads all keys below a prefix. A serializable read is answered by a single server, even without quorum.
pub(super) fn read_prefix(prefix: &str, serializable: bool) -> PbRangeRequest {
    PbRangeRequest { key: prefix.into(), range_end: range_end(prefix), serializable, ..PbRangeRequest::default() }
}

/// Reads the keys below a prefix without their values.
pub(super) fn read_names(prefix: &str) -> PbRangeRequest {
    PbRangeRequest { keys_only: true, ..read_prefix(prefix, false) }
}

/// Reads one key as the majority has it.
pub(super) fn read(key: &str) -> PbRangeRequest {
    PbRangeRequest { key: key.into(), ..PbRangeRequest::default() }
}

/// Writes a key.
pub(super) fn put(key: &str, value: &[u8], lease: i64) -> PbPutRequest {
    PbPutRequest { key: key.into(), value: value.to_vec(), lease, ..PbPutRequest::default() }
}

pub(super) fn delete(key: &str) -> PbDeleteRequest {
    PbDeleteRequest { key: key.into(), ..PbDeleteRequest::default() }
}

/// Deletes all keys below a prefix.
pub(super) fn delete_prefix(prefix: &str) -> PbDeleteRequest {
    PbDeleteRequest { key: prefix.into(), range_end: range_end(prefix), ..PbDeleteRequest::default() }
}

/// Writes a key if it is absent.
pub(super) fn create(key: &str, value: &[u8], lease: i64) -> PbTxnRequest {
    txn(is_absent(key), put_op(key, value, lease), None)
}

/// Adds the condition that another key has this version (`None`: is absent).
pub(super) fn while_unchanged(mut request: PbTxnRequest, key: &str, version: Option<Version>) -> PbTxnRequest {
    request.compare.push(version.map_or_else(|| is_absent(key), |version| is_version(key, version)));
    request
}

/// Writes a key if its version is still this one.
pub(super) fn compare_and_put(key: &str, value: &[u8], expected: Version) -> PbTxnRequest {
    txn(is_version(key, expected), put_op(key, value, 0), None)
}

/// Writes a key unchanged if it has this value and version, and this lease if one is given.
pub(super) fn renumber(key: &str, value: &[u8], lease: Option<i64>, expected: Version) -> PbTxnRequest {
    let unchanged = op(PbTxnOpRequest::RequestPut(PbPutRequest { ignore_lease: true, ..put(key, value, 0) }));
    let mut request = txn(is_version(key, expected), unchanged, None);
    request.compare.push(is_value(key, value));
    request.compare.extend(lease.map(|lease| compare(key, 4, PbTargetUnion::Lease(lease))));
    request
}

/// Deletes a key if its version is still this one.
pub(super) fn compare_and_delete(key: &str, expected: Version) -> PbTxnRequest {
    txn(is_version(key, expected), op(PbTxnOpRequest::RequestDeleteRange(delete(key))), None)
}

/// Deletes a key if it has this value.
pub(super) fn delete_if_value(key: &str, value: &[u8]) -> PbTxnRequest {
    txn(is_value(key, value), op(PbTxnOpRequest::RequestDeleteRange(delete(key))), None)
}

/// Attaches a key to a new lease if it still has this value, or creates it if it is absent. In both cases `other` is
/// written as well. See [`is_reattached`].
pub(super) fn reattach(key: &str, value: &[u8], lease: i64, other: Option<PbPutRequest>) -> PbTxnRequest {
    let other = other.map(|put| op(PbTxnOpRequest::RequestPut(put)));
    let mut if_absent = create(key, value, lease);
    if_absent.success.extend(other.clone());
    let otherwise = op(PbTxnOpRequest::RequestTxn(if_absent));
    let mut request = txn(is_value(key, value), put_op(key, value, lease), Some(otherwise));
    request.success.extend(other);
    request
}

/// Writes a key if another one has this value and lease; otherwise reads the other one. Because it contains a write,
/// the transaction needs a majority in both cases.
pub(super) fn put_while_held(key: &str, value: &[u8], lease: i64, put: PbPutRequest) -> PbTxnRequest {
    let then = op(PbTxnOpRequest::RequestPut(put));
    let mut request = txn(is_value(key, value), then, Some(op(PbTxnOpRequest::RequestRange(read(key)))));
    request.compare.push(compare(key, 4, PbTargetUnion::Lease(lease)));
    request
}

/// The key that [`put_while_held`] has read instead of writing.
pub(super) fn key_read_instead(response: PbTxnResponse) -> Option<KeyValue> {
    match response.responses.into_iter().next()?.response? {
        PbTxnOpResponse::ResponseRange(range) => range.kvs.into_iter().next().and_then(key_value),
        _ => None,
    }
}

/// A transaction without effect that succeeds only for users who may read all keys below `prefix` and write `key`. The
/// servers check the permissions for both branches before the condition, which never holds.
pub(super) fn permission_check(prefix: &str, key: &str) -> PbTxnRequest {
    let never = compare(key, 0, PbTargetUnion::Version(-1));
    let read = op(PbTxnOpRequest::RequestRange(read_prefix(prefix, false)));
    PbTxnRequest { compare: vec![never], success: vec![read, put_op(key, b"", 0)], failure: Vec::new() }
}

/// Whether one of the two branches of [`reattach`] wrote the key.
pub(super) fn is_reattached(response: &PbTxnResponse) -> bool {
    let inner = response.responses.first().and_then(|op| op.response.as_ref());
    response.succeeded || matches!(inner, Some(PbTxnOpResponse::ResponseTxn(inner)) if inner.succeeded)
}

fn txn(compare: PbCompare, then: PbTxnRequestOp, otherwise: Option<PbTxnRequestOp>) -> PbTxnRequest {
    PbTxnRequest { compare: vec![compare], success: vec![then], failure: otherwise.into_iter().collect() }
}

fn op(request: PbTxnOpRequest) -> PbTxnRequestOp {
    PbTxnRequestOp { request: Some(request) }
}

fn put_op(key: &str, value: &[u8], lease: i64) -> PbTxnRequestOp {
    op(PbTxnOpRequest::RequestPut(put(key, value, lease)))
}

/// Creates a condition. The numbers come from etcd's protocol: result 0 is "equal"; targets are 0 version, 1 create
/// revision, 2 mod revision, 3 value, 4 lease.
fn compare(key: &str, target: i32, value: PbTargetUnion) -> PbCompare {
    PbCompare { result: 0, target, key: key.into(), range_end: Vec::new(), target_union: Some(value) }
}

fn is_absent(key: &str) -> PbCompare {
    compare(key, 1, PbTargetUnion::CreateRevision(0))
}

fn is_version(key: &str, expected: Version) -> PbCompare {
    compare(key, 2, PbTargetUnion::ModRevision(i64::try_from(expected.number()).unwrap_or(i64::MAX)))
}

fn is_value(key: &str, value: &[u8]) -> PbCompare {
    compare(key, 3, PbTargetUnion::Value(value.to_vec()))
}

/// The version that a write has given its key.
pub(super) fn version(header: Option<&PbResponseHeader>) -> Version {
    Version::new(revision(header).unsigned_abs())
}

/// The revision of the store at the time of the response.
pub(super) fn revision(header: Option<&PbResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Converts a key. `None`: its name is not valid UTF-8.
pub(super) fn key_value(kv: etcd_client::proto::PbKeyValue) -> Option<KeyValue> {
    let key = String::from_utf8(kv.key).ok()?;
    let version = Version::new(kv.mod_revision.unsigned_abs());
    Some(KeyValue { key, value: kv.value, version, session: session_of_lease(kv.lease) })
}
