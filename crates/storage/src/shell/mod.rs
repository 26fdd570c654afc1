//! The I/O shell of this crate. Only these modules start threads, wait or read clocks.

mod driven;
mod executor;
mod inspect;
mod inventory;
mod latched;
mod lock_waits;
mod parking;
mod proposal;
mod replicated;
mod resolved;
mod seen;
mod split;
mod storage;
mod ts_limit;
mod txn_read;
mod versions;
mod view;
mod waiting;

pub use driven::{Driven, Driver, Entries};
pub use executor::{Asking, Timestamps, user_range};
pub use proposal::Proposal;
pub(crate) use replicated::to_engine;
pub use replicated::{RaftHandle, Replication};
pub use storage::{Storage, StorageOptions};
pub use txn_read::{TxnView, Wanted};
pub use versions::VersionCollection;
pub use view::View;
pub use waiting::{Pending, Waiting};
