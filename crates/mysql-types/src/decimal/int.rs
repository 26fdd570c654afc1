//! Exact integers for the intermediate results of decimal arithmetic.
//!
//! An [`Int`] is an `i128` whenever its value fits one, so values of up to 38 digits never
//! allocate. Callers bound the exponents that they pass, which bounds the size of larger values.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, Mul, Neg};

use num_bigint::{BigInt, Sign};

use super::Rounding;

/// Every power of ten that fits an `i128`.
pub(super) const POWERS: [i128; 39] = {
    let mut powers = [1; 39];
    let mut exponent = 1;
    while exponent < powers.len() {
        powers[exponent] = powers[exponent - 1] * 10;
        exponent += 1;
    }
    powers
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Int {
    Small(i128),
    /// A value outside the range of `i128`.
    Big(BigInt),
}

impl Int {
    pub(super) const ZERO: Self = Self::Small(0);

    pub(super) fn power_of_ten(exponent: u32) -> Self {
        match POWERS.get(exponent as usize) {
            Some(&power) => Self::Small(power),
            None => Self::Big(BigInt::from(10).pow(exponent)),
        }
    }

    pub(super) fn is_zero(&self) -> bool {
        matches!(self, Self::Small(0))
    }

    pub(super) fn is_negative(&self) -> bool {
        match self {
            Self::Small(value) => *value < 0,
            Self::Big(value) => value.sign() == Sign::Minus,
        }
    }

    pub(super) fn abs(self) -> Self {
        if self.is_negative() { -self } else { self }
    }

    pub(super) fn to_i128(&self) -> Option<i128> {
        match self {
            Self::Small(value) => Some(*value),
            Self::Big(_) => None,
        }
    }

    /// Returns the number of decimal digits. Zero has none.
    pub(super) fn digits(&self) -> u32 {
        match self {
            Self::Small(value) => value.unsigned_abs().checked_ilog10().map_or(0, |log| log + 1),
            Self::Big(value) => value.magnitude().to_radix_le(10).len() as u32,
        }
    }

    /// Divides towards zero. The remainder has the sign of `self`. `divisor` must not be zero.
    pub(super) fn div_rem(self, divisor: Self) -> (Self, Self) {
        if let (Self::Small(left), Self::Small(right)) = (&self, &divisor)
            && let Some(quotient) = left.checked_div(*right)
        {
            return (Self::Small(quotient), Self::Small(left - quotient * right));
        }
        let (left, right) = (self.into_big(), divisor.into_big());
        let quotient = &left / &right;
        let remainder = left - &quotient * right;
        (quotient.into(), remainder.into())
    }

    /// Multiplies by `10^exponent`. `rounding` applies if the exponent is negative.
    pub(super) fn shift(self, exponent: i32, rounding: Rounding) -> Self {
        if exponent == 0 {
            return self;
        }
        let power = Self::power_of_ten(exponent.unsigned_abs());
        if exponent > 0 {
            return self * power;
        }

        let is_negative = self.is_negative();
        let (quotient, remainder) = self.div_rem(power.clone());
        let is_away_from_zero = match rounding {
            Rounding::Truncate => false,
            Rounding::HalfUp => remainder.abs() * Self::Small(2) >= power,
            Rounding::Ceiling => !is_negative && !remainder.is_zero(),
            Rounding::Floor => is_negative && !remainder.is_zero(),
        };
        if !is_away_from_zero {
            return quotient;
        }
        quotient + Self::Small(if is_negative { -1 } else { 1 })
    }

    fn into_big(self) -> BigInt {
        match self {
            Self::Small(value) => value.into(),
            Self::Big(value) => value,
        }
    }
}

impl From<BigInt> for Int {
    fn from(value: BigInt) -> Self {
        i128::try_from(&value).map_or(Self::Big(value), Self::Small)
    }
}

impl Add for Int {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        if let (Self::Small(left), Self::Small(right)) = (&self, &other)
            && let Some(sum) = left.checked_add(*right)
        {
            return Self::Small(sum);
        }
        (self.into_big() + other.into_big()).into()
    }
}

impl Mul for Int {
    type Output = Self;

    fn mul(self, other: Self) -> Self {
        if let (Self::Small(left), Self::Small(right)) = (&self, &other)
            && let Some(product) = left.checked_mul(*right)
        {
            return Self::Small(product);
        }
        (self.into_big() * other.into_big()).into()
    }
}

impl Neg for Int {
    type Output = Self;

    fn neg(self) -> Self {
        self * Self::Small(-1)
    }
}

impl Ord for Int {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Small(left), Self::Small(right)) => left.cmp(right),
            (Self::Big(left), Self::Big(right)) => left.cmp(right),
            (Self::Big(left), Self::Small(_)) => left.sign().cmp(&Sign::NoSign),
            (Self::Small(_), Self::Big(right)) => Sign::NoSign.cmp(&right.sign()),
        }
    }
}

impl PartialOrd for Int {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Int {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Small(value) => value.fmt(f),
            Self::Big(value) => value.fmt(f),
        }
    }
}
