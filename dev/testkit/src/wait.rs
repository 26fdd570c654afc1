//! Waits for a condition in a test. If the condition never holds, the test fails with the last
//! value that it saw, instead of hanging.

use std::{
    fmt::Debug,
    panic::Location,
    time::{Duration, Instant},
};

/// The deadline of every wait. It is generous, because tests must not judge speed.
const TIMEOUT: Duration = Duration::from_secs(120);

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Calls `probe` until its value satisfies `condition`, and returns that value. `what` completes
/// the sentence "timed out waiting until".
///
/// # Panics
///
/// Panics at the deadline, also if `probe` itself hangs.
pub async fn eventually<T: Debug>(
    what: &str,
    mut probe: impl AsyncFnMut() -> T,
    mut condition: impl FnMut(&T) -> bool,
) -> T {
    let started = tokio::time::Instant::now();
    let deadline = started + TIMEOUT;
    let mut last = None;

    while tokio::time::Instant::now() < deadline {
        let Ok(value) = tokio::time::timeout_at(deadline, probe()).await else { break };
        if condition(&value) {
            return value;
        }
        last = Some(value);
        tokio::time::sleep(pause(started.elapsed())).await;
    }
    fail(what, last)
}

/// Like [`eventually`], for tests without an async runtime. It cannot interrupt `probe`.
#[expect(clippy::disallowed_methods, reason = "this function polls other threads and processes")]
pub fn eventually_blocking<T: Debug>(
    what: &str,
    mut probe: impl FnMut() -> T,
    mut condition: impl FnMut(&T) -> bool,
) -> T {
    let started = Instant::now();
    loop {
        let value = probe();
        if condition(&value) {
            return value;
        }
        if started.elapsed() > TIMEOUT {
            fail(what, Some(value));
        }
        std::thread::sleep(pause(started.elapsed()));
    }
}

/// Gives the same deadline to a single wait, such as that for a stream's next message.
pub trait WithDeadline: Future + Sized {
    /// Returns a future that panics if `self` does not complete in time.
    #[track_caller]
    fn with_deadline(self) -> impl Future<Output = Self::Output> {
        let caller = Location::caller();
        async move {
            let output = tokio::time::timeout(TIMEOUT, self).await;
            output.unwrap_or_else(|_| panic!("timed out at {caller}"))
        }
    }
}

impl<F: Future> WithDeadline for F {}

/// Returns the pause before the next probe. It grows with the wait, because many probes start a
/// process. The pause lengthens a wait by at most a quarter.
fn pause(waited: Duration) -> Duration {
    (waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

fn fail(what: &str, last: Option<impl Debug>) -> ! {
    match last {
        Some(last) => panic!("timed out waiting until {what}; the last value was {last:?}"),
        None => panic!("timed out waiting until {what}; the probe never returned"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn returns_the_first_matching_value() {
        let mut numbers = 1..;
        let is_even = |n: &u32| n.is_multiple_of(2);

        assert_eq!(eventually("it is even", async || numbers.next().unwrap(), is_even).await, 2);
        assert_eq!(eventually_blocking("it is even", || numbers.next().unwrap(), is_even), 4);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waiting until it is 8; the last value was 7")]
    async fn reports_the_last_value() {
        eventually("it is 8", async || 7, |n| *n == 8).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out at")]
    async fn interrupts_a_single_wait() {
        std::future::pending::<()>().with_deadline().await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "the probe never returned")]
    async fn interrupts_a_probe_that_hangs() {
        eventually("it responds", async || std::future::pending::<()>().await, |()| true).await;
    }
}
