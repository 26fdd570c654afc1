//! The handlers of the API's operations.
//!
//! Each handler parses and authorizes the whole request before it uses the cluster. On
//! transactional keys, every write runs as a conditional transaction.

use std::{sync::Arc, time::Duration};

use axum::{
    body::HttpBody as _,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use client::TimeToLive;
use http::{HeaderName, StatusCode, Uri, header};
use rpc::{auth::Role, net::web_guard::Problem};
use runtime::offload;
use serde_json::{Map, Value};
use tokio::time::Instant;
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, key, limits};

use crate::{
    Api,
    admission::{Reservation, Ticket},
    body::{self, Cas},
    cluster::Target,
    encoding::value_too_large,
    error::{self, Failure, Result},
    request::{Context, key_in_path},
    txn::{Comparison, Op, Relation, Txn},
};

/// The response header with the remaining TTL of a key, in seconds.
const TTL: HeaderName = HeaderName::from_static("tinykv-ttl");

/// The response header with the read or commit timestamp.
const TIMESTAMP: HeaderName = HeaderName::from_static("tinykv-timestamp");

/// The response header of the write that pins the key mode.
const PINNED: HeaderName = HeaderName::from_static("tinykv-key-mode-pinned");

/// The size from which JSON is parsed or serialized on the large-request pool, so that it does not
/// delay timestamp requests. It takes about a millisecond at this size.
const HEAVY_BYTES: usize = 512 << 10;

pub(crate) async fn get(
    State(api): State<Arc<Api>>,
    context: Context,
    uri: Uri,
) -> Result<Response> {
    let key = key_in_path(&uri)?;
    context.authorize(Role::Read, [&key])?;
    let ticket = api.admission.admit()?;
    execute(api, context, ticket, Operation::Get(key)).await
}

pub(crate) async fn put(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    let key = key_in_path(request.uri())?;
    context.authorize(Role::Write, [&key])?;
    let mut ticket = api.admission.admit()?;
    let value = ticket
        .read_body(request, context.timeout, limits::VALUE_BYTES_MAX, value_too_large)
        .await?;
    execute(api, context, ticket, Operation::Put(key, value)).await
}

pub(crate) async fn delete(
    State(api): State<Arc<Api>>,
    context: Context,
    uri: Uri,
) -> Result<Response> {
    let key = key_in_path(&uri)?;
    context.authorize(Role::Write, [&key])?;
    let ticket = api.admission.admit()?;
    execute(api, context, ticket, Operation::Delete(key)).await
}

pub(crate) async fn scan(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    let (ticket, scan) = read_json(&api, &context, request, body::scan).await?;
    context.authorize_scan(&scan.range)?;
    execute(api, context, ticket, Operation::Scan(scan)).await
}

pub(crate) async fn scan_by_query(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response> {
    // Ignoring a body would scan more keys than the caller has asked for.
    if request.body().size_hint().lower() > 0 {
        return Err(error::invalid("a scan with GET takes no body")
            .with_remedy("use POST, or pass the fields in the URL"));
    }

    let (context, fields) = Context::with_fields(&request.into_parts().0)?;
    let scan = body::scan_in_query(&fields)?;
    context.authorize_scan(&scan.range)?;
    let ticket = api.admission.admit()?;
    execute(api, context, ticket, Operation::Scan(scan)).await
}

pub(crate) async fn cas(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    context.authorize(Role::Write, [])?;
    let (ticket, cas) = read_json(&api, &context, request, body::cas).await?;
    context.authorize(Role::Write, [&cas.key])?;
    execute(api, context, ticket, Operation::Cas(cas)).await
}

pub(crate) async fn txn(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    let (ticket, txn) = read_json(&api, &context, request, body::txn).await?;
    context.authorize(if txn.may_write() { Role::Write } else { Role::Read }, txn.keys())?;
    for range in txn.ranges() {
        context.authorize_scan(range)?;
    }
    execute(api, context, ticket, Operation::Txn(txn)).await
}

async fn read_json<T>(
    api: &Api,
    context: &Context,
    request: Request,
    parse: fn(&[u8]) -> Result<T>,
) -> Result<(Ticket, T)> {
    let too_large = || {
        error::too_large(Code::InvalidRequest, "the body", limits::HTTP_BODY_BYTES_MAX)
            .with_cause("The JSON API holds each request in memory.")
            .with_remedy("split the request, or write large values with PUT")
    };
    let mut ticket = api.admission.admit()?;
    let body =
        ticket.read_body(request, context.timeout, limits::HTTP_BODY_BYTES_MAX, too_large).await?;
    if body.len() >= HEAVY_BYTES {
        offload::enter_heavy().await;
    }
    Ok((ticket, parse(&body)?))
}

/// A valid and authorized request.
enum Operation {
    Get(Bytes),
    Put(Bytes, Bytes),
    Delete(Bytes),
    Scan(crate::scan::Scan),
    Cas(Cas),
    Txn(Txn),
}

impl Operation {
    /// Returns the keys among which the operation could miss those of the other kind. A read of one
    /// key is checked only after a miss, a scan only on its first page, and a TTL implies a raw key.
    fn range_to_check(&self, context: &Context) -> Option<KeyRange> {
        match self {
            Operation::Put(key, _) if context.ttl.is_none() => Some(KeyRange::point(key)),
            Operation::Delete(key) | Operation::Cas(Cas { key, ttl: None, .. }) => {
                Some(KeyRange::point(key))
            }
            Operation::Scan(scan) if scan.after.is_none() => Some(scan.range.clone()),
            _ => None,
        }
    }
}

/// Runs `operation`. A read is cancelled if its client disconnects. A write runs in a task of its
/// own, because an interrupted commit would leave locks for other requests to wait for.
async fn execute(
    api: Arc<Api>,
    context: Context,
    ticket: Ticket,
    operation: Operation,
) -> Result<Response> {
    let may_write = match &operation {
        Operation::Get(_) | Operation::Scan(_) => false,
        Operation::Put(..) | Operation::Delete(_) | Operation::Cas(_) => true,
        Operation::Txn(txn) => txn.may_write(),
    };

    let run = Box::pin(async move {
        let deadline = Instant::now() + context.timeout;
        let _turn = ticket.wait_for_turn(deadline).await?;
        let attempt = |target| attempt(&operation, &context, target, ticket.reservation());
        api.cluster.run(&context, deadline, attempt).await
    });

    if !may_write {
        return run.await;
    }
    tokio::spawn(run).await.unwrap_or_else(|error| {
        let detail = format!("the outcome of the request is undetermined: {error}");
        Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, Code::Undetermined, detail))
    })
}

async fn attempt(
    operation: &Operation,
    context: &Context,
    target: Target,
    memory: Reservation,
) -> Result<Response, Failure> {
    let mut response = perform(operation, context, &target, memory).await?;
    if !matches!(operation, Operation::Get(_) | Operation::Scan(_))
        && let Some(mode) = target.newly_pinned().await
    {
        response.headers_mut().insert(PINNED, header::HeaderValue::from_static(mode.name()));
    }
    Ok(response)
}

async fn perform(
    operation: &Operation,
    context: &Context,
    target: &Target,
    mut memory: Reservation,
) -> Result<Response, Failure> {
    check_mode(operation, context, target)?;
    if let Some(range) = operation.range_to_check(context) {
        target.check_range(context, range).await?;
    }

    let (object, ts) = match (operation, target.key_mode) {
        (Operation::Get(key), _) => return read_value(key, context, target, memory).await,
        (Operation::Put(key, value), KeyMode::Raw) => {
            target.raw().put_with_ttl(key.clone(), value.clone(), context.ttl).await?;
            (None, None)
        }
        (Operation::Delete(key), KeyMode::Raw) => {
            target.raw().delete(key.clone()).await?;
            (None, None)
        }
        (Operation::Put(key, value), KeyMode::Txn) => {
            let success = vec![Op::Put(key.clone(), value.clone())];
            (None, Some(Txn { success, ..Txn::default() }.run(target, &mut memory).await?.ts))
        }
        (Operation::Delete(key), KeyMode::Txn) => {
            let success = vec![Op::Delete(key.clone())];
            (None, Some(Txn { success, ..Txn::default() }.run(target, &mut memory).await?.ts))
        }
        (Operation::Scan(scan), _) => {
            let (page, ts) = scan.run(target, &mut memory).await?;
            (Some(page), ts)
        }
        (Operation::Cas(cas), _) => {
            let (result, ts) = compare_and_swap(cas, target, &mut memory).await?;
            (Some(result), ts)
        }
        (Operation::Txn(txn), _) => {
            let outcome = txn.run(target, &mut memory).await?;
            let ts = outcome.ts;
            (Some(txn.response(outcome)), Some(ts))
        }
    };

    let Some(object) = object else {
        return Ok(with_timestamp(ts, StatusCode::NO_CONTENT));
    };
    if memory.bytes() >= HEAVY_BYTES {
        offload::enter_heavy().await;
    }
    let body = memory.into_body(format!("{}\n", Value::Object(object)).into());
    Ok(with_timestamp(ts, ([(header::CONTENT_TYPE, "application/json")], body)))
}

fn with_timestamp(ts: Option<TimeStamp>, response: impl IntoResponse) -> Response {
    (ts.map(|ts| [(TIMESTAMP, ts.0)]), response).into_response()
}

/// Rejects an operation that the addressed keys do not support.
fn check_mode(operation: &Operation, context: &Context, target: &Target) -> Result<()> {
    let conflict = |code, detail| Problem::new(StatusCode::CONFLICT, code, detail);
    let ttl: Option<Duration> = match operation {
        Operation::Cas(cas) => cas.ttl,
        _ => context.ttl,
    };
    let needs_txn = matches!(operation, Operation::Txn(_));

    match (target.api_mode, target.key_mode) {
        (ApiMode::V1, _) if ttl.is_some() => {
            Err(conflict(Code::TtlNotEnabled, "cannot set a TTL in API mode v1"))
        }
        (ApiMode::V1Ttl, mode) if needs_txn || mode == KeyMode::Txn => {
            Err(conflict(Code::ApiVersionMismatch, "cannot run a transaction in API mode v1ttl")
                .with_cause("A cluster in API mode v1ttl holds only raw keys.")
                .with_remedy("omit mode=txn and use cas instead of txn, or use API mode v2"))
        }
        (_, KeyMode::Txn) if ttl.is_some() => {
            Err(conflict(Code::Unsupported, "cannot set a TTL on a transactional key")
                .with_cause("Only raw keys can expire.")
                .with_remedy("omit either ttl or mode=txn"))
        }
        (api_mode, KeyMode::Raw) if needs_txn => Err(txn_on_raw_keys(api_mode, context.mode)),
        _ => Ok(()),
    }
}

/// Explains why a transaction was rejected on raw keys. `requested` is the mode in the query.
fn txn_on_raw_keys(api_mode: ApiMode, requested: Option<KeyMode>) -> Problem {
    let problem = Problem::new(
        StatusCode::CONFLICT,
        Code::KeyModeConflict,
        "cannot run a transaction on raw keys",
    );
    match (api_mode, requested) {
        (ApiMode::V2, _) => problem
            .with_cause(
                "In API mode v2, raw and transactional keys are separate, and requests address \
                 raw keys by default.",
            )
            .with_remedy("add ?mode=txn to this request and to all others for these keys"),
        (_, Some(_)) => problem.with_remedy("omit mode=raw"),
        (_, None) => problem
            .with_cause(
                "The first write to this cluster was raw, for example by `tinykv put`. In API \
                 mode v1, the cluster then holds only raw keys.",
            )
            .with_remedy("use /api/v1/cas, or delete all keys and run `tinykv key-mode release`"),
    }
}

async fn read_value(
    key: &Bytes,
    context: &Context,
    target: &Target,
    mut memory: Reservation,
) -> Result<Response, Failure> {
    let raw = target.raw();
    let txns = target.txn();
    let read_ts = target.read_ts().await?;
    let read = async {
        match (read_ts, target.api_mode) {
            (Some(ts), _) => Ok((txns.snapshot(ts).get(key.clone()).await?, TimeToLive::Forever)),
            (None, ApiMode::V1) => Ok((raw.get(key.clone()).await?, TimeToLive::Forever)),
            (None, _) => tokio::try_join!(raw.get(key.clone()), raw.ttl(key.clone())),
        }
    };

    let (Some(value), ttl) = target.read_values(1, read).await? else {
        target.check_range(context, KeyRange::point(key)).await?;
        let detail = format!("key not found: {}", key::display(key));
        let problem = Problem::new(StatusCode::NOT_FOUND, Code::KeyNotFound, detail);
        return Ok(with_timestamp(
            read_ts,
            problem.with_remedy("list keys with POST /api/v1/scan"),
        ));
    };

    memory.grow(value.len())?;
    // The type does not depend on the value, so a browser never renders a value.
    let content_type = [(header::CONTENT_TYPE, "application/octet-stream")];
    let mut response = with_timestamp(read_ts, (content_type, memory.into_body(value)));
    if let TimeToLive::Seconds(seconds) = ttl {
        response.headers_mut().insert(TTL, seconds.into());
    }
    Ok(response)
}

async fn compare_and_swap(
    cas: &Cas,
    target: &Target,
    memory: &mut Reservation,
) -> Result<(Map<String, Value>, Option<TimeStamp>), Failure> {
    let Cas { key, expected, value, ttl, encoding } = cas;
    let memory_of = |value: &Option<Bytes>| encoding.memory(value.as_deref().unwrap_or_default());
    // A successful swap returns the expected value, and must not fail after it has written.
    memory.grow(memory_of(expected))?;

    let (has_swapped, previous, ts) = match target.key_mode {
        KeyMode::Raw => {
            let raw = target.raw();
            let swap = raw.compare_and_swap(key.clone(), expected.clone(), value.clone(), *ttl);
            let (has_swapped, previous) = swap.await?;
            if !has_swapped {
                memory.grow(memory_of(&previous))?;
            }
            (has_swapped, previous, None)
        }
        KeyMode::Txn => {
            let key = || key.clone();
            let relation = Relation::Equal;
            let txn = Txn {
                compare: vec![Comparison::Value { key: key(), relation, value: expected.clone() }],
                success: vec![value.clone().map_or(Op::Delete(key()), |new| Op::Put(key(), new))],
                failure: vec![Op::Get(key())],
                encoding: *encoding,
            };
            let mut outcome = txn.run(target, memory).await?;
            (
                outcome.has_succeeded,
                outcome.values.pop().unwrap_or(expected.clone()),
                Some(outcome.ts),
            )
        }
    };

    let mut response = Map::new();
    response.insert("swapped".to_owned(), has_swapped.into());
    encoding.set(&mut response, "previous", previous.as_deref());
    Ok((response, ts))
}
