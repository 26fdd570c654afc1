//! The progress of a feed in one key range, and its encoding.

use types::{
    Bytes, KeyRange, TimeStamp,
    changes::{Digest, Position},
    codec::{DecodeError, Reader, Writer},
};

const VERSION: u8 = 1;

/// The progress of a feed in one key range. The cursors of a feed must be saved together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    pub(super) range: KeyRange,
    pub(super) since: TimeStamp,
    pub(super) contents: Contents,
    pub(super) position: Option<Position>,
    /// The first key of an unfinished scan. The keys from there to this cursor have their own
    /// cursors, but only the scan's last page shows whether they need a reset.
    pub(super) scan_start: Option<Bytes>,
    /// The running feed knows every deadline in the range below this timestamp. It is not saved.
    pub(super) horizon: TimeStamp,
}

/// What the consumer holds for a cursor's range at `since`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// The consumer is assumed to hold whatever the first poll finds.
    Assumed,
    /// The consumer needs the contents.
    Missing,
    /// The consumer holds the versions with this digest. Raw keys have the digest zero.
    Known(Digest),
}

impl Cursor {
    pub(super) fn new(range: KeyRange, since: TimeStamp, contents: Contents) -> Cursor {
        Cursor { range, since, contents, position: None, scan_start: None, horizon: TimeStamp::MAX }
    }

    /// Returns a cursor that reads the contents of `range` after a reset.
    #[cfg(feature = "driver")]
    pub(crate) fn after_reset(range: KeyRange, since: TimeStamp) -> Cursor {
        Cursor::new(range, since, Contents::Missing)
    }

    /// Returns whether the same region has served the last polls of both cursors.
    #[cfg(feature = "driver")]
    pub(crate) fn is_in_region_of(&self, other: &Cursor) -> bool {
        self.position.zip(other.position).is_some_and(|(a, b)| a.region_id == b.region_id)
    }

    /// Returns the cursor's keys.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns the timestamp up to which the feed has delivered the changes in the range.
    pub fn since(&self) -> TimeStamp {
        self.since
    }

    /// Encodes the cursor. The encoding has a version, but no checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new();
        writer.u8(VERSION).bytes(&self.range.start).bytes(&self.range.end).u64(self.since.0);
        match self.contents {
            Contents::Assumed => writer.u8(0),
            Contents::Missing => writer.u8(1),
            Contents::Known(Digest(sum)) => writer.u8(2).u64((sum >> 64) as u64).u64(sum as u64),
        };
        writer.bytes(&self.position.map(|position| position.encode()).unwrap_or_default());
        match &self.scan_start {
            None => writer.u8(0),
            Some(key) => writer.u8(1).bytes(key),
        };
        writer.finish()
    }

    /// Decodes the output of [`Cursor::encode`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed or has a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Cursor, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            VERSION => {}
            0 => return Err(DecodeError::Invalid("cursor version")),
            found => return Err(DecodeError::Newer { found: found.into(), known: VERSION.into() }),
        }

        let range = KeyRange { start: reader.owned()?, end: reader.owned()? };
        let since = TimeStamp(reader.u64()?);
        let contents = match reader.u8()? {
            0 => Contents::Assumed,
            1 => Contents::Missing,
            2 => {
                Contents::Known(Digest(u128::from(reader.u64()?) << 64 | u128::from(reader.u64()?)))
            }
            _ => return Err(DecodeError::Invalid("cursor contents")),
        };
        let position = Position::decode(reader.bytes()?)?;
        let scan_start = match reader.u8()? {
            0 => None,
            1 => Some(reader.owned()?),
            _ => return Err(DecodeError::Invalid("cursor scan")),
        };
        reader.finish()?;
        Ok(Cursor { position, scan_start, ..Cursor::new(range, since, contents) })
    }

    /// Returns true if the feed has passed no log entry and no commit since it was at `earlier`.
    #[doc(hidden)]
    pub fn is_idle_since(&self, earlier: &Cursor) -> bool {
        let (Some(new), Some(old)) = (self.position, earlier.position) else {
            return self == earlier;
        };
        let had_no_pending_commit = old.index == old.applied_index && earlier.since >= old.floor;
        let position = Some(Position { floor: old.floor, ..new });
        self == earlier
            || (had_no_pending_commit
                && *earlier == Cursor { since: earlier.since, position, ..self.clone() })
    }

    /// Raises `since` to `ts`. The range must have been [idle](Cursor::is_idle_since) until then.
    #[doc(hidden)]
    pub fn skip_to(&mut self, ts: TimeStamp) {
        self.since = self.since.max(ts);
    }

    /// Returns the digest of the range at `since`, unless a scan has yet to confirm it.
    pub(super) fn digest(&self) -> Option<Digest> {
        match self.contents {
            Contents::Known(digest) if self.scan_start.is_none() => Some(digest),
            _ => None,
        }
    }

    /// Returns the timestamp of a reset of this cursor and of its contents.
    pub(super) fn reset_ts(&self) -> TimeStamp {
        TimeStamp(self.since.0.saturating_add(1))
    }

    /// Makes the store scan for the next page. Unlike a cursor without a position, this one then
    /// continues from the log at once, even in a busy region.
    pub(super) fn require_scan(&mut self) {
        let above_since = self.reset_ts();
        if let Some(position) = &mut self.position {
            position.floor = position.floor.max(above_since);
        }
    }

    /// Absorbs the next cursor if one poll can serve both. Returns whether it did.
    pub(super) fn absorb(&mut self, next: &Cursor) -> bool {
        let (Some(left), Some(right)) = (self.position, next.position) else { return false };
        let (Some(digest), Some(next_digest)) = (self.digest(), next.digest()) else {
            return false;
        };

        // A cursor that is below its floor would make the other one scan too.
        let kind = |at: Position, since| {
            (at.region_id, at.version, at.applied_term, since, since < at.floor)
        };
        if kind(left, self.since) != kind(right, next.since) || self.range.end != next.range.start {
            return false;
        }

        self.position = Some(Position {
            index: left.index.min(right.index),
            applied_index: left.applied_index.min(right.applied_index),
            floor: left.floor.max(right.floor),
            ..left
        });
        self.contents = Contents::Known(digest + next_digest);
        self.horizon = self.horizon.min(next.horizon);
        self.range.end = next.range.end.clone();
        true
    }
}

#[cfg(test)]
mod tests {
    use types::RegionId;

    use super::*;

    #[test]
    fn encoding_is_pinned_and_rejects_truncated_input() {
        let floor = TimeStamp(7);
        let cursor = Cursor {
            position: Some(Position {
                region_id: RegionId(3),
                version: 4,
                index: 5,
                applied_index: 8,
                applied_term: 6,
                floor,
            }),
            scan_start: Some("a".into()),
            ..Cursor::new(
                KeyRange::new("b", ""),
                TimeStamp(9),
                Contents::Known(Digest(1 << 64 | 2)),
            )
        };
        let numbers = |all: &[u64]| all.iter().flat_map(|n| n.to_be_bytes()).collect::<Vec<_>>();
        let parts: [&[u8]; 7] = [
            b"\x01\0\0\0\x01b\0\0\0\0",
            &numbers(&[9]),
            &[2],
            &numbers(&[1, 2]),
            &[0, 0, 0, 48],
            &numbers(&[3, 4, 5, 8, 6, 7]),
            b"\x01\0\0\0\x01a",
        ];
        let bytes = parts.concat();

        assert_eq!(cursor.encode(), bytes);
        assert_eq!(Cursor::decode(&bytes), Ok(cursor));
        for len in 0..bytes.len() {
            assert!(Cursor::decode(&bytes[..len]).is_err(), "{len}");
        }
        assert!(Cursor::decode(&[VERSION + 1]).unwrap_err().is_newer());
    }
}
