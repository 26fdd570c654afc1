//! The steps that every key-value RPC takes around its handler: admission, the write fence of a
//! standby, profiling and timing.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    time::Duration,
};

use client::wire::{BACKUP_SOURCE, CONFLICT_SOURCE};
use proto::kvrpcpb::{ApiVersion, CommandPri, Context, RawGetRequest, RawGetResponse};
use rpc::{admission::memory_quota::Connection, convert, methods::KvMethod};
use runtime::wait;
use storage::Error;
use store_control::admission::{COST_BYTES, Caller, Client, Kind, Lane, Priority, Rejection, Work};
use tonic::metadata::MetadataMap;
use types::{
    Bytes, PeerId, RegionId, RequestContext, TimeStamp,
    key::structure::{self, KEYSPACE_PREFIX_BYTES},
    marks::mutant,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    KvService,
    admission::{Ticket, WORK},
    profile::{self, Sample},
    request::{Keys, KvRequest, Summary},
    standby::{self, FenceGuard},
    txn::status::is_expired,
};
use crate::service::outcome::{Content, Outcome};

/// The timeout of a unary call without a deadline. Its client cancels it when it gives up.
const UNARY_TIMEOUT: Duration = Duration::from_secs(60);

/// The word in a request source or a user agent with which an application asks to fail fast.
const FAIL_FAST: &str = "fail_fast";

/// What the store keeps of a request after its handler has taken it.
#[derive(Debug)]
pub(crate) struct Call {
    pub(super) method: KvMethod,
    /// The request's first key.
    pub(super) key: Option<Bytes>,
    /// The length of the prefix of `key` that stands for a whole read in the profile.
    name_len: usize,
    /// Whether the request only tells the profile of a conflict that its client has detected.
    is_conflict_report: bool,
    /// The route of a prewrite.
    route: Option<RequestContext>,
    pub(super) sample: Option<Sample>,
    needs_leader: bool,
    /// Whether the caller reads every error field. TiKV's clients do not.
    reads_all_errors: bool,
    standby_token: Option<u64>,
    /// The size of a transactional value that the caller may not write.
    oversized_value: Option<usize>,
    /// Whether the request has had a long wait for its connection's thread.
    pub(crate) is_backlogged: bool,
    pub(crate) lane: Lane,
    pub(crate) work: Work,
}

impl Call {
    /// Describes a request that arrived on the current connection at `arrival`.
    pub(super) fn new(method: KvMethod, request: &dyn KvRequest, arrival: Duration) -> Call {
        let Summary { context, lane, kind, start_ts, keys, bytes } = request.summary();
        let key = keys.first();
        let group = context.and_then(|context| context.resource_control_context.as_ref());
        let group_name = group.map_or("", |group| &group.resource_group_name);
        let keyspace = context.zip(key).and_then(|(context, key)| keyspace_of(context, key));

        let client = Client::new(Connection::current_client(), keyspace, group_name);
        let mut work = Work::new(client, kind, arrival);
        work.caller = Caller::Tikv;
        work.start_ts = TimeStamp(start_ts);
        work.operation = xxh3_64_with_seed(key.map_or(&[], |key| key), start_ts);
        work.cost += bytes as u64 / COST_BYTES;
        work.bytes = bytes as u64;
        if let Some(context) = context {
            apply_context(&mut work, context);
        }

        work.is_secondary = keys.is_secondary();
        let route = matches!(keys, Keys::Prewrite(_)).then(|| convert::context(context));
        let is_conflict_report = method == KvMethod::KvGet
            && context.is_some_and(|context| context.request_source == CONFLICT_SOURCE);
        let user_key_at = if keyspace.is_some() { KEYSPACE_PREFIX_BYTES } else { 0 };
        let is_replica_read = context.is_some_and(|it| it.replica_read || it.stale_read);
        let standby_token = context.and_then(standby::token_of);
        Call {
            method,
            key: key.cloned(),
            name_len: keys.name_len(user_key_at),
            is_conflict_report,
            route,
            sample: None,
            needs_leader: !is_replica_read,
            reads_all_errors: work.caller == Caller::Native,
            standby_token,
            oversized_value: oversized_value(keys, context),
            is_backlogged: false,
            lane,
            work,
        }
    }

    /// Returns the key of a get, or the prefix of a read of several keys.
    pub(super) fn name(&self) -> Option<&[u8]> {
        self.key.as_ref().map(|key| &key[..self.name_len])
    }

    /// Applies the headers of a unary call. A timeout in the request itself takes precedence.
    pub(crate) fn unary(mut self, headers: &MetadataMap) -> Call {
        let header = || parse_timeout(headers.get("grpc-timeout")?.to_str().ok()?);
        self.work.timeout = self.work.timeout.or_else(header).or(Some(UNARY_TIMEOUT));
        if asks_to_fail_fast(headers) {
            self.work.caller = Caller::FailFast;
        }
        self
    }
}

/// Returns whether the user agent asks to fail fast. client-go's raw client has no request source.
pub(crate) fn asks_to_fail_fast(headers: &MetadataMap) -> bool {
    let agent = headers.get("user-agent").and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains(FAIL_FAST))
}

impl KvService {
    /// Describes a request that arrived on the current connection, and adds it to the profile.
    pub(crate) fn call(
        &self,
        method: KvMethod,
        request: &dyn KvRequest,
        arrival: Duration,
    ) -> Call {
        let mut call = Call::new(method, request, arrival);
        call.sample = self.profile().sample(arrival).filter(|_| !call.is_conflict_report);
        if let Some(sample) = call.sample {
            self.profile().on_request(sample, &call, request.summary().keys);
        }

        let owners = &self.profile().owners;
        match method {
            KvMethod::KvPrewrite | KvMethod::KvFlush | KvMethod::KvPessimisticLock => {
                owners.on_lock(&call.work);
            }
            KvMethod::KvTxnHeartBeat => owners.on_heartbeat(&call.work),
            _ => {}
        }
        call
    }

    /// Profiles a get that was served without a [`Call`].
    #[inline]
    pub(crate) fn on_inline_get(&self, get: &RawGetRequest, reply: &RawGetResponse, now: Duration) {
        let sample = self.profile().sample(now);
        if sample.is_none() && reply.value.len() < profile::COSTLY_BYTES {
            return;
        }

        let call = Call { sample, ..Call::new(KvMethod::RawGet, get, now) };
        if let Some(sample) = sample {
            self.profile().on_request(sample, &call, Keys::One(&get.key));
        }
        self.profile().on_served(now, &call, reply.content().bytes(), 0);
    }

    /// Runs the `handler` of a call. A rejected call never polls it, and so has no effect.
    pub(crate) async fn serve<A: Outcome>(
        &self,
        call: &Call,
        mut handler: Pin<&mut (dyn Future<Output = A> + Send)>,
    ) -> A {
        if call.is_conflict_report {
            self.profile().on_conflict(
                call.work.arrival,
                &call.work,
                call.name().unwrap_or_default(),
            );
            return A::default();
        }

        let response = pin!(async {
            self.reads().admission().activity().on_request();
            let mut work = call.work;
            self.reads().admission().observe(&mut work);

            // A rollback of a rejected prewrite may wait, but its record must block a late prewrite.
            let is_delayed = call.work.kind == Kind::Rollback && work.kind == Kind::Background;
            if is_delayed && mutant!("admission_skips_rollback_record") {
                return A::default();
            }

            let (mut ticket, _fence) = match self.admit(call, &work).await {
                Ok(guards) => guards,
                Err(error) => return A::failed(&error),
            };

            let response = poll_fn(|cx| {
                let poll = || WORK.sync_scope(work, || handler.as_mut().poll(cx));
                let (poll, notes) = wait::observe(poll);
                if let Some(ticket) = &mut ticket {
                    ticket.on_wait(notes.wait);
                }
                poll
            })
            .await;

            // Waiting for a lock takes three more round trips, which are slow during overload.
            if work.caller == Caller::FailFast
                && call.method == KvMethod::KvPrewrite
                && is_blocked(response.content(), &work)
                && self.reads().admission().is_congested()
                && matches!(self.may_fail(call).await, Ok(true))
            {
                return A::failed(&Rejection::Fail.into());
            }
            response
        });
        let mut response = self.latency().timed(call, response).await;
        if !call.reads_all_errors && !self.is_course {
            response.expose_error();
        }
        response
    }

    /// Admits a write. A read queues later, and only if it needs the read pool or the disk.
    async fn admit(&self, call: &Call, work: &Work) -> Result<(Option<Ticket>, FenceGuard), Error> {
        if let Some(size) = call.oversized_value {
            return Err(Error::ValueTooLarge { size });
        }
        let is_txn_read = call.lane != Lane::Write && work.start_ts != TimeStamp::ZERO;
        if is_txn_read && call.standby_token.is_none() {
            self.fence().admit_read(work.start_ts)?;
        }

        // The handler only redirects a misrouted request, so it needs no place in the queue.
        let admission = self.reads().admission();
        let is_busy = call.is_backlogged || admission.is_active();
        let ticket = if is_busy && let Some(leader) = self.other_leader(call) {
            admission.check_redirect(work, leader)?;
            None
        } else {
            match self.wait_for_turn(call, work).await {
                Err(Error::Overloaded { is_final: true }) if !self.may_fail(call).await? => {
                    self.wait_for_turn(call, &Work { kind: Kind::Finishing, ..*work }).await?
                }
                result => result?,
            }
        };

        // The fence may have changed while the request was waiting.
        Ok((ticket, self.fence().admit(call.method, call.standby_token)?))
    }

    async fn wait_for_turn(&self, call: &Call, work: &Work) -> Result<Option<Ticket>, Error> {
        let admission = self.reads().admission();
        if call.is_backlogged {
            admission.check_wait(call.lane, work)?;
        }
        match call.lane {
            Lane::Write | Lane::Follower => admission.admit_write(work).await.map(Some),
            Lane::Read | Lane::LongRead | Lane::Disk => Ok(None),
        }
    }

    /// Returns false if an earlier attempt of a prewrite may have committed its transaction.
    async fn may_fail(&self, call: &Call) -> Result<bool, Error> {
        let (Some(key), Some(context)) = (&call.key, &call.route) else { return Ok(true) };
        Ok(!Box::pin(self.storage().may_have_written(context, key, call.work.start_ts)).await?)
    }

    /// Returns the leader that the call needs, if that leader is on another store.
    fn other_leader(&self, call: &Call) -> Option<PeerId> {
        let views = self.storage().raft().views();
        let leader = views.inspect(RegionId(call.work.region), |view| {
            view.leader.filter(|_| !view.is_leader())
        })??;
        call.needs_leader.then_some(leader.id)
    }
}

/// Returns the size of a transactional value above the limit. tinykv's restore, copy and standby are
/// exempt, because earlier releases have stored values up to the size of a Raft entry.
fn oversized_value(keys: Keys<'_>, context: Option<&Context>) -> Option<usize> {
    let mutations = match keys {
        Keys::Prewrite(request) => &request.mutations[..],
        Keys::Mutations(mutations) => mutations,
        _ => return None,
    };
    let mut sizes = mutations.iter().map(|mutation| mutation.value.len());
    let size = sizes.find(|size| *size > types::limits::VALUE_BYTES_MAX)?;
    context.is_none_or(|context| !context.request_source.starts_with("tinykv_")).then_some(size)
}

/// Returns whether a response has a live lock. Its client must see an expired one, to resolve it.
fn is_blocked(content: Content<'_>, work: &Work) -> bool {
    let Content::KeyErrors(errors) = content else { return false };
    errors
        .iter()
        .filter_map(|error| error.locked.as_ref())
        .any(|lock| !is_expired(lock, work.start_ts))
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
        work.caller = Caller::Native;
    } else if source.contains(FAIL_FAST) {
        work.caller = Caller::FailFast;
    }
}

/// Reads the keyspace from a key's prefix, because only some clients name it in the context.
fn keyspace_of(context: &Context, key: &[u8]) -> Option<u32> {
    structure::keyspace_of(key).filter(|_| context.api_version() == ApiVersion::V2)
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

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::{
        Mutation, PessimisticLockRequest, PrewriteRequest, ResourceControlContext,
    };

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
    fn request_that_locks_the_primary_is_new_work() {
        for (primary, kind) in [("b", Kind::New), ("z", Kind::Finishing)] {
            let mutation = |key: &'static str| Mutation { key: key.into(), ..Default::default() };
            let mutations = ["a", "b", "c"].map(mutation).into();
            let request = PessimisticLockRequest {
                mutations,
                primary_lock: primary.into(),
                ..Default::default()
            };
            assert_eq!(request.summary().kind, kind);
        }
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
