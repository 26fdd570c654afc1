//! The stored encoding of raw values.
//!
//! In v1, the user value is stored as is. In v1ttl and v2, it is followed by a trailer:
//! `value | expire_at_ms u64 (only if bit 0 of flags) | flags u8`. The store that proposes the
//! write computes the expiry time, and each reader compares it with the current time. Both use the
//! cluster's time (`shell/cluster_clock.rs`).

use types::{ApiMode, Bytes, Cf, codec::DecodeError, key};

/// The flag that marks a value with an expiry time.
const HAS_EXPIRY: u8 = 1;

/// The decoded layout of a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parts {
    /// The length of the user value, which starts at offset 0.
    pub(crate) len: usize,
    /// The expiry time in Unix milliseconds, if any.
    pub(crate) expire_at_ms: Option<u64>,
}

impl Parts {
    /// Returns whether the value has expired at `now_ms`.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expire_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// Returns the remaining TTL in seconds, rounded up, or 0 if the value never expires.
    pub(crate) fn ttl_s(&self, now_ms: u64) -> u64 {
        self.expire_at_ms.map_or(0, |at| at.saturating_sub(now_ms).div_ceil(1000))
    }
}

/// Returns the expiry time of a value written at `now_ms` with a TTL of `ttl_s` seconds. A TTL of 0
/// means no expiry.
pub(crate) fn expire_at_ms(now_ms: u64, ttl_s: u64) -> Option<u64> {
    (ttl_s != 0).then(|| now_ms.saturating_add(ttl_s.saturating_mul(1000)))
}

/// Encodes a user value for storage.
pub(crate) fn encode(api: ApiMode, value: Bytes, expire_at_ms: Option<u64>) -> Bytes {
    if !api.has_ttl() {
        debug_assert!(expire_at_ms.is_none(), "a TTL should have been rejected in API mode v1");
        return value;
    }

    let mut stored = Vec::with_capacity(value.len() + size_of::<u64>() + 1);
    stored.extend_from_slice(&value);
    match expire_at_ms {
        Some(at) => {
            stored.extend_from_slice(&at.to_be_bytes());
            stored.push(HAS_EXPIRY);
        }
        None => stored.push(0),
    }
    stored.into()
}

/// Decodes the trailer of a stored value.
pub(crate) fn decode(api: ApiMode, stored: &[u8]) -> Result<Parts, DecodeError> {
    if !api.has_ttl() {
        return Ok(Parts { len: stored.len(), expire_at_ms: None });
    }

    let (&flags, rest) = stored.split_last().ok_or(DecodeError::Truncated)?;
    match flags {
        0 => Ok(Parts { len: rest.len(), expire_at_ms: None }),
        HAS_EXPIRY => {
            let (value, at) = rest.split_last_chunk().ok_or(DecodeError::Truncated)?;
            Ok(Parts { len: value.len(), expire_at_ms: Some(u64::from_be_bytes(*at)) })
        }
        _ => Err(DecodeError::Invalid("raw value flags")),
    }
}

/// Returns how the engine recognizes the values that have expired at `now_ms`, if values can expire.
/// A corrupt value never expires, so that a scan still reports it.
pub(crate) fn expiry(api: ApiMode, now_ms: u64) -> Option<engine::Expiry> {
    // Both API modes with TTLs have the same trailer.
    let of = |stored: &[u8]| decode(ApiMode::V1Ttl, stored).ok()?.expire_at_ms;
    api.has_ttl().then_some(engine::Expiry { now: now_ms, of })
}

/// Returns the user value from a stored value, or `None` if it has expired at `now_ms`.
pub(crate) fn decode_unexpired(
    api: ApiMode,
    stored: Bytes,
    now_ms: u64,
) -> Result<Option<Bytes>, DecodeError> {
    let parts = decode(api, &stored)?;
    Ok((!parts.is_expired(now_ms)).then(|| stored.slice(..parts.len)))
}

/// Stands for the file name in the errors about records.
const RECORD_PATH: &str = "a stored record";

/// Returns a corruption error for a stored key or value that cannot be decoded.
pub(crate) fn corruption_error(
    cf: Cf,
    stored_key: &[u8],
    error: impl std::fmt::Display,
) -> engine::Error {
    undecodable(format!("column family {cf}, key {}: {error}", key::display(stored_key)))
}

/// Returns the error for a record that the engine has read intact, but that cannot be decoded.
pub(crate) fn undecodable(detail: String) -> engine::Error {
    engine::Error::Corrupt { path: RECORD_PATH.into(), detail }
}

/// Returns true if `error` was created by [`undecodable`].
pub(crate) fn is_undecodable(error: &engine::Error) -> bool {
    matches!(error, engine::Error::Corrupt { path, .. } if path.as_os_str() == RECORD_PATH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_values_match_golden_bytes() {
        let value = Bytes::from_static(b"abc");
        assert_eq!(&encode(ApiMode::V1, value.clone(), None)[..], b"abc");
        for api in [ApiMode::V1Ttl, ApiMode::V2] {
            assert_eq!(&encode(api, value.clone(), None)[..], b"abc\0");
            assert_eq!(
                &encode(api, value.clone(), Some(0x0102_0304_0506_0708))[..],
                b"abc\x01\x02\x03\x04\x05\x06\x07\x08\x01"
            );
            assert_eq!(
                &encode(api, Bytes::new(), None)[..],
                b"\0",
                "an empty value should still get a trailer"
            );
        }
    }

    #[test]
    fn stored_values_round_trip() {
        for api in [ApiMode::V1, ApiMode::V1Ttl, ApiMode::V2] {
            for value in [&b""[..], b"\x01", b"\x00\x01", b"some longer value \x01"] {
                for at in [None, Some(0), Some(7), Some(u64::MAX)] {
                    if at.is_some() && !api.has_ttl() {
                        continue;
                    }
                    let stored = encode(api, Bytes::from_static(value), at);
                    assert_eq!(
                        decode(api, &stored),
                        Ok(Parts { len: value.len(), expire_at_ms: at })
                    );
                }
            }
        }
    }

    #[test]
    fn value_expires_on_time_and_ttl_rounds_up() {
        let at = expire_at_ms(10_000, 5).unwrap();
        let stored = encode(ApiMode::V2, Bytes::from_static(b"v"), Some(at));
        assert_eq!(
            decode_unexpired(ApiMode::V2, stored.clone(), 14_999),
            Ok(Some(Bytes::from_static(b"v")))
        );
        assert_eq!(decode_unexpired(ApiMode::V2, stored.clone(), 15_000), Ok(None));
        let parts = decode(ApiMode::V2, &stored).unwrap();
        assert_eq!(
            [10_000, 10_001, 14_000, 14_001, 14_999].map(|now| parts.ttl_s(now)),
            [5, 5, 1, 1, 1]
        );
        assert_eq!(expire_at_ms(10, 0), None);
        assert_eq!(expire_at_ms(10, u64::MAX), Some(u64::MAX));
    }

    #[test]
    fn corrupt_values_are_rejected() {
        assert_eq!(decode(ApiMode::V2, b""), Err(DecodeError::Truncated));
        assert_eq!(decode(ApiMode::V2, b"\0\0\0\x01"), Err(DecodeError::Truncated));
        assert!(decode(ApiMode::V2, b"abc\x02").is_err(), "unknown flags should be rejected");
    }
}
