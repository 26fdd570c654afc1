//! The Percolator commands. Each submodule defines one command's arguments and evaluates the
//! command against a snapshot.
//!
//! A command never writes. The executor acquires the latches of the command's keys, takes
//! a snapshot, and runs the command. The command returns the changes to propose, and the response
//! to send once the changes are applied. The executor holds the latches until the changes are
//! applied, so that the next command on the same keys sees them.
//!
//! A command that returns an error changes nothing.

mod actions;
mod batch_rollback;
mod check_secondary_locks;
mod check_txn_status;
mod cleanup;
mod close_shared_lock;
mod commit;
mod delete_keys;
mod flashback;
mod gc;
mod heart_beat;
mod ingest;
mod pessimistic_lock;
mod pessimistic_rollback;
mod prewrite;
mod resolve_locks;

use std::collections::BTreeSet;

use engine::{ColumnFamily, Snapshot, VERSION_BYTES};
use types::{Bytes, Modify, TimeStamp, key};

pub use self::{
    batch_rollback::BatchRollback,
    check_secondary_locks::{CheckSecondaryLocks, SecondaryLocks},
    check_txn_status::{CheckTxnStatus, TtlRule, TxnAction, TxnStatus},
    cleanup::Cleanup,
    close_shared_lock::CloseSharedLock,
    commit::Commit,
    delete_keys::DeleteKeys,
    flashback::{LiftFence, RaiseFence, RevertKeys},
    gc::Gc,
    heart_beat::TxnHeartBeat,
    ingest::Ingest,
    pessimistic_lock::{
        LockMode, LockedKey, PessimisticKey, PessimisticLock, PessimisticLockResponse, WaitTimeout,
        WakeUpMode,
    },
    pessimistic_rollback::PessimisticRollback,
    prewrite::{
        AssertionLevel, Mutation, MutationOp, PessimisticAction, Prewrite, PrewriteResponse,
    },
    resolve_locks::ResolveLocks,
};
use crate::{Concurrency, changes::Changes, error::Result, layout::Key, write::Write};

/// The result of running a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome<A> {
    /// The changes to propose as a single Raft entry. If there are none, the response can be sent
    /// without a proposal.
    pub changes: Vec<Modify>,
    /// The response to send once the changes are applied.
    pub response: A,
}

impl<A> Outcome<A> {
    pub(crate) fn new(changes: Changes, response: A) -> Outcome<A> {
        Outcome { changes: changes.into_modifies(), response }
    }
}

/// A transactional command that may write.
pub trait Command {
    /// The command's response type.
    type Response;

    /// Returns the user keys to latch. The executor acquires the latches before it takes the
    /// snapshot, and holds them until the changes are applied.
    fn keys(&self) -> Vec<Bytes>;

    /// Returns the timestamp to which `max_ts` must be raised before the snapshot is taken. A
    /// command returns a timestamp if a later commit at or below that timestamp would invalidate
    /// its result.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns the start timestamp to check against the GC safe point, for commands that acquire
    /// locks. If the transaction started below the safe point, GC may have removed its commit or
    /// rollback record, so the command could not tell that the transaction has ended.
    fn start_ts_to_check(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns the highest of the request's timestamps that are supposed to come from the TSO. The
    /// executor rejects the command if this timestamp is in the future.
    fn latest_ts(&self) -> Option<TimeStamp> {
        self.raises_max_ts()
    }

    /// Returns the GC safe point if this is a GC command. Reads below the safe point must be
    /// rejected once the command is applied.
    fn gc_safe_point(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns true if the command may compute a commit timestamp. In that case, the executor must
    /// first raise `max_ts` above all reads served by earlier leaders of the region.
    fn needs_max_ts(&self) -> bool {
        false
    }

    /// Returns true if the command adds data or locks. Commands that return false only finish
    /// transactions, keep them alive or delete data, so a store accepts them even when its disk is
    /// almost full.
    fn adds_data(&self) -> bool {
        false
    }

    /// Returns true if the command releases locks of a transaction that may go on to wait for other
    /// locks.
    fn releases_early(&self) -> bool {
        false
    }

    /// Returns true if the command only writes exclusive pessimistic locks. A store may lose such
    /// locks, because the prewrite detects the loss.
    fn grants_exclusive_locks(&self) -> bool {
        false
    }

    /// Estimates the size of the command's changes in bytes, assuming that it succeeds on every
    /// key. The estimate uses only the request, so an oversized command can be rejected before it
    /// does any work. Returns zero for commands whose changes cannot be large.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns the encoded keys of the in-memory locks that the command inserted into
    /// [`Concurrency`].
    fn memory_lock_keys(_response: &Self::Response) -> &[Bytes] {
        &[]
    }

    /// Reads the records that the command probably needs for the user key `key`, for
    /// [`engine::prefetch`].
    fn touch(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<()> {
        let key = Key::new(key.clone());
        if snapshot.get(ColumnFamily::Lock, key.encoded())?.is_none() {
            snapshot.newest(key.encoded())?;
        }
        Ok(())
    }

    /// Runs the command on a snapshot that was taken while holding the latches of
    /// [`keys`](Command::keys).
    ///
    /// Ingests, and async-commit and 1PC prewrites, insert in-memory locks into `concurrency`,
    /// and list those locks in the response. The caller must release the locks once the
    /// proposal has been applied or has failed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Key`](crate::Error::Key) if the state of a key prevents the command. The
    /// caller must not write anything in that case.
    fn run(
        &self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> Result<Outcome<Self::Response>>;
}

/// Deduplicates `keys`, preserving the order of first occurrence.
fn distinct(keys: &[Bytes]) -> impl Iterator<Item = Key> {
    let is_distinct = keys.is_sorted_by(|a, b| a < b);
    let mut seen = BTreeSet::new();
    Key::each(keys.iter()).filter(move |key| is_distinct || seen.insert(key.user().clone()))
}

/// Returns the total size in bytes of one commit or rollback record for each of `keys`.
fn write_records_size(keys: &[Bytes]) -> usize {
    let record = Write::rollback(TimeStamp::ZERO, false).encode().len();
    keys.iter().map(|key| key::encoded_len(key.len()) + VERSION_BYTES + record).sum()
}

/// Returns the highest timestamp in `ts`, ignoring the `TimeStamp::MAX` sentinel.
fn highest_ts(ts: &[TimeStamp]) -> Option<TimeStamp> {
    ts.iter().copied().filter(|&ts| ts != TimeStamp::MAX).max()
}

/// Returns the highest of the timestamps that a command will persist. `TimeStamp::MAX` must never
/// be persisted, so it is mapped to the next lower timestamp, which the executor then rejects as
/// being in the future.
fn highest_persisted_ts(ts: impl IntoIterator<Item = TimeStamp>) -> Option<TimeStamp> {
    ts.into_iter().max().map(|ts| ts.min(TimeStamp(u64::MAX - 1)))
}
