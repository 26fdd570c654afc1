//! `LIKE`.
//!
//! The wildcards `%` split a pattern into segments, each of which matches a fixed number of
//! characters. The first segment must match at the start of the text, and the last at the end. For
//! the others, the leftmost match is always as good as any later one. Matching therefore never
//! revisits a segment, and takes at most one step per pair of text and pattern characters.

use memchr::memmem::Finder;
use mysql_types::collation::{LikeRules, characters};

use super::cache::{self, Compiled};
use crate::context::Context;
use crate::expr::kernel::CallSite;
use crate::{Error, Result};

/// The cost of comparing two characters, relative to reading a byte.
const STEP_COST: usize = 8;

enum Pattern {
    /// Segments that match exactly their bytes. A substring search finds them in linear time.
    Literal(Vec<Finder<'static>>),
    General(Vec<Segment>, LikeRules),
}

/// The characters between two `%`. `None` is the wildcard `_`.
type Segment = Vec<Option<char>>;

pub(super) fn like(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &[u8],
    pattern: &[u8],
    escape: i64,
) -> Result<bool> {
    let options = (rules(site)?, escape as u8);
    match &*cache::compiled::<Pattern>(cx, site, pattern, options)? {
        Pattern::Literal(segments) => Ok(match_literal(segments, text).is_some()),
        Pattern::General(segments, rules) => match_general(cx, segments, *rules, text),
    }
}

/// Returns the rules of the call's collation, which TiDB declares in the result type.
pub(super) fn rules(site: &CallSite) -> Result<LikeRules> {
    LikeRules::from_id(site.result.collation_id)
        .map_err(|collation| Error::Unsupported(collation.to_string()))
}

impl Compiled for Pattern {
    /// The rules, and the escape character.
    type Options = (LikeRules, u8);

    fn compile(cx: &mut Context<'_>, pattern: &[u8], options: Self::Options) -> Result<Pattern> {
        let (rules, escape) = options;
        let segment_count = memchr::memchr_iter(b'%', pattern).count() + 1;
        cx.reserve(memory(segment_count, pattern.len()))?;
        let segments = split(&decode(cx, pattern, rules)?, escape.into());
        let literals = segments.iter().map(|segment| literal(segment, rules));
        Ok(match literals.collect() {
            Some(literals) => Pattern::Literal(literals),
            None => Pattern::General(segments, rules),
        })
    }

    fn memory(&self) -> usize {
        match self {
            Pattern::Literal(all) => memory(all.len(), all.iter().map(|s| s.needle().len()).sum()),
            Pattern::General(all, _) => memory(all.len(), all.iter().map(Vec::len).sum()),
        }
    }
}

/// Returns the size of a pattern in either form, with the spare capacity of its vectors.
fn memory(segments: usize, characters: usize) -> usize {
    2 * (segments * size_of::<Finder<'_>>() + characters * size_of::<char>())
}

/// Returns the units that `_` matches.
fn decode(cx: &mut Context<'_>, text: &[u8], rules: LikeRules) -> Result<Vec<char>> {
    cx.reserve(text.len() * size_of::<char>())?;
    let mut units = Vec::with_capacity(text.len());
    if rules == LikeRules::Bytes || text.is_ascii() {
        units.extend(text.iter().copied().map(char::from));
    } else {
        units.extend(characters(text));
    }
    Ok(units)
}

/// Splits a pattern into at least one segment, and resolves its escapes.
fn split(pattern: &[char], escape: char) -> Vec<Segment> {
    let mut segments = Vec::new();
    let mut segment = Vec::new();
    let mut pattern = pattern.iter().copied();
    while let Some(character) = pattern.next() {
        match character {
            // An escape character at the end stands for itself.
            _ if character == escape => segment.push(pattern.next().or(Some(escape))),
            '%' if segment.is_empty() && !segments.is_empty() => {}
            '%' => segments.push(std::mem::take(&mut segment)),
            '_' => segment.push(None),
            _ => segment.push(Some(character)),
        }
    }
    segments.push(segment);
    segments
}

/// Returns a searcher for a segment if only one sequence of bytes matches the segment.
fn literal(segment: &Segment, rules: LikeRules) -> Option<Finder<'static>> {
    let bytes: Vec<u8> = match rules {
        LikeRules::Bytes => {
            segment.iter().map(|unit| Some((*unit)? as u8)).collect::<Option<_>>()?
        }
        // U+FFFD also matches every invalid byte.
        LikeRules::Exact if !segment.contains(&Some(char::REPLACEMENT_CHARACTER)) => {
            segment.iter().copied().collect::<Option<String>>()?.into_bytes()
        }
        _ => return None,
    };
    Some(Finder::new(&bytes).into_owned())
}

fn match_literal(segments: &[Finder<'_>], text: &[u8]) -> Option<()> {
    let [first, middle @ .., last] = segments else {
        return (segments[0].needle() == text).then_some(());
    };
    let mut text = text.strip_prefix(first.needle())?.strip_suffix(last.needle())?;
    for segment in middle {
        text = &text[segment.find(text)? + segment.needle().len()..];
    }
    Some(())
}

fn match_general(
    cx: &mut Context<'_>,
    segments: &[Segment],
    rules: LikeRules,
    text: &[u8],
) -> Result<bool> {
    let text = decode(cx, text, rules)?;
    // Returns how many leading characters of a segment match a text.
    let matched = |segment: &Segment, text: &[char]| {
        let is_match =
            |(unit, c): &(&Option<char>, &char)| unit.is_none_or(|u| rules.is_match(u, **c));
        segment.iter().zip(text).take_while(is_match).count()
    };

    // The first and last segments are anchored at the ends of the text.
    let [first, middle @ .., last] = segments else {
        return Ok(text.len() == segments[0].len() && matched(&segments[0], &text) == text.len());
    };
    let Some(end) = text.len().checked_sub(last.len()) else { return Ok(false) };
    if matched(first, &text[..end]) < first.len() || matched(last, &text[end..]) < last.len() {
        return Ok(false);
    }

    // Match each middle segment at its earliest position.
    let mut rest = &text[first.len()..end];
    for segment in middle {
        loop {
            if rest.len() < segment.len() {
                return Ok(false);
            }
            let steps = matched(segment, rest);
            cx.work((steps + 1) * STEP_COST)?;
            if steps == segment.len() {
                break;
            }
            rest = &rest[1..];
        }
        rest = &rest[segment.len()..];
    }
    Ok(true)
}
