//! Conversions between durations and text, numbers of the form `hhmmss.ffffff`, and times.

use super::{Duration, NANOS_PER_SECOND};
use crate::time::parse::{number, skip_space, split_digits, trim_space};
use crate::{DateRules, Decimal, Error, Fsp, Outcome, Result, Time, TimeKind, TimeZone};

/// Hours, minutes and seconds that have not been validated.
type Clock = [u64; 3];

/// `838:59:59` as a number.
const NUMBER_MAX: u64 = 8_385_959;

impl Duration {
    /// Parses `[-][D ]hh[:mm[:ss]][.f]`, `[-]hhmmss[.f]` or a date with a time, rounded to `fsp`.
    ///
    /// TiDB reports `Truncated incorrect time value` for `Truncated`, for `Overflow` and for an
    /// error. After an error, the result is NULL.
    pub fn parse(text: &[u8], fsp: Fsp, rules: DateRules<'_>) -> Result<Outcome<Self>> {
        Self::parse_with(text, fsp, rules, &mut || ())
    }

    /// Like [`Self::parse`]. If the text is a date, passes `on_truncation` to [`Time::parse_with`].
    pub fn parse_with(
        text: &[u8],
        fsp: Fsp,
        rules: DateRules<'_>,
        on_truncation: &mut dyn FnMut(),
    ) -> Result<Outcome<Self>> {
        let trimmed = trim_space(text);
        let mut span = parse_span(trimmed, fsp);
        if span.and_then(Outcome::exact).is_none() && starts_with_date(trimmed) {
            let kind = TimeKind::DateTime;
            let digits = Fsp::of_text(trimmed);
            let time = Time::parse_with(trimmed, kind, digits, rules, on_truncation);
            span = time.ok().map(|time| Outcome::Exact(time.to_duration().round(fsp)));
        }
        span.ok_or_else(|| Error::incorrect("time", String::from_utf8_lossy(text)))
    }

    /// Reads `hhmmss`, or the time of day of `[YY]YYMMDDhhmmss`. Fails if the minutes or the
    /// seconds exceed 59.
    pub fn from_number(number: i64, fsp: Fsp) -> Result<Outcome<Self>> {
        let zone = &TimeZone::UTC;
        let rules = DateRules { zone, allows_zero_in_date: false, allows_invalid_dates: false };
        if number >= 10_000_000_000
            && let Ok(time) = Time::infer_from_i64(number, rules)
        {
            return Ok(Outcome::Exact(time.to_duration()));
        }
        let magnitude = number.unsigned_abs();
        if magnitude > NUMBER_MAX {
            return Ok(Outcome::Overflow(Self::from_nanos(number.signum() * Self::NANOS_MAX, fsp)));
        }
        from_clock(number.signum(), split_clock(magnitude), 0, fsp)
            .ok_or_else(|| Error::incorrect("time", magnitude))
    }

    /// Rounds to `fsp`. As in TiDB, a tie rounds towards positive infinity, and a duration of that
    /// precision does not change.
    pub fn round(self, fsp: Fsp) -> Self {
        if self.fsp == fsp {
            return self;
        }
        let unit = i64::from(fsp.unit_micros()) * 1000;
        let units = self.nanos.saturating_add(unit / 2).div_euclid(unit);
        Self { nanos: units.saturating_mul(unit), fsp }
    }

    /// Changes the printed precision without rounding.
    pub fn with_fsp(self, fsp: Fsp) -> Self {
        Self { fsp, ..self }
    }

    /// Returns `hhmmss`, and drops the fraction.
    pub fn to_i64(self) -> i64 {
        let seconds = self.nanos / NANOS_PER_SECOND as i64;
        seconds / 3600 * 10_000 + seconds / 60 % 60 * 100 + seconds % 60
    }

    /// Returns `hhmmss` with the printed digits of the fraction.
    pub fn to_decimal(self) -> Decimal {
        let microsecond = self.nanos.unsigned_abs() % NANOS_PER_SECOND / 1000;
        let magnitude = self.fsp.join(self.to_i64().abs(), microsecond as u32);
        if self.nanos < 0 { -magnitude } else { magnitude }
    }

    /// Returns the DATETIME that is this long after the midnight of `date`.
    pub fn to_time(self, date: Time) -> Result<Time> {
        let midnight = date.with_kind(TimeKind::Date).with_kind(TimeKind::DateTime);
        midnight.with_fsp(self.fsp).add_micros(self.nanos / 1000)
    }
}

fn parse_span(text: &[u8], fsp: Fsp) -> Option<Outcome<Duration>> {
    let (sign, text) = text.strip_prefix(b"-").map_or((1, text), |rest| (-1, skip_space(rest)));
    let (first, after) = read_number(text)?;
    let with_days = || {
        let hours = Some(skip_space(after)).filter(|hours| hours.len() < after.len())?;
        let ([hours, minutes, seconds], rest) = read_clock(hours)?;
        Some(([first.saturating_mul(24).saturating_add(hours), minutes, seconds], rest))
    };
    let (clock, rest) = with_days()
        .or_else(|| read_clock(text).filter(|(_, rest)| rest.len() < after.len()))
        .unwrap_or((split_clock(first), after));
    let rest = skip_space(rest);
    let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
    if !rest.is_empty() && text.len() >= 12 {
        return None;
    }
    Some(from_clock(sign, clock, fsp.read_micros(fraction), fsp)?.truncated_if(!rest.is_empty()))
}

/// Reads up to three numbers with colons between them. Fails if a colon has no number after it.
fn read_clock(text: &[u8]) -> Option<(Clock, &[u8])> {
    let (hours, mut rest) = read_number(text)?;
    let mut clock = [hours, 0, 0];
    for field in &mut clock[1..] {
        let Some(digits) = skip_space(rest).strip_prefix(b":") else { break };
        (*field, rest) = read_number(skip_space(digits))?;
    }
    Some((clock, rest))
}

fn read_number(text: &[u8]) -> Option<(u64, &[u8])> {
    let (digits, rest) = split_digits(text);
    Some((number(digits)?, rest))
}

fn split_clock(number: u64) -> Clock {
    [number / 10_000, number / 100 % 100, number % 100]
}

fn from_clock(sign: i64, clock: Clock, micros: u32, fsp: Fsp) -> Option<Outcome<Duration>> {
    let [hours, minutes, seconds] = clock;
    if minutes >= 60 || seconds >= 60 {
        return None;
    }
    let seconds = hours.min(1000) * 3600 + minutes * 60 + seconds;
    let nanos = (seconds * NANOS_PER_SECOND + u64::from(micros) * 1000) as i64;
    let value = Duration::from_nanos(sign * nanos.min(Duration::NANOS_MAX), fsp);
    Some(if nanos <= Duration::NANOS_MAX {
        Outcome::Exact(value)
    } else {
        Outcome::Overflow(value)
    })
}

/// Returns whether the text starts with 12 or 14 digits, or with three fields and a space or `T`.
fn starts_with_date(text: &[u8]) -> bool {
    let is_mark = |byte: &u8| byte.is_ascii_punctuation() && !b"$+<=>^`|~".contains(byte);
    let (digits, mut rest) = split_digits(text);
    if matches!(digits.len(), 0 | 12 | 14) {
        return !digits.is_empty();
    }
    for _ in 0..2 {
        match rest {
            [mark, b'0'..=b'9', ..] if is_mark(mark) => rest = split_digits(&rest[1..]).1,
            _ => return false,
        }
    }
    matches!(rest, [b' ' | b'T', ..])
}
