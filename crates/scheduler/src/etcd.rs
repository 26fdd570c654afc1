//! The state machine of the etcd API: keys with revisions, leases and a short history of events.
//!
//! [`Etcd`] evaluates a request and returns the [`Change`] that it causes. The scheduler writes the
//! change to its log, and every member applies it.
//!
//! | File | Job |
//! |---|---|
//! | `request.rs` | Requests, their outcomes and the checks that need no state |
//! | `execute.rs` | Evaluates a transaction without changing the state |
//! | `change.rs` | The log record and its encoding |
//! | `state.rs` | The replicated state, which only log records change |
//! | `lease.rs` | Lease requests, and the leader's deadlines |
//! | `watch.rs` | The watchers of one stream, as cursors into the history |
//! | `safe_point_view.rs` | The keys that show the txn safe point |
//!
//! # Invariants
//!
//! - **One revision is one record.** A transaction or a lease expiry is therefore atomic.
//! - **The history is replicated** and is part of snapshots, so a watcher can resume at any leader.
//! - **Revisions never repeat.** A scheduler that has lost part of its log skips ahead and drops
//!   its history, which cancels the watchers that would otherwise miss events.

mod change;
mod error;
mod execute;
mod lease;
pub mod limits;
#[cfg(feature = "mutants")]
mod mutants;
mod request;
mod safe_point_view;
mod state;
mod watch;

pub use change::{Change, Mutation};
pub use error::Rejection;
pub use lease::LeaseStatus;
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;
pub use request::{
    Compare, Delete, Field, Keys, Op, Outcome, Put, Range, Relation, Sort, SortTarget, Txn,
};
pub use safe_point_view::SafePointKey;
pub use state::{Etcd, Event, KeyValue};
pub use watch::{Changes, Notification, Watcher, Watchers};

/// The value of the counter that every change to the keys increments. It starts at 1.
pub type Revision = i64;

/// The ID of a lease. 0 means no lease.
pub type LeaseId = i64;

/// The result of an etcd request that the leader has evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The current revision after the request.
    pub revision: Revision,
    /// The result. A rejected request has changed nothing.
    pub result: Result<T, Rejection>,
}

/// The name of a caller that is limited to a key prefix, or `None` for any other caller. A limited
/// caller sees only the leases that it granted.
pub type Tenant<'a> = Option<&'a str>;
