//! Keeps forward steps of TSO time from shortening the GC life time.
//!
//! Every collector subtracts its life time from a timestamp to get its target. After a step, that
//! target is too high, because the skipped time has never elapsed. The scheduler persists the steps
//! and lowers each target by those that lie after it. This needs no knowledge of the life time, so
//! it also covers TiDB and the collectors of keyspaces.
//!
//! The steps are stored as a setting.

use std::{convert::Infallible, time::Duration};

use types::{Bytes, TimeStamp, marks::mutant};

use super::{Gc, safe_point::NEVER};
use crate::{
    Record, ServiceSafePoint,
    extension::{Extension, Settings, decode_pairs, encode_list},
    time::{CLOCK_TOLERANCE, millis},
};

/// The number of steps that are stored separately. The setting then takes less than 1 KiB.
const STEPS_MAX: usize = 32;

/// The name under which a collector sees that steps hold it back.
const BLOCKER: &[u8] = b"tinykv-clock-step";

/// A forward step of TSO time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeStep {
    /// The TSO time after the step, in Unix milliseconds.
    pub end_ms: u64,
    /// The size of the step.
    pub skipped_ms: u64,
}

/// The recorded steps, oldest first, each as its end and its size.
pub(crate) struct TimeSteps;

impl Extension for TimeSteps {
    const NAME: &'static str = "tso-steps";
    type Stored = String;
    type Value = Vec<TimeStep>;
    type Error = Infallible;

    fn encode(steps: &Self::Value) -> String {
        encode_list(steps.iter().map(|step| format!("{}:{}", step.end_ms, step.skipped_ms)))
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        let steps = decode_pairs(text, ':');
        Ok(steps.map(|(end_ms, skipped_ms)| TimeStep { end_ms, skipped_ms }).collect())
    }
}

impl Gc {
    /// Returns the record of a step from `start` to `end`, unless the step is negligible. A `start`
    /// of zero means that no timestamp exists yet.
    pub(crate) fn add_time_step(
        &self,
        settings: &Settings,
        start: Duration,
        end: Duration,
    ) -> Option<Record> {
        let mut steps = TimeSteps.get(settings);
        // An earlier leader may have recorded a part of this step.
        let start_ms = steps.last().map_or(0, |step| step.end_ms).max(millis(start));
        let end_ms = millis(end);
        let skipped_ms = end_ms.saturating_sub(start_ms);
        if start.is_zero() || skipped_ms <= millis(CLOCK_TOLERANCE) {
            return None;
        }

        let keyspaces = self.safe_points.keyspaces().values().map(|own| own.gc);
        let collected = keyspaces.fold(self.safe_points.gc(), TimeStamp::min);
        steps.retain(|step| step.end_ms > collected.physical_ms());
        steps.push(TimeStep { end_ms, skipped_ms });

        // Merging a step into its successor can only lower a target.
        if steps.len() > STEPS_MAX
            && let Some(smallest) = (0..STEPS_MAX).min_by_key(|&index| steps[index].skipped_ms)
        {
            let merged = steps.remove(smallest);
            steps[smallest].skipped_ms += merged.skipped_ms;
        }

        Some(TimeSteps.put(&steps))
    }

    /// Returns the records that preserve the TTLs of the barriers across a jump of the TTL clock.
    pub(crate) fn shift_barriers(&self, old_seconds: u64, new_seconds: u64) -> Vec<Record> {
        let shift = |ServiceSafePoint { service, safe_point, ttl_seconds }| {
            let expires_at = new_seconds.saturating_add_signed(ttl_seconds).min(NEVER);
            Record::ServiceSafePointPut { service, safe_point, expires_at }
        };
        self.safe_points.barriers(old_seconds).map(shift).collect()
    }
}

/// Returns a barrier at the timestamp that is as old in elapsed time as `target` appears to be.
/// Returns `None` if there is no step after `target`.
pub(super) fn time_step_barrier(
    settings: &Settings,
    target: TimeStamp,
) -> Option<ServiceSafePoint> {
    let mut allowed_ms = target.physical_ms();
    for step in TimeSteps.get(settings).iter().rev() {
        if allowed_ms < step.end_ms && !mutant!("gc_counts_skipped_time") {
            allowed_ms = allowed_ms.saturating_sub(step.skipped_ms);
        }
    }

    (allowed_ms < target.physical_ms()).then(|| ServiceSafePoint {
        service: Bytes::from_static(BLOCKER),
        safe_point: TimeStamp::compose(allowed_ms, 0),
        ttl_seconds: i64::MAX,
    })
}
