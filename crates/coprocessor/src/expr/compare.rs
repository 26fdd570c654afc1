//! Comparisons, three-valued logic and conditional functions.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::mem;

use mysql_types::collation::Collation;

use super::arithmetic::{either_null, widen};
use super::vector::{Item, Items, Vector};
use crate::value::Type;

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Lt,
    Le,
    Gt,
    Ge,
    Eq,
    Ne,
    /// `<=>`, for which NULL is equal to NULL and to nothing else.
    NullEq,
}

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
            // TiDB orders NaN before every number.
            let by_nan = |a: &f64, b: &f64| b.is_nan().cmp(&a.is_nan());
            compare(comparison, a, b, |a, b| a.partial_cmp(b).unwrap_or_else(|| by_nan(a, b)))
        }
        (Bytes(a), Bytes(b)) if collation == Collation::Binary => {
            compare(comparison, a, b, Ord::cmp)
        }
        (Bytes(a), Bytes(b)) => compare(comparison, a, b, |a, b| strings(collation, a, b)),
        (Decimal(a), Decimal(b)) => compare(comparison, a, b, Ord::cmp),
        (Time(a), Time(b)) => compare(comparison, a, b, Ord::cmp),
        (Duration(a), Duration(b)) => compare(comparison, a, b, Ord::cmp),
        (Json(a), Json(b)) => compare(comparison, a, b, |a, b| a.get().sql_cmp(&b.get())),
        (Floats(a), Floats(b)) => compare(comparison, a, b, |a, b| a.get().cmp(&b.get())),
        _ => unreachable!("operands of a comparison must have the same kind"),
    }
}

/// Compares strings as TiDB's operators do.
///
/// This differs from the order of sort keys only for invalid UTF-8 in a case-insensitive collation.
/// TiDB treats two strings as equal if its comparison reaches an invalid byte.
#[inline]
pub(super) fn strings(collation: Collation, a: &[u8], b: &[u8]) -> Ordering {
    let has_one_weight_per_character =
        matches!(collation, Collation::General | Collation::GbkChinese | Collation::Gb18030Chinese);
    if !has_one_weight_per_character && !matches!(collation, Collation::Uca400 | Collation::Uca900)
    {
        return collation.compare(a, b);
    }

    let [is_a_invalid, is_b_invalid] = [a, b].map(|text| str::from_utf8(text).is_err());
    if !is_a_invalid && !is_b_invalid {
        return collation.compare(a, b);
    }

    // A sort key ends at the first invalid byte.
    let [a, b] = [a, b].map(|text| {
        let mut key = Vec::new();
        collation.write_sort_key(text, &mut key);
        key
    });
    match a.cmp(&b) {
        Ordering::Less if is_a_invalid && b.starts_with(&a) => Ordering::Equal,
        Ordering::Greater if is_b_invalid && a.starts_with(&b) => Ordering::Equal,
        // These collations stop at the end of one string, before they decode the other.
        Ordering::Equal if has_one_weight_per_character => is_a_invalid.cmp(&is_b_invalid),
        ordering => ordering,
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
        Comparison::NullEq => {
            let is_equal = |pair| match pair {
                (Some(a), Some(b)) => order(a, b).is_eq(),
                (a, b) => a.is_none() && b.is_none(),
            };
            Items::of(a.iter().zip(b.iter()).map(|pair| is_equal(pair).into()).collect())
        }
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

/// Evaluates `IS NULL`. The result is never NULL.
pub(super) fn is_null<'a>(vector: &Vector<'_>) -> Items<'a, i64> {
    let mut values: Vec<i64> = vector.nulls().iter().map(|&is_null| is_null.into()).collect();
    values.resize(vector.len(), 0);
    Items::of(values)
}

/// Evaluates `IFNULL`: `a` unless it is NULL, otherwise `b`.
pub(super) fn if_null<'a, T: Item>(a: Items<'a, T>, b: Items<'a, T>) -> Items<'a, T> {
    let nulls = a.nulls.clone();
    replace(a, b, nulls.iter().copied())
}

/// Splits the rows that no condition of a `CASE` has matched yet. Returns the rows that remain
/// unmatched, and the rows that `condition` matches. A NULL condition is treated as false.
pub(super) fn branch<'a>(
    unmatched: Items<'a, i64>,
    condition: &Items<'a, i64>,
) -> (Items<'a, i64>, Items<'a, i64>) {
    let mut unmatched = unmatched.values.into_owned();
    let take = |(nth, unmatched): (usize, &mut i64)| {
        let matched = *unmatched & i64::from(condition.values[nth] != 0 && !condition.is_null(nth));
        *unmatched ^= matched;
        matched
    };
    let matched = unmatched.iter_mut().enumerate().map(take).collect();
    (Items::of(unmatched), Items::of(matched))
}

/// Returns `target` with the values of `source` in the rows for which `rows` yields true.
pub(super) fn replace<'a, T: Item>(
    mut target: Items<'a, T>,
    mut source: Items<'a, T>,
    rows: impl Iterator<Item = bool>,
) -> Items<'a, T> {
    for (nth, _) in rows.enumerate().filter(|(_, is_replaced)| *is_replaced) {
        target.values.to_mut()[nth] = match &mut source.values {
            Cow::Borrowed(values) => values[nth].clone(),
            Cow::Owned(values) => mem::replace(&mut values[nth], T::placeholder()),
        };
        if source.is_null(nth) != target.is_null(nth) {
            let nulls = target.nulls.to_mut();
            nulls.resize(nulls.len().max(nth + 1), false);
            nulls[nth] = source.is_null(nth);
        }
    }
    target
}
