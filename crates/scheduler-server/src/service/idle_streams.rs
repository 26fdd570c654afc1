//! Admission of gRPC streams that clients keep open for their whole lifetime but rarely use.

use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use rpc::net::listen::{self, Phase};
use tokio::sync::{Semaphore, watch};
use tonic::{Status, codegen::BoxStream};

/// The limit for one service. A TiDB server opens two such streams, and each takes a few KiB.
const STREAMS_MAX: usize = 4096;

/// Limits the number of open streams, and ends them when the process shuts down. Clones share the
/// limit.
#[derive(Clone, Debug)]
pub(crate) struct IdleStreams {
    permits: Arc<Semaphore>,
    phase: watch::Receiver<Phase>,
}

impl IdleStreams {
    pub(crate) fn new(phase: watch::Receiver<Phase>) -> IdleStreams {
        IdleStreams { permits: Arc::new(Semaphore::new(STREAMS_MAX)), phase }
    }

    /// Returns `responses` as a stream that counts towards the limit until it is dropped.
    pub(crate) fn admit<T: Send + 'static>(
        &self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Result<BoxStream<T>, Status> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "cannot open the stream: {STREAMS_MAX} are already open; stop unused clients"
            ))
        })?;
        let counted = responses.inspect(move |_| {
            let _held = &permit;
        });
        Ok(listen::while_running(counted, &self.phase))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn streams_are_limited_and_end_at_shutdown() {
        let (phase, receiver) = watch::channel(Phase::Running);
        let streams = IdleStreams::new(receiver);
        let admit = || streams.admit::<()>(stream::pending());
        let mut open: Vec<_> = (0..STREAMS_MAX).map(|_| admit().unwrap()).collect();
        assert_eq!(admit().err().unwrap().code(), tonic::Code::ResourceExhausted);
        open.pop();
        let mut last = admit().unwrap();
        phase.send_replace(Phase::Draining);
        assert!(last.next().await.is_none());
    }
}
