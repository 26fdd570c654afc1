//! The table of transactional commands, with the properties that only a store needs to know.
//!
//! The executor sees every command as a [`DynCommand`], so that its state machine is compiled once
//! instead of once per command. The typed response stays in the caller's [`Invocation`], which
//! avoids an allocation.

use std::{any::Any, borrow::Cow};

use engine::Snapshot;
use raftstore::traffic::Query;
use txn::{
    Concurrency,
    commands::{self, Command, Outcome},
};
use types::{Bytes, KeyRange, Modify, TimeStamp, safe_points::SafePoints};

/// A transactional command that a [`Storage`](crate::Storage) can execute.
pub trait TxnWrite: Command<Response: Send + Sync> + Clone + Send + Sync + 'static {
    /// What the command is for.
    const PURPOSE: Purpose;

    /// The kind of request that the command counts as. PD has no kind for status checks and lock
    /// resolution, so only their writes are counted.
    const QUERY: Option<Query>;

    /// Returns the safe points that every replica must raise, if this is a GC command.
    fn gc_safe_points(&self) -> Option<SafePoints> {
        self.gc_safe_point().map(SafePoints::from)
    }
}

/// What a transactional command is for. The purpose selects the checks that the executor applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// Acquires locks or changes data.
    Write,
    /// Commits or rolls back existing locks, or determines their outcome.
    EndTxn,
    /// Removes MVCC garbage.
    Gc,
    /// Starts a flashback in a key range.
    RaiseFence,
    /// Does a flashback's work inside its fence.
    Flashback,
}

/// A [`TxnWrite`] without its response type.
pub(crate) trait DynCommand: Send + Sync {
    /// Returns the properties that select the executor's checks.
    fn properties(&self) -> Properties;

    /// See [`Command::keys`].
    fn keys(&self) -> Vec<Bytes>;

    /// See [`TxnWrite::gc_safe_points`].
    fn gc_safe_points(&self) -> Option<SafePoints>;

    /// Calls [`Command::run`], keeps the response and returns the changes.
    fn run(
        &mut self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> txn::Result<Vec<Modify>>;

    /// Returns the encoded keys of the in-memory locks that the latest run inserted.
    fn memory_lock_keys(&self) -> &[Bytes];

    /// Reads the records of all keys from disk in parallel.
    fn prefetch(&self, snapshot: &dyn Snapshot);

    /// Returns a copy that can move to another thread.
    fn detach(&self) -> Box<dyn DynCommand>;

    /// Returns the `Option` that holds the response.
    fn response_mut(&mut self) -> &mut dyn Any;

    /// Takes over the response of a copy from [`detach`](DynCommand::detach).
    fn adopt(&mut self, copy: &mut dyn DynCommand);
}

/// The values of the [`TxnWrite`] and [`Command`] items with the same names, and one hint.
pub(crate) struct Properties {
    pub(crate) purpose: Purpose,
    pub(crate) query: Option<Query>,
    pub(crate) bytes: usize,
    pub(crate) latest_ts: Option<TimeStamp>,
    pub(crate) raises_max_ts: Option<TimeStamp>,
    pub(crate) start_ts_to_check: Option<TimeStamp>,
    pub(crate) needs_max_ts: bool,
    pub(crate) adds_data: bool,
    pub(crate) releases_early: bool,
    pub(crate) grants_exclusive_locks: bool,
    /// The range to read with one iterator. The executor sets it only for the attempts in memory,
    /// because a disk thread fetches the keys in parallel.
    pub(crate) sorted_range: Option<KeyRange>,
}

/// A command and the response of its latest run.
pub(crate) struct Invocation<'a, C: TxnWrite> {
    command: Cow<'a, C>,
    response: Option<C::Response>,
}

impl<'a, C: TxnWrite> Invocation<'a, C> {
    pub(crate) fn new(command: &'a C) -> Invocation<'a, C> {
        Invocation { command: Cow::Borrowed(command), response: None }
    }

    /// Returns the response. The latest run must have succeeded.
    pub(crate) fn into_response(self) -> C::Response {
        self.response.expect("a successful command should have a response")
    }
}

impl<C: TxnWrite> DynCommand for Invocation<'_, C> {
    fn properties(&self) -> Properties {
        Properties {
            purpose: C::PURPOSE,
            query: C::QUERY,
            bytes: self.command.bytes(),
            latest_ts: self.command.latest_ts(),
            raises_max_ts: self.command.raises_max_ts(),
            start_ts_to_check: self.command.start_ts_to_check(),
            needs_max_ts: self.command.needs_max_ts(),
            adds_data: self.command.adds_data(),
            releases_early: self.command.releases_early(),
            grants_exclusive_locks: self.command.grants_exclusive_locks(),
            sorted_range: None,
        }
    }

    fn keys(&self) -> Vec<Bytes> {
        self.command.keys()
    }

    fn gc_safe_points(&self) -> Option<SafePoints> {
        self.command.gc_safe_points()
    }

    fn run(
        &mut self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> txn::Result<Vec<Modify>> {
        self.response = None;
        let Outcome { changes, response } = self.command.run(snapshot, concurrency)?;
        self.response = Some(response);
        Ok(changes)
    }

    fn memory_lock_keys(&self) -> &[Bytes] {
        self.response.as_ref().map(C::memory_lock_keys).unwrap_or_default()
    }

    fn prefetch(&self, snapshot: &dyn Snapshot) {
        engine::prefetch(&self.keys(), |key| self.command.touch(snapshot, key));
    }

    fn detach(&self) -> Box<dyn DynCommand> {
        Box::new(Invocation::<C> { command: Cow::Owned(C::clone(&self.command)), response: None })
    }

    fn response_mut(&mut self) -> &mut dyn Any {
        &mut self.response
    }

    fn adopt(&mut self, copy: &mut dyn DynCommand) {
        let response = copy.response_mut().downcast_mut::<Option<C::Response>>();
        self.response = response.expect("a copy should have the same type").take();
    }
}

macro_rules! txn_writes {
    ($($command:ident => $purpose:ident, $query:expr;)*) => {
        $(impl TxnWrite for commands::$command {
            const PURPOSE: Purpose = Purpose::$purpose;
            const QUERY: Option<Query> = $query;
        })*
    };
}

txn_writes! {
    Prewrite => Write, Some(Query::Prewrite);
    PessimisticLock => Write, Some(Query::PessimisticLock);
    DeleteKeys => Write, Some(Query::DeleteRange);
    Ingest => Write, None;
    CloseSharedLock => Write, None;
    TxnHeartBeat => Write, None;
    Commit => EndTxn, Some(Query::Commit);
    BatchRollback => EndTxn, Some(Query::Rollback);
    PessimisticRollback => EndTxn, Some(Query::Rollback);
    CheckSecondaryLocks => EndTxn, None;
    CheckTxnStatus => EndTxn, None;
    Cleanup => EndTxn, None;
    ResolveLocks => EndTxn, None;
    Gc => Gc, Some(Query::Gc);
    RaiseFence => RaiseFence, None;
    RevertKeys => Flashback, None;
    LiftFence => Flashback, None;
}
