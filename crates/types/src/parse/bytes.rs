//! Parses binary data from text: escaped keys, hexadecimal strings and URL encoding.

/// Parses a key given as text with escapes (see [`unescape`]) or as hexadecimal with a `0x` prefix.
///
/// # Errors
/// Returns a message that identifies the invalid part and shows the correct syntax.
pub fn key(text: &str) -> Result<Vec<u8>, String> {
    let Some(digits) = text.strip_prefix("0x") else { return unescape(text) };
    hex::decode(digits).ok().filter(|key| !key.is_empty()).ok_or_else(|| {
        format!(
            "\"{text}\" is not hexadecimal; to use it as a literal key, write \\x30{}",
            &text[1..]
        )
    })
}

/// Decodes the escape sequences in `text`: `\xNN`, three octal digits as in logs and protobuf's
/// text format (`\000`), a lone `\0`, and C escapes such as `\n`.
///
/// # Errors
/// Returns a message that quotes the unknown or ambiguous escape sequence.
pub fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        out.extend_from_slice(&rest.as_bytes()[..at]);
        let (byte, length) = escaped(&rest[at + 1..])?;
        out.push(byte);
        rest = &rest[at + 1 + length..];
    }
    out.extend_from_slice(rest.as_bytes());
    Ok(out)
}

/// Decodes one escape sequence from the text after its backslash. Returns the byte and the length
/// consumed.
fn escaped(text: &str) -> Result<(u8, usize), String> {
    let Some(first) = text.chars().next() else {
        return Err("trailing backslash: write \\\\ for a literal backslash".to_owned());
    };

    let byte = match first {
        '\\' | '"' | '\'' => first as u8,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'a' => 0x07,
        'b' => 0x08,
        'v' => 0x0b,
        'f' => 0x0c,
        'x' => {
            let digits: String = text.chars().skip(1).take(2).collect();
            return match hex::decode(&digits).as_deref() {
                Ok([byte]) => Ok((*byte, 3)),
                _ => Err(format!(
                    "invalid escape \"\\x{digits}\": \\x must be followed by two hexadecimal digits"
                )),
            };
        }
        '0'..='9' => {
            let digits: String = text.chars().take(3).take_while(char::is_ascii_digit).collect();
            return match (digits.as_str(), u8::from_str_radix(&digits, 8)) {
                ("0", _) => Ok((0, 1)),
                (_, Ok(byte)) if digits.len() == 3 => Ok((byte, 3)),
                _ => Err(format!(
                    "invalid escape \"\\{digits}\": use three octal digits (\\000 to \\377), or \
                     \\x and two hexadecimal digits"
                )),
            };
        }
        other => {
            return Err(format!(
                "unknown escape \"\\{other}\": write \\\\ for a literal backslash"
            ));
        }
    };
    Ok((byte, 1))
}

/// Percent-decodes a URL path segment or query value. `+` decodes to a space, as in HTML forms.
/// Invalid `%` sequences are kept literally.
pub fn from_url(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        let pair = after.get(..2).and_then(|pair| hex::decode(pair).ok());
        rest = match (first, pair) {
            (b'%', Some(byte)) => {
                out.extend(byte);
                &after[2..]
            }
            _ => {
                out.push(if *first == b'+' { b' ' } else { *first });
                after
            }
        };
    }
    out
}

/// Returns the decoded name-value pairs of a URL query string.
pub fn from_query(query: &str) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (from_url(name), from_url(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_key_syntaxes() {
        for (text, bytes) in [
            ("hello", &b"hello"[..]),
            ("", b""),
            ("0x00fFa1", &[0, 0xff, 0xa1]),
            ("a\\x00\\n\\0\\\\", b"a\0\n\0\\"),
            ("a\\000b", b"a\0b"),
            ("t\\200\\000\\377", &[b't', 0x80, 0, 0xff]),
            ("\\0é\\a\\b\\v\\f", b"\0\xc3\xa9\x07\x08\x0b\x0c"),
            ("grün", "grün".as_bytes()),
        ] {
            assert_eq!(key(text).as_deref(), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_and_ambiguous_keys() {
        for text in [
            "0xabc", "0xzz", "0x", "0x+1", "a\\", "a\\q", "a\\x4", "\\xgg", "\\xé1", "\\01", "\\1",
            "\\400", "\\089", "\\é",
        ] {
            assert!(key(text).is_err(), "{text}");
        }
    }

    #[test]
    fn url_decoding_handles_arbitrary_bytes() {
        assert_eq!(from_url("a%FF%00%2b+b"), b"a\xff\0+ b");
        assert_eq!(from_url("100%"), b"100%");
        assert_eq!(from_url("%zz%4"), b"%zz%4");
        assert_eq!(from_url("é"), "é".as_bytes());
        let query: Vec<_> = from_query("key=%FF&end_key=&limit=2&x&").collect();
        let pair = |name: &str, value: &[u8]| (name.as_bytes().to_vec(), value.to_vec());
        let expected =
            [pair("key", b"\xff"), pair("end_key", b""), pair("limit", b"2"), pair("x", b"")];
        assert_eq!(query, expected);
    }
}
