//! The handlers of the API's routes.
//!
//! Each handler parses and authorizes the whole request before it uses the cluster.

use std::sync::Arc;

use axum::{
    body::HttpBody as _,
    extract::{Request, State},
    response::Response,
};
use http::{StatusCode, Uri};
use rpc::{auth::Role, net::web_guard::Problem};
use runtime::offload;
use tokio::time::Instant;
use types::{Code, limits};

use crate::{
    Api,
    admission::Ticket,
    body,
    encoding::{Encoding, value_too_large},
    error::{self, Result},
    operation::{HEAVY_BYTES, Operation},
    request::{Context, key_in_path},
    txn::Op,
};

pub(crate) async fn get(
    State(api): State<Arc<Api>>,
    context: Context,
    uri: Uri,
) -> Result<Response> {
    let operation = Operation::Get { key: key_in_path(&uri)?, at: context.at };
    serve(api, context, operation).await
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
    let put = Op::Put { key, value, ttl: context.ttl };
    execute(api, context, ticket, Operation::Write(put, Encoding::default())).await
}

pub(crate) async fn delete(
    State(api): State<Arc<Api>>,
    context: Context,
    uri: Uri,
) -> Result<Response> {
    let operation = Operation::Write(Op::Delete(key_in_path(&uri)?), Encoding::default());
    serve(api, context, operation).await
}

pub(crate) async fn scan(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Read, body::scan).await
}

pub(crate) async fn scan_by_query(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response> {
    serve_query(api, request, body::scan_in_query).await
}

pub(crate) async fn count(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Read, body::count).await
}

pub(crate) async fn count_by_query(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response> {
    serve_query(api, request, body::count_in_query).await
}

pub(crate) async fn cas(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Write, body::cas).await
}

pub(crate) async fn add(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Write, body::add).await
}

pub(crate) async fn set_ttl(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Write, body::set_ttl).await
}

pub(crate) async fn delete_range(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Write, body::delete_range).await
}

pub(crate) async fn txn(
    State(api): State<Arc<Api>>,
    context: Context,
    request: Request,
) -> Result<Response> {
    serve_json(api, context, request, Role::Read, body::txn).await
}

/// Serves a request whose fields are in its body. Without `role`, the body is not even read.
async fn serve_json(
    api: Arc<Api>,
    context: Context,
    request: Request,
    role: Role,
    parse: fn(&[u8]) -> Result<Operation>,
) -> Result<Response> {
    let too_large = || {
        error::too_large(Code::InvalidRequest, "the body", limits::HTTP_BODY_BYTES_MAX)
            .with_cause("The JSON API holds each request in memory.")
            .with_remedy("split the request, or write large values with PUT")
    };
    context.authorize(role, [])?;
    let mut ticket = api.admission.admit()?;
    let body =
        ticket.read_body(request, context.timeout, limits::HTTP_BODY_BYTES_MAX, too_large).await?;
    if body.len() >= HEAVY_BYTES {
        offload::enter_heavy().await;
    }

    let operation = parse(&body)?;
    drop(body);
    operation.authorize(&context)?;
    execute(api, context, ticket, operation).await
}

/// Serves a request whose fields are in its URL.
async fn serve_query(
    api: Arc<Api>,
    request: Request,
    parse: fn(&str) -> Result<Operation>,
) -> Result<Response> {
    // Ignoring a body would cover more keys than the caller has asked for.
    if request.body().size_hint().lower() > 0 {
        return Err(error::invalid("a GET takes no body")
            .with_remedy("use POST, or pass the fields in the URL"));
    }

    let (context, fields) = Context::with_fields(&request.into_parts().0)?;
    serve(api, context, parse(&fields)?).await
}

/// Serves a request without a body.
async fn serve(api: Arc<Api>, context: Context, operation: Operation) -> Result<Response> {
    operation.authorize(&context)?;
    let ticket = api.admission.admit()?;
    execute(api, context, ticket, operation).await
}

/// Runs an authorized `operation`. A read is cancelled if its client disconnects. A write runs in a
/// task of its own, because an interrupted commit would leave locks for other requests to wait for.
async fn execute(
    api: Arc<Api>,
    context: Context,
    ticket: Ticket,
    operation: Operation,
) -> Result<Response> {
    let may_write = operation.may_write();
    if operation.may_delete_range() {
        // A task starts on the pool of its parent, and a large commit would delay timestamps.
        offload::enter_heavy().await;
    }

    let run = Box::pin(async move {
        let deadline = Instant::now() + context.timeout;
        let _turn = ticket.wait_for_turn(deadline).await?;
        let attempt = |target| operation.attempt(&context, target, ticket.reservation());
        api.cluster.run(&context, deadline, attempt).await.map_err(|problem| {
            match problem.status() {
                StatusCode::GONE => problem.with_remedy(
                    "start again without at and cursor, or continue with at=now; to keep more \
                 history, raise gc.life-time",
                ),
                _ => problem,
            }
        })
    });

    if !may_write {
        return run.await;
    }
    tokio::spawn(run).await.unwrap_or_else(|error| {
        let detail = format!("the outcome of the request is undetermined: {error}");
        Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, Code::Undetermined, detail))
    })
}
