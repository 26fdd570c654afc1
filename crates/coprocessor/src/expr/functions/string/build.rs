//! Functions that build a new string: `CONCAT`, `CONCAT_WS`, `SPACE`, `REPLACE`, `REVERSE` and
//! `HEX`. Each one that can inflate its input computes the result's length before it allocates.

use memchr::memmem::Finder;

use super::repair;
use crate::Result;
use crate::context::Context;
use crate::expr::kernel::Rest;

/// The longest result of `SPACE`. Beyond it, TiDB returns NULL without a warning.
const SPACES_MAX: usize = 1 << 24;

pub(super) fn concat<'v>(
    cx: &mut Context<'_>,
    parts: Rest<'v, &'v [u8]>,
) -> Result<Option<Vec<u8>>> {
    // The parts before a NULL can already exceed the limit, which raises a warning.
    let len = parts.iter().map_while(|part| part.map(<[u8]>::len)).sum();
    if !cx.reserve_result("concat", len)? || parts.iter().any(|part| part.is_none()) {
        return Ok(None);
    }
    Ok(Some(join(parts.iter().flatten(), b"", len)))
}

pub(super) fn concat_ws<'v>(
    cx: &mut Context<'_>,
    separator: &[u8],
    parts: Rest<'v, &'v [u8]>,
) -> Result<Option<Vec<u8>>> {
    let parts = parts.iter().flatten();
    let len: usize = parts.clone().map(|part| part.len() + separator.len()).sum();
    let len = len.saturating_sub(separator.len());
    Ok(cx.reserve_result("concat_ws", len)?.then(|| join(parts, separator, len)))
}

pub(super) fn space(cx: &mut Context<'_>, count: i64) -> Result<Option<Vec<u8>>> {
    let len = usize::try_from(count).unwrap_or(0);
    if len > SPACES_MAX && len as u64 <= cx.max_allowed_packet() {
        return Ok(None);
    }
    Ok(cx.reserve_result("space", len)?.then(|| vec![b' '; len]))
}

/// Matches bytes in every collation. TiDB does not limit the result, but MySQL does, and a store
/// must.
pub(super) fn replace(
    cx: &mut Context<'_>,
    text: &[u8],
    from: &[u8],
    to: &[u8],
) -> Result<Option<Vec<u8>>> {
    if from.is_empty() {
        return Ok(Some(text.into()));
    }
    let finder = Finder::new(from);
    let count = finder.find_iter(text).count();
    let len = (text.len() - count * from.len()).saturating_add(count.saturating_mul(to.len()));
    if text.len() < len && !cx.reserve_result("replace", len)? {
        return Ok(None);
    }
    let mut start = 0;
    let kept = finder.find_iter(text).chain([text.len()]).map(|end| {
        let part = &text[start..end];
        start = end + from.len();
        part
    });
    Ok(Some(join(kept, to, len)))
}

pub(super) fn reverse(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().rev().copied().collect()
}

pub(super) fn reverse_utf8(cx: &mut Context<'_>, text: &[u8]) -> Result<Vec<u8>> {
    let mut reversed = repair(cx, text)?.chars().rev().collect::<String>().into_bytes();
    // TiDB reverses in place, so it drops what the replacement characters add to the length.
    reversed.truncate(text.len());
    Ok(reversed)
}

pub(super) fn hex(cx: &mut Context<'_>, bytes: &[u8]) -> Result<Vec<u8>> {
    cx.reserve(bytes.len() * 2)?;
    let digit = |nibble: u8| b"0123456789ABCDEF"[usize::from(nibble)];
    Ok(bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 0xf)]).collect())
}

/// Joins `parts` into a string whose length is known to be `len`.
fn join<'a>(parts: impl Iterator<Item = &'a [u8]>, separator: &[u8], len: usize) -> Vec<u8> {
    let mut joined = Vec::with_capacity(len);
    for (nth, part) in parts.enumerate() {
        if nth > 0 {
            joined.extend_from_slice(separator);
        }
        joined.extend_from_slice(part);
    }
    joined
}
