//! Backups of a cluster that goes on working, and their way back.
//!
//! A *place* (a folder, or a part of an object store) holds any number of backups. The pairs of a cluster are cut into **pieces**, each a file whose
//! name is the hash of what it holds; a **manifest** for each backup says which pieces it consists of. Data that have
//! not changed since the last backup give the same pieces, which are there already. docs/backup-format.md describes
//! every byte.
//!
//! | file | what |
//! |---|---|
//! | `piece.rs` | pairs as bytes, and the hash that names them |
//! | `cut.rs` | where a piece ends, so that a change moves few of them |
//! | `manifest.rs` | what a backup consists of, and what is still to be read |
//! | `target.rs` | where restored pairs go, and what has to change there |
//! | `routes.rs` | which keyspace of a backup goes to which keyspace of a cluster |
//! | `retention.rs` | what is removed when backups have grown old |
//! | `pages.rs`, `rate.rs` | how much is read at once, and how fast |
//! | `shell/` | reads and writes clusters and places |
//!
//! Invariants:
//! 1. A manifest is written after all its pieces are durable. What was cut short is no backup, and is gone on with.
//! 2. Nothing read from a place is believed before its checksum and its hash are right.
//! 3. Transactional data are those of one timestamp, whose versions are held while they are read. Raw data have no
//!    versions: those of a region are of one moment, which the manifest names.
#![forbid(unsafe_code)]

mod cut;
mod error;
mod manifest;
mod pages;
mod piece;
mod rate;
mod retention;
mod routes;
mod shell;
mod target;

pub use error::{Error, Result};
pub use manifest::{Head, KeyForm, Manifest, Section, Space};
pub use piece::{Piece, PieceId};
pub use shell::{
    BackupDone, BackupOptions, Candidates, Damage, Extent, Folder, Objects, OnConflict, Pairs, Pin,
    Progress, Pruned, Repository, RestoreDone, RestoreOptions, S3_SCHEME, Storage, Verified,
    back_up, prune, restore, verify, write,
};
pub use target::Target;
