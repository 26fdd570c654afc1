//! Type erasure for background tasks.

use futures_util::future::BoxFuture;

/// Boxes a task before it is spawned. Tokio compiles its task harness for each future type, so all
/// boxed tasks share one copy. The task runs on a network thread, and must not wait for the disk.
pub(crate) fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    let mut task = Box::pin(task);
    Box::pin(std::future::poll_fn(move |cx| runtime::blocking::forbid(|| task.as_mut().poll(cx))))
}
