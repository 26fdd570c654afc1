//! The store's GC safe points, below which MVCC versions may have been deleted.
//!
//! A safe point is raised before deletions become visible, and readers check it after taking their
//! snapshot. If GC has removed a version from a reader's snapshot, the reader is therefore
//! guaranteed to see the raised safe point. All regions on the store share the values, because GC
//! soon processes every region.
//!
//! Every GC command and region snapshot carries the safe points of all keyspaces that have their
//! own. A store thus learns that a keyspace is exempt from the cluster's safe point no later than
//! it learns that safe point.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use txn::KeyError;
use types::{
    TimeStamp,
    marks::mutant,
    safe_points::{KeySpan, KeyspaceSafePoints, SafePoints},
    sync::{RwLock, RwLockReadGuard},
};

/// The highest GC safe points applied on this store. They never decrease. Clones share the values.
#[derive(Clone, Debug, Default)]
pub(crate) struct SafePoint(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The highest value in `all`. Most requests are above it, and need not take the lock.
    highest: AtomicU64,
    all: RwLock<SafePoints>,
}

impl SafePoint {
    /// Raises the cluster's safe point. Must be called before GC deletes any version that is
    /// visible below `safe_point`, and after the matching [`Self::raise_keyspaces`].
    pub(crate) fn raise(&self, safe_point: TimeStamp) {
        self.update(|all| all.cluster = all.cluster.max(safe_point));
    }

    /// Raises the safe points of keyspaces. If any changed, returns all of them, which the caller
    /// must persist.
    pub(crate) fn raise_keyspaces(
        &self,
        raised: &KeyspaceSafePoints,
    ) -> Option<KeyspaceSafePoints> {
        if raised.is_empty() {
            return None;
        }
        self.update(|all| all.keyspaces.raise(raised).then(|| all.keyspaces.clone()))
    }

    /// Returns all safe points.
    pub(crate) fn all(&self) -> RwLockReadGuard<'_, SafePoints> {
        self.0.all.read()
    }

    /// Rejects a read of `span` at `version` if it is below the safe point, where GC may have
    /// deleted data. Must be called after taking the snapshot.
    pub(crate) fn check_read(&self, span: KeySpan, version: TimeStamp) -> Result<(), KeyError> {
        let safe_point = self.relevant_to(span, version);
        if version < safe_point {
            return Err(KeyError::BelowSafePoint { ts: version, safe_point });
        }
        Ok(())
    }

    /// Checks that the transaction `start_ts` may lock the keys of `span`. Must be called after
    /// taking the snapshot. Below the safe point, GC may have removed the record that shows that the
    /// transaction has ended. A long TiDB transaction starts exactly at the safe point.
    pub(crate) fn check_start(&self, span: KeySpan, start_ts: TimeStamp) -> Result<(), KeyError> {
        let safe_point = self.relevant_to(span, start_ts);
        let is_old = start_ts < safe_point
            || (start_ts == safe_point && mutant!("txn_rejects_start_at_safe_point"));
        if is_old {
            return Err(KeyError::BelowSafePoint { ts: start_ts, safe_point });
        }
        Ok(())
    }

    /// Returns the safe point of `span`, or zero if `ts` is above all safe points.
    fn relevant_to(&self, span: KeySpan, ts: TimeStamp) -> TimeStamp {
        let is_above_all = ts.0 > self.0.highest.load(Ordering::SeqCst);
        if is_above_all { TimeStamp::ZERO } else { self.all().highest(span) }
    }

    fn update<T>(&self, change: impl FnOnce(&mut SafePoints) -> T) -> T {
        let mut all = self.0.all.write();
        let result = change(&mut all);
        self.0.highest.store(all.highest(KeySpan::ALL).0, Ordering::SeqCst);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_transactions_may_start_at_the_safe_point() {
        let safe_point = SafePoint::default();
        let all = KeySpan::ALL;
        assert_eq!(safe_point.check_read(all, TimeStamp::ZERO), Ok(()));
        assert_eq!(safe_point.check_start(all, TimeStamp::ZERO), Ok(()));
        safe_point.raise(TimeStamp(10));
        safe_point.raise(TimeStamp(7));
        assert!(safe_point.check_read(all, TimeStamp(9)).is_err());
        assert_eq!(safe_point.check_read(all, TimeStamp(10)), Ok(()));
        assert_eq!(safe_point.check_read(all, TimeStamp::MAX), Ok(()));
        assert!(safe_point.check_start(all, TimeStamp(9)).is_err());
        assert_eq!(safe_point.check_start(all, TimeStamp(10)), Ok(()));
    }
}
