//! Formats the keys of any keyspace and key mode for display.

use std::collections::BTreeMap;

use client::{Client, ClusterState, KeyLayout};
use serde::Serialize;
use types::{
    ApiMode, Bytes, KeyMode,
    key::{
        self,
        structure::{KEYSPACE_PREFIX_BYTES, TableKey, keyspace_of, split_int},
    },
    parse,
};

use crate::format::escape;

/// The number of bytes of a key that are shown.
const SHOWN_BYTES_MAX: usize = 128;

/// The memcomparable encoding appends a marker to each group of eight bytes. This marker means that
/// more groups follow.
const FULL_GROUP_MARKER: u8 = 0xff;
const GROUP_BYTES: usize = 9;

/// Marks a prefix that is outside all keyspaces in API mode v2, such as TiDB's metadata.
const NO_KEYSPACE: &str = "no keyspace";

/// Formats the keys of one cluster. In API mode v2, a key starts with its keyspace and key mode, as
/// in `[DEFAULT txn] user/1`. A long key is cut and ends with an ellipsis. A key of TiDB reads
/// like `[table 114 row] 5`.
#[derive(Clone, Debug)]
pub struct KeyFormat {
    /// The cluster's API mode and key mode.
    pub state: ClusterState,
    /// The name of each keyspace, by ID.
    pub keyspaces: BTreeMap<u32, String>,
}

/// A key in JSON output. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct KeyName {
    /// The key as tables show it.
    pub label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// Replaces `key` if that is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace: Option<String>,
}

impl KeyFormat {
    /// A caller may cut a key or a boundary to this length without changing how it is formatted.
    pub const SIGNIFICANT_BYTES: usize = 28 * GROUP_BYTES;

    /// Fetches the format of the keys in `client`'s cluster.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn fetch(client: &Client) -> client::Result<KeyFormat> {
        let mut keys = KeyFormat { state: client.cluster_state().await?, keyspaces: [].into() };
        if keys.state.api_mode == ApiMode::V2 {
            keys.keyspaces.extend(client.keyspaces().await?.into_iter().map(|it| (it.id, it.name)));
        }
        Ok(keys)
    }

    /// Formats a region boundary.
    pub fn boundary(&self, boundary: &[u8]) -> String {
        match decode(boundary).filter(|_| !self.is_raw()) {
            Some(request_key) => self.request_key(&request_key),
            None => shorten(boundary, SHOWN_BYTES_MAX),
        }
    }

    /// Formats a region boundary without cutting it.
    pub fn whole_boundary(&self, boundary: &[u8]) -> String {
        match key::decode_exact(boundary).filter(|_| !self.is_raw()) {
            Some(request_key) => self.label(&request_key, usize::MAX),
            None => escape(boundary),
        }
    }

    /// Formats a key as it appears in requests and locks.
    pub fn request_key(&self, key: &[u8]) -> String {
        self.label(key, SHOWN_BYTES_MAX)
    }

    fn label(&self, key: &[u8], bytes_max: usize) -> String {
        let (keyspace, user_key) = self.split_keyspace(key);
        let text = describe(user_key, bytes_max);
        match keyspace {
            Some(keyspace) => tagged(&keyspace_tag(&keyspace, key), &text),
            None => text,
        }
    }

    fn is_raw(&self) -> bool {
        self.state.api_mode == ApiMode::V1Ttl || self.state.key_mode == Some(KeyMode::Raw)
    }

    /// Converts a key that was shown with a keyspace or a table to the encoding of region boundaries.
    /// Returns `None` if the text has neither, so that it is a plain user key.
    ///
    /// # Errors
    /// Returns the reason if the text does not determine a key.
    pub fn parse_label(&self, text: &str) -> Result<Option<Bytes>, String> {
        let (keyspace, text) = self.split_keyspace_tag(text);
        let table = split_tag(text).and_then(|(tag, rest)| Some((tag, parse_table(tag)?, rest)));
        let user_key = match (table, split_tag(text)) {
            (Some((_, prefix, "")), _) => prefix,
            (Some((tag, prefix, rest)), _) => {
                // The text of other values does not tell their types.
                let handle =
                    encode_int(rest).filter(|_| tag.ends_with(" row")).ok_or_else(|| {
                        format!("column values cannot be converted to a key; use only [{tag}]")
                    })?;
                [&prefix[..], &handle].concat()
            }
            _ if keyspace.is_some() => parse::bytes::key(text)?,
            (_, Some((tag, _))) if self.state.api_mode == ApiMode::V2 => {
                return match tag.strip_suffix(" txn").or(tag.strip_suffix(" raw")) {
                    Some(name) => Err(format!("no keyspace is named {}", escape(name.as_bytes()))),
                    None => Ok(None),
                };
            }
            _ => return Ok(None),
        };

        let request_key = [&keyspace.unwrap_or_default()[..], &user_key].concat();
        Ok(Some(if self.is_raw() { request_key.into() } else { key::encode(&request_key) }))
    }

    /// Names a prefix of request keys. [`KeyFormat::parse_prefix`] reverses the label, which is
    /// therefore never shortened.
    pub(crate) fn prefix_name(&self, prefix: &[u8]) -> KeyName {
        let (keyspace, user_key) = self.split_keyspace(prefix);
        let text = match TableKey::parse(user_key) {
            Some(TableKey { table, index: Some(index), rest, .. }) => {
                tagged(&format!("table {table} index {index}"), &escape(rest))
            }
            Some(TableKey { table, rest, .. }) => {
                tagged(&format!("table {table} row"), &escape(rest))
            }
            // The first byte must not look like a tag or a flag.
            None => match escape(user_key) {
                text if text.starts_with(['[', '-']) => {
                    format!("\\x{:02x}{}", user_key[0], &text[1..])
                }
                text => text,
            },
        };

        let is_outside = self.state.api_mode == ApiMode::V2 && !user_key.starts_with(b"t\x80");
        let label = match keyspace {
            Some(keyspace) => tagged(&keyspace_tag(&keyspace, prefix), &text),
            None if is_outside => tagged(NO_KEYSPACE, &text),
            None => text,
        };
        KeyName { label, ..self.name(prefix) }
    }

    /// Parses a user key, or a label from [`KeyFormat::prefix_name`]. Returns the start of the
    /// keyspace's request keys if the text names one, and the user key.
    pub(crate) fn parse_prefix(&self, text: &str) -> Result<(Option<Bytes>, Bytes), String> {
        let (keyspace, text) = self.split_keyspace_tag(text);
        let in_table = split_tag(text).and_then(|(tag, rest)| Some((parse_table(tag)?, rest)));
        let (mut key, text) = in_table.unwrap_or((Vec::new(), text));
        key.extend(parse::bytes::key(text)?);
        Ok((keyspace, key.into()))
    }

    /// Returns the prefix of the keyspace's request keys if `text` starts with one, and the rest.
    fn split_keyspace_tag<'a>(&self, text: &'a str) -> (Option<Bytes>, &'a str) {
        let found = split_tag(text).and_then(|(tag, rest)| Some((self.parse_keyspace(tag)?, rest)));
        found.map_or((None, text), |(start, rest)| (Some(start), rest))
    }

    /// Returns the prefix of the request keys that a tag such as `shop txn` stands for.
    fn parse_keyspace(&self, tag: &str) -> Option<Bytes> {
        if self.state.api_mode != ApiMode::V2 {
            return None;
        }
        let (name, mode) = match tag.rsplit_once(' ')? {
            _ if tag == NO_KEYSPACE => return Some(Bytes::new()),
            (name, "raw") => (name, KeyMode::Raw),
            (name, "txn") => (name, KeyMode::Txn),
            _ => return None,
        };

        let named = self.keyspaces.iter().find(|(_, it)| *it == name).map(|(id, _)| *id);
        let numbered = || name.strip_prefix("keyspace ")?.parse().ok().filter(|id| *id < 1 << 24);
        Some(KeyLayout::in_keyspace(mode, named.or_else(numbered)?).request_key(Bytes::new()))
    }

    /// Names a request key for both people and scripts.
    pub fn name(&self, request_key: &[u8]) -> KeyName {
        let (keyspace, user_key) = self.split_keyspace(request_key);
        let key = str::from_utf8(user_key).ok().map(str::to_owned);
        let key_hex = key.is_none().then(|| format!("0x{}", hex::encode(user_key)));
        KeyName { label: self.request_key(request_key), key, key_hex, keyspace }
    }

    fn split_keyspace<'a>(&self, key: &'a [u8]) -> (Option<String>, &'a [u8]) {
        let Some(id) = keyspace_of(key).filter(|_| self.state.api_mode == ApiMode::V2) else {
            return (None, key);
        };
        let name = self.keyspaces.get(&id).cloned().unwrap_or(format!("keyspace {id}"));
        (Some(name), &key[KEYSPACE_PREFIX_BYTES..])
    }
}

fn keyspace_tag(keyspace: &str, request_key: &[u8]) -> String {
    let mode = if request_key[0] == b'r' { "raw" } else { "txn" };
    format!("{keyspace} {mode}")
}

fn tagged(tag: &str, text: &str) -> String {
    if text.is_empty() { format!("[{tag}]") } else { format!("[{tag}] {text}") }
}

/// Reverses [`tagged`].
fn split_tag(text: &str) -> Option<(&str, &str)> {
    let (tag, rest) = text.strip_prefix('[')?.split_once(']')?;
    Some((tag, rest.strip_prefix(' ').unwrap_or(rest)))
}

/// Returns the prefix of TiDB's keys that a tag such as `table 114 row` stands for.
fn parse_table(tag: &str) -> Option<Vec<u8>> {
    match Vec::from_iter(tag.split(' '))[..] {
        ["table", table] => Some([&b"t"[..], &encode_int(table)?].concat()),
        ["table", table, "row"] => Some([&b"t"[..], &encode_int(table)?, b"_r"].concat()),
        ["table", table, "index", index] => {
            Some([&b"t"[..], &encode_int(table)?, b"_i", &encode_int(index)?].concat())
        }
        _ => None,
    }
}

/// Converts a decimal number to TiDB's memcomparable encoding.
fn encode_int(text: &str) -> Option<[u8; 8]> {
    Some((text.parse::<i64>().ok()? ^ i64::MIN).to_be_bytes())
}

fn describe(key: &[u8], bytes_max: usize) -> String {
    // TiDB splits regions at the bare prefixes of its tables.
    if key.starts_with(b"t\x80")
        && let Some((table, [])) = split_int(&key[1..])
    {
        return format!("[table {table}]");
    }
    if let Some(key) = TableKey::parse(key) {
        return describe_table_key(key, bytes_max);
    }

    // Another key must not look like one of a table.
    let text = shorten(key, bytes_max);
    match split_tag(&text).and_then(|(tag, _)| parse_table(tag)) {
        Some(_) => format!("\\x5b{}", &text[1..]),
        None => text,
    }
}

fn describe_table_key(
    TableKey { table, index, mut rest, .. }: TableKey<'_>,
    bytes_max: usize,
) -> String {
    let mut text = match index {
        Some(index) => format!("[table {table} index {index}]"),
        None => format!("[table {table} row]"),
    };
    if let (None, Some((handle, []))) = (index, split_int(rest)) {
        return format!("{text} {handle}");
    }

    let mut separator = " ";
    while !rest.is_empty() {
        if text.len() > bytes_max {
            return text + "…";
        }
        let value;
        (value, rest) =
            split_column(rest, bytes_max).unwrap_or_else(|| (shorten(rest, bytes_max), &[]));
        text = text + separator + &value;
        separator = ", ";
    }
    text
}

/// Formats the first column of a TiDB key, if its type is one that needs no schema.
fn split_column(columns: &[u8], bytes_max: usize) -> Option<(String, &[u8])> {
    const NULL: u8 = 0;
    const BYTES: u8 = 1;
    const INT: u8 = 3;
    const UINT: u8 = 4;

    let (flag, data) = columns.split_first()?;
    match *flag {
        NULL => Some(("NULL".to_owned(), data)),
        BYTES => {
            let (text, len) = key::decode(data)?;
            Some((format!("'{}'", shorten(&text, bytes_max)), &data[len..]))
        }
        INT => split_int(data).map(|(number, rest)| (number.to_string(), rest)),
        UINT => {
            let (number, rest) = data.split_first_chunk()?;
            Some((u64::from_be_bytes(*number).to_string(), rest))
        }
        _ => None,
    }
}

/// Decodes an encoded boundary, even if it was cut to [`KeyFormat::SIGNIFICANT_BYTES`].
fn decode(boundary: &[u8]) -> Option<Vec<u8>> {
    let Some(significant) = boundary.get(..KeyFormat::SIGNIFICANT_BYTES) else {
        return key::decode_exact(boundary);
    };
    let groups = significant.chunks(GROUP_BYTES).map(|group| group.split_at(GROUP_BYTES - 1));
    let full = groups.take_while(|(_, marker)| *marker == [FULL_GROUP_MARKER]);
    let decoded: Vec<u8> = full.flat_map(|(bytes, _)| bytes).copied().collect();
    (decoded.len() > SHOWN_BYTES_MAX).then_some(decoded)
}

fn shorten(key: &[u8], bytes_max: usize) -> String {
    if key.len() <= bytes_max {
        return escape(key);
    }

    // Do not cut inside a UTF-8 character, which has at most three continuation bytes.
    let is_start = |at: &usize| key[*at] & 0xc0 != 0x80;
    let end = (bytes_max - 3..=bytes_max).rfind(is_start).unwrap_or(bytes_max);
    escape(&key[..end]) + "…"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(api_mode: ApiMode, key_mode: Option<KeyMode>) -> KeyFormat {
        let keyspaces = [(0, "DEFAULT".to_owned()), (7, "shop".to_owned())].into();
        KeyFormat { state: ClusterState::new(api_mode, key_mode), keyspaces }
    }

    #[test]
    fn boundaries_are_decoded_unless_the_cluster_is_raw() {
        let encoded = key::encode(b"user/1");
        assert_eq!(format(ApiMode::V1, Some(KeyMode::Txn)).boundary(&encoded), "user/1");
        assert_eq!(format(ApiMode::V1, None).boundary(&encoded), "user/1");
        assert_eq!(format(ApiMode::V1, None).boundary(b"x\0\0\0a"), r"x\x00\x00\x00a");
        let raw = format(ApiMode::V1, Some(KeyMode::Raw));
        assert_eq!(raw.boundary(&encoded), r"user/1\x00\x00\xfd");
    }

    #[test]
    fn v2_keys_name_their_keyspace_and_mode() {
        let v2 = format(ApiMode::V2, None);
        let shown = |request_key: &[u8]| v2.boundary(&key::encode(request_key));
        assert_eq!(shown(b"r\0\0\0user/1"), "[DEFAULT raw] user/1");
        assert_eq!(shown(b"x\0\0\x07"), "[shop txn]");
        assert_eq!(shown(b"x\0\x01\0a"), "[keyspace 256 txn] a");
        assert_eq!(shown(b"t\x80"), r"t\x80");
    }

    #[test]
    fn tidb_keys_name_their_table_and_row_or_index() {
        let int = |number: i64| (number ^ i64::MIN).to_be_bytes();
        let shown = |parts: &[&[u8]]| {
            format(ApiMode::V2, None).request_key(&[b"t", &int(114)[..], &parts.concat()].concat())
        };
        assert_eq!(shown(&[]), "[table 114]");
        assert_eq!(shown(&[b"_r"]), "[table 114 row]");
        assert_eq!(shown(&[b"_r", &int(-5)]), "[table 114 row] -5");
        assert_eq!(
            shown(&[b"_i", &int(2), &[1], &key::encode(b"a\x1b"), &[0, 3], &int(7), &[6, 255]]),
            r"[table 114 index 2] 'a\x1b', NULL, 7, \x06\xff"
        );
    }

    #[test]
    fn every_prefix_label_parses_back() {
        let table = [&b"t"[..], &(114 ^ i64::MIN).to_be_bytes()].concat();
        let rows = [&table[..], b"_r"].concat();
        let index = [&table[..], b"_i\x80\0\0\0\0\0\0\x02\x01a b"].concat();
        let long = [b'k'; 500];
        let user_keys: [&[u8]; 10] = [
            b"user/",
            &table,
            &rows,
            &index,
            &long,
            b"[table 7 row]",
            b"[shop txn] a",
            b"-x",
            b"0x41",
            b" \xff",
        ];

        for (api_mode, keyspace) in [
            (ApiMode::V1, &b""[..]),
            (ApiMode::V2, b""),
            (ApiMode::V2, b"r\0\0\x07"),
            (ApiMode::V2, b"x\0\x01\0"),
        ] {
            let keys = format(api_mode, None);
            for user_key in user_keys {
                let label = keys.prefix_name(&[keyspace, user_key].concat()).label;
                let (parsed_keyspace, parsed) = keys.parse_prefix(&label).unwrap();
                assert_eq!(parsed_keyspace.unwrap_or_default(), keyspace, "{label}");
                assert_eq!(parsed, user_key, "{label}");
            }
        }
        assert_eq!(format(ApiMode::V1, None).prefix_name(&rows).label, "[table 114 row]");
    }

    #[test]
    fn shown_key_parses_back_to_its_boundary() {
        let row =
            [&b"t"[..], &encode_int("114").unwrap(), b"_r", &encode_int("-5").unwrap()].concat();
        let long = [&b"x\0\0\x07"[..], &[b'k'; 500]].concat();
        let v2 = format(ApiMode::V2, None);
        let request_keys: [&[u8]; 7] = [
            b"x\0\0\x07cart/a/1",
            b"r\0\x01\0\xff",
            b"x\0\0\0[shop txn] a",
            b"x\0\0\0[table 7 row] 1",
            &row,
            &[b"x\0\0\x07", &row[..]].concat(),
            &long,
        ];
        for boundary in request_keys.map(key::encode) {
            let label = v2.whole_boundary(&boundary);
            assert_eq!(v2.parse_label(&label), Ok(Some(boundary)), "{label}");
        }

        assert_eq!(v2.parse_label("[draft] a"), Ok(None));
        assert_eq!(format(ApiMode::V1, None).parse_label("[shop txn] a"), Ok(None));
        assert!(v2.parse_label("[shoe txn] a").is_err());
        assert!(v2.parse_label("[table 114 index 2] 7").is_err());
    }

    #[test]
    fn long_keys_are_cut_between_characters() {
        let txn = format(ApiMode::V1, Some(KeyMode::Txn));
        let encoded = key::encode("日".repeat(1000).as_bytes());
        let expected = "日".repeat(42) + "…";
        assert_eq!(txn.boundary(&encoded), expected);
        assert_eq!(txn.boundary(&encoded[..KeyFormat::SIGNIFICANT_BYTES]), expected);
    }
}
