//! Requests become commands: API modes, raw key-value, expiry, transactions under latches.
//!
//! A **read** runs on its caller's thread: [`Storage::view`] takes one engine snapshot and one reading of the clock,
//! and every read of that [`View`] sees the same moment. A **write** becomes a command (`command.rs`), which becomes an
//! entry of its region's log (`shell/replicated.rs`, `entry.rs`), and takes effect when that is committed and applied
//! (`machine.rs`). A store alone goes the same way: each of its regions is a group of one voter.
//!
//! Invariants:
//! 1. No answer leaves before the sync that covers it has returned; after a failed write or sync nothing more is
//!    acknowledged, and a write whose fate is unknown is never answered with a definite "no".
//! 2. Commands of a region take effect in the order in which they were proposed. A conditional command
//!    (compare-and-swap, removal of an expired key) is decided when it is applied, and sees everything before it.
//! 3. A read takes its snapshot first and is checked against the region afterwards.
//!
//! All files but those in `shell/` are cores: they read no clock, start no thread and wait for nothing but the
//! engine. No gRPC here: `server` turns wire messages into these calls.
#![forbid(unsafe_code)]

mod command;
mod covered;
mod entry;
mod error;
mod expiry;
pub mod identity;
mod inventory;
mod key_mode;
mod layout;
mod machine;
mod raw;
mod read;
mod regions;
mod safe_point;
mod seen;
mod shell;
mod statistics;
mod txn_only;
mod value;

pub use command::Swapped;
pub use error::{Error, Result};
pub use expiry::Sweep;
pub use identity::{Identity, StoreIdent};
pub use inventory::inventory_on_disk;
pub use key_mode::{KeyModeLatch, Latching};
pub use layout::txn_keyspace;
pub use read::{Checksum, KvPair, RawBatchScan, RawPage, RawScan};
pub use seen::{RECORD_INTERVAL, seen_on_disk};
pub use shell::{
    Asking, Driven, Driver, Entries, Pending, Proposal, RaftHandle, Replication, Storage,
    StorageOptions, Timestamps, TxnView, VersionCollection, View, Waiting, Wanted, user_range,
};
pub use statistics::Statistics;
