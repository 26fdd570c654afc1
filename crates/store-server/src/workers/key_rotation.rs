//! Watches how much of an encrypted store still has an older key or none, and then retires the older
//! keys. The engine and the Raft log rewrite their own files. Also watches the key files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use config::{Config, KeyWatch};
use encryption::DirKeys;
use engine::Engine;
use raft_log::RaftLog;
use raftstore::snapshot::Snapshots;
use rpc::{net::listen, process::Process, timer};
use runtime::LogLimiter;
use types::HealthReport;

use crate::scheduler_client::heartbeats::Heartbeats;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const KEY_FILE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of an encrypted store's keys. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct KeyState {
    /// The size of the files that do not have the newest key. It is not zero until the older keys
    /// are retired.
    stale_bytes: Arc<AtomicU64>,
    watch: KeyWatch,
}

impl KeyState {
    pub(crate) fn add_to(&self, report: &mut HealthReport) {
        report.stale_key_bytes = Some(self.stale_bytes());
        report.master_key = self.watch.master_key();
        report.listed_keys = self.watch.listed_keys();
    }

    fn stale_bytes(&self) -> u64 {
        self.stale_bytes.load(Ordering::Relaxed)
    }
}

/// The task that completes a store's key rotation.
pub(crate) struct KeyRotation {
    keys: Arc<DirKeys>,
    engine: Arc<dyn Engine>,
    log: RaftLog,
    snapshots: Snapshots,
    state: KeyState,
}

impl KeyRotation {
    pub(crate) fn new(
        config: &Config,
        keys: Arc<DirKeys>,
        engine: Arc<dyn Engine>,
        log: RaftLog,
        snapshots: Snapshots,
    ) -> KeyRotation {
        let watch = KeyWatch::new(config, keys.master_key());
        let state = KeyState { stale_bytes: Arc::default(), watch };
        let rotation = KeyRotation { keys, engine, log, snapshots, state };
        rotation.measure();
        rotation
    }

    /// Returns a handle that shows the progress.
    pub(crate) fn state(&self) -> KeyState {
        self.state.clone()
    }

    /// Publishes and returns the size of the stale files.
    fn measure(&self) -> u64 {
        let bytes = self.engine.statistics().stale_key_bytes
            + self.log.statistics().stale_key_bytes
            + self.snapshots.stale_key_bytes();
        let published = bytes.max(self.keys.has_old_keys().into());
        self.state.stale_bytes.store(published, Ordering::Relaxed);
        bytes
    }

    /// Runs until the process drains.
    pub(crate) async fn run(self, heartbeats: Heartbeats, process: Process) {
        let watch = async {
            tokio::select! {
                () = self.watch_key_files(&heartbeats) => {}
                () = listen::until_draining(process.phase()) => {}
            }
        };
        tokio::join!(watch, self.retire_old_keys(&heartbeats, &process));
    }

    async fn watch_key_files(&self, heartbeats: &Heartbeats) {
        let watch = &self.state.watch;
        let mut ticks = timer::ticks(KEY_FILE_INTERVAL);
        let mut reported = watch.listed_keys();
        loop {
            watch.refresh().await;
            if watch.listed_keys() != reported {
                reported = watch.listed_keys();
                heartbeats.report_store();
            }
            ticks.tick().await;
        }
    }

    /// Runs until all files have the newest key, or the process drains. Finishes its I/O before it
    /// returns, because the directory is unlocked afterwards.
    async fn retire_old_keys(&self, heartbeats: &Heartbeats, process: &Process) {
        if self.state.stale_bytes() == 0 {
            return;
        }

        let mut ticks = timer::ticks(POLL_INTERVAL);
        let mut warnings = LogLimiter::new(1, Duration::from_secs(60));
        while self.state.stale_bytes() > 0 {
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
