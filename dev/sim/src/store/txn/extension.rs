//! Requests that TiKV's Go client sends, but that `client::txn` has no commands for.
//!
//! The simulator attaches an [`Extension`] to the closest existing command. The request then uses
//! the production client's routing and retries, and the simulated store changes its meaning.

use std::num::NonZeroU64;

use txn::flashback::Flashback;
use types::TimeStamp;

/// Changes the meaning of some commands. All other commands keep their meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) enum Extension {
    #[default]
    None,
    /// A lock request takes shared locks.
    Shared,
    /// A prewrite is a flush with this generation.
    Flush(NonZeroU64),
    /// A batch get reads the flushed writes of the transaction that started at its timestamp. It
    /// also announces the transaction's `min_commit_ts` to the stores that it reaches.
    ReadFlushed { min_commit_ts: TimeStamp },
    /// A heartbeat raises `min_commit_ts` to this timestamp.
    MinCommitTs(TimeStamp),
    /// A commit or rollback resolves all of the transaction's locks in the regions of its keys.
    WholeRegions,
    /// A prewrite ingests its values at its start timestamp.
    Ingest,
    /// A read belongs to a backup.
    Backup,
    /// A scan prepares its range for this flashback, and reports the locks in the way.
    PrepareFlashback(Flashback),
    /// A scan finishes this flashback in its range, and commits it at the scan's timestamp.
    FinishFlashback(Flashback),
    /// A prewrite puts or deletes the raw key that stands for its only key.
    Raw,
    /// A scan deletes its range, with `RawDeleteRange` or `KvDeleteRange`.
    DeleteRange(types::KeyMode),
}
