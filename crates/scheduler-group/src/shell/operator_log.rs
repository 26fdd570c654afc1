//! Logs the start and the end of each operator.
//!
//! Each pair of an operator name and a status has its own rate limit. A flood of leader transfers
//! therefore hides neither a replica repair nor a timeout.

use std::{
    collections::HashMap,
    mem::{Discriminant, discriminant},
    time::Duration,
};

use runtime::LogLimiter;
use scheduler::{Event, Events, OperatorInfo, Status, Step};
use tracing::{info, warn};

/// The JSON log format prints the target, and log pipelines select the operator log by it.
const TARGET: &str = "scheduler::shell::operator_log";

/// The rate limits of the operator log.
#[derive(Default)]
pub(super) struct OperatorLog {
    limiters: HashMap<(&'static str, Discriminant<Status>), LogLimiter>,
    overflow_limiter: LogLimiter,
}

impl OperatorLog {
    /// Logs the events that the core has queued. `now` is a monotonic time.
    pub(super) fn write(&mut self, Events { events, dropped }: Events, now: Duration) {
        for (at, event) in events {
            let Event::Operator(info) = event else { continue };
            let limiter = self.limiters.entry((info.desc, discriminant(&info.status))).or_default();
            if let Some(suppressed) = limiter.admit(now) {
                log_operator(&info, at, suppressed);
            }
        }

        if dropped > 0
            && let Some(suppressed) = self.overflow_limiter.admit(now)
        {
            let suppressed = (suppressed > 0).then_some(suppressed);
            info!(target: TARGET, dropped, suppressed, "too many operator events to log");
        }
    }
}

/// Logs that an operator entered its status at the monotonic time `at`.
fn log_operator(info: &OperatorInfo, at: Duration, suppressed: u64) {
    let region = info.region.0;
    let operator = info.desc;
    let suppressed = (suppressed > 0).then_some(suppressed);
    let elapsed_ms = u64::try_from(at.saturating_sub(info.started).as_millis()).unwrap_or(u64::MAX);
    // A step's text contains IDs, but no keys.
    let step = info.steps.get(info.finished_steps).map(Step::to_string);

    match info.status {
        Status::Running => {
            let steps: Vec<String> = info.steps.iter().map(Step::to_string).collect();
            info!(
                target: TARGET,
                region, operator, steps = steps.join("; "), suppressed,
                "operator started"
            );
        }
        Status::Success => {
            info!(target: TARGET, region, operator, elapsed_ms, suppressed, "operator finished");
        }
        Status::Timeout => {
            warn!(
                target: TARGET,
                region, operator, elapsed_ms, step, suppressed,
                "operator timed out"
            );
        }
        Status::Canceled(reason) => {
            info!(
                target: TARGET,
                region, operator, elapsed_ms, step, reason, suppressed,
                "operator cancelled"
            );
        }
        Status::Replaced => {
            let reason = "an operator with a higher priority started";
            info!(
                target: TARGET,
                region, operator, elapsed_ms, step, reason, suppressed,
                "operator replaced"
            );
        }
    }
}
