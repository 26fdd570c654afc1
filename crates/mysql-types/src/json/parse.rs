//! Parses JSON text as TiDB does.
//!
//! The syntax is that of RFC 8259. TiDB also accepts input that `serde_json` rejects: it replaces
//! invalid UTF-8 and unpaired surrogates, and JSON_VALID allows any exponent and 10,000 levels.
//! A first pass checks the syntax without recursion, and a second pass builds the value.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::build::Builder;
use super::escape::{Surrogates, unescape};
use super::{ENCLOSURES_MAX, Json, JsonBuf, JsonError};

/// The most nested containers in a text that TiDB considers well-formed.
const SYNTAX_DEPTH_MAX: usize = 10_000;

#[derive(Clone, Copy, PartialEq)]
enum Token<'a> {
    /// A bracket, a brace, a comma or a colon.
    Symbol(u8),
    /// The text between the quotes.
    String(&'a [u8]),
    Number(&'a [u8]),
    Bool(bool),
    Null,
    End,
}

struct Lexer<'a> {
    rest: &'a [u8],
}

impl JsonBuf {
    /// A bound on the memory that [`JsonBuf::parse`] uses for each byte of text. The worst case is
    /// an array of digits, where two bytes become 13 in a growing buffer and 13 in the result.
    pub const PARSE_GROWTH_MAX: usize = 20;

    /// Parses a JSON text.
    ///
    /// A number without a fraction or an exponent becomes a signed integer if it fits, or else an
    /// unsigned integer if it fits. Any other number becomes a float. The last of several members
    /// with the same key wins.
    pub fn parse(text: &[u8]) -> Result<Self, JsonError> {
        if text.is_empty() {
            return Err(JsonError::EmptyText);
        }
        if !Json::is_valid_text(text) {
            return Err(JsonError::InvalidText);
        }
        Lexer { rest: text }.value(0)
    }
}

impl Json<'_> {
    /// Returns whether `text` is well-formed, as JSON_VALID does. [`JsonBuf::parse`] can still
    /// reject the text for its depth, a long key or a large number.
    pub fn is_valid_text(text: &[u8]) -> bool {
        let mut lexer = Lexer { rest: text };
        lexer.skip_value().is_some() && lexer.next() == Some(Token::End)
    }
}

impl<'a> Lexer<'a> {
    /// Builds the next value of a well-formed text. Consumes the whole value even if it fails.
    fn value(&mut self, enclosures: usize) -> Result<JsonBuf, JsonError> {
        if enclosures > ENCLOSURES_MAX {
            self.skip_value();
            return Err(JsonError::TooDeep);
        }
        match self.next() {
            Some(Token::Null) => Ok(JsonBuf::null()),
            Some(Token::Bool(value)) => Ok(value.into()),
            Some(Token::Number(text)) => number(text),
            Some(Token::String(text)) => Ok(JsonBuf::string(&string(text)?)),
            Some(Token::Symbol(b'[')) => self.array(enclosures + 1),
            Some(Token::Symbol(b'{')) => self.object(enclosures + 1),
            _ => Err(JsonError::InvalidText),
        }
    }

    fn array(&mut self, enclosures: usize) -> Result<JsonBuf, JsonError> {
        let mut builder = Builder::default();
        let mut failure = None;
        while !self.accept_symbol(b']') {
            match self.value(enclosures) {
                Ok(element) => builder.push(element.as_json()),
                Err(error) => failure = failure.or(Some(error)),
            }
            self.accept_symbol(b',');
        }
        failure.map_or_else(|| builder.into_array(), Err)
    }

    fn object(&mut self, enclosures: usize) -> Result<JsonBuf, JsonError> {
        // A member that fails does not count if a later member replaces it.
        let mut members = BTreeMap::new();
        while let Some(Token::String(key)) = self.next() {
            self.accept_symbol(b':');
            members.insert(string(key)?, self.value(enclosures).map_err(Box::new));
            self.accept_symbol(b',');
        }
        let mut builder = Builder::default();
        for (key, value) in members {
            builder.push_member(&key, value.map_err(|error| *error)?.as_json())?;
        }
        builder.into_object()
    }

    /// Consumes one value. Returns `None` on a syntax error.
    fn skip_value(&mut self) -> Option<()> {
        let mut closers = Vec::new();
        loop {
            // Inside an object, a key and a colon precede the value.
            if closers.last() == Some(&b'}') {
                let Token::String(_) = self.next()? else { return None };
                if !self.accept_symbol(b':') {
                    return None;
                }
            }

            match self.next()? {
                Token::Symbol(opener @ (b'[' | b'{')) if closers.len() < SYNTAX_DEPTH_MAX => {
                    let closer = if opener == b'[' { b']' } else { b'}' };
                    if !self.accept_symbol(closer) {
                        closers.push(closer);
                        continue;
                    }
                }
                Token::Symbol(_) | Token::End => return None,
                _ => {}
            }

            // The value is complete. Close the containers that end here.
            while closers.pop_if(|closer| self.accept_symbol(*closer)).is_some() {}
            if closers.is_empty() {
                return Some(());
            }
            if !self.accept_symbol(b',') {
                return None;
            }
        }
    }

    /// Returns the next token, or `None` if it is malformed.
    fn next(&mut self) -> Option<Token<'a>> {
        self.skip_space();
        let word = |lexer: &mut Self, word: &[u8], token| {
            lexer.rest = lexer.rest.strip_prefix(word)?;
            Some(token)
        };
        match self.rest.first() {
            None => Some(Token::End),
            Some(b'n') => word(self, b"null", Token::Null),
            Some(b't') => word(self, b"true", Token::Bool(true)),
            Some(b'f') => word(self, b"false", Token::Bool(false)),
            Some(b'"') => self.string().map(Token::String),
            Some(&symbol @ (b'[' | b']' | b'{' | b'}' | b',' | b':')) => {
                word(self, &[symbol], Token::Symbol(symbol))
            }
            Some(_) => self.number().map(Token::Number),
        }
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let text = &self.rest[1..];
        let mut len = 0;
        loop {
            len += match &text[len..] {
                [b'"', rest @ ..] => {
                    self.rest = rest;
                    return Some(&text[..len]);
                }
                [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
                [b'\\', b'u', rest @ ..] if rest.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
                [] | [b'\\' | 0..0x20, ..] => return None,
                _ => 1,
            };
        }
    }

    fn number(&mut self) -> Option<&'a [u8]> {
        let start = self.rest;
        self.accept(b"-");
        if !self.accept(b"0") {
            self.digits()?;
        }
        if self.accept(b".") {
            self.digits()?;
        }
        if self.accept(b"eE") {
            self.accept(b"+-");
            self.digits()?;
        }
        Some(&start[..start.len() - self.rest.len()])
    }

    fn digits(&mut self) -> Option<()> {
        let count = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.rest = &self.rest[count..];
        (count != 0).then_some(())
    }

    fn accept_symbol(&mut self, symbol: u8) -> bool {
        self.skip_space();
        self.accept(&[symbol])
    }

    fn skip_space(&mut self) {
        while self.accept(b" \t\n\r") {}
    }

    /// Consumes the next byte if it is one of `choices`.
    #[inline]
    fn accept(&mut self, choices: &[u8]) -> bool {
        let is_match =
            self.rest.first().is_some_and(|next| choices.iter().any(|choice| choice == next));
        self.rest = &self.rest[usize::from(is_match)..];
        is_match
    }
}

fn number(text: &[u8]) -> Result<JsonBuf, JsonError> {
    let text = String::from_utf8_lossy(text);
    let signed = text.parse::<i64>().ok().map(JsonBuf::from);
    signed
        .or_else(|| text.parse::<u64>().ok().map(JsonBuf::from))
        .or_else(|| JsonBuf::double(text.parse().ok()?))
        .ok_or_else(|| JsonError::NumberOutOfRange(text.chars().take(192).collect()))
}

/// Decodes the inside of a string token.
fn string(text: &[u8]) -> Result<Cow<'_, [u8]>, JsonError> {
    if str::from_utf8(text).is_ok() {
        return unescape(text, Surrogates::Replace);
    }
    let repaired = repair_utf8(text);
    Ok(unescape(repaired.as_bytes(), Surrogates::Replace)?.into_owned().into())
}

/// Replaces each byte that is not valid UTF-8. Rust's lossy conversion replaces whole sequences.
pub(super) fn repair_utf8(text: &[u8]) -> String {
    let mut repaired = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        repaired.push_str(chunk.valid());
        repaired.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    repaired
}
