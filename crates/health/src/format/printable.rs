//! Decides which non-ASCII characters of a key are shown, and which are escaped.
//!
//! Text in any script must look as it was typed, but no character may hide, or change the text around
//! the key. A combining mark is therefore shown only on a character that is itself shown. An
//! invisible joiner is shown only where it changes the glyphs, as in domain names (RFC 5892).

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use icu_properties::props::{
    BinaryProperty as _, CanonicalCombiningClass, DefaultIgnorableCodePoint, EmojiModifier,
    EnumeratedProperty as _, ExtendedPictographic, GeneralCategory, JoiningType,
};

const NON_JOINER: char = '\u{200c}';
const JOINER: char = '\u{200d}';
const TEXT_STYLE: char = '\u{fe0e}';
const EMOJI_STYLE: char = '\u{fe0f}';

/// The marks on one character. Tibetan and Burmese need up to six, and more would cover other lines.
const MARKS_MAX: u8 = 6;

/// The classes of characters. 0 is left for the cache.
const HIDDEN: u8 = 1;
const VISIBLE: u8 = 2;
const ATTACHED: u8 = 3;

/// The last character that was shown, with the marks that are attached to it.
#[derive(Default)]
pub(super) struct Cluster {
    base: char,
    /// The last mark, or else the base.
    last: char,
    marks: u8,
    /// The offset after `last`. 0 until a character is shown.
    end: usize,
}

impl Cluster {
    /// Returns the length of the character at the offset `at`, if it is not ASCII and can be shown.
    /// Calls must be in order of offset.
    #[inline]
    pub(super) fn show(&mut self, bytes: &[u8], at: usize) -> Option<usize> {
        let c = first_wide_char(&bytes[at..])?;
        let end = at + c.len_utf8();
        match class(c) {
            VISIBLE => *self = Cluster { base: c, last: c, marks: 0, end },
            ATTACHED => self.attach(c, bytes, at)?,
            _ => return None,
        }
        Some(end - at)
    }

    fn attach(&mut self, mark: char, bytes: &[u8], at: usize) -> Option<()> {
        let previous = bytes[..at].last()?;
        if self.end != at {
            // A mark must not alter an escape sequence or punctuation, such as `=` into `≠`.
            let base = previous.is_ascii_alphanumeric().then_some(char::from(*previous))?;
            *self = Cluster { base, last: base, marks: 0, end: at };
        }

        let end = at + mark.len_utf8();
        if self.marks == MARKS_MAX || !self.is_changed_by(mark, &bytes[end..]) {
            return None;
        }
        *self = Cluster { last: mark, marks: self.marks + 1, end, ..*self };
        Some(())
    }

    /// Returns whether `mark` has a visible effect, given the bytes that follow it.
    fn is_changed_by(&self, mark: char, rest: &[u8]) -> bool {
        let is_emoji = |c| ExtendedPictographic::for_char(c) || EmojiModifier::for_char(c);
        let joins = |c, side| [JoiningType::DualJoining, side].contains(&JoiningType::for_char(c));
        let is_virama = |c| CanonicalCombiningClass::for_char(c) == CanonicalCombiningClass::Virama;

        match mark {
            NON_JOINER | JOINER if matches!(self.last, NON_JOINER | JOINER) => false,
            NON_JOINER | JOINER if is_virama(self.last) => true,
            NON_JOINER => {
                joins(self.base, JoiningType::LeftJoining)
                    && first_wide_char(rest).is_some_and(|c| joins(c, JoiningType::RightJoining))
            }
            JOINER => is_emoji(self.base) && first_wide_char(rest).is_some_and(is_emoji),
            TEXT_STYLE | EMOJI_STYLE => is_emoji(self.last),
            _ => true,
        }
    }
}

/// Returns the first character, if it is valid and not ASCII.
#[inline]
fn first_wide_char(bytes: &[u8]) -> Option<char> {
    // A UTF-8 sequence starts with the bits 11, and continues with the bits 10.
    let start = u16::from_be_bytes(*bytes.first_chunk()?);
    if start & 0xc0c0 != 0xc080 {
        return None;
    }
    str::from_utf8(bytes.get(..start.leading_ones() as usize)?).ok()?.chars().next()
}

fn class(c: char) -> u8 {
    /// The known results of [`classify`], which searches long tables. The first two planes have
    /// nearly all characters in use.
    static CLASSES: [AtomicU8; 0x2_0000] = [const { AtomicU8::new(0) }; 0x2_0000];

    let Some(known) = CLASSES.get(c as usize) else { return classify(c) };
    if known.load(Relaxed) == 0 {
        known.store(classify(c), Relaxed);
    }
    known.load(Relaxed)
}

/// Hides control characters, bidirectional marks, spaces, private-use code points and the like.
fn classify(c: char) -> u8 {
    use GeneralCategory::{EnclosingMark, NonspacingMark, SpacingMark};
    if c.escape_debug().len() == 1 {
        return VISIBLE;
    }

    let is_mark =
        matches!(GeneralCategory::for_char(c), NonspacingMark | SpacingMark | EnclosingMark);
    let is_contextual = matches!(c, NON_JOINER | JOINER | TEXT_STYLE | EMOJI_STYLE);
    if is_contextual || (is_mark && !DefaultIgnorableCodePoint::for_char(c)) {
        ATTACHED
    } else {
        HIDDEN
    }
}
