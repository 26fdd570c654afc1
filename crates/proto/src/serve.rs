//! The servers' side of all methods: from an HTTP request to the method of a trait, and back.
//!
//! Unary calls have a way of their own, since most calls are unary: one allocation for the call, one for the message and
//! one for the answer. What depends on the method is little; the rest is compiled once. Streams are tonic's.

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
    Entering, Leaving, Room, SizedCodec, Streamed, Wire, count,
    entering::Gate,
    unary::{MESSAGE_BYTES_MAX, OneMessage, receive},
    wire::Rest,
};

/// The answer of a call, as HTTP has it.
pub type Answering = BoxFuture<http::Response<tonic::body::Body>, Infallible>;

/// What all messages of a server pass.
#[derive(Clone, Debug, Default)]
pub struct Way {
    /// Bytes of the largest one that comes in; 4 MiB if nothing else is said.
    pub(crate) limit: Option<usize>,
    pub(crate) entering: Entering,
    pub(crate) leaving: Leaving,
}

impl Way {
    fn limit(&self) -> usize {
        self.limit.unwrap_or(MESSAGE_BYTES_MAX)
    }
}

/// What a method answers that a server does not have.
pub(crate) fn unimplemented<T: Send>() -> impl Future<Output = Result<Response<T>, Status>> + Send {
    ready(Err(not_served()))
}

/// What a path answers that no method has.
pub(crate) fn unknown() -> Answering {
    Box::pin(ready(Ok(not_served().into_http())))
}

fn not_served() -> Status {
    Status::unimplemented("Not yet implemented")
}

/// Serves a unary call.
pub(crate) fn unary<B, Q, A, F>(
    request: http::Request<B>,
    way: Way,
    method: impl FnOnce(Request<Q>) -> F + Send + 'static,
) -> Answering
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError>,
    Q: Wire,
    A: Wire,
    F: Future<Output = Result<Response<A>, Status>> + Send,
{
    Box::pin(async move {
        let answer = match message(request, &way).await {
            // Room for a request is kept until it is answered.
            Ok((request, _rooms)) => match parse(request) {
                Ok(request) => method(request).await,
                Err(status) => Err(status),
            },
            Err(status) => Err(status),
        };
        Ok(match answer {
            Ok(answer) => {
                let (metadata, answer, _) = answer.into_parts();
                let (message, rest) = answer.into_pieces();
                answered(metadata, (way.leaving.piece(message), rest))
            }
            Err(status) => status.into_http(),
        })
    })
}

/// The only message of a request, and the room for its bytes and for its fields.
async fn message<B>(
    request: http::Request<B>,
    way: &Way,
) -> Result<(Request<Bytes>, [Option<Room>; 2]), Status>
where
    B: Body<Data = Bytes>,
    B::Error: Into<StdError>,
{
    let (parts, body) = request.into_parts();
    if let Some(encoding) = parts.headers.get("grpc-encoding")
        && encoding != "identity"
    {
        let mut status = Status::unimplemented(format!(
            "Content is compressed with `{}` which isn't supported",
            String::from_utf8_lossy(encoding.as_bytes())
        ));
        let accepted = tonic::metadata::MetadataValue::from_static("identity");
        status.metadata_mut().insert("grpc-accept-encoding", accepted);
        return Err(status);
    }
    let body = pin!(body);
    let mut body = Gate::new(body, way.entering.clone(), way.limit());
    let (message, _) = receive(&mut body, way.limit()).await?;
    let message = message.ok_or_else(|| Status::internal("Missing request message."))?;
    let decoded = match way.entering.to_decode(message.len(), count::check(&message)?) {
        Some(waiting) => Some(waiting.await?),
        None => None,
    };
    let metadata = MetadataMap::from_headers(parts.headers);
    Ok((Request::from_parts(metadata, parts.extensions, message), [body.into_room(), decoded]))
}

fn parse<Q: Wire>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, Q::parse(message)?))
}

fn answered(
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

/// A method as the service that tonic asks for.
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
        let method = self.0.take().expect("a method is called once");
        Box::pin(method(request))
    }
}

macro_rules! stream {
    ($name:ident, $request:ty, $answer:ty) => {
        /// Serves a call with a stream.
        pub(crate) fn $name<B, Q, A, F>(
            request: http::Request<B>,
            way: Way,
            method: impl FnOnce(Request<$request>) -> F + Send + 'static,
        ) -> Answering
        where
            B: Body<Data = Bytes> + Send + 'static,
            B::Error: Into<StdError> + Send,
            Q: Wire,
            A: Streamed,
            F: Future<Output = Result<Response<$answer>, Status>> + Send + 'static,
        {
            Box::pin(async move {
                let mut grpc = Grpc::new(SizedCodec::<A, Q>::default())
                    .apply_max_message_size_config(way.limit, None);
                let limit = way.limit();
                let request = way.entering.stream(request, limit);
                Ok(way.leaving.stream(grpc.$name(Method(Some(method)), request).await))
            })
        }
    };
}

stream!(streaming, Streaming<Q>, BoxStream<A>);
stream!(client_streaming, Streaming<Q>, A);
stream!(server_streaming, Q, BoxStream<A>);

/// The server of a service: its methods by their paths.
macro_rules! server {
    ($server:ident, $service:ident, $name:literal, { $($path:literal => $kind:ident $method:ident,)* }) => {
        #[derive(Debug)]
        pub struct $server<T> {
            service: Arc<T>,
            way: crate::serve::Way,
        }

        impl<T> $server<T> {
            pub fn new(service: T) -> Self {
                Self { service: Arc::new(service), way: crate::serve::Way::default() }
            }

            /// Has large requests wait until there is room for them.
            #[must_use]
            pub fn entering(mut self, entering: crate::Entering) -> Self {
                self.way.entering = entering;
                self
            }

            /// Has somebody see all answers before they leave.
            #[must_use]
            pub fn leaving(mut self, leaving: crate::Leaving) -> Self {
                self.way.leaving = leaving;
                self
            }

            /// Limits what is received; 4 MiB without it.
            #[must_use]
            pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
                self.way.limit = Some(limit);
                self
            }
        }

        impl<T> Clone for $server<T> {
            fn clone(&self) -> Self {
                Self { service: self.service.clone(), way: self.way.clone() }
            }
        }

        impl<T: $service, B> Service<http::Request<B>> for $server<T>
        where
            B: Body<Data = bytes::Bytes> + Send + 'static,
            B::Error: Into<tonic::codegen::StdError> + Send,
        {
            type Response = http::Response<tonic::body::Body>;
            type Error = Infallible;
            type Future = crate::serve::Answering;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<B>) -> Self::Future {
                match request.uri().path() {
                    $($path => {
                        let service = self.service.clone();
                        $kind(request, self.way.clone(), |request| async move {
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
