//! Tracks splits that have not been reported to the scheduler yet.
//!
//! A client that learns of a split asks the scheduler for the new regions. If the scheduler had not
//! learned of the split yet, it would return the old region. The store therefore delays a response
//! that mentions a split until the scheduler has acknowledged the split. The delay is limited to
//! [`WAIT_TIMEOUT`], because the store must keep serving when the scheduler is unavailable.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::Notify;
use types::{Region, RegionId, sync::Mutex};

/// The maximum time that a response waits for a split to be reported.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// The set of regions whose split has not been reported to the scheduler yet. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unreported {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    regions: Mutex<BTreeSet<RegionId>>,
    changed: Notify,
}

impl Unreported {
    /// Marks the `regions` that resulted from a split as unreported, until the returned guard is
    /// dropped.
    pub(crate) fn track(&self, regions: &[Region]) -> ReportGuard {
        let ids: Vec<RegionId> = regions.iter().map(|region| region.id).collect();
        self.inner.regions.lock().extend(&ids);
        ReportGuard { unreported: self.clone(), ids }
    }

    /// Waits until the split of `regions` has been reported, for at most [`WAIT_TIMEOUT`].
    pub(crate) async fn wait(&self, regions: &[Region]) {
        let reported = async {
            loop {
                let changed = self.inner.changed.notified();
                if !self.has_any(regions) {
                    return;
                }
                changed.await;
            }
        };
        if self.has_any(regions) {
            // Respond anyway after the timeout. A longer wait would cost the client more than a
            // retry with stale region metadata.
            let _ = tokio::time::timeout(WAIT_TIMEOUT, reported).await;
        }
    }

    fn has_any(&self, regions: &[Region]) -> bool {
        let unreported = self.inner.regions.lock();
        regions.iter().any(|region| unreported.contains(&region.id))
    }
}

/// A guard for a split report that is in flight.
#[derive(Debug)]
pub(crate) struct ReportGuard {
    unreported: Unreported,
    ids: Vec<RegionId>,
}

impl Drop for ReportGuard {
    fn drop(&mut self) {
        let mut unreported = self.unreported.inner.regions.lock();
        for id in &self.ids {
            unreported.remove(id);
        }
        drop(unreported);
        self.unreported.inner.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn region(id: u64) -> Region {
        Region { id: RegionId(id), ..Region::default() }
    }

    #[test]
    fn response_waits_for_split_report() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _entered = runtime.enter();
        let unreported = Unreported::default();
        let split_region = [region(1)];
        let unrelated = [region(3)];
        assert!(
            unreported.wait(&split_region).now_or_never().is_some(),
            "should not wait without a pending split"
        );

        let report = unreported.track(&[region(1), region(2)]);
        assert!(
            unreported.wait(&unrelated).now_or_never().is_some(),
            "should not wait for an unrelated split"
        );
        let mut waiter = Box::pin(unreported.wait(&split_region));
        assert!(waiter.as_mut().now_or_never().is_none());
        drop(report);
        assert!(waiter.as_mut().now_or_never().is_some(), "should wake once the split is reported");

        let _lost = unreported.track(&split_region);
        runtime.block_on(unreported.wait(&split_region));
    }
}
