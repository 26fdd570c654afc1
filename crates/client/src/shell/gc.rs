//! One round of MVCC garbage collection (GC). The scheduler leader and `tinykv gc` both run it.
//!
//! A round advances the txn safe point, resolves every lock below that point, and then
//! advances the GC safe point. The stores remove the old versions afterwards.
//!
//! Invariant: a round advances the GC safe point only to a timestamp for which the same round has
//! resolved all locks. Both safe points ignore a lower value. A round can therefore fail or be
//! cancelled at any step, and can run concurrently with other rounds and other collectors.
//!
//! A round covers either one keyspace that has its own safe points, or all other keys.

mod walk;

use std::time::Duration;

use futures_util::{FutureExt as _, future::BoxFuture};
use proto::{
    kvrpcpb::ScanLockRequest,
    pdpb::{self, keyspace_scope::Keyspace::KeyspaceId, pd_client::PdClient},
};
use tokio::time::{Instant, sleep, timeout};
use types::{
    ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, barrier::BarrierName,
    safe_points::SafePoints,
};

use super::{
    Client, ClusterState, export::unreachable, keyspace::Scope, routing::region_range,
    scheduler::check, send_txn, wire,
};
use crate::{
    Error, KeyLayout, Result,
    backoff::{Backoff, BackoffReason},
    keyspace::data_ranges,
    txn::{ExpireLocks, command::Lock},
};

/// The shortest GC life time. A client needs up to 750 ms to protect a new transaction from GC.
pub const LIFE_TIME_MIN: Duration = Duration::from_secs(1);

/// The `caller_component` in the requests of a round. The scheduler uses it to tell these requests
/// from those of another collector, such as TiDB.
pub const COMPONENT: &str = "tinykv-gc";

/// The number of locks per scan. With a key and a primary key of 8 KiB each, a page holds 4 MiB.
const LOCKS_PER_SCAN: u32 = 256;

/// The result of a successful GC round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GcRound {
    /// The GC safe point before the round.
    pub old_safe_point: TimeStamp,
    /// The GC safe point after the round.
    pub safe_point: TimeStamp,
    /// The start of the round minus the life time. The safe point stays below the target if a GC
    /// barrier or an open transaction holds it back.
    pub target: TimeStamp,
    /// The number of locks that the round resolved.
    pub locks_resolved: u64,
}

impl ClusterState {
    /// Returns the ranges of request keys that can hold transactional data. The result is empty if
    /// the cluster holds only raw data, or if its key mode is still undecided.
    pub fn txn_ranges(&self) -> Vec<KeyRange> {
        match (self.api_mode, self.key_mode) {
            (ApiMode::V2, _) => data_ranges(KeyMode::Txn),
            (ApiMode::V1, Some(KeyMode::Txn)) => vec![KeyRange::all()],
            (ApiMode::V1 | ApiMode::V1Ttl, _) => Vec::new(),
        }
    }
}

impl Client {
    /// Runs one GC round for the cluster, keeping the versions of the last `life_time`. Requires
    /// the `admin` role if authorization is enabled. The round skips the keyspaces that have their
    /// own safe points ([`Client::collect_keyspace_garbage`]).
    ///
    /// Returns `None`, and changes nothing, if the cluster has no transactional data
    /// ([`ClusterState::txn_ranges`]).
    ///
    /// # Errors
    /// Returns an error if `life_time` is below [`LIFE_TIME_MIN`], or if the scheduler or a region
    /// is unavailable. The txn safe point may then have advanced, but no version is removed unless
    /// all older locks were resolved.
    pub async fn collect_garbage(&self, life_time: Duration) -> Result<Option<GcRound>> {
        self.collect_garbage_up_to(life_time, TimeStamp::MAX).await
    }

    /// Like [`Client::collect_garbage`], but moves no safe point past `limit`.
    #[doc(hidden)]
    pub async fn collect_garbage_up_to(
        &self,
        life_time: Duration,
        limit: TimeStamp,
    ) -> Result<Option<GcRound>> {
        check_life_time(life_time)?;
        let ranges = self.cluster_state().await?.txn_ranges();
        if ranges.is_empty() {
            return Ok(None);
        }

        let target = self.gc_target(life_time).await?.min(limit);
        // Another collector may have moved the txn safe point past the target. That collector is
        // responsible for the versions after the target.
        let allowed = self.advance_txn_safe_point(target).await?.min(target);

        let current = self.inner.scheduler.get_gc_safe_point(Default::default()).await?;
        let old_safe_point = TimeStamp(current.safe_point);
        let mut round =
            GcRound { old_safe_point, safe_point: old_safe_point, target, locks_resolved: 0 };

        // Resolve locks first, because GC may remove the records that decide them.
        if old_safe_point < allowed {
            round.locks_resolved = self.resolve_locks_of(None, ranges, allowed).await?;
            round.safe_point = self.advance_gc_safe_point(allowed).await?;
        }
        Ok(Some(round))
    }

    /// Runs one GC round for this client's keyspace, keeping the versions of the last `life_time`.
    /// Requires the `admin` role if authorization is enabled.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::collect_garbage`]. Also returns an error if the
    /// keyspace was not created with `gc_management_type = keyspace_level`, or if a concurrent
    /// round overtakes this one.
    pub async fn collect_keyspace_garbage(&self, life_time: Duration) -> Result<GcRound> {
        self.require_tinykv()?;
        check_life_time(life_time)?;
        let Some((id, state)) = self.keyspace_gc_state().await? else {
            let message = "cannot run GC for the keyspace: it shares the cluster's safe points, \
                           because it was not created with gc_management_type = keyspace_level";
            return Err(Error::refused(Code::InvalidRequest, message));
        };

        let scheduler = &self.inner.scheduler;
        let target = self.gc_target(life_time).await?;
        let request = pdpb::AdvanceTxnSafePointRequest {
            header: None,
            keyspace_scope: keyspace_scope(id),
            target: target.0.max(state.txn_safe_point),
        };
        let allowed = scheduler.advance_txn_safe_point(request).await?.new_txn_safe_point;
        let allowed = TimeStamp(allowed).min(target);

        let old_safe_point = TimeStamp(state.gc_safe_point);
        let mut round =
            GcRound { old_safe_point, safe_point: old_safe_point, target, locks_resolved: 0 };

        // Resolve locks first, because GC may remove the records that decide them.
        if old_safe_point < allowed {
            let ranges = data_ranges(KeyMode::Txn);
            round.locks_resolved = self.resolve_locks_of(Some(id), ranges, allowed).await?;
            let request = pdpb::AdvanceGcSafePointRequest {
                header: None,
                keyspace_scope: keyspace_scope(id),
                target: allowed.0,
            };
            scheduler.advance_gc_safe_point(request).await?;
            round.safe_point = allowed;
        }
        Ok(round)
    }

    /// Returns the ID under which the scheduler stores this client's barrier `service`, and whether
    /// the barrier belongs to a keyspace with its own safe points.
    pub(super) async fn barrier_id(&self, service: &str) -> Result<(Bytes, bool)> {
        Ok(match self.keyspace_gc_state().await? {
            Some((id, _)) => {
                (BarrierName::Keyspace { id, name: service.as_bytes() }.to_bytes(), true)
            }
            None => (Bytes::copy_from_slice(service.as_bytes()), false),
        })
    }

    /// Returns the ID and the GC state of this client's keyspace, if it has its own safe points.
    fn keyspace_gc_state(&self) -> BoxFuture<'_, Result<Option<(u32, pdpb::GcState)>>> {
        Box::pin(async move {
            // The keyspace `DEFAULT` always uses the cluster's safe points.
            let Scope::Keyspace(id @ 1..) = self.scope() else { return Ok(None) };
            let request = pdpb::GetGcStateRequest {
                keyspace_scope: keyspace_scope(id),
                exclude_gc_barriers: true,
                ..Default::default()
            };
            let state = self.inner.scheduler.get_gc_state(request).await?.gc_state;
            Ok(state.filter(|state| state.is_keyspace_level_gc).map(|state| (id, state)))
        })
    }

    async fn gc_target(&self, life_time: Duration) -> Result<TimeStamp> {
        let life_time_ms = u64::try_from(life_time.as_millis()).unwrap_or(u64::MAX);
        let target_ms = self.timestamp().await?.physical_ms().saturating_sub(life_time_ms);
        Ok(TimeStamp::compose(target_ms, 0))
    }

    /// Resolves the old locks in those parts of `ranges` that the safe point of `keyspace` applies
    /// to, where `None` stands for the cluster. Transactions in the other parts may still be alive.
    fn resolve_locks_of(
        &self,
        keyspace: Option<u32>,
        ranges: Vec<KeyRange>,
        safe_point: TimeStamp,
    ) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let client = self.with_full_keys();
            let load = |range: KeyRange| client.first_routes(range).boxed();
            let visit = |range: KeyRange| client.resolve_old_locks(range, safe_point).boxed();
            let all = self.keyspace_safe_points().await?;
            let mut resolved = 0;
            for mut rest in ranges {
                loop {
                    let (part, owner) = all.first_part(&rest);
                    if owner == keyspace {
                        resolved += walk::walk(part.clone(), &load, &visit).await?;
                    }
                    if part.end == rest.end {
                        break;
                    }
                    rest.start = part.end;
                }
            }
            Ok(resolved)
        })
    }

    /// Returns the GC safe points of the keyspaces that have their own.
    async fn keyspace_safe_points(&self) -> Result<SafePoints> {
        if self.scope() == Scope::V1 {
            return Ok(SafePoints::default());
        }

        let request = pdpb::GetAllKeyspacesGcStatesRequest {
            exclude_gc_barriers: true,
            ..Default::default()
        };
        let states = self.inner.scheduler.get_all_keyspaces_gc_states(request).await?.gc_states;

        let keyspaces =
            states.into_iter().filter_map(|state| match state.keyspace_scope?.keyspace? {
                KeyspaceId(id) if state.is_keyspace_level_gc => {
                    Some((id, TimeStamp(state.gc_safe_point)))
                }
                _ => None,
            });
        Ok(SafePoints { cluster: TimeStamp::ZERO, keyspaces: keyspaces.collect() })
    }

    fn gc_header(&self) -> Option<pdpb::RequestHeader> {
        let header = self.inner.scheduler.header()?;
        Some(pdpb::RequestHeader { caller_component: COMPONENT.to_owned(), ..header })
    }

    /// Advances the txn safe point as far towards `target` as the barriers allow, and returns it.
    /// Unlike `AdvanceTxnSafePoint`, the RPC used here accepts a target that has been overtaken.
    fn advance_txn_safe_point(&self, target: TimeStamp) -> BoxFuture<'_, Result<TimeStamp>> {
        Box::pin(async move {
            let rpc = self.inner.scheduler.call_with_failover(|channel| {
                let request = pdpb::UpdateServiceGcSafePointRequest {
                    header: self.gc_header(),
                    service_id: BarrierName::GcWorker.to_bytes(),
                    ttl: i64::MAX,
                    safe_point: target.0,
                };
                async move { PdClient::new(channel).update_service_gc_safe_point(request).await }
            });
            let response = rpc.await?;
            check(response.header.as_ref())?;
            Ok(TimeStamp(response.min_safe_point))
        })
    }

    fn advance_gc_safe_point(&self, target: TimeStamp) -> BoxFuture<'_, Result<TimeStamp>> {
        Box::pin(async move {
            let rpc = self.inner.scheduler.call_with_failover(|channel| {
                let request = pdpb::UpdateGcSafePointRequest {
                    header: self.gc_header(),
                    safe_point: target.0,
                };
                async move { PdClient::new(channel).update_gc_safe_point(request).await }
            });
            let response = rpc.await?;
            check(response.header.as_ref())?;
            Ok(TimeStamp(response.new_safe_point))
        })
    }

    /// Returns the first page of routes for `range`, which is in request keys.
    async fn first_routes(&self, range: KeyRange) -> Result<walk::Routes> {
        let layout = KeyLayout::TxnV1;
        let range = region_range(layout, &range);
        let routes: Vec<_> = match self.load_routes(range.clone()).await {
            Ok(page) => page.into_iter().map(|info| (info.region.range.end, info.leader)).collect(),
            // A single lookup retries, and so outlasts a scheduler failover.
            Err(error) => {
                tracing::debug!(%error, "cannot load a page of routes");
                let location = self.locate(KeyLayout::RawV1, &range.start).await?;
                vec![(location.range.end, Some(location.target.store))]
            }
        };
        let decode = |(end, leader)| Some((layout.request_bound(&end)?, leader));
        Ok(routes.into_iter().filter_map(decode).collect())
    }

    /// Resolves the locks in `range` whose transactions started before `safe_point`, one
    /// region at a time. Returns the number of locks.
    ///
    /// The store rejects a scan with a stale region epoch. A successful scan therefore covers the
    /// cached range of its region, even while regions split and merge.
    async fn resolve_old_locks(&self, range: KeyRange, safe_point: TimeStamp) -> Result<u64> {
        let mut remaining = region_range(KeyLayout::TxnV1, &range);
        let mut page = range.clone();
        let mut resolved = 0;

        loop {
            let (locks, region_end) = self.scan_locks(&remaining.start, &page, safe_point).await?;
            let resume_at = locks.get(LOCKS_PER_SCAN as usize - 1).map(|last| last.key.clone());
            resolved += locks.len() as u64;
            self.txn().drive(ExpireLocks::new(locks, self.inner.call.timeout)).await?;

            // A full page continues in the same region, and a short page moves to the next.
            match resume_at {
                Some(key) => page.start = key,
                None if region_end.is_empty() || !remaining.contains(&region_end) => {
                    return Ok(resolved);
                }
                None => {
                    remaining.start = region_end;
                    page.start = range.start.clone();
                }
            }
        }
    }

    /// Like [`Client::try_scan_locks`], but retries until the operation timeout.
    async fn scan_locks(
        &self,
        region_key: &Bytes,
        range: &KeyRange,
        safe_point: TimeStamp,
    ) -> Result<(Vec<Lock>, Bytes)> {
        let started = Instant::now();
        let mut backoff = Backoff::new(self.next_seed());
        loop {
            match self.try_scan_locks(region_key, range, safe_point).await {
                Err(error) if error.is_retryable() || error.code() == Code::Corrupt => {
                    if started.elapsed() >= self.inner.call.timeout {
                        return Err(Error::Timeout {
                            operation: "lock scan".to_owned(),
                            after: self.inner.call.timeout,
                            cause: Some(Box::new(error)),
                        });
                    }
                    sleep(backoff.next(BackoffReason::NoLeader)).await;
                }
                result => return result,
            }
        }
    }

    /// Scans the region that contains `region_key` for the first page of old locks in `range`.
    /// Returns the locks and the region's end key.
    async fn try_scan_locks(
        &self,
        region_key: &Bytes,
        range: &KeyRange,
        safe_point: TimeStamp,
    ) -> Result<(Vec<Lock>, Bytes)> {
        // The raw layout looks the region key up unchanged.
        let location = self.locate(KeyLayout::RawV1, region_key).await?;
        let target = &location.target;
        let connection = self.inner.connections.get(&target.address);
        let mut store = connection.map_err(|reason| unreachable(target, reason))?.unary();

        let attempt = self.inner.call.attempt;
        let context = self.for_bulk_work().context_for(target, KeyLayout::TxnV1);
        let request = ScanLockRequest {
            context: Some(wire::with_timeout(context, attempt)),
            // The transaction that holds the safe point back has started exactly at it.
            max_version: safe_point.0.saturating_sub(1),
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            limit: LOCKS_PER_SCAN,
        };
        let response = match timeout(attempt, store.kv_scan_lock(request)).await {
            Ok(response) => {
                response.map_err(|status| self.rpc_error(target, &status))?.into_inner()
            }
            Err(_) => {
                self.on_store_failure(target);
                return Err(unreachable(target, format!("timed out after {attempt:?}")));
            }
        };

        let abort = response.error.as_ref().map_or("", |error| &error.abort);
        self.check_response(target, response.region_error, abort)?;
        if let Some(error) = response.error {
            return Err(match error.locked {
                // A prewrite is in flight. Its lock will be stored or released shortly.
                Some(lock) => {
                    Error::Locked { lock_ts: TimeStamp(lock.lock_version), key: lock.key }
                }
                None => unreachable(target, error.retryable),
            });
        }

        Ok((response.locks.into_iter().flat_map(send_txn::holders).collect(), location.range.end))
    }
}

fn check_life_time(life_time: Duration) -> Result<()> {
    if life_time < LIFE_TIME_MIN {
        let message =
            format!("GC life time {life_time:?} is below the minimum of {LIFE_TIME_MIN:?}");
        return Err(Error::refused(Code::InvalidRequest, message));
    }
    Ok(())
}

fn keyspace_scope(id: u32) -> Option<pdpb::KeyspaceScope> {
    Some(pdpb::KeyspaceScope { keyspace: Some(KeyspaceId(id)) })
}
