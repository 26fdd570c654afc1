//! `REGEXP`, `REGEXP_LIKE`, `REGEXP_INSTR`, `REGEXP_SUBSTR` and `REGEXP_REPLACE`.
//!
//! TiDB pushes these functions down only for text, never for binary strings. A start position cuts
//! off the text before it, so `^` matches at that position.
//!
//! An invalid operand can be an error even if another operand is NULL. The functions therefore take
//! NULLs, and check their operands in TiDB's order.

mod pattern;
mod syntax;

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use mysql_types::collation::is_case_insensitive;
use regex::Matches;

use super::{cache, char_count, repair};
use crate::context::Context;
use crate::expr::kernel::{CallSite, Mode, Optional};
use crate::expr::operands::{REGEXP_ERROR, in_regexp_error, regexp_error};
use crate::{Error, Result};

use pattern::{Flags, Pattern};

/// A replacement can refer to the whole match and to the first nine groups.
const REFERENCES: usize = 10;

type Text<'a> = Option<&'a [u8]>;
type Number = Optional<Option<i64>>;
/// A pattern whose error is not due yet. It is `None` if the match type is NULL.
type Deferred = Result<Option<Rc<Pattern>>>;

/// Unwraps an operand, or returns NULL from the function.
macro_rules! not_null {
    ($operand:expr) => {
        match $operand {
            Some(value) => value,
            None => return Ok(None),
        }
    };
}

pub(super) fn like(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: Text<'_>,
    pattern: Text<'_>,
    match_type: Optional<Text<'_>>,
) -> Result<Option<bool>> {
    let (text, pattern) = not_null!(begin(cx, site, text, pattern, &[], match_type, 0)?);
    let pattern = not_null!(pattern?);
    let text = repair(cx, text)?;
    pattern.charge_search(cx, text.len())?;
    Ok(Some(pattern.regex.is_match(&text)))
}

#[allow(clippy::too_many_arguments, reason = "each SQL operand is a parameter")]
pub(super) fn instr(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: Text<'_>,
    pattern: Text<'_>,
    position: Number,
    occurrence: Number,
    return_option: Number,
    match_type: Optional<Text<'_>>,
) -> Result<Option<i64>> {
    let position = or(position, 1);
    let occurrence = or(occurrence, 1);
    let return_option = or(return_option, 0);
    let nulls = [position, occurrence, return_option].map(|number| number.is_none());
    let (text, pattern) = not_null!(begin(cx, site, text, pattern, &nulls, match_type, 0)?);

    let position = not_null!(position);
    // The row-wise form accepts any position in an empty text. The vectorised form accepts none, but
    // TiKV and MySQL accept the first.
    let text = match text {
        [] if site.mode != Mode::Vectorised && position >= 1 => text,
        _ => split(text, position)?.1,
    };

    let occurrence = not_null!(occurrence);
    let return_option = not_null!(return_option);
    if !matches!(return_option, 0 | 1) {
        return Err(error("Incorrect arguments to regexp_instr: return_option must be 1 or 0"));
    }

    let pattern = not_null!(pattern?);
    let Some(found) = find(cx, &pattern, text, occurrence)? else { return Ok(Some(0)) };
    let offset = if return_option == 0 { found.start } else { found.end };
    Ok(Some(position + char_count(&text[..offset]) as i64))
}

pub(super) fn substr<'a>(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: Text<'a>,
    pattern: Text<'_>,
    position: Number,
    occurrence: Number,
    match_type: Optional<Text<'_>>,
) -> Result<Option<&'a [u8]>> {
    let position = or(position, 1);
    let occurrence = or(occurrence, 1);
    let nulls = [position.is_none(), occurrence.is_none()];
    let (text, pattern) = not_null!(begin(cx, site, text, pattern, &nulls, match_type, 0)?);
    let (_, text) = split(text, not_null!(position))?;
    let occurrence = not_null!(occurrence);
    let pattern = not_null!(pattern?);
    Ok(find(cx, &pattern, text, occurrence)?.map(|found| &text[found]))
}

/// Replaces the given occurrence, or all of them for occurrence 0. TiDB does not limit the result,
/// but a store must.
#[allow(clippy::too_many_arguments, reason = "each SQL operand is a parameter")]
pub(super) fn replace(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: Text<'_>,
    pattern: Text<'_>,
    replacement: Text<'_>,
    position: Number,
    occurrence: Number,
    match_type: Optional<Text<'_>>,
) -> Result<Option<Vec<u8>>> {
    let references = pieces(replacement.unwrap_or_default()).map(|piece| match piece {
        Piece::Group(nth) => nth,
        Piece::Literal(_) => 0,
    });
    let captured = references.max().unwrap_or(0);

    let position = or(position, 1);
    let occurrence = or(occurrence, 0);
    let nulls = [replacement.is_none(), position.is_none(), occurrence.is_none()];
    let (text, pattern) = not_null!(begin(cx, site, text, pattern, &nulls, match_type, captured)?);
    let replacement = not_null!(replacement);
    let (skipped, text) = split(text, not_null!(position))?;
    let occurrence = not_null!(occurrence);
    let pattern = not_null!(pattern?);
    let subject = Subject::new(cx, text)?;
    let mut search = Search::new(&pattern, &subject.text);

    let mut out = skipped.to_vec();
    let mut copied = 0;
    let mut next = search.nth(cx, occurrence)?;
    while let Some(found) = next {
        let mut groups = [const { 0..0 }; REFERENCES];
        groups[0] = subject.original(found.clone());
        if captured > 0
            && let Some(captures) = pattern.regex.captures_at(&subject.text, found.start)
        {
            for (group, capture) in groups.iter_mut().zip(captures.iter()) {
                // A group that took no part in the match is empty. TiDB fails with a panic.
                *group = capture.map_or(0..0, |capture| subject.original(capture.range()));
            }
        }

        // Append the text before the match, and then the expanded replacement.
        cx.work(replacement.len())?;
        let expansion = pieces(replacement).map(|piece| match piece {
            Piece::Literal(bytes) => Ok(bytes),
            Piece::Group(nth) if nth <= pattern.groups => Ok(&text[groups[nth].clone()]),
            Piece::Group(_) => Err(unknown_group(site)),
        });
        for part in [Ok(&text[copied..groups[0].start])].into_iter().chain(expansion) {
            if !append(cx, &mut out, part?)? {
                return Ok(None);
            }
        }

        copied = groups[0].end;
        next = if occurrence == 0 { search.nth(cx, 1)? } else { None };
    }
    Ok(append(cx, &mut out, &text[copied..])?.then_some(out))
}

/// A text in the form that a pattern can search.
struct Subject<'a> {
    /// The text with each invalid byte replaced by U+FFFD.
    text: Cow<'a, str>,
    /// The offsets of these replacements in `text`, ascending.
    replacements: Vec<usize>,
}

impl<'a> Subject<'a> {
    /// The number of bytes by which U+FFFD is longer than the byte that it replaces.
    const GROWTH: usize = char::REPLACEMENT_CHARACTER.len_utf8() - 1;

    fn new(cx: &mut Context<'_>, original: &'a [u8]) -> Result<Subject<'a>> {
        let text = repair(cx, original)?;
        let count = (text.len() - original.len()) / Subject::GROWTH;
        let mut replacements = Vec::new();
        if count > 0 {
            cx.reserve(text.len() + count * size_of::<usize>())?;
            replacements.reserve_exact(count);
            let mut offset = 0;
            for chunk in original.utf8_chunks() {
                offset += chunk.valid().len();
                for _ in chunk.invalid() {
                    replacements.push(offset);
                    offset += 1 + Subject::GROWTH;
                }
            }
        }
        Ok(Subject { text, replacements })
    }

    /// Maps a range of the searched text to the original bytes.
    fn original(&self, range: Range<usize>) -> Range<usize> {
        let map =
            |at| at - Subject::GROWTH * self.replacements.partition_point(|start| *start < at);
        map(range.start)..map(range.end)
    }
}

/// The successive matches of a pattern.
struct Search<'a> {
    pattern: &'a Pattern,
    matches: Matches<'a, 'a>,
    len: usize,
    /// The end of the previous match.
    offset: usize,
}

impl<'a> Search<'a> {
    fn new(pattern: &'a Pattern, text: &'a str) -> Search<'a> {
        Search { pattern, matches: pattern.regex.find_iter(text), len: text.len(), offset: 0 }
    }

    /// Returns the `nth` of the remaining matches. Any number below 2 means the first.
    fn nth(&mut self, cx: &mut Context<'_>, nth: i64) -> Result<Option<Range<usize>>> {
        let mut start = 0;
        for _ in 0..nth.max(1) {
            // Each search may read all the remaining text, however short its match is.
            self.pattern.charge_search(cx, self.len - self.offset)?;
            let Some(found) = self.matches.next() else { return Ok(None) };
            start = found.start();
            self.offset = found.end();
        }
        Ok(Some(start..self.offset))
    }
}

/// A part of a replacement.
enum Piece<'a> {
    Literal(&'a [u8]),
    Group(usize),
}

/// Splits a replacement. A backslash makes a digit a group number, and anything else a literal. A
/// backslash at the end is dropped.
fn pieces(mut replacement: &[u8]) -> impl Iterator<Item = Piece<'_>> {
    std::iter::from_fn(move || {
        let literal_len = memchr::memchr(b'\\', replacement).unwrap_or(replacement.len());
        if literal_len > 0 {
            return replacement.split_off(..literal_len).map(Piece::Literal);
        }
        Some(match replacement.split_off(..2)? {
            [_, digit @ b'0'..=b'9'] => Piece::Group(usize::from(digit - b'0')),
            escape => Piece::Literal(&escape[1..]),
        })
    })
}

/// Makes the checks that precede those of the position, and returns the text and the pattern, or
/// `None` if the result is NULL. `nulls` flags the operands between the pattern and the match type.
fn begin<'a>(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: Text<'a>,
    pattern: Text<'_>,
    nulls: &[bool],
    match_type: Optional<Text<'_>>,
    captured: usize,
) -> Result<Option<(&'a [u8], Deferred)>> {
    let pattern = not_null!(pattern);
    let match_type = or(match_type, b"");
    let mut compile =
        || match_type.map(|flags| compile(cx, site, pattern, flags, captured)).transpose();

    let is_constant = |nth: usize| site.origins.get(nth).is_none_or(|origin| !origin.has_columns);
    let operand_nulls = [text.is_none(), false].into_iter().chain(nulls.iter().copied());
    let mut null_operands = operand_nulls.enumerate().filter(|(_, is_null)| *is_null).peekable();
    let has_null = null_operands.peek().is_some() || match_type.is_none();

    // The vectorised form compiles a constant pattern first, unless a constant is NULL.
    let is_early = is_constant(1)
        && is_constant(2 + nulls.len())
        && !null_operands.any(|(nth, _)| is_constant(nth));
    let early = match (site.mode, is_early.then(&mut compile)) {
        (Mode::Vectorised, Some(Err(error))) => return Err(error),
        (Mode::Vectorised | Mode::Fallback, None | Some(Ok(_))) if has_null => return Ok(None),
        (_, early) => early,
    };

    let text = not_null!(text);
    if pattern.is_empty() && site.mode != Mode::Vectorised {
        return Err(empty_pattern());
    }
    Ok(Some((text, early.unwrap_or_else(compile))))
}

fn or<T>(operand: Optional<Option<T>>, default: T) -> Option<T> {
    operand.0.unwrap_or(Some(default))
}

fn compile(
    cx: &mut Context<'_>,
    site: &CallSite,
    pattern: &[u8],
    match_type: &[u8],
    captured: usize,
) -> Result<Rc<Pattern>> {
    if pattern.is_empty() {
        return Err(empty_pattern());
    }
    // TiDB declares the call's collation in the result type, but only with its new collations.
    let declared = site.result.collation_id;
    let collation_id = if declared < 0 { declared } else { site.operands[0].collation_id };
    let flags = Flags::parse(match_type, is_case_insensitive(collation_id))?;
    cache::compiled(cx, site, pattern, (flags, captured))
}

/// Splits `text` before the character at `position`, which starts at 1.
fn split(text: &[u8], position: i64) -> Result<(&[u8], &[u8])> {
    if position != 1 && !(1..=char_count(text) as i64).contains(&position) {
        return Err(out_of_bounds());
    }
    // TiDB skips characters by their first byte alone, even in invalid text.
    let skip = |at: usize| Some(at + (text.get(at)?.leading_ones() as usize).max(1));
    let offset = (1..position).try_fold(0, |at, _| skip(at));
    offset.and_then(|offset| text.split_at_checked(offset)).ok_or_else(out_of_bounds)
}

/// Returns the bytes of `text` that the given occurrence of a pattern covers.
fn find(
    cx: &mut Context<'_>,
    pattern: &Pattern,
    text: &[u8],
    occurrence: i64,
) -> Result<Option<Range<usize>>> {
    let subject = Subject::new(cx, text)?;
    let found = Search::new(pattern, &subject.text).nth(cx, occurrence)?;
    Ok(found.map(|found| subject.original(found)))
}

/// Appends to the result of `REGEXP_REPLACE`. Returns false if the result exceeds its limit.
fn append(cx: &mut Context<'_>, out: &mut Vec<u8>, part: &[u8]) -> Result<bool> {
    let len = out.len() + part.len();
    let limit = usize::try_from(cx.max_allowed_packet()).unwrap_or(usize::MAX);
    if out.capacity().min(limit) < len {
        let capacity = (2 * out.len()).min(limit).max(len);
        if !cx.reserve_result("regexp_replace", capacity)? {
            return Ok(false);
        }
        out.reserve_exact(capacity - out.len());
    }
    out.extend_from_slice(part);
    Ok(true)
}

/// The vectorised form wraps this error twice.
fn unknown_group(site: &CallSite) -> Error {
    match error("Substitution number is out of range") {
        inner if site.mode == Mode::Vectorised => {
            in_regexp_error(REGEXP_ERROR, &inner.to_string(), false)
        }
        inner => inner,
    }
}

fn empty_pattern() -> Error {
    error("Empty pattern is invalid")
}

fn out_of_bounds() -> Error {
    error("Index out of bounds in regular expression search")
}

/// Returns an error that quotes 64 characters of its cause.
fn error(cause: &str) -> Error {
    regexp_error(format_args!("{cause:.64}"))
}
