//! The server side of all gRPC methods: dispatches an HTTP request to a trait method and encodes
//! its response.
//!
//! Most calls are unary, so they use a custom fast path with one allocation each for the call, the
//! request and the response. Most of the fast path is not generic over the method, and is therefore
//! compiled only once. Streaming calls use tonic.

pub(crate) use std::{
    convert::Infallible,
    future::{Future, ready},
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

pub(crate) use http_body::Body;
pub(crate) use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
pub(crate) use tower_service::Service;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use tonic::{
    codegen::{BoxFuture, StdError},
    metadata::MetadataMap,
    server::Grpc,
};

use crate::{
    Permit, RequestQuota, ResponseQuota, SizedCodec, Streamed, Wire, count,
    request_quota::Gate,
    unary::{MESSAGE_BYTES_MAX, OneMessage, receive},
    wire::Rest,
};

/// A future for the HTTP response to a call.
pub type ResponseFuture = BoxFuture<http::Response<tonic::body::Body>, Infallible>;

/// The size limit and memory quotas that apply to all calls to a server.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// The maximum request size in bytes. `None` means 4 MiB.
    pub(crate) limit: Option<usize>,
    pub(crate) request_quota: RequestQuota,
    pub(crate) response_quota: ResponseQuota,
}

impl ServerOptions {
    fn limit(&self) -> usize {
        self.limit.unwrap_or(MESSAGE_BYTES_MAX)
    }
}

/// The default implementation of every service method, which returns UNIMPLEMENTED.
pub(crate) fn unimplemented<T: Send>() -> impl Future<Output = Result<Response<T>, Status>> + Send {
    ready(Err(unimplemented_status()))
}

/// Returns UNIMPLEMENTED for a path that matches no method.
pub(crate) fn unknown() -> ResponseFuture {
    Box::pin(ready(Ok(unimplemented_status().into_http())))
}

fn unimplemented_status() -> Status {
    // The error text matches tonic's generated servers.
    Status::unimplemented("Not yet implemented")
}

/// Serves a unary call.
pub(crate) fn unary<B, Q, A, F>(
    request: http::Request<B>,
    options: ServerOptions,
    method: impl FnOnce(Request<Q>) -> F + Send + 'static,
) -> ResponseFuture
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError>,
    Q: Wire,
    A: Wire,
    F: Future<Output = Result<Response<A>, Status>> + Send,
{
    Box::pin(async move {
        let response = match receive_request(request, &options).await {
            // Hold the request's permits until the response is ready.
            Ok((request, _permits)) => match parse(request) {
                Ok(request) => method(request).await,
                Err(status) => Err(status),
            },
            Err(status) => Err(status),
        };

        Ok(match response {
            Ok(response) => {
                let (metadata, response, _) = response.into_parts();
                let (message, rest) = response.into_chunks();
                into_http_response(metadata, (options.response_quota.track(message), rest))
            }
            Err(status) => status.into_http(),
        })
    })
}

/// Receives the message of a unary request. Also returns the receive permit and the decode permit.
/// Each permit is `None` if the message did not need it.
async fn receive_request<B>(
    request: http::Request<B>,
    options: &ServerOptions,
) -> Result<(Request<Bytes>, [Option<Permit>; 2]), Status>
where
    B: Body<Data = Bytes>,
    B::Error: Into<StdError>,
{
    let (parts, body) = request.into_parts();
    if let Some(encoding) = parts.headers.get("grpc-encoding")
        && encoding != "identity"
    {
        // The error text is copied from tonic.
        let mut status = Status::unimplemented(format!(
            "Content is compressed with `{}` which isn't supported",
            String::from_utf8_lossy(encoding.as_bytes())
        ));
        let accepted = tonic::metadata::MetadataValue::from_static("identity");
        status.metadata_mut().insert("grpc-accept-encoding", accepted);
        return Err(status);
    }

    let body = pin!(body);
    let mut body = Gate::new(body, options.request_quota.clone(), options.limit());
    let (message, _) = receive(&mut body, options.limit()).await?;
    // The error text is copied from tonic.
    let message = message.ok_or_else(|| Status::internal("Missing request message."))?;

    let fields = count::check(&message)?;
    let decode_permit = match options.request_quota.to_decode(message.len(), fields) {
        Some(waiting) => Some(waiting.await?),
        None => None,
    };

    let metadata = MetadataMap::from_headers(parts.headers);
    Ok((
        Request::from_parts(metadata, parts.extensions, message),
        [body.into_permit(), decode_permit],
    ))
}

fn parse<Q: Wire>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, Q::parse(message)?))
}

fn into_http_response(
    metadata: MetadataMap,
    (message, rest): (Bytes, Rest),
) -> http::Response<tonic::body::Body> {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let body = OneMessage { message: Some(message), rest, trailers: Some(trailers) };
    let mut response = http::Response::new(tonic::body::Body::new(body));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

/// Adapts a method to the `Service` trait that tonic expects.
struct Method<F>(Option<F>);

impl<Q, A, F, M> Service<Request<Q>> for Method<M>
where
    M: FnOnce(Request<Q>) -> F,
    F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
{
    type Response = Response<A>;
    type Error = Status;
    type Future = BoxFuture<Response<A>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        let method = self.0.take().expect("method should be called only once");
        Box::pin(method(request))
    }
}

macro_rules! stream {
    ($name:ident, $request:ty, $response:ty) => {
        /// Serves a streaming call.
        pub(crate) fn $name<B, Q, A, F>(
            request: http::Request<B>,
            options: ServerOptions,
            method: impl FnOnce(Request<$request>) -> F + Send + 'static,
        ) -> ResponseFuture
        where
            B: Body<Data = Bytes> + Send + 'static,
            B::Error: Into<StdError> + Send,
            Q: Wire,
            A: Streamed,
            F: Future<Output = Result<Response<$response>, Status>> + Send + 'static,
        {
            Box::pin(async move {
                let mut grpc = Grpc::new(SizedCodec::<A, Q>::default())
                    .apply_max_message_size_config(options.limit, None);
                let limit = options.limit();
                let request = options.request_quota.stream(request, limit);
                Ok(options.response_quota.stream(grpc.$name(Method(Some(method)), request).await))
            })
        }
    };
}

stream!(streaming, Streaming<Q>, BoxStream<A>);
stream!(client_streaming, Streaming<Q>, A);
stream!(server_streaming, Q, BoxStream<A>);

/// Defines the server type of a service, which routes each request path to its method.
macro_rules! server {
    ($server:ident, $service:ident, $name:literal, { $($path:literal => $kind:ident $method:ident,)* }) => {
        #[derive(Debug)]
        pub struct $server<T> {
            service: Arc<T>,
            options: crate::serve::ServerOptions,
        }

        impl<T> $server<T> {
            pub fn new(service: T) -> Self {
                Self { service: Arc::new(service), options: crate::serve::ServerOptions::default() }
            }

            /// Makes large requests wait for a permit from the given quota.
            #[must_use]
            pub fn request_quota(mut self, request_quota: crate::RequestQuota) -> Self {
                self.options.request_quota = request_quota;
                self
            }

            /// Sets the hook that accounts for the memory of outgoing responses.
            #[must_use]
            pub fn response_quota(mut self, response_quota: crate::ResponseQuota) -> Self {
                self.options.response_quota = response_quota;
                self
            }

            /// Sets the maximum request size. The default is 4 MiB.
            #[must_use]
            pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
                self.options.limit = Some(limit);
                self
            }
        }

        impl<T> Clone for $server<T> {
            fn clone(&self) -> Self {
                Self { service: self.service.clone(), options: self.options.clone() }
            }
        }

        impl<T: $service, B> Service<http::Request<B>> for $server<T>
        where
            B: Body<Data = bytes::Bytes> + Send + 'static,
            B::Error: Into<tonic::codegen::StdError> + Send,
        {
            type Response = http::Response<tonic::body::Body>;
            type Error = Infallible;
            type Future = crate::serve::ResponseFuture;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<B>) -> Self::Future {
                match request.uri().path() {
                    $($path => {
                        let service = self.service.clone();
                        $kind(request, self.options.clone(), |request| async move {
                            service.$method(request).await
                        })
                    })*
                    _ => unknown(),
                }
            }
        }

        impl<T> tonic::server::NamedService for $server<T> {
            const NAME: &'static str = $name;
        }
    };
}

pub(crate) use server;
