//! JSON path expressions.
//!
//! A path is `$` and any number of legs. White space may surround the legs and their parts.
//!
//! | Leg | Selects |
//! |---|---|
//! | `.name`, `."any key"` | One member of an object |
//! | `.*` | Every member of an object |
//! | `[2]`, `[last]`, `[last-2]` | One element of an array |
//! | `[1 to last-1]` | A range of elements, with both ends |
//! | `[*]` | Every element of an array |
//! | `**` | A value and all its descendants, and must precede another leg |
//!
//! The parser accepts the same paths as TiDB and reports the same error positions. Comments mark
//! the places where TiDB departs from MySQL.

use super::parse::repair_utf8;
use super::{Json, JsonError};

/// A parsed JSON path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonPath {
    pub(super) legs: Vec<Leg>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Leg {
    Member(Box<[u8]>),
    AllMembers,
    Element(Index),
    Range(Index, Index),
    AllElements,
    Descendants,
}

/// The distance of an array element from one end of the array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Index {
    FromFirst(u32),
    FromLast(u32),
}

/// A method that returns `None` leaves `position` at the place to report.
struct Parser {
    text: Vec<char>,
    position: usize,
}

impl JsonPath {
    /// A bound on the memory that [`JsonPath::parse`] uses for each byte of text. Two bytes can
    /// become a leg of 24 bytes in a growing buffer, a key, and the parser's copies of the text.
    pub const PARSE_GROWTH_MAX: usize = 48;

    /// Parses a path. The only error is [`JsonError::InvalidPath`].
    pub fn parse(text: &[u8]) -> Result<Self, JsonError> {
        let mut parser = Parser { text: repair_utf8(text).chars().collect(), position: 0 };
        parser.skip_space();
        if !parser.accept('$') {
            return Err(JsonError::InvalidPath(1));
        }
        let legs = parser.legs().ok_or(JsonError::InvalidPath(parser.position))?;
        Ok(Self { legs })
    }

    /// Fails if the path has a wildcard or a range.
    pub fn check_definite(&self) -> Result<(), JsonError> {
        if self.is_definite() { Ok(()) } else { Err(JsonError::AmbiguousPath) }
    }

    pub(super) fn is_definite(&self) -> bool {
        self.legs.iter().all(|leg| matches!(leg, Leg::Member(_) | Leg::Element(_)))
    }
}

impl Index {
    /// Returns the offset in an array of `len` elements, or `None` if it is before the first
    /// element. The offset can be beyond the last element.
    pub(super) fn resolve(self, len: usize) -> Option<usize> {
        match self {
            Self::FromFirst(distance) => Some(distance as usize),
            Self::FromLast(distance) => len.checked_sub(1)?.checked_sub(distance as usize),
        }
    }
}

impl Parser {
    fn legs(&mut self) -> Option<Vec<Leg>> {
        let mut legs = Vec::new();
        loop {
            self.skip_space();
            let leg = match self.peek() {
                None => return (legs.last() != Some(&Leg::Descendants)).then_some(legs),
                Some('.') => Self::member,
                Some('[') => Self::elements,
                Some('*') => Self::descendants,
                Some(_) => return None,
            };
            self.position += 1;
            legs.push(leg(self)?);
        }
    }

    fn descendants(&mut self) -> Option<Leg> {
        (self.next()? == '*' && self.peek()? != '*').then_some(Leg::Descendants)
    }

    fn member(&mut self) -> Option<Leg> {
        self.skip_space();
        if self.accept('*') {
            return Some(Leg::AllMembers);
        }

        let start = self.position;
        if !self.accept('"') {
            self.skip_while(|next| !next.is_whitespace() && !matches!(next, '.' | '[' | '*'));
            let key = unescape_key(&self.text[start..self.position])?;
            return is_identifier(&key).then_some(Leg::Member(key));
        }

        // A quoted key ends at the first unescaped quote.
        loop {
            match self.next()? {
                '"' => break,
                '\\' => self.position += 1,
                _ => {}
            }
        }
        unescape_key(&self.text[start + 1..self.position - 1]).map(Leg::Member)
    }

    fn elements(&mut self) -> Option<Leg> {
        self.skip_space();
        let leg = if self.accept('*') { Leg::AllElements } else { self.element_or_range()? };
        self.skip_space();
        (self.next()? == ']').then_some(leg)
    }

    fn element_or_range(&mut self) -> Option<Leg> {
        let first = self.index()?;
        // TiDB ignores a `to` that no space follows. It also rejects a range that starts at a bare
        // `last`, because that index consumes the space before `to`.
        if !(self.skip_space() && self.accept_word("to") && self.skip_space()) {
            return Some(Leg::Element(first));
        }
        match (first, self.index()?) {
            (Index::FromFirst(first), Index::FromFirst(last)) if last < first => None,
            (Index::FromLast(first), Index::FromLast(last)) if first < last => None,
            (first, last) => Some(Leg::Range(first, last)),
        }
    }

    /// Reports any error at the start of the index.
    fn index(&mut self) -> Option<Index> {
        let start = self.position;
        let index = if self.accept_word("last") {
            self.skip_space();
            if self.accept('-') { self.number() } else { Some(0) }.map(Index::FromLast)
        } else {
            self.number().map(Index::FromFirst)
        };
        if index.is_none() {
            self.position = start;
        }
        index
    }

    /// Consumes a number, which must not end the text.
    fn number(&mut self) -> Option<u32> {
        self.skip_space();
        let start = self.position;
        self.skip_while(|next| next.is_ascii_digit());
        self.peek()?;
        String::from_iter(&self.text[start..self.position]).parse().ok()
    }

    /// Consumes an ASCII word, unless it ends the text.
    fn accept_word(&mut self, word: &str) -> bool {
        let rest = &self.text[self.position..];
        let is_match =
            word.len() < rest.len() && word.chars().eq(rest[..word.len()].iter().copied());
        self.position += if is_match { word.len() } else { 0 };
        is_match
    }

    fn accept(&mut self, expected: char) -> bool {
        let is_match = self.peek() == Some(expected);
        self.position += usize::from(is_match);
        is_match
    }

    /// Returns whether there was any white space.
    fn skip_space(&mut self) -> bool {
        let start = self.position;
        self.skip_while(char::is_whitespace);
        start < self.position
    }

    fn skip_while(&mut self, is_skipped: impl Fn(char) -> bool) {
        while self.peek().is_some_and(&is_skipped) {
            self.position += 1;
        }
    }

    fn next(&mut self) -> Option<char> {
        self.peek().inspect(|_| self.position += 1)
    }

    fn peek(&self) -> Option<char> {
        self.text.get(self.position).copied()
    }
}

fn unescape_key(key: &[char]) -> Option<Box<[u8]>> {
    let quoted = format!("\"{}\"", String::from_iter(key));
    Json::unquote_text(quoted.as_bytes()).ok().map(Box::from)
}

/// TiDB reads each byte of the key as a Latin-1 character, so most keys outside ASCII need quotes.
fn is_identifier(key: &[u8]) -> bool {
    let is_allowed =
        |&byte: &u8| char::from(byte).is_alphabetic() || matches!(byte, b'$' | b'_' | b'0'..=b'9');
    key.first().is_some_and(|first| !first.is_ascii_digit()) && key.iter().all(is_allowed)
}
