//! Powers, logarithms, trigonometry and RAND. An operand outside a function's domain yields NULL.

use std::f64::consts::PI;

use mysql_types::float::positional;
use proto::tipb::ScalarFuncSig as Sig;

use super::exponential::{self, ln, log2, log10};
use super::trigonometry::{acos, asin, atan, atan2, cos, sin, tan};
use crate::Result;
use crate::context::{Context, out_of_range};
use crate::expr::kernel::{CallSite, Kernel, Mode, kernel};

const INVALID_LOGARITHM: i32 = 3020;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Sqrt => kernel!(|x: f64| if x < 0.0 { None } else { Some(x.sqrt()) }),
        Sig::Pow => kernel!(pow),
        Sig::Exp => kernel!(exp),
        Sig::Log1Arg => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(ln)),
        Sig::Log2 => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(log2)),
        Sig::Log10 => kernel!(|cx: &mut Context<'_>, x: f64| positive(cx, x).map(log10)),
        Sig::Log2Args => kernel!(log),

        Sig::Sin => kernel!(sin),
        Sig::Cos => kernel!(cos),
        Sig::Cot => kernel!(cot),
        Sig::Asin => kernel!(|x: f64| if 1.0 < x.abs() { None } else { Some(asin(x)) }),
        Sig::Acos => kernel!(|x: f64| if 1.0 < x.abs() { None } else { Some(acos(x)) }),
        Sig::Atan1Arg => kernel!(atan),
        Sig::Atan2Args => kernel!(atan2),
        Sig::Pi => kernel!(|| PI),
        // TiDB multiplies first, and does not check for overflow. `f64::to_degrees` differs.
        Sig::Degrees => kernel!(|x: f64| x * 180.0 / PI),
        Sig::Radians => kernel!(|x: f64| x * (PI / 180.0)),

        Sig::RandWithSeedFirstGen => kernel!(rand),
        _ => return None,
    })
}

fn pow(base: f64, power: f64) -> Result<f64> {
    finite(exponential::pow(base, power), || {
        format!("pow({}, {})", positional(base), positional(power))
    })
}

fn exp(x: f64) -> Result<f64> {
    finite(exponential::exp(x), || format!("exp({x})"))
}

fn log(cx: &mut Context<'_>, base: f64, x: f64) -> Option<f64> {
    if base == 1.0 {
        return invalid_logarithm(cx);
    }
    Some(ln(positive(cx, x)?) / ln(positive(cx, base)?))
}

/// If the tangent is too small to invert but is not zero, the vectorised form returns the operand.
fn cot(site: &CallSite, x: f64) -> Result<f64> {
    match tan(x) {
        tangent if (1.0 / tangent).is_finite() => Ok(1.0 / tangent),
        tangent if tangent != 0.0 && site.mode != Mode::RowWise => Ok(x),
        _ => Err(out_of_range("DOUBLE", &format!("cot({x})"))),
    }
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
