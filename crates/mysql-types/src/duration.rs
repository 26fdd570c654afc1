//! TIME, which is a signed span and not a time of day.

mod convert;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::Fsp;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A TIME value. Equality, order and hash ignore the fractional seconds precision.
#[derive(Clone, Copy, Debug, Default)]
pub struct Duration {
    nanos: i64,
    fsp: Fsp,
}

impl Duration {
    /// The largest value of a TIME column, `838:59:59`, in nanoseconds.
    pub const NANOS_MAX: i64 = (839 * 3600 - 1) * NANOS_PER_SECOND as i64;

    /// Wraps TiDB's stored form. Like TiDB, this accepts values beyond [`Self::NANOS_MAX`].
    #[inline]
    pub fn from_nanos(nanos: i64, fsp: Fsp) -> Self {
        Self { nanos, fsp }
    }

    /// Returns TiDB's stored form, which sorts like the duration.
    #[inline]
    pub fn to_nanos(self) -> i64 {
        self.nanos
    }

    /// Returns the fractional seconds precision.
    pub fn fsp(self) -> Fsp {
        self.fsp
    }
}

impl Ord for Duration {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl PartialOrd for Duration {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Duration {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Duration {}

impl Hash for Duration {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.nanos.hash(state);
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.nanos < 0 { "-" } else { "" };
        let nanos = self.nanos.unsigned_abs();
        let seconds = nanos / NANOS_PER_SECOND;
        write!(f, "{sign}{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)?;
        self.fsp.write_fraction((nanos % NANOS_PER_SECOND / 1000) as u32, f)
    }
}
