//! Functions that return a part of a string: `LTRIM`, `RTRIM`, `RIGHT` and `SUBSTRING`.
//!
//! TiDB reads an unsigned position or length as signed, so these functions do too.

use std::ops::Range;

use super::repair;
use crate::Result;
use crate::context::Context;
use crate::expr::kernel::Optional;

pub(super) fn ltrim(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| **byte == b' ').count()..]
}

pub(super) fn rtrim(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1)]
}

pub(super) fn right(bytes: &[u8], count: i64) -> &[u8] {
    &bytes[suffix(bytes.len(), count)]
}

pub(super) fn right_utf8(cx: &mut Context<'_>, text: &[u8], count: i64) -> Result<String> {
    select_characters(cx, text, |len| suffix(len, count))
}

pub(super) fn substring(bytes: &[u8], position: i64, count: Optional<i64>) -> &[u8] {
    &bytes[span(bytes.len(), position, count.0)]
}

pub(super) fn substring_utf8(
    cx: &mut Context<'_>,
    text: &[u8],
    position: i64,
    count: Optional<i64>,
) -> Result<String> {
    select_characters(cx, text, |len| span(len, position, count.0))
}

/// Returns the characters in the range that `select` derives from the number of characters.
fn select_characters(
    cx: &mut Context<'_>,
    text: &[u8],
    select: impl FnOnce(usize) -> Range<usize>,
) -> Result<String> {
    let text = repair(cx, text)?;
    if text.is_ascii() {
        return Ok(text[select(text.len())].into());
    }
    let range = select(text.chars().count());
    Ok(text.chars().skip(range.start).take(range.len()).collect())
}

/// Returns the last `count` of `len` units.
fn suffix(len: usize, count: i64) -> Range<usize> {
    len.saturating_sub(usize::try_from(count).unwrap_or(0))..len
}

/// Returns `count` of `len` units from `position` on. The first unit has position 1, and the last
/// has position -1.
fn span(len: usize, position: i64, count: Option<i64>) -> Range<usize> {
    let len = len as i64;
    let start = if position < 0 { len + position } else { position - 1 };
    let end = count.map_or(len, |count| start.saturating_add(count).min(len));

    if start >= 0 && start < end { start as usize..end as usize } else { 0..0 }
}
