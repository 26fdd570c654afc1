//! DECIMAL, as a binary coefficient and a scale.
//!
//! MySQL computes in nine groups of nine digits, and the decimal point lies between two groups.
//! Results depend on that layout: a quotient has whole groups of fractional digits, and a long
//! integer part displaces fractional groups. This module computes with exact integers and then
//! applies those limits, so every value satisfies `groups(integer digits) + groups(scale) <= 9`.
//!
//! Coefficients of up to 38 digits use `i128` arithmetic and never allocate. Those that fit an `i64`
//! also skip the checks of MySQL's limits.

mod arithmetic;
mod binary;
mod convert;
mod int;

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

use num_bigint::{BigInt, Sign};

use self::int::{Int, POWERS};
use crate::Outcome;

const GROUP_DIGITS: u32 = 9;
const GROUPS_MAX: u32 = 9;
const DIGITS_MAX: u32 = GROUP_DIGITS * GROUPS_MAX;

/// The largest number of digits that always fits an `i64`.
const WORD_DIGITS_MAX: u8 = 18;

/// An exact number of up to 81 digits.
///
/// Equality, order and hash depend only on the numeric value, so `1.0` equals `1.00`. The operators
/// `+`, `-` and `*` return an [`Outcome`]. There is no negative zero.
#[derive(Clone, Copy)]
pub struct Decimal {
    /// The low 128 bits of the coefficient's magnitude. A `u128` field would pad the struct from
    /// 40 to 48 bytes.
    low: [u64; 2],
    /// The other bits, least significant first. 81 digits need 270 bits.
    high: [u32; 5],
    is_negative: bool,
    scale: u8,
    result_scale: u8,
    /// The integer digits that the value's column or literal declared, including leading zeros.
    /// MySQL sizes a product by them. A computed value declares all 81.
    declared_digits: u8,
}

/// The direction in which a value is rounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    /// To the nearest value, with ties away from zero.
    HalfUp,
    /// Towards zero.
    Truncate,
    /// Towards positive infinity.
    Ceiling,
    /// Towards negative infinity.
    Floor,
}

impl Decimal {
    /// Zero, with a scale of 0.
    pub const ZERO: Self = Self::from_small(0, 0);
    /// The largest precision of a column.
    pub const PRECISION_MAX: u8 = 65;
    /// The largest scale of a column.
    pub const SCALE_MAX: u8 = 30;
    /// The default of `div_precision_increment`.
    pub const DIV_PRECISION_INCREMENT_DEFAULT: u8 = 4;

    /// Returns whether the value is zero.
    #[inline]
    pub fn is_zero(&self) -> bool {
        self.small() == Some(0)
    }

    /// Returns whether the value is less than zero.
    #[inline]
    pub fn is_negative(&self) -> bool {
        self.is_negative
    }

    /// Returns the number of fractional digits, including trailing zeros.
    #[inline]
    pub fn scale(&self) -> u8 {
        self.scale
    }

    /// Returns the number of fractional digits that SQL shows. A quotient holds more digits than
    /// it shows, and later arithmetic uses all of them.
    pub fn result_scale(&self) -> u8 {
        self.result_scale
    }

    /// Returns the smallest precision that holds the value at its scale. The minimum is 1.
    pub fn precision(&self) -> u8 {
        (self.integer_digits() as u8 + self.scale).max(1)
    }

    /// Returns the absolute value.
    pub fn abs(self) -> Self {
        Self { is_negative: false, ..self }
    }

    /// Removes trailing fractional zeros. Equal values then have the same encoding.
    pub fn normalized(self) -> Self {
        let mut coefficient = self.coefficient();
        let mut scale = u32::from(self.scale);
        for step in [GROUP_DIGITS, 1] {
            while step <= scale {
                let (quotient, remainder) = coefficient.clone().div_rem(Int::power_of_ten(step));
                if !remainder.is_zero() {
                    break;
                }
                coefficient = quotient;
                scale -= step;
            }
        }
        Self::from_parts(coefficient, scale)
    }

    #[inline]
    pub(crate) const fn from_small(coefficient: i128, scale: u8) -> Self {
        let magnitude = coefficient.unsigned_abs();
        Self {
            low: [magnitude as u64, (magnitude >> 64) as u64],
            high: [0; 5],
            is_negative: coefficient < 0,
            scale,
            result_scale: scale,
            declared_digits: DIGITS_MAX as u8,
        }
    }

    /// Builds a value that the caller knows to fit in nine groups.
    fn from_parts(coefficient: Int, scale: u32) -> Self {
        let big = match coefficient {
            Int::Small(small) => return Self::from_small(small, scale as u8),
            Int::Big(big) => big,
        };
        let mut value =
            Self { is_negative: big.sign() == Sign::Minus, ..Self::from_small(0, scale as u8) };
        for (target, limb) in value.low.iter_mut().zip(big.iter_u64_digits()) {
            *target = limb;
        }
        for (target, limb) in value.high.iter_mut().zip(big.iter_u32_digits().skip(4)) {
            *target = limb;
        }
        value
    }

    /// Builds a value from an exact result, and drops the fractional groups that do not fit.
    fn fit(coefficient: Int, scale: u32) -> Outcome<Self> {
        let Some(scale_max) = scale_max(coefficient.digits().saturating_sub(scale)) else {
            return Outcome::Overflow(Self::largest(DIGITS_MAX, 0).with_sign_of(&coefficient));
        };
        if scale <= scale_max {
            return Outcome::Exact(Self::from_parts(coefficient, scale));
        }
        let kept = coefficient.shift(scale_max as i32 - scale as i32, Rounding::Truncate);
        Outcome::Truncated(Self::from_parts(kept, scale_max))
    }

    /// Returns the value that has `precision` nines.
    fn largest(precision: u32, scale: u32) -> Self {
        Self::from_parts(Int::power_of_ten(precision) + Int::Small(-1), scale)
    }

    fn with_sign_of(self, other: &Int) -> Self {
        if other.is_negative() { -self.abs() } else { self.abs() }
    }

    /// Returns the coefficient if its magnitude fits in 127 bits.
    #[inline]
    fn small(&self) -> Option<i128> {
        let magnitude = (u128::from(self.low[1]) << 64 | u128::from(self.low[0])) as i128;
        (self.high == [0; 5] && magnitude >= 0)
            .then(|| if self.is_negative { -magnitude } else { magnitude })
    }

    /// Returns the coefficient if its magnitude fits in 63 bits.
    #[inline(always)]
    fn word(&self) -> Option<i64> {
        let magnitude = self.low[0] as i64;
        let high = self.high.iter().fold(self.low[1], |bits, limb| bits | u64::from(*limb));
        let is_word = high == 0 && magnitude >= 0;
        is_word.then(|| if self.is_negative { -magnitude } else { magnitude })
    }

    /// Returns both coefficients at the larger scale, if both are words with a short fraction.
    /// Their sum cannot overflow.
    #[inline(always)]
    fn aligned_words(&self, other: &Self) -> Option<(i128, i128)> {
        let scale = Some(self.scale.max(other.scale)).filter(|scale| *scale <= WORD_DIGITS_MAX)?;
        if self.scale == other.scale {
            return Some((self.word()?.into(), other.word()?.into()));
        }

        let align = |word: i64, from: u8| {
            i128::from(word) * i128::from(POWERS[usize::from(scale - from)] as i64)
        };
        Some((align(self.word()?, self.scale), align(other.word()?, other.scale)))
    }

    #[inline(never)]
    fn cmp_large(&self, other: &Self) -> Ordering {
        let scale = self.scale.max(other.scale);
        match (self.small_at(scale), other.small_at(scale)) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => self.coefficient_at(scale.into()).cmp(&other.coefficient_at(scale.into())),
        }
    }

    /// Returns the coefficient at a `scale` no less than the value's own, if it fits an `i128`.
    #[inline]
    fn small_at(&self, scale: u8) -> Option<i128> {
        match scale - self.scale {
            0 => self.small(),
            extra => self.small()?.checked_mul(*POWERS.get(usize::from(extra))?),
        }
    }

    fn coefficient(&self) -> Int {
        if let Some(small) = self.small() {
            return Int::Small(small);
        }
        let low = self.low.into_iter().flat_map(|limb| [limb as u32, (limb >> 32) as u32]);
        let sign = if self.is_negative { Sign::Minus } else { Sign::Plus };
        BigInt::new(sign, low.chain(self.high).collect()).into()
    }

    /// Returns the coefficient at `scale`, truncated towards zero.
    fn coefficient_at(&self, scale: i32) -> Int {
        self.coefficient().shift(scale - i32::from(self.scale), Rounding::Truncate)
    }

    fn integer_digits(&self) -> u32 {
        self.coefficient().digits().saturating_sub(self.scale.into())
    }
}

impl Default for Decimal {
    fn default() -> Self {
        Self::ZERO
    }
}

impl Ord for Decimal {
    #[inline(always)]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.aligned_words(other) {
            Some((left, right)) => left.cmp(&right),
            None => self.cmp_large(other),
        }
    }
}

impl PartialOrd for Decimal {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Decimal {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Decimal {}

impl Hash for Decimal {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { low, high, is_negative, scale, .. } = self.normalized();
        (low, high, is_negative, scale).hash(state);
    }
}

/// Returns the number of groups that `digits` digits occupy.
#[inline]
fn groups(digits: u32) -> u32 {
    digits.div_ceil(GROUP_DIGITS)
}

/// Returns the largest scale beside `integer_digits` digits, or `None` if those alone overflow.
#[inline]
fn scale_max(integer_digits: u32) -> Option<u32> {
    Some(GROUPS_MAX.checked_sub(groups(integer_digits))? * GROUP_DIGITS)
}
