//! Continuous MVCC garbage collection. One client advances the safe point, and each store removes
//! obsolete versions from its regions.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use storage::{GcPass, Storage};
use store_control::Activity;
use types::{TimeStamp, timestamp::LOGICAL_BITS};

use super::{Effect, TxnPort, client::Client, port, workload::scan_all};
use crate::world::Time;

/// GC settings.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct GcOptions {
    /// The GC interval in microseconds. The safe point is advanced, and stores poll for the safe
    /// point, at this interval.
    pub(in crate::store) interval: Time,
    /// The GC lifetime in milliseconds, which also limits the duration of a transaction. The
    /// lifetime must exceed the time that a client spends checking the outcome of a commit. With a
    /// shorter lifetime, GC could remove the commit record during the check, and the client would
    /// wrongly conclude that the transaction was rolled back.
    pub(in crate::store) lifetime_ms: u64,
}

/// The timestamps that the safe point must not pass, as the scheduler keeps them for TiDB's
/// transactions and for backups.
#[derive(Debug, Default)]
pub(super) struct Barriers {
    held: RefCell<Vec<TimeStamp>>,
    txn_safe_point: Cell<TimeStamp>,
}

/// Holds the safe point at or below a timestamp until it is dropped.
pub(super) struct Barrier<'a>(&'a Barriers, TimeStamp);

impl Barriers {
    /// Sets a barrier at `ts`. Returns `None` if it is too late.
    pub(super) fn hold(&self, ts: TimeStamp) -> Option<Barrier<'_>> {
        if ts < self.txn_safe_point.get() {
            return None;
        }
        self.held.borrow_mut().push(ts);
        Some(Barrier(self, ts))
    }

    /// Returns the highest safe point that a GC round has aimed for.
    pub(super) fn txn_safe_point(&self) -> TimeStamp {
        self.txn_safe_point.get()
    }

    /// Starts a GC round, and returns how close to `target` it may go.
    fn advance(&self, target: TimeStamp) -> TimeStamp {
        let allowed = self.held.borrow().iter().min().map_or(target, |oldest| target.min(*oldest));
        self.txn_safe_point.set(self.txn_safe_point.get().max(allowed));
        allowed
    }
}

impl Drop for Barrier<'_> {
    fn drop(&mut self) {
        let mut held = self.0.held.borrow_mut();
        let index = held.iter().position(|ts| *ts == self.1).expect("barrier should be held");
        held.swap_remove(index);
    }
}

/// Advances the safe point periodically.
///
/// Once the safe point moves, GC may remove commit records below it. A secondary lock cannot be
/// resolved without its primary's commit record, so the locks of all transactions that may commit
/// below the new safe point must be resolved first. A full scan at the new safe point resolves
/// them. The scan waits for transactions that are committing. If the scan bypasses a lock, that
/// lock's transaction will commit above the safe point.
pub(super) async fn advance_safe_point(
    client: Rc<Client>,
    options: GcOptions,
    barriers: Rc<Barriers>,
) {
    loop {
        client.sleep(options.interval).await;
        let now = client.timestamp_with_retry().await;
        let target = TimeStamp(now.0.saturating_sub(options.lifetime_ms << LOGICAL_BITS));
        let safe_point = barriers.advance(target);
        if client.read(scan_all(safe_point)).await.is_ok() {
            client.advance_safe_point(safe_point).await;
        }
    }
}

/// Makes a store periodically persist the latest issued timestamp, like the server's background
/// task.
pub(in crate::store) async fn record_seen(
    storage: Storage,
    activity: Activity,
    port: TxnPort,
    interval: Time,
) {
    let store = storage.ident().store_id;
    loop {
        let requested_at = port.now();
        if let Some(ts) = activity.ts_to_persist(&storage).await {
            match storage.persist_seen(ts) {
                // The driver stops the store, and checks that a fault explains the failure.
                Err(storage::Error::Engine(_)) => return,
                result => result.expect("only the engine should fail"),
            }
            activity.on_persisted();
            port.emit(Effect::TimestampPersisted(store, (requested_at, ts)));
        }
        port.sleep(interval).await;
    }
}

/// Runs GC on a store whenever the safe point advances, like the server's background task.
pub(in crate::store) async fn run_gc(storage: Storage, port: TxnPort, options: GcOptions) {
    let mut last_safe_point = TimeStamp::ZERO;
    loop {
        port.sleep(options.interval).await;
        let (reply, response) = port::oneshot();
        port.emit(Effect::SafePoint(TimeStamp::ZERO, reply));
        let Some(safe_point) = response.await else { continue };
        if safe_point <= last_safe_point {
            continue;
        }

        checkpoint_scans(&storage);
        let mut pass = GcPass::new(&storage, safe_point);
        while !pass.is_finished() {
            if pass.step(&storage).await.is_err() {
                break;
            }
        }
        if pass.is_finished() {
            last_safe_point = safe_point;
        }
        checkpoint_scans(&storage);
    }
}

fn checkpoint_scans(storage: &Storage) {
    match storage.checkpoint_scans() {
        // The driver stops the store, and checks that a fault explains the failure.
        Err(storage::Error::Engine(_)) => {}
        result => result.expect("only the engine should fail"),
    }
}
