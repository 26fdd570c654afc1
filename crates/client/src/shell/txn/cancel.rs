//! Keeps cancelled calls from leaving locks behind.
//!
//! A store can grant a lock after its caller has gone, so a release that is sent at once could
//! arrive too early. A cancelled call therefore continues in the background until it has a response.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::sync::OwnedMutexGuard;
use types::TimeStamp;

use super::TxnClient;
use crate::{
    Error, Result,
    txn::{
        Command, Input, Lock, Machine, Output,
        lock::{Finished, Locked, Plan},
    },
};

/// A call that moves to a background task if it is dropped.
struct Unfinished<'a, T: 'static> {
    txns: &'a TxnClient,
    call: Option<BoxFuture<'static, T>>,
    is_cancelled: Arc<AtomicBool>,
}

impl<T> Drop for Unfinished<'_, T> {
    fn drop(&mut self) {
        if let Some(call) = self.call.take() {
            self.is_cancelled.store(true, Ordering::Relaxed);
            self.txns.spawn(call.map(drop).boxed());
        }
    }
}

/// A lock request that fails at its first step after a cancellation.
struct CancellableLock {
    lock: Lock,
    plan: Plan,
    is_cancelled: Arc<AtomicBool>,
}

impl Machine for CancellableLock {
    type Result = Finished;

    fn step(&mut self, now: Duration, input: Input) -> Output<Finished> {
        if !self.is_cancelled.load(Ordering::Relaxed) {
            return self.lock.step(now, input);
        }

        let start_ts = self.plan.start_ts;
        let mut keys = std::mem::take(&mut self.plan.keys);
        keys.retain(|key| self.plan.held.binary_search(key).is_err());

        // A fair request can lock its key above the timestamp that it has asked for.
        let for_update_ts = TimeStamp::MAX;
        Output::Done(Finished {
            result: Err(Error::Aborted { start_ts, reason: "the call was cancelled".to_owned() }),
            then: (!keys.is_empty()).then_some(Command::Unlock { keys, start_ts, for_update_ts }),
        })
    }
}

impl TxnClient {
    /// Runs a call to its end, even if the caller drops the future. `start` receives the flag that
    /// is set in that case.
    pub(super) async fn run_to_end<T: 'static>(
        &self,
        start: impl FnOnce(Arc<AtomicBool>) -> BoxFuture<'static, T>,
    ) -> T {
        let is_cancelled = Arc::default();
        let call = start(Arc::clone(&is_cancelled));

        let mut unfinished = Unfinished { txns: self, call: None, is_cancelled };
        let result = unfinished.call.insert(call).await;
        unfinished.call = None;
        result
    }

    /// Locks the keys of `plan`. After a failure or a cancellation, holds `turn` until the keys are
    /// released, so that the release cannot undo the transaction's next request.
    pub(super) async fn lock(&self, plan: Plan, turn: OwnedMutexGuard<()>) -> Result<Locked> {
        let txns = self.clone();
        let lock = Lock::new(plan.clone(), self.options.timeout, self.client.next_seed());
        let call = move |is_cancelled| async move {
            let finished = txns.drive(CancellableLock { lock, plan, is_cancelled }).await;
            if let Some(release) = finished.then {
                txns.spawn(txns.cleanup(release).map(|()| drop(turn)).boxed());
            }
            finished.result
        };
        self.run_to_end(|is_cancelled| call(is_cancelled).boxed()).await
    }
}
