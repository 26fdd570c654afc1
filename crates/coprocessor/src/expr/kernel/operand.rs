//! The parameter types of row functions, and how each reads its operands.

use std::borrow::Cow;
use std::marker::PhantomData;

use mysql_types::{Decimal, Duration, Json, Time};

use super::{CallSite, Floats, Input, Shape};
use crate::expr::vector::{FloatsItem, JsonItem, Vector};
use crate::expr::widen;
use crate::value::{FieldType, Kind, Type};

/// A value of any kind.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'v> {
    /// The numeric value of an integer, or the number of an ENUM, SET or BIT.
    Int(i128),
    Real(f64),
    Bytes(&'v [u8]),
    Decimal(Decimal),
    Time(Time),
    Duration(Duration),
    /// A JSON document or a vector.
    Other,
}

/// A trailing operand, or `None` if the call omits it. `Optional<Option<T>>` also accepts NULL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Optional<T>(pub(crate) Option<T>);

/// The remaining operands of a call, each of which may be NULL.
#[derive(Clone, Copy)]
pub(crate) struct Rest<'v, T> {
    operands: Operands<'v>,
    row: usize,
    marker: PhantomData<T>,
}

/// The remaining operands of a call, which alternate between two kinds. Each may be NULL.
#[derive(Clone, Copy)]
pub(crate) struct Pairs<'v, A, B>(Rest<'v, (A, B)>);

/// The operands that no parameter has taken yet.
#[derive(Clone, Copy)]
pub(crate) struct Operands<'v> {
    site: &'v CallSite,
    vectors: &'v [Borrowed<'v>],
}

/// A borrowed operand. Unlike [`Vector`] it is covariant, so parameters need only one lifetime.
#[derive(Clone, Copy)]
pub(crate) struct Borrowed<'v> {
    values: Slice<'v>,
    nulls: &'v [bool],
    ty: Type,
}

#[derive(Clone, Copy)]
enum Slice<'v> {
    Int(&'v [i64]),
    Real(&'v [f64]),
    Bytes(&'v [Cow<'v, [u8]>]),
    Decimal(&'v [Decimal]),
    Time(&'v [Time]),
    Duration(&'v [Duration]),
    Json(&'v [JsonItem<'v>]),
    Floats(&'v [FloatsItem<'v>]),
}

/// A type that holds the value of one operand in one row.
pub(crate) trait Operand<'v>: Sized {
    const INPUT: Input;
    /// A typed view of the operand's vector.
    type View: Copy;

    fn view(operand: Borrowed<'v>) -> Self::View;

    /// Returns the value in a row, or `None` if it is NULL.
    fn at(view: Self::View, row: usize) -> Option<Self>;
}

/// A parameter of a row function.
pub(crate) trait Parameter<'v>: Sized {
    type Bound: Copy;

    /// Adds the parameter's operands to `shape`.
    fn declare(shape: &mut Shape);

    /// Takes the parameter's operands from the front of `operands`.
    fn bind(operands: &mut Operands<'v>) -> Self::Bound;

    /// Returns the argument for a row, or `None` if the result of the call is NULL.
    fn argument(bound: Self::Bound, row: usize) -> Option<Self>;
}

/// Borrows the operands of a call.
pub(crate) fn borrow<'v>(vectors: &'v [Vector<'_>], site: &CallSite) -> Vec<Borrowed<'v>> {
    let borrow = |(vector, field_type): (&'v Vector<'_>, &FieldType)| {
        let values = match vector {
            Vector::Int(items) => Slice::Int(&items.values),
            Vector::Real(items) => Slice::Real(&items.values),
            Vector::Bytes(items) => Slice::Bytes(&items.values),
            Vector::Decimal(items) => Slice::Decimal(&items.values),
            Vector::Time(items) => Slice::Time(&items.values),
            Vector::Duration(items) => Slice::Duration(&items.values),
            Vector::Json(items) => Slice::Json(&items.values),
            Vector::Floats(items) => Slice::Floats(&items.values),
        };
        Borrowed { values, nulls: vector.nulls(), ty: field_type.ty }
    };
    vectors.iter().zip(&site.operands).map(borrow).collect()
}

impl Borrowed<'_> {
    pub(super) fn has_variable_size(&self) -> bool {
        matches!(self.values, Slice::Bytes(_) | Slice::Json(_) | Slice::Floats(_))
    }

    /// Returns the size in bytes of the value in a row, or 0 if values have a fixed size.
    #[inline]
    pub(super) fn data_len(&self, row: usize) -> usize {
        match self.values {
            Slice::Bytes(values) => values[row].len(),
            Slice::Json(values) => values[row].get().size(),
            Slice::Floats(values) => values[row].get().len() * size_of::<f32>(),
            _ => 0,
        }
    }
}

impl<'v> Operands<'v> {
    pub(super) fn new(vectors: &'v [Borrowed<'v>], site: &'v CallSite) -> Operands<'v> {
        Operands { site, vectors }
    }

    fn view<T: Operand<'v>>(&self, nth: usize) -> T::View {
        T::view(self.vectors[nth])
    }

    fn take<T: Operand<'v>>(&mut self) -> T::View {
        let view = self.view::<T>(0);
        self.vectors = &self.vectors[1..];
        view
    }
}

impl<'v, T: Operand<'v>> Rest<'v, T> {
    pub(crate) fn len(&self) -> usize {
        self.operands.vectors.len()
    }

    /// Returns the `nth` of these operands, or `None` if it is NULL or there is no such operand.
    pub(crate) fn get(&self, nth: usize) -> Option<T> {
        if nth < self.len() { T::at(self.operands.view::<T>(nth), self.row) } else { None }
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = Option<T>> + Clone + use<'v, T> {
        let Rest { operands, row, .. } = *self;
        (0..self.len()).map(move |nth| T::at(operands.view::<T>(nth), row))
    }
}

impl<'v, A: Operand<'v>, B: Operand<'v>> Pairs<'v, A, B> {
    pub(crate) fn iter(
        &self,
    ) -> impl ExactSizeIterator<Item = (Option<A>, Option<B>)> + Clone + use<'v, A, B> {
        let Rest { operands, row, .. } = self.0;
        (0..operands.vectors.len()).step_by(2).map(move |nth| {
            (A::at(operands.view::<A>(nth), row), B::at(operands.view::<B>(nth + 1), row))
        })
    }
}

macro_rules! operands {
    ($($ty:ty, $input:expr, $variant:ident($item:ty), $read:expr;)*) => {
        $(impl<'v> Operand<'v> for $ty {
            const INPUT: Input = $input;
            type View = (&'v [$item], &'v [bool], Type);

            fn view(operand: Borrowed<'v>) -> Self::View {
                let Borrowed { values: Slice::$variant(values), nulls, ty } = operand else {
                    unreachable!("compiler must convert an operand to {:?}", Self::INPUT)
                };
                (values, nulls, ty)
            }

            #[inline]
            fn at((values, nulls, ty): Self::View, row: usize) -> Option<Self> {
                let read: fn(&'v $item, Type) -> Self = $read;
                if nulls.get(row) == Some(&true) { None } else { Some(read(&values[row], ty)) }
            }
        })*
    };
}

operands! {
    i64, Input::Of(Kind::Int), Int(i64), |value, _| *value;
    u64, Input::Of(Kind::Int), Int(i64), |value, _| *value as u64;
    i128, Input::Of(Kind::Int), Int(i64), |value, ty| widen(*value, ty);
    bool, Input::Truth, Int(i64), |value, _| *value != 0;
    f64, Input::Of(Kind::Real), Real(f64), |value, _| *value;
    &'v [u8], Input::Of(Kind::Bytes), Bytes(Cow<'v, [u8]>), |value, _| value;
    Decimal, Input::Of(Kind::Decimal), Decimal(Decimal), |value, _| *value;
    Time, Input::Of(Kind::Time), Time(Time), |value, _| *value;
    Duration, Input::Of(Kind::Duration), Duration(Duration), |value, _| *value;
    Json<'v>, Input::Of(Kind::Json), Json(JsonItem<'v>), |value, _| value.get();
    Floats<'v>, Input::Of(Kind::Vector), Floats(FloatsItem<'v>), |value, _| value.get();
}

impl<'v> Operand<'v> for Value<'v> {
    const INPUT: Input = Input::Any;
    type View = Borrowed<'v>;

    fn view(operand: Borrowed<'v>) -> Borrowed<'v> {
        operand
    }

    fn at(Borrowed { values, nulls, ty }: Borrowed<'v>, row: usize) -> Option<Self> {
        Some(match values {
            _ if nulls.get(row) == Some(&true) => return None,
            Slice::Int(values) => Value::Int(widen(values[row], ty)),
            Slice::Real(values) => Value::Real(values[row]),
            Slice::Bytes(values) => Value::Bytes(&values[row]),
            Slice::Decimal(values) => Value::Decimal(values[row]),
            Slice::Time(values) => Value::Time(values[row]),
            Slice::Duration(values) => Value::Duration(values[row]),
            Slice::Json(_) | Slice::Floats(_) => Value::Other,
        })
    }
}

impl<'v, T: Operand<'v>> Parameter<'v> for T {
    type Bound = T::View;

    fn declare(shape: &mut Shape) {
        shape.strict += usize::from(shape.strict == shape.fixed.len());
        shape.fixed.push(T::INPUT);
        shape.required = shape.fixed.len();
    }

    fn bind(operands: &mut Operands<'v>) -> T::View {
        operands.take::<T>()
    }

    #[inline]
    fn argument(view: T::View, row: usize) -> Option<T> {
        T::at(view, row)
    }
}

impl<'v, T: Operand<'v>> Parameter<'v> for Option<T> {
    type Bound = T::View;

    fn declare(shape: &mut Shape) {
        let strict = shape.strict;
        T::declare(shape);
        shape.strict = strict;
    }

    fn bind(operands: &mut Operands<'v>) -> T::View {
        operands.take::<T>()
    }

    #[inline]
    fn argument(view: T::View, row: usize) -> Option<Option<T>> {
        Some(T::at(view, row))
    }
}

impl<'v, T: Parameter<'v>> Parameter<'v> for Optional<T> {
    type Bound = Option<T::Bound>;

    fn declare(shape: &mut Shape) {
        let required = shape.required;
        T::declare(shape);
        shape.required = required;
    }

    fn bind(operands: &mut Operands<'v>) -> Self::Bound {
        (!operands.vectors.is_empty()).then(|| T::bind(operands))
    }

    fn argument(bound: Self::Bound, row: usize) -> Option<Self> {
        match bound {
            None => Some(Optional(None)),
            Some(bound) => Some(Optional(Some(T::argument(bound, row)?))),
        }
    }
}

impl<'v, T: Operand<'v>> Parameter<'v> for Rest<'v, T> {
    type Bound = Operands<'v>;

    fn declare(shape: &mut Shape) {
        shape.repeated = vec![T::INPUT];
    }

    fn bind(operands: &mut Operands<'v>) -> Operands<'v> {
        *operands
    }

    fn argument(operands: Operands<'v>, row: usize) -> Option<Self> {
        Some(Rest { operands, row, marker: PhantomData })
    }
}

impl<'v, A: Operand<'v>, B: Operand<'v>> Parameter<'v> for Pairs<'v, A, B> {
    type Bound = Operands<'v>;

    fn declare(shape: &mut Shape) {
        shape.repeated = vec![A::INPUT, B::INPUT];
    }

    fn bind(operands: &mut Operands<'v>) -> Operands<'v> {
        *operands
    }

    fn argument(operands: Operands<'v>, row: usize) -> Option<Self> {
        Some(Pairs(Rest { operands, row, marker: PhantomData }))
    }
}

impl<'v> Parameter<'v> for &'v CallSite {
    type Bound = Self;

    fn declare(_: &mut Shape) {}

    fn bind(operands: &mut Operands<'v>) -> Self {
        operands.site
    }

    #[inline]
    fn argument(site: Self, _: usize) -> Option<Self> {
        Some(site)
    }
}
