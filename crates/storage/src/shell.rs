//! The I/O shell of this crate. Only these modules start threads, wait or read clocks.

mod clock_offset;
mod cluster_clock;
mod consistency;
mod data_version;
mod destroy;
mod disk_reads;
#[cfg(feature = "manual-driver")]
mod driven;
mod executor;
mod expiry;
mod feed;
mod flashback;
mod gc;
mod inspect;
mod inventory;
mod key_mode;
mod latched;
mod local;
mod lock_waits;
mod pessimistic_lock;
mod proposal;
mod replicated;
mod resolved;
mod scans;
mod seen;
mod split;
mod storage;
mod ts_limit;
mod txn_read;
mod view;
mod wait_list;

pub use cluster_clock::ClusterClock;
pub use data_version::{DataVersion, DataVersionReader};
pub use disk_reads::{DiskJob, DiskThreads};
#[cfg(feature = "manual-driver")]
pub use driven::{Driven, Driver, EntryApplier};
pub use executor::{TimestampFuture, TimestampOracle, user_range};
pub use expiry::Sweep;
pub use feed::{ChangeView, ChangeWait};
pub use gc::GcPass;
pub use pessimistic_lock::{LockWaitEnv, WaitFuture};
pub use proposal::{Proposal, run_to_completion};
pub(crate) use replicated::to_engine_error;
pub use replicated::{RaftHandle, Replication};
pub use storage::{Storage, StorageOptions};
pub use txn_read::{ReadTarget, TxnView};
pub use view::View;
