//! Parses dates and times from text, with TiDB's leniency.
//!
//! Any punctuation can separate two fields, so `.5` and `-08` are a fraction and a zone only after
//! a complete time. The parser strips both suffixes first, and treats them as ordinary fields if
//! the rest of the text has too few.

use super::rules::{DateRules, Fields};
use super::{Fsp, Time, TimeKind};
use crate::{Decimal, Error, Outcome, Result, float};

/// A text split into its fields and suffixes.
struct Literal<'a> {
    text: &'a [u8],
    /// At most [`FIELDS_MAX`] fields. Only the last byte of the last field can be a non-digit.
    fields: Vec<&'a [u8]>,
    fraction: &'a [u8],
    zone: Option<ZoneSuffix<'a>>,
    has_garbage: bool,
}

/// `Z`, `+hh`, `+hhmm` or `+hh:mm`.
#[derive(Clone, Copy)]
struct ZoneSuffix<'a> {
    start: usize,
    is_negative: bool,
    hours: &'a [u8],
    minutes: &'a [u8],
    /// Whether the suffix could also be the last fields of the time.
    is_ambiguous: bool,
}

/// Six fields have a meaning. A seventh shows that the text has too many.
const FIELDS_MAX: usize = 7;

impl Time {
    /// Parses a time, rounds it to `fsp` and converts it from its zone suffix, if it has one.
    ///
    /// The outcome is `Truncated` if the parser ignored trailing text. TiDB then warns `Truncated
    /// incorrect datetime value` whatever the statement flags are.
    pub fn parse(
        text: &[u8],
        kind: TimeKind,
        fsp: Fsp,
        rules: DateRules<'_>,
    ) -> Result<Outcome<Self>> {
        let mut is_truncated = false;
        let time = Self::parse_with(text, kind, fsp, rules, &mut || is_truncated = true)?;
        Ok(Outcome::Exact(time).truncated_if(is_truncated))
    }

    /// Like [`Self::parse`], but calls `on_truncation` once for each of TiDB's warnings. A text can
    /// cause two warnings, or a warning and an error.
    pub fn parse_with(
        text: &[u8],
        kind: TimeKind,
        fsp: Fsp,
        rules: DateRules<'_>,
        on_truncation: &mut dyn FnMut(),
    ) -> Result<Self> {
        let mut literal = Literal::split(text);
        if literal.has_garbage {
            on_truncation();
        }
        literal.reclaim_suffixes();
        let (whole, has_seconds) = match literal.fields[..] {
            [] | [_, _] => return Err(literal.incorrect("datetime")),
            [digits] => literal.read_compact(digits, on_truncation)?,
            _ => literal.read_delimited(on_truncation)?,
        };
        literal.finish(whole, has_seconds, fsp, rules)?.validate(kind, fsp, rules)
    }

    /// Returns whether the text has the shape of a date without a time of day. DATE_ADD then
    /// returns a date as well.
    pub fn is_date_text(text: &[u8]) -> bool {
        match split_fields(trim_space(text)).unwrap_or_default()[..] {
            [digits] => matches!(digits.len(), 5 | 6 | 8),
            [_, _, _] => true,
            _ => false,
        }
    }

    /// Parses the text of a number. It differs from a string in that the integer part is read by
    /// [`Self::from_number`], and in that a date ignores its fraction.
    pub fn parse_number(
        text: &[u8],
        kind: TimeKind,
        fsp: Fsp,
        rules: DateRules<'_>,
    ) -> Result<Self> {
        if text.starts_with(b"0.0") {
            return Ok(Self::zero(kind, Fsp::MIN));
        }
        let literal = Literal::split(text);
        let [digits] = literal.fields[..] else {
            return Err(literal.incorrect("datetime"));
        };
        let time = number(digits).and_then(|n| Self::infer_from_i64(n as i64, rules).ok());
        let whole = Fields::from(time.ok_or_else(|| literal.incorrect("datetime"))?).whole;
        let has_seconds = digits == b"0" || (9..=14).contains(&digits.len());
        literal.finish(whole, has_seconds, fsp, rules)?.validate(kind, fsp, rules)
    }

    /// Applies [`Self::parse_number`] to the shortest text of a float.
    pub fn from_f64(number: f64, kind: TimeKind, fsp: Fsp, rules: DateRules<'_>) -> Result<Self> {
        Self::parse_number(float::positional(number).as_bytes(), kind, fsp, rules)
    }

    /// Applies [`Self::parse_number`] to the digits of a decimal.
    pub fn from_decimal(
        number: Decimal,
        kind: TimeKind,
        fsp: Fsp,
        rules: DateRules<'_>,
    ) -> Result<Self> {
        Self::parse_number(number.to_string().as_bytes(), kind, fsp, rules)
    }
}

impl Fsp {
    /// Returns the precision that the text of a time implies: the bytes after its point, up to 6.
    pub fn of_text(text: &[u8]) -> Self {
        Self(find_point(text).map_or(0, |point| text.len() - point - 1).min(6) as u8)
    }

    /// Rounds fractional digits half up. The result is 1,000,000 if they carry into the seconds.
    pub(crate) fn read_micros(self, digits: &[u8]) -> u32 {
        let digit = |index| digits.get(index).map_or(0, |digit| u32::from(digit - b'0'));
        let kept = (0..=usize::from(self.0)).fold(0, |sum, index| sum * 10 + digit(index));
        (kept + 5) / 10 * self.unit_micros()
    }
}

impl<'a> Literal<'a> {
    fn split(text: &'a [u8]) -> Self {
        let before = |end: usize| {
            let last = text[..end].iter().rposition(|byte| !byte.is_ascii_punctuation());
            &text[..last.map_or(0, |last| last + 1)]
        };
        let zone = ZoneSuffix::find(text).filter(|zone| zone.start > 0);
        let mut body = zone.map_or(text, |zone| before(zone.start));
        let mut fraction = &[][..];
        let mut garbage = &[][..];
        if let Some(point) = find_point(body).filter(|&point| point > 0) {
            (fraction, garbage) = split_digits(&body[point + 1..]);
            body = before(point);
        }
        let fields = split_fields(trim_space(body)).unwrap_or_default();
        Self { text, fields, fraction, zone, has_garbage: !garbage.is_empty() }
    }

    /// Turns the fraction and the zone into fields while the time is incomplete.
    fn reclaim_suffixes(&mut self) {
        let is_incomplete = |fields: &[&[u8]]| match fields {
            [digits] => digits.len() <= 4,
            _ => fields.len() < 6,
        };
        if !self.fraction.is_empty() && is_incomplete(&self.fields) {
            self.fields.push(std::mem::take(&mut self.fraction));
        }
        if let Some(zone) = self.zone.take_if(|z| z.is_ambiguous && is_incomplete(&self.fields)) {
            self.fields.extend([zone.hours, zone.minutes].iter().filter(|part| !part.is_empty()));
        }
    }

    /// Reads a time without separators. Also returns whether its digits reach the seconds.
    fn read_compact(
        &self,
        digits: &[u8],
        on_truncation: &mut dyn FnMut(),
    ) -> Result<([u64; 6], bool)> {
        let (year, rest) = match digits.len() {
            8 | 14 => digits.split_at(4),
            5..=12 => digits.split_at(2),
            _ => return Err(self.incorrect("time")),
        };

        // After a date, the fraction is the time of day. After the minutes, it is the seconds.
        let extra_max = match digits.len() {
            5 | 6 | 8 => Some(6),
            9 | 10 => Some(2),
            _ => None,
        };
        let extra = &self.fraction[..self.fraction.len().min(extra_max.unwrap_or(0))];

        let mut whole = [0; 6];
        let mut is_malformed = false;
        let parts = [year].into_iter().chain(rest.chunks(2)).chain(extra.chunks(2));
        for (field, part) in whole.iter_mut().zip(parts) {
            let value = number(split_digits(part).0);
            is_malformed |= value.is_none();
            *field = value.unwrap_or(0);
        }
        if year.len() == 2 {
            whole[0] = full_year(whole[0]);
        }

        let is_truncated = match extra_max {
            Some(max) => self.fraction.len() > max || (is_malformed && self.fraction.is_empty()),
            None => self.has_garbage,
        };
        if is_truncated {
            on_truncation();
        } else if is_malformed && extra_max.is_none() {
            return Err(self.unparsable());
        }
        Ok((whole, digits.len() >= 11))
    }

    /// Reads three or more fields. Also returns whether they reach the seconds.
    fn read_delimited(&self, on_truncation: &mut dyn FnMut()) -> Result<([u64; 6], bool)> {
        if self.fields.len() > 6 {
            on_truncation();
        }
        let mut whole = [0; 6];
        for (field, digits) in whole.iter_mut().zip(&self.fields) {
            *field = number(digits).ok_or_else(|| self.unparsable())?;
        }
        if self.fields[0].len() <= 2 && (whole != [0; 6] || !self.fraction.is_empty()) {
            whole[0] = full_year(whole[0]);
        }
        Ok((whole, self.fields.len() >= 6))
    }

    /// Applies the fraction and the zone.
    fn finish(
        &self,
        whole: [u64; 6],
        has_seconds: bool,
        fsp: Fsp,
        rules: DateRules<'_>,
    ) -> Result<Fields> {
        let micros = if has_seconds { fsp.read_micros(self.fraction) } else { 0 };
        let mut fields = Fields { whole, microsecond: micros % 1_000_000 };
        if !fields.is_representable() {
            return Err(self.incorrect("datetime"));
        }

        // Rounding the fraction may carry into the next second.
        let in_calendar = |fields: Fields| fields.to_time(TimeKind::DateTime, fsp)?.add_micros(0);
        if micros == 1_000_000 {
            let next = in_calendar(fields)?.next_second(rules.zone);
            fields = next.map_err(|_| fields.incorrect())?.into();
        }

        // Convert a time with an explicit offset to the session's time zone.
        if let Some(zone) = self.zone {
            if !has_seconds {
                return Err(Error::ZoneWithoutSeconds(self.quoted()));
            }
            let offset_s = zone.offset_s().ok_or_else(|| self.incorrect("datetime"))?;
            let utc = in_calendar(fields)?.add_micros(-offset_s * 1_000_000)?;
            fields = rules.zone.to_local(utc).map_err(|_| fields.incorrect())?.into();
        }
        Ok(fields)
    }

    fn incorrect(&self, type_name: &'static str) -> Error {
        Error::incorrect(type_name, self.quoted())
    }

    fn unparsable(&self) -> Error {
        Error::UnparsableTime { text: self.quoted() }
    }

    fn quoted(&self) -> String {
        String::from_utf8_lossy(&self.text[..self.text.len().min(512)]).chars().take(128).collect()
    }
}

impl<'a> ZoneSuffix<'a> {
    fn find(text: &'a [u8]) -> Option<Self> {
        let letter = text.iter().rposition(|&byte| byte == b'Z');
        let sign = text.iter().rposition(|byte| matches!(byte, b'+' | b'-'));
        let start = letter.or(sign)?;
        let utc = Self { start, is_negative: false, hours: &[], minutes: &[], is_ambiguous: false };
        if text.ends_with(b"Z") {
            return Some(utc);
        }
        let (sign, offset) = text[sign?..].split_first()?;
        let (hours, minutes) = match offset {
            [_, _] | [_, _, _, _] => offset.split_at(2),
            [_, _, b':', _, _] => (&offset[..2], &offset[3..]),
            _ => return None,
        };
        let is_negative = *sign == b'-';
        let is_ambiguous = offset.len() != 4;
        let is_numeric = hours.iter().chain(minutes).all(u8::is_ascii_digit);
        is_numeric.then_some(Self { start, is_negative, hours, minutes, is_ambiguous })
    }

    /// Returns the seconds east of UTC. MySQL allows up to 14 hours, and rejects `-00:00`.
    fn offset_s(self) -> Option<i64> {
        let [hours, minutes] = [self.hours, self.minutes].map(|n| number(n).unwrap_or(0) as i64);
        let seconds = hours * 3600 + minutes * 60;
        (minutes < 60 && seconds <= 14 * 3600 && (seconds != 0 || !self.is_negative))
            .then_some(if self.is_negative { -seconds } else { seconds })
    }
}

/// Finds the point before the fraction, which is the last punctuation other than a sign.
fn find_point(text: &[u8]) -> Option<usize> {
    let end = ZoneSuffix::find(text).map_or(text.len(), |zone| zone.start);
    let is_mark = |byte: &u8| byte.is_ascii_punctuation() && !matches!(byte, b'+' | b'-');
    text[..end].iter().rposition(is_mark).filter(|&index| text[index] == b'.')
}

/// Splits the text at its separators. The last byte never starts a separator.
fn split_fields(mut text: &[u8]) -> Option<Vec<&[u8]>> {
    if !text.first().is_some_and(u8::is_ascii_digit) {
        return None;
    }

    let mut fields = Vec::with_capacity(FIELDS_MAX);
    loop {
        let (digits, rest) = split_digits(text);
        if rest.len() <= 1 || fields.len() + 1 == FIELDS_MAX {
            fields.push(text);
            return Some(fields);
        }

        let is_separator = |byte: &&u8| match fields.len() {
            2 => byte.is_ascii_punctuation() || **byte == b'T' || is_space(byte),
            5.. => !byte.is_ascii_digit(),
            _ => byte.is_ascii_punctuation(),
        };
        text = &rest[rest.iter().take_while(is_separator).count()..];
        if text.len() == rest.len() {
            return None;
        }
        fields.push(digits);
    }
}

/// Two-digit years are 1970 to 2069.
fn full_year(year: u64) -> u64 {
    year + if year < 70 { 2000 } else { 1900 }
}

/// Reads one or more digits that fit in an `i64`.
pub(crate) fn number(digits: &[u8]) -> Option<u64> {
    let append = |sum: i64, digit: &u8| {
        sum.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    };
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty()).map(|sum| sum as u64)
}

pub(crate) fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count())
}

pub(crate) fn trim_space(text: &[u8]) -> &[u8] {
    if let Ok(text) = str::from_utf8(text) {
        return text.trim().as_bytes();
    }
    let text = skip_space(text);
    &text[..text.len() - text.iter().rev().take_while(|byte| is_space(byte)).count()]
}

pub(crate) fn skip_space(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| is_space(byte)).count()..]
}

/// Unlike `u8::is_ascii_whitespace`, this includes the vertical tab.
fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}
