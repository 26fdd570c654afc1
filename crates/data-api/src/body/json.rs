//! Parses JSON more strictly than serde does by default.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned, value::MapAccessDeserializer},
};
use types::limits;

use crate::error::{self, Result};

/// Parses a request body, which must be an object.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    // Windows tools start a UTF-8 file with a byte order mark.
    let (text, is_malformed) = encoding_rs::UTF_8.decode_with_bom_removal(body);
    if is_malformed {
        return Err(
            error::invalid("the request body is not valid UTF-8").with_remedy("send it as UTF-8")
        );
    }

    match serde_json::from_str(&text) {
        Ok(Object(parsed)) => Ok(parsed),
        Err(error) => {
            let reason = error.to_string().replace("expected f64", "expected an integer");
            let problem = error::invalid(format!("invalid request body: {reason}"));
            let is_option = |name: &&str| reason.starts_with(&format!("unknown field `{name}`"));
            Err(match ["keyspace", "mode", "timeout_ms"].into_iter().find(is_option) {
                Some(name) => problem.with_remedy(format!("pass {name} in the URL: ?{name}=...")),
                None => problem,
            })
        }
    }
}

/// Deserializes a field that may be absent. Only a `T` that has a null accepts one.
pub(super) fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// A struct that must be written as a JSON object. Serde alone would also accept an array.
pub(super) struct Object<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Object<T>, D::Error> {
        struct Visitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> de::Visitor<'de> for Visitor<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: de::MapAccess<'de>>(self, fields: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields))
            }
        }

        from.deserialize_map(Visitor(PhantomData)).map(Object)
    }
}

/// An array of objects. Parsing stops at the length limit, because a parsed element is several
/// times larger than its JSON.
pub(super) struct List<T>(pub(super) Vec<Object<T>>);

impl<T> Default for List<T> {
    fn default() -> List<T> {
        List(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<List<T>, D::Error> {
        from.deserialize_seq(List::default())
    }
}

impl<'de, T: Deserialize<'de>> de::Visitor<'de> for List<T> {
    type Value = List<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an array of at most {} objects", limits::HTTP_TXN_OPS_MAX)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(mut self, mut elements: A) -> Result<List<T>, A::Error> {
        while let Some(element) = elements.next_element()? {
            if self.0.len() == limits::HTTP_TXN_OPS_MAX {
                return Err(de::Error::invalid_length(self.0.len() + 1, &self));
            }
            self.0.push(element);
        }
        Ok(self)
    }
}

/// The text of a 64-bit integer, which may be written as a number or as a string.
pub(super) struct Decimal(pub(super) String);

impl<'de> Deserialize<'de> for Decimal {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Decimal, D::Error> {
        struct Visitor;

        impl de::Visitor<'_> for Visitor {
            type Value = String;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a 64-bit integer, as a number or a string")
            }

            fn visit_str<E>(self, text: &str) -> Result<String, E> {
                Ok(text.to_owned())
            }

            fn visit_u64<E>(self, number: u64) -> Result<String, E> {
                Ok(number.to_string())
            }

            fn visit_i64<E>(self, number: i64) -> Result<String, E> {
                Ok(number.to_string())
            }

            /// In JSON Schema, `60.0` is an integer too. A large float has lost digits.
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<String, E> {
                if number.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64 {
                    return Err(E::invalid_value(de::Unexpected::Float(number), &self));
                }
                Ok(number.to_string())
            }
        }

        from.deserialize_any(Visitor).map(Decimal)
    }
}
