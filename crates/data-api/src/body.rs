//! The JSON request bodies, and their conversion to operations on bytes.
//!
//! Parsing is strict, because an ignored misspelling could turn a conditional write into an
//! unconditional one. `Content-Type` is ignored, because curl labels every body as form data.

mod fields;
mod json;

use std::time::Duration;

use client::Direction;
use types::{KeyRange, TimeStamp, limits};

use self::{
    fields::{
        AddBody, AddOp, CasBody, ComparisonBody, CountBody, DeleteRangeBody, DeleteRangeOp, OpBody,
        PutOp, RangeOp, ScanBody, ScanOp, SetTtlBody, SetTtlOp, TxnBody,
    },
    json::{Decimal, Object, parse},
};
use crate::{
    cas::Cas,
    cursor::Cursor,
    delete_range::DeleteRange,
    encoding::{Encoding, Format},
    error::{self, Result},
    operation::Operation,
    request::parse_query,
    scan::Scan,
    txn::{Comparison, Op, Operand, Txn},
};

/// The page size of a scan without a `limit`.
const SCAN_LIMIT_DEFAULT: f64 = 100.0;

/// Parses the body of a scan. An empty body scans all keys.
pub(crate) fn scan(body: &[u8]) -> Result<Operation> {
    to_scan(parse(if body.is_empty() { b"{}" } else { body })?)
}

/// Parses a scan whose fields are query parameters.
pub(crate) fn scan_in_query(query: &str) -> Result<Operation> {
    let mut fields: ScanBody = parse_query(query)?;
    // A cursor is base64, so a space in it is a `+` that the caller has not escaped.
    fields.cursor = fields.cursor.map(|cursor| cursor.replace(' ', "+"));
    to_scan(fields)
}

fn to_scan(fields: ScanBody) -> Result<Operation> {
    let ScanBody { prefix, start, end, limit, reverse, keys_only, cursor, at, versions, encoding } =
        fields;
    let first_page = to_page(ScanOp { prefix, start, end, limit, reverse, keys_only }, encoding)?;
    let cursor = cursor.map(Cursor::decode).transpose()?;
    let at = match at {
        Some(Decimal(at)) => read_ts(&at)?,
        None => cursor.as_ref().and_then(|cursor| cursor.snapshot),
    };

    let scan = Scan { after: cursor.map(|cursor| cursor.after), ..first_page };
    Ok(Operation::Scan { scan, at, format: Format { encoding, has_versions: versions } })
}

fn to_page(fields: ScanOp, encoding: Encoding) -> Result<Scan> {
    let ScanOp { prefix, start, end, limit, reverse, keys_only } = fields;
    Ok(Scan {
        range: to_range(RangeOp { prefix, start, end }, encoding)?,
        after: None,
        limit: positive("limit", limit.unwrap_or(SCAN_LIMIT_DEFAULT), limits::HTTP_SCAN_PAIRS_MAX)?,
        direction: if reverse { Direction::Reverse } else { Direction::Forward },
        keys_only,
    })
}

/// Returns the keys from `start` to `end` that have `prefix`.
fn to_range(RangeOp { prefix, start, end }: RangeOp, encoding: Encoding) -> Result<KeyRange> {
    let prefix = encoding.bound("prefix", prefix)?;
    let range = KeyRange::new(encoding.bound("start", start)?, encoding.bound("end", end)?);
    Ok(range.intersect(&KeyRange::prefix(prefix)))
}

/// Parses the body of a count. An empty body counts all keys.
pub(crate) fn count(body: &[u8]) -> Result<Operation> {
    to_count(parse(if body.is_empty() { b"{}" } else { body })?)
}

/// Parses a count whose fields are query parameters.
pub(crate) fn count_in_query(query: &str) -> Result<Operation> {
    to_count(parse_query(query)?)
}

fn to_count(CountBody { prefix, start, end, at, encoding }: CountBody) -> Result<Operation> {
    let range = to_range(RangeOp { prefix, start, end }, encoding)?;
    let at = at.map(|Decimal(at)| read_ts(&at)).transpose()?.flatten();
    Ok(Operation::Count { range, at })
}

pub(crate) fn cas(body: &[u8]) -> Result<Operation> {
    let CasBody { key, expected, version, value, ttl, encoding } = parse(body)?;
    Ok(Operation::Cas(Cas {
        key: encoding.key(key)?,
        expected: to_operand("expected", expected, version, encoding)?,
        value: encoding.optional_value(value)?,
        ttl: to_ttl(ttl)?,
        encoding,
    }))
}

pub(crate) fn add(body: &[u8]) -> Result<Operation> {
    let AddBody { key, delta, ttl, encoding } = parse(body)?;
    Ok(Operation::Write(to_add(AddOp { key, delta, ttl }, encoding)?, encoding))
}

fn to_add(AddOp { key, delta, ttl }: AddOp, encoding: Encoding) -> Result<Op> {
    let delta = match delta {
        None => 1,
        Some(Decimal(text)) => decimal(&text).ok_or_else(|| {
            error::invalid(format!("delta must be a signed 64-bit integer, got {text:?}"))
        })?,
    };
    Ok(Op::Add { key: encoding.key(key)?, delta, ttl: to_ttl(ttl)? })
}

pub(crate) fn set_ttl(body: &[u8]) -> Result<Operation> {
    let SetTtlBody { key, ttl, encoding } = parse(body)?;
    Ok(Operation::Write(Op::SetTtl { key: encoding.key(key)?, ttl: to_ttl(ttl)? }, encoding))
}

pub(crate) fn delete_range(body: &[u8]) -> Result<Operation> {
    let DeleteRangeBody { prefix, start, end, all, limit, encoding } = parse(body)?;
    let range = to_deleted_range(DeleteRangeOp { prefix, start, end, all }, encoding)?;
    let limit = limit.map(|n| positive("limit", n, limits::HTTP_DELETE_KEYS_MAX)).transpose()?;
    Ok(Operation::Write(Op::DeleteRange(DeleteRange { range, limit }), encoding))
}

fn to_deleted_range(fields: DeleteRangeOp, encoding: Encoding) -> Result<KeyRange> {
    let DeleteRangeOp { prefix, start, end, all } = fields;
    let range = to_range(RangeOp { prefix, start, end }, encoding)?;
    if range == KeyRange::all() && !all {
        return Err(error::invalid("cannot delete a range without a prefix or bounds")
            .with_cause("An unset variable could otherwise delete all keys.")
            .with_remedy(r#"give a prefix; to delete all keys, add "all": true"#));
    }
    if range.is_empty() {
        return Err(error::invalid("cannot delete a range that can hold no key")
            .with_remedy("make start less than end, and keep both within the prefix"));
    }
    Ok(range)
}

pub(crate) fn txn(body: &[u8]) -> Result<Operation> {
    let TxnBody { compare, success, failure, versions, encoding } = parse(body)?;
    let comparison = |Object(fields)| to_comparison(fields, encoding);
    let op = |Object(fields)| to_op(fields, encoding);

    Ok(Operation::Txn(Txn {
        compare: compare.0.into_iter().map(comparison).collect::<Result<_>>()?,
        success: success.0.into_iter().map(op).collect::<Result<_>>()?,
        failure: failure.0.into_iter().map(op).collect::<Result<_>>()?,
        format: Format { encoding, has_versions: versions },
    }))
}

fn to_op(fields: OpBody, encoding: Encoding) -> Result<Op> {
    let OpBody { get, put, delete, add, set_ttl, scan, count, delete_range } = fields;
    let ops = [
        get.map(|Object(get)| Ok(Op::Get(encoding.key(get.key)?))),
        put.map(|Object(PutOp { key, value, ttl })| {
            Ok(Op::Put {
                key: encoding.key(key)?,
                value: encoding.value(value)?,
                ttl: to_ttl(ttl)?,
            })
        }),
        delete.map(|Object(delete)| Ok(Op::Delete(encoding.key(delete.key)?))),
        add.map(|Object(add)| to_add(add, encoding)),
        set_ttl.map(|Object(SetTtlOp { key, ttl })| {
            Ok(Op::SetTtl { key: encoding.key(key)?, ttl: to_ttl(ttl)? })
        }),
        scan.map(|Object(scan)| to_page(scan, encoding).map(Op::Scan)),
        count.map(|Object(count)| to_range(count, encoding).map(Op::Count)),
        delete_range.map(|Object(fields)| {
            let range = to_deleted_range(fields, encoding)?;
            Ok(Op::DeleteRange(DeleteRange { range, limit: None }))
        }),
    ];

    let mut ops = ops.into_iter().flatten();
    match (ops.next(), ops.next()) {
        (Some(op), None) => op,
        _ => Err(error::invalid(
            "an operation needs exactly one of get, put, delete, add, set_ttl, scan, count and \
             delete_range",
        )),
    }
}

fn to_comparison(fields: ComparisonBody, encoding: Encoding) -> Result<Comparison> {
    let ComparisonBody { key, op, value, version, prefix, start, end, digest } = fields;
    let has_bounds = prefix.is_some() || start.is_some() || end.is_some();

    match (key, digest) {
        (Some(key), None) if !has_bounds => Ok(Comparison::Key {
            key: encoding.key(key)?,
            relation: op.unwrap_or_default(),
            operand: to_operand("value", value, version, encoding)?,
        }),
        (None, Some(digest)) if op.is_none() && value.is_none() && version.is_none() => {
            let [prefix, start, end] = [prefix, start, end].map(Option::unwrap_or_default);
            let range = to_range(RangeOp { prefix, start, end }, encoding)?;
            let invalid =
                |()| error::invalid("invalid digest: copy it from the response of a scan");
            Ok(Comparison::Range { range, digest: digest.parse().map_err(invalid)? })
        }
        _ => Err(error::invalid(
            "a comparison needs either key, value or version, and an optional op, or digest and \
             an optional prefix, start and end",
        )),
    }
}

/// Converts the alternative fields `name` and `version`.
fn to_operand(
    name: &str,
    value: Option<Option<String>>,
    version: Option<Option<Decimal>>,
    encoding: Encoding,
) -> Result<Operand> {
    match (value, version) {
        (Some(value), None) => Ok(Operand::Value(encoding.optional_value(value)?)),
        (None, Some(None)) => Ok(Operand::Version(TimeStamp::ZERO)),
        (None, Some(Some(Decimal(text)))) => {
            let invalid = || error::invalid(format!("version must be a timestamp, got {text:?}"));
            Ok(Operand::Version(TimeStamp(decimal(&text).ok_or_else(invalid)?)))
        }
        _ => Err(error::invalid(format!(
            "invalid request body: give exactly one of the fields `{name}` and `version`"
        ))),
    }
}

/// Parses the field `at`. Returns `None` for the current time.
pub(crate) fn read_ts(text: &str) -> Result<Option<TimeStamp>> {
    match decimal(text) {
        None if text == "now" => Ok(None),
        Some(ts @ 1..) => Ok(Some(TimeStamp(ts))),
        _ => Err(error::invalid(format!("at must be a timestamp or now, got {text:?}"))
            .with_remedy("copy the header Tinykv-Timestamp of an earlier response")),
    }
}

fn decimal<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn to_ttl(seconds: Option<f64>) -> Result<Option<Duration>> {
    let seconds = seconds.map(|seconds| positive("ttl", seconds, u32::MAX as usize)).transpose()?;
    Ok(seconds.map(|seconds| Duration::from_secs(seconds as u64)))
}

/// Converts the field `name` to a positive integer. In JSON Schema, `60.0` is an integer too.
fn positive(name: &str, number: f64, max: usize) -> Result<usize> {
    if number.fract() == 0.0 && (1.0..=max as f64).contains(&number) {
        return Ok(number as usize);
    }
    Err(error::invalid(format!("{name} must be an integer from 1 to {max}, got {number}")))
}
