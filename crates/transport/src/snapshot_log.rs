//! Logs the results of snapshot transfers. The fields `store` and `peer` name the local side.

use std::num::NonZeroU64;

use raftstore::{StoreMessage, snapshot::Descriptor};
use runtime::LogLimiter;
use tokio::time::Instant;
use types::sync::Mutex;

/// The snapshot log of one store, with a rate limit for each message.
#[derive(Debug)]
pub(crate) struct SnapshotLog {
    started_at: Instant,
    sent: Mutex<LogLimiter>,
    send_failed: Mutex<LogLimiter>,
    received: Mutex<LogLimiter>,
    receive_failed: Mutex<LogLimiter>,
}

impl SnapshotLog {
    pub(crate) fn new() -> SnapshotLog {
        SnapshotLog {
            started_at: Instant::now(),
            sent: Mutex::default(),
            send_failed: Mutex::default(),
            received: Mutex::default(),
            receive_failed: Mutex::default(),
        }
    }

    pub(crate) fn on_sent(&self, message: &StoreMessage, snapshot: &Descriptor) {
        let Some(suppressed) = self.admit(&self.sent) else { return };
        tracing::info!(
            store = message.from.store_id.0,
            region = message.region_id.0,
            peer = message.from.id.0,
            epoch = %snapshot.region.epoch,
            to_store = message.to.store_id.0,
            to_peer = message.to.id.0,
            index = snapshot.applied.index,
            bytes = snapshot.bytes,
            suppressed = NonZeroU64::new(suppressed),
            "sent snapshot"
        );
    }

    pub(crate) fn on_send_failed(
        &self,
        message: &StoreMessage,
        snapshot: &Descriptor,
        problem: &str,
    ) {
        let Some(suppressed) = self.admit(&self.send_failed) else { return };
        tracing::warn!(
            store = message.from.store_id.0,
            region = message.region_id.0,
            peer = message.from.id.0,
            epoch = %snapshot.region.epoch,
            to_store = message.to.store_id.0,
            to_peer = message.to.id.0,
            problem,
            suppressed = NonZeroU64::new(suppressed),
            "failed to send snapshot"
        );
    }

    pub(crate) fn on_received(&self, message: &StoreMessage, snapshot: &Descriptor) {
        let Some(suppressed) = self.admit(&self.received) else { return };
        tracing::info!(
            store = message.to.store_id.0,
            region = message.region_id.0,
            peer = message.to.id.0,
            epoch = %snapshot.region.epoch,
            from_store = message.from.store_id.0,
            from_peer = message.from.id.0,
            index = snapshot.applied.index,
            bytes = snapshot.bytes,
            suppressed = NonZeroU64::new(suppressed),
            "received snapshot"
        );
    }

    pub(crate) fn on_receive_failed(
        &self,
        message: &StoreMessage,
        snapshot: &Descriptor,
        problem: &str,
    ) {
        let Some(suppressed) = self.admit(&self.receive_failed) else { return };
        tracing::warn!(
            store = message.to.store_id.0,
            region = message.region_id.0,
            peer = message.to.id.0,
            epoch = %snapshot.region.epoch,
            from_store = message.from.store_id.0,
            from_peer = message.from.id.0,
            problem,
            suppressed = NonZeroU64::new(suppressed),
            "failed to receive snapshot"
        );
    }

    fn admit(&self, limiter: &Mutex<LogLimiter>) -> Option<u64> {
        limiter.lock().admit(self.started_at.elapsed())
    }
}
