//! Functions that depend on a character set: `UPPER`, `LOWER`, and the conversions that TiDB adds
//! wherever text meets a binary string.

use std::borrow::Cow;

use mysql_types::collation::{Charset, characters};

use crate::Result;
use crate::context::{Context, sql_error};
use crate::expr::kernel::CallSite;

const INVALID_CHARACTER: i32 = 1300;
const CANNOT_CONVERT: i32 = 3854;

pub(super) fn upper(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<Vec<u8>> {
    if text.is_ascii() {
        return Ok(text.to_ascii_uppercase());
    }
    map_case(cx, site, text, Charset::to_upper)
}

pub(super) fn lower(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<Vec<u8>> {
    if text.is_ascii() {
        return Ok(text.to_ascii_lowercase());
    }
    map_case(cx, site, text, Charset::to_lower)
}

/// Encodes text in the character set of the operand. A character outside that set makes the result
/// NULL, because TiKV does not fail there (see [`Context::downgrade`]).
pub(super) fn to_binary<'a>(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &'a [u8],
) -> Result<Option<Cow<'a, [u8]>>> {
    cx.reserve(text.len() * 4)?;
    let charset = site.operands[0].charset();
    let encoded = charset.encode(text).inspect_err(|invalid| {
        let hex = hex::encode_upper(invalid);
        cx.warn(INVALID_CHARACTER, format_args!("Invalid {charset} character string: '{hex}'"));
    });
    Ok(encoded.ok())
}

/// Decodes bytes in the character set of the result. TiDB itself tolerates invalid bytes in a
/// `CAST`, but its test suite expects a store to fail.
pub(super) fn from_binary<'a>(
    cx: &mut Context<'_>,
    site: &CallSite,
    bytes: &'a [u8],
) -> Result<Cow<'a, [u8]>> {
    cx.reserve(bytes.len() * 2)?;
    let charset = site.result.charset();
    charset.decode(bytes).ok_or_else(|| {
        let message =
            format!("Cannot convert string '{}' from binary to {charset}", excerpt(bytes));
        sql_error(CANNOT_CONVERT, message)
    })
}

fn map_case(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &[u8],
    map: fn(Charset, char) -> char,
) -> Result<Vec<u8>> {
    cx.reserve(text.len() * char::REPLACEMENT_CHARACTER.len_utf8())?;
    let charset = site.operands[0].charset();
    Ok(characters(text).map(|character| map(charset, character)).collect::<String>().into_bytes())
}

/// Returns the first bytes of a string as MySQL quotes them in an error.
fn excerpt(bytes: &[u8]) -> String {
    const QUOTED_BYTES: usize = 6;
    let quoted = bytes.iter().take(QUOTED_BYTES).map(|byte| match byte {
        b' '..=b'~' => char::from(*byte).into(),
        0x7f => String::new(),
        _ => format!("\\x{byte:02X}"),
    });
    quoted.chain((bytes.len() > QUOTED_BYTES).then(|| "...".into())).collect()
}
