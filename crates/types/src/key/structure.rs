//! Recognizes the parts of request keys, for tools that group or describe them.

/// The length of the mode and the keyspace ID at the start of a key in API mode v2.
pub const KEYSPACE_PREFIX_BYTES: usize = 4;

/// The longest segment that a separator ends. Also the most letters in any other segment.
const SEGMENT_BYTES_MAX: usize = 64;

/// Returns the keyspace of a request key in API mode v2. TiDB's default keys have none.
pub fn keyspace_of(key: &[u8]) -> Option<u32> {
    let &[b'r' | b'x', high, middle, low, ..] = key else { return None };
    Some(u32::from_be_bytes([0, high, middle, low]))
}

/// A key of a TiDB table, or a prefix of such keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableKey<'a> {
    /// The ID of the table or partition.
    pub table: i64,
    /// The index ID, or `None` for a row.
    pub index: Option<i64>,
    /// The row's handle, or the indexed values.
    pub rest: &'a [u8],
}

impl<'a> TableKey<'a> {
    /// Parses a key without a keyspace prefix.
    pub fn parse(key: &'a [u8]) -> Option<TableKey<'a>> {
        let (table, rest) = split_int(key.strip_prefix(b"t")?).filter(|(table, _)| *table > 0)?;
        if let Some(rest) = rest.strip_prefix(b"_r") {
            return Some(TableKey { table, index: None, rest });
        }

        let (index, rest) = split_int(rest.strip_prefix(b"_i")?)?;
        Some(TableKey { table, index: Some(index), rest })
    }
}

/// Splits a memcomparable signed integer off the front of `bytes`.
pub fn split_int(bytes: &[u8]) -> Option<(i64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((i64::from_be_bytes(*number) ^ i64::MIN, rest))
}

/// Returns the end of the segment that starts at `start`, in a key without a keyspace prefix.
///
/// The first segment of a TiDB key names its table and index. Text ends after a `/` or a `:`.
/// Without such a separator, a segment is one character and the letters after it, or else one byte.
pub fn segment_end(key: &[u8], start: usize) -> usize {
    if let Some(TableKey { rest, .. }) = TableKey::parse(key)
        && start < key.len() - rest.len()
    {
        return key.len() - rest.len();
    }

    let window = &key[start..key.len().min(start + SEGMENT_BYTES_MAX)];
    let text = window.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = text.split(char::is_control).next().unwrap_or_default();
    let Some(first) = text.chars().next() else { return key.len().min(start + 1) };

    // `is_alphabetic` alone would cut a word at some combining marks, such as a virama.
    let ends_word = |c: char| if c.is_ascii() { !c.is_alphabetic() } else { c.is_numeric() };
    let rest = &text[first.len_utf8()..];
    let len = match rest.find(['/', ':']) {
        Some(separator) => separator + 1,
        None => rest.find(ends_word).unwrap_or(rest.len()),
    };
    start + first.len_utf8() + len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_follow_the_style_of_the_key() {
        for (key, start, prefix) in [
            (&b"user/7/name"[..], 0, &b"user/"[..]),
            (b"user/7/name", 5, b"user/7/"),
            (b"/registry/pods", 0, b"/registry/"),
            (b"user_v2:7", 0, b"user_v2:"),
            (b"user0007", 0, b"user"),
            (b"user", 4, b"user"),
            ("été7".as_bytes(), 0, "été".as_bytes()),
            ("தமிழ்7".as_bytes(), 0, "தமிழ்".as_bytes()),
            (b"vol\xfdA\0/", 0, b"vol"),
            (b"vol\xfdA\0/", 3, b"vol\xfd"),
            (b"vol\xfdA\0/", 4, b"vol\xfdA"),
            (b"t\x80\0\0\0\0\0\0/_r\x80\0", 0, b"t\x80\0\0\0\0\0\0/_r"),
            (b"textbooks_r/1", 0, b"textbooks_r/"),
        ] {
            assert_eq!(&key[..segment_end(key, start)], prefix, "{}", key.escape_ascii());
        }
    }
}
