//! The client side of the Percolator transaction protocol.
//!
//! | file | contents |
//! |---|---|
//! | `command.rs` | the commands sent to stores, and their responses |
//! | `plan.rs` | splitting a command by region, for `Call` |
//! | `transaction.rs` | a transaction's write buffer and locks |
//! | `buffer.rs` | the entries of that buffer |
//! | `machine.rs` | the interface shared by the state machines |
//! | `read.rs` | snapshot reads and counts |
//! | `commit.rs` | commits |
//! | `reads.rs` | what a transaction remembers of its reads, such as their earliest deadline |
//! | `read_set.rs` | the recorded reads of a serializable transaction |
//! | `validate.rs` | repeating those reads during the commit |
//! | `lock.rs` | pessimistic locking |
//! | `read_keys.rs` | the read keys, which a pessimistic lock compares |
//! | `resolve.rs` | resolving other transactions' locks during reads, commits and locking |
//! | `expire.rs` | resolving the locks below a GC safe point |
//! | `unblock.rs` | resolving the locks that block a change feed |
//! | `heart_beat.rs` | heartbeats that keep a long transaction alive |
//! | `direct.rs` | running commands on in-process stores |
//!
//! There are two layers of state machines. The state machines in this module implement the
//! protocol. They issue one command at a time, choose the next command from the previous response,
//! and are unaware of regions. Each command is executed by a `Call`, which handles
//! regions, stores and retries, and is unaware of the protocol. Every command is idempotent, so a
//! call retries the command until a response arrives or the call times out.
//!
//! A client may crash between any two steps and leave locks behind. Another client that encounters
//! the locks determines the transaction's status from the primary key, or from all keys for an
//! async commit.

pub(crate) mod buffer;
#[doc(hidden)]
pub mod command;
#[doc(hidden)]
pub mod commit;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod direct;
mod expire;
mod heart_beat;
#[doc(hidden)]
pub mod lock;
mod machine;
pub(crate) mod plan;
#[doc(hidden)]
pub mod read;
mod read_keys;
mod read_set;
pub(crate) mod reads;
mod resolve;
mod transaction;
mod unblock;
mod validate;

#[doc(hidden)]
pub use buffer::Expiry;
#[doc(inline)]
pub use command::CommitMode;
#[doc(hidden)]
pub use command::{Command, TxnResponse};
#[doc(hidden)]
pub use commit::Commit;
#[doc(hidden)]
pub use expire::ExpireLocks;
#[doc(hidden)]
pub use heart_beat::HeartBeat;
#[doc(hidden)]
pub use lock::Lock;
#[doc(hidden)]
pub use machine::{Input, Machine, Output, Retrying};
#[doc(hidden)]
pub use read::{Counting, Read};
#[doc(hidden)]
pub use read_set::ReadSet;
#[doc(hidden)]
pub use read_set::digest;
#[doc(hidden)]
pub use reads::{CommitBound, Detail};
#[doc(hidden)]
pub use transaction::{Locking, Lookup, Transaction};
#[doc(hidden)]
pub use unblock::ResolveLocks;

#[cfg(test)]
pub(crate) mod mock_store;
#[cfg(test)]
mod tests;
