//! MVCC storage and Percolator transactions.
//!
//! # Storage layout
//!
//! `k` is the memcomparable encoding of a user key. `!ts` is a timestamp with all bits inverted, so
//! that newer versions sort first (see [`layout`]).
//!
//! | column family | key | value | written when |
//! |---|---|---|---|
//! | `lock` | `k` | [`Lock`]: owner, lock kind and primary key | the key is locked or prewritten |
//! | `default` | `k !start_ts` | a value longer than 255 bytes | the key is prewritten |
//! | `write` | `k !commit_ts` | [`Write`]: put, delete or lock, with `start_ts` and any short value | the key is committed |
//! | `write` | `k !start_ts` | [`Write`]: rollback, which blocks a late prewrite | the key is rolled back |
//!
//! # Example transaction
//!
//! A client starts a transaction at timestamp 10. The transaction sets `name` to "ada" and `photo`
//! to a 300-byte value. One key, here `name`, is the *primary*. Every lock points to the primary,
//! and the whole transaction commits if and only if the primary commits. The client crashes after
//! committing the primary, and a reader at timestamp 20 finishes the commit. The table shows the
//! records after each step:
//!
//! ```text
//! step                       lock                      default           write
//! ───────────────────────────────────────────────────────────────────────────────────────────
//! initial state              -                         -                 name !5    put "eve" by 3
//!
//! prewrite both keys         name   put "ada" by 10,   photo !10  300 B  name !5    put "eve" by 3
//!                                   primary name
//!                            photo  put by 10,
//!                                   primary name
//!
//! commit name at 12, which   photo  put by 10,         photo !10  300 B  name !12   put "ada" by 10
//! commits the transaction           primary name                         name !5    put "eve" by 3
//!
//! the reader finds photo     -                         photo !10  300 B  name !12   put "ada" by 10
//! locked, checks name, and                                               name !5    put "eve" by 3
//! commits photo at 12                                                    photo !12  put by 10
//! ```
//!
//! - A *prewrite* ([`commands::Prewrite`]) fails if another transaction has locked the key, or has
//!   committed a write to it after timestamp 10.
//! - Once all keys are prewritten, the client fetches the commit timestamp, 12, and *commits*
//!   ([`commands::Commit`]). The primary is committed first. After that, any client can commit the
//!   secondaries in any order.
//! - The lock on `photo` blocks the reader, because the transaction may commit below 20. A reader
//!   at 9 could ignore the lock. The reader checks the primary ([`commands::CheckTxnStatus`]),
//!   learns that the transaction committed at 12, and resolves the lock accordingly
//!   ([`commands::ResolveLocks`]).
//! - If the client had crashed before committing `name`, the status check would have rolled the
//!   transaction back once its TTL expired. The rollback leaves a record at `name !10`, which makes
//!   a late prewrite fail.
//!
//! The protocol has four variants:
//!
//! - *Async commit*: the transaction is committed as soon as all keys are prewritten. Its commit
//!   timestamp is the largest `min_commit_ts` that the stores assigned. The primary lock lists the
//!   secondaries, so that other clients can determine the outcome.
//! - *One-phase commit* (1PC): if all keys are in one region, the prewrite writes the commit
//!   records directly. Like async commit, it relies on [`Concurrency`] to choose a commit timestamp
//!   above every earlier read.
//! - *Pessimistic*: the transaction locks keys before it knows what it will write
//!   ([`commands::PessimisticLock`]). The prewrite converts these pessimistic locks into ordinary
//!   locks. A pessimistic lock is exclusive or [`shared`].
//! - [`pipelined`]: the transaction prewrites its keys in several flushes while it still runs.
//!
//! # Deadlines
//!
//! A put can carry a [`Deadline`](types::Deadline). Reads at or above the deadline see a deletion, and
//! GC removes the put once the safe point reaches the deadline. Expiry writes no record.
//!
//! # Crate structure
//!
//! - [`lock`] and [`mod@write`] define the records and their encodings.
//! - [`reader`] does point lookups of records.
//! - [`read`], [`cursor`] and [`scanner`] implement reads that check locks.
//! - [`mvcc`] lists raw MVCC records.
//! - [`history`] reads versions for the change feed.
//! - [`flashback`] returns a key range to an earlier version.
//! - [`resolved`] finds the locks that hold back the resolved timestamp.
//! - [`commands`] implements each write command as a function of a snapshot. The caller holds the
//!   [`Latches`] of the command's keys while the command runs.
//! - [`LockWaits`] queues the requests that wait for a lock, and [`deadlock`] detects cycles among
//!   them.
//!
//! The crate never reads a clock. All times come from the caller.
#![forbid(unsafe_code)]

pub mod changes;
pub mod commands;
mod concurrency;
pub mod cursor;
pub mod deadlock;
mod duplicates;
mod empty_ranges;
mod error;
mod find;
pub mod flashback;
pub mod gc;
pub mod history;
mod last_change;
mod latches;
pub mod layout;
pub mod lock;
mod lock_wait;
#[cfg(feature = "mutants")]
mod mutants;
pub mod mvcc;
pub mod pipelined;
pub mod read;
pub mod reader;
pub mod resolved;
pub mod scanner;
pub mod shared;
mod summaries;
pub mod write;
mod written;

pub use changes::Changes;
pub use concurrency::Concurrency;
pub use cursor::{Cursor, CursorOptions};
pub use duplicates::{Duplicate, DuplicateScan};
pub use empty_ranges::{EmptyRanges, Hints};
pub use error::{Assertion, ConflictReason, Error, KeyError, LockInfo, Result, WaitFor};
pub use find::{LocksPage, find_locks};
pub use last_change::{LastChange, without_pointer};
pub use latches::Latches;
pub use layout::Key;
pub use lock::{Lock, LockKind};
pub use lock_wait::LockWaits;
#[cfg(feature = "mutants")]
pub use mutants::{CLOCK_MUTANTS, EXPIRY_MUTANTS, MUTANTS, SCAN_MUTANTS};
pub use read::{FoundKey, Isolation, KvPair, Read, Version};
pub use reader::{Reader, TxnRecord};
pub use scanner::{ScanOptions, ScanPage};
pub use summaries::{Summaries, SummaryView};
pub use write::{SHORT_VALUE_MAX, Write, WriteKind};
pub use written::{Written, written};
