//! A single append-only log shared by all Raft groups on a store.
//!
//! [`RaftLog::append`] adds a batch of operations on any number of regions. The batch is buffered
//! in memory and is readable immediately. The single [`RaftLogWriter`] uses group commit: it
//! combines all pending batches into a *write group*, and persists the group with one write and one
//! fsync. Between syncs, the writer performs maintenance in small steps
//! ([`RaftLogWriter::maintain`]).
//!
//! # Guarantees
//!
//! 1. **Atomicity.** A [`LogBatch`] applies atomically across all its regions, even after a crash.
//! 2. **Ordering.** Batches apply in [`Ticket`] order. A crash preserves a prefix of the batches.
//!    That prefix extends at least to the last ticket returned by [`RaftLogWriter::sync`].
//! 3. **Visibility.** Reads see all appended batches, whether durable or not. To check whether a
//!    batch is durable, compare its ticket with [`RaftLog::durable`].
//! 4. **Poisoning.** After a failed write, fsync, read or checksum check, the log permanently
//!    rejects appends, syncs and entry reads. Nothing is retried, and no further batch is reported
//!    as durable. A write that fails for lack of space is the exception: the next sync repeats it.
//! 5. **Corruption detection.** A crash can tear only the last write group, and recovery discards a
//!    torn group. Any other corruption is reported with its file and offset. Entry data in sealed
//!    segments is verified when it is read, and all other data is verified during recovery. A
//!    [sync mark](disk::sync_mark) tells corruption of the last write group from a torn write.
//!
//! A region's *base* is the index and term of the entry just before its first retained entry. An
//! unknown region has an empty log with base (0, 0) and no state. The first operation that writes
//! to a region creates it.
//!
//! See docs/internals/formats.md for the on-disk format.
#![forbid(unsafe_code)]

mod batch;
mod cache;
mod compress;
mod encrypt;
mod error;
mod format;
mod index;
mod log;
mod maintenance;
mod options;
mod pending;
mod recovery;
mod replay;
mod scan;
mod segments;
mod state;
mod writer;

pub use batch::{LogBatch, LogEntry, STATE_BYTES_MAX};
pub use error::{Error, Result};
pub use log::{Bounds, RaftLog, Ticket};
pub use maintenance::Maintenance;
pub use options::{Options, Statistics};
pub use writer::RaftLogWriter;
