//! The server side of all gRPC methods: dispatches an HTTP request to a trait method and encodes
//! its response.
//!
//! Only the requests of streaming calls use tonic's codec. There are about 200 methods, so each one
//! only decodes, calls and encodes. The rest works on boxed bodies and futures, and is compiled once.

pub(crate) use std::{
    convert::Infallible,
    future::{Future, Ready, ready},
    sync::Arc,
    task::{Context, Poll},
};

pub(crate) use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
pub(crate) use tower_service::Service;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, header};
use tonic::{body::Body, codegen::BoxFuture, metadata::MetadataMap};

use crate::{
    Permit, RequestQuota, ResponseQuota, Wire,
    codec::SizedCodec,
    count,
    request_quota::Gate,
    response_stream::ResponseStream,
    unary::{MESSAGE_BYTES_MAX, OneMessage, receive},
    wire::Rest,
};

/// A future for the HTTP response to a call.
pub type ResponseFuture = BoxFuture<http::Response<Body>, Infallible>;

/// The encoded response of a unary method.
pub(crate) struct Reply {
    metadata: MetadataMap,
    message: Bytes,
    rest: Rest,
}

/// A unary method that is bound to its service.
type UnaryMethod = Box<dyn FnOnce(Request<Bytes>) -> BoxFuture<Reply, Status> + Send>;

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
pub(crate) fn unimplemented<T>() -> Ready<Result<Response<T>, Status>> {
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
pub(crate) fn unary<T: Send + Sync + 'static>(
    request: http::Request<Body>,
    options: &ServerOptions,
    service: &Arc<T>,
    method: fn(Arc<T>, Request<Bytes>) -> BoxFuture<Reply, Status>,
) -> ResponseFuture {
    let service = Arc::clone(service);
    serve_unary(request, options.clone(), Box::new(move |request| method(service, request)))
}

fn serve_unary(
    request: http::Request<Body>,
    options: ServerOptions,
    method: UnaryMethod,
) -> ResponseFuture {
    Box::pin(async move {
        let reply = match receive_request(request, &options).await {
            // Hold the request's permits until the response is ready.
            Ok((mut request, permits)) => {
                let _permits = crate::CallPermits::attach(&mut request, permits);
                method(request).await
            }
            Err(status) => Err(status),
        };

        Ok(match reply {
            Ok(reply) => into_http_response(reply, &options.response_quota),
            Err(status) => status.into_http(),
        })
    })
}

/// Receives the message of a unary request. Also returns the receive permit and the decode permit.
/// Each permit is `None` if the message did not need it.
async fn receive_request(
    request: http::Request<Body>,
    options: &ServerOptions,
) -> Result<(Request<Bytes>, [Option<Permit>; 2]), Status> {
    let (parts, body) = request.into_parts();
    check_encoding(&parts.headers)?;

    let mut body = Gate::new(body, options.request_quota.clone(), options.limit());
    let (message, _) = receive(&mut body, options.limit(), None).await?;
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

/// Rejects a compressed request.
fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    if let Some(encoding) = headers.get("grpc-encoding")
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
    Ok(())
}

/// Decodes the request of a unary method.
pub(crate) fn decode<Q: Wire>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, Q::parse(message)?))
}

/// Encodes the response of a unary method.
pub(crate) fn encode<A: Wire>(response: Response<A>) -> Reply {
    let (metadata, response, _) = response.into_parts();
    let (message, rest) = response.into_chunks();
    Reply { metadata, message, rest }
}

fn into_http_response(reply: Reply, quota: &ResponseQuota) -> http::Response<Body> {
    let Reply { metadata, message, rest } = reply;
    let message = quota.track(message);

    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let body = OneMessage { message: Some(message), rest, trailers: Some(trailers) };
    with_headers(metadata, Body::new(body))
}

fn with_headers(metadata: MetadataMap, body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

/// A future for the response of a streaming method, as chunks of gRPC frames.
type StreamingReply = BoxFuture<Response<BoxStream<Bytes>>, Status>;

/// Serves a call with a stream of requests. `method` returns the encoded responses, and may split
/// them into chunks anywhere.
pub fn streaming<T: Send + Sync + 'static, Q: Wire>(
    request: http::Request<Body>,
    options: &ServerOptions,
    service: &Arc<T>,
    method: fn(Arc<T>, Request<Streaming<Q>>) -> StreamingReply,
) -> ResponseFuture {
    if let Err(status) = check_encoding(request.headers()) {
        return Box::pin(ready(Ok(status.into_http())));
    }
    let request =
        options.request_quota.clone().stream(request, options.limit()).map(|body| {
            Streaming::new_request(SizedCodec::<Q>::default(), body, None, options.limit)
        });
    send_stream(method(Arc::clone(service), Request::from_http(request)), options)
}

pub(crate) use streaming as client_streaming;

/// Serves a call with one request and a stream of responses.
pub(crate) fn server_streaming<T: Send + Sync + 'static>(
    request: http::Request<Body>,
    options: &ServerOptions,
    service: &Arc<T>,
    method: fn(Arc<T>, Request<Bytes>) -> StreamingReply,
) -> ResponseFuture {
    let service = Arc::clone(service);
    let request_options = options.clone();
    let reply = async move {
        let (request, _permits) = receive_request(request, &request_options).await?;
        method(service, request).await
    };
    send_stream(Box::pin(reply), options)
}

fn send_stream(reply: StreamingReply, options: &ServerOptions) -> ResponseFuture {
    let quota = options.response_quota.clone();
    Box::pin(async move {
        Ok(match reply.await.map(Response::into_parts) {
            Ok((metadata, chunks, _)) => {
                with_headers(metadata, Body::new(ResponseStream::new(chunks, quota)))
            }
            Err(status) => status.into_http(),
        })
    })
}

/// Encodes a stream of responses.
pub(crate) fn encode_stream<A: Wire>(responses: BoxStream<A>) -> BoxStream<Bytes> {
    responses.map_ok(|response| response.frame()).boxed()
}

/// Encodes the only response to a stream of requests.
pub(crate) fn encode_one<A: Wire>(response: A) -> BoxStream<Bytes> {
    futures_util::stream::iter([Ok(response.frame())]).boxed()
}

/// Calls a trait method, and converts its response for the function that serves its kind of call.
macro_rules! invoke {
    (unary, $service:ident.$method:ident($request:ident)) => {
        $service.$method(decode($request)?).await.map(encode)
    };
    (client_streaming, $service:ident.$method:ident($request:ident)) => {
        Ok($service.$method($request).await?.map(encode_one))
    };
    (server_streaming, $service:ident.$method:ident($request:ident)) => {
        Ok($service.$method(decode($request)?).await?.map(encode_stream))
    };
    (streaming, $service:ident.$method:ident($request:ident)) => {
        Ok($service.$method($request).await?.map(encode_stream))
    };
}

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
            B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
            B::Error: Into<tonic::codegen::StdError> + Send,
        {
            type Response = http::Response<tonic::body::Body>;
            type Error = Infallible;
            type Future = crate::serve::ResponseFuture;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<B>) -> Self::Future {
                let request = request.map(tonic::body::Body::new);
                match request.uri().path() {
                    $($path => $kind(request, &self.options, &self.service, |service, request| {
                        Box::pin(async move { invoke!($kind, service.$method(request)) })
                    }),)*
                    _ => unknown(),
                }
            }
        }

        impl<T> tonic::server::NamedService for $server<T> {
            const NAME: &'static str = $name;
        }
    };
}

pub(crate) use {invoke, server};
