//! Executes transactional commands. Each command acquires latches, is evaluated against a snapshot,
//! and proposes its changes as one Raft entry.
//!
//! The leader evaluates a command against its applied state (`txn::commands`). The resulting
//! changes are accepted only in the term in which that state was read
//! ([`raftstore::store::RequestKind::Write`]). The latches are held until the proposal completes,
//! even if the caller is cancelled, so no other command is evaluated against state that is about to
//! change. As a result, each command sees the effects of every earlier log entry that touches its
//! keys.
//!
//! Pessimistic locks may stay in the leader's memory instead (`lock_policy.rs`). Such a command
//! completes on the caller's thread, and needs the same proof of leadership as a read.
//!
//! A command that misses the caches runs again on a disk thread, with its snapshot and its latches.

use std::{collections::BTreeMap, fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use engine::Snapshot;
use raftstore::{lock_table::LockTable, traffic::Served};
use runtime::{LogLimiter, blocking};
use txn::{
    Concurrency, KeyError, WaitFor,
    commands::{PessimisticLock, PessimisticLockResponse},
    pipelined::CommitBounds,
    shared::record_admits_holder,
};
use types::{
    Bytes, Cf, KeyMode, KeyRange, Modify, Region, RegionError, RegionId, RequestContext, TimeStamp,
    key, limits,
    marks::{mutant, pause},
    safe_points::KeySpan,
    sync::Mutex,
};

use super::{
    Storage, flashback,
    latched::{LatchTable, Latched},
    lock_waits::{LockWait, WaitTable},
    storage::LeaderSnapshot,
    ts_limit::TsLimit,
};
use crate::{
    Error, KeyModeGuard, Purpose, Result, TxnWrite,
    command::Command,
    fences::FenceIndex,
    lock_policy::{LockPolicy, TableUse},
    raw::Routed,
    regions,
    safe_point::SafePoint,
    sample_batch,
    sorted_reads::SortedReads,
    txn_write::{DynCommand, Invocation, Properties},
    value,
};

/// A pending TSO request. Resolves to a timestamp or an error message.
pub type TimestampFuture = Pin<Box<dyn Future<Output = Result<TimeStamp, String>> + Send>>;

/// The cluster's timestamp oracle (TSO).
pub trait TimestampOracle: Send + Sync {
    /// Fetches a timestamp that is greater than all previously allocated ones.
    fn timestamp(&self) -> TimestampFuture;

    /// Runs `persist`, which fsyncs a fetched timestamp and can wait for a full or hung disk. An
    /// oracle that runs on an async runtime must keep that runtime's other tasks going.
    fn run_blocking(&self, persist: &dyn Fn() -> Result<()>) -> Result<()> {
        persist()
    }
}

/// The maximum number of attempts to evaluate a command. An attempt is repeated if the region's
/// leadership changes during the evaluation, or if `max_ts` must first be synced.
const ATTEMPTS_MAX: u32 = 4;

/// Commands of at least this many bytes run one at a time per region. This bounds memory use: until
/// it is applied, a command with many keys occupies many times its own size.
const LARGE_COMMAND_BYTES: usize = 1 << 20;

/// The state shared by all transactional commands on a store.
pub(super) struct Executor {
    pub(super) latches: LatchTable,
    /// Per-region permits for commands that run one at a time. A command acquires its permit before
    /// any key latches.
    permits: LatchTable,
    pub(super) waits: WaitTable,
    pub(super) lock_policy: LockPolicy,
    concurrency: Arc<Concurrency>,
    pub(super) commit_bounds: CommitBounds,
    /// For each region, the leader term and the epoch version at which `max_ts` was last synced
    /// with the TSO. Syncing raises `max_ts` above all reads that earlier leaders served, including
    /// the leaders of a region that a merge has absorbed.
    synced: Mutex<BTreeMap<RegionId, (u64, u64)>>,
    pub(super) timestamps: Option<Arc<dyn TimestampOracle>>,
    pub(super) ts_limit: TsLimit,
    /// Limits the warnings about TSO timestamps that could not be persisted.
    pub(super) persist_warnings: Mutex<LogLimiter>,
    /// An upper bound on the timestamps that the store saw before its last restart.
    pub(super) seen_before: TimeStamp,
    pub(super) safe_point: SafePoint,
    pub(super) fences: FenceIndex,
}

/// The guards of an evaluated command. They are held until its proposal completes.
#[derive(Debug)]
pub(super) struct CommandGuards {
    _memory_locks: MemoryLockGuard,
    _latched: Option<Latched>,
    _permit: Option<Latched>,
    _key_mode: Option<KeyModeGuard>,
    /// The in-memory pessimistic locks that the command replaces.
    replaced: Option<(Arc<LockTable>, Vec<Bytes>)>,
}

impl CommandGuards {
    /// Removes the replaced locks. If the proposal fails instead, they remain valid.
    pub(super) fn on_applied(&self) {
        if let Some((table, keys)) = &self.replaced {
            table.remove(keys);
        }
    }
}

/// Releases a command's in-memory locks when dropped. Readers see the in-memory locks until the
/// command's changes are applied.
struct MemoryLockGuard {
    concurrency: Arc<Concurrency>,
    keys: Vec<Bytes>,
}

impl MemoryLockGuard {
    fn new(concurrency: &Arc<Concurrency>, keys: &[Bytes]) -> MemoryLockGuard {
        MemoryLockGuard { concurrency: Arc::clone(concurrency), keys: keys.to_vec() }
    }
}

impl Drop for MemoryLockGuard {
    fn drop(&mut self) {
        if !self.keys.is_empty() {
            self.concurrency.release(&self.keys);
        }
    }
}

impl fmt::Debug for MemoryLockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryLockGuard").field(&self.keys).finish()
    }
}

/// The outcome of a command whose changes have not been proposed yet.
struct Evaluated {
    /// The leader term of the snapshot. The changes are valid only in this term.
    term: u64,
    changes: Vec<Modify>,
    table_use: TableUse,
    memory_locks: MemoryLockGuard,
}

/// The result of running a command against a snapshot.
struct Run {
    result: txn::Result<Vec<Modify>>,
    table_use: TableUse,
    memory_locks: MemoryLockGuard,
}

/// A command that failed with a key error, and wrote nothing.
struct Rejected {
    error: KeyError,
    /// The command's latches, unless it failed before it acquired them.
    latched: Option<Latched>,
}

/// The outcome of one attempt to acquire pessimistic locks.
#[derive(Debug)]
pub(super) enum LockAttempt {
    /// The request acquired its locks or failed with a key error.
    Done(Result<PessimisticLockResponse, KeyError>),
    /// Another transaction holds one of the locks, and the request has joined that key's wait
    /// queue. The caller should retry when the request is woken.
    Waits(LockWait),
}

impl Executor {
    pub(super) fn new(
        concurrency: Arc<Concurrency>,
        timestamps: Option<Arc<dyn TimestampOracle>>,
        lock_policy: LockPolicy,
        safe_point: SafePoint,
        fences: FenceIndex,
        seen_before: TimeStamp,
    ) -> Executor {
        let ts_limit = TsLimit::new(seen_before);
        Executor {
            concurrency,
            timestamps,
            safe_point,
            seen_before,
            ts_limit,
            lock_policy,
            fences,
            latches: LatchTable::default(),
            permits: LatchTable::default(),
            waits: WaitTable::default(),
            commit_bounds: CommitBounds::default(),
            synced: Mutex::default(),
            persist_warnings: Mutex::new(LogLimiter::new(1, Duration::from_secs(60))),
        }
    }

    /// Returns the concurrency manager, through which reads and async commits coordinate.
    pub(super) fn concurrency(&self) -> &Concurrency {
        &self.concurrency
    }

    /// Acquires the latch for a user key. Waits for any in-flight command on the key. New commands
    /// on the key are blocked until the returned guard is dropped.
    pub(super) async fn latch(&self, key: Bytes) -> Latched {
        self.latches.acquire(vec![key]).await
    }

    /// Acquires the exclusive permit to persist a timestamp. The permit is stored under the empty
    /// key, so it cannot collide with the per-region permits, which are keyed by region ID.
    pub(super) async fn acquire_persist_permit(&self) -> Latched {
        self.permits.acquire(vec![Bytes::new()]).await
    }

    /// Acquires the exclusive permit to fetch a timestamp for a check of a request's timestamp.
    pub(super) async fn acquire_fetch_permit(&self) -> Latched {
        self.permits.acquire(vec![Bytes::from_static(b"fetch")]).await
    }

    /// Acquires the region's permit, if a command of `size` bytes needs it.
    async fn acquire_region_permit(
        &self,
        region: RegionId,
        purpose: Purpose,
        size: usize,
    ) -> Option<Latched> {
        // GC and a new fence must see each other, although they latch different keys.
        let needs_permit =
            size >= LARGE_COMMAND_BYTES || matches!(purpose, Purpose::Gc | Purpose::RaiseFence);
        if !needs_permit {
            return None;
        }

        let key = Bytes::copy_from_slice(&region.0.to_be_bytes());
        Some(self.permits.acquire(vec![key]).await)
    }

    /// Wakes the requests that wait for the locks that `changes` will release. The command still
    /// holds its latches, so the woken requests queue for them ahead of later arrivals.
    fn wake_waiters(&self, properties: &Properties, changes: &[Modify]) {
        if self.waits.is_empty() {
            return;
        }

        for change in changes {
            let (key, wake): (_, fn(&WaitTable, &Bytes)) = match change {
                Modify::Delete { cf: Cf::Lock, key } => (key, WaitTable::wake_next),
                // A running transaction leaves a shared lock. The edges of the waiters to that
                // transaction could form a false deadlock.
                Modify::Put { cf: Cf::Lock, key, .. } if properties.releases_early => {
                    (key, WaitTable::wake_all)
                }
                Modify::Put { cf: Cf::Lock, key, value } if record_admits_holder(value) => {
                    (key, WaitTable::wake_next)
                }
                _ => continue,
            };
            if let Some(key) = key::decode_exact(key) {
                wake(&self.waits, &key.into());
            }
        }
    }

    fn run(
        &self,
        command: &mut dyn DynCommand,
        properties: &Properties,
        snapshot: &dyn Snapshot,
        locks: &Arc<LockTable>,
    ) -> Run {
        let sorted =
            properties.sorted_range.as_ref().map(|range| SortedReads::new(snapshot, range));
        let snapshot: &dyn Snapshot = match &sorted {
            Some(sorted) => sorted,
            None => snapshot,
        };

        let (result, table_use) =
            self.lock_policy.run(command, properties, snapshot, locks, &self.concurrency);
        // Create the guard at once, so that every early exit releases the in-memory locks.
        let memory_locks = MemoryLockGuard::new(&self.concurrency, command.memory_lock_keys());
        Run { result, table_use, memory_locks }
    }

    /// Returns whether `max_ts` was synced in `term`, after the region got its current keys.
    fn is_synced(&self, region: &Region, term: u64) -> bool {
        self.synced.lock().get(&region.id).is_some_and(|&(synced_term, version)| {
            synced_term == term && region.epoch.version <= version
        })
    }

    fn mark_synced(&self, region: &Region, term: u64) {
        self.synced.lock().insert(region.id, (term, region.epoch.version));
    }
}

impl Storage {
    /// Executes a transactional command. The inner error is a key error, in which case nothing was
    /// written.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write.
    pub async fn txn_write<C: TxnWrite>(
        &self,
        ctx: &RequestContext,
        command: C,
    ) -> Result<Result<C::Response, KeyError>> {
        let mut invocation = Invocation::new(&command);
        match self.execute(ctx, &mut invocation).await? {
            Ok(()) => Ok(Ok(invocation.into_response())),
            Err(rejected) => Ok(Err(rejected.error)),
        }
    }

    /// Tries to acquire pessimistic locks. If another transaction holds one of them, joins that
    /// key's wait queue instead. `tag` is the request's resource group tag.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write.
    pub(super) async fn try_lock(
        &self,
        ctx: &RequestContext,
        command: &PessimisticLock,
        tag: Bytes,
    ) -> Result<LockAttempt> {
        let mut invocation = Invocation::new(command);
        let Err(Rejected { error, latched }) = self.execute(ctx, &mut invocation).await? else {
            return Ok(LockAttempt::Done(Ok(invocation.into_response())));
        };

        let waits = &self.inner().executor().waits;
        if error.blocking_locks().is_empty() || waits.len() >= limits::LOCK_WAITS_MAX {
            return Ok(LockAttempt::Done(Err(error)));
        }

        // Join the queue under the latches. Otherwise the holder could release its lock first, and
        // the request would miss its wakeup.
        let now = self.inner().replicated().clock.monotonic();
        let wait = waits.wait(error, command.start_ts, tag, now);
        drop(latched);
        Ok(LockAttempt::Waits(wait))
    }

    /// Checks the invariants of the latches, the lock wait queues and the in-memory locks of
    /// unapplied commands. The check blocks all commands, so only tests and the simulator call it.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation, which is always a bug.
    pub fn check_invariants(&self) -> Result<(), String> {
        let executor = self.inner().executor();
        executor.latches.check_invariants()?;
        executor.permits.check_invariants()?;
        executor.waits.check_invariants()?;
        executor.latches.check_memory_locks(&executor.concurrency)
    }

    /// Returns the number of requests that are waiting for a lock.
    pub fn lock_waits(&self) -> usize {
        self.inner().executor().waits.len()
    }

    /// Returns up to `limit` wait-for edges, longest wait first. A request that waits for a shared
    /// lock has one edge per holder. Unlike the deadlock detector, the list includes transactions
    /// that hold no lock yet.
    ///
    /// Lists only the user keys that match `filter`, each with the duration of its wait.
    pub fn timed_lock_waits(
        &self,
        filter: impl Fn(&[u8]) -> bool,
        limit: usize,
    ) -> Vec<(WaitFor, Duration)> {
        let now = self.inner().replicated().clock.monotonic();
        self.inner().executor().waits.edges(filter, limit, now)
    }

    /// Evaluates a command, proposes its changes and waits for them to be applied.
    async fn execute(
        &self,
        ctx: &RequestContext,
        command: &mut dyn DynCommand,
    ) -> Result<Result<(), Rejected>> {
        let inner = self.inner();
        let executor = inner.executor();

        // Validate the request before it can block other commands.
        let mut properties = command.properties();
        let size = properties.bytes;
        let (region, keys) = self.check_txn_write(ctx, command, &properties)?;
        if let Some(ts) = properties.latest_ts
            && let Err(error) = self.check_allocated(ts).await?
        {
            return Ok(Err(Rejected { error, latched: None }));
        }
        let key_mode = inner.pin_key_mode(KeyMode::Txn).await?;

        if let Some(query) = properties.query {
            let served = Served { query, keys: keys.len(), bytes: size };
            let sample = |random| sample_batch(keys.iter(), served, random);
            inner.checks().count_txn(region.id, served, sample);
        }

        // Exclude conflicting commands until this command's changes are applied.
        let permit = executor.acquire_region_permit(region.id, properties.purpose, size).await;
        let span = KeySpan::of_keys(&keys);
        properties.sorted_range = SortedReads::range_of(&keys);
        let latched_keys = if mutant!("txn_latches_are_not_held") { Vec::new() } else { keys };
        let mut latched = Some(executor.latches.acquire(latched_keys).await);

        let Evaluated { term, changes, table_use, memory_locks } =
            match self.evaluate(ctx, &region, command, &properties, span, &mut latched).await? {
                Ok(evaluated) => evaluated,
                Err(error) => return Ok(Err(Rejected { error, latched })),
            };

        pause!("before a command changes the lock table");
        executor.wake_waiters(&properties, &changes);
        let Some(write) = executor.lock_policy.apply(table_use, changes) else {
            return Ok(Ok(()));
        };

        // The proposal owns the guards, so that they outlive a cancelled caller.
        let guards = CommandGuards {
            _memory_locks: memory_locks,
            _latched: latched,
            _permit: permit,
            _key_mode: key_mode,
            replaced: write.replaced,
        };
        let is_urgent = ctx.allowed_on_almost_full || !properties.adds_data;
        let command = match command.gc_safe_points() {
            None => Command::Changes(write.changes),
            // Every replica raises its safe point when it applies this command.
            Some(safe_points) => Command::Gc { safe_points, changes: write.changes },
        };
        pause!("before a command is proposed");
        let routed = Routed::new(region, command, is_urgent);
        let proposal = inner.propose_evaluated(routed, term, write.unlogged_locks, guards);

        // If the proposal of a pipelined lock is rejected, the lock remains in the table.
        if !write.is_pipelined {
            proposal.await?;
        }
        Ok(Ok(()))
    }

    /// Checks the size, keys and routing of a command. Returns its region and its user keys.
    fn check_txn_write(
        &self,
        ctx: &RequestContext,
        command: &dyn DynCommand,
        properties: &Properties,
    ) -> Result<(Arc<Region>, Vec<Bytes>)> {
        if properties.bytes > limits::ENTRY_BYTES_MAX {
            let region = ctx.region_id;
            let size = properties.bytes as u64;
            return Err(RegionError::RaftEntryTooLarge { region, size }.into());
        }

        let checks = self.inner().checks();
        let keys = command.keys();
        if properties.purpose == Purpose::EndTxn {
            checks.layout.check_txn_end(ctx.api_version, &keys)?;
        } else {
            checks.layout.check_txn(ctx.api_version, &keys)?;
        }

        let region = checks.regions.check(ctx)?;
        // The encoding preserves the key order, so only the outermost keys need a check.
        let last = keys.iter().max().filter(|_| keys.len() > 1);
        for key in keys.iter().min().into_iter().chain(last) {
            regions::check_key(&region, &key::encode(key))?;
        }
        Ok((region, keys))
    }

    /// Runs a command against the leader's applied state, and retries if the leadership changes
    /// meanwhile. `latched` must hold the command's latches.
    async fn evaluate(
        &self,
        ctx: &RequestContext,
        region: &Arc<Region>,
        command: &mut dyn DynCommand,
        properties: &Properties,
        span: KeySpan,
        latched: &mut Option<Latched>,
    ) -> Result<Result<Evaluated, KeyError>> {
        let inner = self.inner();
        let executor = inner.executor();
        if let Some(ts) = properties.raises_max_ts {
            executor.concurrency.raise_max_ts(ts);
        }

        for _ in 0..ATTEMPTS_MAX {
            if properties.bytes >= LARGE_COMMAND_BYTES {
                // The task may have migrated back to the main runtime while it was waiting.
                runtime::offload::enter_heavy().await;
            }

            // Take a snapshot. It must be from the term in which `max_ts` was synced.
            let fence_search = executor.fences.search();
            let Some(LeaderSnapshot { snapshot, term, has_lease, version, locks }) =
                inner.leader_snapshot(region)?
            else {
                // The leader has not yet applied an entry from its own term. A read index request
                // usually waits until it has. If the applier is stalled, only a write waits.
                self.confirm_leadership(ctx).await?;
                if inner.leader_term(region.id).is_none() {
                    Box::pin(self.write_barrier(Arc::clone(region))).await?;
                }
                continue;
            };
            if version != region.epoch.version {
                // A split or merge was applied while the command waited for its latches.
                inner.checks().regions.check(ctx)?;
                continue;
            }
            if properties.needs_max_ts && !executor.is_synced(region, term) {
                drop(snapshot);
                Box::pin(self.sync_max_ts(region)).await?;
                continue;
            }

            // Reject a command below the GC safe point or inside a flashback fence.
            if let Some(start_ts) = properties.start_ts_to_check
                && let Err(error) = executor.safe_point.check_start(span, start_ts)
            {
                return Ok(Err(error));
            }
            let fences = self.find_fences(fence_search, &snapshot, region).await?;
            if !fences.is_empty() && !has_lease {
                // Clients do not retry after a fence's error, so a deposed leader must not send it.
                self.confirm_leadership(ctx).await?;
            }
            flashback::check_command(region.id, &fences, command, properties.purpose)?;

            let mut run =
                blocking::in_memory(|| executor.run(command, properties, &*snapshot, &locks));
            if matches!(run.result, Err(txn::Error::Engine(engine::Error::NotInMemory))) {
                run = Box::pin(self.run_on_disk(command, snapshot, locks, latched)).await?;

                // The command has read the lock table long after its snapshot. A new term or a split
                // would have emptied the table.
                let leader = inner.leader_snapshot(region)?;
                if leader.is_none_or(|now| (now.term, now.version) != (term, version)) {
                    continue;
                }
            }

            let Run { mut result, table_use, memory_locks } = run;
            if let (Purpose::EndTxn, Ok(changes)) = (properties.purpose, &mut result) {
                flashback::check_fences_remain(region.id, &fences, changes)?;
                flashback::remove_pointers(&fences, changes);
            }

            let uses_log = matches!(&result, Ok(changes) if !table_use.may_skip_log(changes));
            if !uses_log && !has_lease {
                // Writes need no lease, because a proposal from a stale term is rejected. This
                // command may propose nothing, so use a read index to confirm that this peer is
                // still the leader.
                self.confirm_leadership(ctx).await?;
                if inner.leader_term(region.id) != Some(term) {
                    continue;
                }
            }

            return match result {
                Ok(changes) => Ok(Ok(Evaluated { term, changes, table_use, memory_locks })),
                Err(txn::Error::Key(error)) => Ok(Err(error)),
                Err(error) => Err(self.txn_error(error)),
            };
        }

        tracing::debug!(region = region.id.0, "leadership changed in every attempt of a command");
        Err(RegionError::NotLeader { region: region.id, leader: None }.into())
    }

    /// Runs a command on a disk thread. The thread owns the latches meanwhile, because it may insert
    /// in-memory locks after the caller has been cancelled.
    async fn run_on_disk(
        &self,
        command: &mut dyn DynCommand,
        snapshot: Arc<dyn Snapshot>,
        locks: Arc<LockTable>,
        latched: &mut Option<Latched>,
    ) -> Result<Run> {
        let mut copy = command.detach();
        let latches = latched.take().filter(|_| !mutant!("txn_moved_read_drops_latches"));
        let job = self.on_disk_thread(move |storage| {
            let properties = copy.properties();
            copy.prefetch(&*snapshot);
            let run = storage.inner().executor().run(&mut *copy, &properties, &*snapshot, &locks);
            // A tuple is dropped in order, so the latches outlive the in-memory locks.
            (run, copy, latches)
        });

        let (run, mut copy, latches) = job.await?;
        *latched = latches;
        command.adopt(&mut *copy);
        Ok(run)
    }

    /// Waits for a read index. Few commands need one, so its future is boxed.
    async fn confirm_leadership(&self, ctx: &RequestContext) -> Result<()> {
        Box::pin(async { self.view_by_index(&ctx.for_leader()).await.map(drop) }).await
    }

    /// Raises `max_ts` to `version`. Afterwards, a transaction can commit at or below `version`
    /// only if it has already started to commit.
    ///
    /// # Errors
    ///
    /// Returns an inner key error if an in-memory lock in `range` may still commit at or below
    /// `version`, or if the TSO has not allocated `version` yet. Returns an outer error if the
    /// scheduler is unavailable and `version` cannot be validated.
    pub async fn txn_raise_max_ts(
        &self,
        range: &KeyRange,
        version: TimeStamp,
    ) -> Result<Result<(), KeyError>> {
        if let Err(error) = self.check_allocated(version).await? {
            return Ok(Err(error));
        }

        let concurrency = &self.inner().executor().concurrency;
        if version != TimeStamp::MAX {
            concurrency.raise_max_ts(version);
        }
        Ok(concurrency.check_no_lock(range, version))
    }

    /// Raises `max_ts` above all reads that earlier leaders of the region have served. Without this
    /// sync, an async commit or 1PC transaction could choose a commit timestamp below such a read.
    async fn sync_max_ts(&self, region: &Region) -> Result<()> {
        let executor = self.inner().executor();
        let Some(term) = self.inner().leader_term(region.id) else { return Ok(()) };
        if executor.is_synced(region, term) {
            return Ok(());
        }

        if mutant!("txn_max_ts_is_not_synced") {
            executor.mark_synced(region, term);
            return Ok(());
        }

        // Without a TSO this is a standalone store, so no other store has served reads.
        if executor.timestamps.is_some() {
            executor.concurrency.raise_max_ts(self.current_ts().await?);
        }
        executor.mark_synced(region, term);
        Ok(())
    }

    pub(super) fn txn_error(&self, error: txn::Error) -> Error {
        let error = match error {
            txn::Error::Engine(error) => error,
            txn::Error::NeedsTimestamp => return Error::NeedsTimestamp,
            other => value::undecodable(other.to_string()),
        };
        self.inner().on_engine_error(&error);
        error.into()
    }
}

/// Returns a region's range in user keys. A boundary that is not in memcomparable encoding is
/// treated as unbounded, because a region with such a boundary holds no transactional keys.
pub fn user_range(region: &Region) -> KeyRange {
    let decode = |bound: &Bytes| key::decode_exact(bound).map(Bytes::from).unwrap_or_default();
    KeyRange { start: decode(&region.range.start), end: decode(&region.range.end) }
}
