//! Gives all HTTP handlers one type.
//!
//! axum generates the extraction of arguments and a stack of services for each handler type. This
//! API has about a hundred handlers, and none is on a hot path. Behind virtual calls, all handlers
//! share the services, and the handlers with the same signature share the extraction.

use std::sync::Arc;

use axum::{
    extract::{FromRequest, Request},
    handler::Handler,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;

type ResponseFuture = BoxFuture<'static, Response>;

/// Any handler with the state `S`.
#[derive(Clone)]
pub(super) struct BoxedHandler<S>(Arc<dyn Fn(Request, S) -> ResponseFuture + Send + Sync>);

/// An async function whose arguments form the tuple `Args`.
pub(super) trait HandlerFn<Args, Output>: Send + Sync + 'static {
    fn invoke(&self, args: Args) -> BoxFuture<'static, Output>;
}

/// Erases the type of `handler`. Its extractors run in the same order and with the same rejections
/// as in an ordinary axum handler.
pub(super) fn boxed<Args, Output, S, M>(handler: impl HandlerFn<Args, Output>) -> BoxedHandler<S>
where
    Args: FromRequest<S, M> + Send + 'static,
    Output: IntoResponse + 'static,
    S: Send + Sync + 'static,
{
    BoxedHandler::new::<Args, Output, M>(Arc::new(handler))
}

impl<S: Send + Sync + 'static> BoxedHandler<S> {
    fn new<Args, Output, M>(handler: Arc<dyn HandlerFn<Args, Output>>) -> BoxedHandler<S>
    where
        Args: FromRequest<S, M> + Send + 'static,
        Output: IntoResponse + 'static,
    {
        BoxedHandler(Arc::new(move |request: Request, state: S| -> ResponseFuture {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let args = match Args::from_request(request, &state).await {
                    Ok(args) => args,
                    Err(rejection) => return rejection.into_response(),
                };
                handler.invoke(args).await.into_response()
            })
        }))
    }
}

impl<S: Clone + 'static> Handler<(), S> for BoxedHandler<S> {
    type Future = ResponseFuture;

    fn call(self, request: Request, state: S) -> ResponseFuture {
        (self.0)(request, state)
    }
}

/// Implements [`HandlerFn`] for functions with the given arguments.
macro_rules! impl_handler_fn {
    ($($arg:ident: $type:ident),*) => {
        impl<F, Fut, $($type),*> HandlerFn<($($type,)*), Fut::Output> for F
        where
            F: Fn($($type),*) -> Fut + Send + Sync + 'static,
            Fut: Future + Send + 'static,
        {
            fn invoke(&self, ($($arg,)*): ($($type,)*)) -> BoxFuture<'static, Fut::Output> {
                Box::pin(self($($arg),*))
            }
        }
    };
}

impl_handler_fn!();
impl_handler_fn!(a: A);
impl_handler_fn!(a: A, b: B);
impl_handler_fn!(a: A, b: B, c: C);
impl_handler_fn!(a: A, b: B, c: C, d: D);
