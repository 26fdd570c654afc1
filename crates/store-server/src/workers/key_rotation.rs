//! Watches how much of an encrypted store still has an older key or none, and then retires the older
//! keys. The engine and the Raft log rewrite their own files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use encryption::DirKeys;
use engine::Engine;
use raft_log::RaftLog;
use raftstore::snapshot::Snapshots;
use rpc::{net::listen, process::Process, timer};
use runtime::LogLimiter;

use crate::scheduler_client::heartbeats::Heartbeats;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The size of a store's files that do not have the newest key. It is not zero until the older keys
/// are retired.
#[derive(Clone, Debug)]
pub(crate) struct StaleKeyBytes(Arc<AtomicU64>);

impl StaleKeyBytes {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The task that completes a store's key rotation.
pub(crate) struct KeyRotation {
    keys: Arc<DirKeys>,
    engine: Arc<dyn Engine>,
    log: RaftLog,
    snapshots: Snapshots,
    remaining: StaleKeyBytes,
}

impl KeyRotation {
    pub(crate) fn new(
        keys: Arc<DirKeys>,
        engine: Arc<dyn Engine>,
        log: RaftLog,
        snapshots: Snapshots,
    ) -> KeyRotation {
        let remaining = StaleKeyBytes(Arc::default());
        let rotation = KeyRotation { keys, engine, log, snapshots, remaining };
        rotation.measure();
        rotation
    }

    /// Returns a handle that shows the progress.
    pub(crate) fn remaining(&self) -> StaleKeyBytes {
        self.remaining.clone()
    }

    /// Publishes and returns the size of the stale files.
    fn measure(&self) -> u64 {
        let bytes = self.engine.statistics().stale_key_bytes
            + self.log.statistics().stale_key_bytes
            + self.snapshots.stale_key_bytes();
        let published = bytes.max(self.keys.has_old_keys().into());
        self.remaining.0.store(published, Ordering::Relaxed);
        bytes
    }

    /// Runs until all files have the newest key, or the process drains. Finishes its I/O before it
    /// returns, because the directory is unlocked afterwards.
    pub(crate) async fn run(self, heartbeats: Heartbeats, process: Process) {
        if self.remaining.get() == 0 {
            return;
        }

        let mut ticks = timer::ticks(POLL_INTERVAL);
        let mut warnings = LogLimiter::new(1, Duration::from_secs(60));
        while self.remaining.get() > 0 {
            tokio::select! {
                _ = ticks.tick() => {}
                () = listen::until_draining(process.phase()) => return,
            }
            if self.measure() > 0 {
                continue;
            }

            let keys = Arc::clone(&self.keys);
            let retired = tokio::task::spawn_blocking(move || keys.retire_old_keys()).await;
            if let Err(error) =
                retired.unwrap_or_else(|error| Err(std::io::Error::from(error).into()))
                && let Some(suppressed) = warnings.admit(process.clock.monotonic())
            {
                tracing::warn!(%error, suppressed, "cannot retire old encryption keys; retrying");
            }
            self.measure();
        }

        tracing::info!("all files of the store are encrypted with the newest key");
        heartbeats.report_store();
    }
}
