//! Memory admission control for incoming requests. A large message is not read until it has a
//! permit from the server's request quota. Until then, HTTP/2 flow control blocks the sender.
//!
//! The permit is requested once the length prefix has arrived, and is held until the request has
//! been handled. If a message has a permit but its data stalls, the call fails, because it would
//! block other requests.
//!
//! A message with many small fields takes far more memory when decoded than on the wire, so it
//! needs a second permit before it is decoded. Medium-sized messages need that permit too: they are
//! received without one, and thousands of them may be in flight.
//!
//! A waiting stream is not read any further, which applies backpressure. Unary calls have no such
//! backpressure, so they are rejected when too many are already waiting (see [`Backlog`]).

use std::{
    any::Any,
    fmt,
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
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

use crate::{Batch, wire::PREFIX_BYTES};

/// Messages up to this size are received without a permit, because the HTTP/2 window buffers that
/// much anyway.
const SMALL: usize = 64 << 10;

/// A message with more fields than this is treated as large, regardless of its size.
const FEW_FIELDS: usize = 4096;

/// The approximate memory of a call, excluding its message. A decoded request up to this size needs
/// no permit.
const CALL_BYTES: usize = 8 << 10;

/// How long a message that holds a permit may go without receiving data.
const STILL_MAX: Duration = Duration::from_secs(10);

/// A memory reservation for one message, released on drop.
pub type Room = Box<dyn Any + Send + Sync>;

/// A future that resolves to a [`Permit`].
pub type Finding = Pin<Box<dyn Future<Output = Room> + Send>>;

/// The memory that a message requests from the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Memory to receive a message of this many bytes.
    Bytes(usize),
    /// Memory to decode a message with this many fields. The message already holds its `Bytes`
    /// permit, so the two must come from separate quotas to avoid a deadlock.
    Fields(usize),
    /// Memory to decode medium-sized requests that take this many bytes in total when decoded.
    Medium(usize),
}

impl Need {
    /// The memory overhead per request field, covering its decoded form, its stored form and the
    /// resulting modification.
    pub const FIELD_BYTES: usize = 256;

    /// Returns the demand for decoding a message with `fields` fields, if it needs a permit.
    /// `medium` is the sum of [`medium_bytes`] over its requests.
    pub(crate) fn to_decode(fields: usize, medium: usize) -> Option<Need> {
        match FEW_FIELDS < fields {
            true => Some(Need::Fields(fields)),
            false => (0 < medium).then_some(Need::Medium(medium)),
        }
    }
}

/// Returns the memory of a decoded request that its receive permit does not cover, or 0 if that is
/// negligible.
pub(crate) fn medium_bytes(length: usize, fields: usize) -> usize {
    let bytes = fields * Need::FIELD_BYTES + uncounted(length);
    if CALL_BYTES < bytes { bytes } else { 0 }
}

/// Returns the number of bytes of a message that were received without a permit.
fn uncounted(length: usize) -> usize {
    if length <= SMALL { length } else { 0 }
}

/// Bounds the memory of unary calls that are waiting for a permit. Clones share the same bound.
#[derive(Clone, Debug)]
pub struct Backlog {
    free: Arc<Semaphore>,
    window: usize,
}

impl Backlog {
    /// Creates a backlog of at most `bytes_max` bytes. `window` is the HTTP/2 stream window, i.e.
    /// how much of an unread message is buffered.
    pub fn new(bytes_max: usize, window: usize) -> Backlog {
        Backlog { free: Arc::new(Semaphore::new(bytes_max.min(Semaphore::MAX_PERMITS))), window }
    }
}

/// Waits for the permit for a message of `length` bytes. Fails if the permit is not available
/// immediately and `backlog` is full.
async fn wait(
    mut finding: Finding,
    length: usize,
    backlog: Option<Backlog>,
) -> Result<Room, Status> {
    let Some(Backlog { free, window }) = backlog else { return Ok(finding.await) };
    if let Poll::Ready(room) = poll_fn(|cx| Poll::Ready(finding.as_mut().poll(cx))).await {
        return Ok(room);
    }
    let bytes = u32::try_from(CALL_BYTES + length.min(window)).unwrap_or(u32::MAX);
    let _place = free.try_acquire_many(bytes).map_err(|_| too_many_wait())?;
    Ok(finding.await)
}

/// A boxed [`wait`] future.
type Waiting = Pin<Box<dyn Future<Output = Result<Room, Status>> + Send>>;

/// Acquires memory permits for incoming messages. Clones share the same quota. The default imposes
/// no limit.
#[derive(Clone, Default)]
pub struct Entering {
    find: Option<Arc<dyn Fn(Need) -> Finding + Send + Sync>>,
    backlog: Option<Backlog>,
}

impl Entering {
    /// Creates a quota that makes all but small messages wait for a permit from `acquire`.
    pub fn counted<F>(
        backlog: Backlog,
        find: impl Fn(Need) -> F + Send + Sync + 'static,
    ) -> Entering
    where
        F: Future<Output = Room> + Send + 'static,
    {
        Entering { find: Some(Arc::new(move |need| Box::pin(find(need)))), backlog: Some(backlog) }
    }

    /// Returns a future for the permit to decode a unary request, or `None` if no permit is needed.
    pub(crate) fn to_decode(&self, length: usize, fields: usize) -> Option<Waiting> {
        let need = Need::to_decode(fields, medium_bytes(length, fields))?;
        self.wait_for(need, uncounted(length))
    }

    fn wait_for(&self, need: Need, length: usize) -> Option<Waiting> {
        Some(Box::pin(wait(self.find.as_ref()?(need), length, self.backlog.clone())))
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
        let rooms = Rooms { entering: self.clone(), last: Arc::default() };
        if self.find.is_some() {
            request.extensions_mut().insert(rooms.clone());
        }
        request.map(|body| StreamGate { gate: Gate::new(Box::pin(body), self, limit), rooms })
    }
}

impl fmt::Debug for Entering {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Entering").field(&self.find.is_some()).finish()
    }
}

/// Gives a stream handler access to the permits for its messages.
#[derive(Clone, Default)]
pub struct Rooms {
    entering: Entering,
    /// The receive permit of the last message that the stream yielded.
    last: Arc<Mutex<Option<Room>>>,
}

impl Rooms {
    /// Returns a future for the permit to decode the next part of `batch`, or `None` if no permit
    /// is needed.
    pub fn for_part(&self, batch: &Batch) -> Option<Finding> {
        Some(self.entering.find.as_ref()?(batch.need_of_part()?))
    }

    /// Takes the receive permit of the last message, or returns `None` if the message was small.
    /// The caller holds the permit until it has handled the message.
    pub fn take(&self) -> Option<Room> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn put(&self, room: Room) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(room);
    }
}

/// A request body that pauses before each large message until it has a permit.
pub(crate) struct Gate<B> {
    body: B,
    entering: Entering,
    /// The maximum message size. Longer messages need no permit, because the reader rejects them.
    limit: usize,
    /// Data that has been received but not yet passed on.
    piece: Bytes,
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    /// The number of bytes of the current message that have not been passed on yet.
    left: usize,
    finding: Option<Waiting>,
    room: Option<Room>,
    /// Fires if a message that holds a permit stalls.
    patience: Option<Pin<Box<Sleep>>>,
}

impl<B> Gate<B> {
    pub(crate) fn new(body: B, entering: Entering, limit: usize) -> Gate<B> {
        Gate {
            body,
            entering,
            limit,
            piece: Bytes::new(),
            prefix: [0; PREFIX_BYTES],
            prefix_bytes: 0,
            left: 0,
            finding: None,
            room: None,
            patience: None,
        }
    }

    /// Returns the permit of the last message that needed one.
    pub(crate) fn into_room(self) -> Option<Room> {
        self.room
    }

    /// Returns how many buffered bytes can be passed on. Stops after the first length prefix of a
    /// large message, and starts waiting for its permit.
    fn passes(&mut self) -> usize {
        if self.entering.find.is_none() {
            return self.piece.len();
        }
        let mut at = 0;
        while at < self.piece.len() {
            if 0 < self.left {
                let part = self.left.min(self.piece.len() - at);
                (self.left, at) = (self.left - part, at + part);
                if self.left == 0 {
                    self.patience = None;
                }
                continue;
            }
            self.prefix[self.prefix_bytes] = self.piece[at];
            (self.prefix_bytes, at) = (self.prefix_bytes + 1, at + 1);
            if self.prefix_bytes == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                (self.prefix_bytes, self.left) = (0, u32::from_be_bytes(length) as usize);
                // If a permit is still held, this is a unary call, and any data after its message
                // is discarded.
                if (SMALL + 1..=self.limit).contains(&self.left) && self.room.is_none() {
                    self.finding = self.entering.wait_for(Need::Bytes(self.left), self.left);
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
        if let Some(finding) = &mut this.finding {
            let found = ready!(finding.as_mut().poll(cx));
            this.finding = None;
            this.room = Some(found?);
            this.patience = Some(Box::pin(sleep(STILL_MAX)));
        }
        if this.piece.is_empty() {
            let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
                let patience = this.patience.as_mut().map(|patience| patience.as_mut().poll(cx));
                return match patience {
                    Some(Poll::Ready(())) => Poll::Ready(Some(Err(stands_still()))),
                    Some(Poll::Pending) | None => Poll::Pending,
                };
            };
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(piece))) => this.piece = piece,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(Status::from_error(error.into()))));
                }
                None => return Poll::Ready(None),
            }
            if let Some(patience) = &mut this.patience {
                patience.as_mut().reset(Instant::now() + STILL_MAX);
            }
        }
        let passes = this.passes();
        Poll::Ready(Some(Ok(Frame::data(this.piece.split_to(passes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.piece.is_empty() && self.finding.is_none() && self.body.is_end_stream()
    }
}

fn too_many_wait() -> Status {
    Status::unavailable(
        "server is busy: too many requests are waiting for memory; reduce concurrency or raise memory.limit",
    )
}

fn stands_still() -> Status {
    Status::unavailable(format!(
        "large request stalled: no data received for {} seconds while it held request memory",
        STILL_MAX.as_secs()
    ))
}

/// A [`Gate`] for streaming calls. It moves each message's permit to [`StreamPermits`], where the
/// handler takes it.
pub(crate) struct StreamGate<B> {
    gate: Gate<Pin<Box<B>>>,
    rooms: Rooms,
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
        if let Some(room) = self.gate.room.take() {
            self.rooms.put(room);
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
    struct Pieces(VecDeque<Bytes>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            match self.0.pop_front() {
                Some(piece) => Poll::Ready(Some(Ok(Frame::data(piece)))),
                None => Poll::Pending,
            }
        }
    }

    fn message(length: usize) -> Vec<u8> {
        let prefix = u32::try_from(length).unwrap().to_be_bytes();
        [&[0][..], &prefix, &vec![7; length]].concat()
    }

    /// Returns a quota that the test controls, a sender for granting permits, and a receiver of the
    /// requested demands.
    fn by_hand() -> (Entering, mpsc::UnboundedSender<Room>, mpsc::UnboundedReceiver<Need>) {
        let (give, rooms) = mpsc::unbounded_channel::<Room>();
        let (ask, asked) = mpsc::unbounded_channel();
        let rooms = Arc::new(tokio::sync::Mutex::new(rooms));
        let entering =
            Entering::counted(Backlog::new(2 * (CALL_BYTES + SMALL), SMALL), move |need| {
                ask.send(need).unwrap();
                let rooms = Arc::clone(&rooms);
                async move { rooms.lock().await.recv().await.unwrap() }
            });
        (entering, give, asked)
    }

    fn next<B: Body<Data = Bytes, Error = Status> + Unpin>(body: &mut B) -> Option<Bytes> {
        let mut cx = Context::from_waker(Waker::noop());
        match Pin::new(body).poll_frame(&mut cx) {
            Poll::Ready(frame) => Some(frame.unwrap().unwrap().into_data().unwrap()),
            Poll::Pending => None,
        }
    }

    #[tokio::test]
    async fn a_large_message_is_not_read_before_there_is_room() {
        let (small, large) = (message(10), message(SMALL + 1));
        let all = [&small[..], &large, &small].concat();
        // Split the data into two chunks at various offsets.
        for cut in [1, 12, 15, 17, 20, 21, 1000, all.len() - 3] {
            let (entering, give, mut asked) = by_hand();
            let pieces = [&all[..cut], &all[cut..]].map(Bytes::copy_from_slice);
            let request = http::Request::new(Pieces(pieces.into()));
            let request = entering.stream(request, 1 << 20);
            let rooms = request.extensions().get::<Rooms>().unwrap().clone();
            let (mut body, mut got) = (request.into_body(), Vec::new());
            while let Some(piece) = next(&mut body) {
                got.extend_from_slice(&piece);
            }
            assert_eq!(got.len(), small.len() + PREFIX_BYTES, "split at {cut}");
            assert_eq!(asked.try_recv(), Ok(Need::Bytes(SMALL + 1)));
            assert!(rooms.take().is_none());
            let held = Arc::new(());
            give.send(Box::new(Arc::clone(&held))).unwrap();
            while let Some(piece) = next(&mut body) {
                got.extend_from_slice(&piece);
            }
            assert!(got == all && asked.is_empty(), "split at {cut}");
            let room = rooms.take();
            assert!(room.is_some() && Arc::strong_count(&held) == 2);
            drop(room);
            assert_eq!(Arc::strong_count(&held), 1);
        }
    }

    #[tokio::test]
    async fn a_request_of_many_fields_is_not_decoded_before_there_is_room() {
        let (entering, give, mut asked) = by_hand();
        let get = BatchGetRequest { keys: vec!["k".into(); 10_000], ..Default::default() };
        let body = OneMessage { message: Some(get.frame()), rest: None, trailers: None };
        let room = Arc::new(());
        let held = Arc::downgrade(&room);
        let method = move |request: tonic::Request<BatchGetRequest>| async move {
            assert_eq!(held.strong_count(), 1, "permit should be held until the response");
            Ok(tonic::Response::new(request.into_inner()))
        };
        let options = serve::ServerOptions { entering, ..Default::default() };
        let mut call = serve::unary(http::Request::new(body), options, method);
        assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(asked.try_recv(), Ok(Need::Fields(10_000)));
        give.send(Box::new(room)).unwrap();
        assert!(!call.await.unwrap().headers().contains_key("grpc-status"));
    }

    #[tokio::test]
    async fn a_full_backlog_refuses_unary_calls_that_would_wait_and_no_stream() {
        let (entering, _give, _asked) = by_hand();
        let mut cx = Context::from_waker(Waker::noop());
        let large = || Pieces([message(4 * SMALL).into()].into());
        let mut waiting = Gate::new(large(), entering.clone(), 1 << 20);
        while next(&mut waiting).is_some() {}
        let medium = || entering.to_decode(SMALL, 2).unwrap();
        let mut second = medium();
        assert!(second.as_mut().poll(&mut cx).is_pending());

        assert_eq!(medium().await.unwrap_err().code(), tonic::Code::Unavailable);
        assert!(entering.to_decode(1000, 5).is_none(), "small requests should need no permit");
        let at_once: Finding = Box::pin(async { Box::new(()) as Room });
        assert!(wait(at_once, SMALL, entering.backlog.clone()).await.is_ok());
        let mut stream = entering.clone().stream(http::Request::new(large()), 1 << 20).into_body();
        assert!(next(&mut stream).is_some() && next(&mut stream).is_none());

        drop(waiting);
        assert!(medium().as_mut().poll(&mut cx).is_pending(), "cancelled call should free its backlog slot");
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_has_room_and_does_not_come_is_given_up() {
        let (entering, give, _asked) = by_hand();
        let body = Pieces([Bytes::from(message(SMALL + 1)).slice(..100)].into());
        let mut gate = Gate::new(body, entering, 1 << 20);
        assert_eq!(next(&mut gate).unwrap().len(), PREFIX_BYTES);
        give.send(Box::new(())).unwrap();
        assert_eq!(next(&mut gate).unwrap().len(), 100 - PREFIX_BYTES);
        let frame = std::future::poll_fn(|cx| Pin::new(&mut gate).poll_frame(cx)).await;
        assert_eq!(frame.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
    }
}
