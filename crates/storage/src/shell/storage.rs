//! [`Storage`], the entry point for reading and writing a store's data, and for starting and
//! stopping the store.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use engine::{Engine, Snapshot};
use raftstore::{
    lock_table::{LockStatistics, LockTable},
    shell::StoreShell,
    state::PeerState,
};
use runtime::{Clock, LogLimiter, blocking, wait::Wait};
use txn::Concurrency;
use types::{
    ApiMode, Bytes, Cf, KeyMode, KeyRange, Region, RegionId, RequestContext, TimeStamp, sync::Mutex,
};

use super::{
    ClusterClock, DiskThreads, Proposal, View,
    executor::{CommandGuards, Executor, TimestampOracle},
    proposal::{FromCommandResult, ReadTerm, Slot},
    replicated::{RaftHandle, Replicated, Replication, StartShell},
    resolved::Transactions,
};
use crate::{
    Error, KeyModeGuard, KeyModePinner, KvPair, LockPolicy, Result, Statistics, StoreIdent,
    Swapped,
    command::{Command, CompareAndSwap},
    fences::FenceIndex,
    garbage::Marks,
    identity::{self, Identity},
    key_mode::KeyModeCell,
    layout::Layout,
    machine::CommandMachine,
    raw::{Checks, Routed},
    regions::{Access, Regions},
    safe_point::SafePoint,
    seen, value,
};

/// The scheduler services that a [`Storage`] depends on, and its settings.
#[derive(Default)]
pub struct StorageOptions {
    /// Pins the key mode before the first write in API mode v1. If `None`, there is no scheduler
    /// and the store pins the mode locally.
    pub key_mode_pinner: Option<Arc<dyn KeyModePinner>>,
    /// The TSO. The store uses it to validate request timestamps, and to sync `max_ts` before the
    /// first async commit in each leader term. May be `None` only if no other store has ever led
    /// one of this store's regions.
    pub timestamps: Option<Arc<dyn TimestampOracle>>,
    /// How the store keeps pessimistic locks.
    pub locks: LockPolicy,
    /// The threads for reads that miss the caches. If `None`, the caller's thread waits for the disk.
    pub disk_threads: Option<Arc<dyn DiskThreads>>,
}

impl fmt::Debug for StorageOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageOptions").finish_non_exhaustive()
    }
}

/// A handle to a store's data. Clones share the store.
///
/// Writes return a [`Proposal`], a future that works on any runtime. Stop the store with
/// [`shutdown`](Storage::shutdown), or by dropping the last clone.
#[derive(Clone, Debug)]
pub struct Storage {
    inner: Arc<Inner>,
}

pub(super) struct Inner {
    ident: StoreIdent,
    checks: Checks,
    replicated: Replicated,
    key_mode_pinner: Option<Arc<dyn KeyModePinner>>,
    executor: Executor,
    pub(super) disk_threads: Option<Arc<dyn DiskThreads>>,
    cluster_clock: OnceLock<Arc<ClusterClock>>,
    /// What MVCC GC and the TTL sweep know from their earlier scans.
    pub(super) marks: Mutex<Marks>,
    /// Held while changed marks are written to the engine.
    pub(super) marks_writer: Mutex<()>,
    /// The stored key ranges that the current TTL sweep has yet to scan, in reverse order.
    pub(super) unswept: Mutex<Vec<(Cf, KeyRange)>>,
    /// The earliest expiry time that a write or the current TTL sweep has seen since that sweep
    /// started, or `u64::MAX`.
    pub(super) next_expiry_ms: AtomicU64,
    pub(super) stale_reads: AtomicU64,
    pub(super) follower_reads: AtomicU64,
    /// Limits the log messages about records that cannot be decoded.
    undecodable_log: Mutex<LogLimiter>,
}

/// The leader's applied state, against which a transactional command is evaluated.
pub(super) struct LeaderSnapshot {
    /// A snapshot of the applied state.
    pub(super) snapshot: Arc<dyn Snapshot>,
    /// The leader's term. The command's changes must be proposed in this term.
    pub(super) term: u64,
    /// Whether the leader held a valid lease when the snapshot was taken.
    pub(super) has_lease: bool,
    /// The region's epoch version.
    pub(super) version: u64,
    /// The in-memory pessimistic locks of this term and version.
    pub(super) locks: Arc<LockTable>,
}

impl Storage {
    /// Opens a store that was bootstrapped with [`crate::identity::bootstrap`], and starts its
    /// threads.
    ///
    /// # Errors
    ///
    /// Returns [`engine::Error::Corrupt`] if the store has no identity. Also fails if a thread
    /// cannot be spawned.
    pub fn open(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        replication: Replication,
        options: StorageOptions,
    ) -> Result<Storage> {
        Storage::open_with(engine, clock, replication, options, &mut StoreShell::start)
    }

    /// Like [`open`](Storage::open), but the caller runs the threads' loops.
    #[cfg(feature = "manual-driver")]
    pub fn stepped(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        replication: Replication,
        options: StorageOptions,
    ) -> Result<(Storage, raftstore::shell::StepFn)> {
        let mut step_fn = None;
        let mut start_shell = |options, parts| {
            let (shell, step) = StoreShell::stepped(options, parts)?;
            step_fn = Some(step);
            Ok(shell)
        };
        let storage = Storage::open_with(engine, clock, replication, options, &mut start_shell)?;
        Ok((storage, step_fn.expect("an open store should have a shell")))
    }

    fn open_with(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        replication: Replication,
        options: StorageOptions,
        start_shell: StartShell<'_>,
    ) -> Result<Storage> {
        let safe_point = SafePoint::default();
        let concurrency = Arc::<Concurrency>::default();
        let (ident, key_mode) = load_identity(&*engine, &safe_point)?;
        let seen_before = seen::bound_before_start(&*engine)?;
        let fences = FenceIndex::new(ident.api);
        load_fences(&*engine, &key_mode, &fences)?;
        let marks = Marks::load(&*engine.snapshot()?)?;

        let machine = CommandMachine::new(
            ident.api,
            safe_point.clone(),
            fences.clone(),
            replication.log.clone(),
        );
        let commits = Arc::new(Transactions(Arc::clone(&concurrency)));
        let key_mode = (key_mode, options.key_mode_pinner.is_some());
        let replicated =
            Replicated::start(machine, engine, clock, key_mode, commits, replication, start_shell)?;
        let executor = Executor::new(
            concurrency,
            options.timestamps,
            options.locks,
            safe_point,
            fences,
            seen_before,
        );
        Ok(Storage::new(
            ident,
            replicated,
            options.key_mode_pinner,
            options.disk_threads,
            executor,
            marks,
        ))
    }

    /// Like [`open`](Storage::open), but starts no threads. The store's state machines are driven
    /// externally.
    ///
    /// # Errors
    ///
    /// Returns [`engine::Error::Corrupt`] if the store has no identity.
    #[cfg(feature = "manual-driver")]
    pub fn driven(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        driven: super::Driven,
        options: StorageOptions,
    ) -> Result<Storage> {
        let safe_point = driven.safe_point.clone();
        let concurrency = Arc::clone(&driven.concurrency);
        let (ident, key_mode) = load_identity(&*engine, &safe_point)?;
        let seen_before = seen::bound_before_start(&*engine)?;
        let fences = driven.fences.clone();
        load_fences(&*engine, &key_mode, &fences)?;
        let marks = Marks::load(&*engine.snapshot()?)?;

        let key_mode = (key_mode, options.key_mode_pinner.is_some());
        let replicated = Replicated::driven(engine, clock, key_mode, driven);
        let executor = Executor::new(
            concurrency,
            options.timestamps,
            options.locks,
            safe_point,
            fences,
            seen_before,
        );
        Ok(Storage::new(
            ident,
            replicated,
            options.key_mode_pinner,
            options.disk_threads,
            executor,
            marks,
        ))
    }

    fn new(
        ident: StoreIdent,
        replicated: Replicated,
        key_mode_pinner: Option<Arc<dyn KeyModePinner>>,
        disk_threads: Option<Arc<dyn DiskThreads>>,
        executor: Executor,
        marks: Marks,
    ) -> Storage {
        let regions = Regions::new(&ident, Arc::clone(replicated.handle.views()));
        let inner = Inner {
            ident,
            checks: Checks { layout: Layout::new(ident.api), regions },
            replicated,
            key_mode_pinner,
            executor,
            disk_threads,
            cluster_clock: OnceLock::new(),
            marks: Mutex::new(marks),
            marks_writer: Mutex::default(),
            unswept: Mutex::default(),
            next_expiry_ms: AtomicU64::new(u64::MAX),
            stale_reads: AtomicU64::new(0),
            follower_reads: AtomicU64::new(0),
            undecodable_log: Mutex::new(LogLimiter::new(1, Duration::from_secs(60))),
        };
        Storage { inner: Arc::new(inner) }
    }

    pub(super) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// Returns this store's identity.
    pub fn ident(&self) -> &StoreIdent {
        &self.inner.ident
    }

    /// Checks the cluster ID of a request that does not target a region.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ClusterMismatch`] if the request is for another cluster.
    pub fn check_cluster(&self, ctx: &RequestContext) -> Result<()> {
        self.inner.checks.regions.check_cluster(ctx)
    }

    /// Returns the regions that this store serves, in key order.
    pub fn regions(&self) -> Vec<Region> {
        self.inner.checks.regions.in_key_order()
    }

    /// Returns the local region that contains a stored key, if any.
    pub fn region_at(&self, stored_key: &[u8]) -> Option<Arc<Region>> {
        self.inner.checks.regions.at(stored_key)
    }

    /// Returns the cluster's pinned key mode, if this store knows it. It is always `None` outside
    /// of API mode v1.
    pub fn key_mode(&self) -> Option<KeyMode> {
        self.inner.replicated.key_mode.get()
    }

    /// Caches the key mode that the scheduler reported. This is how a store that has not served a
    /// write learns the mode. The caller must hold a [`KeyModeGuard`] from before its request.
    pub fn set_key_mode(&self, pinned: KeyMode) {
        self.inner.replicated.key_mode.get_or_set(pinned);
    }

    /// Makes keys expire by `clock` instead of the wall clock. Call this method once, before serving
    /// requests, unless the store is the cluster's only machine.
    pub fn set_cluster_clock(&self, clock: Arc<ClusterClock>) {
        assert!(self.inner.cluster_clock.set(clock).is_ok(), "the cluster clock is already set");
    }

    /// Returns the handle for delivering Raft messages and scheduler commands.
    pub fn raft(&self) -> &RaftHandle {
        &self.inner.replicated.handle
    }

    /// Returns a view of the current data. The view includes all acknowledged writes, and never
    /// includes a write that is not yet durable. Taking a view is cheap and does no disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`engine::Error::Poisoned`] if the store has stopped after a failure.
    pub fn view(&self) -> Result<View> {
        let replicated = &self.inner.replicated;
        if let Some(stopped) = replicated.stopped() {
            return Err(stopped.into());
        }

        // The order matters. The read stamp for the lease check must be taken before the snapshot.
        // The expiry clock reading and all region checks must come after the snapshot.
        let read_stamp = replicated.handle.views().read_stamp();
        let snapshot = replicated.snapshot()?;
        let now_ms = self.inner.now_ms();
        Ok(View::new(self.inner.clone(), snapshot, Access::Lease(read_stamp), now_ms))
    }

    /// Requests a read index from the region's leader, and then returns a view of that region. Use
    /// this method for reads that failed with [`Error::LeaseExpired`], and for follower reads
    /// (`ctx.allows_follower_read()`).
    ///
    /// # Errors
    ///
    /// Returns a region error if the region is not on this store, has changed or has no leader.
    pub async fn view_by_index(&self, ctx: &RequestContext) -> Result<View> {
        self.view_of_replica(ctx, None).await
    }

    /// Like [`view_by_index`](Storage::view_by_index). If `ts` is set, the leader also raises its
    /// `max_ts`, so that no new transaction commits at or below `ts`.
    pub(super) async fn view_of_replica(
        &self,
        ctx: &RequestContext,
        ts: Option<TimeStamp>,
    ) -> Result<View> {
        let replicated = &self.inner.replicated;
        if let Some(stopped) = replicated.stopped() {
            return Err(stopped.into());
        }

        let regions = &self.inner.checks.regions;
        let region =
            if ctx.allows_follower_read() { regions.find(ctx)?.0 } else { regions.check(ctx)? };
        let slot = match ts {
            Some(ts) => replicated.read_index_at(&region, ts),
            None => replicated.read_index(&region, ctx.allows_follower_read()),
        };
        let ReadTerm(term) = Wait::ReadIndex.on(Proposal::proposed(slot)).await?;

        let (snapshot, region) = replicated.granted_snapshot(&region, term)?;
        let now_ms = self.inner.now_ms();
        Ok(View::new(self.inner.clone(), snapshot, Access::Granted(region), now_ms))
    }

    /// Returns the fatal error that stopped this store, if any.
    pub fn stopped(&self) -> Option<engine::Error> {
        self.inner.replicated.stopped()
    }

    /// Returns true if the Raft log has found the disk full, and waits for space.
    pub fn is_log_waiting_for_space(&self) -> bool {
        self.inner.replicated.log().statistics().is_waiting_for_space
    }

    /// Returns a function that gives a clone for as long as another clone exists. A task that outlives
    /// the store must not hold a clone, because that would keep the engine open.
    pub fn downgrade(&self) -> impl Fn() -> Option<Storage> + Send + use<> {
        let inner = Arc::downgrade(&self.inner);
        move || Some(Storage { inner: inner.upgrade()? })
    }

    /// Returns true if accepted writes cannot finish until the disk has more space.
    pub fn are_writes_waiting_for_space(&self) -> bool {
        let is_engine_waiting = self.inner.replicated.engine().is_waiting_for_space();
        self.is_log_waiting_for_space()
            || (is_engine_waiting && self.raft().health().apply_stalled_ticks > 0)
    }

    /// Stops the store with a full-disk error. The writes that wait for space become undetermined.
    pub fn fail_for_lack_of_space(&self) {
        let error = engine::Error::DiskFull { path: "store data".into() };
        self.raft().0.fail(raftstore::Error::Engine(error));
        self.inner.replicated.engine().stop_waiting();
    }

    /// Returns the size of the Raft log's files.
    pub fn log_disk_bytes(&self) -> u64 {
        self.inner.replicated.log().statistics().disk_bytes
    }

    /// Returns the size of the engine's files.
    pub fn engine_disk_bytes(&self) -> u64 {
        self.inner.replicated.engine().statistics().disk_bytes
    }

    /// Returns the write path statistics.
    pub fn statistics(&self) -> Statistics {
        self.inner.replicated.statistics()
    }

    /// Returns the statistics of in-memory pessimistic locks.
    pub fn lock_statistics(&self) -> LockStatistics {
        self.inner.executor.lock_policy.statistics()
    }

    /// Rejects new requests, completes the pending requests and joins the store's threads. Blocks
    /// until the threads have exited. The call is idempotent.
    pub fn shutdown(&self) {
        self.inner.replicated.close();
    }

    /// Sets `key` to `value` with a TTL of `ttl_s` seconds. A TTL of 0 means no expiry.
    pub fn raw_put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: Bytes,
        value: Bytes,
        ttl_s: u64,
    ) -> Proposal<()> {
        self.write(|checks| {
            let now_ms = self.inner.start_ttls(&[ttl_s])?;
            checks.put(ctx, cf, KvPair { key, value }, ttl_s, now_ms)
        })
    }

    /// Atomically sets several keys in one region. If a key appears twice, the last value wins.
    /// `ttls` is either empty, a single TTL for all pairs, or one TTL per pair.
    pub fn raw_batch_put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        pairs: Vec<KvPair>,
        ttls: &[u64],
    ) -> Proposal<()> {
        self.write(|checks| checks.batch_put(ctx, cf, pairs, ttls, self.inner.start_ttls(ttls)?))
    }

    /// Deletes `key`. Succeeds even if the key does not exist.
    pub fn raw_delete(&self, ctx: &RequestContext, cf: &str, key: Bytes) -> Proposal<()> {
        self.write(|checks| checks.delete(ctx, cf, key))
    }

    /// Atomically deletes several keys in one region.
    pub fn raw_batch_delete(
        &self,
        ctx: &RequestContext,
        cf: &str,
        keys: Vec<Bytes>,
    ) -> Proposal<()> {
        self.write(|checks| checks.batch_delete(ctx, cf, keys))
    }

    /// Deletes the keys in `[start, end)`, which must be entirely within the region. A crash before
    /// the response may leave the range partially deleted.
    pub fn raw_delete_range(
        &self,
        ctx: &RequestContext,
        cf: &str,
        start: Bytes,
        end: Bytes,
    ) -> Proposal<()> {
        self.write(|checks| checks.delete_range(ctx, cf, &start, &end))
    }

    /// Sets `key` to `new` if its current value is `expected`. If `new` is `None`, the key is
    /// deleted. If `expected` is `None`, the key must not exist.
    ///
    /// The comparison happens at apply time, in log order, so it is linearizable with all other
    /// writes.
    pub fn raw_compare_and_swap(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl_s: u64,
    ) -> Proposal<Swapped> {
        let checked = self.inner.start_ttls(&[ttl_s]).and_then(|now_ms| {
            self.inner.checks.compare_and_swap(ctx, cf, key, expected, new, ttl_s, now_ms)
        });
        let routed = match checked {
            Ok(routed) => routed,
            Err(error) => return Proposal::rejected(error),
        };
        let Command::CompareAndSwap(swap) = &routed.command else {
            return self.write_checked(routed);
        };

        match blocking::in_memory(|| self.inner.check_readable(swap)) {
            Ok(()) => self.write_checked(routed),
            Err(error) if error.is_cache_miss() => {
                let storage = self.clone();
                let swap = swap.clone();
                Proposal::deferred(async move {
                    storage.on_disk_thread(move |it| it.inner.check_readable(&swap)).await??;
                    Ok(storage.write_checked(routed))
                })
            }
            Err(error) => Proposal::rejected(error),
        }
    }

    /// Proposes an empty entry. Once it is applied, no earlier write to `region` is pending.
    pub fn write_barrier(&self, region: Arc<Region>) -> Proposal<()> {
        self.inner.propose(Routed::new(region, Command::Changes(Vec::new()), true))
    }

    /// Validates a raw write with `check` and proposes it.
    fn write<T: FromCommandResult>(
        &self,
        check: impl FnOnce(&Checks) -> Result<Routed>,
    ) -> Proposal<T> {
        match check(&self.inner.checks) {
            Ok(command) => self.write_checked(command),
            Err(error) => Proposal::rejected(error),
        }
    }

    fn write_checked<T: FromCommandResult>(&self, command: Routed) -> Proposal<T> {
        self.inner.checks.count_raw_write(&command);

        if self.inner.ident.api == ApiMode::V1 {
            self.pin_and_write(command)
        } else {
            self.inner.propose(command)
        }
    }

    /// Proposes a raw write in a v1 cluster, after making sure that the key mode is pinned to raw.
    fn pin_and_write<T: FromCommandResult>(&self, command: Routed) -> Proposal<T> {
        let guard = self.guard_key_mode();
        match (self.inner.replicated.key_mode.get(), &self.inner.key_mode_pinner) {
            (Some(pinned), _) => self.inner.propose_pinned(guard, Ok(pinned), command),
            (None, None) => self.inner.propose_pinned(guard, Ok(KeyMode::Raw), command),
            (None, Some(key_mode_pinner)) => {
                let pinned = Wait::Scheduler.on(key_mode_pinner.pin_key_mode(KeyMode::Raw));
                let inner = Arc::clone(&self.inner);
                Proposal::deferred(
                    async move { Ok(inner.propose_pinned(guard, pinned.await, command)) },
                )
            }
        }
    }
}

impl Inner {
    pub(super) fn replicated(&self) -> &Replicated {
        &self.replicated
    }

    pub(super) fn checks(&self) -> &Checks {
        &self.checks
    }

    /// Returns the time at which the TTLs of a write start. Fails if the write has a TTL, and the
    /// time is in dispute.
    fn start_ttls(&self, ttls_s: &[u64]) -> Result<u64> {
        if let Some(clock) = self.cluster_clock.get()
            && self.ident.api.has_ttl()
            && ttls_s.iter().any(|ttl_s| *ttl_s != 0)
        {
            clock.check_accurate()?;
        }

        let now_ms = self.now_ms();
        self.note_ttls(ttls_s, now_ms);
        Ok(now_ms)
    }

    /// Records the expiry times of a write, for [`Storage::has_expired_keys`].
    pub(super) fn note_ttls(&self, ttls_s: &[u64], now_ms: u64) {
        if let Some(at) =
            ttls_s.iter().filter_map(|ttl_s| value::expire_at_ms(now_ms, *ttl_s)).min()
        {
            self.next_expiry_ms.fetch_min(at, Ordering::Relaxed);
        }
    }

    /// Rejects a compare-and-swap of a corrupt key. Its entry could not be applied, and would halt
    /// the whole region if there is no healthy replica. The read also caches the key for the
    /// applier, which handles all other errors.
    pub(super) fn check_readable(&self, swap: &CompareAndSwap) -> Result<()> {
        let snapshot = self.replicated.snapshot();
        match snapshot.and_then(|snapshot| snapshot.get(swap.cf.into(), &swap.key)) {
            Err(error @ (engine::Error::CorruptData { .. } | engine::Error::NotInMemory)) => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }

    /// Stops the store if `error` is fatal. A record that cannot be decoded fails only its readers,
    /// because all replicas may have that record.
    pub(super) fn on_engine_error(&self, error: &engine::Error) {
        if !value::is_undecodable(error) {
            return self.replicated.handle.on_engine_error(error);
        }

        // The error contains a user key, so only the reader gets it.
        let now = self.replicated.clock.monotonic();
        if let Some(suppressed) = self.undecodable_log.lock().admit(now) {
            let store = self.ident.store_id.0;
            let remedy = "run `tinykv verify` to compare the replicas";
            tracing::error!(store, code = %error.code(), suppressed, remedy, "cannot decode a stored record");
        }
    }

    /// Proposes a raw write in a v1 cluster, given the result of pinning the key mode.
    fn propose_pinned<T>(
        &self,
        guard: KeyModeGuard,
        pinned: Result<KeyMode, String>,
        command: Routed,
    ) -> Proposal<T> {
        let pinned = match pinned {
            Ok(pinned) => self.replicated.key_mode.get_or_set(pinned),
            Err(reason) => return Proposal::rejected(Error::KeyModeUnavailable { reason }),
        };
        if pinned != KeyMode::Raw {
            return Proposal::rejected(Error::KeyModeConflict { pinned, requested: KeyMode::Raw });
        }

        match self.replicated.persist_key_mode(KeyMode::Raw) {
            Ok(()) => self.propose_guarded(command, Some(guard)),
            Err(error) => Proposal::rejected(error.into()),
        }
    }

    pub(super) fn propose<T>(&self, command: Routed) -> Proposal<T> {
        self.propose_guarded(command, None)
    }

    fn propose_guarded<T>(&self, command: Routed, guard: Option<KeyModeGuard>) -> Proposal<T> {
        let (slot, mut ticket) = Slot::new();
        ticket.key_mode = guard;
        self.replicated.propose(&command, None, Vec::new(), ticket);
        Proposal::proposed(slot)
    }

    /// Proposes the changes of a transactional command that was evaluated in `term`.
    pub(super) fn propose_evaluated(
        &self,
        command: Routed,
        term: u64,
        unlogged_locks: Vec<Bytes>,
        guards: CommandGuards,
    ) -> Proposal<()> {
        let (slot, ticket) = Slot::with_guards(guards);
        self.replicated.propose(&command, Some(term), unlogged_locks, ticket);
        Proposal::proposed(slot)
    }

    /// Takes a snapshot of the applied state to evaluate a command against. Returns `None` if this
    /// peer is not the leader, or has not yet applied all entries from earlier terms.
    pub(super) fn leader_snapshot(&self, region: &Region) -> Result<Option<LeaderSnapshot>> {
        match self.replicated.stopped() {
            Some(stopped) => Err(stopped.into()),
            None => Ok(self.replicated.leader_snapshot(region.id)?),
        }
    }

    /// Returns the term in which this store leads `region`, or `None` if it is not the leader.
    pub(super) fn leader_term(&self, region: RegionId) -> Option<u64> {
        self.replicated.handle.views().inspect(region, |view| view.leader_term)?
    }

    /// Pins a v1 cluster's key mode to `requested`, and fails if the other mode is already pinned.
    /// A write must hold the returned guard. Does nothing in other API modes.
    pub(super) async fn pin_key_mode(&self, requested: KeyMode) -> Result<Option<KeyModeGuard>> {
        if self.ident.api != ApiMode::V1 {
            return Ok(None);
        }

        let key_mode = &self.replicated.key_mode;
        let guard = key_mode.guard();
        let pinned = match (key_mode.get(), &self.key_mode_pinner) {
            (Some(pinned), _) => pinned,
            (None, None) => key_mode.get_or_set(requested),
            (None, Some(key_mode_pinner)) => match key_mode_pinner.pin_key_mode(requested).await {
                Ok(pinned) => key_mode.get_or_set(pinned),
                Err(reason) => return Err(Error::KeyModeUnavailable { reason }),
            },
        };

        if pinned == requested {
            self.replicated.persist_key_mode(requested)?;
            Ok(Some(guard))
        } else {
            Err(Error::KeyModeConflict { pinned, requested })
        }
    }

    /// Validates the API version and keys of a transactional read. Also rejects the read in a v1
    /// cluster that holds raw data, whose column families do not contain MVCC records.
    pub(super) fn check_txn_read(&self, ctx: &RequestContext, keys: &[Bytes]) -> Result<()> {
        self.checks.layout.check_txn(ctx.api_version, keys)?;
        match self.replicated.key_mode.get() {
            Some(pinned @ KeyMode::Raw) if self.ident.api == ApiMode::V1 => {
                Err(Error::KeyModeConflict { pinned, requested: KeyMode::Txn })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.executor
    }

    /// Returns the time by which keys expire, in Unix milliseconds. In API modes without TTLs,
    /// returns 0 without reading a clock.
    pub(super) fn now_ms(&self) -> u64 {
        match self.cluster_clock.get() {
            _ if !self.ident.api.has_ttl() => 0,
            Some(clock) => clock.now_ms(),
            None => self.replicated.clock.wall_ms(),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.replicated.close();
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("ident", &self.ident)
            .field("replicated", &self.replicated)
            .finish_non_exhaustive()
    }
}

/// Loads the store's identity and persisted key mode, and raises `safe_point` to the persisted GC
/// safe point.
fn load_identity(engine: &dyn Engine, safe_point: &SafePoint) -> Result<(StoreIdent, KeyModeCell)> {
    let Some(Identity { ident, key_mode, .. }) = identity::load(engine)? else {
        return Err(identity::missing_identity_error());
    };

    let snapshot = engine.snapshot()?;
    safe_point.raise_keyspaces(&raftstore::state::keyspace_safe_points(&*snapshot)?);
    safe_point.raise(raftstore::state::newest_safe_point(&*snapshot)?);
    Ok((ident, KeyModeCell::from_persisted(key_mode)))
}

/// Indexes the store's flashback fences. A raw store has none, and may have much data to scan.
fn load_fences(engine: &dyn Engine, key_mode: &KeyModeCell, fences: &FenceIndex) -> Result<()> {
    if key_mode.get() == Some(KeyMode::Raw) {
        return Ok(());
    }

    let snapshot = engine.snapshot()?;
    match fences.load(&*snapshot, &KeyRange::all()) {
        Err(error) if error.is_corrupt_data() => {}
        result => return Ok(result?),
    }

    // Confine the corruption to its regions.
    let identity = identity::load(engine)?.ok_or_else(identity::missing_identity_error)?;
    for state in identity.regions.iter().filter(|state| state.state != PeerState::Tombstone) {
        fences.load_or_defer(&*snapshot, &state.region.range)?;
    }
    Ok(())
}
