//! Online backup and restore of a cluster.
//!
//! A *repository* holds any number of backups in a local directory or under a prefix in an object
//! store. The cluster's key-value pairs are split into **chunks**. Each chunk is a file named after
//! the hash of its contents. Each backup has a **manifest** that lists its chunks. Unchanged data
//! produces identical chunks, so backups share them. docs/internals/backup-format.md specifies the
//! format.
//!
//! | module | purpose |
//! |---|---|
//! | `chunk.rs` | chunk encoding and chunk IDs |
//! | `chunker.rs` | content-defined chunk boundaries |
//! | `manifest.rs` | manifest encoding, and the key ranges still to be backed up |
//! | `log.rs` | encoding of the change log that a continuous backup writes |
//! | `clock.rs` | conversion between a log's timestamps and wall-clock time |
//! | `timeline.rs` | restorable intervals, and the choice of a base for a point in time |
//! | `target.rs` | key prefix rewriting, and the diff between a backup and a cluster |
//! | `routes.rs` | mapping of a backup's keyspaces to those of a cluster |
//! | `retention.rs` | selection of expired backups and unreferenced chunks |
//! | `pages.rs` | scan page sizing |
//! | `shell/` | I/O against clusters and backup storage |
//!
//! Invariants:
//! 1. A manifest is written only after all of its chunks are durable. An interrupted backup has no
//!    manifest, and the next run resumes it.
//! 2. Data read from backup storage is used only after its checksum and hash have been verified.
//! 3. Transactional data is a snapshot at the backup timestamp. A service safe point protects the
//!    snapshot from GC while it is read. The snapshot omits data that was ingested later.
//! 4. Raw data has no MVCC versions, so it is only consistent per region. The manifest records when
//!    each region was read.
#![forbid(unsafe_code)]

mod chunk;
mod chunker;
mod clock;
mod error;
#[cfg(fuzzing)]
pub mod fuzz;
mod log;
mod manifest;
mod pages;
mod retention;
mod routes;
mod rules;
mod shell;
mod target;
mod timeline;

pub use chunk::{Chunk, ChunkId};
pub use error::{Error, Result};
pub use log::{Head, Position};
pub use manifest::{Header, KeyForm, KeySet, Manifest, Section};
pub use shell::{
    BackupOptions, BackupSummary, BackupType, Candidates, Corruption, FollowOptions, LocalStorage,
    LogSummary, Notice, ObjectStorage, OnConflict, PairReader, Pin, Placement, Progress,
    PruneSummary, Repository, RestoreOptions, RestoreSummary, S3_SCHEME, Storage, VerifySummary,
    back_up, copy, follow, prune, rebuild_heads, restore, restore_at, standby, verify, verify_logs,
    write,
};
pub use target::Target;
pub use timeline::{BaseInfo, Interval, OnInexact, RestorePoint, Timeline, format_time};
