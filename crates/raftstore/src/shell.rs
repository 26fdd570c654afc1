//! The threads that drive a store, and the store's interfaces to the rest of the server.
//!
//! ```text
//!  callers ── StoreHandle ──► inbox ──► raft-poll: Store ──► Transport, Waiters, Views, Events
//!    │                          ▲         │        │
//!    │ lease reads              │         ▼        ▼
//!    └──────► Views             ├───── raft-log  raft-apply: Applier
//!                               └───── raft-jobs, raft-sync and the other job threads
//! ```
//!
//! | thread | owns | waits for |
//! |---|---|---|
//! | `raft-poll` | the [`Store`](crate::Store) and all of its peers | the inbox or the next tick |
//! | `raft-log` | the Raft log writer, during an fsync or maintenance | the poll thread |
//! | `raft-apply` | the [`Applier`](crate::Applier), while it runs tasks | the poll thread |
//! | `raft-sync` | - | engine fsync requests |
//! | `raft-jobs` | - | split checks, and deletions of received snapshots |
//! | `raft-generate` | - | requests for snapshots |
//! | `raft-install` | - | the applier's [jobs](crate::apply::RangeJob) |
//! | `raft-fetch` | - | requests for uncached log entries |
//! | `raft-prefetch` | - | the applier's [cache misses](crate::apply::Prefetch) |
//!
//! A handoff to another thread takes about a third as long as an fsync. When the inbox is empty,
//! the poll thread therefore fsyncs the log and applies entries inline. Under load, it offloads
//! both tasks and keeps processing the inbox. It also offloads them while fsyncs are slow or the
//! engine delays writes.
//!
//! The simulator runs without these threads, and drives the state machines through a
//! `ManualDriver` (feature `manual-driver`).
//!
//! All input to the poll thread is bounded. A full inbox rejects requests and drops messages.
//! Results from the other threads are limited by the work that the poll thread gave them.

mod apply;
mod busy;
mod group_commit;
mod handle;
mod inbox;
mod jobs;
mod listeners;
mod log;
#[cfg(feature = "manual-driver")]
mod manual_driver;
mod poll;
mod start;
mod ticker;
mod traffic;
mod transport;
mod views;
mod waiters;

use std::task::Waker;

pub use apply::ApplyDelay;
pub use group_commit::{GroupCommit, HeldWrites, Precedence};
pub use handle::StoreHandle;
pub use jobs::KeyEncodingFn;
pub use listeners::{Listener, Topic};
pub use log::LogSyncs;
#[cfg(feature = "manual-driver")]
pub use manual_driver::{ManualDriver, StepFn};
pub use start::{DiskSpaceFn, Options, Parts, StoreShell};
pub use transport::{Inbox, OfferReply, Transport};
pub use views::{ReadStamp, Replica, TickTimes, Views};

use types::{Bytes, KeyRange, Region, RegionError, RegionId, TimeStamp};

use crate::{RegionEvent, RegionReport, store::Response, traffic::LoadSplit};

/// A callback for the result of a request.
pub trait Waiter<A>: Send + 'static {
    /// Stores the result and returns the waker to call. Returning the waker lets the driver deliver
    /// many results before it wakes any task.
    fn respond(self, result: Result<Response<A>, RegionError>) -> Option<Waker>;

    /// Signals that a read can proceed, because the engine has every write acknowledged before the
    /// read arrived. The reader must validate the region and `term` against its engine snapshot
    /// ([`check_read`](crate::store::check_read)).
    fn allow_read(self, term: u64) -> Option<Waker>;
}

/// The store's interface to the transaction layer. It is called on the store's threads and must not
/// block.
pub trait Commits: std::fmt::Debug + Send + Sync {
    /// Registers a read of the encoded key range `range` at `ts`, so that commit timestamps chosen
    /// from now on are above `ts`. Returns false if a transaction with an in-flight lock may still
    /// commit at or below `ts`. The store then retries the check later.
    fn check_read_ts(&self, range: &KeyRange, ts: TimeStamp) -> bool;
}

/// Callbacks for store events. They are called on the store's threads and must not block.
pub trait Events: std::fmt::Debug + Send + Sync {
    /// Sends a region heartbeat to the scheduler. A leader calls this periodically and whenever its
    /// region changes.
    fn report(&self, report: RegionReport);

    /// Called when this store's peer is no longer the leader of a region.
    fn leadership_lost(&self, _region_id: RegionId) {}

    /// Called after a split, a merge step or another change to one of this store's peers.
    fn region_changed(&self, _event: RegionEvent) {}

    /// Called when a snapshot could not be generated. The leader retries after a backoff.
    fn snapshot_failed(&self, _region_id: RegionId, _error: &crate::Error) {}

    /// Fetches a region from the scheduler, or the region that contains `start_key` if the
    /// scheduler does not know the ID. The implementation must pass the result to
    /// [`StoreHandle::region_fetched`]. The store repeats the call every few seconds.
    fn fetch_region(&self, region_id: RegionId, start_key: Bytes);

    /// Allocates an ID from the scheduler, and passes it to [`StoreHandle::id_allocated`]. The store
    /// repeats the call every few seconds.
    fn allocate_id(&self) {}

    /// Tells the scheduler the store's durable log mark. Only the latest mark matters.
    fn report_log_mark(&self, _mark: u64) {}

    /// Asks the scheduler to allocate IDs for the new regions that start at `keys`. The
    /// implementation must then submit a [`RequestKind::Split`](crate::store::RequestKind).
    fn ask_split(&self, region: Region, keys: Vec<Bytes>);

    /// Like [`Events::ask_split`], but must first check for a spare store if the split needs one.
    fn ask_load_split(&self, _split: LoadSplit) {}

    /// Reports that a region led by this store has split into `regions`, which are in key order.
    fn report_split(&self, regions: Vec<Region>);

    /// Starts a lock scan to advance the resolved timestamps of regions led by this store
    /// ([`Output::ScanLocks`](crate::store::Output)). Pass the result to
    /// [`StoreHandle::locks_scanned`].
    fn scan_locks(&self, _since: u64) {}

    /// Called when [`StoreHandle::drain_leaders`] has finished. `transferred` is the number of
    /// regions that now have a leader on another store. `remaining` is the number of regions whose
    /// leader transfer failed.
    fn leaders_drained(&self, transferred: usize, remaining: usize) {
        let _ = (transferred, remaining);
    }

    /// Called once if the store stops with a fatal error, after all pending requests have received
    /// a response.
    fn stopped(&self, error: &crate::Error);
}
