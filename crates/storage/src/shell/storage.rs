//! The front of a store: reads, writes, start and stop.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use engine::{Engine, Snapshot};
use runtime::Clock;
use txn::Concurrency;
use types::{ApiMode, Bytes, KeyMode, Region, RegionId, RequestContext, TimeStamp};

use super::{
    Driven, Proposal, View,
    executor::{Decided, Executor, Timestamps},
    proposal::{FromAnswer, ReadTerm, Slot},
    replicated::{RaftHandle, Replicated, Replication},
    resolved::Transactions,
};
use crate::{
    Error, KeyModeLatch, KvPair, Result, Statistics, StoreIdent, Swapped, Sweep,
    command::Command,
    expiry::{self, Cursor},
    identity::{self, Identity},
    key_mode::KeyModeCell,
    layout::Layout,
    machine::CommandMachine,
    raw::{Checks, Routed},
    regions::{Access, Regions},
    safe_point::SafePoint,
    seen,
};

/// Whom a storage asks.
#[derive(Default)]
pub struct StorageOptions {
    /// Asked before the first write in mode v1. `None`: this store decides alone (no scheduler).
    pub latch: Option<Arc<dyn KeyModeLatch>>,
    /// Asked before a transaction is let choose its commit timestamp here for the first time in a term. `None`: no other
    /// store has ever led a region.
    pub timestamps: Option<Arc<dyn Timestamps>>,
}

impl fmt::Debug for StorageOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageOptions").finish_non_exhaustive()
    }
}

/// The data of a store. Clones share it.
///
/// Writes return a [`Proposal`], a future that needs no runtime. End it with [`shutdown`](Storage::shutdown); dropping
/// the last clone does the same.
#[derive(Clone, Debug)]
pub struct Storage {
    inner: Arc<Inner>,
}

pub(super) struct Inner {
    ident: StoreIdent,
    checks: Checks,
    replicated: Replicated,
    latch: Option<Arc<dyn KeyModeLatch>>,
    executor: Executor,
    /// Where the removal of expired keys goes on: a region's first key, and a place in it.
    sweep: Mutex<Option<(Bytes, Option<Cursor>)>>,
}

/// What a transactional command is decided on.
pub(super) struct Decidable {
    /// What is applied.
    pub(super) snapshot: Arc<dyn Snapshot>,
    /// The term in which what is decided is to be proposed.
    pub(super) term: u64,
    /// Whether nobody else can have led when the snapshot was taken.
    pub(super) has_lease: bool,
}

impl Storage {
    /// Opens the data of a store that was bootstrapped ([`crate::identity::bootstrap`]), and starts its threads.
    ///
    /// # Errors
    /// [`engine::Error::Corrupt`] if there is no identity; the machine gives no thread.
    pub fn open(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        replication: Replication,
        options: StorageOptions,
    ) -> Result<Storage> {
        let (safe_point, memory) = (SafePoint::default(), Arc::<Concurrency>::default());
        let (ident, key_mode) = identify(&*engine, &safe_point)?;
        let seen_before = seen::before_start(&*engine)?;
        let machine = CommandMachine { api: ident.api, safe_point: safe_point.clone() };
        let commits = Arc::new(Transactions(Arc::clone(&memory)));
        let key_mode = (key_mode, options.latch.is_some());
        let replicated = Replicated::start(machine, engine, clock, key_mode, commits, replication)?;
        Ok(Storage::new(ident, replicated, options, (memory, seen_before), safe_point))
    }

    /// The same without threads: somebody else has the machines of the store.
    ///
    /// # Errors
    /// [`engine::Error::Corrupt`] if there is no identity.
    pub fn driven(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        driven: Driven,
        options: StorageOptions,
    ) -> Result<Storage> {
        let (safe_point, memory) = (driven.safe_point.clone(), Arc::clone(&driven.memory));
        let (ident, key_mode) = identify(&*engine, &safe_point)?;
        let seen_before = seen::before_start(&*engine)?;
        let key_mode = (key_mode, options.latch.is_some());
        let replicated = Replicated::driven(engine, clock, key_mode, driven);
        Ok(Storage::new(ident, replicated, options, (memory, seen_before), safe_point))
    }

    fn new(
        ident: StoreIdent,
        replicated: Replicated,
        options: StorageOptions,
        (memory, seen_before): (Arc<Concurrency>, TimeStamp),
        safe_point: SafePoint,
    ) -> Storage {
        let regions = Regions::new(&ident, Arc::clone(replicated.handle.views()));
        let inner = Inner {
            ident,
            checks: Checks { layout: Layout::new(ident.api), regions },
            replicated,
            latch: options.latch,
            executor: Executor::new(memory, options.timestamps, safe_point, seen_before),
            sweep: Mutex::new(None),
        };
        Storage { inner: Arc::new(inner) }
    }

    pub(super) fn inner(&self) -> &Inner {
        &self.inner
    }

    /// Who this store is.
    pub fn ident(&self) -> &StoreIdent {
        &self.inner.ident
    }

    /// Refuses a request that is meant for another cluster: for those that name no region.
    ///
    /// # Errors
    /// [`Error::ClusterMismatch`].
    pub fn check_cluster(&self, ctx: &RequestContext) -> Result<()> {
        self.inner.checks.regions.check_cluster(ctx)
    }

    /// The regions that this store serves, in the order of their keys.
    pub fn regions(&self) -> Vec<Region> {
        self.inner.checks.regions.in_key_order()
    }

    /// The region that has a stored key, if this store has it.
    pub fn region_at(&self, stored_key: &[u8]) -> Option<Arc<Region>> {
        self.inner.checks.regions.at(stored_key)
    }

    /// What kind of data this cluster holds, as far as this store knows; always `None` but in mode v1.
    pub fn key_mode(&self) -> Option<KeyMode> {
        self.inner.replicated.key_mode.get()
    }

    /// The scheduler says what kind of data this cluster holds, which this store may not have found out by a write.
    pub fn learn_key_mode(&self, held: KeyMode) {
        self.inner.replicated.key_mode.learn(held);
    }

    /// The way in for other stores and the scheduler.
    pub fn raft(&self) -> &RaftHandle {
        &self.inner.replicated.handle
    }

    /// The present moment, to read from: everything that was acknowledged, and nothing that is not durable. Cheap:
    /// no call of the engine.
    ///
    /// # Errors
    /// [`engine::Error::Poisoned`] once the store has stopped.
    pub fn view(&self) -> Result<View> {
        let replicated = &self.inner.replicated;
        if let Some(stopped) = replicated.stopped() {
            return Err(stopped.into());
        }
        // The moment first, then the snapshot; the clock and all checks after them.
        let moment = replicated.handle.views().moment();
        let snapshot = replicated.snapshot()?;
        let now_ms = self.inner.now_ms();
        Ok(View::new(self.inner.clone(), snapshot, Access::Leases(moment), now_ms))
    }

    /// A view of one region for which its leader has been asked: for reads that were refused with
    /// [`Error::LeaseLapsed`], and at followers (`ctx.takes_followers()`).
    ///
    /// # Errors
    /// Those of the region: it is not here, has changed, or has no leader.
    pub async fn view_by_index(&self, ctx: &RequestContext) -> Result<View> {
        self.view_of_replica(ctx, None).await
    }

    /// The same; for a transaction that reads at `ts` its leader sees to it that nobody commits there any more.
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
            if ctx.takes_followers() { regions.find(ctx)?.0 } else { regions.check(ctx)? };
        let asked = match ts {
            Some(ts) => replicated.ask_at(&region, ts),
            None => replicated.ask(&region, ctx.takes_followers()),
        };
        let ReadTerm(term) = Proposal::proposed(asked).await?;
        let (snapshot, region) = replicated.granted(&region, term)?;
        let now_ms = self.inner.now_ms();
        Ok(View::new(self.inner.clone(), snapshot, Access::Granted(region), now_ms))
    }

    /// The failure that has stopped this storage, if one has.
    pub fn stopped(&self) -> Option<engine::Error> {
        self.inner.replicated.stopped()
    }

    /// Counters of the write path.
    pub fn statistics(&self) -> Statistics {
        self.inner.replicated.statistics()
    }

    /// Refuses further requests, answers what waits, and joins the threads. Blocks; calling it again is harmless.
    pub fn shutdown(&self) {
        self.inner.replicated.close();
    }

    /// Sets `key` to `value`, for `ttl_s` seconds (0: for good).
    pub fn raw_put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: Bytes,
        value: Bytes,
        ttl_s: u64,
    ) -> Proposal<()> {
        let now_ms = self.inner.now_ms();
        self.write(|checks| checks.put(ctx, cf, KvPair { key, value }, ttl_s, now_ms))
    }

    /// Sets several keys of one region, all or none; the last one wins when a key comes twice. `ttls`: none, one for
    /// all, or one each.
    pub fn raw_batch_put(
        &self,
        ctx: &RequestContext,
        cf: &str,
        pairs: Vec<KvPair>,
        ttls: &[u64],
    ) -> Proposal<()> {
        let now_ms = self.inner.now_ms();
        self.write(|checks| checks.batch_put(ctx, cf, pairs, ttls, now_ms))
    }

    /// Removes `key`; succeeds if it is absent.
    pub fn raw_delete(&self, ctx: &RequestContext, cf: &str, key: Bytes) -> Proposal<()> {
        self.write(|checks| checks.delete(ctx, cf, key))
    }

    /// Removes several keys of one region, all or none.
    pub fn raw_batch_delete(
        &self,
        ctx: &RequestContext,
        cf: &str,
        keys: Vec<Bytes>,
    ) -> Proposal<()> {
        self.write(|checks| checks.batch_delete(ctx, cf, keys))
    }

    /// Whether [`raw_delete_range`](Storage::raw_delete_range) takes the range.
    ///
    /// # Errors
    /// Those that it would give.
    pub fn check_raw_delete_range(
        &self,
        ctx: &RequestContext,
        cf: &str,
        start: &[u8],
        end: &[u8],
    ) -> Result<()> {
        self.inner.checks.delete_range(ctx, cf, start, end).map(drop)
    }

    /// Removes the keys from `start` up to but without `end`, which must lie in the region as a whole. After a crash
    /// before the answer, some of them may be gone. Who may have many of them cuts the range ([`View::raw_cut`]).
    pub fn raw_delete_range(
        &self,
        ctx: &RequestContext,
        cf: &str,
        start: Bytes,
        end: Bytes,
    ) -> Proposal<()> {
        self.write(|checks| checks.delete_range(ctx, cf, &start, &end))
    }

    /// Sets `key` to `new` (`None`: removes it) if its value is `expected` (`None`: if there is no such key).
    ///
    /// Decided when it takes effect, in one order with all other writes: linearizable with them.
    pub fn raw_compare_and_swap(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl_s: u64,
    ) -> Proposal<Swapped> {
        let now_ms = self.inner.now_ms();
        self.write(|checks| checks.compare_and_swap(ctx, cf, key, expected, new, ttl_s, now_ms))
    }

    /// Removes every key between the bounds from all column families of this store, without regard to regions and to
    /// the kind of data; empty bounds are no bounds. Does not latch the key mode.
    pub fn unsafe_destroy_range(&self, start: Bytes, end: Bytes) -> Proposal<()> {
        match self.inner.checks.layout.destroyed_range(&start, &end, self.key_mode()) {
            Ok(range) => match self.inner.replicated.destroy(range) {
                Ok(slot) => Proposal::proposed(slot),
                Err(error) => {
                    let reason = format!("the machine gives no thread: {error}");
                    Proposal::refused(Error::InvalidRequest(reason))
                }
            },
            Err(error) => Proposal::refused(error),
        }
    }

    /// Looks at up to `keys_max` keys from where the last call stopped, and removes those that have expired. For a
    /// timer: reads on the calling thread, then waits for one write. Nothing to do in mode v1.
    pub async fn sweep_expired(&self, keys_max: usize) -> Result<Sweep> {
        if !self.inner.ident.api.has_ttl() {
            return Ok(Sweep { finished: true, ..Sweep::default() });
        }
        let mut sweep = Sweep::default();
        while !sweep.finished && self.sweep_region(keys_max, &mut sweep).await? {}
        Ok(sweep)
    }

    /// Goes on with a pass in the next region that is led here. Returns whether it came to the region's end.
    async fn sweep_region(&self, keys_max: usize, sweep: &mut Sweep) -> Result<bool> {
        let inner = &self.inner;
        let now_ms = inner.now_ms();
        let (from, cursor) = inner.sweep_cursor().take().unwrap_or_default();
        let mut led = inner.checks.regions.led();
        led.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let Some(region) = led.into_iter().find(|region| from <= region.range.start) else {
            sweep.finished = true;
            return Ok(true);
        };
        let cursor = cursor.filter(|_| from == region.range.start);
        let found = {
            let snapshot = self.view()?.into_snapshot();
            let left = keys_max - sweep.examined as usize;
            expiry::find(inner.checks.layout, &*snapshot, &region.range, cursor, left, now_ms)
                .inspect_err(|error| inner.on_engine_error(error))?
        };
        let ended = found.next.is_none();
        let next = match found.next {
            Some(next) => Some((region.range.start.clone(), Some(next))),
            None => Some((region.range.end.clone(), None)).filter(|(end, _)| !end.is_empty()),
        };
        sweep.examined += found.examined as u64;
        sweep.finished = next.is_none();
        if !found.expired.is_empty() {
            let command = Command::RemoveExpired { now_ms, keys: found.expired };
            match inner.propose::<u64>(Routed::new(region, command, true)).await {
                Ok(removed) => sweep.removed += removed,
                // The region has moved or changed: whoever leads it now looks there.
                Err(Error::Region(_)) => {}
                Err(error) => return Err(error),
            }
        }
        *inner.sweep_cursor() = next;
        Ok(ended)
    }

    /// Proposes a raw write that passes the checks.
    fn write<T: FromAnswer>(&self, check: impl FnOnce(&Checks) -> Result<Routed>) -> Proposal<T> {
        match check(&self.inner.checks) {
            Ok(command) if self.inner.ident.api == ApiMode::V1 => self.write_latched(command),
            Ok(command) => self.inner.propose(command),
            Err(error) => Proposal::refused(error),
        }
    }

    /// Proposes a raw write of a v1 cluster once it is known that it holds raw data.
    fn write_latched<T: FromAnswer>(&self, command: Routed) -> Proposal<T> {
        match (self.inner.replicated.key_mode.get(), &self.inner.latch) {
            (Some(held), _) => self.inner.propose_latched(Ok(held), command),
            (None, None) => self.inner.propose_latched(Ok(KeyMode::Raw), command),
            (None, Some(latch)) => {
                Proposal::latching(latch.latch(KeyMode::Raw), self.inner.clone(), command)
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

    pub(super) fn on_engine_error(&self, error: &engine::Error) {
        self.replicated.handle.on_engine_error(error);
    }

    /// Goes on with a raw write of a v1 cluster when the latch has answered.
    pub(super) fn propose_latched<T>(
        &self,
        held: Result<KeyMode, String>,
        command: Routed,
    ) -> Proposal<T> {
        match held.map(|held| self.replicated.key_mode.learn(held)) {
            Ok(KeyMode::Raw) => match self.replicated.record_key_mode(KeyMode::Raw) {
                Ok(()) => self.propose(command),
                Err(error) => Proposal::refused(error.into()),
            },
            Ok(held) => Proposal::refused(Error::KeyModeConflict { held, wanted: KeyMode::Raw }),
            Err(reason) => Proposal::refused(Error::KeyModeUnavailable { reason }),
        }
    }

    fn propose<T>(&self, command: Routed) -> Proposal<T> {
        let (slot, ticket) = Slot::new();
        self.replicated.propose(&command, None, ticket);
        Proposal::proposed(slot)
    }

    /// Proposes what was decided by what was applied in `term`.
    pub(super) fn propose_decided(
        &self,
        command: Routed,
        term: u64,
        decided: Decided,
    ) -> Proposal<()> {
        let (slot, ticket) = Slot::keeping(decided);
        self.replicated.propose(&command, Some(term), ticket);
        Proposal::proposed(slot)
    }

    /// What is applied now. `None`: this peer does not lead, or has not applied everything that earlier leaders have left.
    pub(super) fn to_decide_on(&self, region: &Region) -> Result<Option<Decidable>> {
        match self.replicated.stopped() {
            Some(stopped) => Err(stopped.into()),
            None => Ok(self.replicated.to_decide_on(region.id)?),
        }
    }

    /// The term in which this store leads a region, if it does.
    pub(super) fn leads_in(&self, region: RegionId) -> Option<u64> {
        self.replicated.handle.views().find(region).and_then(|view| view.leads_in)
    }

    /// Agrees with the cluster that it holds `wanted`, where it can hold one kind of data only.
    pub(super) async fn latch(&self, wanted: KeyMode) -> Result<()> {
        if self.ident.api != ApiMode::V1 {
            return Ok(());
        }
        let key_mode = &self.replicated.key_mode;
        let held = match (key_mode.get(), &self.latch) {
            (Some(held), _) => held,
            (None, None) => key_mode.learn(wanted),
            (None, Some(latch)) => match latch.latch(wanted).await {
                Ok(held) => key_mode.learn(held),
                Err(reason) => return Err(Error::KeyModeUnavailable { reason }),
            },
        };
        if held == wanted {
            Ok(self.replicated.record_key_mode(wanted)?)
        } else {
            Err(Error::KeyModeConflict { held, wanted })
        }
    }

    /// Refuses a request to look at transactional records of keys that can't be there: a cluster in mode v1 holds one kind
    /// of data, and what clients of the raw interface have put into these column families are no records.
    pub(super) fn check_txn_read(&self, ctx: &RequestContext, keys: &[Bytes]) -> Result<()> {
        self.checks.layout.check_txn(ctx.api_version, keys)?;
        match self.replicated.key_mode.get() {
            Some(held @ KeyMode::Raw) if self.ident.api == ApiMode::V1 => {
                Err(Error::KeyModeConflict { held, wanted: KeyMode::Txn })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.executor
    }

    /// Only values that end need the time.
    fn now_ms(&self) -> u64 {
        if self.ident.api.has_ttl() { self.replicated.clock.wall_ms() } else { 0 }
    }

    fn sweep_cursor(&self) -> std::sync::MutexGuard<'_, Option<(Bytes, Option<Cursor>)>> {
        self.sweep.lock().unwrap_or_else(PoisonError::into_inner)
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

/// Who a store is, and what it remembers of the key mode; raises `safe_point` to what it has lost.
fn identify(engine: &dyn Engine, safe_point: &SafePoint) -> Result<(StoreIdent, KeyModeCell)> {
    let Some(Identity { ident, key_mode, .. }) = identity::load(engine)? else {
        return Err(identity::missing());
    };
    safe_point.raise(raftstore::state::newest_safe_point(&*engine.snapshot()?)?);
    Ok((ident, KeyModeCell::recorded(key_mode)))
}
