//! Helpers for routing requests by path. The store and the scheduler each use these helpers to
//! build their own mux.

use std::{convert::Infallible, future::Ready};

use futures_util::future::{BoxFuture, Either, FutureExt};
use http::{HeaderValue, Request, Response, Uri, header};
use tonic::{Status, body::Body, transport::Channel};
use tower::{Service, ServiceExt};

use super::acceptor::set_sender_header;
pub use super::request_body::RequestBody;

/// The response future of a mux.
pub type ResponseFuture = Either<
    BoxFuture<'static, Result<Response<Body>, Infallible>>,
    Ready<Result<Response<Body>, Infallible>>,
>;

/// Routes the requests of a port to its services. Ports hold a mux as a trait object, so that the
/// HTTP server is compiled once.
pub trait Mux: Send + Sync + 'static {
    /// Starts serving `request`.
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture;
}

/// A mux that only serves HTTP, for a store's status port.
#[derive(Clone, Debug)]
pub struct HttpMux(pub axum::Router);

impl Mux for HttpMux {
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture {
        Either::Left(serve_http(self.0.clone(), request))
    }
}

/// Serves an HTTP request with `router`.
pub fn serve_http(
    mut router: axum::Router,
    request: Request<RequestBody>,
) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
    async move { router.call(request).await.map(|response| response.map(Body::new)) }.boxed()
}

/// Returns the service name from a gRPC request path of the form `/package.Service/Method`.
pub fn service_of<B>(request: &Request<B>) -> &str {
    request
        .uri()
        .path()
        .strip_prefix('/')
        .and_then(|path| path.split_once('/'))
        .map_or("", |(service, _)| service)
}

/// Returns whether a request has a gRPC content type.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the `UNIMPLEMENTED` response for a service that is not served on this port.
pub fn unimplemented_service<B>(request: &Request<B>) -> Response<Body> {
    Status::unimplemented(format!("{} is not served on this port", request.uri().path()))
        .into_http()
}

/// Replaces the service name in the request path. Service aliases need this rewrite, because the
/// generated gRPC servers match on the full path.
pub fn rename_service<B>(request: &mut Request<B>, service: &str) {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    let Ok(path) = HeaderValue::try_from(format!("/{service}/{method}")) else { return };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = path.to_str().ok().and_then(|path| path.parse().ok());
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

/// Forwards a request over `channel`, adding only a header that names the original sender. Works
/// for any service, including streaming RPCs.
///
/// # Errors
///
/// Returns the root cause if the target node cannot be reached.
pub async fn forward(
    mut channel: Channel,
    mut request: Request<RequestBody>,
) -> Result<Response<Body>, String> {
    set_sender_header(&mut request);
    let result = match channel.ready().await {
        Ok(channel) => channel.call(request.map(Body::new)).await,
        Err(error) => Err(error),
    };
    result.map_err(|error| client::dial::innermost(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_of_parses_request_path() {
        let request = |path: &str| Request::builder().uri(path).body(()).unwrap();
        assert_eq!(service_of(&request("/tikvpb.Tikv/RawGet")), "tikvpb.Tikv");
        assert_eq!(service_of(&request("http://host:1/tikvpb.Tikv/RawGet")), "tikvpb.Tikv");
        assert_eq!(service_of(&request("/metrics")), "");
    }

    #[test]
    fn rename_service_keeps_method() {
        for uri in ["/schedulerpb.Scheduler/Tso", "http://127.0.0.1:2379/schedulerpb.Scheduler/Tso"]
        {
            let mut request = Request::builder().uri(uri).body(()).unwrap();
            rename_service(&mut request, "pdpb.PD");
            assert_eq!(request.uri().path(), "/pdpb.PD/Tso");
        }
    }
}
