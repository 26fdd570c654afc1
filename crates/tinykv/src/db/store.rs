//! The state that a database shares with its snapshots, batches and transactions.
//!
//! These handles can outlive the database. Closing takes the storage and all engine snapshots away
//! from them, so that the directory can be opened again.

use std::{sync::Arc, time::Duration};

use storage::{KvPair, Storage};
use types::{ApiMode, Bytes, Cf, Code, RegionError, limits, sync::RwLock};

use super::{
    Snapshot,
    history::Written,
    pacing::Pacing,
    rounds::{Priority, Reads, Rounds},
    snapshot::OpenSnapshots,
};
use crate::{Error, Result};

/// The callers that can write to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writers {
    /// Only the database writes.
    Local,
    /// The store listens on a port, so clients can write and other stores can take its regions.
    Network,
}

/// A database's storage, and the coordination of its readers and writers.
pub(super) struct Store {
    api: ApiMode,
    writers: Writers,
    /// Each operation holds the read lock, so closing waits for the operations in flight.
    storage: RwLock<Option<Storage>>,
    pacing: Pacing,
    pub(super) rounds: Rounds,
    pub(super) snapshots: OpenSnapshots,
}

impl Store {
    pub(super) fn new(storage: Storage, writers: Writers) -> Store {
        Store {
            api: storage.ident().api,
            writers,
            storage: RwLock::new(Some(storage)),
            pacing: Pacing::new(),
            rounds: Rounds::default(),
            snapshots: OpenSnapshots::default(),
        }
    }

    pub(super) fn api(&self) -> ApiMode {
        self.api
    }

    /// Waits until the store has replayed its log, and checks that it holds all data.
    pub(super) fn wait_until_recovered(&self) -> Result<()> {
        self.with_storage(barrier)
    }

    /// Returns the latest committed value of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.read(|storage| Ok(self.rounds.view(storage)?.local_get(key)?))
    }

    /// Takes a snapshot of the committed data.
    pub(super) fn snapshot(self: &Arc<Store>) -> Result<Snapshot> {
        self.read(|storage| Ok(Snapshot::new(self, self.rounds.view(storage)?)))
    }

    /// Registers a transaction, and returns its snapshot and the first round that it does not see.
    /// The caller must pass that round to [`Rounds::end_transaction`].
    pub(super) fn begin(self: &Arc<Store>) -> Result<(Snapshot, u64)> {
        if self.writers == Writers::Network {
            let message = "cannot start a transaction: the database listens for network clients";
            return Err(Error::new(Code::Unsupported, message)
                .with_help("leave server.addr empty, or use a batch or compare_and_swap"));
        }
        self.with_storage(|storage| {
            let (view, round) = self.rounds.begin_transaction(storage)?;
            Ok((Snapshot::new(self, view), round))
        })
    }

    /// Runs `write`, which adds about `bytes` bytes and must change no other keys than `written`.
    /// Returns when the changes are durable and visible. A transaction passes its reads, which are
    /// validated first.
    pub(super) fn write<T>(
        &self,
        written: Written,
        bytes: usize,
        transaction: Option<(Reads<'_>, Option<&Priority>)>,
        write: impl AsyncFnOnce(&Storage) -> storage::Result<T>,
    ) -> Result<T> {
        self.with_storage(|storage| {
            self.pacing.wait(storage, bytes as u64);
            let _permit = match transaction {
                Some((reads, priority)) => self.rounds.commit(storage, written, reads, priority)?,
                None => self.rounds.join(storage, written)?,
            };
            Ok(wait(write(storage))?)
        })
    }

    /// Writes pairs in their stored encoding. The database must have no other users yet.
    pub(super) fn import(&self, cf: Cf, pairs: Vec<KvPair>) -> Result<()> {
        let bytes = pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum();
        self.with_storage(|storage| {
            self.pacing.wait(storage, bytes);
            Ok(wait(storage.local_import(cf, pairs))?)
        })
    }

    /// Returns an error if the database is closed.
    pub(super) fn check_open(&self) -> Result<()> {
        self.with_storage(|_| Ok(()))
    }

    /// Waits for the operations in flight, and makes all later operations fail.
    pub(super) fn close(&self) {
        self.storage.write().take();
        self.snapshots.revoke_all();
    }

    fn read<T>(&self, read: impl FnOnce(&Storage) -> Result<T>) -> Result<T> {
        self.with_storage(|storage| {
            if self.writers == Writers::Network {
                barrier(storage)?;
            }
            read(storage)
        })
    }

    /// Runs `operation`, unless the database is closed.
    pub(super) fn with_storage<T>(
        &self,
        operation: impl FnOnce(&Storage) -> Result<T>,
    ) -> Result<T> {
        let storage = self.storage.read();
        operation(storage.as_ref().ok_or_else(closed_error)?)
    }
}

/// Stops the store once writes have waited too long for disk space. Embedded writes have no timeout,
/// and closing the database waits for them.
pub(super) async fn limit_waits_for_space(upgrade: impl Fn() -> Option<Storage>) {
    let interval = Duration::from_secs(1);
    let mut waited = Duration::ZERO;
    loop {
        tokio::time::sleep(interval).await;
        let Some(storage) = upgrade() else { return };
        waited =
            if storage.are_writes_waiting_for_space() { waited + interval } else { Duration::ZERO };
        if waited >= limits::DRAIN_TIMEOUT {
            return storage.fail_for_lack_of_space();
        }
    }
}

/// Returns the error for an operation on a closed database.
pub(super) fn closed_error() -> Error {
    Error::new(Code::DatabaseClosed, "the database is closed")
}

/// Returns the error for a directory that cannot be used without the rest of its cluster.
pub(super) fn cluster_error(reason: &str) -> Error {
    let message = format!("the directory belongs to a replicated cluster: {reason}");
    Error::new(Code::DataDirMismatch, message).with_help(
        "start the whole cluster to use this data, or restore its backup into a cluster with one \
         store and one scheduler, and open that directory",
    )
}

fn barrier(storage: &Storage) -> Result<()> {
    wait(storage.local_barrier()).map_err(|error| match error {
        storage::Error::KeyModeConflict { .. } => {
            let message = "the directory holds the transactional keys of TiKV clients, and an \
                           embedded database reads only raw keys";
            Error::new(Code::KeyModeConflict, message).with_help(
                "serve the directory with `tinykv dev --data DIR` and use a transactional client, \
                 or open another directory",
            )
        }
        storage::Error::Region(RegionError::Invalid { reason, .. }) => cluster_error(&reason),
        error => error.into(),
    })
}

/// Blocks on `future`. The caller may be a Tokio task, whose cooperative budget is never refilled
/// while it blocks.
fn wait<T>(future: impl Future<Output = T>) -> T {
    storage::run_to_completion(tokio::task::unconstrained(future))
}
