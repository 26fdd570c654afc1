//! Aggregate functions and their per-group state.

use std::borrow::Cow;

use proto::tipb::ExprType;

use crate::Result;
use crate::codec::datum;
use crate::context::out_of_range;
use crate::expr::{Items, Vector};
use crate::value::{Kind, Type};

/// The supported aggregate functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Function {
    Count,
    Sum,
    Avg,
    Min,
    Max,
    First,
}

/// An aggregate function with its per-group state.
///
/// Results are partial aggregates, which the SQL layer merges across regions. Averages cannot be
/// merged, so AVG returns a count and a sum instead.
#[derive(Debug)]
pub(crate) struct Aggregate {
    function: Function,
    /// The argument type.
    ty: Type,
    counts: Vec<i64>,
    values: Values,
}

/// One accumulated value per group. `None` is NULL.
#[derive(Debug)]
enum Values {
    Int(Vec<Option<i64>>),
    Real(Vec<Option<f64>>),
    Bytes { values: Vec<Option<Vec<u8>>>, string_bytes: usize },
}

/// Maps each row of a batch to its group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RowGroups<'a> {
    /// All rows belong to group 0.
    One,
    /// The group ID of each row.
    Each(&'a [u32]),
}

impl RowGroups<'_> {
    #[inline]
    fn group(&self, nth: usize) -> usize {
        match self {
            RowGroups::One => 0,
            RowGroups::Each(groups) => groups[nth] as usize,
        }
    }
}

impl Aggregate {
    /// Creates the aggregate function `tp` for arguments of type `ty`. Returns `None` if `tp` is
    /// not a supported aggregate function.
    pub(crate) fn new(tp: ExprType, ty: Type) -> Option<Aggregate> {
        let function = match tp {
            ExprType::Count => Function::Count,
            ExprType::Sum => Function::Sum,
            ExprType::Avg => Function::Avg,
            ExprType::Min => Function::Min,
            ExprType::Max => Function::Max,
            ExprType::First => Function::First,
            _ => return None,
        };
        let values = match ty.kind() {
            Kind::Int => Values::Int(Vec::new()),
            Kind::Real => Values::Real(Vec::new()),
            Kind::Bytes => Values::Bytes { values: Vec::new(), string_bytes: 0 },
        };
        Some(Aggregate { function, ty, counts: Vec::new(), values })
    }

    /// Returns whether this is COUNT, which accepts any number of arguments.
    pub(crate) fn is_count(&self) -> bool {
        self.function == Function::Count
    }

    /// Returns the types of the result columns.
    pub(crate) fn result(&self) -> Vec<Type> {
        let sum = self.ty.kind().with_signedness(false);
        match self.function {
            Function::Count => vec![Type::Int],
            Function::Sum => vec![sum],
            Function::Avg => vec![Type::Int, sum],
            Function::Min | Function::Max | Function::First => vec![self.ty],
        }
    }

    /// Updates the state with `rows` input rows. `groups` is the total number of groups so far.
    pub(crate) fn update(
        &mut self,
        arguments: &[Vector<'_>],
        rows: usize,
        row_groups: RowGroups<'_>,
        groups: usize,
    ) -> Result<()> {
        if matches!(self.function, Function::Count | Function::Avg) {
            self.counts.resize(groups, 0);
            count(&mut self.counts, arguments, rows, row_groups);
        }
        let ty = self.ty;
        match (&mut self.values, arguments.first()) {
            _ if self.function == Function::Count => {}
            (Values::Int(values), Some(Vector::Int(items))) => match self.function {
                Function::First => first(values, items, row_groups, |item| *item),
                Function::Min if ty == Type::Uint => {
                    fold(values, items, row_groups, groups, |low, item| {
                        Ok(low.map_or(item, |low| (low as u64).min(item as u64) as i64))
                    })?
                }
                Function::Max if ty == Type::Uint => {
                    fold(values, items, row_groups, groups, |high, item| {
                        Ok(high.map_or(item, |high| (high as u64).max(item as u64) as i64))
                    })?
                }
                Function::Min => fold(values, items, row_groups, groups, |low, item| {
                    Ok(low.map_or(item, |low| low.min(item)))
                })?,
                Function::Max => fold(values, items, row_groups, groups, |high, item| {
                    Ok(high.map_or(item, |high| high.max(item)))
                })?,
                _ => fold(values, items, row_groups, groups, |sum, item| add(sum, item, ty))?,
            },
            (Values::Real(values), Some(Vector::Real(items))) => match self.function {
                Function::First => first(values, items, row_groups, |item| *item),
                Function::Min => fold(values, items, row_groups, groups, |low, item| {
                    Ok(low.map_or(item, |low| low.min(item)))
                })?,
                Function::Max => fold(values, items, row_groups, groups, |high, item| {
                    Ok(high.map_or(item, |high| high.max(item)))
                })?,
                _ => fold(values, items, row_groups, groups, |sum, item| {
                    Ok(sum.unwrap_or(0.0) + item)
                })?,
            },
            (Values::Bytes { values, string_bytes }, Some(Vector::Bytes(items))) => {
                let before = values.len();
                match self.function {
                    Function::First => first(values, items, row_groups, |item| item.to_vec()),
                    Function::Min => {
                        keep_best(values, string_bytes, items, row_groups, groups, |new, old| {
                            new < old
                        })
                    }
                    _ => keep_best(values, string_bytes, items, row_groups, groups, |new, old| {
                        old < new
                    }),
                }
                if self.function == Function::First {
                    *string_bytes += values[before..].iter().flatten().map(Vec::len).sum::<usize>();
                }
            }
            _ => unreachable!("aggregate argument does not match the compiled type"),
        }
        Ok(())
    }

    /// Appends the result of a group to `out` as datums.
    pub(crate) fn write(&self, group: usize, out: &mut Vec<u8>) {
        if matches!(self.function, Function::Count | Function::Avg) {
            datum::write_int(out, self.counts[group]);
        }
        if self.function == Function::Count {
            return;
        }
        let is_sum = matches!(self.function, Function::Sum | Function::Avg);
        let is_unsigned = self.ty == Type::Uint && !is_sum;
        match &self.values {
            Values::Int(values) => match values[group] {
                Some(value) if is_unsigned => datum::write_uint(out, value as u64),
                Some(value) => datum::write_int(out, value),
                None => datum::write_null(out),
            },
            Values::Real(values) => match values[group] {
                Some(value) => datum::write_real(out, value),
                None => datum::write_null(out),
            },
            Values::Bytes { values, .. } => match &values[group] {
                Some(value) => datum::write_bytes(out, value),
                None => datum::write_null(out),
            },
        }
    }

    /// Removes all groups except the last, which becomes group 0.
    pub(crate) fn keep_last(&mut self) {
        fn keep_last<T>(values: &mut Vec<T>) {
            values.drain(..values.len().saturating_sub(1));
        }
        keep_last(&mut self.counts);
        match &mut self.values {
            Values::Int(values) => keep_last(values),
            Values::Real(values) => keep_last(values),
            Values::Bytes { values, string_bytes } => {
                keep_last(values);
                *string_bytes = values.iter().flatten().map(Vec::len).sum();
            }
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        let values = match &self.values {
            Values::Int(values) => values.capacity() * size_of::<Option<i64>>(),
            Values::Real(values) => values.capacity() * size_of::<Option<f64>>(),
            Values::Bytes { values, string_bytes } => {
                values.capacity() * size_of::<Option<Vec<u8>>>() + string_bytes
            }
        };
        values + self.counts.capacity() * size_of::<i64>()
    }
}

/// Counts, per group, the rows in which no argument is NULL.
fn count(counts: &mut [i64], arguments: &[Vector<'_>], rows: usize, row_groups: RowGroups<'_>) {
    let has_nulls = arguments.iter().any(|argument| !argument.nulls().is_empty());
    if let (RowGroups::One, false) = (row_groups, has_nulls) {
        counts[0] += rows as i64;
        return;
    }
    for nth in 0..rows {
        if !has_nulls || !arguments.iter().any(|argument| argument.is_null(nth)) {
            counts[row_groups.group(nth)] += 1;
        }
    }
}

/// Folds each non-NULL item into its group's accumulator. `f` receives `None` for the first item of
/// a group.
fn fold<T: Copy>(
    values: &mut Vec<Option<T>>,
    items: &Items<'_, T>,
    row_groups: RowGroups<'_>,
    groups: usize,
    f: impl Fn(Option<T>, T) -> Result<T>,
) -> Result<()> {
    values.resize(groups, None);
    if let RowGroups::One = row_groups {
        let mut value = values[0];
        for item in items.iter().flatten() {
            value = Some(f(value, *item)?);
        }
        values[0] = value;
        return Ok(());
    }
    for (nth, item) in items.iter().enumerate() {
        if let Some(item) = item {
            let value = &mut values[row_groups.group(nth)];
            *value = Some(f(*value, *item)?);
        }
    }
    Ok(())
}

/// Like [`fold`], but for MIN and MAX of strings. Replaces a group's value if `better(new, old)` is
/// true.
fn keep_best(
    values: &mut Vec<Option<Vec<u8>>>,
    string_bytes: &mut usize,
    items: &Items<'_, Cow<'_, [u8]>>,
    row_groups: RowGroups<'_>,
    groups: usize,
    better: impl Fn(&[u8], &[u8]) -> bool,
) {
    values.resize(groups, None);
    for (nth, item) in items.iter().enumerate() {
        let Some(item) = item else { continue };
        match &mut values[row_groups.group(nth)] {
            Some(old) if !better(item, old) => {}
            Some(old) => {
                *string_bytes = *string_bytes + item.len() - old.len();
                old.clear();
                old.extend_from_slice(item);
            }
            none => {
                *string_bytes += item.len();
                *none = Some(item.to_vec());
            }
        }
    }
}

/// Implements FIRST by initialising each new group with the value of its first row. Relies on group
/// IDs being assigned in order of first appearance.
fn first<T: Clone, U>(
    values: &mut Vec<Option<U>>,
    items: &Items<'_, T>,
    row_groups: RowGroups<'_>,
    to_owned: impl Fn(&T) -> U,
) {
    for nth in 0..items.len() {
        if row_groups.group(nth) == values.len() {
            values.push(items.get(nth).map(&to_owned));
        }
    }
}

/// Adds `item` to an integer sum, failing on overflow. The sum is always signed, even for unsigned
/// input.
fn add(sum: Option<i64>, item: i64, ty: Type) -> Result<i64> {
    let sum = sum.unwrap_or(0);
    let fits = ty != Type::Uint || 0 <= item;
    sum.checked_add(item).filter(|_| fits).ok_or_else(|| {
        let item = if fits { item.to_string() } else { (item as u64).to_string() };
        out_of_range("BIGINT", &format!("({sum} + {item})"))
    })
}
