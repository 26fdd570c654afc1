//! Vectors, which hold the intermediate results of expression evaluation.

use std::borrow::Cow;
use std::rc::Rc;

use mysql_types::{Decimal, Duration, Fsp, Json, JsonBuf, Time, TimeKind};

use crate::batch::Positions;
use crate::codec::datum;
use crate::column::{Column, Values};
use crate::context::{Context, TRUNCATED};
use crate::value::{Kind, Type};
use crate::{Error, Result};

/// One value per active row, all of the same kind. Borrows from the source column where possible.
#[derive(Clone, Debug)]
pub(crate) enum Vector<'a> {
    Int(Items<'a, i64>),
    Real(Items<'a, f64>),
    Bytes(Items<'a, Cow<'a, [u8]>>),
    Decimal(Items<'a, Decimal>),
    /// Dates and times. A TIMESTAMP is in the time zone of the request.
    Time(Items<'a, Time>),
    Duration(Items<'a, Duration>),
    Json(Items<'a, JsonItem<'a>>),
    /// Values of the SQL type VECTOR.
    Floats(Items<'a, FloatsItem<'a>>),
}

/// A JSON document that is borrowed from a column or a plan, or was computed.
#[derive(Clone, Debug)]
pub(crate) enum JsonItem<'a> {
    Borrowed(Json<'a>),
    Owned(JsonBuf),
}

/// A VECTOR value that is borrowed from a column or a plan, or was computed.
#[derive(Clone, Debug)]
pub(crate) enum FloatsItem<'a> {
    Borrowed(mysql_types::Vector<'a>),
    /// The stored form of a valid vector.
    Owned(Rc<[u8]>),
}

/// A typed vector of nullable values.
#[derive(Clone, Debug)]
pub(crate) struct Items<'a, T: Clone> {
    /// The values. NULL rows hold a placeholder.
    pub(crate) values: Cow<'a, [T]>,
    /// The NULL flag of each row. Rows past the end of the slice are not NULL, so the slice is
    /// usually empty.
    pub(crate) nulls: Cow<'a, [bool]>,
}

/// An element of a [`Vector`].
pub(crate) trait Item: Clone {
    /// Returns a valid value to store for a NULL or inactive row.
    fn placeholder() -> Self;

    /// Returns the size of the heap data that the value owns.
    fn owned_bytes(&self) -> usize;
}

macro_rules! items {
    ($($ty:ty = $placeholder:expr, $owned_bytes:expr;)*) => {
        $(impl Item for $ty {
            #[inline]
            fn placeholder() -> Self {
                $placeholder
            }

            #[inline]
            fn owned_bytes(&self) -> usize {
                let owned_bytes: fn(&Self) -> usize = $owned_bytes;
                owned_bytes(self)
            }
        })*
    };
}

items! {
    i64 = 0, |_| 0;
    f64 = 0.0, |_| 0;
    Decimal = Decimal::ZERO, |_| 0;
    Time = Time::zero(TimeKind::DateTime, Fsp::MIN), |_| 0;
    Duration = Duration::default(), |_| 0;
    Cow<'_, [u8]> = Cow::Borrowed(&[]), |text| match text {
        Cow::Borrowed(_) => 0,
        Cow::Owned(text) => text.capacity(),
    };
    JsonItem<'_> = JsonItem::Borrowed(Json::NULL), |json| match json {
        JsonItem::Borrowed(_) => 0,
        JsonItem::Owned(json) => json.as_json().size(),
    };
    FloatsItem<'_> = FloatsItem::Borrowed(
        mysql_types::Vector::decode(&mut &[0; 4][..]).expect("empty vector must decode")
    ), |floats| match floats {
        FloatsItem::Borrowed(_) => 0,
        FloatsItem::Owned(stored) => stored.len(),
    };
}

impl JsonItem<'_> {
    #[inline]
    pub(crate) fn get(&self) -> Json<'_> {
        match self {
            JsonItem::Borrowed(json) => *json,
            JsonItem::Owned(json) => json.as_json(),
        }
    }
}

impl FloatsItem<'_> {
    /// Builds a vector. The elements must be finite.
    pub(crate) fn owned(elements: impl ExactSizeIterator<Item = f32>) -> Self {
        let len = (elements.len() as u32).to_le_bytes();
        FloatsItem::Owned(len.into_iter().chain(elements.flat_map(f32::to_le_bytes)).collect())
    }

    pub(crate) fn get(&self) -> mysql_types::Vector<'_> {
        match self {
            FloatsItem::Borrowed(floats) => *floats,
            FloatsItem::Owned(stored) => mysql_types::Vector::decode(&mut &stored[..])
                .expect("elements of a computed vector must be finite"),
        }
    }
}

/// Evaluates `$body` on the items of a vector of any kind. In `$body`, `$wrap` is the constructor
/// of the vector's variant. The second form takes two vectors of the same kind.
macro_rules! for_items {
    ($vector:expr, $items:ident $(as $wrap:ident)? => $body:expr) => {
        for_items!(@each $vector, [$items], [$($wrap)?], $body)
    };
    ($a:expr, $b:expr, $x:ident, $y:ident $(as $wrap:ident)? => $body:expr) => {
        for_items!(@each ($a, $b), [$x, $y], [$($wrap)?], $body)
    };
    (@each $value:expr, $names:tt, $wrap:tt, $body:expr) => {
        for_items!(@match $value, $names, $wrap, $body, Int Real Bytes Decimal Time Duration Json Floats)
    };
    (@match $value:expr, $names:tt, $wrap:tt, $body:expr, $($kind:ident)*) => {
        match $value {
            $(for_items!(@pattern $kind $names) => {
                for_items!(@wrap $kind $wrap);
                $body
            })*
            #[allow(unreachable_patterns, reason = "only a pair of vectors can mix kinds")]
            _ => unreachable!("operands must have the same kind"),
        }
    };
    (@pattern $kind:ident [$x:ident]) => { Vector::$kind($x) };
    (@pattern $kind:ident [$x:ident, $y:ident]) => { (Vector::$kind($x), Vector::$kind($y)) };
    (@wrap $kind:ident [$($wrap:ident)?]) => { $(let $wrap = Vector::$kind;)? };
}

pub(super) use for_items;

impl<'a, T: Clone> Items<'a, T> {
    /// Creates a vector without NULLs.
    pub(crate) fn of(values: Vec<T>) -> Items<'a, T> {
        Items { values: Cow::Owned(values), nulls: Cow::Borrowed(&[]) }
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    #[inline]
    pub(crate) fn is_null(&self, at: usize) -> bool {
        self.nulls.get(at).is_some_and(|is_null| *is_null)
    }

    /// Returns the value at index `at`, or `None` if it is NULL.
    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        if self.is_null(at) { None } else { Some(&self.values[at]) }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<&T>> {
        (0..self.len()).map(|at| self.get(at))
    }
}

impl<'a, T: Item> Items<'a, T> {
    pub(crate) fn collect(items: impl Iterator<Item = Option<T>>) -> Items<'a, T> {
        let mut values = Vec::with_capacity(items.size_hint().0);
        let mut nulls = Vec::new();
        for item in items {
            if item.is_none() {
                nulls.resize(values.len(), false);
                nulls.push(true);
            }
            values.push(item.unwrap_or_else(T::placeholder));
        }
        Items { values: Cow::Owned(values), nulls: Cow::Owned(nulls) }
    }

    pub(super) fn push(&mut self, item: Option<&T>) {
        if item.is_none() {
            self.nulls.to_mut().resize(self.values.len(), false);
            self.nulls.to_mut().push(true);
        }
        self.values.to_mut().push(item.cloned().unwrap_or_else(T::placeholder));
    }

    /// Scatters the values to `positions` in a new vector of length `len`. The other entries are
    /// placeholders.
    fn scatter(self, positions: &[u32], len: usize) -> Items<'a, T> {
        let mut values = vec![T::placeholder(); len];
        let mut nulls = Vec::new();
        for (at, (value, &position)) in self.values.iter().zip(positions).enumerate() {
            values[position as usize] = value.clone();
            if self.is_null(at) {
                nulls.resize(position as usize, false);
                nulls.push(true);
            }
        }
        Items { values: Cow::Owned(values), nulls: Cow::Owned(nulls) }
    }
}

impl<'a> Vector<'a> {
    /// Gathers the values of a column at `positions`.
    pub(crate) fn of_column(column: &'a Column, positions: &Positions<'_>) -> Vector<'a> {
        let nulls = column.nulls();
        match column.values() {
            Values::Int(values) => Vector::Int(items(values, nulls, positions)),
            Values::Real(values) => Vector::Real(items(values, nulls, positions)),
            Values::Decimal(values) => Vector::Decimal(items(values, nulls, positions)),
            Values::Time(values) => Vector::Time(items(values, nulls, positions)),
            Values::Duration(values) => Vector::Duration(items(values, nulls, positions)),
            Values::Bytes(values) => {
                Vector::Bytes(views(nulls, positions, |at| Some(Cow::Borrowed(values.get(at)))))
            }
            Values::Json(values) => {
                Vector::Json(views(nulls, positions, |at| Some(JsonItem::Borrowed(values.get(at)))))
            }
            Values::Floats(values) => Vector::Floats(views(nulls, positions, |at| {
                mysql_types::Vector::decode(&mut values.get(at)).ok().map(FloatsItem::Borrowed)
            })),
        }
    }

    /// Returns a vector with one NULL of the given kind.
    pub(super) fn null(kind: Kind) -> Vector<'a> {
        fn null<'a, T: Item>() -> Items<'a, T> {
            Items::collect([None].into_iter())
        }
        match kind {
            Kind::Int => Vector::Int(null()),
            Kind::Real => Vector::Real(null()),
            Kind::Bytes => Vector::Bytes(null()),
            Kind::Decimal => Vector::Decimal(null()),
            Kind::Time => Vector::Time(null()),
            Kind::Duration => Vector::Duration(null()),
            Kind::Json => Vector::Json(null()),
            Kind::Vector => Vector::Floats(null()),
        }
    }

    /// Repeats the value of a one-element vector `len` times.
    pub(super) fn repeat(&self, len: usize) -> Vector<'_> {
        fn repeat<'a, T: Clone>(value: T, nulls: &[bool], len: usize) -> Items<'a, T> {
            let nulls = if nulls.is_empty() { Vec::new() } else { vec![nulls[0]; len] };
            Items { values: Cow::Owned(vec![value; len]), nulls: Cow::Owned(nulls) }
        }

        let nulls = self.nulls();
        match self {
            Vector::Int(items) => Vector::Int(repeat(items.values[0], nulls, len)),
            Vector::Real(items) => Vector::Real(repeat(items.values[0], nulls, len)),
            Vector::Bytes(items) => {
                Vector::Bytes(repeat(Cow::Borrowed(&*items.values[0]), nulls, len))
            }
            Vector::Decimal(items) => Vector::Decimal(repeat(items.values[0], nulls, len)),
            Vector::Time(items) => Vector::Time(repeat(items.values[0], nulls, len)),
            Vector::Duration(items) => Vector::Duration(repeat(items.values[0], nulls, len)),
            Vector::Json(items) => {
                Vector::Json(repeat(JsonItem::Borrowed(items.values[0].get()), nulls, len))
            }
            Vector::Floats(items) => {
                Vector::Floats(repeat(FloatsItem::Borrowed(items.values[0].get()), nulls, len))
            }
        }
    }

    /// Appends the value at index `at` to `out` as a datum. `ty` is the type of the values.
    #[inline]
    pub(crate) fn write_datum(
        &self,
        at: usize,
        ty: Type,
        out: &mut Vec<u8>,
        cx: &Context<'_>,
    ) -> Result<()> {
        match self {
            _ if self.is_null(at) => datum::write_null(out),
            Vector::Int(items) if ty == Type::Int => datum::write_int(out, items.values[at]),
            Vector::Int(items) => datum::write_uint(out, items.values[at] as u64),
            Vector::Real(items) => datum::write_real(out, items.values[at]),
            Vector::Bytes(items) => datum::write_bytes(out, &items.values[at]),
            Vector::Decimal(items) => datum::write_decimal(out, &items.values[at]),
            Vector::Time(items) if cx.keeps_time_types() => {
                datum::write_int(out, items.values[at].to_bits() as i64);
            }
            Vector::Time(items) => datum::write_uint(out, stored_time(items.values[at], cx)?),
            Vector::Duration(items) => datum::write_int(out, items.values[at].to_nanos()),
            Vector::Json(items) => datum::write_json(out, items.values[at].get()),
            Vector::Floats(items) => datum::write_vector(out, items.values[at].get()),
        }
        Ok(())
    }

    /// Returns the size in bytes of the elements, without the data that they point to.
    pub(crate) fn memory(&self) -> usize {
        for_items!(self, items => size_of_val(&*items.values))
    }

    /// Returns the size in bytes of the first value, or 0 if values have a fixed size.
    pub(super) fn first_data_len(&self) -> usize {
        match self {
            Vector::Bytes(items) => items.values[0].len(),
            Vector::Json(items) => items.values[0].get().size(),
            Vector::Floats(items) => items.values[0].get().len() * size_of::<f32>(),
            _ => 0,
        }
    }

    /// Returns the size in bytes of the heap data that the elements own.
    pub(super) fn owned_bytes(&self) -> usize {
        for_items!(self, items => items.values.iter().map(Item::owned_bytes).sum())
    }

    pub(crate) fn len(&self) -> usize {
        for_items!(self, items => items.len())
    }

    #[inline]
    pub(crate) fn is_null(&self, at: usize) -> bool {
        for_items!(self, items => items.is_null(at))
    }

    /// Returns the NULL flag of each row. Rows past the end of the slice are not NULL.
    pub(crate) fn nulls(&self) -> &[bool] {
        for_items!(self, items => &items.nulls)
    }

    /// Scatters the values to `positions` in a new vector of length `len`. The other entries are
    /// placeholders.
    pub(crate) fn scatter(self, positions: &[u32], len: usize) -> Vector<'a> {
        for_items!(self, items as wrap => wrap(items.scatter(positions, len)))
    }

    /// Unwraps an integer vector. Panics on any other kind.
    pub(crate) fn into_ints(self) -> Items<'a, i64> {
        match self {
            Vector::Int(items) => items,
            other => unreachable!("expected an integer vector, got {other:?}"),
        }
    }
}

/// Returns the stored form of a time, which is in UTC for a TIMESTAMP.
fn stored_time(time: Time, cx: &Context<'_>) -> Result<u64> {
    if time.kind() != TimeKind::Timestamp {
        return Ok(time.to_packed());
    }
    let utc = cx.time_zone().to_utc(time);
    utc.map(Time::to_packed)
        .map_err(|error| Error::Value { code: TRUNCATED, message: error.to_string() })
}

/// Gathers values that borrow from a column. `view` may return `None` for a placeholder.
fn views<'a, T: Item>(
    null: &'a [bool],
    positions: &Positions<'_>,
    view: impl Fn(usize) -> Option<T>,
) -> Items<'a, T> {
    let values = positions.iter().map(|at| view(at).unwrap_or_else(T::placeholder)).collect();
    Items { values, nulls: nulls(null, positions) }
}

fn items<'a, T: Copy>(
    values: &'a [T],
    null: &'a [bool],
    positions: &Positions<'_>,
) -> Items<'a, T> {
    let values = match positions {
        Positions::All(_) => Cow::Borrowed(values),
        Positions::Subset(positions) => {
            positions.iter().map(|&position| values[position as usize]).collect()
        }
    };
    Items { values, nulls: nulls(null, positions) }
}

fn nulls<'a>(nulls: &'a [bool], positions: &Positions<'_>) -> Cow<'a, [bool]> {
    match positions {
        Positions::Subset(positions) if !nulls.is_empty() => positions
            .iter()
            .map(|&position| nulls.get(position as usize).is_some_and(|is_null| *is_null))
            .collect(),
        _ => Cow::Borrowed(nulls),
    }
}
