//! The text form of JSON values, as TiDB prints it.

use std::fmt::{self, Write};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;

use super::{Json, JsonBuf, JsonValue};
use crate::{Duration, Fsp, float};

impl fmt::Display for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = |index| if index == 0 { "" } else { ", " };
        match self.value() {
            JsonValue::Null => f.write_str("null"),
            JsonValue::Bool(value) => write!(f, "{value}"),
            JsonValue::Int(value) => write!(f, "{value}"),
            JsonValue::Uint(value) => write!(f, "{value}"),
            JsonValue::Double(value) => write_double(value, f),
            JsonValue::String(bytes) => write_string(bytes, f),
            JsonValue::Time(time) => write!(f, "\"{time}\""),
            JsonValue::Duration(value) => {
                write!(f, "\"{}\"", Duration::from_nanos(value.to_nanos(), Fsp::MAX))
            }
            JsonValue::Opaque { type_code, bytes } => {
                write!(f, "\"base64:type{type_code}:{}\"", Base64Display::new(bytes, &STANDARD))
            }
            JsonValue::Array(array) => {
                f.write_char('[')?;
                for (index, element) in array.iter().enumerate() {
                    f.write_str(separator(index))?;
                    fmt::Display::fmt(&element, f)?;
                }
                f.write_char(']')
            }
            JsonValue::Object(object) => {
                f.write_char('{')?;
                for (index, (key, value)) in object.iter().enumerate() {
                    f.write_str(separator(index))?;
                    write_string(key, f)?;
                    f.write_str(": ")?;
                    fmt::Display::fmt(&value, f)?;
                }
                f.write_char('}')
            }
        }
    }
}

impl fmt::Debug for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for JsonBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.as_json(), f)
    }
}

/// Prints the shortest digits that identify `value`, always with a point or an exponent.
fn write_double(value: f64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if value != 0.0 && !(1e-15..1e15).contains(&value.abs()) {
        f.write_str(&float::scientific(value))
    } else if value.fract() == 0.0 {
        write!(f, "{value}.0")
    } else {
        f.write_str(&float::positional(value))
    }
}

/// Quotes a string. Each byte that is not valid UTF-8 becomes an escaped replacement character.
fn write_string(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_char('"')?;
    for chunk in bytes.utf8_chunks() {
        // 0xe2 is the first byte of both line separators.
        let may_need_escape = |byte: u8| matches!(byte, b'"' | b'\\' | ..b' ' | 0xe2);
        let text = chunk.valid();
        let (plain, rest) =
            text.split_at(text.bytes().position(may_need_escape).unwrap_or(text.len()));
        f.write_str(plain)?;

        for character in rest.chars() {
            match character {
                '"' | '\\' => write!(f, "\\{character}"),
                '\u{8}' => f.write_str("\\b"),
                '\u{c}' => f.write_str("\\f"),
                '\n' => f.write_str("\\n"),
                '\r' => f.write_str("\\r"),
                '\t' => f.write_str("\\t"),
                '\0'..' ' | '\u{2028}' | '\u{2029}' => write!(f, "\\u{:04x}", u32::from(character)),
                _ => f.write_char(character),
            }?;
        }
        for _ in chunk.invalid() {
            f.write_str("\\ufffd")?;
        }
    }
    f.write_char('"')
}
