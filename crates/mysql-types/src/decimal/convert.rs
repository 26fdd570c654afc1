//! Conversions between decimals and integers, floats and text.

use std::fmt;
use std::str::FromStr;

use super::int::{Int, POWERS};
use super::{DIGITS_MAX, Decimal, scale_max};
use crate::time::parse::split_digits;
use crate::{Error, Outcome, Result, float};

impl Decimal {
    /// Converts the shortest decimal text that identifies `value`. Fails for NaN and infinities.
    pub fn from_f64(value: f64) -> Result<Outcome<Self>> {
        Self::parse(float::scientific(value).as_bytes())
    }

    /// Parses an optional sign, digits with an optional point, and an optional exponent.
    ///
    /// Surrounding white space is ignored. Other trailing text makes the outcome `Truncated`. Fails
    /// if the text does not start with a number, in which case SQL continues with zero.
    pub fn parse(text: &[u8]) -> Result<Outcome<Self>> {
        let (sign, rest) = split_sign(text.trim_ascii());
        let (integer, rest) = split_digits(rest);
        let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
        if integer.is_empty() && fraction.is_empty() {
            return Err(Error::incorrect("DECIMAL", String::from_utf8_lossy(text)));
        }
        let (exponent, rest) = split_exponent(rest);

        // One leading zero counts as a digit, so `0.5` occupies an integer group and `.5` does not.
        let zeros = integer.iter().take_while(|&&digit| digit == b'0').count();
        let integer = &integer[zeros.min(integer.len().saturating_sub(1))..];
        let Some(scale_max) = u32::try_from(integer.len()).ok().and_then(scale_max) else {
            return Ok(Outcome::Overflow(
                Self::largest(DIGITS_MAX, 0).with_sign_of(&Int::Small(sign)),
            ));
        };
        let kept = &fraction[..fraction.len().min(scale_max as usize)];
        let append =
            |sum, digit: &u8| sum * Int::Small(10) + Int::Small(sign * i128::from(digit - b'0'));
        let coefficient = integer.iter().chain(kept).fold(Int::ZERO, append);
        let value = Self {
            declared_digits: integer.len() as u8,
            ..Self::from_parts(coefficient, kept.len() as u32)
        };
        Ok(value.shift(exponent).truncated_if(kept.len() < fraction.len() || !rest.is_empty()))
    }

    /// Drops the fraction. To convert as CAST does, [round](Self::round) first.
    pub fn to_i64(self) -> Outcome<i64> {
        self.to_integer(i64::MIN, i64::MAX)
    }

    /// Drops the fraction. Every negative value overflows.
    pub fn to_u64(self) -> Outcome<u64> {
        if self.is_negative { Outcome::Overflow(0) } else { self.to_integer(0, u64::MAX) }
    }

    /// Returns the float nearest to the value at its [result scale](Self::result_scale).
    pub fn to_f64(self) -> f64 {
        let value = self.to_result_scale();
        // 53-bit integers and powers up to 10^22 are exact floats, so only the division rounds.
        match value.small() {
            Some(small)
                if small.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS && value.scale <= 22 =>
            {
                small as f64 / POWERS[usize::from(value.scale)] as f64
            }
            _ => value.to_string().parse().expect("the text of a decimal is a valid float"),
        }
    }

    fn to_integer<T: TryFrom<i128>>(self, min: T, max: T) -> Outcome<T> {
        let (integer, fraction) = self.coefficient().div_rem(Int::power_of_ten(self.scale.into()));
        match integer.to_i128().and_then(|integer| T::try_from(integer).ok()) {
            Some(integer) => Outcome::Exact(integer).truncated_if(!fraction.is_zero()),
            None => Outcome::Overflow(if self.is_negative { min } else { max }),
        }
    }
}

impl From<i64> for Decimal {
    #[inline]
    fn from(value: i64) -> Self {
        Self::from_small(value.into(), 0)
    }
}

impl From<u64> for Decimal {
    #[inline]
    fn from(value: u64) -> Self {
        Self::from_small(value.into(), 0)
    }
}

impl From<i128> for Decimal {
    #[inline]
    fn from(value: i128) -> Self {
        Self::from_small(value, 0)
    }
}

/// Accepts only text that [`Decimal::parse`] converts exactly.
impl FromStr for Decimal {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text.as_bytes())?.exact().ok_or_else(|| Error::incorrect("DECIMAL", text))
    }
}

/// Prints every digit that the value holds. See also [`Decimal::to_result_scale`].
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = usize::from(self.scale);
        let mut digits = format!("{:0width$}", self.coefficient().abs(), width = scale + 1);
        if scale > 0 {
            digits.insert(digits.len() - scale, '.');
        }
        f.pad_integral(!self.is_negative, "", &digits)
    }
}

impl fmt::Debug for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn split_sign(text: &[u8]) -> (i128, &[u8]) {
    match text {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] => (1, rest),
        _ => (1, text),
    }
}

/// Returns the exponent, saturated, and the text after it. A missing exponent is 0.
fn split_exponent(text: &[u8]) -> (i32, &[u8]) {
    let [b'e' | b'E', rest @ ..] = text else {
        return (0, text);
    };
    let (sign, rest) = split_sign(rest.trim_ascii_start());
    let (digits, rest) = split_digits(rest);
    if digits.is_empty() {
        return (0, text);
    }
    let append =
        |sum: i32, digit: &u8| sum.saturating_mul(10).saturating_add((digit - b'0').into());
    (sign as i32 * digits.iter().fold(0, append), rest)
}
