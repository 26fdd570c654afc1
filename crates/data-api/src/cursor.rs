//! The cursor with which a client continues a scan. The server keeps no state for it.
//!
//! A cursor is the last key of a page in base64. If it names a snapshot, a marker and the timestamp
//! precede the key.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use types::{Bytes, TimeStamp};

use crate::{encoding::Encoding, error::Result};

/// The start of a cursor that has a timestamp.
const MARKER: &[u8] = b"\xffcursor";

/// The position of a scan.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The last key of the previous page.
    pub(crate) after: Bytes,
    /// The timestamp at which the previous page was read.
    pub(crate) snapshot: Option<TimeStamp>,
}

impl Cursor {
    pub(crate) fn encode(&self) -> String {
        if self.snapshot.is_none() && !self.after.starts_with(MARKER) {
            return BASE64_STANDARD.encode(&self.after);
        }
        let ts = self.snapshot.unwrap_or(TimeStamp::ZERO);
        BASE64_STANDARD.encode([MARKER, &ts.0.to_be_bytes(), &self.after].concat())
    }

    pub(crate) fn decode(text: String) -> Result<Cursor> {
        let bytes = Encoding::Base64.bound("cursor", text)?;
        let Some((ts, key)) = bytes.strip_prefix(MARKER).and_then(<[u8]>::split_first_chunk) else {
            return Ok(Cursor { after: bytes, snapshot: None });
        };
        let ts = TimeStamp(u64::from_be_bytes(*ts));
        let snapshot = (ts != TimeStamp::ZERO).then_some(ts);
        Ok(Cursor { after: Bytes::copy_from_slice(key), snapshot })
    }
}

#[cfg(test)]
mod tests {
    use types::limits;

    use super::*;

    #[test]
    fn cursor_round_trips_whatever_the_key_looks_like() {
        let lookalike = [MARKER, b"12345678key"].concat();
        for key in [b"a".to_vec(), MARKER.to_vec(), lookalike, vec![0xff; limits::KEY_BYTES_MAX]] {
            for snapshot in [None, Some(TimeStamp(7))] {
                let cursor = Cursor { after: key.clone().into(), snapshot };
                assert_eq!(Cursor::decode(cursor.encode()).unwrap(), cursor);
            }
        }
    }
}
