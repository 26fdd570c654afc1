//! Loops that add, subtract and multiply vectors of integers and floats. Overflow is an error.
//!
//! These are the most common functions in a plan. A loop computes every row, and reads the NULL
//! flags only after an overflow.

use std::borrow::Cow;

use super::RowError;
use super::kernel::CallSite;
use super::vector::Items;
use crate::context::{Context, Dialect, out_of_range};
use crate::value::Type;
use crate::{Error, Result};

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
    cx: &Context<'_>,
) -> Result<Items<'a, i64>, RowError> {
    // The result is unsigned if either operand is. An ENUM counts as signed.
    let mut types = site.types().map(|ty| if ty == Type::Enum { Type::Int } else { ty });
    let mut is_unsigned = types != [Type::Int; 2];
    match (cx.dialect(), operation) {
        // In the SQL mode NO_UNSIGNED_SUBTRACTION, TiDB declares every difference as signed.
        (Dialect::Tidb, Operation::Minus) => is_unsigned &= site.result.ty.is_unsigned(),
        // TiDB reads both factors as unsigned if one of them is.
        (Dialect::Tidb, Operation::Multiply) if is_unsigned => types = [Type::Uint; 2],
        _ => {}
    }

    let [a_type, b_type] = types;
    let result = match (types, operation) {
        ([Type::Int, Type::Int], Operation::Plus) => checked(a, b, i64::checked_add),
        // TiDB misses the overflow of 0 - i64::MIN, and returns i64::MIN.
        ([Type::Int, Type::Int], Operation::Minus) if cx.dialect() == Dialect::Tidb => {
            checked(a, b, |a, b| a.checked_sub(b).or((a == 0).then_some(b)))
        }
        ([Type::Int, Type::Int], Operation::Minus) => checked(a, b, i64::checked_sub),
        ([Type::Int, Type::Int], Operation::Multiply) => checked(a, b, i64::checked_mul),
        _ => checked(a, b, |a, b| {
            let (a, b) = (widen(a, a_type), widen(b, b_type));
            let exact = match operation {
                Operation::Plus => a + b,
                Operation::Minus => a - b,
                Operation::Multiply => a.checked_mul(b)?,
            };
            narrow(exact, is_unsigned)
        }),
    };

    result.map_err(|nth| {
        let [a, b] = [(a, 0), (b, 1)].map(|(items, at)| widen(items.values[nth], site.types()[at]));
        let expr = format!("({a} {} {b})", operation.symbol());
        RowError { position: nth, error: out_of_range(int_name(is_unsigned), &expr) }
    })
}

/// Applies a floating-point operation.
pub(super) fn reals<'a>(
    operation: Operation,
    a: &Items<'a, f64>,
    b: &Items<'a, f64>,
    _: &CallSite,
    cx: &Context<'_>,
) -> Result<Items<'a, f64>, RowError> {
    let dialect = cx.dialect();
    let result = match operation {
        Operation::Plus => checked(a, b, |a, b| Some(a + b).filter(|sum| sum.is_finite())),
        Operation::Minus => checked(a, b, |a, b| Some(a - b).filter(|sum| sum.is_finite())),
        Operation::Multiply => {
            checked(a, b, |a, b| is_valid_product(a * b, dialect).then_some(a * b))
        }
    };
    result.map_err(|nth| RowError {
        position: nth,
        error: real_overflow(a.values[nth], operation.symbol(), b.values[nth], dialect),
    })
}

/// Returns the error for a floating-point operation whose result is out of range.
pub(super) fn real_overflow(a: f64, operator: char, b: f64, dialect: Dialect) -> Error {
    match dialect {
        Dialect::TinySql => out_of_range("DOUBLE", &format!("({a} {operator} {b})")),
        Dialect::Tidb => out_of_range("DOUBLE", &format!("({a:?} {operator} {b:?})")),
    }
}

/// Returns whether a product or a quotient is in range. TiDB accepts NaN, which can arise because
/// DEGREES and the vector distances can be infinite.
#[inline]
pub(super) fn is_valid_product(value: f64, dialect: Dialect) -> bool {
    value.is_finite() || (value.is_nan() && dialect == Dialect::Tidb)
}

/// Widens a signed or unsigned integer to `i128`, preserving its numeric value.
#[inline]
pub(crate) fn widen(value: i64, ty: Type) -> i128 {
    if ty == Type::Int { i128::from(value) } else { i128::from(value as u64) }
}

/// Returns the bits of `value` as a signed or unsigned integer, or `None` if it is out of range.
#[inline]
pub(super) fn narrow(value: i128, is_unsigned: bool) -> Option<i64> {
    if is_unsigned {
        u64::try_from(value).ok().map(u64::cast_signed)
    } else {
        value.try_into().ok()
    }
}

/// Returns the SQL name of the widest integer type, for error messages.
pub(super) fn int_name(is_unsigned: bool) -> &'static str {
    if is_unsigned { "BIGINT UNSIGNED" } else { "BIGINT" }
}

/// Applies `f` pairwise. Fails with the index of the first pair of non-NULL values for which `f`
/// returns `None`.
pub(super) fn checked<'a, T: Clone + Copy + Default>(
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
        for (null, other) in nulls.to_mut().iter_mut().zip(short.iter()) {
            *null |= other;
        }
    }
    nulls
}
