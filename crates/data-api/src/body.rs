//! The JSON request bodies, and their conversion to operations on bytes.
//!
//! Parsing is strict, because an ignored misspelling could turn a conditional write into an
//! unconditional one. `Content-Type` is ignored, because curl labels every body as form data.

use std::{fmt, marker::PhantomData, time::Duration};

use client::Direction;
use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned, value::MapAccessDeserializer},
};
use types::{Bytes, KeyRange, key, limits};

use crate::{
    encoding::Encoding,
    error::{self, Result},
    request::parse_query,
    scan::Scan,
    txn::{Comparison, Op, Relation, Txn},
};

/// The page size of a scan without a `limit`.
const SCAN_LIMIT_DEFAULT: f64 = 100.0;

/// A compare-and-swap. `None` stands for a key that does not exist.
#[derive(Debug)]
pub(crate) struct Cas {
    pub(crate) key: Bytes,
    pub(crate) expected: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) encoding: Encoding,
}

/// Parses the body of a scan. An empty body scans all keys.
pub(crate) fn scan(body: &[u8]) -> Result<Scan> {
    to_scan(parse(if body.is_empty() { b"{}" } else { body })?)
}

/// Parses a scan whose fields are query parameters.
pub(crate) fn scan_in_query(query: &str) -> Result<Scan> {
    let mut fields: ScanBody = parse_query(query)?;
    // A cursor is base64, so a space in it is a `+` that the caller has not escaped.
    fields.cursor = fields.cursor.map(|cursor| cursor.replace(' ', "+"));
    to_scan(fields)
}

fn to_scan(fields: ScanBody) -> Result<Scan> {
    let ScanBody { prefix, start, end, limit, reverse, keys_only, cursor, encoding } = fields;
    let limit = count("limit", limit, limits::HTTP_SCAN_PAIRS_MAX)?;
    Ok(Scan {
        range: to_range(encoding, prefix, start, end)?,
        after: cursor.map(|cursor| Encoding::Base64.bound("cursor", cursor)).transpose()?,
        limit,
        direction: if reverse { Direction::Reverse } else { Direction::Forward },
        keys_only,
        encoding,
    })
}

/// Returns the keys from `start` to `end` that have `prefix`.
fn to_range(encoding: Encoding, prefix: String, start: String, end: String) -> Result<KeyRange> {
    let prefix = encoding.bound("prefix", prefix)?;
    let range = KeyRange::new(encoding.bound("start", start)?, encoding.bound("end", end)?);
    Ok(range.intersect(&KeyRange::new(prefix.clone(), key::prefix_end(&prefix))))
}

pub(crate) fn cas(body: &[u8]) -> Result<Cas> {
    let CasBody { key, expected, value, ttl, encoding } = parse(body)?;
    let ttl = ttl.map(|ttl| count("ttl", ttl, u32::MAX as usize)).transpose()?;
    Ok(Cas {
        key: encoding.key(key)?,
        expected: encoding.optional_value(expected)?,
        value: encoding.optional_value(value)?,
        ttl: ttl.map(|seconds| Duration::from_secs(seconds as u64)),
        encoding,
    })
}

pub(crate) fn txn(body: &[u8]) -> Result<Txn> {
    let TxnBody { compare, success, failure, encoding } = parse(body)?;

    let comparison = |Object(fields)| to_comparison(fields, encoding);
    let op = |Object(op)| match op {
        OpBody { get: Some(Object(get)), put: None, delete: None } => {
            Ok(Op::Get(encoding.key(get.key)?))
        }
        OpBody { get: None, put: Some(Object(put)), delete: None } => {
            Ok(Op::Put(encoding.key(put.key)?, encoding.value(put.value)?))
        }
        OpBody { get: None, put: None, delete: Some(Object(delete)) } => {
            Ok(Op::Delete(encoding.key(delete.key)?))
        }
        _ => Err(error::invalid("an operation needs exactly one of get, put and delete")),
    };

    Ok(Txn {
        compare: compare.0.into_iter().map(comparison).collect::<Result<_>>()?,
        success: success.0.into_iter().map(op).collect::<Result<_>>()?,
        failure: failure.0.into_iter().map(op).collect::<Result<_>>()?,
        encoding,
    })
}

fn to_comparison(fields: ComparisonBody, encoding: Encoding) -> Result<Comparison> {
    let ComparisonBody { key, op, value, prefix, start, end, digest } = fields;
    let has_bounds = prefix.is_some() || start.is_some() || end.is_some();

    match (key, value, digest) {
        (Some(key), Some(value), None) if !has_bounds => Ok(Comparison::Value {
            key: encoding.key(key)?,
            relation: op.unwrap_or_default(),
            value: encoding.optional_value(value)?,
        }),
        (None, None, Some(digest)) if op.is_none() => {
            let [prefix, start, end] = [prefix, start, end].map(Option::unwrap_or_default);
            let range = to_range(encoding, prefix, start, end)?;
            let invalid =
                |()| error::invalid("invalid digest: copy it from the response of a scan");
            Ok(Comparison::Range { range, digest: digest.parse().map_err(invalid)? })
        }
        (Some(_), None, None) if !has_bounds => {
            Err(error::invalid("invalid request body: missing field `value`"))
        }
        _ => Err(error::invalid(
            "a comparison needs either key, value and an optional op, or digest and an optional \
             prefix, start and end",
        )),
    }
}

/// Converts the field `name` to a positive integer. In JSON Schema, `60.0` is an integer too.
fn count(name: &str, number: f64, max: usize) -> Result<usize> {
    if number.fract() == 0.0 && (1.0..=max as f64).contains(&number) {
        return Ok(number as usize);
    }
    Err(error::invalid(format!("{name} must be an integer from 1 to {max}, got {number}")))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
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

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ScanBody {
    prefix: String,
    start: String,
    end: String,
    limit: f64,
    reverse: bool,
    keys_only: bool,
    cursor: Option<String>,
    encoding: Encoding,
}

impl Default for ScanBody {
    fn default() -> ScanBody {
        let (prefix, start, end, reverse, keys_only, cursor, encoding) = Default::default();
        let limit = SCAN_LIMIT_DEFAULT;
        ScanBody { prefix, start, end, limit, reverse, keys_only, cursor, encoding }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CasBody {
    key: String,
    // `deserialize_with` makes a field required, so that only an explicit null means "no value".
    #[serde(deserialize_with = "Option::deserialize")]
    expected: Option<String>,
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    ttl: Option<f64>,
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TxnBody {
    compare: List<ComparisonBody>,
    success: List<OpBody>,
    failure: List<OpBody>,
    encoding: Encoding,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ComparisonBody {
    #[serde(deserialize_with = "not_null")]
    key: Option<String>,
    #[serde(deserialize_with = "not_null")]
    op: Option<Relation>,
    /// An explicit null is `Some(None)`.
    #[serde(deserialize_with = "not_null")]
    value: Option<Option<String>>,
    #[serde(deserialize_with = "not_null")]
    prefix: Option<String>,
    #[serde(deserialize_with = "not_null")]
    start: Option<String>,
    #[serde(deserialize_with = "not_null")]
    end: Option<String>,
    #[serde(deserialize_with = "not_null")]
    digest: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OpBody {
    #[serde(deserialize_with = "not_null")]
    get: Option<Object<KeyBody>>,
    #[serde(deserialize_with = "not_null")]
    put: Option<Object<PairBody>>,
    #[serde(deserialize_with = "not_null")]
    delete: Option<Object<KeyBody>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyBody {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PairBody {
    key: String,
    value: String,
}

fn not_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// A struct that must be written as a JSON object. Serde alone would also accept an array.
struct Object<T>(T);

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
struct List<T>(Vec<Object<T>>);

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
