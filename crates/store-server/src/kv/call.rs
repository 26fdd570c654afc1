//! The steps that every key-value RPC takes around its handler: admission, the write fence of a
//! standby, and timing. This module also describes each type of request for admission.

use std::{
    any::Any,
    future::poll_fn,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    pin::{Pin, pin},
    time::Duration,
};

use client::wire::BACKUP_SOURCE;
use proto::{coprocessor, kvrpcpb::*, tinykv::kvrpc};
use rpc::{admission::memory_quota::Connection, methods::KvMethod};
use runtime::wait;
use storage::Error;
use store_control::admission::{COST_BYTES, Client, Kind, Lane, Priority, Work};
use tonic::metadata::MetadataMap;
use types::{Bytes, RegionId, TimeStamp};

use super::{
    KvService,
    admission::{Ticket, WORK, is_overloaded, overloaded},
    errors::ErrorResponse,
    standby::{self, FenceGuard},
};
use crate::service::outcome::Outcome;

/// The timeout of a unary call without a deadline. Its client cancels it when it gives up.
const UNARY_TIMEOUT: Duration = Duration::from_secs(60);

type KeyHasher = BuildHasherDefault<DefaultHasher>;

/// What the store keeps of a request after its handler has taken it.
#[derive(Debug)]
pub(crate) struct Call {
    method: KvMethod,
    /// The first key and the number of keys of a prewrite or a rollback. Clients sort the keys, so
    /// the two identify a batch.
    keys: Option<(Bytes, usize)>,
    needs_leader: bool,
    standby_token: Option<u64>,
    pub(crate) lane: Lane,
    pub(crate) work: Work,
}

impl Call {
    /// Describes a request that arrived on the current connection at `arrival`.
    pub(crate) fn new(method: KvMethod, request: &dyn KvRequest, arrival: Duration) -> Call {
        let Summary { context, lane, kind, start_ts, key, bytes } = request.summary();
        let group = context.and_then(|context| context.resource_control_context.as_ref());
        let group_name = group.map_or("", |group| &group.resource_group_name);
        let keyspace = context.zip(key).and_then(|(context, key)| keyspace_of(context, key));

        let client = Client::new(Connection::current_client(), keyspace, group_name);
        let mut work = Work::new(client, kind, arrival);
        work.start_ts = TimeStamp(start_ts);
        work.operation = if start_ts > 0 { start_ts } else { KeyHasher::new().hash_one(key) };
        work.cost += bytes as u64 / COST_BYTES;
        if let Some(context) = context {
            apply_context(&mut work, context);
        }

        let keys = key.zip(key_count(request)).map(|(key, count)| (key.clone(), count));
        let is_replica_read = context.is_some_and(|it| it.replica_read || it.stale_read);
        let standby_token = context.and_then(standby::token_of);
        Call { method, keys, needs_leader: !is_replica_read, standby_token, lane, work }
    }

    /// Takes the deadline of a unary call from its headers, unless the request has stated one.
    pub(crate) fn unary(mut self, headers: &MetadataMap) -> Call {
        let header = || parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?);
        self.work.timeout = self.work.timeout.or_else(header).or(Some(UNARY_TIMEOUT));
        self
    }

    fn keys_hash(&self) -> u64 {
        KeyHasher::new().hash_one(&self.keys)
    }
}

impl KvService {
    /// Runs the `handler` of a call. A rejected call never polls it, and so has no effect.
    pub(crate) async fn serve<A: Outcome>(
        &self,
        call: &Call,
        mut handler: Pin<&mut (dyn Future<Output = A> + Send)>,
    ) -> A {
        let response = pin!(async {
            let admission = self.reads().admission();
            let mut work = call.work;
            if work.kind == Kind::Rollback && admission.is_active() {
                if self.releases_lock(call) {
                    work.kind = Kind::Finishing;
                } else if !self.is_misrouted(call) && admission.is_needless(&work, call.keys_hash())
                {
                    return A::default();
                }
            }

            let is_retried_prewrite = work.is_retry && call.method == KvMethod::KvPrewrite;
            if is_retried_prewrite && !admission.may_retry(&work, call.keys_hash()) {
                return A::aborted(&overloaded());
            }

            let (mut ticket, _fence) = match self.admit(call, &work).await {
                Ok(guards) => guards,
                Err(error) => return self.reject(call, &error),
            };

            poll_fn(|cx| {
                let poll = || WORK.sync_scope(call.work, || handler.as_mut().poll(cx));
                let (poll, notes) = wait::observe(poll);
                if let Some(ticket) = &mut ticket {
                    ticket.on_wait(notes.wait);
                }
                poll
            })
            .await
        });
        self.latency().timed(call.method, call.work.region, response).await
    }

    /// Builds the response to a call that has not started.
    ///
    /// client-go drops its routes if a deadline expires during its sleep after `ServerIsBusy`. It
    /// also leaves the locks of an async commit then. A client that is known to give up therefore
    /// gets an error that ends the operation at once, like a write conflict.
    pub(crate) fn reject<A: ErrorResponse>(&self, call: &Call, error: &Error) -> A {
        let admission = self.reads().admission();

        // Clients ignore the error field of some raw reads.
        let can_abort = call.lane == Lane::Write || call.work.start_ts != TimeStamp::ZERO;
        if !can_abort || !is_overloaded(error) || !admission.is_impatient(&call.work) {
            return A::failed(error);
        }

        if call.method == KvMethod::KvPrewrite {
            admission.on_aborted(&call.work, call.keys_hash());
        }
        A::aborted(error)
    }

    /// Admits a write. A read queues later, and only if it needs the read pool.
    async fn admit(&self, call: &Call, work: &Work) -> Result<(Option<Ticket>, FenceGuard), Error> {
        let admission = self.reads().admission();
        admission.observe(work);
        let ticket = match call.lane {
            // The handler only redirects such a request, so it needs no place in the queue.
            _ if admission.is_active() && self.is_misrouted(call) => {
                admission.admit_misrouted(call.lane, work)?;
                None
            }
            Lane::Write => Some(admission.admit_write(work).await?),
            Lane::Read | Lane::LongRead => None,
        };

        // The fence may have changed while the request was waiting.
        Ok((ticket, self.fence().admit(call.method, call.standby_token)?))
    }

    /// Returns whether others may be waiting for a rollback. Its handler reports any error.
    fn releases_lock(&self, call: &Call) -> bool {
        let Some((key, _)) = &call.keys else { return false };
        self.storage().seems_locked(RegionId(call.work.region), key).unwrap_or(true)
    }

    fn is_misrouted(&self, call: &Call) -> bool {
        let views = self.storage().raft().views();
        call.needs_leader
            && views.inspect(RegionId(call.work.region), |it| it.is_leader()) == Some(false)
    }
}

/// Applies a request's priorities, source and deadline. `max_execution_duration_ms` is no deadline,
/// because client-go sends the timeout of one attempt there, whatever the application allows.
fn apply_context(work: &mut Work, context: &Context) {
    work.priority = match context.priority() {
        CommandPri::Low => Priority::Low,
        CommandPri::Normal => Priority::Normal,
        CommandPri::High => Priority::High,
    };

    // TiDB sends 1, 8 or 16.
    let group = context.resource_control_context.as_ref();
    work.group_priority = match group.map_or(0, |group| group.override_priority) {
        1..=5 => Priority::Low,
        0 | 6..=10 => Priority::Normal,
        11.. => Priority::High,
    };

    let source = &context.request_source;
    let is_bulk_tool = work.priority == Priority::Low && source.starts_with("tinykv_");
    work.kind = match work.kind {
        Kind::New | Kind::Patient if is_bulk_tool || source == BACKUP_SOURCE => Kind::Background,
        kind => kind,
    };

    work.region = context.region_id;
    work.is_retry = context.is_retry_request;
    if context.tinykv_timeout_ms > 0 {
        work.timeout = Some(Duration::from_millis(context.tinykv_timeout_ms.into()));
    }
}

/// Returns the number of keys in a prewrite or a rollback.
fn key_count(request: &dyn Any) -> Option<usize> {
    if let Some(prewrite) = request.downcast_ref::<PrewriteRequest>() {
        return Some(prewrite.mutations.len());
    }
    request.downcast_ref::<BatchRollbackRequest>().map(|rollback| rollback.keys.len())
}

/// Returns the size of a write. The most frequent ones skip their context, which is slow to measure.
fn write_bytes(request: &(impl prost::Message + Any)) -> usize {
    const FIELD_BYTES: usize = 8;

    let keys_bytes = |keys: &[Bytes]| keys.iter().map(|key| FIELD_BYTES + key.len()).sum::<usize>();
    let any: &dyn Any = request;
    if let Some(PrewriteRequest { mutations, secondaries, .. }) = any.downcast_ref() {
        let pairs = mutations.iter().map(|it| FIELD_BYTES + it.key.len() + it.value.len());
        pairs.sum::<usize>() + keys_bytes(secondaries)
    } else if let Some(CommitRequest { keys, .. }) = any.downcast_ref() {
        keys_bytes(keys)
    } else {
        request.encoded_len()
    }
}

/// Reads the keyspace from a key's prefix, because only some clients name it in the context.
fn keyspace_of(context: &Context, key: &[u8]) -> Option<u32> {
    let &[b'r' | b'x', high, middle, low, ..] = key else { return None };
    (context.api_version() == ApiVersion::V2).then(|| u32::from_be_bytes([0, high, middle, low]))
}

/// Parses the value of a `grpc-timeout` header.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "n" => Duration::from_nanos(1),
        "u" => Duration::from_micros(1),
        "m" => Duration::from_millis(1),
        "S" => Duration::from_secs(1),
        "M" => Duration::from_secs(60),
        "H" => Duration::from_secs(3600),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

/// The request of a key-value RPC.
pub(crate) trait KvRequest: Any {
    fn summary(&self) -> Summary<'_>;
}

/// The fields of a request that admission depends on.
pub(crate) struct Summary<'a> {
    context: Option<&'a Context>,
    lane: Lane,
    kind: Kind,
    start_ts: u64,
    /// Any of the request's keys.
    key: Option<&'a Bytes>,
    /// The size of a write, or 0.
    bytes: usize,
}

/// Implements [`KvRequest`]. Each row gives a lane, a kind, a start timestamp and a key.
macro_rules! requests {
    ($($($request:ty),+ => |$it:ident| $lane:ident, $kind:expr, $start_ts:expr, $key:expr;)*) => {$($(
        impl KvRequest for $request {
            fn summary(&self) -> Summary<'_> {
                use Kind::*;

                let $it = self;
                let lane = Lane::$lane;
                let bytes = if lane == Lane::Write { write_bytes(self) } else { 0 };
                let context = $it.context.as_ref();
                Summary { context, lane, kind: $kind, start_ts: $start_ts, key: $key, bytes }
            }
        }
    )+)*};
}

fn first_key(mutations: &[Mutation]) -> Option<&Bytes> {
    mutations.first().map(|mutation| &mutation.key)
}

requests! {
    RawGetRequest, RawGetKeyTtlRequest => |it| Read, New, 0, Some(&it.key);
    RawBatchGetRequest => |it| Read, New, 0, it.keys.first();
    RawScanRequest, kvrpc::RawScanRequest => |it| Read, New, 0, Some(&it.start_key);
    RawBatchScanRequest, RawChecksumRequest
        => |it| Read, New, 0, it.ranges.first().map(|range| &range.start_key);
    RawPutRequest, RawDeleteRequest, RawCasRequest => |it| Write, New, 0, Some(&it.key);
    RawBatchPutRequest => |it| Write, New, 0, it.pairs.first().map(|pair| &pair.key);
    RawBatchDeleteRequest => |it| Write, New, 0, it.keys.first();
    RawDeleteRangeRequest, DeleteRangeRequest => |it| Write, Patient, 0, Some(&it.start_key);

    GetRequest => |it| Read, New, it.version, Some(&it.key);
    BatchGetRequest, BufferBatchGetRequest => |it| Read, New, it.version, it.keys.first();
    ScanRequest => |it| Read, New, it.version, Some(&it.start_key);
    coprocessor::Request => |it| Read, New, it.start_ts, it.ranges.first().map(|range| &range.start);
    ScanLockRequest => |it| Read, Patient, 0, Some(&it.start_key);

    // A pessimistic transaction holds locks after its first request.
    PessimisticLockRequest => |it| Write,
        if it.is_first_lock { New } else { Finishing }, it.start_version, first_key(&it.mutations);
    PrewriteRequest => |it| Write,
        if it.for_update_ts == 0 { New } else { Finishing }, it.start_version, first_key(&it.mutations);
    FlushRequest => |it| Write, Patient, it.start_ts, first_key(&it.mutations);
    CommitRequest, PessimisticRollbackRequest, CheckSecondaryLocksRequest, ResolveLockRequest
        => |it| Write, Finishing, it.start_version, it.keys.first();
    BatchRollbackRequest => |it| Write, Rollback, it.start_version, it.keys.first();
    TxnHeartBeatRequest => |it| Write, Finishing, it.start_version, Some(&it.primary_lock);
    CheckTxnStatusRequest, kvrpc::CheckTxnStatusRequest
        => |it| Write, Finishing, it.lock_ts, Some(&it.primary_key);
    CleanupRequest => |it| Write, Finishing, it.start_version, Some(&it.key);

    // Operators' commands bypass the queue of writes, and go first in the read pool.
    SplitRegionRequest, UnsafeDestroyRangeRequest, PrepareFlashbackToVersionRequest,
    FlashbackToVersionRequest, PhysicalScanLockRequest, MvccGetByKeyRequest, MvccGetByStartTsRequest,
    GetLockWaitInfoRequest, BroadcastTxnStatusRequest, RawCoprocessorRequest
        => |it| Read, Finishing, 0, None;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prewrite(context: Context) -> Call {
        let key = Bytes::from_static(b"x\0\x01\x02key");
        let mutations = vec![Mutation { key, value: vec![0; 5000].into(), ..Default::default() }];
        let request = PrewriteRequest { context: Some(context), mutations, ..Default::default() };
        Call::new(KvMethod::KvPrewrite, &request, Duration::ZERO)
    }

    #[test]
    fn context_gives_tenant_and_priorities() {
        let resource_group_name = "etl".to_owned();
        let group =
            ResourceControlContext { resource_group_name, override_priority: 1, penalty: None };
        let Call { work, .. } = prewrite(Context {
            api_version: ApiVersion::V2.into(),
            priority: CommandPri::High.into(),
            resource_control_context: Some(group.into()),
            max_execution_duration_ms: 20_000,
            ..Context::default()
        });

        assert_eq!(work.client.to_string(), "0.0.0.0:0 in keyspace 258 in resource group etl");
        assert_eq!((work.priority, work.group_priority), (Priority::High, Priority::Low));
        assert_eq!((work.kind, work.cost, work.timeout), (Kind::New, 3, None));
    }

    #[test]
    fn retries_are_recognized_and_bulk_tools_yield() {
        let retry = Context { is_retry_request: true, ..Context::default() };
        let Call { work, .. } = prewrite(retry);
        assert!(work.is_retry);
        assert_eq!(work.operation, prewrite(Context::default()).work.operation);

        let low = Context { priority: CommandPri::Low.into(), ..Context::default() };
        assert_eq!(prewrite(low.clone()).work.kind, Kind::New);
        let tool = Context { request_source: "tinykv_copy".to_owned(), ..low };
        assert_eq!(prewrite(tool).work.kind, Kind::Background);
    }

    #[test]
    fn unary_call_takes_its_deadline_from_the_context_or_the_header() {
        for (tinykv_timeout_ms, header, millis) in [
            (7, "2S", 7),
            (0, "2S", 2000),
            (0, "150000u", 150),
            (0, "", 60_000),
            (0, "-1m", 60_000),
        ] {
            let mut headers = MetadataMap::new();
            headers.insert("grpc-timeout", header.parse().unwrap());
            let call =
                prewrite(Context { tinykv_timeout_ms, ..Context::default() }).unary(&headers);
            assert_eq!(call.work.timeout, Some(Duration::from_millis(millis)), "{header}");
        }
    }
}
