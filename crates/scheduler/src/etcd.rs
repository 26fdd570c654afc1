//! The state machine of the etcd API: keys with revisions, leases and a short history of events.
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
//! - **Every response depends on the last change**, including the events for watchers. No client
//!   sees a revision that a crash or a leader change could undo.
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

use types::{FeatureLevel, marks::mutant};

use crate::{LogPosition, Now, Record, Response, Result, Scheduler};
pub use change::{Change, Mutation};
pub use error::Rejection;
pub use lease::LeaseStatus;
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;
pub use request::{
    Compare, Delete, Field, Keys, Op, Outcome, Put, Range, Relation, Sort, SortTarget, Txn,
};
pub use safe_point_view::SafePointKey;
pub(crate) use state::Etcd;
pub use state::{Event, KeyValue};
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

impl Scheduler {
    /// Returns the current revision. On the leader, the revision may not be committed yet.
    pub fn etcd_revision(&self) -> Revision {
        self.etcd.revision
    }

    /// Returns the size of the keys and values, as charged against [`limits::DATA_BYTES_MAX`].
    pub fn etcd_data_bytes(&self) -> usize {
        self.etcd.data_bytes
    }

    /// Runs a transaction. A single read or write is a transaction with one operation.
    ///
    /// # Errors
    /// Like every etcd request, returns `Recovering` until the log is known not to be stale.
    pub fn etcd_txn(
        &mut self,
        now: Now,
        tenant: Tenant<'_>,
        txn: &Txn,
    ) -> Result<Response<Reply<Outcome>>> {
        let run = |scheduler: &mut Scheduler| {
            txn.validate()?;
            let views = scheduler.safe_point_views(now, txn);
            let (outcome, mutations) = execute::run(&scheduler.etcd, &views, tenant, txn)?;
            if !mutations.is_empty() {
                let revision = scheduler.etcd.revision + 1;
                scheduler.commit_etcd(Change::Write { revision, mutations })?;
            }
            Ok(outcome)
        };

        // Clients need the safe point while stores are down, and a stale one does no harm.
        if !txn.reads_only_safe_points() {
            self.prepare_etcd(now)?;
        }
        Ok(self.etcd_reply(run))
    }

    /// Drops the history before `revision`.
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_compact(&mut self, now: Now, revision: Revision) -> Result<Response<Reply<()>>> {
        self.etcd_request(now, |scheduler| {
            if revision <= scheduler.etcd.compacted {
                return Err(Rejection::Compacted);
            }
            if revision > scheduler.etcd.revision {
                return Err(Rejection::FutureRevision);
            }
            scheduler.commit_etcd(Change::Compact { revision })
        })
    }

    /// Returns a batch of events from revision `first` on, for [`Watchers::feed`].
    ///
    /// # Errors
    /// Returns the same errors as [`etcd_txn`](Scheduler::etcd_txn).
    pub fn etcd_changes(&mut self, now: Now, first: Revision) -> Result<Response<Changes>> {
        self.prepare_etcd(now)?;
        let after = if mutant!("watchers_see_uncommitted_events") {
            LogPosition::default()
        } else {
            self.depends_on.etcd
        };
        Ok(Response { value: Changes::read(&self.etcd, first), after })
    }

    /// Expires leases.
    pub(crate) fn tick_etcd(&mut self, now: Now) {
        if self.prepare_etcd(now).is_ok() {
            self.expire_leases(now);
        }
    }

    fn etcd_request<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Scheduler) -> Result<T, Rejection>,
    ) -> Result<Response<Reply<T>>> {
        self.prepare_etcd(now)?;
        Ok(self.etcd_reply(call))
    }

    fn etcd_reply<T>(
        &mut self,
        call: impl FnOnce(&mut Scheduler) -> Result<T, Rejection>,
    ) -> Response<Reply<T>> {
        let result = call(self);
        let value = Reply { revision: self.etcd.revision, result };
        Response { value, after: self.depends_on.etcd }
    }

    /// Does the work that a new leader must finish before its first etcd request.
    fn prepare_etcd(&mut self, now: Now) -> Result<()> {
        self.check_recovered()?;
        if self.etcd.is_stale && self.level() >= FeatureLevel::SCHEDULER_METADATA {
            self.etcd.is_stale = false;
            // The lost revisions are unknown. The time in microseconds is above all of them, even
            // if the same copy was restored before, because writes are slower than the clock.
            // TSO time would not do, because each recovery moves it ahead by a different margin.
            let micros = now.wall_ms.saturating_mul(1000);
            let micros = Revision::try_from(micros).unwrap_or(Revision::MAX);
            let revision = micros.min(limits::REVISION_MAX / 2).max(self.etcd.revision + 1);
            self.commit(Record::Etcd(Change::Skip { revision }));
        }

        self.etcd.deadlines.start(&self.etcd.leases, now.monotonic);
        Ok(())
    }

    /// Commits `change`, and then compacts the history if it exceeds its limits. The compaction has
    /// its own record, so members with different limits keep the same history.
    fn commit_etcd(&mut self, change: Change) -> Result<(), Rejection> {
        if !self.cluster.bootstrapped {
            return Err(Rejection::NotBootstrapped);
        }
        if self.level() < FeatureLevel::SCHEDULER_METADATA {
            return Err(Rejection::LevelTooLow { level: self.level() });
        }

        self.commit(Record::Etcd(change));
        if let Some(revision) = self.etcd.compaction_due() {
            self.commit(Record::Etcd(Change::Compact { revision }));
        }
        Ok(())
    }
}
