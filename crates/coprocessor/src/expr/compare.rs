//! Comparisons, three-valued logic and conditional functions.

use std::borrow::Cow;
use std::cmp::Ordering;

use mysql_types::collation::Collation;

use super::arithmetic::{either_null, widen};
use super::function::Comparison;
use super::vector::{Item, Items, Vector};
use crate::value::Type;

/// Compares two vectors of the same kind. `types` are their types, and `collation` orders strings.
pub(super) fn vectors<'a>(
    comparison: Comparison,
    a: &Vector<'a>,
    b: &Vector<'a>,
    types: [Type; 2],
    collation: Collation,
) -> Items<'a, i64> {
    use Vector::{Bytes, Decimal, Duration, Floats, Int, Json, Real, Time};

    match (a, b) {
        (Int(a), Int(b)) => ints(comparison, a, b, types),
        // NaN only occurs in corrupt data. Treat it as equal to everything, so that the comparison
        // always has a result.
        (Real(a), Real(b)) => {
            compare(comparison, a, b, |a, b| a.partial_cmp(b).unwrap_or(Ordering::Equal))
        }
        (Bytes(a), Bytes(b)) if collation == Collation::Binary => {
            compare(comparison, a, b, Ord::cmp)
        }
        (Bytes(a), Bytes(b)) => compare(comparison, a, b, |a, b| collation.compare(a, b)),
        (Decimal(a), Decimal(b)) => compare(comparison, a, b, Ord::cmp),
        (Time(a), Time(b)) => compare(comparison, a, b, Ord::cmp),
        (Duration(a), Duration(b)) => compare(comparison, a, b, Ord::cmp),
        (Json(a), Json(b)) => compare(comparison, a, b, |a, b| a.sql_cmp(b)),
        (Floats(a), Floats(b)) => compare(comparison, a, b, Ord::cmp),
        _ => unreachable!("operands of a comparison must have the same kind"),
    }
}

/// Compares integers by numeric value, even if their signedness differs.
fn ints<'a>(
    comparison: Comparison,
    a: &Items<'a, i64>,
    b: &Items<'a, i64>,
    types: [Type; 2],
) -> Items<'a, i64> {
    match types {
        [Type::Int, Type::Int] => compare(comparison, a, b, i64::cmp),
        [Type::Uint, Type::Uint] => compare(comparison, a, b, |a, b| (*a as u64).cmp(&(*b as u64))),
        [a_type, b_type] => {
            compare(comparison, a, b, |a, b| widen(*a, a_type).cmp(&widen(*b, b_type)))
        }
    }
}

/// Evaluates `STRCMP`, which returns -1, 0 or 1.
pub(super) fn strcmp<'a>(
    a: &Items<'a, Cow<'a, [u8]>>,
    b: &Items<'a, Cow<'a, [u8]>>,
    collation: Collation,
) -> Items<'a, i64> {
    pairs(a, b, |a, b| collation.compare(a, b) as i64)
}

fn compare<'a, T: Clone>(
    comparison: Comparison,
    a: &Items<'a, T>,
    b: &Items<'a, T>,
    order: impl Fn(&T, &T) -> Ordering,
) -> Items<'a, i64> {
    match comparison {
        Comparison::Lt => pairs(a, b, |a, b| order(a, b).is_lt().into()),
        Comparison::Le => pairs(a, b, |a, b| order(a, b).is_le().into()),
        Comparison::Gt => pairs(a, b, |a, b| order(a, b).is_gt().into()),
        Comparison::Ge => pairs(a, b, |a, b| order(a, b).is_ge().into()),
        Comparison::Eq => pairs(a, b, |a, b| order(a, b).is_eq().into()),
        Comparison::Ne => pairs(a, b, |a, b| order(a, b).is_ne().into()),
    }
}

/// Applies `f` pairwise. The result is NULL if either value is NULL.
fn pairs<'a, T: Clone>(
    a: &Items<'a, T>,
    b: &Items<'a, T>,
    f: impl Fn(&T, &T) -> i64,
) -> Items<'a, i64> {
    let values = a.values.iter().zip(b.values.iter()).map(|(a, b)| f(a, b)).collect();
    Items { values: Cow::Owned(values), nulls: either_null(&a.nulls, &b.nulls) }
}

/// Evaluates `AND`: false if either operand is false, otherwise NULL if either is NULL.
pub(super) fn and<'a>(a: &Items<'a, i64>, b: &Items<'a, i64>) -> Items<'a, i64> {
    and_or(a, b, 0)
}

/// Evaluates `OR`: true if either operand is true, otherwise NULL if either is NULL.
pub(super) fn or<'a>(a: &Items<'a, i64>, b: &Items<'a, i64>) -> Items<'a, i64> {
    and_or(a, b, 1)
}

/// Implements `AND` and `OR`. `decisive` is the truth value that determines the result by itself: 0
/// for `AND` and 1 for `OR`. If neither operand is decisive, the result is NULL if an operand is
/// NULL, and `1 - decisive` if not.
fn and_or<'a>(a: &Items<'a, i64>, b: &Items<'a, i64>, decisive: i64) -> Items<'a, i64> {
    let is_decisive = |value: i64| i64::from(value != 0) == decisive;
    if a.nulls.is_empty() && b.nulls.is_empty() {
        return pairs(a, b, |a, b| {
            if is_decisive(*a) | is_decisive(*b) { decisive } else { 1 - decisive }
        });
    }
    Items::collect(a.iter().zip(b.iter()).map(|pair| match pair {
        (Some(a), _) if is_decisive(*a) => Some(decisive),
        (_, Some(b)) if is_decisive(*b) => Some(decisive),
        (Some(_), Some(_)) => Some(1 - decisive),
        _ => None,
    }))
}

/// Evaluates `NOT`: true for zero, and NULL for NULL.
pub(super) fn not<'a, T: Clone + Default + PartialEq>(a: Items<'a, T>) -> Items<'a, i64> {
    let zero = T::default();
    let values = a.values.iter().map(|value| i64::from(*value == zero)).collect();
    Items { values: Cow::Owned(values), nulls: a.nulls }
}

/// Evaluates `IS NULL`. The result is never NULL.
pub(super) fn is_null<'a>(vector: &Vector<'_>) -> Items<'a, i64> {
    let mut values: Vec<i64> = vector.nulls().iter().map(|&is_null| is_null.into()).collect();
    values.resize(vector.len(), 0);
    Items::of(values)
}

/// Evaluates `IFNULL`: `a` unless it is NULL, otherwise `b`.
pub(super) fn if_null<'a, T: Item>(a: Items<'a, T>, b: &Items<'a, T>) -> Items<'a, T> {
    if a.nulls.is_empty() {
        return a;
    }
    Items::collect(a.iter().zip(b.iter()).map(|(a, b)| a.or(b).cloned()))
}

/// Evaluates `IF(condition, a, b)`. A NULL condition is treated as false.
pub(super) fn choose<'a, T: Item>(
    condition: &Items<'a, i64>,
    a: &Items<'a, T>,
    b: &Items<'a, T>,
) -> Items<'a, T> {
    let choose = |(nth, condition): (usize, Option<&i64>)| match condition {
        None | Some(0) => b.get(nth).cloned(),
        Some(_) => a.get(nth).cloned(),
    };
    Items::collect(condition.iter().enumerate().map(choose))
}
