//! Decimal arithmetic and rounding, with MySQL's rules for the scale of a result.
//!
//! If a sum or a product cannot fit in nine groups, MySQL shortens the operands and not the result.
//! The last digits differ between the two methods. This module shortens the operands too, because a
//! result must not depend on whether TiDB or a store computes it.

use std::ops::{Add, Mul, Neg, Sub};

use super::int::{Int, POWERS};
use super::{
    DIGITS_MAX, Decimal, GROUP_DIGITS, GROUPS_MAX, Rounding, WORD_DIGITS_MAX, groups, scale_max,
};
use crate::Outcome;

/// A product keeps the four groups that hold the 30 digits which SQL can show.
const PRODUCT_SCALE_MAX: u32 = 4 * GROUP_DIGITS;

/// An `i128` has at most 39 digits, or five groups. Any `i128` fits beside four fractional groups.
const SMALL_SCALE_MAX: u8 = 4 * GROUP_DIGITS as u8;

impl Decimal {
    /// Adds, and returns `None` on overflow. Truncation is not reported.
    #[inline]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        (self + other).in_range()
    }

    /// Returns the exact sum if both operands fit an `i64`. Unlike `+`, this has no slow path, so a
    /// loop can keep the operands in registers.
    #[inline(always)]
    pub fn add_words(self, other: Self) -> Option<Self> {
        let (left, right) = self.aligned_words(&other)?;
        let sum = Self::from_small(left + right, self.scale.max(other.scale));
        Some(Self { result_scale: self.result_scale.max(other.result_scale), ..sum })
    }

    /// Like [`add_words`](Self::add_words), but subtracts.
    #[inline(always)]
    pub fn sub_words(self, other: Self) -> Option<Self> {
        self.add_words(Self { is_negative: !other.is_negative, ..other })
    }

    /// Like [`add_words`](Self::add_words), but multiplies.
    #[inline(always)]
    pub fn mul_words(self, other: Self) -> Option<Self> {
        // Such operands have at most four groups each, so the product loses no digit.
        if self.scale.max(other.scale) > WORD_DIGITS_MAX {
            return None;
        }
        let product = i128::from(self.word()?) * i128::from(other.word()?);
        let result_scale = (self.result_scale + other.result_scale).min(Self::SCALE_MAX);
        Some(Self { result_scale, ..Self::from_small(product, self.scale + other.scale) })
    }

    /// Divides, and returns `None` if `divisor` is zero.
    ///
    /// The result scale is the dividend's plus `precision_increment`, and at most 30. The quotient
    /// is truncated to whole groups of nine digits, so it usually holds more digits than that.
    pub fn divide(self, divisor: Self, precision_increment: u8) -> Option<Outcome<Self>> {
        if divisor.is_zero() {
            return None;
        }
        let result_scale =
            self.result_scale.saturating_add(precision_increment).min(Self::SCALE_MAX);
        if self.is_zero() {
            return Some(Outcome::Exact(Self::from_small(0, result_scale)));
        }

        // The quotient is computed to a whole number of digit groups.
        let dividend_scale = u32::from(self.scale);
        let divisor_scale = u32::from(divisor.scale);
        let wanted = groups(dividend_scale + divisor_scale + u32::from(precision_increment));
        let scale = wanted.max(groups(dividend_scale) + groups(divisor_scale)) * GROUP_DIGITS;

        let dividend = self.coefficient_at((scale + divisor_scale) as i32);

        let (quotient, _) = dividend.div_rem(divisor.coefficient());
        Some(Self::fit(quotient, scale).map(|value| Self {
            result_scale,
            declared_digits: value.integer_digits() as u8,
            ..value
        }))
    }

    /// Returns the remainder, which has the sign of `self`, or `None` if `divisor` is zero.
    pub fn modulo(self, divisor: Self) -> Option<Outcome<Self>> {
        if divisor.is_zero() {
            return None;
        }
        let result_scale = self.result_scale.max(divisor.result_scale);
        if self.is_zero() {
            return Some(Outcome::Exact(Self::from_small(0, result_scale)));
        }
        let scale = self.scale.max(divisor.scale);
        let (_, remainder) =
            self.coefficient_at(scale.into()).div_rem(divisor.coefficient_at(scale.into()));
        Some(Self::fit(remainder, scale.into()).map(|value| Self {
            result_scale,
            declared_digits: value.integer_digits() as u8,
            ..value
        }))
    }

    /// Rounds to `scale` fractional digits, or pads with zeros. A negative scale rounds to tens,
    /// hundreds and so on.
    ///
    /// The outcome is `Truncated` only if the value has no space for `scale` digits.
    pub fn round(self, scale: i32, rounding: Rounding) -> Outcome<Self> {
        let scale_max = scale_max(self.integer_digits()).unwrap_or(0) as i32;
        // Every scale below -82 gives the same result as -82: zero or an overflow.
        let target = scale.clamp(-(DIGITS_MAX as i32) - 1, scale_max);
        let rounded = self.coefficient().shift(target - i32::from(self.scale), rounding);
        let padded = rounded.shift((-target).max(0), rounding);
        Self::fit(padded, target.max(0) as u32).truncated_if(target < scale)
    }

    /// Rounds half up to the [result scale](Self::result_scale), as SQL shows the value.
    pub fn to_result_scale(self) -> Self {
        if self.scale == self.result_scale {
            return self;
        }
        self.round(self.result_scale.into(), Rounding::HalfUp).value()
    }

    /// Converts to DECIMAL(`precision`, `scale`) as CAST does. It rounds half up, and clamps a
    /// value that is out of range. The outcome is `Truncated` if rounding changed the value.
    ///
    /// Arguments beyond the limits of a column, 65 and 30, are reduced to those limits.
    pub fn cast(self, precision: u8, scale: u8) -> Outcome<Self> {
        let precision = u32::from(precision.clamp(1, Self::PRECISION_MAX));
        let scale = u32::from(scale.min(Self::SCALE_MAX)).min(precision);
        let rounded =
            self.coefficient().shift(scale as i32 - i32::from(self.scale), Rounding::HalfUp);
        if precision < rounded.digits() {
            return Outcome::Overflow(Self::largest(precision, scale).with_sign_of(&rounded));
        }
        let value = Self::from_parts(rounded, scale);
        Outcome::Exact(value).truncated_if(value != self)
    }

    /// Multiplies by `10^exponent`. Unless the exponent is 0, the result has no trailing fractional
    /// zeros. Digits that do not fit are rounded half up.
    pub fn shift(self, exponent: i32) -> Outcome<Self> {
        if exponent == 0 {
            return Outcome::Exact(self);
        }
        // A larger shift in either direction moves every digit out of range.
        let limit = 2 * DIGITS_MAX as i32 + 1;
        let exponent = exponent.clamp(-limit, limit);
        let coefficient = self.coefficient();
        let scale = i32::from(self.scale) - exponent;
        let integer_digits = (coefficient.digits() as i32 - scale).max(0) as u32;
        let target = scale.clamp(0, scale_max(integer_digits).unwrap_or(0) as i32);
        let rounded = coefficient.clone().shift(target - scale, Rounding::HalfUp);
        let is_exact = scale <= target
            || rounded.clone().shift(scale - target, Rounding::Truncate) == coefficient;
        Self::fit(rounded, target as u32).truncated_if(!is_exact).map(Self::normalized)
    }

    /// Adds operands of any size.
    fn add_large(self, other: Self) -> Outcome<Self> {
        let scale = self.scale.max(other.scale);
        if scale <= SMALL_SCALE_MAX
            && let (Some(left), Some(right)) = (self.small_at(scale), other.small_at(scale))
            && let Some(sum) = left.checked_add(right)
        {
            return Outcome::Exact(Self::from_small(sum, scale));
        }

        let mut integer_groups = groups(self.integer_digits().max(other.integer_digits()));
        if self.is_negative == other.is_negative && integer_groups < GROUPS_MAX {
            // MySQL reserves a group for the carry whenever the leading groups could produce one.
            let leading_scale = (1 - integer_groups as i32) * GROUP_DIGITS as i32;
            let leading = self.coefficient_at(leading_scale) + other.coefficient_at(leading_scale);
            if Int::Small(POWERS[GROUP_DIGITS as usize] - 1) <= leading.abs() {
                integer_groups += 1;
            }
        }
        let wanted = u32::from(self.scale.max(other.scale));
        let scale = wanted.min((GROUPS_MAX - integer_groups) * GROUP_DIGITS);
        let sum = self.coefficient_at(scale as i32) + other.coefficient_at(scale as i32);
        Self::fit(sum, scale).truncated_if(scale < wanted)
    }

    /// Multiplies operands of any size.
    fn mul_large(self, other: Self) -> Outcome<Self> {
        let integer_groups = groups(self.reserved_digits() + other.reserved_digits());
        if integer_groups > GROUPS_MAX {
            let bound = Self::largest(DIGITS_MAX, 0);
            return Outcome::Overflow(if self.is_negative == other.is_negative {
                bound
            } else {
                -bound
            });
        }
        let left_groups = groups(self.scale.into());
        let right_groups = groups(other.scale.into());
        let excess = (integer_groups + left_groups + right_groups).saturating_sub(GROUPS_MAX);

        // Each operand loses half of the excess groups. The longer fraction loses the odd group.
        let left_loss = if left_groups <= right_groups { excess / 2 } else { excess.div_ceil(2) };
        let kept_scale = |value: &Self, loss: u32| {
            let kept_groups = groups(value.scale.into()) as i32 - loss as i32;
            (kept_groups * GROUP_DIGITS as i32).min(value.scale.into())
        };
        let left = kept_scale(&self, left_loss);
        let right = kept_scale(&other, excess - left_loss);
        let product = self.coefficient_at(left) * other.coefficient_at(right);

        let space = (GROUPS_MAX - integer_groups) * GROUP_DIGITS;
        let scale = u32::from(self.scale + other.scale).min(PRODUCT_SCALE_MAX).min(space);
        let product = product.shift(scale as i32 - left - right, Rounding::Truncate);
        let result_scale = (self.result_scale + other.result_scale).min(Self::SCALE_MAX);
        Self::fit(product, scale)
            .truncated_if(excess > 0)
            .map(|value| Self { result_scale, ..value })
    }

    /// Returns the integer digits that MySQL counts when it sizes a product.
    fn reserved_digits(&self) -> u32 {
        (groups(self.integer_digits()) * GROUP_DIGITS).min(self.declared_digits.into())
    }
}

/// The scale of a sum is the larger scale of its operands.
impl Add for Decimal {
    type Output = Outcome<Self>;

    #[inline]
    fn add(self, other: Self) -> Outcome<Self> {
        if let Some(sum) = self.add_words(other) {
            return Outcome::Exact(sum);
        }
        let result_scale = self.result_scale.max(other.result_scale);
        self.add_large(other).map(|sum| Self { result_scale, ..sum })
    }
}

impl Sub for Decimal {
    type Output = Outcome<Self>;

    #[inline]
    fn sub(self, other: Self) -> Outcome<Self> {
        self + -other
    }
}

/// The scale of a product is the sum of its operands' scales. The result scale is at most 30.
///
/// MySQL decides on overflow from the lengths of the operands, before it multiplies. A product of
/// more than 65 integer digits can therefore overflow although it has fewer than 81.
impl Mul for Decimal {
    type Output = Outcome<Self>;

    #[inline]
    fn mul(self, other: Self) -> Outcome<Self> {
        self.mul_words(other).map_or_else(|| self.mul_large(other), Outcome::Exact)
    }
}

impl Neg for Decimal {
    type Output = Self;

    #[inline]
    fn neg(self) -> Self {
        Self { is_negative: !self.is_negative && !self.is_zero(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_give_the_results_of_the_general_arithmetic() {
        let magnitudes = [0, 1, 999_999_999, 1_000_000_000, POWERS[18], (1 << 63) - 1, 1 << 63];
        let coefficients = magnitudes.into_iter().flat_map(|it| [it, -it]);
        let values: Vec<Decimal> = coefficients
            .flat_map(|it| [0, 1, 9, 10, 18, 19].map(|scale| Decimal::from_small(it, scale)))
            .collect();

        let fields = |it: Decimal| (it.small(), it.scale, it.result_scale, it.declared_digits);
        for &left in &values {
            for &right in &values {
                assert_eq!((left * right).map(fields), left.mul_large(right).map(fields));
                assert_eq!((left + right).map(fields), left.add_large(right).map(fields));
                if let Some(difference) = left.sub_words(right) {
                    assert_eq!(fields(difference), fields(left.add_large(-right).value()));
                }
                assert_eq!(left.cmp(&right), left.cmp_large(&right));
            }
        }
    }
}
