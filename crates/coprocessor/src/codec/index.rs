//! The value of an index entry, and the handle at the end of its key.
//!
//! A value has one of three layouts:
//!
//! | Layout | Bytes |
//! |---|---|
//! | short, at most 9 bytes | \[integer handle\] |
//! | version 0 | tail length, segments, tail: padding or an integer handle |
//! | version 1, for tables with a clustered key | tail length, 125, 1, segments, tail |
//!
//! The segments are optional, and have this order:
//!
//! | Tag | Content | Present if |
//! |---|---|---|
//! | 127 | a big-endian `u16` length and a clustered key | the entry is unique |
//! | 126 | a partition ID | the index is global |
//! | 128 | a [row](super::row) with restored data, which starts at the tag | the key has sort keys |
//!
//! An entry that is not unique has its handle in the key, after the indexed values. A global index
//! may put a partition segment between the two.

use super::{DecodeError, datum::int_of_ordered};

const SHORT_LEN_MAX: usize = 9;
const VERSION: u8 = 125;
const PARTITION: u8 = 126;
const CLUSTERED_KEY: u8 = 127;
const RESTORED: u8 = 128;

/// The parts of an index value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexValue<'a> {
    /// The handle of a unique entry, if the table has integer handles.
    pub int_handle: Option<i64>,
    /// The handle of a unique entry as datums, if the table has a clustered key.
    pub clustered_key: Option<&'a [u8]>,
    /// The partition that holds the row, if the index is global.
    pub partition: Option<i64>,
    /// The data that restores strings from their sort keys.
    pub restored: Option<Restored<'a>>,
}

/// An encoded row that restores the strings of an index key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restored<'a> {
    /// Version 0: the row holds the value of every indexed column.
    Full(&'a [u8]),
    /// Version 1: the row holds the indexed and clustered key columns whose sort keys lose
    /// information. For a bytewise collation, it holds only the number of trailing spaces.
    Compact(&'a [u8]),
}

/// The reason why an index value cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexValueError {
    /// The value ends within one of its parts.
    Truncated,
    /// The value has a version that this module does not know.
    UnknownVersion(u8),
    /// The value has a segment with a tag that this module does not know.
    UnknownSegment(u8),
}

impl<'a> IndexValue<'a> {
    /// Splits an index value into its parts.
    #[inline]
    pub fn parse(value: &'a [u8]) -> Result<IndexValue<'a>, IndexValueError> {
        if value.len() <= SHORT_LEN_MAX {
            return Ok(IndexValue { int_handle: int_handle(value), ..IndexValue::default() });
        }
        let (segments, is_compact) = match value {
            [0 | 1, VERSION, 1, segments @ ..] => (segments, true),
            [0 | 1, VERSION, version, ..] => return Err(IndexValueError::UnknownVersion(*version)),
            _ => (&value[1..], false),
        };
        let len = segments.len().checked_sub(value[0].into()).ok_or(IndexValueError::Truncated)?;
        let (mut segments, tail) = segments.split_at(len);

        let mut clustered_key = None;
        if let [CLUSTERED_KEY, rest @ ..] = segments {
            let (len, rest) = rest.split_first_chunk().ok_or(IndexValueError::Truncated)?;
            let split = rest.split_at_checked(u16::from_be_bytes(*len).into());
            let (key, rest) = split.ok_or(IndexValueError::Truncated)?;
            clustered_key = Some(key);
            segments = rest;
        }
        let partition = take_partition(&mut segments).map_err(|_| IndexValueError::Truncated)?;
        let restored = match segments {
            [] => None,
            [RESTORED, ..] if is_compact => Some(Restored::Compact(segments)),
            [RESTORED, ..] => Some(Restored::Full(segments)),
            [tag, ..] => return Err(IndexValueError::UnknownSegment(*tag)),
        };
        Ok(IndexValue { int_handle: int_handle(tail), clustered_key, partition, restored })
    }
}

/// Decodes the partition segment at the start of `input`, if there is one, and advances `input`
/// past it.
#[inline]
pub fn take_partition(input: &mut &[u8]) -> Result<Option<i64>, DecodeError> {
    let [PARTITION, rest @ ..] = *input else { return Ok(None) };
    let (id, rest) = rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
    *input = rest;
    Ok(Some(int_of_ordered(u64::from_be_bytes(*id))))
}

fn int_handle(bytes: &[u8]) -> Option<i64> {
    bytes.first_chunk().copied().map(i64::from_be_bytes)
}
