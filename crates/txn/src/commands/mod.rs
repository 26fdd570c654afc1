//! The Percolator commands. Each submodule defines one command's arguments and its logic over a
//! snapshot.
//!
//! A command never blocks or writes. The executor acquires the latches of the command's keys, takes
//! a snapshot, and runs the command. The command returns the changes to propose and the response to
//! send once they are applied. The latches are held until then, so that the next command on the
//! same keys sees the changes.
//!
//! A command that returns an error changes nothing.

mod batch_rollback;
mod check_secondary_locks;
mod check_txn_status;
mod cleanup;
mod commit;
mod delete_keys;
mod gc;
mod heart_beat;
mod pessimistic_lock;
mod pessimistic_rollback;
mod prewrite;
mod resolve_locks;
mod settle;

use std::collections::BTreeSet;

use engine::{Snapshot, VERSION_BYTES};
use types::{Bytes, Modify, TimeStamp, key};

pub use self::{
    batch_rollback::BatchRollback,
    check_secondary_locks::{CheckSecondaryLocks, SecondaryLocks},
    check_txn_status::{CheckTxnStatus, TtlRule, TxnAction, TxnStatus},
    cleanup::Cleanup,
    commit::Commit,
    delete_keys::DeleteKeys,
    gc::Gc,
    heart_beat::TxnHeartBeat,
    pessimistic_lock::{
        LockedKey, PessimisticKey, PessimisticLock, PessimisticLockResponse, WaitTimeout,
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
    /// The changes to propose as a single Raft entry. If empty, the response is valid without a
    /// write.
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

    /// Returns the user keys to latch. The latches are held from before the snapshot is taken until
    /// the changes are applied.
    fn keys(&self) -> Vec<Bytes>;

    /// Returns the timestamp to which `max_ts` must be raised before the snapshot is taken. A
    /// command needs this if its result depends on what commits up to that timestamp.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns the start timestamp to check against the GC safe point, for commands that acquire
    /// locks. Below the safe point, GC may have removed the records that show that the transaction
    /// already ended.
    fn start_ts_to_check(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns the highest timestamp in the request that must have come from the TSO. The executor
    /// rejects the command if that timestamp is in the future.
    fn latest_ts(&self) -> Option<TimeStamp> {
        self.raises_max_ts()
    }

    /// Returns the safe point if the command removes versions that reads below it would need.
    fn gc_safe_point(&self) -> Option<TimeStamp> {
        None
    }

    /// Returns true if the command may compute a commit timestamp. In that case, `max_ts` must
    /// cover all reads served by earlier leaders of the region.
    fn needs_max_ts(&self) -> bool {
        false
    }

    /// Returns true if the command adds data or locks. The other commands finish transactions or
    /// keep them alive, so a store accepts them even when its disk is almost full.
    fn adds_data(&self) -> bool {
        false
    }

    /// Estimates the size of the command's changes in bytes, assuming that it succeeds on every
    /// key. The estimate uses only the request, so an oversized command can be rejected before it
    /// does any work. Returns zero for commands whose changes cannot be large.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns the encoded keys of the in-memory locks that the command left in `memory`.
    fn published(_response: &Self::Response) -> &[Bytes] {
        &[]
    }

    /// Runs the command on a snapshot that was taken while holding the latches of
    /// [`keys`](Command::keys).
    ///
    /// Only async-commit and 1PC prewrites use `memory`. They leave in-memory locks there and list
    /// them in the response. The caller must release those locks once the changes are applied or
    /// have failed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Key`](crate::Error::Key) if the state of a key prevents the command.
    /// Nothing must be written in that case.
    fn run(&self, snapshot: &dyn Snapshot, memory: &Concurrency)
    -> Result<Outcome<Self::Response>>;
}

/// Deduplicates `keys`, preserving the order of first occurrence.
fn distinct(keys: &[Bytes]) -> impl Iterator<Item = Key> {
    let mut seen = BTreeSet::new();
    keys.iter().filter(move |&key| seen.insert(key.clone())).map(|key| Key::new(key.clone()))
}

/// Returns the total size in bytes of one commit or rollback record for each of `keys`.
fn write_records_size(keys: &[Bytes]) -> usize {
    let record = Write::rollback(TimeStamp::ZERO, false).encode().len();
    keys.iter().map(|key| key::encoded_len(key.len()) + VERSION_BYTES + record).sum()
}

/// Returns the highest timestamp in `ts`, ignoring the `TimeStamp::MAX` sentinel.
fn latest(ts: &[TimeStamp]) -> Option<TimeStamp> {
    ts.iter().copied().filter(|&ts| ts != TimeStamp::MAX).max()
}

/// Returns the highest of the timestamps that a command will persist. `TimeStamp::MAX` is not valid
/// there, so it is clamped to an ordinary timestamp that fails the future-timestamp check.
fn latest_written(ts: impl IntoIterator<Item = TimeStamp>) -> Option<TimeStamp> {
    ts.into_iter().max().map(|ts| ts.min(TimeStamp(u64::MAX - 1)))
}
