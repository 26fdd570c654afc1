//! The clock abstraction.

use std::{fmt, time::Duration};

/// A source of time. I/O drivers (shells) read a shared clock and pass the time to the state
/// machines (cores) as an input.
pub trait Clock: fmt::Debug + Send + Sync {
    /// Returns the time elapsed since an arbitrary fixed point in this process. It never decreases.
    fn monotonic(&self) -> Duration;

    /// Returns the wall-clock time since the Unix epoch. It may jump forwards or backwards.
    fn wall(&self) -> Duration;

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64 {
        u64::try_from(self.wall().as_millis()).unwrap_or(u64::MAX)
    }
}
