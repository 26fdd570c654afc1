//! The Coprocessor RPC. This module gives a query plan access to a region's rows, enforces the
//! request's resource limits and maps errors to the response. The `coprocessor` crate executes the
//! plan.
//!
//! A response covers all of the request's ranges, unless it names a smaller range because the
//! client asked for paging. After a region error, a lock or any other error, the response contains
//! only the error. An evaluation error that has a MySQL error code is returned inside the
//! `SelectResponse`, so that the SQL statement fails with that code.
//!
//! The store never pages on its own, however large the response is. Released versions of TiDB ignore
//! the returned range unless they asked for paging, and would silently miss rows.
//!
//! These fields of a request are ignored, because they cannot change the rows of a response:
//! `schema_ver`, tracing, the connection's ID and alias, the optional budgets `max_keys_read` and
//! `paging_size_bytes`, and the hints for batched tasks.

pub(super) mod cache;
mod page_timer;

use std::{cell::Cell, num::NonZeroU64, pin::pin, sync::Arc, time::Duration};

use coprocessor::{Budget, Direction, Page, Source};
use engine::Snapshot;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use proto::{
    coprocessor::{Request, Response, StoreBatchTask, StoreBatchTaskResponse},
    kvrpcpb::Context,
    tipb,
};
use raftstore::traffic::{Query, Served};
use rpc::convert::with_remedy;
use runtime::Clock;
use storage::{Error, ReadTarget, pick};
use txn::{Cursor, CursorOptions, KeyError, Read};
use types::{Bytes, Code, KeyRange, Region, key};

use self::page_timer::PageTimer;
use super::{
    KvService,
    details::{details, wants_details},
    errors::ErrorResponse,
    reads::ReadBudget,
    txn::{
        convert_txn::{self, lock_to_proto},
        region_of,
    },
};

/// The `Request.tp` values of DAG, analyze and checksum requests.
const SELECT: i64 = 103;
const ANALYZE: i64 = 104;
const CHECKSUM: i64 = 105;

/// The maximum number of batched tasks that one request executes. TiDB sends 4 by default.
const TASKS_MAX: usize = 64;
/// The number of batched tasks that may wait for the disk together.
const COLD_TASKS_MAX: usize = 8;
/// No further batched task starts once the responses have this many bytes. A task that waits for
/// memory keeps the earlier responses in memory, so they must be small relative to the quota.
const TASK_BYTES_MAX: usize = 1 << 20;

/// The computation that a request applies to each of its regions.
#[derive(Clone)]
struct Job {
    kind: Kind,
    data: Bytes,
    start_ts: u64,
    /// The version of the client's cached response, or zero if it has none. `None` if the job does
    /// not use the cache.
    cached_version: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A DAG request, with the size of a page in rows if the client asks for paging.
    Select(Option<NonZeroU64>),
    Analyze,
    Checksum,
}

impl Job {
    /// Returns the request's job, or the name of a feature that the request needs and the store
    /// lacks.
    fn of(request: &Request) -> Result<Job, String> {
        let kind = match request.tp {
            SELECT => Kind::Select(NonZeroU64::new(request.paging_size)),
            ANALYZE => Kind::Analyze,
            CHECKSUM => Kind::Checksum,
            other => return Err(format!("type {other}")),
        };
        if !request.versioned_ranges.is_empty()
            || request.tasks.iter().any(|task| !task.versioned_ranges.is_empty())
        {
            return Err("field versioned_ranges".into());
        }
        if !request.table_shard_infos.is_empty() {
            return Err("field table_shard_infos".into());
        }

        let uses_cache = request.is_cache_enabled && request.tp == SELECT;
        let cached_version = uses_cache.then_some(request.cache_if_match_version);
        Ok(Job { kind, data: request.data.clone(), start_ts: request.start_ts, cached_version })
    }

    fn lookup_range(&self, ranges: &[KeyRange]) -> Option<KeyRange> {
        matches!(self.kind, Kind::Select(_))
            .then(|| coprocessor::lookup_range(&self.data, ranges))?
    }

    /// Runs the job, unless the client has cached its response. `version` is the cache version of
    /// `rows`, if they have one.
    fn respond(
        &self,
        ranges: &[KeyRange],
        rows: &mut Rows<'_>,
        version: Option<u64>,
        mut budget: RequestBudget<'_>,
    ) -> coprocessor::Result<Response> {
        if let Some(version) = version
            && self.cached_version == Some(version)
        {
            return Ok(Response {
                is_cache_hit: true,
                cache_last_version: version,
                ..Response::default()
            });
        }

        // TiDB asks for a large page only after it has received several full ones.
        if let Kind::Select(Some(page_rows)) = self.kind {
            budget.budget.meter.check_affords(page_rows.get()).map_err(txn::Error::Engine)?;
        }

        let page = self.run(ranges, rows, &mut budget)?;
        let mut response = page_response(page, rows, budget.budget);
        if let Some(version) = version
            && budget.is_deterministic.get()
            && !rows.has_met_newer_data()
        {
            response.can_be_cached = true;
            response.cache_last_version = version;
        }
        Ok(response)
    }

    fn run(
        &self,
        ranges: &[KeyRange],
        source: &mut dyn Source,
        budget: &mut dyn Budget,
    ) -> coprocessor::Result<Page> {
        let data = self.data.clone();
        let data = match self.kind {
            Kind::Select(rows) => {
                return coprocessor::select_page(data, ranges, rows, source, budget);
            }
            Kind::Analyze => coprocessor::analyze(data, ranges, source, budget)?,
            Kind::Checksum => coprocessor::checksum(data, ranges, source, budget)?,
        };
        Ok(Page { data, covered: None })
    }
}

impl KvService {
    /// Executes a coprocessor request on the rows of a region, and then its batched tasks on other
    /// regions of this store.
    pub(crate) async fn coprocessor(&self, request: Request) -> Response {
        let mut job = match Job::of(&request) {
            Ok(job) => job,
            Err(feature) => {
                let message = format!("unsupported coprocessor request {feature}");
                return failed(with_remedy(&message, Code::Unsupported));
            }
        };
        if !self.may_use_cache(&request) {
            job.cached_version = None;
        }

        let Request { context, ranges, tasks, .. } = request;
        if tasks.is_empty() {
            return self.run_job(context, job, ranges).await;
        }
        Box::pin(self.run_batch(context.unwrap_or_default(), job, ranges, tasks)).await
    }

    /// Returns false for a backup, whose reads skip some ingested rows. Also returns false for a
    /// caller with a key prefix, to which a version would reveal writes outside that prefix.
    fn may_use_cache(&self, request: &Request) -> bool {
        let read = convert_txn::read(request.context.as_ref(), request.start_ts);
        !read.ignores_later_ingests && self.limits().is_none_or(|limits| limits.scope().is_none())
    }

    /// Runs a job on the request's own ranges and on those of its tasks. The client resends each
    /// task that gets no response.
    async fn run_batch(
        &self,
        context: Context,
        mut job: Job,
        ranges: Vec<proto::coprocessor::KeyRange>,
        tasks: Vec<StoreBatchTask>,
    ) -> Response {
        let cold_reads = self.reads().statistics().cold;
        let mut response = self.run_job(Some(context.clone()), job.clone(), ranges).await;
        if response.region_error.is_some() || !response.other_error.is_empty() {
            return response;
        }

        // The response to a task cannot report a cache hit or name the range of a page.
        job.cached_version = None;
        if let Kind::Select(page_rows) = &mut job.kind {
            *page_rows = None;
        }

        let is_cold = self.reads().statistics().cold > cold_reads;
        let start = |task| {
            let StoreBatchTask { region_id, region_epoch, peer, ranges, task_id, .. } = task;
            let context = Context { region_id, region_epoch, peer, ..context.clone() };
            let response = self.run_job(Some(context), job.clone(), ranges);
            async move { (task_id, response.await) }
        };
        let tasks = stream::iter(tasks).take(TASKS_MAX).map(start);
        let mut finished = tasks.buffer_unordered(if is_cold { COLD_TASKS_MAX } else { 1 });

        let mut bytes = response.data.len();
        while bytes < TASK_BYTES_MAX
            && let Some((task_id, task_response)) = finished.next().await
        {
            let Response { data, region_error, locked, other_error, exec_details_v2, .. } =
                task_response;
            bytes += data.len();
            response.batch_responses.push(StoreBatchTaskResponse {
                data,
                region_error,
                locked,
                other_error,
                task_id,
                exec_details_v2,
                data_merged_into_response: false,
            });
        }
        response
    }

    async fn run_job(
        &self,
        context: Option<Context>,
        job: Job,
        ranges: Vec<proto::coprocessor::KeyRange>,
    ) -> Response {
        let computed = match check_ranges(ranges, job.kind) {
            Ok(ranges) => self.await_split_reports(pin!(self.compute(context, job, ranges))).await,
            Err(error) => Err(error),
        };
        computed.unwrap_or_else(|error| Response::failed(&error))
    }

    async fn compute(
        &self,
        context: Option<Context>,
        job: Job,
        ranges: Vec<KeyRange>,
    ) -> Result<Response, Error> {
        let ranges = Arc::new(ranges);
        let (keyspace, ranges_to_read) = without_keyspace(&ranges)?;

        // The read must also wait for in-flight writes to the rows that an index lookup may read.
        let lookup = job.lookup_range(&ranges_to_read).map(|range| prefixed(&keyspace, &range));
        let with_lookup = lookup.clone().map(|lookup| [&ranges[..], &[lookup]].concat());
        let target = ReadTarget::Ranges(with_lookup.as_deref().unwrap_or(&ranges));

        let region_id = region_of(context.as_ref());
        let validator = job.cached_version.map(|_| self.reads().cache_validator());
        let cache_check = validator.map(|cache| cache.start(self.storage(), region_id, &keyspace));

        let start_ts = job.start_ts;
        let wants_details = wants_details(context.as_ref());
        let page_time = self.page_time(context.as_ref());
        let clock = Arc::clone(self.reads().clock());
        let read = move |budget: &ReadBudget<'_>,
                         read: &Read<'_>,
                         snapshot: &dyn Snapshot,
                         region: &Region| {
            let start = wants_details.then(|| clock.monotonic());
            let version = match &cache_check {
                Some(check) => check.version(snapshot, region)?,
                None => None,
            };

            let (response, served) = PageTimer::run(&*clock, page_time, |timer| {
                let is_page_due = || timer.is_due();
                let keyspace = keyspace.clone();
                let rows = Rows::new(read, snapshot, region, keyspace, lookup.as_ref(), timer);
                let mut rows = Rows { is_page_due: &is_page_due, ..rows };
                let budget = RequestBudget::new(budget, &*clock, timer);
                (job.respond(&ranges_to_read, &mut rows, version, budget), rows.served)
            });
            let mut response = match response {
                Ok(response) => response,
                // Pass engine and lock errors to the storage layer. It handles them in the same way
                // for all reads.
                Err(coprocessor::Error::Read(error)) => return Err(error),
                Err(error) => return Ok((error_response(error), None)),
            };

            if let Some(start) = start {
                let elapsed = clock.monotonic() - start;
                let details = details(&served, budget.meter.versions(), elapsed);
                response.exec_details_v2 = Some(details.into());
            }
            Ok((response, Some(served)))
        };

        // Discard the returned reservation. It is empty, because the closure has already attached
        // the reserved memory to the response data.
        let (computed, _) = self.read_as_of(context, start_ts, target, read).await?;

        Ok(match computed {
            Ok((response, Some(served))) => {
                let sample = |random| pick(&ranges, random).map(|range| (&range.start, &range.end));
                self.storage().count_txn_read(region_id, served, sample);
                if let Some(validator) = validator {
                    validator.count(&response);
                }
                response
            }
            Ok((failure, None)) => failure,
            Err(KeyError::Locked(lock)) => {
                Response { locked: Some(lock_to_proto(*lock).into()), ..Response::default() }
            }
            Err(error) => failed(convert_txn::text(&error)),
        })
    }
}

/// Converts the ranges of a request, and checks that none is empty. A DAG request may have a range
/// that ends at its start, because TiDB sends one for a condition that no key meets.
fn check_ranges(
    ranges: Vec<proto::coprocessor::KeyRange>,
    kind: Kind,
) -> Result<Vec<KeyRange>, Error> {
    let check = |proto::coprocessor::KeyRange { start, end }| {
        if start < end || (start == end && !end.is_empty() && matches!(kind, Kind::Select(_))) {
            return Ok(KeyRange { start, end });
        }
        Err(Error::InvalidRequest(format!(
            "key range from {} to {} is empty",
            key::display(&start),
            key::display(&end)
        )))
    };
    ranges.into_iter().map(check).collect()
}

/// Strips the API v2 keyspace prefix that all ranges share, because plans are not aware of
/// keyspaces. Returns the prefix and the stripped ranges.
fn without_keyspace(ranges: &Arc<Vec<KeyRange>>) -> Result<(Bytes, Arc<Vec<KeyRange>>), Error> {
    let first = ranges.first().map(|range| range.start.clone()).unwrap_or_default();
    let keyspace = first.slice_ref(storage::txn_keyspace(&first));
    if keyspace.is_empty() {
        return Ok((keyspace, Arc::clone(ranges)));
    }

    let strip_keyspace = |bound: &Bytes| {
        let rest = bound.strip_prefix(&keyspace[..]);
        rest.map(|rest| bound.slice_ref(rest)).ok_or_else(|| {
            Error::InvalidRequest(format!(
                "key {} is outside the keyspace of the request's first range",
                key::display(bound)
            ))
        })
    };
    let inner = |range: &KeyRange| {
        Ok(KeyRange { start: strip_keyspace(&range.start)?, end: strip_keyspace(&range.end)? })
    };

    let ranges = ranges.iter().map(inner).collect::<Result<_, Error>>()?;
    Ok((keyspace, Arc::new(ranges)))
}

/// Prepends a keyspace prefix to one of the plan's ranges.
fn prefixed(keyspace: &[u8], range: &KeyRange) -> KeyRange {
    KeyRange::new([keyspace, &range.start].concat(), [keyspace, &range.end].concat())
}

/// Builds the response for a page, and attaches the read's memory reservation to it.
fn page_response(
    Page { data, covered }: Page,
    rows: &Rows<'_>,
    budget: &ReadBudget<'_>,
) -> Response {
    Response {
        data: budget.take_reservation().resize_and_attach(data.into()),
        range: covered.map(|range| proto::coprocessor::KeyRange {
            start: rows.with_keyspace(&range.start),
            end: rows.with_keyspace(&range.end),
        }),
        ..Response::default()
    }
}

fn failed(other_error: String) -> Response {
    Response { other_error, ..Response::default() }
}

/// Builds the response for a request that failed during plan execution.
fn error_response(error: coprocessor::Error) -> Response {
    let code = match error {
        coprocessor::Error::Value { code, message } => {
            let error = Some(tipb::Error { code: Some(code), msg: Some(message) });
            let data = tipb::SelectResponse { error, ..tipb::SelectResponse::default() };
            return Response { data: data.encode_to_vec().into(), ..Response::default() };
        }
        coprocessor::Error::Unsupported(_) => Code::Unsupported,
        coprocessor::Error::Corrupt { .. } => Code::Corrupt,
        coprocessor::Error::Read(_)
        | coprocessor::Error::Invalid(_)
        | coprocessor::Error::Aborted(_) => Code::InvalidRequest,
    };
    failed(with_remedy(&error.to_string(), code))
}

/// A source of rows that reads one region at a given timestamp.
struct Rows<'a> {
    read: &'a Read<'a>,
    snapshot: &'a dyn Snapshot,
    /// The region's range, in user keys.
    region_range: KeyRange,
    /// The region's keys that an index lookup may read.
    lookup: Option<KeyRange>,
    /// The keyspace prefix. Keys in the plan do not include this prefix.
    keyspace: Bytes,
    cursor: Option<Cursor<'a>>,
    is_page_due: &'a dyn Fn() -> bool,
    timer: &'a PageTimer<'a>,
    /// Whether a point get or an earlier cursor has met newer data.
    met_newer_data: bool,
    /// The rows read so far. An aggregation reads far more than it returns.
    served: Served,
}

impl<'a> Rows<'a> {
    fn new(
        read: &'a Read<'a>,
        snapshot: &'a dyn Snapshot,
        region: &Region,
        keyspace: Bytes,
        lookup: Option<&KeyRange>,
        timer: &'a PageTimer<'a>,
    ) -> Rows<'a> {
        let region_range = storage::user_range(region);
        let lookup = lookup.map(|lookup| region_range.intersect(lookup));
        let served = Served { query: Query::Coprocessor, keys: 0, bytes: 0 };
        Rows {
            read,
            snapshot,
            region_range,
            lookup,
            keyspace,
            cursor: None,
            is_page_due: &|| false,
            timer,
            met_newer_data: false,
            served,
        }
    }

    /// Returns true if a later read of the same snapshot could see other rows than this one has.
    fn has_met_newer_data(&self) -> bool {
        self.met_newer_data || self.cursor.as_ref().is_some_and(Cursor::has_met_newer_data)
    }

    /// Prepends the keyspace prefix to one of the plan's keys.
    fn with_keyspace(&self, key: &[u8]) -> Bytes {
        [&self.keyspace[..], key].concat().into()
    }
}

impl Source for Rows<'_> {
    fn keyspace(&self) -> &[u8] {
        &self.keyspace
    }

    fn lookup_range(&self) -> Option<KeyRange> {
        // A non-empty part of the lookup range has the keyspace prefix in both bounds.
        let range = self.lookup.as_ref().filter(|range| !range.is_empty())?;
        let prefix_len = self.keyspace.len();
        Some(KeyRange::new(range.start.slice(prefix_len..), range.end.slice(prefix_len..)))
    }

    fn seek(
        &mut self,
        range: &KeyRange,
        direction: Direction,
        keys_only: bool,
    ) -> coprocessor::Result<()> {
        let options =
            CursorOptions { reverse: direction == Direction::Reverse, key_only: keys_only };
        let range = if self.keyspace.is_empty() {
            self.region_range.intersect(range)
        } else {
            self.region_range.intersect(&prefixed(&self.keyspace, range))
        };
        self.met_newer_data = self.has_met_newer_data();
        let cursor = self.read.cursor(self.snapshot, &range, options)?;
        self.cursor = Some(cursor.paged(self.timer.is_paged().then_some(self.is_page_due)));
        Ok(())
    }

    fn set_paged(&mut self, is_paged: bool) {
        self.timer.set_paged(is_paged);
    }

    fn page_batch_rows_max(&self) -> usize {
        self.timer.batch_rows_max()
    }

    fn is_page_due(&self) -> bool {
        (self.is_page_due)()
    }

    fn resume_key(&self) -> Option<Bytes> {
        Some(self.cursor.as_ref()?.resume_key()?.slice(self.keyspace.len()..))
    }

    fn next(&mut self) -> coprocessor::Result<Option<(&[u8], &[u8])>> {
        match &mut self.cursor {
            Some(cursor) => {
                let found = cursor.next()?;
                if let Some((key, value)) = found {
                    self.served.keys += 1;
                    self.served.bytes += key.len() + value.len();
                }
                Ok(found.map(|(key, value)| (&key[self.keyspace.len()..], value)))
            }
            None => Ok(None),
        }
    }

    fn visit(
        &mut self,
        needs_keys: bool,
        visitor: &mut coprocessor::Visitor<'_>,
    ) -> coprocessor::Result<()> {
        let Some(cursor) = &mut self.cursor else { return Ok(()) };
        let prefix_len = if needs_keys { self.keyspace.len() } else { 0 };
        let (keys, bytes) =
            cursor.visit(needs_keys, |key, value| visitor(&key[prefix_len..], value))?;
        self.served.keys += keys;
        self.served.bytes += bytes;
        Ok(())
    }

    fn get(&mut self, key: &[u8]) -> coprocessor::Result<Option<Bytes>> {
        let key = self.with_keyspace(key);
        if self.region_range.contains(&key) {
            let found = self.read.get_and_detect_newer(self.snapshot, &key);
            // A plan can succeed although a lock has blocked one of its gets.
            self.met_newer_data |= !matches!(found, Ok((_, false)));
            let (value, _) = found?;
            self.served.keys += 1;
            self.served.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            Ok(value)
        } else {
            Ok(None)
        }
    }

    fn prefetch_len(&self) -> usize {
        if engine::should_prefetch() { engine::PREFETCH_LOOKUPS } else { 0 }
    }

    fn prefetch(
        &self,
        ranges: &[KeyRange],
        direction: Direction,
        is_point: &dyn Fn(&KeyRange) -> bool,
    ) {
        // A cursor reads its first records when it is created.
        let options = CursorOptions { reverse: direction == Direction::Reverse, key_only: true };
        engine::prefetch(ranges, |range| {
            let keys = self.region_range.intersect(&prefixed(&self.keyspace, range));
            if is_point(range) && !keys.is_empty() {
                self.read.find(self.snapshot, &keys.start).map(drop)
            } else {
                self.read.cursor(self.snapshot, &keys, options).map(drop)
            }
        });
    }

    fn commit_ts(&mut self, key: &[u8]) -> coprocessor::Result<u64> {
        let found = self.read.find(self.snapshot, &self.with_keyspace(key))?;
        Ok(found.map_or(0, |version| version.commit_ts.0))
    }
}

/// Enforces a request's time and memory budget on plan execution.
struct RequestBudget<'a> {
    budget: &'a ReadBudget<'a>,
    clock: &'a dyn Clock,
    timer: &'a PageTimer<'a>,
    /// False once the plan has used the current time or a random number.
    is_deterministic: Cell<bool>,
}

impl<'a> RequestBudget<'a> {
    fn new(
        budget: &'a ReadBudget<'a>,
        clock: &'a dyn Clock,
        timer: &'a PageTimer<'a>,
    ) -> RequestBudget<'a> {
        RequestBudget { budget, clock, timer, is_deterministic: Cell::new(true) }
    }
}

impl Budget for RequestBudget<'_> {
    fn check(&mut self, bytes: usize) -> coprocessor::Result<()> {
        self.timer.check()?;
        Ok(self.budget.check(bytes).map_err(txn::Error::Engine)?)
    }

    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn wall_clock(&self) -> Duration {
        self.is_deterministic.set(false);
        self.clock.wall()
    }

    fn random_seed(&mut self) -> u64 {
        self.is_deterministic.set(false);
        runtime::Rng::from_entropy().u64()
    }
}
