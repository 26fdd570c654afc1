//! Columnar storage for decoded values.

use mysql_types::{
    Decimal, Duration, Fsp, Json, JsonList, Rounding, Time, TimeKind, TimeZone, Vector,
};

use crate::codec::{DecodeError, datum::Datum, row, value_error};
use crate::expr::Item;
use crate::value::{FieldType, Kind, Type};

/// A list of byte strings stored in one contiguous buffer.
#[derive(Debug, Default)]
pub(crate) struct Blobs {
    data: Vec<u8>,
    ends: Vec<usize>,
}

impl Blobs {
    #[inline]
    pub(crate) fn push(&mut self, blob: &[u8]) {
        self.push_with(|data| data.extend_from_slice(blob));
    }

    /// Appends a byte string. `write` must append the string's bytes to the buffer that it
    /// receives.
    #[inline(always)]
    pub(crate) fn push_with<R>(&mut self, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        let result = write(&mut self.data);
        self.ends.push(self.data.len());
        result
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

    /// Removes all byte strings except the last.
    pub(crate) fn keep_last(&mut self) {
        if let [.., start, end] = self.ends[..] {
            self.data.drain(..start);
            self.ends.clear();
            self.ends.push(end - start);
        }
    }

    /// Returns the total length of all byte strings.
    #[inline]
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
    field_type: FieldType,
    /// The zone in which expressions see a TIMESTAMP.
    time_zone: TimeZone,
    values: Values,
    nulls: Vec<bool>,
}

/// Typed column values. NULL rows hold a placeholder value.
#[derive(Debug)]
pub(crate) enum Values {
    Int(Vec<i64>),
    Real(Vec<f64>),
    Bytes(Blobs),
    Decimal(Vec<Decimal>),
    Time(Vec<Time>),
    Duration(Vec<Duration>),
    Json(JsonList),
    /// Valid vectors in their stored form. The placeholder is empty.
    Floats(Blobs),
}

impl Column {
    pub(crate) fn new(field_type: &FieldType, capacity: usize, time_zone: &TimeZone) -> Column {
        let values = match field_type.ty.kind() {
            Kind::Int => Values::Int(Vec::with_capacity(capacity)),
            Kind::Real => Values::Real(Vec::with_capacity(capacity)),
            Kind::Bytes => Values::Bytes(Blobs::default()),
            Kind::Decimal => Values::Decimal(Vec::with_capacity(capacity)),
            Kind::Time => Values::Time(Vec::with_capacity(capacity)),
            Kind::Duration => Values::Duration(Vec::with_capacity(capacity)),
            Kind::Json => Values::Json(JsonList::default()),
            Kind::Vector => Values::Floats(Blobs::default()),
        };
        let field_type = field_type.clone();
        let time_zone = time_zone.clone();
        Column { field_type, time_zone, values, nulls: Vec::new() }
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
            Values::Bytes(values) | Values::Floats(values) => values.len(),
            Values::Decimal(values) => values.len(),
            Values::Time(values) => values.len(),
            Values::Duration(values) => values.len(),
            Values::Json(values) => values.len(),
        }
    }

    /// Decodes and appends a raw cell in row format v2.
    #[inline(always)]
    pub(crate) fn push_raw(&mut self, raw: &[u8]) -> Result<(), DecodeError> {
        match &mut self.values {
            Values::Int(values) if self.field_type.ty == Type::Int => values.push(row::int(raw)?),
            Values::Int(values) => values.push(row::uint(raw)? as i64),
            Values::Real(values) => values.push(row::real(raw)?),
            Values::Bytes(values) => values.push(raw),
            Values::Decimal(values) => match Decimal::decode_word(&mut &*raw) {
                Some(value) if self.field_type.decimal >= value.scale().into() => {
                    values.push(value)
                }
                _ => push_decimal(values, raw, self.field_type.decimal)?,
            },
            Values::Time(values) => {
                let time = local_time(row::uint(raw)?, &self.field_type, &self.time_zone);
                values.push(time.map_err(value_error)?);
            }
            _ => self.push_other_raw(raw)?,
        }
        Ok(())
    }

    /// Keeps the rarer types out of [`push_raw`](Column::push_raw), which a scan inlines.
    #[inline(never)]
    fn push_other_raw(&mut self, raw: &[u8]) -> Result<(), DecodeError> {
        self.push_other(match self.values {
            Values::Duration(_) => Datum::Int(row::int(raw)?),
            Values::Json(_) => Datum::Json(raw),
            _ => Datum::Vector(raw),
        })
    }

    /// Appends a datum. Fails if the datum does not match the column type.
    #[inline]
    pub(crate) fn push_datum(&mut self, datum: Datum<'_>) -> Result<(), DecodeError> {
        match (&mut self.values, datum) {
            (Values::Int(values), Datum::Int(value)) => values.push(value),
            (Values::Int(values), Datum::Uint(value)) => values.push(value as i64),
            (Values::Real(values), Datum::Real(value)) => values.push(value),
            (Values::Bytes(values), Datum::Bytes(value)) => values.push(&value),
            (_, Datum::Null) => self.push_null(),
            (_, datum) => self.push_other(datum)?,
        }
        Ok(())
    }

    /// Appends a datum of a type that needs more than a copy.
    #[inline(never)]
    fn push_other(&mut self, datum: Datum<'_>) -> Result<(), DecodeError> {
        let scale = self.field_type.decimal;
        match (&mut self.values, datum) {
            (Values::Decimal(values), Datum::Decimal(stored)) => {
                push_decimal(values, stored, scale)?
            }
            (Values::Time(values), Datum::Uint(packed)) => {
                let time = local_time(packed, &self.field_type, &self.time_zone);
                values.push(time.map_err(value_error)?);
            }
            // See `Context::keeps_time_types`.
            (Values::Time(values), Datum::Int(bits)) => {
                values.push(Time::from_bits(bits as u64).map_err(value_error)?);
            }
            (Values::Duration(values), Datum::Int(nanos)) => {
                values.push(Duration::from_nanos(nanos, Fsp::new(scale)));
            }
            (Values::Json(values), Datum::Json(mut stored)) => {
                values.push(Json::decode(&mut stored).map_err(value_error)?);
            }
            (Values::Floats(values), Datum::Vector(mut stored)) => {
                let floats = Vector::decode(&mut stored).map_err(value_error)?;
                values.push_with(|out| floats.encode(out));
            }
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
            Values::Bytes(values) | Values::Floats(values) => {
                for _ in values.len()..len {
                    values.push(&[]);
                }
            }
            Values::Decimal(values) => values.resize(len, Item::placeholder()),
            Values::Time(values) => values.resize(len, Item::placeholder()),
            Values::Duration(values) => values.resize(len, Item::placeholder()),
            Values::Json(values) => {
                for _ in values.len()..len {
                    values.push(Json::NULL);
                }
            }
        }
    }

    /// Returns the total size of the values in bytes, or 0 if the values have a fixed size.
    #[inline]
    pub(crate) fn data_len(&self) -> usize {
        match &self.values {
            Values::Bytes(values) | Values::Floats(values) => values.data_len(),
            Values::Json(values) => values.data_len(),
            _ => 0,
        }
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn memory(&self) -> usize {
        let values = match &self.values {
            Values::Int(values) => allocated_bytes(values),
            Values::Real(values) => allocated_bytes(values),
            Values::Bytes(values) | Values::Floats(values) => values.memory(),
            Values::Decimal(values) => allocated_bytes(values),
            Values::Time(values) => allocated_bytes(values),
            Values::Duration(values) => allocated_bytes(values),
            Values::Json(values) => values.memory(),
        };
        values + self.nulls.capacity()
    }
}

/// Decodes and appends a decimal. Like TiDB, it hides any digits beyond the column's `scale`.
#[inline(never)]
fn push_decimal(
    values: &mut Vec<Decimal>,
    mut stored: &[u8],
    scale: i32,
) -> Result<(), DecodeError> {
    let value = Decimal::decode(&mut stored).map_err(value_error)?;
    if scale >= 0 && scale < value.scale().into() {
        values.push(value.round(scale, Rounding::HalfUp).value());
    } else {
        values.push(value);
    }
    Ok(())
}

/// Decodes a stored time. A TIMESTAMP is stored in UTC, and expressions see it in `time_zone`.
#[inline(always)]
pub(crate) fn local_time(
    packed: u64,
    field_type: &FieldType,
    time_zone: &TimeZone,
) -> mysql_types::Result<Time> {
    let kind = field_type.sql_type.time_kind().unwrap_or(TimeKind::DateTime);
    let time = Time::from_packed(packed, kind, Fsp::new(field_type.decimal))?;
    if kind == TimeKind::Timestamp { time_zone.to_local(time) } else { Ok(time) }
}

/// Returns the size in bytes of a list's buffer.
pub(crate) fn allocated_bytes<T>(values: &Vec<T>) -> usize {
    values.capacity() * size_of::<T>()
}
