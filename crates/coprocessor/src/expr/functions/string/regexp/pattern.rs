//! Compilation of a regular expression, and the limits on its cost.
//!
//! The `regex` crate searches in time proportional to the size of the pattern times the length of
//! the text, but it cannot be interrupted. This module therefore limits both the compiled size and
//! that product. The deadline is checked between searches.

use regex::{Regex, RegexBuilder};

use super::error;
use super::syntax::{self, TOO_DEEP, TOO_LARGE, Translation};
use crate::context::Context;
use crate::expr::functions::string::cache::Compiled;
use crate::{Error, Result};

/// The longest pattern. Its syntax trees take up to 64 MiB.
const PATTERN_BYTES_MAX: usize = 64 << 10;
const SYNTAX_BYTES_PER_BYTE: usize = 1 << 10;
/// The size limits with which compilation is tried, in order. The crate does not report the size of
/// a compiled pattern, so the first limit that suffices stands in for it. The last one admits about
/// 300 Unicode classes such as `\pL`, or 100,000 literal characters.
const SIZE_LIMITS: [usize; 4] = [32 << 10, 256 << 10, 2 << 20, 16 << 20];
/// The limit applies to a forward and a reverse automaton, and to the search cache of each.
const SIZES_PER_PATTERN: usize = 4;
/// The backtracker's visited set, which does not count towards the size limit.
const BACKTRACKER_BYTES: usize = 256 << 10;
/// The limit on pattern items times text bytes. It admits 170 items on the largest row that TiDB
/// stores by default, 6 MiB. At 10 ns per step, a search then takes at most 11 s.
const SEARCH_STEPS_MAX: usize = 1 << 30;

/// A compiled regular expression.
pub(super) struct Pattern {
    pub(super) regex: Regex,
    /// The number of capture groups, without the whole match.
    pub(super) groups: usize,
    items: usize,
    memory: usize,
}

/// The flags of a match type.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Flags([bool; 3]);

impl Flags {
    const LETTERS: [u8; 3] = *b"ims";

    /// Parses a match type. `ignores_case` is the default of the collation.
    pub(super) fn parse(match_type: &[u8], ignores_case: bool) -> Result<Flags> {
        let mut flags = [ignores_case, false, false];
        for letter in match_type {
            match Flags::LETTERS.iter().position(|known| known == letter) {
                Some(nth) => flags[nth] = true,
                None if *letter == b'c' => flags[0] = false,
                None => return Err(error("Invalid match type")),
            }
        }
        Ok(Flags(flags))
    }

    /// Returns the group that sets these flags. TiDB's errors quote it as part of the pattern.
    fn prefix(self) -> String {
        let set = Flags::LETTERS.iter().zip(self.0).filter(|(_, is_set)| *is_set);
        let letters: String = set.map(|(letter, _)| char::from(*letter)).collect();
        if letters.is_empty() { letters } else { format!("(?{letters})") }
    }
}

impl Pattern {
    /// Charges the budget for one search through `bytes` of text.
    ///
    /// # Errors
    /// Rejects a search that could overrun the deadline for long.
    pub(super) fn charge_search(&self, cx: &mut Context<'_>, bytes: usize) -> Result<()> {
        let items = self.items;
        let steps = self.items.saturating_mul(bytes);
        if steps > SEARCH_STEPS_MAX {
            let what = format!("matching {bytes} bytes with a regular expression of {items} items");
            return Err(Error::Unsupported(what));
        }
        cx.work(steps)
    }
}

impl Compiled for Pattern {
    /// The flags, and the number of groups that capture their text.
    type Options = (Flags, usize);

    fn compile(cx: &mut Context<'_>, pattern: &[u8], options: Self::Options) -> Result<Pattern> {
        let (flags, captured) = options;
        let reject = |problem, part: &[u8]| {
            // The message has room for only a few characters.
            error(&syntax::message(problem, &String::from_utf8_lossy(&part[..part.len().min(256)])))
        };
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(reject(TOO_LARGE, pattern));
        }
        let source = str::from_utf8(pattern)
            .map_err(|invalid| reject("invalid UTF-8", &pattern[invalid.valid_up_to()..]))?;
        let source = flags.prefix() + source;
        let syntax_bytes = source.len() * SYNTAX_BYTES_PER_BYTE;
        cx.reserve(syntax_bytes)?;
        let Translation { pattern, groups, items } =
            syntax::translate(&source, captured).map_err(|message| error(&message))?;

        for limit in SIZE_LIMITS {
            // To find groups, the slowest engine keeps two tables of their offsets for each state.
            let states = limit / size_of::<[usize; 3]>();
            let offsets = 2 * states * (captured + 1) * size_of::<[usize; 2]>();
            let memory = SIZES_PER_PATTERN * limit + BACKTRACKER_BYTES + offsets;
            cx.reserve(syntax_bytes + memory)?;
            match RegexBuilder::new(&pattern).size_limit(limit).dfa_size_limit(limit).build() {
                Ok(regex) => return Ok(Pattern { regex, groups, items, memory }),
                Err(regex::Error::CompiledTooBig(_)) => {}
                // A translated pattern is valid, so only the crate's nesting limit remains.
                Err(_) => return Err(reject(TOO_DEEP, source.as_bytes())),
            }
        }
        Err(reject(TOO_LARGE, source.as_bytes()))
    }

    fn memory(&self) -> usize {
        self.memory
    }
}
