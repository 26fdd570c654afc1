//! Looks up to where commits are over when the replicated store asks (`raftstore/src/store/resolved.rs`), one look at a time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use runtime::Clock;
use storage::Storage;
use tokio::runtime::Handle;

use super::mvcc_gc::learn_key_mode;
use crate::scheduler_client::SchedulerClient;

/// After a look nobody looks for so many times as long: with a million locks it takes a while, and must not take a processor.
const REST: u32 = 9;

/// Looks at the locks of a store.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    storage: Storage,
    placement: SchedulerClient,
    runtime: Handle,
    clock: Arc<dyn Clock>,
    is_busy: Arc<AtomicBool>,
}

impl Resolver {
    /// Must be called on a tokio runtime, on which it will look.
    pub(crate) fn new(
        storage: Storage,
        placement: SchedulerClient,
        clock: Arc<dyn Clock>,
    ) -> Resolver {
        let (runtime, is_busy) = (Handle::current(), Arc::default());
        Resolver { storage, placement, runtime, clock, is_busy }
    }

    /// Begins a look that was asked for after the tick `since`. While another one is under way, and for a while after a long
    /// one, nothing happens: it will be asked for again.
    pub(crate) fn look(&self, since: u64) {
        if self.is_busy.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        self.runtime.spawn(async move {
            let took = this.look_now(since).await;
            if Duration::from_millis(1) < took {
                tokio::time::sleep(took * REST).await;
            }
            this.is_busy.store(false, Ordering::Release);
        });
    }

    /// Returns how long it has kept a processor, at most.
    async fn look_now(&self, since: u64) -> Duration {
        if let Err(error) = learn_key_mode(&self.storage, &self.placement).await {
            tracing::debug!(%error, code = %error.code, "the scheduler does not say the key mode");
        }
        let Some(ts) = self.storage.ts_to_resolve().await else { return Duration::ZERO };
        let (storage, began) = (self.storage.clone(), self.clock.monotonic());
        match tokio::task::spawn_blocking(move || storage.resolve(since, ts)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, code = %error.code(), "locks could not be looked at");
            }
            Err(error) => tracing::warn!(%error, "a look at locks did not end"),
        }
        self.clock.monotonic() - began
    }
}
