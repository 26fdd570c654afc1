//! Counts the fields of a request before it is decoded, to bound the memory that decoding uses. The
//! size on the wire is a poor estimate: an empty command is about 300 times larger once decoded.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

/// Fields are not counted for requests smaller than this.
pub(crate) const BYTES_MIN: usize = 256;

/// The maximum number of fields in a request, counting each element of a repeated field. A decoded
/// field takes a little over 100 bytes, so the limit corresponds to about 30 MiB.
pub(crate) const FIELDS_MAX: usize = 256 << 10;

/// Iterates over the top-level fields of an encoded message, yielding each field's number and
/// content. Stops at the first malformed field without consuming it.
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

/// Returns the number of top-level fields in an encoded message.
pub(crate) fn fields(message: &[u8]) -> usize {
    Fields(message).count()
}

/// Rejects a request with more than [`FIELDS_MAX`] fields. Otherwise returns the number of fields,
/// or 0 if the request is too small to count.
pub(crate) fn check(message: &[u8]) -> Result<usize, Status> {
    if message.len() < BYTES_MIN {
        return Ok(0);
    }
    match fields(message) {
        fields if fields > FIELDS_MAX => Err(Status::out_of_range(too_many_fields_message(fields))),
        fields => Ok(fields),
    }
}

/// Returns the error message for a request with too many fields.
pub(crate) fn too_many_fields_message(fields: usize) -> String {
    format!(
        "request has {fields} fields, which exceeds the limit of {FIELDS_MAX}; split it into \
         smaller requests"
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
    fn field_count_matches_decoder() {
        let put = RawBatchPutRequest {
            pairs: vec![KvPair { key: "k".into(), value: "v".into(), ..KvPair::default() }; 9],
            cf: "default".to_owned(),
            ttl: 1 << 40,
            ..RawBatchPutRequest::default()
        };
        let message = put.encode_to_vec();
        assert_eq!(fields(&message), 11);
        for len in 0..message.len() {
            assert!(fields(&message[..len]) < 11);
        }
        // The decoder skips unknown protobuf groups, so the count must not stop at a group.
        assert_eq!(fields(&[&[0x7b, 8, 1, 0x7c][..], &message].concat()), 12);
    }

    #[test]
    fn rejects_too_many_fields_before_decoding() {
        let is_rejected = |result: Result<_, Status>| {
            result.is_err_and(|status| status.code() == tonic::Code::OutOfRange)
        };
        let prewrite =
            |count: usize| PrewriteRequest::parse_request([18, 0].repeat(count).into()).map(drop);
        assert!(prewrite(100_000).is_ok());
        assert!(is_rejected(prewrite(FIELDS_MAX + 1)));
    }
}
