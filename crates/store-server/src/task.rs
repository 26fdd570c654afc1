//! Type erasure for background tasks.

use futures_util::future::BoxFuture;

/// Boxes a task before it is spawned. Tokio compiles its task harness for each future type, so all
/// boxed tasks share one copy.
pub(crate) fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    Box::pin(task)
}
