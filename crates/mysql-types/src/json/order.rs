//! The order of JSON values, and their grouping key.
//!
//! TiDB treats an integer and a float as equal if they differ by less than 1e-8 after conversion to
//! a float. That relation is not transitive, and Rust's sort functions may panic on such an order.
//! `Ord` therefore compares these pairs exactly, and only [`Json::sql_cmp`] has the tolerance.

use std::cmp::Ordering;

use super::build::write_varint;
use super::{DOUBLE, Json, JsonValue};
use crate::{FieldType, TimeKind};

const TOLERANCE: f64 = 1e-8;

/// Values of different classes compare by their class, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Null,
    Number,
    String,
    Object,
    Array,
    Bool,
    Date,
    Duration,
    DateTime,
    Opaque,
    Bit,
    Blob,
}

impl Json<'_> {
    /// Returns the name that JSON_TYPE gives the value.
    pub fn type_name(self) -> &'static str {
        let value = self.value();
        match (class(value), value) {
            (Class::Null, _) => "NULL",
            (Class::Number, JsonValue::Int(_)) => "INTEGER",
            (Class::Number, JsonValue::Uint(_)) => "UNSIGNED INTEGER",
            (Class::Number, _) => "DOUBLE",
            (Class::String, _) => "STRING",
            (Class::Object, _) => "OBJECT",
            (Class::Array, _) => "ARRAY",
            (Class::Bool, _) => "BOOLEAN",
            (Class::Date, _) => "DATE",
            (Class::Duration, _) => "TIME",
            (Class::DateTime, _) => "DATETIME",
            (Class::Opaque, _) => "OPAQUE",
            (Class::Bit, _) => "BIT",
            (Class::Blob, _) => "BLOB",
        }
    }

    /// Compares as TiDB's `=` and `<` do. This is not a total order, so sort with `Ord` instead.
    pub fn sql_cmp(&self, other: &Json<'_>) -> Ordering {
        compare(*self, *other, |integer, float| match integer as f64 - float {
            difference if difference.abs() < TOLERANCE => Ordering::Equal,
            difference => difference.total_cmp(&0.0),
        })
    }

    /// Appends the key by which TiDB groups and hashes the value. An integer has the key of the
    /// float that equals it. No key is a prefix of another.
    pub fn write_hash_key(&self, output: &mut Vec<u8>) {
        // An integer must have the same key as an equal double.
        let value = self.value();
        if let Some(integer) = integer(value)
            && integer as f64 as i128 == integer
        {
            output.push(DOUBLE);
            output.extend((integer as f64).to_le_bytes());
            return;
        }

        output.push(self.code);
        match value {
            JsonValue::Array(array) => {
                output.extend((array.len() as u32).to_le_bytes());
                for element in array.iter() {
                    element.write_hash_key(output);
                }
            }
            JsonValue::Object(object) => {
                output.extend((object.len() as u32).to_le_bytes());
                for (key, member) in object.iter() {
                    write_varint(key.len(), output);
                    output.extend(key);
                    member.write_hash_key(output);
                }
            }
            _ => output.extend(self.body),
        }
    }
}

impl Ord for Json<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        // The cast saturates, and no 64-bit integer is near the bounds of an `i128`.
        compare(*self, *other, |integer, float| {
            integer.cmp(&(float as i128)).then(compare_floats(0.0, float.fract()))
        })
    }
}

impl PartialOrd for Json<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Json<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Json<'_> {}

/// Compares two values. `mixed` compares an integer with a float.
fn compare(left: Json<'_>, right: Json<'_>, mixed: fn(i128, f64) -> Ordering) -> Ordering {
    use JsonValue::{Array, Bool, Double, Duration, Object, Opaque, String, Time};

    let (left, right) = (left.value(), right.value());
    class(left).cmp(&class(right)).then_with(|| match (left, right) {
        (Bool(left), Bool(right)) => left.cmp(&right),
        (Double(left), Double(right)) => compare_floats(left, right),
        (String(left), String(right))
        | (Opaque { bytes: left, .. }, Opaque { bytes: right, .. }) => left.cmp(right),
        (Time(left), Time(right)) => left.cmp(&right),
        (Duration(left), Duration(right)) => left.cmp(&right),
        (Array(left), Array(right)) => {
            let elements =
                left.iter().zip(right.iter()).map(|(left, right)| compare(left, right, mixed));
            first_difference(elements).then(left.len().cmp(&right.len()))
        }
        (Object(left), Object(right)) => left.len().cmp(&right.len()).then_with(|| {
            let members = left.iter().zip(right.iter());
            first_difference(members.map(|(left, right)| {
                left.0.cmp(right.0).then_with(|| compare(left.1, right.1, mixed))
            }))
        }),
        _ => match (integer(left), left, integer(right), right) {
            (Some(left), _, _, Double(right)) => mixed(left, right),
            (_, Double(left), Some(right), _) => mixed(right, left).reverse(),
            // Two integers, or two nulls.
            (left, _, right, _) => left.cmp(&right),
        },
    })
}

fn first_difference(mut orders: impl Iterator<Item = Ordering>) -> Ordering {
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

fn compare_floats(left: f64, right: f64) -> Ordering {
    left.partial_cmp(&right).expect("decoding rejects NaN")
}

fn integer(value: JsonValue<'_>) -> Option<i128> {
    match value {
        JsonValue::Int(value) => Some(value.into()),
        JsonValue::Uint(value) => Some(value.into()),
        _ => None,
    }
}

fn class(value: JsonValue<'_>) -> Class {
    match value {
        JsonValue::Null => Class::Null,
        JsonValue::Int(_) | JsonValue::Uint(_) | JsonValue::Double(_) => Class::Number,
        JsonValue::String(_) => Class::String,
        JsonValue::Object(_) => Class::Object,
        JsonValue::Array(_) => Class::Array,
        JsonValue::Bool(_) => Class::Bool,
        JsonValue::Time(time) if time.kind() == TimeKind::Date => Class::Date,
        JsonValue::Duration(_) => Class::Duration,
        JsonValue::Time(_) => Class::DateTime,
        JsonValue::Opaque { type_code, .. } => match FieldType::from_code(type_code.into()) {
            Some(FieldType::Bit) => Class::Bit,
            Some(field_type) if field_type.is_string() => Class::Blob,
            _ => Class::Opaque,
        },
    }
}
