//! Aggregate functions and their per-group state.

use std::borrow::Cow;

use mysql_types::Decimal;
use mysql_types::collation::Collation;
use proto::tipb::ExprType;

use super::groups::RowGroups;
use super::key::{Order, SortKey};
use crate::Result;
use crate::codec::datum::{self, Datum};
use crate::column::allocated_bytes;
use crate::context::{Context, Dialect, out_of_range};
use crate::expr::{Items, Vector, widen};
use crate::value::{self, FieldType, Kind, Type};

/// The supported aggregate functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Function {
    Count,
    Sum,
    Avg,
    Min,
    Max,
    First,
    BitAnd,
    BitOr,
    BitXor,
}

/// An aggregate function with its per-group state.
///
/// Results are partial aggregates, which the SQL layer merges across regions. Averages cannot be
/// merged, so AVG returns a count and a sum instead.
#[derive(Debug)]
pub(crate) struct Aggregate {
    function: Function,
    argument: FieldType,
    /// The order of strings for MIN and MAX.
    collation: Collation,
    counts: Vec<i64>,
    values: Values,
}

/// One accumulated value per group. `None` is NULL.
#[derive(Debug)]
enum Values {
    Int(Vec<Option<i64>>),
    Real(Vec<Option<f64>>),
    /// Sums of integers that are returned as decimals. They cannot overflow, because a request
    /// reads fewer than 2^63 rows.
    WideSum(Vec<Option<i128>>),
    DecimalSum(Vec<Option<Decimal>>),
    /// The chosen values of MIN, MAX or FIRST for the other types, and their total size in bytes.
    Chosen(Vec<Option<Chosen>>, usize),
}

#[derive(Debug, Default)]
struct Chosen {
    /// The position of the value in the order of MIN or MAX. The chosen value sorts first. Strings
    /// have no key.
    key: SortKey,
    datum: Vec<u8>,
}

impl Chosen {
    /// Returns the chosen string.
    #[inline]
    fn text(&self) -> Cow<'_, [u8]> {
        match Datum::read(&mut &self.datum[..]) {
            Ok(Datum::Bytes(text)) => text,
            _ => unreachable!("chosen value must be a string"),
        }
    }
}

impl Function {
    /// Returns the aggregate function `tp`, or `None` if it is unsupported.
    pub(crate) fn of(tp: ExprType) -> Option<Function> {
        Some(match tp {
            ExprType::Count => Function::Count,
            ExprType::Sum => Function::Sum,
            ExprType::Avg => Function::Avg,
            ExprType::Min => Function::Min,
            ExprType::Max => Function::Max,
            ExprType::First => Function::First,
            ExprType::AggBitAnd => Function::BitAnd,
            ExprType::AggBitOr => Function::BitOr,
            ExprType::AggBitXor => Function::BitXor,
            _ => return None,
        })
    }

    /// Returns the kind to which an argument must be converted, given the declared result type.
    ///
    /// For example, TinySQL declares the SUM of integers as an integer, and TiDB as a decimal. Both
    /// declare the SUM of strings as a float.
    pub(crate) fn argument_kind(self, argument: Type, declared: Option<Type>) -> Kind {
        match (self, argument) {
            (Function::Sum | Function::Avg, Type::Int | Type::Uint | Type::Decimal)
                if declared != Some(Type::Real) =>
            {
                argument.kind()
            }
            (Function::Sum | Function::Avg, _) => Kind::Real,
            (Function::BitAnd | Function::BitOr | Function::BitXor, _) => Kind::Int,
            _ => argument.kind(),
        }
    }

    pub(crate) fn is_sum(self) -> bool {
        matches!(self, Function::Sum | Function::Avg)
    }

    fn is_bitwise(self) -> bool {
        matches!(self, Function::BitAnd | Function::BitOr | Function::BitXor)
    }
}

impl Aggregate {
    /// Creates an aggregate for arguments that have the [kind](Function::argument_kind) it needs.
    ///
    /// # Errors
    /// Fails if MIN or MAX needs an unsupported collation.
    pub(crate) fn new(
        function: Function,
        argument: FieldType,
        declared: Option<Type>,
    ) -> Result<Aggregate> {
        // Unlike ORDER BY, MIN and MAX compare the names of ENUM and SET values.
        let compares_text = matches!(function, Function::Min | Function::Max)
            && matches!(argument.ty, Type::Bytes | Type::Enum | Type::Set);
        let collation = match argument.ty {
            _ if !compares_text => Collation::Binary,
            Type::Bytes => argument.collation()?,
            _ => value::collation(argument.collation_id)?,
        };

        let values = match argument.ty.kind() {
            Kind::Int if function.is_sum() && declared == Some(Type::Decimal) => {
                Values::WideSum(Vec::new())
            }
            Kind::Int if !compares_text => Values::Int(Vec::new()),
            Kind::Real => Values::Real(Vec::new()),
            Kind::Decimal if function.is_sum() => Values::DecimalSum(Vec::new()),
            _ => Values::Chosen(Vec::new(), 0),
        };

        Ok(Aggregate { function, argument, collation, counts: Vec::new(), values })
    }

    /// Returns the type of the result. For AVG, this is the type of the sum that follows the count.
    pub(crate) fn value_type(&self) -> FieldType {
        FieldType::of(match self.function {
            Function::Min | Function::Max | Function::First => return self.argument.clone(),
            Function::Count => Type::Int,
            Function::Sum | Function::Avg => match self.values {
                Values::WideSum(_) => Type::Decimal,
                _ => self.argument.ty.kind().with_signedness(false),
            },
            Function::BitAnd | Function::BitOr | Function::BitXor => Type::Uint,
        })
    }

    /// Updates the state with `rows` input rows. `groups` is the total number of groups so far.
    pub(crate) fn update(
        &mut self,
        arguments: &[Vector<'_>],
        rows: usize,
        row_groups: &RowGroups,
        groups: usize,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        if matches!(self.function, Function::Count | Function::Avg) {
            self.counts.resize(groups, 0);
            count(&mut self.counts, arguments, rows, row_groups);
        }

        let function = self.function;
        let ty = self.argument.ty;
        let rows = Rows { row_groups, groups };
        match (&mut self.values, arguments.first()) {
            _ if function == Function::Count => Ok(()),
            (Values::Int(values), Some(Vector::Int(items))) => {
                rows.ints(function, ty, values, items)
            }
            (Values::Real(values), Some(Vector::Real(items))) => {
                rows.reals(function, values, items)
            }
            (Values::WideSum(sums), Some(Vector::Int(items))) => {
                rows.fold(sums, items, |sum, item| Ok(sum.unwrap_or(0) + widen(item, ty)))
            }
            (Values::DecimalSum(sums), Some(Vector::Decimal(items))) => {
                rows.sum_decimals(sums, items)
            }
            (Values::Chosen(..), Some(vector)) => self.choose(vector, rows, cx),
            _ => unreachable!("aggregate argument does not match the compiled type"),
        }
    }

    /// Implements MIN, MAX and FIRST for [`Values::Chosen`].
    fn choose(&mut self, vector: &Vector<'_>, rows: Rows<'_>, cx: &mut Context<'_>) -> Result<()> {
        let Values::Chosen(values, bytes) = &mut self.values else {
            unreachable!("aggregate must hold chosen values")
        };
        values.resize_with(rows.groups, || None);

        let ty = self.argument.ty;
        let names = matches!(ty, Type::Enum | Type::Set).then(|| vector.names(&self.argument, cx));
        let names = names.transpose()?;
        let order =
            if self.function == Function::Max { Order::Descending } else { Order::Ascending };

        let mut key = SortKey::default();
        for nth in 0..vector.len() {
            let slot = &mut values[rows.row_groups.group(nth)];
            let is_better = if self.function == Function::First {
                slot.is_none()
            } else if vector.is_null(nth) {
                false
            } else if let Vector::Bytes(items) = vector {
                // Comparing two strings is much faster than building a sort key.
                slot.as_ref().is_none_or(|chosen| {
                    let ordering = self.collation.compare(&items.values[nth], &chosen.text());
                    if order == Order::Descending { ordering.is_gt() } else { ordering.is_lt() }
                })
            } else {
                key.clear();
                key.push(names.as_ref().unwrap_or(vector), nth, ty, self.collation, order);
                slot.as_ref().is_none_or(|chosen| key < chosen.key)
            };

            if is_better {
                let chosen = slot.get_or_insert_default();
                *bytes -= chosen.key.memory() + chosen.datum.len();
                std::mem::swap(&mut chosen.key, &mut key);
                chosen.datum.clear();
                vector.write_datum(nth, ty, &mut chosen.datum, cx)?;
                *bytes += chosen.key.memory() + chosen.datum.len();
            }
        }
        Ok(())
    }

    /// Appends the result of a group to `out` as datums.
    pub(crate) fn write(&self, group: usize, dialect: Dialect, out: &mut Vec<u8>) {
        if matches!(self.function, Function::Count | Function::Avg) {
            datum::write_int(out, self.counts[group]);
        }

        let is_unsigned = self.argument.ty.is_unsigned() && !self.function.is_sum();
        let written = match &self.values {
            _ if self.function == Function::Count => return,
            Values::Int(values) if self.function.is_bitwise() => {
                // A group without values has the function's identity, not NULL.
                let identity = if self.function == Function::BitAnd { !0 } else { 0 };
                return datum::write_uint(out, values[group].unwrap_or(identity) as u64);
            }
            Values::Int(values) if is_unsigned => {
                values[group].map(|value| datum::write_uint(out, value as u64))
            }
            Values::Int(values) => values[group].map(|value| datum::write_int(out, value)),
            // TiDB prints a negative zero as `-0`.
            Values::Real(values) if dialect == Dialect::Tidb => {
                values[group].map(|value| datum::write_signed_real(out, value))
            }
            Values::Real(values) => values[group].map(|value| datum::write_real(out, value)),
            Values::WideSum(sums) => sums[group].map(|sum| datum::write_decimal(out, &sum.into())),
            Values::DecimalSum(sums) => sums[group].map(|sum| datum::write_decimal(out, &sum)),
            Values::Chosen(values, _) => {
                values[group].as_ref().map(|chosen| out.extend_from_slice(&chosen.datum))
            }
        };

        if written.is_none() {
            datum::write_null(out);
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
            Values::WideSum(sums) => keep_last(sums),
            Values::DecimalSum(sums) => keep_last(sums),
            Values::Chosen(values, bytes) => {
                keep_last(values);
                *bytes =
                    values.iter().flatten().map(|last| last.key.memory() + last.datum.len()).sum();
            }
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        let values = match &self.values {
            Values::Int(values) => allocated_bytes(values),
            Values::Real(values) => allocated_bytes(values),
            Values::WideSum(sums) => allocated_bytes(sums),
            Values::DecimalSum(sums) => allocated_bytes(sums),
            Values::Chosen(values, bytes) => allocated_bytes(values) + bytes,
        };
        values + allocated_bytes(&self.counts)
    }
}

/// The groups of the rows in a batch.
#[derive(Clone, Copy)]
struct Rows<'a> {
    row_groups: &'a RowGroups,
    /// The total number of groups so far.
    groups: usize,
}

impl Rows<'_> {
    fn ints(
        self,
        function: Function,
        ty: Type,
        values: &mut Vec<Option<i64>>,
        items: &Items<'_, i64>,
    ) -> Result<()> {
        match function {
            Function::First => self.first(values, items),
            Function::Min if ty.is_unsigned() => {
                self.reduce(values, items, |a, b| (a as u64).min(b as u64) as i64)
            }
            Function::Max if ty.is_unsigned() => {
                self.reduce(values, items, |a, b| (a as u64).max(b as u64) as i64)
            }
            Function::Min => self.reduce(values, items, i64::min),
            Function::Max => self.reduce(values, items, i64::max),
            Function::BitAnd => self.reduce(values, items, |a, b| a & b),
            Function::BitOr => self.reduce(values, items, |a, b| a | b),
            Function::BitXor => self.reduce(values, items, |a, b| a ^ b),
            _ => self.fold(values, items, |sum, item| add(sum, item, ty)),
        }
    }

    fn reals(
        self,
        function: Function,
        values: &mut Vec<Option<f64>>,
        items: &Items<'_, f64>,
    ) -> Result<()> {
        match function {
            Function::First => self.first(values, items),
            // Of two zeros with different signs, the first is kept.
            Function::Min => self.reduce(values, items, |a, b| if a == b { a } else { a.min(b) }),
            Function::Max => self.reduce(values, items, |a, b| if a == b { a } else { a.max(b) }),
            _ => self.fold(values, items, |sum, item| Ok(sum.unwrap_or(0.0) + item)),
        }
    }

    /// Folds each non-NULL item into its group's accumulator. `f` receives `None` for the first
    /// item of a group.
    fn fold<T: Copy, A: Copy>(
        self,
        values: &mut Vec<Option<A>>,
        items: &Items<'_, T>,
        f: impl Fn(Option<A>, T) -> Result<A>,
    ) -> Result<()> {
        values.resize(self.groups, None);
        if let RowGroups::One = self.row_groups {
            let mut value = values[0];
            for item in items.iter().flatten() {
                value = Some(f(value, *item)?);
            }
            values[0] = value;
            return Ok(());
        }
        for (nth, item) in items.iter().enumerate() {
            if let Some(item) = item {
                let value = &mut values[self.row_groups.group(nth)];
                *value = Some(f(*value, *item)?);
            }
        }
        Ok(())
    }

    /// Adds decimals in place, which saves most of the time of a [`fold`](Rows::fold).
    fn sum_decimals(
        self,
        sums: &mut Vec<Option<Decimal>>,
        items: &Items<'_, Decimal>,
    ) -> Result<()> {
        sums.resize(self.groups, None);
        for (nth, item) in items.iter().enumerate() {
            let Some(item) = item else { continue };
            let slot = &mut sums[self.row_groups.group(nth)];
            let Some(sum) = slot else {
                *slot = Some(*item);
                continue;
            };

            if let Some(total) = sum.add_words(*item) {
                *sum = total;
            } else {
                let overflow = || out_of_range("DECIMAL", &format!("({sum} + {item})"));
                *sum = sum.checked_add(*item).ok_or_else(overflow)?;
            }
        }
        Ok(())
    }

    /// Like [`fold`](Rows::fold), but starts each accumulator with the first item of its group.
    fn reduce<T: Copy>(
        self,
        values: &mut Vec<Option<T>>,
        items: &Items<'_, T>,
        f: impl Fn(T, T) -> T,
    ) -> Result<()> {
        self.fold(values, items, |value, item| Ok(value.map_or(item, |value| f(value, item))))
    }

    /// Implements FIRST by initialising each new group with the value of its first row. Relies on
    /// group IDs being assigned in order of first appearance.
    fn first<T: Copy>(self, values: &mut Vec<Option<T>>, items: &Items<'_, T>) -> Result<()> {
        for nth in 0..items.len() {
            if self.row_groups.group(nth) == values.len() {
                values.push(items.get(nth).copied());
            }
        }
        Ok(())
    }
}

/// Counts, per group, the rows in which no argument is NULL.
fn count(counts: &mut [i64], arguments: &[Vector<'_>], rows: usize, row_groups: &RowGroups) {
    let has_nulls = arguments.iter().any(|argument| !argument.nulls().is_empty());
    if matches!(row_groups, RowGroups::One) && !has_nulls {
        counts[0] += rows as i64;
        return;
    }
    for nth in 0..rows {
        if !has_nulls || !arguments.iter().any(|argument| argument.is_null(nth)) {
            counts[row_groups.group(nth)] += 1;
        }
    }
}

/// Adds `item` to an integer sum, failing on overflow. The sum is always signed, even for unsigned
/// input.
fn add(sum: Option<i64>, item: i64, ty: Type) -> Result<i64> {
    let sum = sum.unwrap_or(0);
    let fits = ty != Type::Uint || item >= 0;
    sum.checked_add(item).filter(|_| fits).ok_or_else(|| {
        let item = if fits { item.to_string() } else { (item as u64).to_string() };
        out_of_range("BIGINT", &format!("({sum} + {item})"))
    })
}
