//! The store's GC safe point, below which MVCC versions may have been deleted.
//!
//! The safe point is raised before deletions become visible, and readers check it after taking
//! their snapshot. If GC has removed a version from a reader's snapshot, the reader is therefore
//! guaranteed to see the raised safe point. All regions on the store share one value, because the
//! safe point is cluster-wide and GC soon processes every region.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use txn::KeyError;
use types::{TimeStamp, marks::mutant};

/// The highest GC safe point applied on this store. It never decreases. Clones share the value.
#[derive(Clone, Debug, Default)]
pub(crate) struct SafePoint(Arc<AtomicU64>);

impl SafePoint {
    /// Raises the safe point. Must be called before GC deletes any version that is visible below
    /// `safe_point`.
    pub(crate) fn raise(&self, safe_point: TimeStamp) {
        self.0.fetch_max(safe_point.0, Ordering::SeqCst);
    }

    fn get(&self) -> TimeStamp {
        TimeStamp(self.0.load(Ordering::SeqCst))
    }

    /// Rejects a read at `version` if it is below the safe point, where GC may have deleted data.
    /// Must be called after taking the snapshot.
    pub(crate) fn check_read(&self, version: TimeStamp) -> Result<(), KeyError> {
        let safe_point = self.get();
        if version < safe_point && !mutant!("txn_reads_below_the_safe_point") {
            return Err(KeyError::BelowSafePoint { ts: version, safe_point });
        }
        Ok(())
    }

    /// Checks that the transaction `start_ts` may lock a key. Must be called after taking the
    /// snapshot. Unlike a read timestamp, `start_ts` must be strictly above the safe point, because
    /// GC may have deleted a rollback record at the safe point.
    pub(crate) fn check_start(&self, start_ts: TimeStamp) -> Result<(), KeyError> {
        let safe_point = self.get();
        let is_old = safe_point != TimeStamp::ZERO && start_ts <= safe_point;
        if is_old && !mutant!("txn_begins_below_the_safe_point") {
            return Err(KeyError::BelowSafePoint { ts: start_ts, safe_point });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_point_allows_equal_read_ts_but_not_start_ts() {
        let safe_point = SafePoint::default();
        assert_eq!(safe_point.check_read(TimeStamp::ZERO), Ok(()));
        assert_eq!(safe_point.check_start(TimeStamp::ZERO), Ok(()));
        safe_point.raise(TimeStamp(10));
        safe_point.raise(TimeStamp(7));
        assert!(safe_point.check_read(TimeStamp(9)).is_err());
        assert_eq!(safe_point.check_read(TimeStamp(10)), Ok(()));
        assert_eq!(safe_point.check_read(TimeStamp::MAX), Ok(()));
        assert!(safe_point.check_start(TimeStamp(10)).is_err());
        assert_eq!(safe_point.check_start(TimeStamp(11)), Ok(()));
    }
}
