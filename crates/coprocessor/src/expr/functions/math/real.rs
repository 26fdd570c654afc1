//! Powers, logarithms, trigonometry and RAND. An operand outside a function's domain yields NULL.
//!
//! Like TiKV, these functions use the standard library. TiDB has other algorithms, so its own
//! results can differ in the last digits.

use std::f64::consts::PI;

use mysql_types::float::positional;
use proto::tipb::ScalarFuncSig as Sig;

use crate::Result;
use crate::context::{Context, out_of_range};
use crate::expr::kernel::{Kernel, kernel};

const INVALID_LOGARITHM: i32 = 3020;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Sqrt => kernel!(|x: f64| if x < 0.0 { None } else { Some(x.sqrt()) }),
        Sig::Pow => kernel!(pow),
        Sig::Exp => kernel!(exp),
        Sig::Log1Arg => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(f64::ln)),
        Sig::Log2 => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(f64::log2)),
        Sig::Log10 => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(f64::log10)),
        Sig::Log2Args => kernel!(log),

        Sig::Sin => kernel!(f64::sin),
        Sig::Cos => kernel!(f64::cos),
        Sig::Cot => kernel!(cot),
        Sig::Asin => kernel!(|x: f64| if x.abs() > 1.0 { None } else { Some(x.asin()) }),
        Sig::Acos => kernel!(|x: f64| if x.abs() > 1.0 { None } else { Some(x.acos()) }),
        Sig::Atan1Arg => kernel!(f64::atan),
        Sig::Atan2Args => kernel!(f64::atan2),
        Sig::Pi => kernel!(|| PI),
        Sig::Degrees => kernel!(|x: f64| finite(x.to_degrees(), || format!("degrees({x})"))),
        Sig::Radians => kernel!(f64::to_radians),

        Sig::RandWithSeedFirstGen => kernel!(rand),
        _ => return None,
    })
}

/// As in TiKV, a power without a real value is NULL. TiDB's error could come from a row that the
/// rest of the filter excludes.
fn pow(base: f64, power: f64) -> Result<Option<f64>> {
    let result = base.powf(power);
    if result.is_nan() {
        return Ok(None);
    }

    finite(result, || format!("pow({}, {})", positional(base), positional(power))).map(Some)
}

fn exp(x: f64) -> Result<f64> {
    finite(x.exp(), || format!("exp({x})"))
}

fn log(cx: &mut Context<'_>, base: f64, x: f64) -> Option<f64> {
    if base == 1.0 {
        return invalid_logarithm(cx);
    }
    Some(positive(cx, x)?.log(positive(cx, base)?))
}

fn cot(x: f64) -> Result<f64> {
    finite(1.0 / x.tan(), || format!("cot({x})"))
}

/// Returns the first number that MySQL's generator draws from `seed`. NULL counts as 0.
fn rand(seed: Option<i64>) -> f64 {
    const MODULUS: u32 = (1 << 30) - 1;
    let seed = seed.unwrap_or(0) as u32;
    let first = seed.wrapping_mul(0x1_0001).wrapping_add(55_555_555) % MODULUS;
    let second = seed.wrapping_mul(0x1000_0001) % MODULUS;
    f64::from((3 * first + second) % MODULUS) / f64::from(MODULUS)
}

fn positive(cx: &mut Context<'_>, x: f64) -> Option<f64> {
    if x <= 0.0 { invalid_logarithm(cx) } else { Some(x) }
}

fn invalid_logarithm(cx: &mut Context<'_>) -> Option<f64> {
    cx.warn(INVALID_LOGARITHM, "Invalid argument for logarithm");
    None
}

fn finite(result: f64, call: impl FnOnce() -> String) -> Result<f64> {
    if result.is_finite() { Ok(result) } else { Err(out_of_range("DOUBLE", &call())) }
}
