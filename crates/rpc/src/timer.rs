//! Timers for periodic background tasks.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Timers start at multiples of this period after [`ORIGIN`]. They then fire together, and an idle
/// process spends most of its CPU time on wakeups.
const ALIGNMENT: Duration = Duration::from_millis(100);

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns a timer that first ticks after one interval, or up to 100 ms sooner. The timer skips the
/// ticks that it misses.
pub fn ticks(interval: Duration) -> Interval {
    let interval = interval.max(Duration::from_millis(1));
    let now = Instant::now();
    let offset_ns = now.duration_since(*ORIGIN).as_nanos() % interval.min(ALIGNMENT).as_nanos();

    let mut ticks = interval_at(now + interval - Duration::from_nanos_u128(offset_ns), interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_that_start_apart_fire_together() {
        tokio::time::sleep_until(*ORIGIN).await;
        let mut slow = ticks(10 * ALIGNMENT);
        tokio::time::sleep(ALIGNMENT / 3).await;

        let first = ticks(ALIGNMENT).tick().await;
        assert_eq!((slow.tick().await - first).as_nanos() % ALIGNMENT.as_nanos(), 0);
    }
}
