//! The TTL that a write takes, and the remaining time that a read returns.

use std::time::Duration;

use client::TimeToLive;
use types::{Code, Deadline, TimeStamp};

use crate::{Error, Result};

/// The TTL of a write, which converts from a [`Duration`] or from a number of seconds.
///
/// As for all raw keys, a `Duration` is rounded up to whole seconds. It must not be zero, which
/// usually means that the caller's deadline has passed. The number 0 means that the key never
/// expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl(Option<Duration>);

impl Ttl {
    pub(super) const NONE: Ttl = Ttl(None);

    /// Returns the TTL in seconds, or 0 for none.
    pub(super) fn checked_seconds(self) -> Result<u64> {
        if let Some(ttl) = self.0 {
            Deadline::after(TimeStamp::ZERO, ttl)
                .map_err(|error| Error::new(Code::InvalidRequest, error.to_string()))?;
        }
        Ok(client::request::ttl_secs(self.0))
    }
}

impl From<Duration> for Ttl {
    fn from(ttl: Duration) -> Ttl {
        Ttl(Some(ttl))
    }
}

impl From<u64> for Ttl {
    fn from(seconds: u64) -> Ttl {
        Ttl((seconds != 0).then(|| Duration::from_secs(seconds)))
    }
}

/// Converts the store's form of a remaining TTL, where 0 means none and `None` a missing key.
pub(super) fn remaining(ttl_s: Option<u64>) -> TimeToLive {
    match ttl_s {
        None => TimeToLive::NotFound,
        Some(0) => TimeToLive::Forever,
        Some(seconds) => TimeToLive::Seconds(seconds),
    }
}
