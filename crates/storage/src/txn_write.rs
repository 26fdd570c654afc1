//! The table of transactional commands, with the properties that only a store needs to know.

use raftstore::traffic::Query;
use txn::commands::{self, Command};
use types::safe_points::SafePoints;

/// A transactional command that a [`Storage`](crate::Storage) can execute.
pub trait TxnWrite: Command {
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
