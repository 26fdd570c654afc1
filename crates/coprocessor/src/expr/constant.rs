//! Decodes the constants of an expression.

use std::borrow::Cow;

use mysql_types::{Decimal, Duration, Fsp, Json};
use proto::tipb::ExprType;

use super::vector::{FloatsItem, Items, JsonItem, Vector};
use crate::codec::row;
use crate::column::local_time;
use crate::context::Context;
use crate::plan::node::Node;
use crate::value::{FieldType, Kind, SqlType, Type};
use crate::{Error, Result};

/// Returns the value of a constant node as a one-element vector, and its type.
pub(super) fn decode<'p>(
    tp: ExprType,
    node: &Node<'p>,
    cx: &Context<'_>,
) -> Result<(Vector<'p>, FieldType)> {
    let value = node.value;
    let declared = &node.declared;
    let typed = |ty| declared.refine(FieldType::of(ty));
    let int = |value: i64| Vector::Int(Items::of(vec![value]));
    let is_text = matches!(tp, ExprType::String | ExprType::Bytes);

    Ok(match tp {
        ExprType::Null => {
            let kind = declared.ty().map_or(Kind::Int, Type::kind);
            (Vector::null(kind), typed(kind.with_signedness(false)))
        }
        ExprType::Int64 => (int(ordered_int(value)?), typed(Type::Int)),
        ExprType::Uint64 => (int(uint(value)? as i64), typed(Type::Uint)),
        ExprType::Float32 | ExprType::Float64 => {
            let value = row::real(&number(value)?).map_err(invalid)?;
            (Vector::Real(Items::of(vec![value])), typed(Type::Real))
        }
        // The bytes of a BIT value are a number, unless the plan uses them as a string.
        _ if (tp == ExprType::MysqlBit && declared.ty() != Some(Type::Bytes))
            || (is_text && declared.sql_type == Some(SqlType::Bit)) =>
        {
            let bit = FieldType { sql_type: SqlType::Bit, ..FieldType::of(Type::Uint) };
            (int(bits(value)? as i64), declared.refine(bit))
        }
        ExprType::String | ExprType::Bytes | ExprType::MysqlBit => {
            (Vector::Bytes(Items::of(vec![Cow::Borrowed(value)])), typed(Type::Bytes))
        }
        ExprType::MysqlEnum => (int(uint(value)? as i64), typed(Type::Enum)),
        ExprType::MysqlSet => (int(uint(value)? as i64), typed(Type::Set)),
        ExprType::MysqlDecimal => {
            (Vector::Decimal(Items::of(vec![whole(value, Decimal::decode)?])), typed(Type::Decimal))
        }
        ExprType::MysqlTime => {
            let field_type = typed(Type::Time);
            let time = local_time(uint(value)?, &field_type, cx.time_zone()).map_err(invalid)?;
            // A plan lacks the precision of the value itself. In the default SQL mode, a zero time
            // comes from a cast of a number, which gives it no fractional digits.
            let time = if time.is_zero() { time.with_fsp(Fsp::MIN) } else { time };
            (Vector::Time(Items::of(vec![time])), field_type)
        }
        ExprType::MysqlDuration => {
            let field_type = typed(Type::Duration);
            let duration = Duration::from_nanos(ordered_int(value)?, Fsp::new(field_type.decimal));
            (Vector::Duration(Items::of(vec![duration])), field_type)
        }
        ExprType::MysqlJson => {
            let json = whole(value, Json::decode)?;
            (Vector::Json(Items::of(vec![JsonItem::Borrowed(json)])), typed(Type::Json))
        }
        ExprType::TiDbVectorFloat32 => {
            let floats = whole(value, mysql_types::Vector::decode)?;
            (Vector::Floats(Items::of(vec![FloatsItem::Borrowed(floats)])), typed(Type::Vector))
        }
        _ => return Err(Error::Unsupported(format!("expression type {}", tp.as_str_name()))),
    })
}

/// Decodes a memcomparable signed integer (big-endian, sign bit flipped).
pub(super) fn ordered_int(value: &[u8]) -> Result<i64> {
    Ok(i64::from_be_bytes(number(value)?) ^ i64::MIN)
}

fn uint(value: &[u8]) -> Result<u64> {
    number(value).map(u64::from_be_bytes)
}

fn number(value: &[u8]) -> Result<[u8; 8]> {
    let invalid = |_| Error::Invalid("numeric value in expression is not 8 bytes long".into());
    value.try_into().map_err(invalid)
}

/// Decodes a big-endian number of any length.
fn bits(value: &[u8]) -> Result<u64> {
    let push = |number: u64, byte: &u8| Some(number.checked_mul(256)? | u64::from(*byte));
    value.iter().try_fold(0, push).ok_or_else(|| invalid("BIT value has more than 64 bits"))
}

/// Decodes a value that must fill `input`.
fn whole<'p, T>(
    mut input: &'p [u8],
    decode: impl Fn(&mut &'p [u8]) -> mysql_types::Result<T>,
) -> Result<T> {
    let value = decode(&mut input).map_err(invalid)?;
    if input.is_empty() { Ok(value) } else { Err(invalid("bytes follow the value")) }
}

fn invalid(error: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("cannot decode constant: {error}"))
}
