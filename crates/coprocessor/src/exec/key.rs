//! The keys by which executors order and group rows.
//!
//! Most values become bytes that compare like the values. A string becomes the sort key of its
//! collation, and an ENUM or SET becomes its number. NULL sorts first.

use std::borrow::Cow;
use std::cmp::Ordering;

use mysql_types::collation::Collation;
use mysql_types::{Decimal, Json, JsonBuf};

use crate::Result;
use crate::batch::Batch;
use crate::codec::datum::{self, Datum};
use crate::context::{Context, Dialect};
use crate::expr::{Program, RowError, Vector};
use crate::value::Type;

/// A list of expressions that orders or groups rows.
#[derive(Debug, Default)]
pub(crate) struct KeyColumns<'p> {
    expressions: Vec<Program<'p>>,
    orders: Vec<(Collation, Order)>,
}

/// A sort direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}

/// The position of a row in a sort order.
#[derive(Clone, Debug, Default)]
pub(super) struct SortKey {
    /// The memcomparable encodings of the values. Each is prefix-free, so they can be concatenated.
    bytes: Vec<u8>,
    /// The values that have no such encoding. `bytes` holds only a marker for each.
    values: Vec<Unencoded>,
}

#[derive(Clone, Debug)]
struct Unencoded {
    /// The number of key bytes that take precedence over the value.
    offset: usize,
    value: Value,
    order: Order,
}

#[derive(Clone, Debug)]
enum Value {
    Decimal(Decimal),
    /// A document, and its size in bytes.
    Json(JsonBuf, usize),
}

/// The marker that precedes a value other than NULL, which is encoded as 0.
const NOT_NULL: u8 = 1;

impl<'p> KeyColumns<'p> {
    /// Appends an expression. Fails if its collation is unsupported.
    pub(crate) fn push(&mut self, expression: Program<'p>, order: Order) -> Result<()> {
        self.orders.push((expression.field_type().collation()?, order));
        self.expressions.push(expression);
        Ok(())
    }

    pub(crate) fn expressions(&self) -> &[Program<'p>] {
        &self.expressions
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    /// Returns whether a group key consists of the datums of the values, so that it can be output.
    pub(super) fn has_verbatim_group_keys(&self) -> bool {
        self.expressions.iter().zip(&self.orders).all(|(expression, (collation, _))| {
            let is_number = matches!(expression.ty(), Type::Int | Type::Uint | Type::Real);
            is_number || (expression.ty() == Type::Bytes && *collation == Collation::Binary)
        })
    }

    /// Decodes the columns that the expressions read.
    pub(super) fn load(&self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<()> {
        for expression in &self.expressions {
            batch.load(expression.columns(), cx)?;
        }
        Ok(())
    }

    /// Evaluates the expressions over the selected rows of a loaded batch.
    pub(super) fn run<'a>(
        &'a self,
        batch: &'a Batch,
        cx: &mut Context<'_>,
    ) -> Result<Vec<Vector<'a>>, RowError> {
        super::row_wise::run_all(&self.expressions, batch, cx)
    }

    /// Replaces `key` with the sort key of the `nth` row of `columns`.
    #[inline]
    pub(super) fn write_sort_key(
        &self,
        columns: &[Vector<'_>],
        nth: usize,
        key: &mut SortKey,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        key.clear();
        for ((column, expression), &(collation, order)) in
            columns.iter().zip(&self.expressions).zip(&self.orders)
        {
            cx.grow(key.push(column, nth, expression.ty(), collation, order))?;
        }
        Ok(())
    }

    /// Replaces `key` with bytes that are equal for two rows exactly if the rows are in one group.
    #[inline]
    pub(super) fn write_group_key(
        &self,
        columns: &[Vector<'_>],
        nth: usize,
        key: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        key.clear();
        for ((column, expression), (collation, _)) in
            columns.iter().zip(&self.expressions).zip(&self.orders)
        {
            let before = key.len();
            match column {
                _ if column.is_null(nth) => datum::write_null(key),
                Vector::Bytes(items) if *collation != Collation::Binary => {
                    // Groups need no order, so a length replaces the memcomparable encoding.
                    key.extend([NOT_NULL, 0, 0, 0, 0]);
                    let start = key.len();
                    collation.write_sort_key(&items.values[nth], key);
                    let len = (key.len() - start) as u32;
                    key[before + 1..start].copy_from_slice(&len.to_le_bytes());
                }
                Vector::Decimal(items) => {
                    key.push(NOT_NULL);
                    // TiDB's hash aggregation separates 1.0 from 1.00, and merges our groups.
                    if cx.dialect() == Dialect::Tidb {
                        key.push(items.values[nth].scale());
                    }
                    items.values[nth].write_hash_key(key);
                }
                Vector::Json(items) => {
                    key.push(NOT_NULL);
                    items.values[nth].get().write_hash_key(key);
                }
                Vector::Time(items) => datum::write_uint(key, items.values[nth].to_packed()),
                Vector::Floats(items) => write_floats(items.values[nth].get(), key),
                _ => column.write_datum(nth, expression.ty(), key, cx)?,
            }
            cx.grow(key.len() - before)?;
        }
        Ok(())
    }
}

impl SortKey {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.values.clear();
    }

    /// Appends the `nth` value of a vector of type `ty`. Returns the number of bytes added.
    #[inline]
    pub(super) fn push(
        &mut self,
        vector: &Vector<'_>,
        nth: usize,
        ty: Type,
        collation: Collation,
        order: Order,
    ) -> usize {
        let start = self.bytes.len();
        let bytes = &mut self.bytes;
        let mut unencoded = None;
        match vector {
            _ if vector.is_null(nth) => datum::write_null(bytes),
            Vector::Int(items) if ty.is_unsigned() => {
                Datum::Uint(items.values[nth] as u64).write_key(bytes);
            }
            Vector::Int(items) => Datum::Int(items.values[nth]).write_key(bytes),
            Vector::Real(items) => datum::write_real(bytes, items.values[nth]),
            Vector::Bytes(items) if collation == Collation::Binary => {
                Datum::Bytes(Cow::Borrowed(&items.values[nth])).write_key(bytes);
            }
            Vector::Bytes(items) => write_collated(&items.values[nth], collation, bytes),
            Vector::Time(items) => Datum::Uint(items.values[nth].to_packed()).write_key(bytes),
            Vector::Duration(items) => Datum::Int(items.values[nth].to_nanos()).write_key(bytes),
            Vector::Floats(items) => write_floats(items.values[nth].get(), bytes),
            Vector::Decimal(items) => unencoded = Some(Value::Decimal(items.values[nth])),
            Vector::Json(items) => unencoded = Some(Value::of_json(items.values[nth].get())),
        }

        // Decimals and JSON are kept beside the bytes, and compared as values.
        let mut added = 0;
        if let Some(value) = unencoded {
            bytes.push(NOT_NULL);
            added = value.memory();
            self.values.push(Unencoded { offset: bytes.len(), value, order });
        }

        // Inverting the bytes reverses their order.
        if order == Order::Descending {
            for byte in &mut bytes[start..] {
                *byte = !*byte;
            }
        }
        added + bytes.len() - start
    }

    /// Returns the memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes.len() + self.values.iter().map(|value| value.value.memory()).sum::<usize>()
    }
}

impl Value {
    fn of_json(json: Json<'_>) -> Value {
        let mut stored = Vec::new();
        json.encode(&mut stored);
        Value::Json(json.to_buf(), stored.len())
    }

    fn memory(&self) -> usize {
        match self {
            Value::Decimal(_) => size_of::<Unencoded>(),
            Value::Json(_, bytes) => size_of::<Unencoded>() + bytes,
        }
    }
}

/// Appends the memcomparable encoding of a string's sort key.
fn write_collated(text: &[u8], collation: Collation, out: &mut Vec<u8>) {
    let mut sort_key = Vec::with_capacity(text.len());
    collation.write_sort_key(text, &mut sort_key);
    Datum::Bytes(Cow::Owned(sort_key)).write_key(out);
}

/// Appends a vector as float datums and a terminator, so that it sorts before its extensions.
fn write_floats(floats: mysql_types::Vector<'_>, out: &mut Vec<u8>) {
    out.push(NOT_NULL);
    for float in floats.iter() {
        datum::write_real(out, float.into());
    }
    datum::write_null(out);
}

impl Ord for SortKey {
    #[inline]
    fn cmp(&self, other: &SortKey) -> Ordering {
        let mut start = 0;
        for (a, b) in self.values.iter().zip(&other.values) {
            // If the bytes are equal, then both values belong to the same expression.
            let bytes = self.bytes[start..a.offset].cmp(&other.bytes[start..b.offset]);
            if bytes.is_ne() {
                return bytes;
            }

            let ascending = match (&a.value, &b.value) {
                (Value::Decimal(a), Value::Decimal(b)) => a.cmp(b),
                (Value::Json(a, _), Value::Json(b, _)) => a.as_json().cmp(&b.as_json()),
                _ => unreachable!("values of one expression must have the same type"),
            };
            let ordering =
                if a.order == Order::Descending { ascending.reverse() } else { ascending };
            if ordering.is_ne() {
                return ordering;
            }
            start = a.offset;
        }

        self.bytes[start..].cmp(&other.bytes[start..])
    }
}

impl PartialOrd for SortKey {
    #[inline]
    fn partial_cmp(&self, other: &SortKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortKey {
    fn eq(&self, other: &SortKey) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SortKey {}
