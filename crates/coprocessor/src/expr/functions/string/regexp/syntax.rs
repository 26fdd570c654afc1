//! Translation of a regular expression from the syntax of Go, which TiDB uses, to that of the
//! `regex` crate.
//!
//! The two look alike but differ in many details:
//!
//! | Construct | Go | `regex` |
//! |---|---|---|
//! | `\d`, `\s`, `\w`, `\b` | ASCII | Unicode |
//! | `\Q..\E`, `\101`, `\p{^L}` | supported | errors |
//! | a brace that starts no count | literal | error |
//! | `[`, `&&`, `--` and `~~` in a class | literals | nested class and set operators |
//! | `\<`, `\>` | literals | word boundaries |
//! | `a**`, `a{1001}`, `(?x)`, `\u0041` | errors | supported |
//!
//! The translator therefore reads the whole pattern and passes nothing through. It escapes every
//! literal, and applies the flags to each item itself. Its errors have Go's texts.

use std::fmt::Write;

use regex::Regex;

/// A pattern in the syntax of the `regex` crate.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) pattern: String,
    /// The number of capture groups, without the whole match.
    pub(super) groups: usize,
    /// The number of items once counted repetitions are expanded. A search does at most this many
    /// steps per character.
    pub(super) items: usize,
}

/// Go's error message for an invalid pattern.
type Parsed<T> = Result<T, String>;

pub(super) const TOO_LARGE: &str = "expression too large";
pub(super) const TOO_DEEP: &str = "expression nests too deeply";
const BAD_COUNT: &str = "invalid repeat count";
const BAD_RANGE: &str = "invalid character class range";

/// Go's limit on a repetition count, and on the product of nested counts.
const COUNT_MAX: usize = 1000;
/// The limit on Unicode classes and on ranges of more than [`WIDE_RANGE`] characters. Folding the
/// case of one takes up to 10 ms, and the compiler cannot be interrupted.
const WIDE_CLASSES_MAX: usize = 128;
const WIDE_RANGE: u32 = 0x1000;
/// A class that matches nothing.
const NOTHING: &str = "[a&&b]";
const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

/// Translates a pattern, or returns Go's message for the first error in it. Only the first
/// `captured` groups capture their text, because each one enlarges the state of a search.
pub(super) fn translate(pattern: &str, captured: usize) -> Parsed<Translation> {
    let mut translator =
        Translator { whole: pattern, rest: pattern, captured, ..Translator::default() };
    while !translator.rest.is_empty() {
        translator.token()?;
    }
    if !translator.outer.is_empty() {
        return Err(message("missing closing )", pattern));
    }
    let Translator { out, groups, group, .. } = translator;
    Ok(Translation { pattern: out, groups, items: group.items })
}

/// Formats an error about a part of a pattern.
pub(super) fn message(problem: &str, part: &str) -> String {
    format!("error parsing regexp: {problem}: `{part}`")
}

#[derive(Default)]
struct Translator<'a> {
    whole: &'a str,
    rest: &'a str,
    out: String,
    /// The innermost open group, or the whole pattern.
    group: Group,
    outer: Vec<Group>,
    groups: usize,
    captured: usize,
    wide_classes: usize,
    /// The input from the previous token on, if that token was a repetition operator.
    operator: Option<&'a str>,
}

#[derive(Clone, Copy, Default)]
struct Group {
    /// The offset of the group in the output.
    start: usize,
    flags: Flags,
    /// The expanded size of the contents so far.
    items: usize,
    /// The largest product of nested counts in the contents before `last`.
    count: usize,
    /// The operand of a repetition operator at the current position.
    last: Option<Operand>,
}

#[derive(Clone, Copy)]
struct Operand {
    start: usize,
    items: usize,
    count: usize,
    is_repeated: bool,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

impl Group {
    /// Replaces the last operand.
    fn advance(&mut self, next: Option<Operand>) {
        self.count = self.count.max(self.last.map_or(1, |last| last.count));
        self.items = self.items.saturating_add(next.map_or(0, |next| next.items));
        self.last = next;
    }
}

impl<'a> Translator<'a> {
    fn token(&mut self) -> Parsed<()> {
        let start = self.rest;
        let previous = self.operator.take();
        let flags = self.group.flags;

        if let Some((min, max)) = self.repetition() {
            self.operator = Some(start);
            return self.repeat(min, max, start, previous);
        }
        if let Some(class) = self.named_class()? {
            self.item(&class);
            return Ok(());
        }

        match self.next() {
            Some('(') => self.open(start)?,
            Some(')') => self.close()?,
            Some('|') => {
                self.out.push('|');
                self.group.advance(None);
            }
            Some('^') => self.item(if flags.is_multi_line { "(?m:^)" } else { "^" }),
            Some('$') => self.item(if flags.is_multi_line { "(?m:$)" } else { "$" }),
            Some('.') => self.item(if flags.dot_matches_newline { "(?s:.)" } else { "." }),
            Some('[') => self.class(start)?,
            Some('\\') if self.eat("A") => self.item("^"),
            Some('\\') if self.eat("z") => self.item("$"),
            Some('\\') if self.eat("b") => self.item(r"(?-u:\b)"),
            Some('\\') if self.eat("B") => self.item(r"(?-u:\B)"),
            Some('\\') if self.eat("Q") => {
                let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
                self.rest = rest;
                for character in quoted.chars() {
                    self.literal(character.into());
                }
            }
            Some('\\') => {
                let code = self.escape(start)?;
                self.literal(code);
            }
            Some(character) => self.literal(character.into()),
            None => {}
        }
        Ok(())
    }

    /// Writes an item that a repetition operator may follow.
    fn item(&mut self, text: &str) {
        let start = self.out.len();
        self.group.advance(Some(Operand { start, items: 1, count: 1, is_repeated: false }));
        if self.group.flags.ignores_case {
            self.out.extend(["(?i:", text, ")"]);
        } else {
            self.out.push_str(text);
        }
    }

    fn literal(&mut self, code: u32) {
        match char::from_u32(code) {
            Some(character) => self.item(&regex::escape(character.encode_utf8(&mut [0; 4]))),
            None => self.item(NOTHING),
        }
    }

    /// Reads a repetition operator, and returns its least and greatest count.
    fn repetition(&mut self) -> Option<(usize, Option<usize>)> {
        let number = |digits: &str| {
            let is_canonical = digits == "0" || digits.starts_with(|first| first != '0');
            is_canonical.then(|| digits.parse().unwrap_or(usize::MAX))
        };

        let (operator, rest) = self.rest.split_at_checked(1)?;
        let (counts, rest) = match operator {
            "*" => ((0, None), rest),
            "+" => ((1, None), rest),
            "?" => ((0, Some(1)), rest),
            "{" => {
                let (inner, rest) = rest.split_at(rest.find(|c| !matches!(c, '0'..='9' | ','))?);
                let (min, max) = inner.split_once(',').unwrap_or((inner, inner));
                let rest = rest.strip_prefix('}').filter(|_| !max.contains(','))?;
                let min = number(min)?;
                let max = if max.is_empty() { None } else { Some(number(max)?) };
                ((min, max), rest)
            }
            _ => return None,
        };

        self.rest = rest;
        Some(counts)
    }

    /// Applies the repetition operator at `start`. `previous` is an operator directly before it.
    fn repeat(
        &mut self,
        min: usize,
        max: Option<usize>,
        start: &str,
        previous: Option<&str>,
    ) -> Parsed<()> {
        let count = max.unwrap_or(min);
        if !(min..=COUNT_MAX).contains(&count) {
            return Err(self.error(BAD_COUNT, start));
        }
        let is_lazy = self.eat("?") != self.group.flags.is_lazy;
        if let Some(previous) = previous {
            return Err(self.error("invalid nested repetition operator", previous));
        }
        let Some(last) = &mut self.group.last else {
            return Err(self.error("missing argument to repetition operator", start));
        };

        // The counts of nested repetitions multiply.
        last.count = if max == Some(0) { 1 } else { last.count * count.max(1) };
        if last.count > COUNT_MAX {
            return Err(self.error(BAD_COUNT, start));
        }
        let added = last.items.saturating_mul(count.saturating_sub(1));
        last.items = last.items.saturating_add(added);
        self.group.items = self.group.items.saturating_add(added);

        // Two operators can apply to one operand if only flags separate them.
        if last.is_repeated {
            self.out.insert_str(last.start, "(?:");
            self.out.push(')');
        }
        last.is_repeated = true;
        let max = max.map_or_else(String::new, |max| max.to_string());
        _ = write!(self.out, "{{{min},{max}}}{}", if is_lazy { "?" } else { "" });
        Ok(())
    }

    /// Reads the rest of the group opener or flag setting at `start`.
    fn open(&mut self, start: &str) -> Parsed<()> {
        let mut flags = self.group.flags;
        let is_named =
            self.rest.len() > 3 && self.eat("?P<") || self.rest.len() > 2 && self.eat("?<");
        if is_named {
            // Replacements refer to groups by number, so the name is only checked.
            let (name, rest) = self.rest.split_once('>').unwrap_or(("", ""));
            self.rest = rest;
            if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
                return Err(self.error("invalid named capture", start));
            }
        }

        let is_capture = is_named || !self.eat("?");
        if !is_capture {
            flags = self.flags(start)?;

            // `(?flags)` changes the current group's flags, and opens no group.
            if self.since(start).ends_with(')') {
                self.group.flags = flags;
                return Ok(());
            }
        }

        self.outer.push(self.group);
        self.group = Group { start: self.out.len(), flags, ..Group::default() };
        self.groups += usize::from(is_capture);
        self.out.push_str(if is_capture && self.groups <= self.captured { "(" } else { "(?:" });
        Ok(())
    }

    /// Reads flags up to and including their `:` or `)`, and returns the flags that then apply.
    fn flags(&mut self, start: &str) -> Parsed<Flags> {
        let mut flags = self.group.flags;
        let mut is_set = true;
        loop {
            let follows_minus = self.since(start).ends_with('-');
            match self.next() {
                Some('i') => flags.ignores_case = is_set,
                Some('m') => flags.is_multi_line = is_set,
                Some('s') => flags.dot_matches_newline = is_set,
                Some('U') => flags.is_lazy = is_set,
                Some('-') if is_set => is_set = false,
                Some(':' | ')') if !follows_minus => return Ok(flags),
                _ => return Err(self.error("invalid or unsupported Perl syntax", start)),
            }
        }
    }

    fn close(&mut self) -> Parsed<()> {
        self.group.advance(None);
        let Group { start, items, count, .. } = self.group;
        self.group = self.outer.pop().ok_or_else(|| message("unexpected )", self.whole))?;
        let items = items.saturating_add(1);
        self.group.advance(Some(Operand { start, items, count, is_repeated: false }));
        self.out.push(')');
        Ok(())
    }

    /// Reads the rest of the bracketed class at `start`.
    fn class(&mut self, start: &str) -> Parsed<()> {
        let mut class = String::from(if self.eat("^") { "[^" } else { "[" });
        // The first member may be a closing bracket.
        loop {
            let member = match self.posix_class()? {
                Some(posix) => Some(posix),
                None => self.named_class()?,
            };
            class += &member.map_or_else(|| self.range(start), Ok)?;
            if self.eat("]") {
                self.item(&(class + "]"));
                return Ok(());
            }
        }
    }

    /// Reads a character or a range in the class at `class`.
    fn range(&mut self, class: &str) -> Parsed<String> {
        let start = self.rest;
        let first = self.class_character(class)?;
        let is_range = self.rest.len() > 1 && !self.rest.starts_with("-]") && self.eat("-");
        let last = if is_range { self.class_character(class)? } else { first };
        if last < first {
            return Err(self.error(BAD_RANGE, start));
        }
        if last - first > WIDE_RANGE {
            self.count_wide_class()?;
        }
        // Text never contains surrogates, and the `regex` crate rejects them.
        let first = char::from_u32(first).map_or(0xe000, u32::from);
        let last = char::from_u32(last).map_or(0xd7ff, u32::from);
        Ok(if last < first { NOTHING.into() } else { format!(r"\x{{{first:x}}}-\x{{{last:x}}}") })
    }

    fn class_character(&mut self, class: &str) -> Parsed<u32> {
        let start = self.rest;
        match self.next() {
            Some('\\') => self.escape(start),
            Some(character) => Ok(character.into()),
            None => Err(message("missing closing ]", class)),
        }
    }

    /// Reads a class such as `[:alpha:]`, if one is next.
    fn posix_class(&mut self) -> Parsed<Option<String>> {
        let start = self.rest;
        let Some((name, rest)) = start.strip_prefix("[:").and_then(|rest| rest.split_once(":]"))
        else {
            return Ok(None);
        };
        self.rest = rest;
        if !POSIX_CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
            return Err(self.error(BAD_RANGE, start));
        }
        Ok(Some(self.since(start).into()))
    }

    /// Reads a class such as `\d` or `\p{Greek}`, if one is next.
    fn named_class(&mut self) -> Parsed<Option<String>> {
        let start = self.rest;
        let [b'\\', letter, ..] = *start.as_bytes() else { return Ok(None) };
        let mut is_negated = letter.is_ascii_uppercase();
        let members = match letter.to_ascii_lowercase() {
            b'd' => Some("0-9"),
            b's' => Some(r"\t\n\f\r "),
            b'w' => Some("0-9A-Za-z_"),
            b'p' => None,
            _ => return Ok(None),
        };
        self.rest = &start[2..];

        let members = if let Some(members) = members {
            members.into()
        } else {
            // A Unicode class is written as `\p{Name}`, or with one letter as `\pL`.
            let (name, rest) = match self.rest.strip_prefix('{') {
                Some(braced) => braced.split_once('}').unwrap_or(("", "")),
                None => self.rest.split_at(self.rest.ceil_char_boundary(1)),
            };
            self.rest = rest;
            self.count_wide_class()?;
            is_negated ^= name.starts_with('^');
            let property = property(name.strip_prefix('^').unwrap_or(name));
            property.ok_or_else(|| self.error(BAD_RANGE, start))?
        };

        Ok(Some(format!("[{}{members}]", if is_negated { "^" } else { "" })))
    }

    /// Reads the rest of the escaped character at `start`, and returns its code point.
    fn escape(&mut self, start: &'a str) -> Parsed<u32> {
        let Some(first) = self.next() else {
            return Err(message("trailing backslash at end of expression", ""));
        };

        let code = match first {
            'a' => Some(0x07),
            'f' => Some(0x0c),
            'n' => Some(0x0a),
            'r' => Some(0x0d),
            't' => Some(0x09),
            'v' => Some(0x0b),
            '0'..='7' => {
                let digits = start[1..].bytes().take(3).take_while(|b| matches!(b, b'0'..=b'7'));
                let (digits, rest) = start[1..].split_at(digits.count());
                self.rest = rest;
                // A single digit other than zero would be a backreference.
                u32::from_str_radix(digits, 8).ok().filter(|_| first == '0' || digits.len() > 1)
            }
            'x' if self.eat("{") => self.braced_hex(),
            'x' => {
                let digits = [self.next(), self.next()].map(|digit| digit?.to_digit(16));
                digits[0].zip(digits[1]).map(|(high, low)| high * 16 + low)
            }
            _ => (first.is_ascii() && !first.is_ascii_alphanumeric()).then_some(first.into()),
        };
        code.ok_or_else(|| self.error("invalid escape sequence", start))
    }

    fn braced_hex(&mut self) -> Option<u32> {
        let mut code = self.next()?.to_digit(16)?;
        while !self.eat("}") {
            code = code * 16 + self.next()?.to_digit(16)?;
            if code > u32::from(char::MAX) {
                return None;
            }
        }
        Some(code)
    }

    fn count_wide_class(&mut self) -> Parsed<()> {
        self.wide_classes += 1;
        if self.wide_classes > WIDE_CLASSES_MAX {
            Err(message(TOO_LARGE, self.whole))
        } else {
            Ok(())
        }
    }

    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    /// Skips `prefix` if it is next.
    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    /// Returns the input that was read since the remaining input was `start`.
    fn since<'s>(&self, start: &'s str) -> &'s str {
        &start[..start.len() - self.rest.len()]
    }

    fn error(&self, problem: &str, start: &str) -> String {
        message(problem, self.since(start))
    }
}

/// Returns the class of a Unicode general category or script, or `None` for any other name.
fn property(name: &str) -> Option<String> {
    let name = name.replace(['_', '-', ' '], "").to_ascii_lowercase();
    if matches!(&*name, "cs" | "surrogate") {
        return Some(NOTHING.into());
    }
    // The `regex` crate would ignore the prefix "is".
    if name.starts_with("is") || !name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return None;
    }
    let classes = ["gc", "sc"].map(|property| format!(r"\p{{{property}={name}}}"));
    // Zero repetitions resolve the name without compiling the class.
    classes.into_iter().find(|class| Regex::new(&format!("{class}{{0}}")).is_ok())
}
