//! The client side of all gRPC methods: encodes requests as HTTP and decodes the responses. Unary
//! calls use a custom fast path, as in [`crate::serve`]. Streaming calls use tonic.

pub(crate) use tonic::{IntoRequest, IntoStreamingRequest, Response, Status, Streaming};

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream::BoxStream};
use http::{HeaderValue, StatusCode, header, uri::PathAndQuery};
use http_body::Body;
use tonic::{
    Code, Request,
    client::{Grpc, GrpcService},
    codegen::{BoxFuture, StdError},
    metadata::MetadataMap,
};

use crate::{
    Streamed, Wire,
    codec::{Outgoing, SizedCodec},
    unary::{Compression, MESSAGE_BYTES_MAX, OneMessage, receive},
};

/// The transport for calls: a tonic channel or a wrapper around one.
pub trait Transport:
    GrpcService<
        tonic::body::Body,
        ResponseBody: Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    > + Clone
{
}

impl<T> Transport for T
where
    T: GrpcService<tonic::body::Body> + Clone,
    T::ResponseBody: Body<Data = Bytes> + Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
{
}

/// A gRPC client for any service. Each generated client wraps one and adds a method per RPC.
#[derive(Clone, Debug)]
pub struct Caller<T> {
    transport: T,
    max_decoding_message_size: Option<usize>,
}

impl<T> Caller<T> {
    /// Creates a client that sends calls over `transport`.
    pub fn new(transport: T) -> Caller<T> {
        Caller { transport, max_decoding_message_size: None }
    }

    /// Sets the maximum response size. The default is 4 MiB.
    #[must_use]
    pub fn max_decoding_message_size(self, limit: usize) -> Caller<T> {
        Caller { max_decoding_message_size: Some(limit), ..self }
    }
}

impl<T: Transport> Caller<T> {
    /// Makes a unary call with a request that is already encoded (see [`crate::frame`]). `path` has
    /// the form `/package.Service/Method`.
    ///
    /// # Errors
    /// Returns the server's error status, or a status that describes the transport failure.
    pub async fn call(&mut self, path: &'static str, frame: Bytes) -> Result<Bytes, Status> {
        self.exchange(path, Request::new(frame)).await.map(Response::into_inner)
    }

    pub(crate) fn unary<Q: Wire, A: Wire>(
        &mut self,
        path: &'static str,
        request: impl IntoRequest<Q>,
    ) -> impl Future<Output = Result<Response<A>, Status>> {
        let request = request.into_request().map(|message| message.frame());
        async move {
            let (metadata, message, extensions) = self.exchange(path, request).await?.into_parts();
            Ok(Response::from_parts(metadata, A::parse(message)?, extensions))
        }
    }

    /// Sends one encoded request and returns the encoded response.
    async fn exchange(
        &mut self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Status> {
        self.ready().await?;
        let response = self.transport.call(into_http_request(path, request)).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;

        let limit = self.max_decoding_message_size.unwrap_or(MESSAGE_BYTES_MAX);
        receive_response(response.map(tonic::body::Body::new), limit).await
    }

    pub(crate) async fn streaming<Q: Streamed, A: Wire>(
        &mut self,
        path: &'static str,
        request: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Response<Streaming<A>>, Status> {
        let path = PathAndQuery::from_static(path);
        let request = request.into_streaming_request().map(outgoing_stream);
        self.streaming_client().await?.streaming(request, path, SizedCodec::default()).await
    }

    pub(crate) async fn client_streaming<Q: Streamed, A: Wire>(
        &mut self,
        path: &'static str,
        request: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Response<A>, Status> {
        let path = PathAndQuery::from_static(path);
        let request = request.into_streaming_request().map(outgoing_stream);
        self.streaming_client().await?.client_streaming(request, path, SizedCodec::default()).await
    }

    pub(crate) async fn server_streaming<Q: Streamed, A: Wire>(
        &mut self,
        path: &'static str,
        request: impl IntoRequest<Q>,
    ) -> Result<Response<Streaming<A>>, Status> {
        let path = PathAndQuery::from_static(path);
        let request = request.into_request().map(Outgoing::new);
        self.streaming_client().await?.server_streaming(request, path, SizedCodec::default()).await
    }

    /// Returns a tonic client that is ready to start a streaming call.
    async fn streaming_client(&mut self) -> Result<Grpc<T>, Status> {
        let mut grpc = Grpc::new(self.transport.clone());
        if let Some(limit) = self.max_decoding_message_size {
            grpc = grpc.max_decoding_message_size(limit);
        }
        grpc.ready().await.map_err(not_ready)?;
        Ok(grpc)
    }

    async fn ready(&mut self) -> Result<(), Status> {
        poll_fn(|cx| self.transport.poll_ready(cx)).await.map_err(not_ready)
    }
}

fn into_http_request(
    path: &'static str,
    request: Request<Bytes>,
) -> http::Request<tonic::body::Body> {
    let (metadata, extensions, frame) = request.into_parts();
    let body = OneMessage { message: Some(frame), rest: None, trailers: None };
    let mut request = http::Request::new(tonic::body::Body::new(body));
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    request.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    *request.extensions_mut() = extensions;
    request
}

/// Receives the message of a unary response. The future is boxed, so that the crates that make calls
/// do not compile it again.
fn receive_response(
    response: http::Response<tonic::body::Body>,
    limit: usize,
) -> BoxFuture<Response<Bytes>, Status> {
    let (head, body) = response.into_parts();
    Box::pin(async move {
        // A trailers-only response carries its status in the headers.
        if let Some(status) = Status::from_header_map(&head.headers)
            && status.code() != Code::Ok
        {
            return Err(status);
        }

        let (message, trailers) = receive(body, limit, Compression::of(&head.headers)).await?;
        let status = trailers.as_ref().and_then(Status::from_header_map);
        match (status, message) {
            (Some(status), _) if status.code() != Code::Ok => Err(status),
            (None, _) if head.status != StatusCode::OK => Err(from_http_status(head.status)),
            (_, Some(message)) => {
                let metadata = MetadataMap::from_headers(head.headers);
                Ok(Response::from_parts(metadata, message, Default::default()))
            }
            // The error text is copied from tonic.
            (_, None) => Err(Status::internal("Missing response message.")),
        }
    })
}

/// Erases the type of a request stream.
fn outgoing_stream(requests: impl Stream<Item: Streamed> + Send + 'static) -> OutgoingStream {
    OutgoingStream(requests.map(Outgoing::new).boxed())
}

/// A stream of requests. With a bare trait object, the compiler cannot prove that calls are `Send`.
struct OutgoingStream(BoxStream<'static, Outgoing>);

impl Stream for OutgoingStream {
    type Item = Outgoing;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Outgoing>> {
        self.0.poll_next_unpin(cx)
    }
}

fn not_ready(error: impl Into<StdError>) -> Status {
    // The error text matches tonic's generated clients.
    Status::unknown(format!("Service was not ready: {}", error.into()))
}

/// Maps the HTTP status of a response without `grpc-status`, e.g. from a proxy, to a gRPC status.
fn from_http_status(status: StatusCode) -> Status {
    let code = match status {
        StatusCode::BAD_REQUEST => Code::Internal,
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::Unimplemented,
        StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT => Code::Unavailable,
        _ => Code::Unknown,
    };
    // The error text is copied from tonic.
    Status::new(code, format!("grpc-status header missing, mapped from HTTP status code {status}"))
}

/// Defines the client type of a service. The build script generates its RPC methods.
macro_rules! client {
    ($client:ident) => {
        #[derive(Clone, Debug)]
        pub struct $client<T>(crate::call::Caller<T>);

        impl<T> $client<T> {
            pub fn new(transport: T) -> Self {
                Self(crate::call::Caller::new(transport))
            }

            /// Sets the maximum response size. The default is 4 MiB.
            #[must_use]
            pub fn max_decoding_message_size(self, limit: usize) -> Self {
                Self(self.0.max_decoding_message_size(limit))
            }
        }
    };
}

pub(crate) use client;
