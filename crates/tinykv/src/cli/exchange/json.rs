//! The JSON format for export and import. An export has one object per line. An import also accepts
//! arrays and pretty-printed objects.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Read as _, Write},
};

use client::ExpiringPair;
use serde_json::{Map, Value, value::RawValue};
use types::Bytes;

use super::import::{
    BadRecord, EXPIRE_AT_MS, NOT_UTF8, RECORD_BYTES_MAX, Records, Warnings, excerpt, names_expiry,
    parse_expiry, unknown_expiry,
};
use crate::cli::output::json_bytes;

const KEY: &str = "key";
const VALUE: &str = "value";

pub(super) fn write(out: &mut impl Write, pair: &ExpiringPair) -> io::Result<()> {
    let mut object = Map::new();
    json_bytes(&mut object, KEY, &pair.key);
    json_bytes(&mut object, VALUE, &pair.value);
    if let Some(at) = pair.expire_at_ms {
        object.insert(EXPIRE_AT_MS.to_owned(), at.into());
    }
    writeln!(out, "{}", Value::Object(object))
}

/// A streaming reader for the pairs in a JSON file. It holds only one object in memory at a time,
/// even if the file is one large array.
pub(super) struct Objects<R> {
    input: R,
    line: u64,
    /// The line on which the current array starts, or `None` outside an array.
    array_start_line: Option<u64>,
}

impl<R: BufRead> Objects<R> {
    pub(super) fn new(input: R) -> Objects<R> {
        Objects { input, line: 1, array_start_line: None }
    }

    /// Skips to the opening brace of the next object. Returns false at the end of the input.
    fn seek(&mut self) -> Result<bool, BadRecord> {
        loop {
            let buffer = self.input.fill_buf().map_err(|error| BadRecord::new(self.line, error))?;
            match (buffer, self.array_start_line) {
                ([], None) => return Ok(false),
                ([], Some(line)) => {
                    return Err(BadRecord::new(
                        line,
                        "the array is never closed; is the file truncated?",
                    ));
                }
                ([b'{', ..], _) => return Ok(true),
                ([b'[', ..], None) => self.array_start_line = Some(self.line),
                ([b']', ..], Some(_)) => self.array_start_line = None,
                ([b'\n', ..], _) => self.line += 1,
                ([b' ' | b'\t' | b'\r' | b',' | 0x1a, ..], _) => {}
                _ => return Err(self.stray_text()),
            }
            self.input.consume(1);
        }
    }

    /// Returns the error for text outside an object, and quotes the start of that text.
    fn stray_text(&mut self) -> BadRecord {
        let mut text = Vec::new();
        if let Err(error) = self.input.by_ref().take(256).read_until(b'\n', &mut text) {
            return BadRecord::new(self.line, error);
        }

        let found = excerpt(String::from_utf8_lossy(&text).trim_end());
        let reason = format!(
            "expected an object with the fields key and value, but found {found}; remove this \
             text, or pass --format csv if the input is CSV"
        );
        BadRecord::new(self.line, reason)
    }

    /// Reads the current object, up to and including its closing brace. If the JSON is invalid,
    /// returns enough text for the parser to report the error.
    fn object(&mut self) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        let mut depth = 0usize;
        let mut in_string = false;
        let mut is_escaped = false;

        // Count the braces outside strings. A line break inside a string is invalid, so it also
        // ends the object.
        loop {
            let buffer = self.input.fill_buf()?;
            let last = buffer.iter().position(|&byte| {
                match (in_string, byte) {
                    (true, b'\n') => return true,
                    (true, _) if is_escaped => is_escaped = false,
                    (true, b'\\') => is_escaped = true,
                    (_, b'"') => in_string = !in_string,
                    (false, b'{') => depth += 1,
                    (false, b'}') => depth -= 1,
                    _ => {}
                }
                depth == 0
            });

            let length = last.map_or(buffer.len(), |last| last + 1);
            text.extend_from_slice(&buffer[..length]);
            self.input.consume(length);
            if last.is_some() || length == 0 {
                return Ok(text);
            }
            if text.len() > RECORD_BYTES_MAX {
                return Err(io::Error::other(
                    "the object exceeds the maximum record size; is a brace missing?",
                ));
            }
        }
    }
}

impl<R: BufRead> Records for Objects<R> {
    fn next(&mut self, warnings: &mut Warnings) -> Result<Option<(u64, ExpiringPair)>, BadRecord> {
        if !self.seek()? {
            return Ok(None);
        }

        let line = self.line;
        let text = self.object().map_err(|error| BadRecord::new(line, error))?;
        self.line += text.iter().filter(|&&byte| byte == b'\n').count() as u64;

        let text = str::from_utf8(&text).map_err(|_| BadRecord::new(line, NOT_UTF8))?;
        let fields = serde_json::from_str(text).map_err(|error| {
            // Strip the line and column from the parser's message, because they are relative to the
            // object instead of the file.
            let message = error.to_string();
            let message =
                message.rsplit_once(" at line ").map_or(&*message, |(message, _)| message);
            BadRecord::new(line, format!("the object that starts here is invalid JSON: {message}"))
        })?;

        let pair =
            parse(fields, |name| warnings.add(line, &format!("ignored field {}", excerpt(name))));
        Ok(Some((line, pair.map_err(|reason| BadRecord::new(line, reason))?)))
    }
}

fn parse(
    fields: BTreeMap<String, &RawValue>,
    mut ignore: impl FnMut(&str),
) -> Result<ExpiringPair, String> {
    let mut key = None;
    let mut value = None;
    let mut expire_at_ms = None;
    let mut unknown = Vec::new();

    for (field, json) in &fields {
        let name = field.trim().to_ascii_lowercase();
        let slot = match name.strip_suffix("_hex").unwrap_or(&name) {
            KEY => &mut key,
            VALUE => &mut value,
            _ if name == EXPIRE_AT_MS => {
                let is_null = json.get() == "null";
                expire_at_ms = if is_null { None } else { parse_expiry(&scalar(&name, json)?)? };
                continue;
            }
            _ => {
                unknown.push(field.as_str());
                continue;
            }
        };

        let text = scalar(&name, json)?;
        let bytes = if name.ends_with("_hex") {
            let digits = text.strip_prefix("0x").and_then(|digits| hex::decode(digits).ok());
            digits.ok_or_else(|| {
                format!("{name} must be 0x followed by pairs of hexadecimal digits")
            })?
        } else {
            text.into_bytes()
        };
        if slot.replace(Bytes::from(bytes)).is_some() {
            return Err(format!("the object has {name} in two forms"));
        }
    }

    let missing = |name| {
        let found: Vec<String> = fields.keys().take(5).map(|field| excerpt(field)).collect();
        format!("the object has no field {name}; its fields are [{}]", found.join(", "))
    };
    let key = key.ok_or_else(|| missing(KEY))?;
    let value = value.ok_or_else(|| missing(VALUE))?;
    for field in unknown {
        let is_set = !matches!(fields[field].get(), "null" | "\"\"");
        if is_set && expire_at_ms.is_none() && names_expiry(&field.trim().to_ascii_lowercase()) {
            return Err(unknown_expiry(field));
        }
        ignore(field);
    }
    Ok(ExpiringPair { key, value, expire_at_ms })
}

/// Returns the content of a JSON string, or the literal text of a number or boolean.
fn scalar(name: &str, json: &RawValue) -> Result<String, String> {
    match json.get().as_bytes() {
        [b'"', ..] => serde_json::from_str(json.get())
            .map_err(|_| format!("{name} has an unpaired UTF-16 surrogate")),
        b"null" => Err(format!("{name} is null; write \"\" for an empty {name}")),
        [b'{' | b'[', ..] => Err(format!(
            "{name} is an object or array; turn it into a string, as jq's `.{name} |= tojson` does"
        )),
        _ => Ok(json.get().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::exchange::{
        TextFormat::Jsonl,
        csv::Options,
        import::tests::{assert_rejected, pair, read},
    };

    #[test]
    fn json_round_trips() {
        let expiring =
            ExpiringPair { expire_at_ms: Some(1_769_850_900_000), ..pair(b"\xff\0", "") };
        let pairs = [pair("a}", "{\\"), expiring, pair("\"\n", b"\xfe")];
        let mut text = Vec::new();
        for pair in &pairs {
            write(&mut text, pair).unwrap();
        }
        let (found, warnings, bad) = read(&text, Jsonl, Options::default());
        assert_eq!((found, warnings.0, bad), (pairs.to_vec(), vec![], None));
    }

    #[test]
    fn accepts_arrays_and_pretty_printed_objects() {
        for (text, warnings) in [
            (r#"[{"key":"1","value":"2.50"},{"key":"b","value":"true"}]"#, 0),
            (
                "[\r\n {\r\n  \"key\": 1,\r\n  \"value\": 2.50\r\n },\r\n {\"value\": true, \
                 \"key\": \"b\"}\r\n\
                 ]\r\n",
                0,
            ),
            (r#"{"Key":"1","Value":"2.50","expire_at_ms":null} {"key":"b","value":"true"}"#, 0),
            (
                r#"[{"key":"1","value":"2.50","note":{"a":[]}}][][{"key":"b","value":"true","note":1}]"#,
                1,
            ),
        ] {
            let (pairs, found, bad) = read(text.as_bytes(), Jsonl, Options::default());
            assert_eq!((pairs, bad), (vec![pair("1", "2.50"), pair("b", "true")], None), "{text}");
            assert_eq!(found.0.len(), warnings, "{text}");
        }
    }

    #[test]
    fn invalid_record_is_rejected_with_line_number() {
        assert_rejected(
            Jsonl,
            &[
                (
                    b"{\"key\":\"a\",\n\"value\":\"1\"}\n\n{\"key\":\"b\",\"vlaue\":\"1\"}\n{}\n",
                    4,
                    "vlaue",
                ),
                (b"{", 1, "invalid JSON"),
                (b"\n{\"key\":\"a\n{\"key\":\"b\",\"value\":\"\"}\n", 2, "invalid JSON"),
                (b"[\n{\"key\":\"a\",\"value\":\"\"},\n", 1, "never closed"),
                (b"[\n[\"a\",\"1\"]]", 2, "expected an object"),
                (b"{\"data\":[{\"key\":\"a\",\"value\":\"\"}]}", 1, "\"data\""),
                (b"{\"key\":\"a\",\"value\":null}", 1, "null"),
                (b"{\"key\":\"a\",\"value\":{}}", 1, "tojson"),
                (b"{\"key_hex\":\"61\",\"value\":\"\"}", 1, "0x"),
                (b"{\"key_hex\":\"0x61\",\"key\":\"a\",\"value\":\"\"}", 1, "two forms"),
                (br#"{"key":"a","value":"","ttl":60}"#, 1, "expiry time from \"ttl\""),
                (br#"{"key":"a","value":"","expire_at_ms":1769850900}"#, 1, "before 2001"),
            ],
        );
    }
}
