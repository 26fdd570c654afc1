//! Sample GC states, for the tests of this crate and of the crates that format a [`GcState`].

use serde_json::{Value, json};
use types::TimeStamp;

use super::GcState;

/// The current time of every sample, in Unix milliseconds.
pub const NOW: u64 = 1_763_800_000_000;

/// One day, in seconds.
pub const DAY: u64 = 86_400;

/// Returns the timestamp `seconds` before [`NOW`].
pub fn ago(seconds: u64) -> u64 {
    TimeStamp::compose(NOW - seconds * 1000, 0).0
}

/// Returns a list with one barrier, which expires in nine seconds.
pub fn barrier(name: &str, age_seconds: u64) -> Value {
    json!([{ "service_id": name, "safe_point": ago(age_seconds), "expired_at": NOW / 1000 + 9 }])
}

/// Returns the state of a cluster with a life time of one day, with `changes` applied.
pub fn collecting(changes: Value) -> GcState {
    let mut response = json!({
        "life_time_ms": DAY * 1000,
        "round_interval_ms": 600_000,
        "min_service_gc_safe_point": ago(DAY),
        "gc_safe_point": ago(DAY),
        "last_round": { "seconds_ago": 70, "duration_ms": 12, "locks_resolved": 2 },
    });
    for (field, value) in changes.as_object().expect("changes should be a JSON object") {
        response[field] = value.clone();
    }
    parse(response, NOW)
}

/// Returns the state for a response to `GET /pd/api/v1/gc/safepoint`.
pub fn parse(response: Value, now_ms: u64) -> GcState {
    GcState::new(serde_json::from_value(response).expect("a sample should be a GC report"), now_ms)
}
