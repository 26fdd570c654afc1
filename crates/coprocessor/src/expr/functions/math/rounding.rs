//! ABS, SIGN, CEIL, FLOOR and ROUND. TiDB does not push down ROUND with a number of digits.

use mysql_types::{Decimal, Rounding};
use proto::tipb::ScalarFuncSig as Sig;

use super::exact;
use crate::Result;
use crate::context::out_of_range;
use crate::expr::kernel::{Kernel, kernel};
use crate::value::{FieldType, Kind, Type};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::AbsInt => kernel!(int_abs),
        Sig::AbsUInt => kernel!(|x: u64| x),
        Sig::AbsReal => kernel!(f64::abs),
        Sig::AbsDecimal => kernel!(decimal_abs),
        Sig::Sign => kernel!(|x: f64| i64::from(x > 0.0) - i64::from(x < 0.0)),

        Sig::CeilIntToInt | Sig::FloorIntToInt | Sig::RoundInt => {
            kernel!(|x: i64| x).typed(|operands| {
                FieldType::of(Kind::Int.with_signedness(operands[0].ty == Type::Uint))
            })
        }
        Sig::CeilIntToDec | Sig::FloorIntToDec => kernel!(|x: i128| Decimal::from(x)),

        Sig::CeilReal => kernel!(f64::ceil),
        Sig::FloorReal => kernel!(f64::floor),
        Sig::RoundReal => kernel!(|x: f64| if x.is_nan() { 0.0 } else { x.round_ties_even() }),

        Sig::CeilDecToDec => kernel!(|x: Decimal| whole(x, Rounding::Ceiling)),
        Sig::FloorDecToDec => kernel!(|x: Decimal| whole(x, Rounding::Floor)),
        Sig::RoundDec => kernel!(|x: Decimal| whole(x, Rounding::HalfUp)),
        Sig::CeilDecToInt => kernel!(|x: Decimal| exact(whole(x, Rounding::Ceiling)?.to_i64())),
        Sig::FloorDecToInt => kernel!(|x: Decimal| exact(whole(x, Rounding::Floor)?.to_i64())),
        _ => return None,
    })
}

fn int_abs(x: i64) -> Result<i64> {
    x.checked_abs().ok_or_else(|| out_of_range("BIGINT", &format!("abs({x})")))
}

/// TiDB subtracts from zero. The difference forgets the precision that its column declared, which
/// affects the size of a later product.
fn decimal_abs(x: Decimal) -> Decimal {
    if x.is_negative() { (Decimal::ZERO - x).value() } else { x }
}

fn whole(x: Decimal, rounding: Rounding) -> Result<Decimal> {
    exact(x.round(0, rounding))
}
