//! How many fields a request has, seen before it is read: in memory an empty command takes three hundred times what it takes on
//! the wire.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

/// The fields of smaller requests are not counted.
pub(crate) const BYTES_MIN: usize = 256;

/// Fields of one request, lists included. At some hundred bytes each they take 30 MiB.
pub(crate) const FIELDS_MAX: usize = 256 << 10;

/// The fields of an undecoded message: their numbers and their content. The iterator stops in front of a damaged field.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, &'a [u8]);

    fn next(&mut self) -> Option<(u32, &'a [u8])> {
        if self.0.is_empty() {
            return None;
        }
        let mut rest = self.0;
        let (number, kind) = decode_key(&mut rest).ok()?;
        let length = match kind {
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            _ => {
                let mut after = rest;
                skip_field(kind, number, &mut after, DecodeContext::default()).ok()?;
                rest.len() - after.len()
            }
        };
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((number, content))
    }
}

/// The fields of a message.
pub(crate) fn fields(message: &[u8]) -> usize {
    Fields(message).count()
}

/// Refuses a request that would take much more memory than it has bytes. Returns its fields; 0 for a small one.
pub(crate) fn check(message: &[u8]) -> Result<usize, Status> {
    if message.len() < BYTES_MIN {
        return Ok(0);
    }
    match fields(message) {
        fields if FIELDS_MAX < fields => Err(Status::out_of_range(too_many(fields))),
        fields => Ok(fields),
    }
}

/// Why a request with so many fields is refused.
pub(crate) fn too_many(fields: usize) -> String {
    format!(
        "the request has {fields} fields, at most {FIELDS_MAX} are allowed: ask for less at once"
    )
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::{
        Wire,
        kvrpcpb::{KvPair, PrewriteRequest, RawBatchPutRequest},
    };

    #[test]
    fn fields_are_counted_as_they_are_read() {
        let put = RawBatchPutRequest {
            pairs: vec![KvPair { key: "k".into(), value: "v".into(), ..KvPair::default() }; 9],
            cf: "default".to_owned(),
            ttl: 1 << 40,
            ..RawBatchPutRequest::default()
        };
        let message = put.encode_to_vec();
        assert_eq!(fields(&message), 11);
        for cut in 0..message.len() {
            assert!(fields(&message[..cut]) < 11);
        }
        // The decoder passes over an unknown group, so the count must not end there.
        assert_eq!(fields(&[&[0x7b, 8, 1, 0x7c][..], &message].concat()), 12);
    }

    #[test]
    fn small_requests_that_would_be_large_in_memory_are_refused_before_they_are_read() {
        let is_refused = |result: Result<_, Status>| {
            result.is_err_and(|status| status.code() == tonic::Code::OutOfRange)
        };
        let prewrite =
            |count: usize| PrewriteRequest::parse_request([18, 0].repeat(count).into()).map(drop);
        assert!(prewrite(100_000).is_ok());
        assert!(is_refused(prewrite(FIELDS_MAX + 1)));
    }
}
