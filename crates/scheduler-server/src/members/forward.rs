//! Forwards client requests from a scheduler follower to the scheduler leader.
//!
//! Followers forward most HTTP requests. They forward a gRPC call only if the call has a header
//! with the leader's URL. Clients set this header when they cannot reach the leader directly. The
//! header names are the same as PD's.

use std::{convert::Infallible, time::Duration};

use axum::{Json, response::IntoResponse};
use client::admin::NOT_APPLIED_HEADER;
use futures_util::future::{BoxFuture, FutureExt};
use http::{HeaderValue, Request, Response, StatusCode, header};
use rpc::net::mux::{RequestBody, forward};
use tonic::{Status, body::Body};
use types::parse::address;

use crate::service::pd::{ALLOW_FOLLOWER, Member, PdService};

/// Header with the URL of the member that a gRPC call should be forwarded to.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// Header with the name of the member that forwarded an HTTP request.
const REDIRECTOR: &str = "pd-redirector";

/// HTTP paths under `/pd/api/v1` that a follower serves itself instead of forwarding them to the
/// leader.
const LOCAL_PATHS: [&str; 6] = ["version", "status", "ping", "health", "members", "leader"];

/// How long an HTTP request waits for a leader to be elected.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(3);

type HttpResponse = Response<Body>;
type ResponseFuture = BoxFuture<'static, Result<HttpResponse, Infallible>>;

/// Forwards client requests from a scheduler follower to the scheduler leader. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct Forwarder {
    pd: PdService,
}

impl Forwarder {
    pub(crate) fn new(pd: PdService) -> Forwarder {
        Forwarder { pd }
    }

    /// Forwards a gRPC call whose `pd-forwarded-host` header holds the URL of another member, and
    /// returns a future that resolves to the response. Calls are forwarded only to the leader, so
    /// the response is an error if the header names any other member.
    ///
    /// # Errors
    /// Returns the request unchanged if this member should handle it.
    #[expect(
        clippy::result_large_err,
        reason = "the request is moved only once, so boxing it would cost more"
    )]
    pub(crate) fn forward_grpc(
        &self,
        mut request: Request<RequestBody>,
    ) -> Result<ResponseFuture, Request<RequestBody>> {
        let Some(host) = request.headers().get(FORWARDED_HOST) else { return Err(request) };
        // Accept both `http://` and `https://`. Clients that connect over TLS are given `https://`
        // member URLs (see `service/urls.rs`).
        let host = host.to_str().ok().and_then(|url| address::host_port_with_tls(url).ok());
        let is_target = |member: &Member| host == Some(member.client_address.as_str());
        if is_target(self.pd.member()) {
            return Err(request);
        }

        let leader = self.pd.members().ok().and_then(|(_, leader)| leader).filter(is_target);
        let Some(leader) = leader else {
            // Clients match on the phrase "not leader" and then look up the leader again.
            let status = Status::invalid_argument(
                "cannot forward the call: the member in the pd-forwarded-host header is not leader",
            );
            return Ok(std::future::ready(Ok(status.into_http())).boxed());
        };

        request.headers_mut().remove(FORWARDED_HOST);
        let forward = self.clone();
        let response = async move {
            let response = forward.send_to_leader(&leader, request).await;
            Ok(response.unwrap_or_else(|reason| Status::unavailable(reason).into_http()))
        };
        Ok(response.boxed())
    }

    /// Forwards an HTTP request that only the leader can serve, and returns a future that resolves
    /// to the response.
    ///
    /// # Errors
    /// Returns the request unchanged if this member should handle it.
    #[expect(
        clippy::result_large_err,
        reason = "the request is moved only once, so boxing it would cost more"
    )]
    pub(crate) fn forward_http(
        &self,
        mut request: Request<RequestBody>,
    ) -> Result<ResponseFuture, Request<RequestBody>> {
        let path = request.uri().path().strip_prefix("/pd/api/");
        let is_local_path = |path: &str| LOCAL_PATHS.contains(&path.trim_end_matches('/'));
        let is_local = path.is_none_or(|path| path.strip_prefix("v1/").is_some_and(is_local_path))
            || request.headers().contains_key(ALLOW_FOLLOWER);
        if is_local || self.pd.scheduler().check_leader().is_ok() {
            return Err(request);
        }

        if request.headers().contains_key(REDIRECTOR) {
            // Another member already forwarded this request, but this member is not the leader
            // either. Reject the request to avoid a forwarding loop. The message is PD's.
            let response = not_applied(StatusCode::INTERNAL_SERVER_ERROR, "redirect to not leader");
            return Ok(std::future::ready(Ok(response)).boxed());
        }

        let name = HeaderValue::try_from(&self.pd.member().name);
        let name = name.unwrap_or(HeaderValue::from_static("tinykv"));
        request.headers_mut().insert(REDIRECTOR, name);
        // These headers apply only to the incoming connection, so they must not be forwarded.
        for name in [header::HOST, header::CONNECTION] {
            request.headers_mut().remove(name);
        }

        let forward = self.clone();
        let response = async move {
            let Ok((_, Some(leader))) = forward.pd.members_within(LEADER_WAIT_MAX).await else {
                return Ok(not_applied(StatusCode::SERVICE_UNAVAILABLE, "no leader"));
            };
            // The leader may apply the request even if forwarding fails.
            let response = forward.send_to_leader(&leader, request).await;
            Ok(response
                .unwrap_or_else(|reason| error_response(StatusCode::SERVICE_UNAVAILABLE, &reason)))
        };
        Ok(response.boxed())
    }

    async fn send_to_leader(
        &self,
        leader: &Member,
        request: Request<RequestBody>,
    ) -> Result<HttpResponse, String> {
        let response = forward(self.pd.channel(&leader.client_address)?, request).await;
        // Clients match on the phrase "not leader" and then look up the leader again.
        response
            .map_err(|reason| format!("not leader, and forwarding to the leader failed: {reason}"))
    }
}

/// Rejects a request that has reached no handler, so that the client may repeat it elsewhere.
fn not_applied(code: StatusCode, reason: &str) -> HttpResponse {
    let mut response = error_response(code, reason);
    response.headers_mut().insert(NOT_APPLIED_HEADER, HeaderValue::from_static("true"));
    response
}

fn error_response(code: StatusCode, reason: &str) -> HttpResponse {
    (code, Json(reason)).into_response().map(Body::new)
}
