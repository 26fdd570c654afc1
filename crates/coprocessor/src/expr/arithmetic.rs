//! Arithmetic functions. Overflow is an error, and division by zero yields NULL.

use std::borrow::Cow;

use super::RowError;
use super::kernel::CallSite;
use super::vector::Items;
use crate::Result;
use crate::context::{Context, Dialect, out_of_range};
use crate::value::Type;

/// A binary arithmetic operator.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Plus,
    Minus,
    Multiply,
}

impl Operation {
    fn symbol(self) -> char {
        match self {
            Operation::Plus => '+',
            Operation::Minus => '-',
            Operation::Multiply => '*',
        }
    }
}

/// Applies an integer operation.
pub(super) fn ints<'a>(
    operation: Operation,
    a: &Items<'a, i64>,
    b: &Items<'a, i64>,
    site: &CallSite,
    dialect: Dialect,
) -> Result<Items<'a, i64>, RowError> {
    // The result is unsigned if either operand is. An ENUM counts as signed.
    let mut types = site.types().map(|ty| if ty == Type::Enum { Type::Int } else { ty });
    let mut is_unsigned = types != [Type::Int; 2];
    match (dialect, operation) {
        // In the SQL mode NO_UNSIGNED_SUBTRACTION, TiDB declares every difference as signed.
        (Dialect::Tidb, Operation::Minus) => is_unsigned &= site.result.ty.is_unsigned(),
        // TiDB reads both factors as unsigned if one of them is.
        (Dialect::Tidb, Operation::Multiply) if is_unsigned => types = [Type::Uint; 2],
        _ => {}
    }
    if types == [Type::Int; 2] {
        let checked = match operation {
            Operation::Plus => checked(a, b, i64::checked_add),
            Operation::Minus => checked(a, b, i64::checked_sub),
            Operation::Multiply => checked(a, b, i64::checked_mul),
        };
        return checked.map_err(|nth| {
            let expr = format!("({} {} {})", a.values[nth], operation.symbol(), b.values[nth]);
            RowError { position: nth, error: out_of_range("BIGINT", &expr) }
        });
    }
    let [a_type, b_type] = types;
    let compute = |a, b| {
        let (a, b) = (widen(a, a_type), widen(b, b_type));
        let exact = match operation {
            Operation::Plus => a.checked_add(b),
            Operation::Minus => a.checked_sub(b),
            Operation::Multiply => a.checked_mul(b),
        };
        if is_unsigned {
            u64::try_from(exact?).ok().map(|value| value as i64)
        } else {
            i64::try_from(exact?).ok()
        }
    };
    checked(a, b, compute).map_err(|nth| {
        let (a, b) = (widen(a.values[nth], a_type), widen(b.values[nth], b_type));
        let expr = format!("({a} {} {b})", operation.symbol());
        let ty = if is_unsigned { "BIGINT UNSIGNED" } else { "BIGINT" };
        RowError { position: nth, error: out_of_range(ty, &expr) }
    })
}

pub(super) fn reals<'a>(
    operation: Operation,
    a: &Items<'a, f64>,
    b: &Items<'a, f64>,
) -> Result<Items<'a, f64>, RowError> {
    let compute = |a, b| match operation {
        Operation::Plus => a + b,
        Operation::Minus => a - b,
        Operation::Multiply => a * b,
    };
    checked(a, b, |a, b| finite(compute(a, b))).map_err(|nth| {
        let expr = format!("({} {} {})", a.values[nth], operation.symbol(), b.values[nth]);
        RowError { position: nth, error: out_of_range("DOUBLE", &expr) }
    })
}

pub(super) fn divide<'a>(
    a: &Items<'a, f64>,
    b: &Items<'a, f64>,
    cx: &mut Context<'_>,
) -> Result<Items<'a, f64>, RowError> {
    let mut quotients = Vec::with_capacity(a.len());
    for (nth, operands) in a.iter().zip(b.iter()).enumerate() {
        let quotient = match operands {
            (Some(_), Some(0.0)) => cx.divided_by_zero().map(|()| None),
            (Some(a), Some(b)) => match finite(a / b) {
                None => Err(out_of_range("DOUBLE", &format!("({a} / {b})"))),
                quotient => Ok(quotient),
            },
            _ => Ok(None),
        };
        quotients.push(quotient.map_err(|error| RowError { position: nth, error })?);
    }
    Ok(Items::collect(quotients.into_iter()))
}

/// Negates integers. The result is always signed.
pub(super) fn negate<'a>(a: &Items<'a, i64>, ty: Type) -> Result<Items<'a, i64>, RowError> {
    let negated = |a| i64::try_from(-widen(a, ty)).ok();
    checked(a, a, |a, _| negated(a)).map_err(|nth| {
        let expr = format!("-({})", widen(a.values[nth], ty));
        RowError { position: nth, error: out_of_range("BIGINT", &expr) }
    })
}

/// Widens a signed or unsigned integer to `i128`, preserving its numeric value.
#[inline]
pub(crate) fn widen(value: i64, ty: Type) -> i128 {
    if ty == Type::Int { i128::from(value) } else { i128::from(value as u64) }
}

fn finite(value: f64) -> Option<f64> {
    value.is_finite().then_some(value)
}

/// Applies `f` pairwise. Fails with the index of the first pair of non-NULL values for which `f`
/// returns `None`.
fn checked<'a, T: Clone + Copy + Default>(
    a: &Items<'a, T>,
    b: &Items<'a, T>,
    f: impl Fn(T, T) -> Option<T>,
) -> Result<Items<'a, T>, usize> {
    let nulls = either_null(&a.nulls, &b.nulls);
    let mut values = Vec::with_capacity(a.len());
    for (nth, (&a, &b)) in a.values.iter().zip(b.values.iter()).enumerate() {
        values.push(match f(a, b) {
            Some(value) => value,
            None if nulls.get(nth) == Some(&true) => T::default(),
            None => return Err(nth),
        });
    }
    Ok(Items { values: Cow::Owned(values), nulls })
}

/// Returns the union of two NULL masks.
pub(super) fn either_null<'a>(a: &Cow<'a, [bool]>, b: &Cow<'a, [bool]>) -> Cow<'a, [bool]> {
    let (short, long) = if a.len() < b.len() { (a, b) } else { (b, a) };
    let mut nulls = long.clone();
    if !short.is_empty() {
        nulls.to_mut().iter_mut().zip(short.iter()).for_each(|(null, other)| *null |= other);
    }
    nulls
}
