//! The clock used to measure latency.
//!
//! The load generator never runs in simulated time, and it reads the clock twice per request. It
//! therefore uses the system clock directly instead of `runtime::Clock`. All code in this crate
//! must read the time through this module.

use std::time::Instant;

/// Returns the current monotonic time.
#[expect(
    clippy::disallowed_methods,
    reason = "latency is measured in real time, with two clock reads per request"
)]
pub fn now() -> Instant {
    Instant::now()
}
