//! Encoding of record keys and index keys.

use super::{
    DecodeError,
    datum::{Datum, int_of_ordered, ordered_int},
};

const TABLE: u8 = b't';
const RECORD: [u8; 2] = *b"_r";
const INDEX: [u8; 2] = *b"_i";

/// The combined length of `t`, the table ID, the `_r` or `_i` separator, and the handle or index
/// ID.
const PREFIX_LEN: usize = 1 + 8 + 2 + 8;

/// Returns the record key of the row with the given handle.
pub fn record_key(table: i64, handle: i64) -> Vec<u8> {
    prefix(table, RECORD, handle).to_vec()
}

/// Returns the record key of the row whose clustered key is the encoded `datums`.
pub fn clustered_record_key(table: i64, datums: &[u8]) -> Vec<u8> {
    [&start(table, RECORD)[..], datums].concat()
}

/// Returns the key of an index entry. Pass `handle` if the index is non-unique or a value is NULL,
/// because the values alone then do not make the key unique.
pub fn index_key(table: i64, index: i64, values: &[Datum<'_>], handle: Option<i64>) -> Vec<u8> {
    let mut key = prefix(table, INDEX, index).to_vec();
    for value in values {
        value.write_key(&mut key);
    }
    if let Some(handle) = handle {
        Datum::Int(handle).write_key(&mut key);
    }
    key
}

/// Decodes the handle from a record key. Fails if `key` is not a record key of `table`.
#[inline]
pub fn record_handle(table: i64, key: &[u8]) -> Result<i64, DecodeError> {
    match key.split_last_chunk() {
        Some((before, handle)) if key.len() == PREFIX_LEN && before == start(table, RECORD) => {
            Ok(int_of_ordered(u64::from_be_bytes(*handle)))
        }
        _ => Err(DecodeError::Invalid("record key for this table")),
    }
}

/// Decodes the integer handle from a record key of any table.
#[inline]
pub fn int_handle(key: &[u8]) -> Result<i64, DecodeError> {
    let (_, handle) = split_record_key(key)?;
    let handle = handle.try_into().map_err(|_| DecodeError::Invalid("integer handle"))?;
    Ok(int_of_ordered(u64::from_be_bytes(handle)))
}

/// Splits a record key into its table ID and its encoded handle.
#[inline]
pub fn split_record_key(key: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    split_table(key, RECORD).ok_or(DecodeError::Invalid("record key"))
}

/// Splits a key of the given index into its table ID and the encoded datums.
#[inline(always)]
pub fn split_index_key(index: i64, key: &[u8]) -> Result<(i64, &[u8]), DecodeError> {
    let split = split_table(key, INDEX).and_then(|(table, rest)| {
        Some((table, rest.strip_prefix(&ordered_int(index).to_be_bytes())?))
    });
    split.ok_or(DecodeError::Invalid("index key for this index"))
}

/// Returns the encoded datums that follow the prefix of an index key. Fails if `key` does not
/// belong to the given index.
#[inline]
pub fn index_values(table: i64, index: i64, key: &[u8]) -> Result<&[u8], DecodeError> {
    key.strip_prefix(&prefix(table, INDEX, index))
        .ok_or(DecodeError::Invalid("index key for this index"))
}

/// Decodes the table ID from a record key or a record key prefix, such as the start key of a range.
pub fn table_of(key: &[u8]) -> Result<i64, DecodeError> {
    split_table(key, RECORD)
        .map(|(table, _)| table)
        .ok_or(DecodeError::Invalid("record key prefix"))
}

/// Decodes the table and index IDs from an index key or an index key prefix, such as the start key
/// of a range.
pub fn index_of(key: &[u8]) -> Result<(i64, i64), DecodeError> {
    let not_entries = DecodeError::Invalid("index key prefix");
    let (table, rest) = split_table(key, INDEX).ok_or(not_entries)?;
    let (index, _) = rest.split_first_chunk().ok_or(not_entries)?;
    Ok((table, int_of_ordered(u64::from_be_bytes(*index))))
}

/// Decodes the handle from the value of a unique index entry. Returns `None` if the value holds no
/// handle. In that case, the handle is stored in the key.
#[inline]
pub fn index_value_handle(value: &[u8]) -> Option<i64> {
    value.try_into().ok().map(i64::from_be_bytes)
}

fn start(table: i64, separator: [u8; 2]) -> [u8; PREFIX_LEN - 8] {
    let mut start = [TABLE; PREFIX_LEN - 8];
    start[1..9].copy_from_slice(&ordered_int(table).to_be_bytes());
    start[9..].copy_from_slice(&separator);
    start
}

fn prefix(table: i64, separator: [u8; 2], id: i64) -> [u8; PREFIX_LEN] {
    let mut prefix = [0; PREFIX_LEN];
    prefix[..PREFIX_LEN - 8].copy_from_slice(&start(table, separator));
    prefix[PREFIX_LEN - 8..].copy_from_slice(&ordered_int(id).to_be_bytes());
    prefix
}

/// Returns the table ID of a key and the bytes after `separator`, or `None` if the key does not
/// start with a table ID and `separator`.
#[inline]
fn split_table(key: &[u8], separator: [u8; 2]) -> Option<(i64, &[u8])> {
    let (table, rest) = key.strip_prefix(&[TABLE])?.split_first_chunk()?;
    Some((int_of_ordered(u64::from_be_bytes(*table)), rest.strip_prefix(&separator)?))
}
