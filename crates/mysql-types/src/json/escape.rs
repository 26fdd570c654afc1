//! Removes the quotes and the escape sequences of JSON strings.

use std::borrow::Cow;

use super::{Json, JsonError, JsonValue};

/// The treatment of a `\u` escape that is half of a surrogate pair and lacks the other half.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Surrogates {
    /// The escape becomes a replacement character. Documents use this rule.
    Replace,
    /// The escape is an error, unless another `\u` escape follows. The two then become one
    /// replacement character. Paths and JSON_UNQUOTE use this rule.
    Reject,
}

impl<'a> Json<'a> {
    /// Returns the text from which TiDB casts the value to a date or a time.
    ///
    /// A string yields its contents, which are unquoted once more if they have quotes of their own.
    /// Any other value yields its text form.
    pub fn unquote(self) -> Result<Cow<'a, [u8]>, JsonError> {
        match self.value() {
            JsonValue::String([b'"', inside @ .., b'"']) => unescape(inside, Surrogates::Reject),
            JsonValue::String(bytes) => Ok(bytes.into()),
            _ => Ok(self.to_string().into_bytes().into()),
        }
    }

    /// Implements JSON_UNQUOTE. A text in quotes must be a JSON string, and any other text is
    /// returned unchanged. The result is never longer than `text`.
    pub fn unquote_text(text: &'a [u8]) -> Result<Cow<'a, [u8]>, JsonError> {
        match text {
            [b'"', inside @ .., b'"'] if Json::is_valid_text(text) => {
                unescape(inside, Surrogates::Reject)
            }
            [b'"', .., b'"'] => Err(JsonError::InvalidText),
            _ => Ok(text.into()),
        }
    }
}

/// Decodes the text between two quotes. An unknown escape stands for its second character.
pub(super) fn unescape(
    mut text: &[u8],
    surrogates: Surrogates,
) -> Result<Cow<'_, [u8]>, JsonError> {
    if !text.contains(&b'\\') {
        return Ok(text.into());
    }

    let mut output = Vec::with_capacity(text.len());
    while let Some(&byte) = text.split_off_first() {
        if byte != b'\\' {
            output.push(byte);
            continue;
        }
        match *text.split_off_first().ok_or(JsonError::UnclosedString)? {
            b'b' => output.push(0x08),
            b'f' => output.push(0x0c),
            b'n' => output.push(b'\n'),
            b'r' => output.push(b'\r'),
            b't' => output.push(b'\t'),
            b'u' => output.extend(unicode(&mut text, surrogates)?.encode_utf8(&mut [0; 4]).bytes()),
            other => output.push(other),
        }
    }
    Ok(output.into())
}

/// Consumes the digits of a `\u` escape, and the second escape of a surrogate pair.
fn unicode(text: &mut &[u8], surrogates: Surrogates) -> Result<char, JsonError> {
    let digits = &text[..text.len().min(4)];
    let invalid = || JsonError::InvalidUnicode(String::from_utf8_lossy(digits).into());
    let first = code_unit(digits).ok_or_else(invalid)?;
    *text = &text[4..];
    if let Some(character) = char::from_u32(first.into()) {
        return Ok(character);
    }
    let second = text.strip_prefix(b"\\u").and_then(code_unit);
    let pair = second.and_then(|second| char::decode_utf16([first, second]).next()?.ok());
    if pair.is_some() || surrogates == Surrogates::Reject {
        second.ok_or_else(invalid)?;
        *text = &text[6..];
    }
    Ok(pair.unwrap_or(char::REPLACEMENT_CHARACTER))
}

fn code_unit(text: &[u8]) -> Option<u16> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.get(..4)?.iter().try_fold(0, |high, byte| Some(high << 4 | digit(byte)? as u16))
}
