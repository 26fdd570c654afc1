//! The return types of row functions.
//!
//! A borrowed result is copied, because the operands are dropped after the call.

use std::borrow::Cow;

use mysql_types::{Decimal, Duration, Json, JsonBuf, Time};

use super::Floats;
use crate::Result;
use crate::expr::vector::{FloatsItem, Item, Items, JsonItem, Vector};
use crate::value::Type;

/// The return type of a row function.
pub(crate) trait Output {
    const TYPE: Type;
    const CAN_FAIL: bool = false;
    type Item: Item + 'static;

    /// Returns the element of the result vector, or `None` for NULL.
    fn into_item(self) -> Result<Option<Self::Item>>;

    fn wrap<'a>(values: Vec<Self::Item>, nulls: Vec<bool>) -> Vector<'a>;
}

macro_rules! outputs {
    ($($ty:ty, $name:ident, $variant:ident($item:ty), $convert:expr;)*) => {
        $(impl Output for $ty {
            const TYPE: Type = Type::$name;
            type Item = $item;

            #[inline]
            fn into_item(self) -> Result<Option<$item>> {
                let convert: fn(Self) -> $item = $convert;
                Ok(Some(convert(self)))
            }

            fn wrap<'a>(values: Vec<$item>, nulls: Vec<bool>) -> Vector<'a> {
                Vector::$variant(Items { values: Cow::Owned(values), nulls: Cow::Owned(nulls) })
            }
        })*
    };
}

outputs! {
    i64, Int, Int(i64), |value| value;
    u64, Uint, Int(i64), |value| value as i64;
    bool, Int, Int(i64), i64::from;
    f64, Real, Real(f64), |value| value;
    Decimal, Decimal, Decimal(Decimal), |value| value;
    Time, Time, Time(Time), |value| value;
    Duration, Duration, Duration(Duration), |value| value;
    Vec<u8>, Bytes, Bytes(Cow<'static, [u8]>), Cow::Owned;
    String, Bytes, Bytes(Cow<'static, [u8]>), |text| text.into_bytes().into();
    &[u8], Bytes, Bytes(Cow<'static, [u8]>), |text| text.to_vec().into();
    &str, Bytes, Bytes(Cow<'static, [u8]>), |text| text.as_bytes().to_vec().into();
    Cow<'_, [u8]>, Bytes, Bytes(Cow<'static, [u8]>), |text| text.into_owned().into();
    JsonBuf, Json, Json(JsonItem<'static>), JsonItem::Owned;
    Json<'_>, Json, Json(JsonItem<'static>), |json| JsonItem::Owned(json.to_buf());
    Vec<f32>, Vector, Floats(FloatsItem<'static>), |floats| FloatsItem::owned(floats.into_iter());
    Floats<'_>, Vector, Floats(FloatsItem<'static>), |floats| FloatsItem::owned(floats.iter());
}

impl<T: Output> Output for Option<T> {
    const TYPE: Type = T::TYPE;
    const CAN_FAIL: bool = T::CAN_FAIL;
    type Item = T::Item;

    #[inline]
    fn into_item(self) -> Result<Option<T::Item>> {
        self.map_or(Ok(None), T::into_item)
    }

    fn wrap<'a>(values: Vec<T::Item>, nulls: Vec<bool>) -> Vector<'a> {
        T::wrap(values, nulls)
    }
}

impl<T: Output> Output for Result<T> {
    const TYPE: Type = T::TYPE;
    const CAN_FAIL: bool = true;
    type Item = T::Item;

    #[inline]
    fn into_item(self) -> Result<Option<T::Item>> {
        self?.into_item()
    }

    fn wrap<'a>(values: Vec<T::Item>, nulls: Vec<bool>) -> Vector<'a> {
        T::wrap(values, nulls)
    }
}
