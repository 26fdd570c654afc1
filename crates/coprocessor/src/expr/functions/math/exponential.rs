//! Exponentials, logarithms and powers that return the same bits as TiDB on x86-64.
//!
//! As in [`trigonometry`](super::trigonometry), the algorithms and the order of their operations
//! are those that Go's `math` package uses. The exponential is Naoki Shibata's, from SLEEF, and the
//! logarithm is from Sun's fdlibm. TiDB's own results can differ in the last bit on other
//! architectures, and on processors without fused multiply-add.

use std::f64::consts::{FRAC_1_SQRT_2, LOG2_E, LOG10_E};

use super::trigonometry::polynomial;

/// Two floats whose sum is ln 2, for each algorithm. Small multiples of the first are exact.
const EXP_LN_2_PARTS: [f64; 2] = [0.693147180559663, 2.8235290563031577e-13];
const LOG_LN_2_PARTS: [f64; 2] = [0.6931471803691238, 1.9082149292705877e-10];

/// The odd and even terms of fdlibm's minimax polynomial, highest degree first.
const LOG_ODD: [f64; 4] =
    [0.14798198605116586, 0.1818357216161805, 0.2857142874366239, 0.6666666666666735];
const LOG_EVEN: [f64; 3] = [0.15313837699209373, 0.22222198432149784, 0.3999999999940942];

/// The factorials from 8 down to 1, for the Taylor series of the exponential.
const FACTORIALS: [f64; 8] = [40320.0, 5040.0, 720.0, 120.0, 24.0, 6.0, 2.0, 1.0];

/// Any significand overflows or underflows at a binary exponent of this magnitude.
const EXPONENT_MAX: i128 = 1 << 12;

/// Overflows from 1023.5 * ln 2 on, as in TiDB, although slightly larger results would fit.
pub(super) fn exp(x: f64) -> f64 {
    let exponent = (x * LOG2_E).round_ties_even();
    if f64::from(f64::MAX_EXP) <= exponent {
        return f64::INFINITY;
    }
    if exponent < -EXPONENT_MAX as f64 {
        return 0.0;
    }
    let rest = EXP_LN_2_PARTS.iter().fold(x, |rest, part| part.mul_add(-exponent, rest)) / 16.0;
    let series = FACTORIALS.iter().fold(0.0, |sum, factorial| rest.mul_add(sum, 1.0 / factorial));
    // Four squarings undo the division by 16. They work on e^x - 1, which keeps the low bits.
    let excess = (0..3).fold(rest * series, |excess, _| excess * (excess + 2.0));
    libm::scalbn(excess.mul_add(excess + 2.0, 1.0), exponent as i32)
}

/// Returns the natural logarithm. `x` must not be zero or negative.
pub(super) fn ln(x: f64) -> f64 {
    if !x.is_finite() {
        return x;
    }
    // TiDB reads a subnormal number as if it had the implicit leading bit.
    let (mut fraction, mut exponent) = libm::frexp(x);
    if x.is_subnormal() {
        fraction = libm::frexp(f64::MIN_POSITIVE + x).0;
        exponent = f64::MIN_EXP - 1;
    }
    if fraction <= FRAC_1_SQRT_2 {
        (fraction, exponent) = (2.0 * fraction, exponent - 1);
    }
    let excess = fraction - 1.0;
    let ratio = excess / (2.0 + excess);
    let square = ratio * ratio;
    let fourth = square * square;
    let tail = square * polynomial(&LOG_ODD, fourth) + fourth * polynomial(&LOG_EVEN, fourth);
    let quadratic = 0.5 * excess * excess;
    let [high, low] = LOG_LN_2_PARTS.map(|part| f64::from(exponent) * part);
    high - ((quadratic - (ratio * (quadratic + tail) + low)) - excess)
}

/// `x` must not be zero or negative. The result is exact for a power of two.
pub(super) fn log2(x: f64) -> f64 {
    match libm::frexp(x) {
        (0.5, exponent) => f64::from(exponent - 1),
        (fraction, exponent) => ln(fraction) * LOG2_E + f64::from(exponent),
    }
}

/// `x` must not be zero or negative.
pub(super) fn log10(x: f64) -> f64 {
    ln(x) * LOG10_E
}

/// Computes the fractional part of the power with [`exp`], and the integer part by squaring.
pub(super) fn pow(base: f64, power: f64) -> f64 {
    let magnitude = power.abs();
    // In these cases the result is 0, 1, infinite or NaN, so all implementations agree.
    let is_ordinary = base != 0.0 && base.is_finite() && magnitude < i64::MAX as f64;
    if !is_ordinary || (base < 0.0 && magnitude.fract() != 0.0) {
        return libm::pow(base, power);
    }
    if magnitude == 0.5 {
        return if power < 0.0 { 1.0 / base.sqrt() } else { base.sqrt() };
    }
    let whole = if magnitude.fract() <= 0.5 { magnitude.floor() } else { magnitude.ceil() };
    let mut product = if whole == magnitude { 1.0 } else { exp((magnitude - whole) * ln(base)) };

    // Binary exponents are kept apart from the significands, so no intermediate value overflows.
    let (mut factor, factor_exponent) = libm::frexp(base);
    let (mut exponent, mut factor_exponent) = (0, i128::from(factor_exponent));
    let whole = whole as u64;
    for bit in 0..u64::BITS - whole.leading_zeros() {
        if whole >> bit & 1 == 1 {
            product *= factor;
            exponent += factor_exponent;
        }
        let (square, carry) = libm::frexp(factor * factor);
        (factor, factor_exponent) = (square, 2 * factor_exponent + i128::from(carry));
    }
    let exponent = exponent.clamp(-EXPONENT_MAX, EXPONENT_MAX) as i32;
    if power < 0.0 {
        libm::scalbn(1.0 / product, -exponent)
    } else {
        libm::scalbn(product, exponent)
    }
}
