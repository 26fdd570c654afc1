//! Large requests on their way in. A server has only so much memory for all of them: a message that finds no room is not read, and
//! HTTP/2 holds its sender up.
//!
//! Room is asked for once the length of a message is known, and kept until the message was dealt with. One that has room and does
//! not come would keep others waiting: its call ends.
//!
//! A message of many small fields takes far more memory decoded than on the wire, so it waits a second time before it is decoded.
//! So does a message of medium size, which is received without room: thousands of them may be under way at once.
//!
//! A stream that waits is not read any further. Nothing holds back unary calls in that way, so they are refused when too many
//! wait already ([`Backlog`]).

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

/// Messages of no more bytes are received without room: windows of HTTP/2 hold as much.
const SMALL: usize = 64 << 10;

/// A message with more fields is large, whatever its bytes.
const FEW_FIELDS: usize = 4096;

/// About the memory of a call without its message. Requests that take no more than this again are not counted.
const CALL_BYTES: usize = 8 << 10;

/// How long a message that has room may stand still.
const STILL_MAX: Duration = Duration::from_secs(10);

/// Room for one message, until this is dropped.
pub type Room = Box<dyn Any + Send + Sync>;

/// The wait for a [`Room`].
pub type Finding = Pin<Box<dyn Future<Output = Room> + Send>>;

/// What a message needs room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// To be received.
    Bytes(usize),
    /// To be decoded. The message holds the room for its bytes meanwhile, so the two must not share a bound.
    Fields(usize),
    /// The same for requests of medium size, which take so many bytes decoded.
    Medium(usize),
}

impl Need {
    /// What a field of a request takes beside its bytes: decoded, in stored form, and as a change.
    pub const FIELD_BYTES: usize = 256;

    /// The need of a message with so many `fields`, whose requests have `medium` as the sum of their [`medium_bytes`].
    pub(crate) fn to_decode(fields: usize, medium: usize) -> Option<Need> {
        match FEW_FIELDS < fields {
            true => Some(Need::Fields(fields)),
            false => (0 < medium).then_some(Need::Medium(medium)),
        }
    }
}

/// The memory of a decoded request beyond the room that it was received with; 0 if that is too little to be counted.
pub(crate) fn medium_bytes(length: usize, fields: usize) -> usize {
    let bytes = fields * Need::FIELD_BYTES + uncounted(length);
    if CALL_BYTES < bytes { bytes } else { 0 }
}

/// The bytes of a received message that no room covers.
fn uncounted(length: usize) -> usize {
    if length <= SMALL { length } else { 0 }
}

/// Bounds the memory of unary calls that wait for room. Clones share the bound.
#[derive(Clone, Debug)]
pub struct Backlog {
    free: Arc<Semaphore>,
    window: usize,
}

impl Backlog {
    /// A bound of `bytes_max`. HTTP/2 takes in `window` bytes of a message that nobody reads.
    pub fn new(bytes_max: usize, window: usize) -> Backlog {
        Backlog { free: Arc::new(Semaphore::new(bytes_max.min(Semaphore::MAX_PERMITS))), window }
    }
}

/// Waits for the room of a message of `length` bytes, unless it would have to wait in a `backlog` that is full.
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

/// A [`wait`] that is under way.
type Waiting = Pin<Box<dyn Future<Output = Result<Room, Status>> + Send>>;

/// Finds room for messages. Clones are the same; the default counts nothing.
#[derive(Clone, Default)]
pub struct Entering {
    find: Option<Arc<dyn Fn(Need) -> Finding + Send + Sync>>,
    backlog: Option<Backlog>,
}

impl Entering {
    /// Has each message that is not small wait for the room that `find` returns.
    pub fn counted<F>(
        backlog: Backlog,
        find: impl Fn(Need) -> F + Send + Sync + 'static,
    ) -> Entering
    where
        F: Future<Output = Room> + Send + 'static,
    {
        Entering { find: Some(Arc::new(move |need| Box::pin(find(need)))), backlog: Some(backlog) }
    }

    /// Room to decode the message of a unary call. `None`: it needs none.
    pub(crate) fn to_decode(&self, length: usize, fields: usize) -> Option<Waiting> {
        let need = Need::to_decode(fields, medium_bytes(length, fields))?;
        self.wait_for(need, uncounted(length))
    }

    fn wait_for(&self, need: Need, length: usize) -> Option<Waiting> {
        Some(Box::pin(wait(self.find.as_ref()?(need), length, self.backlog.clone())))
    }

    /// The request of a call with a stream of messages, which finds [`Rooms`] among its extensions.
    pub(crate) fn stream<B>(
        mut self,
        mut request: http::Request<B>,
        limit: usize,
    ) -> http::Request<StreamGate<B>> {
        // A refusal would end the stream for all of its callers.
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

/// Room for the messages of a stream.
#[derive(Clone, Default)]
pub struct Rooms {
    entering: Entering,
    /// That of the bytes of the message that the stream has given last.
    last: Arc<Mutex<Option<Room>>>,
}

impl Rooms {
    /// Room to decode the next part of `batch`. `None`: it needs none.
    pub fn for_part(&self, batch: &Batch) -> Option<Finding> {
        Some(self.entering.find.as_ref()?(batch.need_of_part()?))
    }

    /// Takes the room of the last message, to keep it until the message was dealt with. `None`: the message is small.
    pub fn take(&self) -> Option<Room> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn put(&self, room: Room) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(room);
    }
}

/// A body that is read only as far as there is room.
pub(crate) struct Gate<B> {
    body: B,
    entering: Entering,
    /// Longer messages are refused by whoever gets them, and need no room.
    limit: usize,
    /// What has come and was not passed on yet.
    piece: Bytes,
    prefix: [u8; PREFIX_BYTES],
    prefix_bytes: usize,
    /// Bytes of the present message that are still to be passed on.
    left: usize,
    finding: Option<Waiting>,
    room: Option<Room>,
    /// Runs out when a message that has room stands still.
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

    /// The room of the last message that needed some.
    pub(crate) fn into_room(self) -> Option<Room> {
        self.room
    }

    /// How much of the piece may be passed on: up to the end of the first prefix that announces a large message.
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
                // A unary call has its room still, and what follows its message is nobody's.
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
        "server is busy: too many requests wait for memory; send fewer at once, or raise memory.limit",
    )
}

fn stands_still() -> Status {
    Status::unavailable(format!(
        "no more of a large request has come for {} seconds, and others wait for its memory",
        STILL_MAX.as_secs()
    ))
}

/// The same for many messages: who takes one out also takes its room.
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

    /// A body whose pieces are there, and which then goes on for ever.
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

    /// Room that somebody gives by hand, and the lengths that were asked for.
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
        // However it is cut.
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
            assert_eq!(got.len(), small.len() + PREFIX_BYTES, "cut at {cut}");
            assert_eq!(asked.try_recv(), Ok(Need::Bytes(SMALL + 1)));
            assert!(rooms.take().is_none());
            let held = Arc::new(());
            give.send(Box::new(Arc::clone(&held))).unwrap();
            while let Some(piece) = next(&mut body) {
                got.extend_from_slice(&piece);
            }
            assert!(got == all && asked.is_empty(), "cut at {cut}");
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
            assert_eq!(held.strong_count(), 1, "the room is kept until the answer");
            Ok(tonic::Response::new(request.into_inner()))
        };
        let way = serve::Way { entering, ..Default::default() };
        let mut call = serve::unary(http::Request::new(body), way, method);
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
        assert!(entering.to_decode(1000, 5).is_none(), "small requests need no room");
        let at_once: Finding = Box::pin(async { Box::new(()) as Room });
        assert!(wait(at_once, SMALL, entering.backlog.clone()).await.is_ok());
        let mut stream = entering.clone().stream(http::Request::new(large()), 1 << 20).into_body();
        assert!(next(&mut stream).is_some() && next(&mut stream).is_none());

        drop(waiting);
        assert!(medium().as_mut().poll(&mut cx).is_pending(), "a cancelled call frees its place");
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
