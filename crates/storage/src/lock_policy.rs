//! Decides which changes of a command stay in the leader's [`LockTable`], and which use the log.
//!
//! Only two kinds of change can avoid the log: granting exclusive pessimistic locks on keys without
//! a stored lock, and releasing locks that were never logged. Any other change to an in-memory lock,
//! such as a prewrite or a heartbeat, moves the lock to the engine.

use std::sync::Arc;

use engine::Snapshot;
use raftstore::lock_table::{LockPool, LockStatistics, LockTable};
use txn::Concurrency;
use types::{Bytes, Cf, Modify, marks::mutant};

use crate::{
    command::Command,
    entry,
    lock_overlay::{LockOverlay, LockSource},
    txn_write::{DynCommand, Properties},
};

/// When a pessimistic lock is written to the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockDurability {
    /// Before the lock is granted.
    #[default]
    Durable,
    /// Right after the lock is granted.
    Pipelined,
    /// Only before a leader transfer, a split or a merge.
    InMemory,
}

/// How a store keeps its pessimistic locks. By default, all locks are durable.
#[derive(Debug)]
pub struct LockPolicy {
    durability: LockDurability,
    pool: Arc<LockPool>,
}

/// How a command's changes may use the lock table.
#[derive(Debug)]
pub(crate) enum TableUse {
    /// The changes do not concern the table.
    None,
    /// The changes are locks that the table may hold.
    Insert(Arc<LockTable>),
    /// The changes may replace or delete locks in the table.
    Replace(Arc<LockTable>),
}

/// The changes of a command that must be proposed.
#[derive(Debug)]
pub(crate) struct LogWrite {
    pub(crate) changes: Vec<Modify>,
    /// The keys of the unlogged locks that the changes replace.
    pub(crate) unlogged_locks: Vec<Bytes>,
    /// The locks to remove from their table once the changes are applied.
    pub(crate) replaced: Option<(Arc<LockTable>, Vec<Bytes>)>,
    /// Whether the table already holds the changes, so that the response need not wait.
    pub(crate) is_pipelined: bool,
}

impl LockPolicy {
    /// Creates a policy. A lock that exceeds the memory limit of its region or of the store is
    /// durable.
    pub fn new(
        durability: LockDurability,
        region_bytes_max: usize,
        store_bytes_max: usize,
    ) -> LockPolicy {
        let encode = |changes| entry::encode(&Command::Changes(changes));
        let pool = Arc::new(LockPool::new(region_bytes_max, store_bytes_max, encode));
        LockPolicy { durability, pool }
    }

    pub(crate) fn statistics(&self) -> LockStatistics {
        self.pool.statistics()
    }

    /// Runs `command` against `snapshot` and the locks in `table`. The caller must hold the
    /// command's latches.
    pub(crate) fn run(
        &self,
        command: &mut dyn DynCommand,
        properties: &Properties,
        snapshot: &dyn Snapshot,
        table: &Arc<LockTable>,
        concurrency: &Concurrency,
    ) -> (txn::Result<Vec<Modify>>, TableUse) {
        let is_lock = properties.grants_exclusive_locks;
        if self.durability == LockDurability::Durable || (!is_lock && table.is_empty()) {
            return (command.run(snapshot, concurrency), TableUse::None);
        }

        let overlay = LockOverlay::new(snapshot, LockSource::Latched(table));
        let result = command.run(&overlay, concurrency);
        let would_shadow = overlay.has_read_stored_lock();
        if is_lock && !would_shadow {
            (result, TableUse::Insert(Arc::clone(table)))
        } else {
            (result, TableUse::Replace(Arc::clone(table)))
        }
    }

    /// Applies `changes` in memory if possible. Returns the write that remains to be proposed.
    pub(crate) fn apply(&self, table_use: TableUse, mut changes: Vec<Modify>) -> Option<LogWrite> {
        let (table, is_pipelined) = match table_use {
            _ if changes.is_empty() => return None,
            TableUse::None => {
                let unlogged_locks = Vec::new();
                return Some(LogWrite {
                    changes,
                    unlogged_locks,
                    replaced: None,
                    is_pipelined: false,
                });
            }
            TableUse::Insert(table) => {
                let is_inserted = table.try_insert(&self.pool, &changes);
                if is_inserted && self.durability == LockDurability::InMemory {
                    return None;
                }
                (table, is_inserted)
            }
            TableUse::Replace(table) if table.try_release(&changes) => return None,
            TableUse::Replace(table) => (table, false),
        };

        let locks = table.prepare_write(&mut changes);
        let must_remove = !locks.all.is_empty();
        let replaced = must_remove.then_some((table, locks.all));
        Some(LogWrite { changes, unlogged_locks: locks.unlogged, replaced, is_pipelined })
    }
}

impl Default for LockPolicy {
    fn default() -> LockPolicy {
        LockPolicy::new(LockDurability::Durable, 0, 0)
    }
}

impl TableUse {
    /// Returns true if the command may respond before Raft has accepted its `changes`.
    pub(crate) fn may_skip_log(&self, changes: &[Modify]) -> bool {
        match self {
            TableUse::None => changes.is_empty(),
            TableUse::Insert(_) => changes.is_empty() || !mutant!("txn_lock_needs_no_lease"),
            TableUse::Replace(_) => {
                changes.iter().all(|it| matches!(it, Modify::Delete { cf: Cf::Lock, .. }))
            }
        }
    }
}
