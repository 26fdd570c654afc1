//! Notices that this scheduler has replaced a lost one, from the calls of that cluster's stores.
//!
//! A scheduler that starts on an empty disk cannot tell a first start from a loss, so it creates a
//! new cluster. Only stores count as evidence of a loss, because clients often outlive a cluster.
//! A stray store never makes an established cluster unready.

use std::time::Duration;

use runtime::LogLimiter;
use tokio::time::Instant;
use types::{ClusterId, Code, StoreId};

/// The time without a call after which the stores count as stopped. They call at least every 10 s.
const STOPPED_AFTER: Duration = Duration::from_secs(15);

const REMEDY: &str = "if that cluster's scheduler lost its data, stop this scheduler, move its \
    directory aside and run `tinykv recover scheduler`; otherwise, stop that store";

/// The calls that one member has received from stores of other clusters.
#[derive(Debug)]
pub(crate) struct ForeignStores {
    started_at: Instant,
    warnings: LogLimiter,
    /// The latest call, if the calls began while this cluster had no stores.
    last_call: Option<(StoreId, ClusterId, Instant)>,
}

impl ForeignStores {
    pub(crate) fn new() -> ForeignStores {
        let warnings = LogLimiter::new(1, Duration::from_secs(60));
        ForeignStores { started_at: Instant::now(), warnings, last_call: None }
    }

    /// Records a call. `is_empty` is true if no store has joined this scheduler's own cluster.
    pub(crate) fn record(&mut self, store: StoreId, cluster: ClusterId, is_empty: bool) {
        if is_empty || self.check(is_empty).is_err() {
            self.last_call = Some((store, cluster, Instant::now()));
        }
        if self.warnings.admit(self.started_at.elapsed()).is_some() {
            let remedy = match self.check(is_empty) {
                Err(_) => REMEDY,
                Ok(()) => {
                    "check that store's scheduler address; if this scheduler replaced a lost \
                           one, see `tinykv recover scheduler`"
                }
            };
            let code = Code::ClusterMismatch;
            tracing::warn!(%store, %cluster, %code, remedy, "rejected a store of another cluster");
        }
    }

    /// Returns the reason if the calls make this member unready.
    ///
    /// An empty cluster stays unready, because a restarted store calls only once before it exits.
    /// A store that joins is not enough to end this state: it may have lost its disk too.
    pub(crate) fn check(&self, is_empty: bool) -> Result<(), String> {
        match self.last_call {
            Some((store, cluster, at)) if is_empty || at.elapsed() < STOPPED_AFTER => Err(format!(
                "scheduler created a new cluster, but store {store} belongs to another cluster \
                 ({cluster}): {REMEDY} and start an empty one [{}]",
                Code::SchedulerLost
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_new_cluster_becomes_unready() {
        let mut stores = ForeignStores::new();
        stores.record(StoreId(1), ClusterId(7), true);
        for _ in 0..3 {
            tokio::time::advance(STOPPED_AFTER / 2).await;
            stores.record(StoreId(1), ClusterId(7), false);
            assert!(stores.check(false).is_err(), "a store has joined, but the old one still runs");
        }

        tokio::time::advance(STOPPED_AFTER).await;
        assert!(stores.check(true).is_err());
        stores.record(StoreId(1), ClusterId(7), false);
        assert_eq!(stores.check(false), Ok(()));
    }
}
