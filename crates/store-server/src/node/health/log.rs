//! Logs the changes in a store's health. Each remedy is safe to follow on several stores at once.

use std::time::Duration;

use runtime::LogLimiter;
use store_control::{Change, Condition};
use tracing::{error, info, warn};
use types::{Code, HealthReport, StoreId, health::ProblemKind};

/// The maximum number of region IDs in one message.
const REGIONS_MAX: usize = 16;

const CHECK_DISK: &str = "check the disk's load and the system log";
const CHECK_LOAD: &str = "check the disk's load and free space, or reduce the write load";
const CHECK_NETWORK: &str = "check that the other nodes are running, and the network to them";

pub(super) struct HealthLog {
    store: u64,
    /// One limiter per condition, so that a flapping condition cannot hide the others.
    limiters: [LogLimiter; Condition::ALL.len()],
    overload_limiter: LogLimiter,
}

impl HealthLog {
    pub(super) fn new(store: StoreId) -> HealthLog {
        let limiters = Condition::ALL.map(|_| LogLimiter::new(6, Duration::from_secs(60)));
        let overload_limiter = LogLimiter::new(1, Duration::from_secs(60));
        HealthLog { store: store.0, limiters, overload_limiter }
    }

    /// Names the heaviest clients while the store is overloaded.
    pub(super) fn record_overload(&mut self, now: Duration, report: &HealthReport) {
        let mut problems = report.problems.iter().flatten();
        if let Some(problem) = problems.find(|problem| problem.kind == ProblemKind::Overloaded)
            && self.overload_limiter.admit(now).is_some()
        {
            let remedy = "reduce the load of these clients, or add stores";
            warn!(store = self.store, clients = ?problem.clients, remedy, "store is overloaded");
        }
    }

    pub(super) fn record(&mut self, now: Duration, change: Change, report: &HealthReport) {
        // The region log names each rebuilt replica.
        let (Change::Started(condition) | Change::Ended(condition)) = change else { return };
        if self.limiters[condition as usize].admit(now).is_none() {
            return;
        }

        if change == Change::Started(condition) {
            self.log_start(condition, report);
        } else {
            let (_, condition) = Condition::ALL[condition as usize];
            info!(store = self.store, condition, "store recovered");
        }
    }

    fn log_start(&self, condition: Condition, report: &HealthReport) {
        let store = self.store;
        match condition {
            // The space check logs these conditions together with the free space.
            Condition::DiskLow | Condition::DiskFull => {}
            Condition::DiskSlow => warn!(
                store, latency = ?report.disk_latency, speed_percent = report.disk_speed_percent,
                remedy = CHECK_DISK, "disk is slow"
            ),
            Condition::DiskHung => {
                warn!(store, age = ?report.fsync_age, remedy = CHECK_DISK, "disk fsync is stalled");
            }
            Condition::Stalled => warn!(
                store, engine = ?report.engine_stall, apply = ?report.apply_stall,
                remedy = CHECK_LOAD, "writes are stalled"
            ),
            Condition::Backlogged => warn!(
                store,
                log_bytes = report.log_bytes,
                apply_backlog_bytes = report.apply_backlog_bytes,
                remedy = CHECK_LOAD,
                "store is backlogged, rejecting new Raft entries"
            ),
            Condition::Corrupt => {
                let regions: Vec<_> =
                    report.corrupt_regions.iter().take(REGIONS_MAX).map(|id| id.0).collect();
                error!(
                    store, code = %Code::Corrupt, count = report.corrupt_count, ?regions,
                    remedy = "keep the store running, and check its disk",
                    "store has corrupt replicas, which are rebuilt if their regions have healthy ones"
                );
            }
            Condition::StoresUnreachable => {
                let stores: Vec<_> = report.unreachable_stores.iter().map(|id| id.0).collect();
                warn!(store, ?stores, remedy = CHECK_NETWORK, "other stores are unreachable");
            }
            Condition::SchedulerForwarded => warn!(
                store,
                remedy = CHECK_NETWORK,
                "scheduler leader is reachable only through another member"
            ),
            Condition::SchedulerUnreachable => warn!(
                store,
                remedy = "check the schedulers with `tinykv probe`, and the network to them",
                "store is cut off from the scheduler, avoiding leaders"
            ),
            Condition::NoProgress => {
                let problems = report.problems.iter().flatten();
                let problems: Vec<_> = problems.map(|problem| problem.kind.name()).collect();
                warn!(store, ?problems, remedy = "run `tinykv status`", "health check failed");
            }
            Condition::Evicted => warn!(
                store,
                remedy = "run `tinykv status` to see the reason",
                "scheduler is evicting this store's leaders"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::log_capture::warnings;

    #[test]
    fn hung_fsync_is_logged_with_its_age() {
        let mut log = HealthLog::new(StoreId(1));
        let mut report = HealthReport::default();
        report.fsync_age = Duration::from_secs(9);

        let change = Change::Started(Condition::DiskHung);
        let text = warnings(|| log.record(Duration::ZERO, change, &report));
        assert!(text.contains("disk fsync is stalled") && text.contains("age=9s"), "{text}");
    }
}
