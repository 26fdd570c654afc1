//! The storage layer of a store. It turns raw and transactional requests into replicated commands,
//! and handles API modes, TTL expiry and latches.
//!
//! A **read** runs on the caller's thread. [`Storage::view`] takes one engine snapshot and one
//! clock reading, so all reads through that [`View`] see the same state. A **write** becomes a
//! command (`command.rs`) and is proposed as an entry in its region's Raft log
//! (`shell/replicated.rs`, `entry.rs`). The write takes effect when the entry is committed and
//! applied (`machine.rs`). A standalone store uses the same path, with a single voter per region.
//!
//! Invariants:
//!
//! 1. A write is only acknowledged after the fsync that covers it has returned. After a failed
//!    write or fsync, no further writes are acknowledged. A write with an unknown outcome is never
//!    reported as a definite failure.
//! 2. The commands of a region take effect in the order in which they were proposed. A conditional
//!    command (compare-and-swap, or removal of an expired key) is evaluated at apply time and sees
//!    all earlier commands.
//! 3. A read takes its snapshot first and is checked against the region afterwards.
//!
//! All modules outside `shell/` are pure logic: they do not read the clock, start threads or block
//! on anything but the engine. This crate has no gRPC code. The `store-server` crate translates
//! RPCs into calls to this crate.
#![forbid(unsafe_code)]

mod command;
mod consistency;
mod entry;
mod error;
mod feed;
mod fences;
mod garbage;
pub mod identity;
mod inventory;
mod key_mode;
mod layout;
mod local;
mod lock_overlay;
mod lock_policy;
mod machine;
mod raw;
mod read;
mod regions;
mod safe_point;
mod seen;
mod shell;
mod sorted_reads;
pub mod space;
mod statistics;
mod traffic;
mod txn_only;
mod txn_write;
mod value;

pub use command::Swapped;
pub use consistency::{PendingCheck, ReplicaHasher};
pub use error::{Error, Result};
pub use feed::{ChangeBudget, FeedStatistics};
pub use garbage::ScanCost;
pub use identity::{Identity, StoreIdent};
pub use inventory::inventory_on_disk;
pub use key_mode::{KeyModeGuard, KeyModePinner, PinKeyModeFuture};
pub use layout::txn_keyspace;
pub use local::RawChange;
pub use lock_policy::{LockDurability, LockPolicy};
pub use machine::record_kind;
pub use read::{Checksum, KvPair, PageLimits, RawBatchScan, RawPage, RawScan};
pub use seen::{PERSIST_INTERVAL, seen_on_disk};
pub use shell::{
    ChangeView, ChangeWait, ClusterClock, DataVersion, DataVersionReader, DiskJob, DiskThreads,
    GcPass, LockWaitEnv, Proposal, RaftHandle, ReadTarget, Replication, Storage, StorageOptions,
    Sweep, TimestampFuture, TimestampOracle, TxnView, View, WaitFuture, run_to_completion,
    user_range,
};
#[cfg(feature = "manual-driver")]
pub use shell::{Driven, Driver, EntryApplier};
pub use statistics::Statistics;
pub use traffic::{pick, sample_batch};
pub use txn_write::{Purpose, TxnWrite};
