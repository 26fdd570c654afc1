//! Functions of the SQL type VECTOR. TiDB does not push down vector arithmetic or VEC_FROM_TEXT.

use proto::tipb::ScalarFuncSig as Sig;

use crate::Result;
use crate::context::{Context, sql_error};
use crate::expr::kernel::{Floats, Kernel, kernel};

const UNKNOWN_ERROR: i32 = 1105;

/// The longest text of an element has a sign, "0.", 45 fractional digits and a comma.
const ELEMENT_TEXT_BYTES_MAX: usize = 49;

/// Builds a kernel from a measure of two vectors that is `None` if their dimensions differ.
macro_rules! distance {
    ($measure:expr) => {
        kernel!(|a: Floats<'_>, b: Floats<'_>| distance(a, b, $measure))
    };
}

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::VecDimsSig => kernel!(|vector: Floats<'_>| vector.len() as i64),
        Sig::VecL2NormSig => kernel!(|vector: Floats<'_>| vector.l2_norm()),
        Sig::VecAsTextSig => kernel!(as_text),
        Sig::VecL1DistanceSig => distance!(|a, b| a.l1_distance(b)),
        Sig::VecL2DistanceSig => distance!(|a, b| a.l2_distance(b)),
        Sig::VecCosineDistanceSig => distance!(|a, b| a.cosine_distance(b)),
        Sig::VecNegativeInnerProductSig => distance!(|a, b| Some(-a.inner_product(b)?)),
        _ => return None,
    })
}

fn as_text(cx: &mut Context<'_>, vector: Floats<'_>) -> Result<String> {
    cx.reserve(vector.len() * ELEMENT_TEXT_BYTES_MAX)?;
    Ok(vector.to_string())
}

/// Returns NULL for NaN. An infinite distance is not an error.
fn distance(
    a: Floats<'_>,
    b: Floats<'_>,
    measure: impl for<'v> Fn(Floats<'v>, Floats<'v>) -> Option<f64>,
) -> Result<Option<f64>> {
    let distance = measure(a, b).ok_or_else(|| {
        let message = format!("vectors have different dimensions: {} and {}", a.len(), b.len());
        sql_error(UNKNOWN_ERROR, message)
    })?;
    Ok((!distance.is_nan()).then_some(distance))
}
