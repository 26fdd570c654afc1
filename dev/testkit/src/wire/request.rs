//! Builders for the common store requests. Set any other field with the struct update syntax.

use proto::kvrpcpb::{
    BatchRollbackRequest, CommitRequest, Context, GetRequest, Mutation, Op, PessimisticLockRequest,
    PrewriteRequest, RawGetRequest, RawPutRequest, ResolveLockRequest,
};
use types::Bytes;

/// The default lock TTL of TiKV's clients.
const LOCK_TTL_MS: u64 = 3000;

/// Builds a mutation from text.
pub fn mutation(op: Op, key: &'static str, value: &'static str) -> Mutation {
    Mutation { value: value.into(), ..key_op(op, key.into()) }
}

/// Builds a mutation that sets `key` to `value`.
pub fn put(key: Bytes, value: Bytes) -> Mutation {
    Mutation { value, ..key_op(Op::Put, key) }
}

/// Builds a mutation without a value.
pub fn key_op(op: Op, key: Bytes) -> Mutation {
    Mutation { op: op.into(), key, ..Mutation::default() }
}

/// Builds a read of `key` at the timestamp `version`.
pub fn get(context: Option<Context>, key: Bytes, version: u64) -> GetRequest {
    GetRequest { context, key, version, ..Default::default() }
}

/// Builds a prewrite with a TTL of three seconds. The first mutation has the primary key.
pub fn prewrite(
    context: Option<Context>,
    start_version: u64,
    mutations: Vec<Mutation>,
) -> PrewriteRequest {
    PrewriteRequest {
        context,
        primary_lock: mutations[0].key.clone(),
        mutations,
        start_version,
        lock_ttl: LOCK_TTL_MS,
        ..Default::default()
    }
}

/// Builds a request that locks `key` as the primary key, at the start timestamp and with a TTL of
/// three seconds.
pub fn pessimistic_lock(
    context: Option<Context>,
    start_version: u64,
    key: Bytes,
) -> PessimisticLockRequest {
    PessimisticLockRequest {
        context,
        mutations: vec![key_op(Op::PessimisticLock, key.clone())],
        primary_lock: key,
        start_version,
        for_update_ts: start_version,
        lock_ttl: LOCK_TTL_MS,
        ..Default::default()
    }
}

/// Builds a commit of prewritten `keys`.
pub fn commit(
    context: Option<Context>,
    start_version: u64,
    commit_version: u64,
    keys: Vec<Bytes>,
) -> CommitRequest {
    CommitRequest { context, start_version, commit_version, keys, ..Default::default() }
}

/// Builds a rollback of `keys`.
pub fn rollback(
    context: Option<Context>,
    start_version: u64,
    keys: Vec<Bytes>,
) -> BatchRollbackRequest {
    BatchRollbackRequest { context, start_version, keys, ..Default::default() }
}

/// Builds a request that commits a transaction's locks in one region, or rolls them back if
/// `commit_version` is 0.
pub fn resolve_lock(
    context: Option<Context>,
    start_version: u64,
    commit_version: u64,
) -> ResolveLockRequest {
    ResolveLockRequest { context, start_version, commit_version, ..Default::default() }
}

/// Builds a raw read in the default column family.
pub fn raw_get(context: Option<Context>, key: Bytes) -> RawGetRequest {
    RawGetRequest { context, key, ..Default::default() }
}

/// Builds a raw write in the default column family.
pub fn raw_put(context: Option<Context>, key: Bytes, value: Bytes) -> RawPutRequest {
    RawPutRequest { context, key, value, ..Default::default() }
}
