//! Columnar storage for decoded values.

use crate::codec::{DecodeError, datum::Datum, row};
use crate::value::Type;

/// A list of byte strings stored in one contiguous buffer.
#[derive(Debug, Default)]
pub(crate) struct Blobs {
    data: Vec<u8>,
    ends: Vec<usize>,
}

impl Blobs {
    pub(crate) fn push(&mut self, blob: &[u8]) {
        self.push_with(|data| data.extend_from_slice(blob));
    }

    /// Appends a byte string. `write` must append the string's bytes to the buffer that it
    /// receives.
    pub(crate) fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.data);
        self.ends.push(self.data.len());
    }

    pub(crate) fn get(&self, at: usize) -> &[u8] {
        let start = if at == 0 { 0 } else { self.ends[at - 1] };
        &self.data[start..self.ends[at]]
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn clear(&mut self) {
        self.data.clear();
        self.ends.clear();
    }

    /// Returns the total length of all byte strings.
    pub(crate) fn data_len(&self) -> usize {
        self.data.len()
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.data.capacity() + self.ends.capacity() * size_of::<usize>()
    }
}

/// The decoded values of one column.
#[derive(Debug)]
pub(crate) struct Column {
    ty: Type,
    values: Values,
    nulls: Vec<bool>,
}

/// Typed column values. NULL rows hold a placeholder value.
#[derive(Debug)]
pub(crate) enum Values {
    Int(Vec<i64>),
    Real(Vec<f64>),
    Bytes(Blobs),
}

impl Column {
    pub(crate) fn new(ty: Type, capacity: usize) -> Column {
        let values = match ty {
            Type::Int | Type::Uint => Values::Int(Vec::with_capacity(capacity)),
            Type::Real => Values::Real(Vec::with_capacity(capacity)),
            Type::Bytes => Values::Bytes(Blobs::default()),
        };
        Column { ty, values, nulls: Vec::new() }
    }

    pub(crate) fn values(&self) -> &Values {
        &self.values
    }

    /// Returns the NULL flag of each row. Rows past the end of the slice are not NULL.
    pub(crate) fn nulls(&self) -> &[bool] {
        &self.nulls
    }

    fn len(&self) -> usize {
        match &self.values {
            Values::Int(values) => values.len(),
            Values::Real(values) => values.len(),
            Values::Bytes(values) => values.len(),
        }
    }

    /// Decodes and appends a raw cell in row format v2.
    #[inline]
    pub(crate) fn push_raw(&mut self, raw: &[u8]) -> Result<(), DecodeError> {
        match &mut self.values {
            Values::Int(values) if self.ty == Type::Uint => values.push(row::uint(raw)? as i64),
            Values::Int(values) => values.push(row::int(raw)?),
            Values::Real(values) => values.push(row::real(raw)?),
            Values::Bytes(values) => values.push(raw),
        }
        Ok(())
    }

    pub(crate) fn push_int(&mut self, value: i64) -> Result<(), DecodeError> {
        self.push_datum(Datum::Int(value))
    }

    /// Appends a datum. Fails if the datum does not match the column type.
    pub(crate) fn push_datum(&mut self, datum: Datum<'_>) -> Result<(), DecodeError> {
        match (&mut self.values, datum) {
            (Values::Int(values), Datum::Int(value)) => values.push(value),
            (Values::Int(values), Datum::Uint(value)) => values.push(value as i64),
            (Values::Real(values), Datum::Real(value)) => values.push(value),
            (Values::Bytes(values), Datum::Bytes(value)) => values.push(&value),
            (_, Datum::Null) => self.push_null(),
            _ => return Err(DecodeError::Invalid("value: datum does not match the column type")),
        }
        Ok(())
    }

    pub(crate) fn push_null(&mut self) {
        let at = self.len();
        self.pad(at + 1);
        self.nulls.resize(at, false);
        self.nulls.push(true);
    }

    /// Pads the column to `len` rows. The placeholder values fill the positions of unselected rows.
    pub(crate) fn pad(&mut self, len: usize) {
        match &mut self.values {
            Values::Int(values) => values.resize(len, 0),
            Values::Real(values) => values.resize(len, 0.0),
            Values::Bytes(values) => (values.len()..len).for_each(|_| values.push(&[])),
        }
    }

    /// Returns the total length of the byte strings, or 0 for a numeric column.
    pub(crate) fn data_len(&self) -> usize {
        if let Values::Bytes(values) = &self.values { values.data_len() } else { 0 }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        let values = match &self.values {
            Values::Int(values) => values.capacity() * size_of::<i64>(),
            Values::Real(values) => values.capacity() * size_of::<f64>(),
            Values::Bytes(values) => values.memory(),
        };
        values + self.nulls.capacity()
    }
}
