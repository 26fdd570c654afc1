//! Checksum requests, which TiDB sends for ADMIN CHECKSUM and to verify an import.
//!
//! The checksum is the XOR of the CRC-64 of each key followed by its value. XOR is commutative, so
//! the client can combine the regions' checksums in any order. A key includes its keyspace prefix,
//! as it does in the checksum that TiDB computes while it imports.

use crc_fast::{CrcAlgorithm, Digest};
use prost::Message;
use proto::tipb::{self, ChecksumAlgorithm, ChecksumScanOn};
use types::{Bytes, KeyRange, key};

use crate::{Budget, Direction, Error, Result, Source, plan::wire::Fields};

/// The number of bytes read between budget checks.
const WORK_PER_CHECK: usize = 1 << 20;
/// The work charged for each pair or range in addition to its size. The budget is therefore checked
/// at least once every 1,024 pairs or ranges.
const WORK_MIN: usize = 1 << 10;

/// Executes an encoded `tipb::ChecksumRequest` over `ranges`. Returns an encoded
/// `tipb::ChecksumResponse`.
///
/// # Errors
/// Returns an [`Error`] if the request is invalid or unsupported, a key lacks the new prefix of the
/// rewrite rule, a read fails, or the budget is exceeded.
pub fn checksum(
    request: Bytes,
    ranges: &[KeyRange],
    source: &mut dyn Source,
    budget: &mut dyn Budget,
) -> Result<Vec<u8>> {
    let rule = Rule::of_request(&request)?;
    let mut old_prefix = Digest::new(CrcAlgorithm::Crc64Xz);
    old_prefix.update(rule.old_prefix);

    let mut full_key = source.keyspace().to_vec();
    let keyspace_len = full_key.len();
    let mut work = 0;
    let mut charge = |bytes: usize| {
        work += WORK_MIN + bytes;
        if work < WORK_PER_CHECK {
            return Ok(());
        }
        work = 0;
        budget.check(0)
    };

    let mut checksum = 0;
    let mut pairs = 0;
    let mut bytes = 0;
    for range in ranges {
        source.seek(range, Direction::Forward, false)?;
        while let Some((key, value)) = source.next()? {
            full_key.truncate(keyspace_len);
            full_key.extend_from_slice(key);
            let suffix = rule.strip_new_prefix(&full_key)?;

            let mut digest = old_prefix;
            digest.update(suffix);
            digest.update(value);
            checksum ^= digest.finalize();
            pairs += 1;
            bytes += (rule.old_prefix.len() + suffix.len() + value.len()) as u64;
            charge(key.len() + value.len())?;
        }
        charge(0)?;
    }

    let checksum = Some(checksum);
    let total_kvs = Some(pairs);
    let total_bytes = Some(bytes);
    Ok(tipb::ChecksumResponse { checksum, total_kvs, total_bytes }.encode_to_vec())
}

/// A rewrite rule: the checksum treats keys as if they had the old prefix instead of the new one.
/// Both prefixes include the keyspace. The default rule leaves keys unchanged.
#[derive(Default)]
struct Rule<'r> {
    old_prefix: &'r [u8],
    new_prefix: &'r [u8],
}

impl<'r> Rule<'r> {
    /// Validates a `tipb::ChecksumRequest` and returns its rule.
    fn of_request(request: &'r [u8]) -> Result<Rule<'r>> {
        let unsupported = |what: &str, number: i64| Error::Unsupported(format!("{what} {number}"));
        let mut rule = Rule::default();
        let mut fields = Fields::of(request);

        while let Some((tag, field)) = fields.next()? {
            match tag {
                // The enclosing request's timestamp supersedes `start_ts_fallback`.
                1 => {}
                2 => {
                    ChecksumScanOn::try_from(field.int()?)
                        .map_err(|error| unsupported("checksum target", error.0.into()))?;
                }
                3 => {
                    let ChecksumAlgorithm::Crc64Xor = ChecksumAlgorithm::try_from(field.int()?)
                        .map_err(|error| unsupported("checksum algorithm", error.0.into()))?;
                }
                4 => {
                    let mut fields = Fields::of(field.bytes()?);
                    while let Some((tag, field)) = fields.next()? {
                        match tag {
                            1 => rule.old_prefix = field.bytes()?,
                            2 => rule.new_prefix = field.bytes()?,
                            _ => return Err(unsupported("ChecksumRewriteRule field", tag.into())),
                        }
                    }
                }
                _ => return Err(unsupported("ChecksumRequest field", tag.into())),
            }
        }
        Ok(rule)
    }

    fn strip_new_prefix<'k>(&self, key: &'k [u8]) -> Result<&'k [u8]> {
        key.strip_prefix(self.new_prefix).ok_or_else(|| {
            Error::Invalid(format!(
                "key {} does not start with the rewrite rule's new prefix {}",
                key::display(key),
                key::display(self.new_prefix)
            ))
        })
    }
}
