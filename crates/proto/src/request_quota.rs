//! Memory admission control for incoming requests. A large message is not read until it has a
//! permit from the server's request quota. Until then, HTTP/2 flow control blocks the sender.
//!
//! This receive permit is requested once the length prefix has arrived, and is held until the
//! request has been handled. If the sender stalls while its message holds a permit, the call fails,
//! so that the permit does not block other requests.
//!
//! A message with many small fields takes far more memory when decoded than on the wire, so it also
//! needs a decode permit. Medium-sized messages need a decode permit too, because they are received
//! without a permit and thousands of them may be in flight.
//!
//! A stream that is waiting for a permit is not read any further, which applies backpressure. Unary
//! calls have no backpressure, so they are rejected when too many are already waiting (see
//! [`Backlog`]).

use std::{
    any::Any,
    fmt,
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body, Frame};
use tokio::{
    sync::Semaphore,
    time::{Instant, Sleep, sleep},
};
use tonic::{Status, codegen::StdError};
use types::sync::Mutex;

use crate::{Batch, wire::PREFIX_BYTES};

/// Messages up to this size are received without a permit, because the HTTP/2 window lets the
/// sender transmit that much anyway.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// A message with more fields than this needs a [`MemoryDemand::Fields`] permit, regardless of its
/// size in bytes.
const SMALL_FIELDS_MAX: usize = 4096;

/// The approximate memory overhead of a call, excluding its message. A request whose decoded size
/// does not exceed this needs no permit.
const CALL_BYTES: usize = 8 << 10;

/// How long a message that holds a permit may go without receiving data.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A memory reservation for one message, released on drop.
pub type Permit = Box<dyn Any + Send + Sync>;

/// A future that resolves to a [`Permit`].
pub type PermitFuture = Pin<Box<dyn Future<Output = Permit> + Send>>;

/// The memory that a message requests from the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryDemand {
    /// Memory to receive a message of this many bytes.
    Bytes(usize),
    /// Memory to decode a message with this many fields. The message may already hold a `Bytes`
    /// permit, so `Fields` and `Bytes` permits must come from separate quotas to avoid a deadlock.
    Fields(usize),
    /// Memory to decode one or more medium-sized requests. The value is their estimated total
    /// decoded size in bytes.
    Medium(usize),
}

impl MemoryDemand {
    /// The estimated memory per request field, in bytes. It covers the decoded field, its storage
    /// encoding and the resulting write operation.
    pub const FIELD_BYTES: usize = 256;

    /// Returns the memory demand for decoding a message with `fields` fields, or `None` if no
    /// permit is needed. `medium` is the sum of [`medium_bytes`] over the requests in the message.
    pub(crate) fn to_decode(fields: usize, medium: usize) -> Option<MemoryDemand> {
        if fields > SMALL_FIELDS_MAX {
            Some(MemoryDemand::Fields(fields))
        } else {
            (medium > 0).then_some(MemoryDemand::Medium(medium))
        }
    }
}

/// Estimates the memory that a decoded request uses beyond its receive permit. Returns 0 if the
/// estimate is at most [`CALL_BYTES`].
pub(crate) fn medium_bytes(length: usize, fields: usize) -> usize {
    let bytes = fields * MemoryDemand::FIELD_BYTES + unreserved_bytes(length);
    if bytes > CALL_BYTES { bytes } else { 0 }
}

/// Returns how many bytes of a message are not covered by a receive permit: all bytes of a small
/// message, and none of a large message.
fn unreserved_bytes(length: usize) -> usize {
    if length <= SMALL_BYTES_MAX { length } else { 0 }
}

/// The permits of a unary call. A request has this extension only if it needed a permit.
#[derive(Clone, Debug)]
pub struct CallPermits(Arc<std::sync::Mutex<[Option<Permit>; 2]>>);

impl CallPermits {
    pub(crate) fn attach<T>(
        request: &mut tonic::Request<T>,
        permits: [Option<Permit>; 2],
    ) -> Option<CallPermits> {
        if permits.iter().all(Option::is_none) {
            return None;
        }
        let permits = CallPermits(Arc::new(permits.into()));
        request.extensions_mut().insert(permits.clone());
        Some(permits)
    }

    /// Releases the permits, so that a long poll does not block other requests. The caller must
    /// bound its memory in another way.
    pub fn release(self) {
        *self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = [None, None];
    }
}

/// Bounds the memory of unary calls that are waiting for a permit. Clones share the same bound.
#[derive(Clone, Debug)]
pub struct Backlog {
    free: Arc<Semaphore>,
    window: usize,
}

impl Backlog {
    /// Creates a backlog of at most `bytes_max` bytes. `window` is the HTTP/2 stream window size,
    /// which limits how many bytes of an unread message are buffered.
    pub fn new(bytes_max: usize, window: usize) -> Backlog {
        Backlog { free: Arc::new(Semaphore::new(bytes_max.min(Semaphore::MAX_PERMITS))), window }
    }
}

/// Waits for the permit for a message of `length` bytes. Fails if the permit is not available
/// immediately and `backlog` is full.
async fn wait(
    mut pending: PermitFuture,
    length: usize,
    backlog: Option<Backlog>,
) -> Result<Permit, Status> {
    let Some(Backlog { free, window }) = backlog else { return Ok(pending.await) };
    if let Poll::Ready(permit) = poll_fn(|cx| Poll::Ready(pending.as_mut().poll(cx))).await {
        return Ok(permit);
    }
    let bytes = u32::try_from(CALL_BYTES + length.min(window)).unwrap_or(u32::MAX);
    let _slot = free.try_acquire_many(bytes).map_err(|_| backlog_full())?;
    Ok(pending.await)
}

/// A boxed [`wait`] future.
type PendingPermit = Pin<Box<dyn Future<Output = Result<Permit, Status>> + Send>>;

/// Acquires memory permits for incoming messages. Clones share the same quota. The default imposes
/// no limit.
#[derive(Clone, Default)]
pub struct RequestQuota {
    acquire: Option<Arc<dyn Fn(MemoryDemand) -> PermitFuture + Send + Sync>>,
    backlog: Option<Backlog>,
}

impl RequestQuota {
    /// Creates a quota that obtains its permits from `acquire`. Small messages need no permit.
    pub fn new<F>(
        backlog: Backlog,
        acquire: impl Fn(MemoryDemand) -> F + Send + Sync + 'static,
    ) -> RequestQuota
    where
        F: Future<Output = Permit> + Send + 'static,
    {
        RequestQuota {
            acquire: Some(Arc::new(move |demand| Box::pin(acquire(demand)))),
            backlog: Some(backlog),
        }
    }

    /// Returns a future for the permit to decode a unary request, or `None` if no permit is needed.
    pub(crate) fn to_decode(&self, length: usize, fields: usize) -> Option<PendingPermit> {
        let demand = MemoryDemand::to_decode(fields, medium_bytes(length, fields))?;
        self.wait_for(demand, unreserved_bytes(length))
    }

    fn wait_for(&self, demand: MemoryDemand, length: usize) -> Option<PendingPermit> {
        Some(Box::pin(wait(self.acquire.as_ref()?(demand), length, self.backlog.clone())))
    }

    /// Wraps the body of a streaming call to enforce the quota, and adds [`StreamPermits`] to the
    /// request's extensions.
    pub(crate) fn stream<B>(
        mut self,
        mut request: http::Request<B>,
        limit: usize,
    ) -> http::Request<StreamGate<B>> {
        // Streams bypass the backlog, because a rejection would close the stream for all callers
        // that share it.
        self.backlog = None;
        let permits = StreamPermits { quota: self.clone(), last: Arc::default() };
        if self.acquire.is_some() {
            request.extensions_mut().insert(permits.clone());
        }
        request.map(|body| StreamGate { gate: Gate::new(Box::pin(body), self, limit), permits })
    }
}

impl fmt::Debug for RequestQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RequestQuota").field(&self.acquire.is_some()).finish()
    }
}

/// Gives a stream handler access to the permits for its messages.
#[derive(Clone, Default)]
pub struct StreamPermits {
    quota: RequestQuota,
    /// The receive permit of the last message that the stream yielded.
    last: Arc<Mutex<Option<Permit>>>,
}

impl StreamPermits {
    /// Returns a future for the permit to decode the next part of `batch`, or `None` if no permit
    /// is needed.
    pub fn for_part(&self, batch: &Batch) -> Option<PermitFuture> {
        Some(self.quota.acquire.as_ref()?(batch.next_part_demand()?))
    }

    /// Takes the receive permit of the last message, or returns `None` if the message was small.
    /// The caller holds the permit until it has handled the message.
    pub fn take(&self) -> Option<Permit> {
        self.last.lock().take()
    }

    fn put(&self, permit: Permit) {
        *self.last.lock() = Some(permit);
    }
}

/// A request body that pauses after the length prefix of each large message until the quota grants
/// a permit.
pub(crate) struct Gate<B> {
    body: B,
    quota: RequestQuota,
    /// The maximum message size. Longer messages need no permit, because the reader rejects them.
    limit: usize,
    /// Data that has been received but not yet yielded to the reader.
    chunk: Bytes,
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    /// The number of bytes of the current message that have not yet been yielded to the reader.
    remaining: usize,
    pending: Option<PendingPermit>,
    permit: Option<Permit>,
    /// Fires if a message that holds a permit stalls.
    stall_timer: Option<Pin<Box<Sleep>>>,
}

impl<B> Gate<B> {
    pub(crate) fn new(body: B, quota: RequestQuota, limit: usize) -> Gate<B> {
        Gate {
            body,
            quota,
            limit,
            chunk: Bytes::new(),
            prefix: [0; PREFIX_BYTES],
            prefix_bytes: 0,
            remaining: 0,
            pending: None,
            permit: None,
            stall_timer: None,
        }
    }

    /// Returns the permit of the last message that needed one.
    pub(crate) fn into_permit(self) -> Option<Permit> {
        self.permit
    }

    /// Returns how many buffered bytes can be yielded to the reader now. Stops after the length
    /// prefix of the next large message, and requests a permit for that message.
    fn readable_len(&mut self) -> usize {
        if self.quota.acquire.is_none() {
            return self.chunk.len();
        }

        let mut at = 0;
        while at < self.chunk.len() {
            // Skip over the body of the current message.
            if self.remaining > 0 {
                let part = self.remaining.min(self.chunk.len() - at);
                self.remaining -= part;
                at += part;
                if self.remaining == 0 {
                    self.stall_timer = None;
                }
                continue;
            }

            // Collect the next message's length prefix, which may span chunks.
            self.prefix[self.prefix_bytes] = self.chunk[at];
            self.prefix_bytes += 1;
            at += 1;
            if self.prefix_bytes == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                self.prefix_bytes = 0;
                self.remaining = u32::from_be_bytes(length) as usize;

                // Only a unary call can still hold a permit here. Its reader discards any data
                // after the first message, so no second permit is needed.
                if (SMALL_BYTES_MAX + 1..=self.limit).contains(&self.remaining)
                    && self.permit.is_none()
                {
                    self.pending =
                        self.quota.wait_for(MemoryDemand::Bytes(self.remaining), self.remaining);
                    break;
                }
            }
        }
        at
    }
}

impl<B> Body for Gate<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;

        // Read nothing more until the requested permit is granted.
        if let Some(pending) = &mut this.pending {
            let result = ready!(pending.as_mut().poll(cx));
            this.pending = None;
            this.permit = Some(result?);
            this.stall_timer = Some(Box::pin(sleep(STALL_TIMEOUT)));
        }

        if this.chunk.is_empty() {
            let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
                if let Some(stall_timer) = &mut this.stall_timer
                    && stall_timer.as_mut().poll(cx).is_ready()
                {
                    return Poll::Ready(Some(Err(stalled())));
                }
                return Poll::Pending;
            };
            let Some(frame) = frame else { return Poll::Ready(None) };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;

            match frame.into_data() {
                Ok(chunk) => this.chunk = chunk,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            if let Some(stall_timer) = &mut this.stall_timer {
                stall_timer.as_mut().reset(Instant::now() + STALL_TIMEOUT);
            }
        }

        let readable_len = this.readable_len();
        Poll::Ready(Some(Ok(Frame::data(this.chunk.split_to(readable_len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.chunk.is_empty() && self.pending.is_none() && self.body.is_end_stream()
    }
}

fn backlog_full() -> Status {
    Status::unavailable(
        "server is busy: too many requests are waiting for memory; reduce concurrency or raise \
         memory.limit",
    )
}

fn stalled() -> Status {
    Status::unavailable(format!(
        "large request stalled: no data received for {} seconds while it held request memory",
        STALL_TIMEOUT.as_secs()
    ))
}

/// A [`Gate`] for streaming calls. It moves each message's permit to [`StreamPermits`], so that the
/// stream handler can take the permit.
pub(crate) struct StreamGate<B> {
    gate: Gate<Pin<Box<B>>>,
    permits: StreamPermits,
}

impl<B> Body for StreamGate<B>
where
    B: Body<Data = Bytes>,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.gate).poll_frame(cx));
        if let Some(permit) = self.gate.permit.take() {
            self.permits.put(permit);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.gate.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, convert::Infallible, task::Waker};

    use tokio::sync::mpsc;

    use super::*;
    use crate::{Wire as _, kvrpcpb::BatchGetRequest, serve, unary::OneMessage};

    /// A body that yields the given chunks and then stays pending forever.
    struct Chunks(VecDeque<Bytes>);

    impl Body for Chunks {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            match self.0.pop_front() {
                Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None => Poll::Pending,
            }
        }
    }

    fn message(length: usize) -> Vec<u8> {
        let prefix = u32::try_from(length).unwrap().to_be_bytes();
        [&[0][..], &prefix, &vec![7; length]].concat()
    }

    /// Returns a quota that the test controls, a sender for granting permits, and a receiver that
    /// reports each memory demand.
    fn manual_quota()
    -> (RequestQuota, mpsc::UnboundedSender<Permit>, mpsc::UnboundedReceiver<MemoryDemand>) {
        let (grant, permits) = mpsc::unbounded_channel::<Permit>();
        let (demand_tx, demands) = mpsc::unbounded_channel();
        let permits = Arc::new(tokio::sync::Mutex::new(permits));
        let quota = RequestQuota::new(
            Backlog::new(2 * (CALL_BYTES + SMALL_BYTES_MAX), SMALL_BYTES_MAX),
            move |demand| {
                demand_tx.send(demand).unwrap();
                let permits = Arc::clone(&permits);
                async move { permits.lock().await.recv().await.unwrap() }
            },
        );
        (quota, grant, demands)
    }

    fn next<B: Body<Data = Bytes, Error = Status> + Unpin>(body: &mut B) -> Option<Bytes> {
        let mut cx = Context::from_waker(Waker::noop());
        match Pin::new(body).poll_frame(&mut cx) {
            Poll::Ready(frame) => Some(frame.unwrap().unwrap().into_data().unwrap()),
            Poll::Pending => None,
        }
    }

    #[tokio::test]
    async fn large_message_is_not_read_without_permit() {
        let small = message(10);
        let large = message(SMALL_BYTES_MAX + 1);
        let input = [&small[..], &large, &small].concat();

        // Split the data into two chunks at various offsets.
        for split in [1, 12, 15, 17, 20, 21, 1000, input.len() - 3] {
            let (quota, grant, mut demands) = manual_quota();
            let chunks = [&input[..split], &input[split..]].map(Bytes::copy_from_slice);
            let request = http::Request::new(Chunks(chunks.into()));
            let request = quota.stream(request, 1 << 20);
            let permits = request.extensions().get::<StreamPermits>().unwrap().clone();
            let mut body = request.into_body();

            let mut received = Vec::new();
            while let Some(chunk) = next(&mut body) {
                received.extend_from_slice(&chunk);
            }
            assert_eq!(received.len(), small.len() + PREFIX_BYTES, "split at {split}");
            assert_eq!(demands.try_recv(), Ok(MemoryDemand::Bytes(SMALL_BYTES_MAX + 1)));
            assert!(permits.take().is_none());

            let permit_token = Arc::new(());
            grant.send(Box::new(Arc::clone(&permit_token))).unwrap();
            while let Some(chunk) = next(&mut body) {
                received.extend_from_slice(&chunk);
            }
            assert!(received == input && demands.is_empty(), "split at {split}");

            let permit = permits.take();
            assert!(permit.is_some() && Arc::strong_count(&permit_token) == 2);
            drop(permit);
            assert_eq!(Arc::strong_count(&permit_token), 1);
        }
    }

    #[tokio::test]
    async fn many_field_request_is_not_decoded_without_permit() {
        let (quota, grant, mut demands) = manual_quota();
        let get = BatchGetRequest { keys: vec!["k".into(); 10_000], ..Default::default() };
        let body = OneMessage { message: Some(get.frame()), rest: None, trailers: None };
        let permit = Arc::new(());
        let service = Arc::new(Arc::downgrade(&permit));
        let options = serve::ServerOptions { request_quota: quota, ..Default::default() };
        let request = http::Request::new(tonic::body::Body::new(body));
        let mut call = serve::unary(request, &options, &service, |permit, request| {
            Box::pin(async move {
                let request = serve::decode::<BatchGetRequest>(request)?;
                assert_eq!(permit.strong_count(), 1, "permit should be held until the response");
                Ok(serve::encode(tonic::Response::new(request.into_inner())))
            })
        });

        assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(demands.try_recv(), Ok(MemoryDemand::Fields(10_000)));
        grant.send(Box::new(permit)).unwrap();
        assert!(!call.await.unwrap().headers().contains_key("grpc-status"));
    }

    #[tokio::test]
    async fn full_backlog_rejects_unary_calls_but_not_streams() {
        let (quota, _grant, _demands) = manual_quota();
        let mut cx = Context::from_waker(Waker::noop());
        let large = || Chunks([message(4 * SMALL_BYTES_MAX).into()].into());
        let mut waiting = Gate::new(large(), quota.clone(), 1 << 20);
        while next(&mut waiting).is_some() {}
        let medium = || quota.to_decode(SMALL_BYTES_MAX, 2).unwrap();
        let mut second = medium();
        assert!(second.as_mut().poll(&mut cx).is_pending());

        assert_eq!(medium().await.unwrap_err().code(), tonic::Code::Unavailable);
        assert!(quota.to_decode(1000, 5).is_none(), "small requests should need no permit");
        let granted: PermitFuture = Box::pin(async { Box::new(()) as Permit });
        assert!(wait(granted, SMALL_BYTES_MAX, quota.backlog.clone()).await.is_ok());
        let mut stream = quota.clone().stream(http::Request::new(large()), 1 << 20).into_body();
        assert!(next(&mut stream).is_some() && next(&mut stream).is_none());

        drop(waiting);
        assert!(
            medium().as_mut().poll(&mut cx).is_pending(),
            "cancelled call should free its backlog slot"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_message_with_permit_times_out() {
        let (quota, grant, _demands) = manual_quota();
        let body = Chunks([Bytes::from(message(SMALL_BYTES_MAX + 1)).slice(..100)].into());
        let mut gate = Gate::new(body, quota, 1 << 20);
        assert_eq!(next(&mut gate).unwrap().len(), PREFIX_BYTES);
        grant.send(Box::new(())).unwrap();
        assert_eq!(next(&mut gate).unwrap().len(), 100 - PREFIX_BYTES);
        let frame = std::future::poll_fn(|cx| Pin::new(&mut gate).poll_frame(cx)).await;
        assert_eq!(frame.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
    }
}
