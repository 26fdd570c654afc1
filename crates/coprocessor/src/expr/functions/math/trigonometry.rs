//! Trigonometric functions that return the same bits as TiDB on x86-64.
//!
//! TiDB uses Go's `math` package, whose results often differ from the C library's in the last bit.
//! This module therefore uses the same approximations as Go, which are those of Stephen Moshier's
//! Cephes library. The order of the floating-point operations determines the last bit, so an
//! algebraically equal formula is not a valid replacement.

use std::f64::consts::{FRAC_2_PI, FRAC_PI_2, FRAC_PI_4, PI, SQRT_2};

/// Cephes' minimax coefficients, highest degree first. Each polynomial is in the squared argument.
const SIN: [f64; 6] = [
    1.5896230157654656e-10,
    -2.5050747762857807e-08,
    2.7557313621385722e-06,
    -0.0001984126982958954,
    0.008333333333322118,
    -0.1666666666666663,
];
const COS: [f64; 6] = [
    -1.1358536521387682e-11,
    2.087570084197473e-09,
    -2.755731417929674e-07,
    2.4801587288851704e-05,
    -0.0013888888888873056,
    0.041666666666666595,
];
const TAN_NUMERATOR: [f64; 3] = [-13093.693918138379, 1153516.6483858742, -17956525.197648488];
const TAN_DENOMINATOR: [f64; 5] =
    [1.0, 13681.296347069296, -1320892.3444021097, 25008380.18233579, -53869575.592945464];
const ATAN_NUMERATOR: [f64; 5] = [
    -0.8750608600031904,
    -16.157537187333652,
    -75.00855792314705,
    -122.88666844901361,
    -64.85021904942025,
];
const ATAN_DENOMINATOR: [f64; 6] = [
    1.0,
    24.858464901423062,
    165.02700983169885,
    432.88106049129027,
    485.3903996359137,
    194.5506571482614,
];

/// Three floats whose sum is π/4. The first two are short, so their small multiples are exact.
const FRAC_PI_4_PARTS: [f64; 3] =
    [0.7853981256484985, 3.774894707930798e-08, 2.6951514290790595e-15];
/// The difference between π/2 and the nearest float.
const FRAC_PI_2_ERROR: f64 = 6.123233995736766e-17;
/// From this angle on, the multiples of [`FRAC_PI_4_PARTS`] are no longer exact.
const LARGE_ANGLE: f64 = (1 << 29) as f64;

/// The integer part of 4/π and 1,216 bits of its fraction, which cover the largest float.
#[rustfmt::skip]
const FRAC_4_PI_BITS: [u64; 20] = [
    0x0000_0000_0000_0001, 0x45f3_06dc_9c88_2a53, 0xf84e_afa3_ea69_bb81, 0xb6c5_2b32_7887_2083,
    0xfca2_c757_bd77_8ac3, 0x6e48_dc74_849b_a5c0, 0x0c92_5dd4_13a3_2439, 0xfc3b_d639_6253_4e7d,
    0xd104_6bea_5d76_8909, 0xd338_e04d_68be_fc82, 0x7323_ac73_06a6_73e9, 0x3908_bf17_7bf2_5076,
    0x3ff1_2fff_bc0b_301f, 0xde5e_2316_b414_da3e, 0xda6c_fd9e_4f96_136e, 0x9e8c_7ecd_3cbf_d45a,
    0xea4f_758f_d7cb_e2f6, 0x7a0e_73ef_14a5_25d4, 0xd7f6_bf62_3f1a_ba10, 0xac06_608d_f8f6_d757,
];

pub(super) fn sin(x: f64) -> f64 {
    if x == 0.0 {
        return x;
    }
    let (quadrant, offset) = reduce(x.abs());
    x.signum() * sine_in_quadrant(quadrant, offset)
}

pub(super) fn cos(x: f64) -> f64 {
    let (quadrant, offset) = reduce(x.abs());
    sine_in_quadrant(quadrant + 1, offset)
}

pub(super) fn tan(x: f64) -> f64 {
    let (quadrant, offset) = reduce(x.abs());
    let square = offset * offset;
    let mut tangent = offset;
    if 1e-14 < square {
        let numerator = square * polynomial(&TAN_NUMERATOR, square);
        tangent += offset * (numerator / polynomial(&TAN_DENOMINATOR, square));
    }
    x.signum() * if quadrant % 2 == 0 { tangent } else { -1.0 / tangent }
}

/// Returns NaN if `x` is outside -1 to 1.
pub(super) fn asin(x: f64) -> f64 {
    let (sine, cosine) = (x.abs(), (1.0 - x * x).sqrt());
    let angle = if sine <= 0.7 { atan(sine / cosine) } else { FRAC_PI_2 - atan(cosine / sine) };
    angle.copysign(x)
}

/// Returns NaN if `x` is outside -1 to 1.
pub(super) fn acos(x: f64) -> f64 {
    FRAC_PI_2 - asin(x)
}

pub(super) fn atan(x: f64) -> f64 {
    let near_zero = |x: f64| {
        let square = x * x;
        let numerator = square * polynomial(&ATAN_NUMERATOR, square);
        x * (numerator / polynomial(&ATAN_DENOMINATOR, square)) + x
    };
    let angle = match x.abs() {
        slope @ ..=0.66 => near_zero(slope),
        slope if slope <= 1.0 + SQRT_2 => {
            FRAC_PI_4 + near_zero((slope - 1.0) / (slope + 1.0)) + FRAC_PI_2_ERROR / 2.0
        }
        slope => FRAC_PI_2 - near_zero(1.0 / slope) + FRAC_PI_2_ERROR,
    };
    angle.copysign(x)
}

pub(super) fn atan2(y: f64, x: f64) -> f64 {
    // IEEE 754 fixes the results on the axes and at infinity.
    if y == 0.0 || x == 0.0 || y.is_infinite() || x.is_infinite() {
        return libm::atan2(y, x);
    }
    match atan(y / x) {
        angle if 0.0 < x => angle,
        angle if 0.0 < angle => angle - PI,
        angle => angle + PI,
    }
}

/// Evaluates a polynomial by Horner's rule. The first coefficient has the highest degree.
#[inline]
pub(super) fn polynomial(coefficients: &[f64], x: f64) -> f64 {
    coefficients[1..].iter().fold(coefficients[0], |sum, coefficient| sum * x + coefficient)
}

/// Returns the sine of `quadrant * π/2 + offset`.
fn sine_in_quadrant(quadrant: u64, offset: f64) -> f64 {
    let square = offset * offset;
    let value = match quadrant % 2 {
        0 => offset + offset * square * polynomial(&SIN, square),
        _ => 1.0 - 0.5 * square + square * square * polynomial(&COS, square),
    };
    if quadrant % 4 < 2 { value } else { -value }
}

/// Splits a non-negative angle into the nearest multiple of π/2 and an offset of at most π/4. The
/// multiple is only correct modulo 4. The offset is NaN if the angle is not finite.
fn reduce(angle: f64) -> (u64, f64) {
    if !angle.is_finite() {
        return (0, f64::NAN);
    }
    if LARGE_ANGLE <= angle {
        let (octant, fraction) = octants_of_large(angle);
        return (octant.div_ceil(2), (fraction - (octant % 2) as f64) * FRAC_PI_4);
    }
    let quadrant = ((angle * (2.0 * FRAC_2_PI)) as u64).div_ceil(2);
    let octants = (2 * quadrant) as f64;
    (quadrant, FRAC_PI_4_PARTS.iter().fold(angle, |rest, part| rest - octants * part))
}

/// Returns the integer part modulo 8 and the fraction of `angle * 4/π`, by the method of Payne and
/// Hanek. Only 192 bits of 4/π matter, because the higher bits contribute whole turns.
fn octants_of_large(angle: f64) -> (u64, f64) {
    let (fraction, exponent) = libm::frexp(angle);
    let significand = libm::scalbn(fraction, 53) as u128;
    // This window puts the binary point of the product three bits below its top.
    let first_bit = (exponent + 8) as usize;
    let [high, middle, low] = [0, 1, 2].map(|nth| {
        let words = &FRAC_4_PI_BITS[first_bit / 64 + nth..];
        (u128::from(words[0]) << 64 | u128::from(words[1])) << (first_bit % 64) >> 64
    });
    let product =
        (high << 64 | middle).wrapping_mul(significand).wrapping_add((low * significand) >> 64);
    // Go aligns only the upper word of the fraction, and truncates the fraction to 53 bits.
    let bits = (product >> 61) << 64 | u128::from(product as u64);
    let excess = (128 - bits.leading_zeros()).saturating_sub(f64::MANTISSA_DIGITS);
    ((product >> 125) as u64, libm::scalbn((bits >> excess) as f64, excess as i32 - 128))
}
