//! Formats values for the templates.
//!
//! The formatters are methods, because a template cannot tell whether it holds a value or a
//! reference.

use std::time::{Duration, UNIX_EPOCH};

use health::format;
use unicode_segmentation::UnicodeSegmentation as _;

use crate::model::{Cell, Problem, Severity, Table, Topic};

/// The placeholder for an unknown value.
pub(crate) const UNKNOWN: &str = "–";

/// The last millisecond of the year 9999, which is the limit of RFC 3339.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Formats sizes, counts and times.
pub(crate) trait Integer {
    fn value(&self) -> u64;

    /// Formats a size, such as "1.5 MiB".
    fn bytes(&self) -> String {
        format::bytes(self.value())
    }

    /// Formats a count with thousands separators.
    fn grouped(&self) -> String {
        let digits = self.value().to_string();
        let mut text = String::new();
        for (index, digit) in digits.chars().enumerate() {
            if index > 0 && (digits.len() - index).is_multiple_of(3) {
                text.push(',');
            }
            text.push(digit);
        }
        text
    }

    /// Formats a count with its noun, such as "1,200 regions".
    fn counted(&self, noun: &str) -> String {
        format!("{} {noun}{}", self.grouped(), if self.value() == 1 { "" } else { "s" })
    }

    /// Formats a duration that is given in milliseconds, such as "3h 20m".
    fn duration(&self) -> String {
        format::age(self.value() / 1000)
    }

    /// Formats a time in RFC 3339.
    fn rfc3339(&self) -> String {
        let time = UNIX_EPOCH + Duration::from_millis(self.value().min(TIME_MS_MAX));
        humantime::format_rfc3339_seconds(time).to_string()
    }

    /// Formats a time relative to `now_ms`, such as "5s ago" or "in 3h 20m".
    fn relative(&self, now_ms: &u64) -> String {
        let seconds = self.value().abs_diff(*now_ms) / 1000;
        let distance = format::age(seconds);
        match seconds {
            0 => "just now".to_owned(),
            _ if self.value() < *now_ms => format!("{distance} ago"),
            _ => format!("in {distance}"),
        }
    }
}

impl Integer for u64 {
    fn value(&self) -> u64 {
        *self
    }
}

impl Integer for usize {
    fn value(&self) -> u64 {
        *self as u64
    }
}

/// Formats measurements that may be unknown.
pub(crate) trait Measurement {
    /// Formats a rate per second.
    fn rate(&self) -> String;
    /// Formats a latency that is given in milliseconds.
    fn latency(&self) -> String;
    /// Formats a fraction as a percentage.
    fn percent(&self) -> String;
}

impl Measurement for Option<f64> {
    fn rate(&self) -> String {
        match *self {
            None => UNKNOWN.to_owned(),
            Some(rate) if rate > 0.0 && rate < 10.0 => format!("{rate:.1}"),
            Some(rate) => (rate.round() as u64).grouped(),
        }
    }

    fn latency(&self) -> String {
        let time = self.and_then(|ms| Duration::try_from_secs_f64(ms / 1000.0).ok());
        time.map_or(UNKNOWN.to_owned(), format::duration)
    }

    fn percent(&self) -> String {
        self.map_or(UNKNOWN.to_owned(), |fraction| format!("{:.0} %", fraction * 100.0))
    }
}

/// Splits prose at its backticks.
pub(crate) trait Prose {
    /// Returns the parts of the text, each with a flag that is true for code.
    fn spans(&self) -> Vec<(bool, &str)>;
}

impl Prose for str {
    fn spans(&self) -> Vec<(bool, &str)> {
        if !self.matches('`').count().is_multiple_of(2) {
            return vec![(false, self)];
        }
        self.split('`').enumerate().map(|(index, part)| (index % 2 == 1, part)).collect()
    }
}

/// Prepares a user's text for a message, in which backticks would mark code.
pub(crate) fn literal(text: &str) -> String {
    format::escape(text.as_bytes()).replace(r"\\", r"\").replace('`', r"\x60")
}

/// Shortens a formatted key to at most `width_max` characters on the screen. Most of the end stays,
/// because neighbouring keys usually differ there.
pub(crate) fn shorten(key: &str, width_max: usize) -> String {
    let units = units(key);
    if units.iter().map(|(_, width)| width).sum::<usize>() <= width_max {
        return key.to_owned();
    }

    let head_max = width_max / 3;
    let head = fitting_bytes(units.iter(), head_max);
    let tail = fitting_bytes(units.iter().rev(), width_max - head_max - 1);
    format!("{}…{}", &key[..head], &key[key.len() - tail..])
}

/// Divides a formatted key where it can be cut, which is neither within an escape sequence nor
/// between a letter and its marks. Returns the bytes and the width of each part.
fn units(mut key: &str) -> Vec<(usize, usize)> {
    let mut units = Vec::new();
    while let Some(grapheme) = key.graphemes(true).next() {
        let (bytes, width) = match key.as_bytes() {
            [b'\\', b'x', b'0'..=b'f', b'0'..=b'f', ..] => (4, 4),
            [b'\\', b' '..=b'~', ..] => (2, 2),
            _ => (grapheme.len(), 1),
        };
        units.push((bytes, width));
        key = &key[bytes..];
    }
    units
}

/// Returns the bytes of the first `units` that fit into `width`.
fn fitting_bytes<'a>(units: impl Iterator<Item = &'a (usize, usize)>, width: usize) -> usize {
    let fitting = units.scan(width, |left, (bytes, width)| {
        *left = left.checked_sub(*width)?;
        Some(bytes)
    });
    fitting.sum()
}

/// Identifies a row across updates, so that a selected text stays with its row.
pub(crate) fn row_key(table: &Table, row: &[Cell]) -> String {
    match &row[0] {
        Cell::Text(id) => id.clone(),
        _ => row[table.name].text(),
    }
}

impl Problem {
    pub(crate) fn new(message: impl Into<String>) -> Problem {
        Problem { message: message.into(), remedy: None }
    }

    pub(crate) fn with_remedy(message: impl Into<String>, remedy: &str) -> Problem {
        Problem { message: message.into(), remedy: Some(remedy.to_owned()) }
    }
}

impl Severity {
    /// Returns the CSS class.
    pub(crate) fn class(&self) -> &'static str {
        match self {
            Severity::Good => "good",
            Severity::Neutral => "neutral",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

impl Topic {
    pub(crate) const ALL: [Topic; 4] =
        [Topic::Operator, Topic::Region, Topic::Store, Topic::Scheduler];

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Topic::Operator => "operator",
            Topic::Region => "region",
            Topic::Store => "store",
            Topic::Scheduler => "scheduler",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_separators_and_plurals() {
        let counts = [0_u64, 1, 999, 1000, 1_234_567].map(|count| count.counted("key"));
        assert_eq!(counts, ["0 keys", "1 key", "999 keys", "1,000 keys", "1,234,567 keys"]);
    }

    #[test]
    fn distant_time_is_clamped() {
        assert_eq!(u64::MAX.rfc3339(), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn long_key_keeps_both_ends() {
        assert_eq!(shorten("äbcdefghi", 9), "äbcdefghi");
        assert_eq!(shorten("äbcdefghiö", 9), "äbc…fghiö");
    }

    #[test]
    fn key_is_cut_neither_in_an_escape_nor_before_a_mark() {
        assert_eq!(shorten(r"a\x00\x01\x02\\x41\n", 9), r"a…x41\n");
        assert_eq!(shorten(&"ผู้".repeat(10), 6), "ผู้ผู้…ผู้ผู้ผู้");
    }

    #[test]
    fn typed_text_is_neither_code_nor_reversed() {
        assert_eq!(literal("`a` \\q\u{202e}"), r"\x60a\x60 \q\xe2\x80\xae");
    }

    #[test]
    fn unpaired_backtick_stays_text() {
        assert_eq!("run `a` now".spans(), [(false, "run "), (true, "a"), (false, " now")]);
        assert_eq!("key a`b".spans(), [(false, "key a`b")]);
    }
}
