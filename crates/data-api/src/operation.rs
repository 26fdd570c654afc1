//! Makes one attempt at a request, on raw or on transactional keys.

use axum::response::{IntoResponse, Response};
use client::{TimeToLive, VersionedPair};
use http::{HeaderName, HeaderValue, StatusCode, header};
use rpc::{auth::Role, net::web_guard::Problem};
use runtime::offload;
use serde_json::{Map, Value};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, key};

use crate::{
    admission::Reservation,
    cas::Cas,
    cluster::Target,
    delete_range::DeleteRange,
    encoding::{Encoding, Format, seconds_until},
    error::{Failure, Result},
    request::Context,
    scan::Scan,
    txn::{Op, OpResult, Operand, Txn},
};

/// The response header with the remaining TTL of a key, in seconds.
const TTL: HeaderName = HeaderName::from_static("tinykv-ttl");

/// The response header with the expiry time of a transactional key.
const EXPIRE_AT: HeaderName = HeaderName::from_static("tinykv-expire-at-ms");

/// The response header with the version of a transactional key.
const VERSION: HeaderName = HeaderName::from_static("tinykv-version");

/// The response header with the read or commit timestamp.
const TIMESTAMP: HeaderName = HeaderName::from_static("tinykv-timestamp");

/// The response header of the write that pins the key mode.
const PINNED: HeaderName = HeaderName::from_static("tinykv-key-mode-pinned");

/// The size from which JSON is parsed or serialized on the large-request pool, so that it does not
/// delay timestamp requests. It takes about a millisecond at this size.
pub(crate) const HEAVY_BYTES: usize = 512 << 10;

/// A valid request. `at` is the timestamp of a read of the past.
#[derive(Debug)]
pub(crate) enum Operation {
    Get {
        key: Bytes,
        at: Option<TimeStamp>,
    },
    Scan {
        scan: Scan,
        at: Option<TimeStamp>,
        format: Format,
    },
    Count {
        range: KeyRange,
        at: Option<TimeStamp>,
    },
    /// One unconditional write.
    Write(Op, Encoding),
    Cas(Cas),
    Txn(Txn),
}

impl Operation {
    /// Checks the caller's role, and its key prefix against every key and range.
    pub(crate) fn authorize(&self, context: &Context) -> Result<()> {
        let (keys, ranges): (Vec<&Bytes>, Vec<&KeyRange>) = match self {
            Operation::Get { key, .. } | Operation::Cas(Cas { key, .. }) => (vec![key], vec![]),
            Operation::Scan { scan: Scan { range, .. }, .. } | Operation::Count { range, .. } => {
                (vec![], vec![range])
            }
            Operation::Write(op, _) => (Vec::from_iter(op.key()), Vec::from_iter(op.range())),
            Operation::Txn(txn) => (txn.keys().collect(), txn.ranges().collect()),
        };
        context.authorize(if self.may_write() { Role::Write } else { Role::Read }, keys)?;
        ranges.into_iter().try_for_each(|range| context.authorize_scan(range))
    }

    pub(crate) fn may_write(&self) -> bool {
        match self {
            Operation::Get { .. } | Operation::Scan { .. } | Operation::Count { .. } => false,
            Operation::Write(..) | Operation::Cas(_) => true,
            Operation::Txn(txn) => txn.may_write(),
        }
    }

    /// Returns whether a commit may have to process many more keys than the request names.
    pub(crate) fn may_delete_range(&self) -> bool {
        match self {
            Operation::Write(op, _) => op.is_range_deletion(),
            Operation::Txn(txn) => txn.ops().any(Op::is_range_deletion),
            _ => false,
        }
    }

    /// Makes one attempt. `memory` is an empty reservation for the response.
    pub(crate) async fn attempt(
        &self,
        context: &Context,
        target: Target,
        memory: Reservation,
    ) -> Result<Response, Failure> {
        self.check_mode(context, &target)?;
        if let Some(range) = self.range_to_check(target.key_mode) {
            target.check_range(context, range).await?;
        }

        let mut response = self.perform(context, &target, memory).await?;
        if self.may_write()
            && let Some(mode) = target.newly_pinned().await
        {
            response.headers_mut().insert(PINNED, HeaderValue::from_static(mode.name()));
        }
        Ok(response)
    }

    async fn perform(
        &self,
        context: &Context,
        target: &Target,
        mut memory: Reservation,
    ) -> Result<Response, Failure> {
        match self {
            Operation::Get { key, at } => get(key, *at, context, target, memory).await,
            Operation::Scan { scan, at, format } => page(scan, *at, *format, target, memory).await,
            Operation::Count { range, at } => {
                let ts = target.read_ts(*at).await?;
                let count = match ts {
                    Some(ts) => target.read(target.txn().snapshot(ts).count(range.clone())).await?,
                    None => target.read(target.raw().count(range.clone())).await?,
                };
                Ok(respond(OpResult::Count(count), ts, Encoding::default(), target, memory))
            }
            Operation::Write(op, encoding) => {
                let (result, ts) = write(op, target, &mut memory).await?;
                Ok(match (result, op.key()) {
                    (OpResult::Put | OpResult::Delete, _) => {
                        with_timestamp(ts, StatusCode::NO_CONTENT)
                    }
                    (OpResult::SetTtl { is_found: false }, Some(key)) => not_found(key, ts),
                    (result, _) => respond(result, ts, *encoding, target, memory),
                })
            }
            Operation::Cas(cas) => {
                let (object, ts) = cas.run(target, &mut memory).await?;
                Ok(json(object, ts, memory))
            }
            Operation::Txn(txn) => {
                let outcome = txn.run(target, &mut memory).await?;
                let ts = Some(outcome.ts);
                enter_heavy_for(&memory).await;
                let mut object = outcome.into_json(target, txn.format);
                set_timestamp(&mut object, ts.filter(|_| txn.format.has_versions));
                Ok(json(object, ts, memory))
            }
        }
    }

    /// Returns the keys among which the operation could miss those of the other kind. A read of one
    /// key is checked only after a miss, and a scan only on its first page. Where raw keys are the
    /// default, a TTL states that the caller means them.
    fn range_to_check(&self, key_mode: KeyMode) -> Option<KeyRange> {
        match self {
            _ if self.has_ttl() && key_mode == KeyMode::Raw => None,
            Operation::Get { .. } | Operation::Txn(_) => None,
            Operation::Scan { scan, .. } => scan.after.is_none().then(|| scan.range.clone()),
            Operation::Count { range, .. } => Some(range.clone()),
            Operation::Write(op, _) => {
                op.range().cloned().or_else(|| Some(KeyRange::point(op.key()?)))
            }
            Operation::Cas(cas) => Some(KeyRange::point(&cas.key)),
        }
    }

    /// Returns whether the operation is a put or a swap with a TTL, which raw keys can support.
    fn has_ttl(&self) -> bool {
        matches!(
            self,
            Operation::Write(Op::Put { ttl: Some(_), .. }, _)
                | Operation::Cas(Cas { ttl: Some(_), .. })
        )
    }

    /// Returns the feature for which the operation needs transactional keys, if any.
    fn transactional_feature(&self) -> Option<&'static str> {
        match self {
            Operation::Txn(_) => Some("a transaction"),
            Operation::Write(Op::Add { .. }, _) => Some("add"),
            Operation::Write(Op::SetTtl { .. }, _) => Some("set_ttl"),
            Operation::Write(Op::DeleteRange(DeleteRange { limit: Some(_), .. }), _) => {
                Some("a deletion with a limit")
            }
            Operation::Cas(Cas { expected: Operand::Version(_), .. })
            | Operation::Scan { format: Format { has_versions: true, .. }, .. } => Some("versions"),
            Operation::Get { at, .. }
            | Operation::Scan { at, .. }
            | Operation::Count { at, .. } => at.map(|_| "a read at a timestamp"),
            Operation::Write(..) | Operation::Cas(_) => None,
        }
    }

    /// Rejects an operation that the addressed keys do not support.
    fn check_mode(&self, context: &Context, target: &Target) -> Result<()> {
        let conflict = |code, detail: String| Problem::new(StatusCode::CONFLICT, code, detail);
        let v1ttl = |feature| {
            conflict(Code::ApiVersionMismatch, format!("cannot use {feature} in API mode v1ttl"))
                .with_cause("A cluster in API mode v1ttl holds only raw keys.")
                .with_remedy("omit mode=txn and use cas with a value, or use API mode v1 or v2")
        };

        match (target.api_mode, target.key_mode, self.transactional_feature()) {
            (ApiMode::V1Ttl, _, Some(feature)) => Err(v1ttl(feature)),
            (ApiMode::V1Ttl, KeyMode::Txn, None) => Err(v1ttl("transactional keys")),
            (api_mode, KeyMode::Raw, Some(feature)) => {
                let detail = format!("cannot use {feature} with raw keys");
                Err(explain_raw_keys(conflict(Code::KeyModeConflict, detail), api_mode, context))
            }
            (ApiMode::V1, KeyMode::Raw, None) if self.has_ttl() => {
                let detail = "cannot set a TTL on a raw key in API mode v1".to_owned();
                Err(conflict(Code::TtlNotEnabled, detail))
            }
            _ => Ok(()),
        }
    }
}

/// Explains why a request has addressed raw keys.
fn explain_raw_keys(problem: Problem, api_mode: ApiMode, context: &Context) -> Problem {
    match (api_mode, context.mode) {
        (_, Some(_)) => problem
            .with_cause("Raw keys have no transactions, versions or history.")
            .with_remedy("replace mode=raw with mode=txn"),
        (ApiMode::V2, None) => problem
            .with_cause(
                "In API mode v2, raw and transactional keys are separate, and this keyspace \
                 defaults to raw keys.",
            )
            .with_remedy("add ?mode=txn to this request and to all others for these keys"),
        (_, None) => problem
            .with_cause(
                "The first write to this cluster was raw. In API mode v1, the cluster then holds \
                 only raw keys.",
            )
            .with_remedy("use /api/v1/cas, or delete all keys and run `tinykv key-mode release`"),
    }
}

async fn get(
    key: &Bytes,
    at: Option<TimeStamp>,
    context: &Context,
    target: &Target,
    mut memory: Reservation,
) -> Result<Response, Failure> {
    let raw = target.raw();
    let ts = target.read_ts(at).await?;
    let mut headers: Vec<(HeaderName, u64)> = Vec::new();
    let value = match (ts, target.api_mode) {
        (Some(ts), _) => {
            let found = target.read_values(1, target.txn().snapshot(ts).get_versioned(key)).await?;
            found.map(|VersionedPair { value, version, deadline, .. }| {
                headers.push((VERSION, version.0));
                if let Some(deadline) = deadline {
                    headers.push((EXPIRE_AT, deadline.unix_ms()));
                    headers.push((TTL, seconds_until(deadline, ts)));
                }
                value
            })
        }
        (None, ApiMode::V1) => target.read_values(1, raw.get(key)).await?,
        (None, _) => {
            let read = async { tokio::try_join!(raw.get(key), raw.ttl(key)) };
            let (value, ttl) = target.read_values(1, read).await?;
            if let TimeToLive::Seconds(seconds) = ttl {
                headers.push((TTL, seconds));
            }
            value
        }
    };

    let Some(value) = value else {
        target.check_range(context, KeyRange::point(key)).await?;
        return Ok(not_found(key, ts));
    };

    memory.grow(value.len())?;
    // The type does not depend on the value, so a browser never renders a value.
    let content_type = [(header::CONTENT_TYPE, "application/octet-stream")];
    let mut response = with_timestamp(ts, (content_type, memory.into_body(value)));
    for (name, number) in headers {
        response.headers_mut().insert(name, number.into());
    }
    Ok(response)
}

async fn page(
    scan: &Scan,
    at: Option<TimeStamp>,
    format: Format,
    target: &Target,
    mut memory: Reservation,
) -> Result<Response, Failure> {
    let ts = target.read_ts(at).await?;
    let scanner = match ts {
        Some(ts) => target.txn().snapshot(ts).scanner(scan.options()),
        None => target.raw().scanner(scan.options()),
    };
    let page = scan.read(target, scanner, format, &mut memory).await?;

    enter_heavy_for(&memory).await;
    let digest = ts.and_then(|_| scan.digest(&page));
    let mut object = page.into_json(target, format, ts);
    object.extend(digest.map(|digest| ("digest".to_owned(), digest.to_string().into())));
    set_timestamp(&mut object, ts.filter(|_| format.has_versions));
    Ok(json(object, ts, memory))
}

/// Runs one write. Also returns its timestamp, unless the keys are raw.
async fn write(
    op: &Op,
    target: &Target,
    memory: &mut Reservation,
) -> Result<(OpResult, Option<TimeStamp>), Failure> {
    match (op, target.key_mode) {
        (Op::Put { key, value, ttl }, KeyMode::Raw) => {
            target.raw().put_with_ttl(key, value, *ttl).await?;
            Ok((OpResult::Put, None))
        }
        (Op::Delete(key), KeyMode::Raw) => {
            target.raw().delete(key).await?;
            Ok((OpResult::Delete, None))
        }
        (Op::DeleteRange(deletion), KeyMode::Raw) => {
            Ok((OpResult::DeleteRange(deletion.run_raw(target).await?), None))
        }
        // The client commits concurrent additions together, which a latch would prevent.
        (Op::Add { key, delta, ttl }, _) => {
            let sum = match ttl {
                Some(ttl) => target.txn().add_with_ttl(key, *delta, *ttl).await?,
                None => target.txn().add(key, *delta).await?,
            };
            Ok((OpResult::Add(sum.value), Some(sum.version)))
        }
        _ => {
            let txn = Txn { success: vec![op.clone()], ..Txn::default() };
            let mut outcome = txn.run(target, memory).await?;
            Ok((
                outcome.results.pop().expect("an operation should have a result"),
                Some(outcome.ts),
            ))
        }
    }
}

/// Responds with the result of a single operation, as a transaction would report it.
fn respond(
    result: OpResult,
    ts: Option<TimeStamp>,
    encoding: Encoding,
    target: &Target,
    memory: Reservation,
) -> Response {
    let (_, mut object) = result.into_json(target, Format { encoding, has_versions: false }, ts);
    set_timestamp(&mut object, ts);
    json(object, ts, memory)
}

fn not_found(key: &[u8], ts: Option<TimeStamp>) -> Response {
    let detail = format!("key not found: {}", key::display(key));
    let problem = Problem::new(StatusCode::NOT_FOUND, Code::KeyNotFound, detail);
    with_timestamp(ts, problem.with_remedy("list keys with POST /api/v1/scan"))
}

async fn enter_heavy_for(memory: &Reservation) {
    if memory.bytes() >= HEAVY_BYTES {
        offload::enter_heavy().await;
    }
}

fn set_timestamp(object: &mut Map<String, Value>, ts: Option<TimeStamp>) {
    object.extend(ts.map(|ts| ("ts".to_owned(), ts.to_string().into())));
}

fn json(object: Map<String, Value>, ts: Option<TimeStamp>, memory: Reservation) -> Response {
    let body = memory.into_body(format!("{}\n", Value::Object(object)).into());
    with_timestamp(ts, ([(header::CONTENT_TYPE, "application/json")], body))
}

fn with_timestamp(ts: Option<TimeStamp>, response: impl IntoResponse) -> Response {
    (ts.map(|ts| [(TIMESTAMP, ts.0)]), response).into_response()
}
