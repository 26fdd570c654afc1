//! The shortest decimal text of a float, with the same digits as TiDB prints.
//!
//! A float can lie exactly halfway between its two shortest texts. Rust's shortest form then rounds
//! up, whereas Go rounds to even. Rust also rounds to even if it is given a precision, so this
//! module prints each value again with the precision of its shortest form.

use std::fmt::Display;
use std::str::FromStr;

/// Prints `value` without an exponent. The infinities are `+Inf` and `-Inf`.
pub fn positional<F: Display + FromStr + PartialEq>(value: F) -> String {
    let shortest = value.to_string();
    match fraction_digits(&shortest) {
        0 if shortest == "inf" => "+Inf".into(),
        0 if shortest == "-inf" => "-Inf".into(),
        0 => shortest,
        digits => prefer(format!("{value:.digits$}"), shortest, &value),
    }
}

/// Prints `value` with one integer digit and an exponent, such as `1.5e-20`.
pub fn scientific(value: f64) -> String {
    let shortest = format!("{value:e}");
    let digits = fraction_digits(&shortest);
    prefer(format!("{value:.digits$e}"), shortest, &value)
}

fn fraction_digits(text: &str) -> usize {
    text.split_once('.').map_or(0, |(_, rest)| rest.bytes().take_while(u8::is_ascii_digit).count())
}

/// Next to a power of two, the nearest text of a given length can identify a neighbouring float.
fn prefer<F: FromStr + PartialEq>(nearest: String, shortest: String, value: &F) -> String {
    if nearest.parse().is_ok_and(|parsed: F| parsed == *value) { nearest } else { shortest }
}
