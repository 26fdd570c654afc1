//! The format strings of DATE_FORMAT and FROM_UNIXTIME.

use std::fmt::{self, Write};

use mysql_types::{Time, TimeParts};

use super::calendar::{Date, WeekMode};
use crate::Result;
use crate::context::Context;

/// No specifier prints more than `%r`, which turns 2 bytes into 11.
const GROWTH_MAX: usize = 6;

#[rustfmt::skip]
const MONTHS: [&str; 12] = [
    "January", "February", "March", "April", "May", "June", "July", "August", "September",
    "October", "November", "December",
];
const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// Returns the English name of a month, or `None` for month 0.
pub(super) fn month_name(month: u8) -> Option<&'static str> {
    MONTHS.get(usize::from(month).checked_sub(1)?).copied()
}

/// Prints `time` as `pattern` says.
///
/// As in TiDB, a `%` at the end is dropped, and each byte that is not UTF-8 becomes U+FFFD.
pub(super) fn format(cx: &mut Context<'_>, time: Time, pattern: &[u8]) -> Result<String> {
    cx.reserve(pattern.len() * GROWTH_MAX)?;
    let mut characters = pattern.utf8_chunks().flat_map(|chunk| {
        chunk.valid().chars().chain(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER))
    });
    let mut text = String::with_capacity(pattern.len() * 2);
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
        } else if let Some(specifier) = characters.next() {
            write_field(time.parts(), specifier, &mut text)
                .expect("writing to a string cannot fail");
        }
    }
    Ok(text)
}

fn write_field(time: TimeParts, specifier: char, text: &mut String) -> fmt::Result {
    let TimeParts { year, month, day, hour, minute, second, microsecond } = time;
    let date = Date::of(time);
    let week = |mode| date.week(WeekMode(mode));
    let hour_12 = (hour + 11) % 12 + 1;
    let half = if hour < 12 { "AM" } else { "PM" };

    match specifier {
        'Y' => write!(text, "{year:04}"),
        'y' => write!(text, "{:02}", year % 100),
        'M' => write!(text, "{}", month_name(month).unwrap_or_default()),
        'b' => write!(text, "{:.3}", month_name(month).unwrap_or_default()),
        'm' => write!(text, "{month:02}"),
        'c' => write!(text, "{month}"),
        'D' => write!(text, "{day}{}", ordinal_suffix(day)),
        'd' => write!(text, "{day:02}"),
        'e' => write!(text, "{day}"),
        'j' => write!(text, "{:03}", date.day_of_year()),
        'W' => write!(text, "{}", WEEKDAYS[date.weekday() as usize]),
        'a' => write!(text, "{:.3}", WEEKDAYS[date.weekday() as usize]),
        'w' => write!(text, "{}", date.weekday()),
        'U' => write!(text, "{:02}", week(0).0),
        'u' => write!(text, "{:02}", week(1).0),
        'V' => write!(text, "{:02}", week(2).0),
        'v' => write!(text, "{:02}", week(3).0),
        // MySQL prints the year before the year 0 as an unsigned number.
        'X' => write!(text, "{:04}", week(2).1 as u32),
        'x' => write!(text, "{:04}", week(3).1 as u32),
        'H' => write!(text, "{hour:02}"),
        'k' => write!(text, "{hour}"),
        'h' | 'I' => write!(text, "{hour_12:02}"),
        'l' => write!(text, "{hour_12}"),
        'p' => write!(text, "{half}"),
        'i' => write!(text, "{minute:02}"),
        'S' | 's' => write!(text, "{second:02}"),
        'f' => write!(text, "{microsecond:06}"),
        'T' => write!(text, "{hour:02}:{minute:02}:{second:02}"),
        'r' => write!(text, "{hour_12:02}:{minute:02}:{second:02} {half}"),
        other => text.write_char(other),
    }
}

fn ordinal_suffix(day: u8) -> &'static str {
    match day % 10 {
        _ if day / 10 == 1 => "th",
        1 => "st",
        2 => "nd",
        3 => "rd",
        _ => "th",
    }
}
