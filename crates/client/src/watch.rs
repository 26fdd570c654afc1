//! Watches: the options, the events and the resume token of `Client::watch`.
//!
//! A watch is a [change feed](crate::changes) for applications. It sorts the feed's changes by
//! commit timestamp, and replaces the feed's cursors with one short token.
//!
//! For transactional keys, a watch delivers every version. The events up to a checkpoint add up to
//! the snapshot at that checkpoint. Raw keys have no history, so a raw watch only converges on the
//! current state. It can skip intermediate values and repeat values.

#[cfg(feature = "driver")]
pub(crate) mod erasures;
#[cfg(feature = "driver")]
pub(crate) mod sequencer;
#[cfg(test)]
#[cfg(feature = "driver")]
mod tests;

use std::{fmt, str::FromStr};

use types::{Bytes, Cf, Code, KeyMode, KeyRange, TimeStamp};

use crate::{Error, changes::Digest};

/// Selects the keys of a watch and its starting point.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WatchOptions {
    /// The watched keys.
    pub range: KeyRange,
    /// Whether to watch raw or transactional keys. The default is the client's default key mode.
    pub key_mode: Option<KeyMode>,
    /// The column family of raw keys.
    pub cf: Cf,
    /// The starting point. The default is [`WatchStart::Now`].
    pub start: WatchStart,
    /// Whether the watch ends once it has caught up with the time at which it was opened.
    pub once: bool,
    /// The memory for sorting changes, 64 MiB by default. A larger backlog is sorted in an
    /// encrypted temporary file, or read in several passes if that file cannot be written. The
    /// watch uses another quarter of this size, and at least 4 MiB, to track deadlines.
    pub buffer_bytes: usize,
}

/// The starting point of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchStart {
    /// Starts with a checkpoint at the present.
    Now,
    /// Starts with resets and the current contents of the range, up to the first checkpoint.
    Snapshot,
    /// Continues after a checkpoint. A raw watch starts with a snapshot instead.
    After(ResumeToken),
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A key has a new value, or is sent again after a reset.
    #[non_exhaustive]
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// The commit timestamp, or `None` for a raw key.
        commit_ts: Option<TimeStamp>,
        /// When the key expires, in Unix milliseconds. A transactional key has a deletion at that
        /// time. A raw key has one only when a store removes it, which can take hours.
        expire_at_ms: Option<u64>,
        /// The change's effect on the digest of a token, if the store has reported it.
        #[doc(hidden)]
        delta: Option<Digest>,
    },
    /// A key was deleted, or has expired. The key may not have existed.
    #[non_exhaustive]
    Delete {
        /// The key.
        key: Bytes,
        /// The commit timestamp or the timestamp of the deadline, or `None` for a raw key.
        commit_ts: Option<TimeStamp>,
        /// The change's effect on the digest of a token, if the store has reported it.
        #[doc(hidden)]
        delta: Option<Digest>,
    },
    /// The consumer must discard its keys in this range. The keys that still exist follow as puts,
    /// before the next checkpoint.
    Reset(KeyRange),
    /// All changes up to the token's timestamp have been delivered.
    Checkpoint(ResumeToken),
}

/// The position of a checkpoint. Store it as a string, and pass it to [`WatchStart::After`].
///
/// A plain timestamp is also a token. A resumed watch starts with a reset if the history of its keys
/// may have been rewritten since the token, for example by a range deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumeToken {
    pub(crate) ts: TimeStamp,
    pub(crate) digest: Option<Digest>,
}

impl WatchOptions {
    /// Returns the default options for the keys in `range`.
    pub fn range(range: impl Into<KeyRange>) -> WatchOptions {
        WatchOptions {
            range: range.into(),
            key_mode: None,
            cf: Cf::Default,
            start: WatchStart::Now,
            once: false,
            buffer_bytes: 64 << 20,
        }
    }

    /// Returns the default options for the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> WatchOptions {
        WatchOptions::range(KeyRange::prefix(prefix))
    }
}

impl ResumeToken {
    /// The position inside a snapshot, from which a watch takes a new snapshot. No keys have this
    /// digest at timestamp zero, so it equals no real position.
    #[cfg(feature = "driver")]
    pub(crate) const SNAPSHOT: ResumeToken =
        ResumeToken { ts: TimeStamp::ZERO, digest: Some(Digest(u128::MAX)) };

    /// Creates a token for a part of a watched range.
    #[doc(hidden)]
    pub fn new(ts: TimeStamp, digest: Option<Digest>) -> ResumeToken {
        ResumeToken { ts, digest }
    }

    /// Returns the digest of the watched keys at the checkpoint.
    #[doc(hidden)]
    pub fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// Returns the timestamp of the checkpoint.
    pub fn timestamp(&self) -> TimeStamp {
        self.ts
    }
}

impl From<TimeStamp> for ResumeToken {
    fn from(ts: TimeStamp) -> ResumeToken {
        ResumeToken { ts, digest: None }
    }
}

impl fmt::Display for ResumeToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.digest {
            Some(Digest(digest)) => write!(f, "{}-{digest:032x}", self.ts),
            None => write!(f, "{}", self.ts),
        }
    }
}

impl FromStr for ResumeToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<ResumeToken, Error> {
        parse_token(text).ok_or_else(|| {
            let message = "invalid resume token: expected a checkpoint's token or a timestamp";
            Error::refused(Code::InvalidRequest, message)
        })
    }
}

fn parse_token(text: &str) -> Option<ResumeToken> {
    let (ts, digest) = match text.split_once('-') {
        Some((ts, hex)) if hex.len() == 32 => (ts, Some(u128::from_str_radix(hex, 16).ok()?)),
        Some(_) => return None,
        None => (text, None),
    };
    Some(ResumeToken { ts: TimeStamp(ts.parse().ok()?), digest: digest.map(Digest) })
}
