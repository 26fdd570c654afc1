//! BatchCommands: many commands over one stream, answered in any order. The fast path of the product.
//!
//! The stream of answers is a state machine that the connection polls: it takes a batch off the wire, answers point
//! gets in place from one snapshot, and keeps writes as futures until the store has them on disk. Nothing is spawned
//! and no channel is crossed per command. One slow command holds up no other: it is one of the futures.
//!
//! Invariant: every command gets exactly one answer with its id, also an unknown one; an error of a command is an answer
//! and never ends the stream. A message that is no batch at all does, with a status, after all that came before it.
//!
//! Answers leave as soon as there are any. One message has [`limits::STREAM_ANSWERS_MAX`] of them at most, and no more
//! once it has [`limits::STREAM_ANSWER_BYTES_MAX`]: clients refuse messages that are too large, however small each
//! answer is.
//!
//! A message with very many keys is decoded in parts ([`Batch`]), each when there is memory for it. Later messages do
//! not wait for it.
//!
//! When [`limits::STREAM_COMMANDS_MAX`] commands are under way, the next ones are answered that the store is busy. They
//! are not left on the wire: HTTP/2 takes many small frames that nobody reads for an attack, and closes the connection.

use std::{
    fmt,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use prost::Message as _;
use proto::{
    Batch, Part, Room, Rooms,
    kvrpcpb::{self, HealthFeedback},
    tikvpb::{
        BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse,
        batch_commands_request::request::Cmd as Command,
        batch_commands_response::{Response, response::Cmd as Reply},
    },
};
use rpc::{auth::StreamRights, methods::KvMethod};
use storage::{Error, View};
use tonic::Status;
use types::{RegionError, limits};

use super::unsupported;
use crate::kv::{KvService, errors::Answer, feedback};

type Requests = BoxStream<'static, Result<Batch, Status>>;
type Pending = Pin<Box<dyn Future<Output = (u64, Reply)> + Send>>;

/// The answers of one BatchCommands stream.
pub(crate) struct BatchCommands {
    /// Every command that may have to wait keeps one.
    kv: Arc<KvService>,
    requests: Requests,
    /// What each message takes of the memory for requests, until all its commands are answered.
    rooms: Rooms,
    /// `None`: the client may do everything.
    rights: Option<StreamRights>,
    /// Messages that wait for room to decode their next part.
    undecoded: FuturesUnordered<BoxFuture<'static, (Message, Room)>>,
    /// The client has closed its side, the connection broke, or the process drains.
    ended: bool,
    /// Why nothing more can be read: a message that can't be decoded or is too large. Said after all answers.
    broken: Option<Status>,
    /// Commands that wait for the disk or for a read pool.
    pending: FuturesUnordered<Pending>,
    ready: Answers,
    /// When the client is told next how the store is.
    feedback_at: Duration,
}

/// What is left of a message, and the room of its bytes.
struct Message {
    batch: Batch,
    room: Option<Arc<Room>>,
}

/// Answers that have not left yet.
#[derive(Default)]
struct Answers {
    ids: Vec<u64>,
    replies: Vec<Response>,
    /// Of the values in them, about.
    bytes: usize,
    /// Goes with them.
    feedback: Option<HealthFeedback>,
}

impl Answers {
    fn push(&mut self, id: u64, reply: Option<Reply>) {
        self.bytes += reply.as_ref().map_or(0, size);
        self.ids.push(id);
        self.replies.push(Response { cmd: reply });
    }

    fn is_full(&self) -> bool {
        self.ids.len() >= limits::STREAM_ANSWERS_MAX || self.is_large()
    }

    fn is_large(&self) -> bool {
        self.bytes >= limits::STREAM_ANSWER_BYTES_MAX
    }

    fn take(&mut self) -> Option<BatchCommandsResponse> {
        if self.ids.is_empty() {
            return None;
        }
        self.bytes = 0;
        let capacity = self.ids.len();
        Some(BatchCommandsResponse {
            request_ids: std::mem::replace(&mut self.ids, Vec::with_capacity(capacity)),
            responses: std::mem::replace(&mut self.replies, Vec::with_capacity(capacity)),
            health_feedback: self.feedback.take(),
            ..BatchCommandsResponse::default()
        })
    }
}

/// Bytes of an answer that may have many.
fn size(reply: &Reply) -> usize {
    match reply {
        Reply::RawGet(reply) => reply.value.len(),
        Reply::Get(reply) => reply.value.len(),
        Reply::RawBatchGet(reply) => reply.encoded_len(),
        Reply::RawScan(reply) => reply.encoded_len(),
        Reply::RawBatchScan(reply) => reply.encoded_len(),
        Reply::BatchGet(reply) => reply.encoded_len(),
        Reply::Scan(reply) => reply.encoded_len(),
        Reply::ScanLock(reply) => reply.encoded_len(),
        Reply::PessimisticLock(reply) => reply.encoded_len(),
        Reply::Coprocessor(reply) => reply.data.len(),
        _ => 0,
    }
}

impl BatchCommands {
    /// Answers `requests` from `kv`. Ends when they end and all are answered.
    pub(crate) fn new(
        kv: KvService,
        requests: Requests,
        rooms: Rooms,
        rights: Option<StreamRights>,
    ) -> BatchCommands {
        BatchCommands {
            kv: Arc::new(kv),
            requests,
            rooms,
            rights,
            undecoded: FuturesUnordered::new(),
            ended: false,
            broken: None,
            pending: FuturesUnordered::new(),
            ready: Answers::default(),
            feedback_at: Duration::ZERO,
        }
    }

    /// Reads no more messages. What is under way is still answered, also if the connection is gone and nobody listens.
    fn break_off(&mut self, status: Status) {
        self.ended = true;
        self.broken.get_or_insert(status);
    }

    /// Whether another message is taken off the wire now.
    fn reads(&self) -> bool {
        !self.ended
            && !self.ready.is_full()
            && self.undecoded.len() < limits::STREAM_MESSAGES_WAITING_MAX
    }

    /// Starts the parts of a message until one has to wait for memory. `granted` is the room that the first one has waited for.
    fn on_message(
        &mut self,
        mut message: Message,
        mut granted: Option<Room>,
        cx: &mut Context<'_>,
    ) {
        while !message.batch.is_empty() {
            let mut room = message.room.clone();
            if let Some(granted) = granted.take() {
                room = Some(Arc::new(Box::new((room, granted))));
            } else if let Some(finding) = self.rooms.for_part(&message.batch) {
                return self.undecoded.push(Box::pin(async move { (message, finding.await) }));
            }
            let started = message.batch.take_part().and_then(|part| self.on_part(part, &room, cx));
            if let Err(status) = started {
                return self.break_off(status);
            }
        }
    }

    /// Starts the commands of a part, if the client may send them.
    fn on_part(
        &mut self,
        part: Part,
        room: &Option<Arc<Room>>,
        cx: &mut Context<'_>,
    ) -> Result<(), Status> {
        match part {
            Part::Commands(batch) => {
                self.rights.as_ref().map_or(Ok(()), |rights| rights.check(&batch))?;
                self.on_batch(batch, room, cx);
            }
            Part::Refused { id, request, reason } => {
                let started =
                    self.start(id, request.cmd, room, Some(Error::InvalidRequest(reason)));
                self.track(id, started, cx);
            }
        }
        Ok(())
    }

    /// Answers what can be answered at once, and starts the rest.
    fn on_batch(
        &mut self,
        batch: BatchCommandsRequest,
        room: &Option<Arc<Room>>,
        cx: &mut Context<'_>,
    ) {
        let (began, mut gets) = (self.kv.times().now(), 0);
        let view = self.view_for_gets(&batch);
        if self.feedback_at <= began {
            self.feedback_at = began + feedback::INTERVAL;
            self.ready.feedback = Some(self.kv.health());
        }
        let mut ids = batch.request_ids.into_iter();
        for request in batch.requests {
            // A batch with fewer ids than requests is malformed; what has no id can't be answered.
            let Some(id) = ids.next() else { break };
            match request.cmd {
                Some(Command::RawGet(get)) if !self.ready.is_large() => {
                    match view.as_ref().and_then(|view| self.kv.raw_get_in(view, &get)) {
                        Some(reply) => {
                            self.ready.push(id, Some(Reply::RawGet(reply)));
                            gets += 1;
                        }
                        // The leader has to be asked first, or there has to be room for a large value.
                        None => self.begin(id, Some(Command::RawGet(get)), room, cx),
                    }
                }
                // Clients take note of what goes with the answers.
                Some(Command::GetHealthFeedback(_)) => {
                    let health_feedback = Some(self.kv.health());
                    self.ready.feedback = health_feedback;
                    let answer = kvrpcpb::GetHealthFeedbackResponse {
                        health_feedback,
                        ..Default::default()
                    };
                    self.ready.push(id, Some(Reply::GetHealthFeedback(answer)));
                }
                command => self.begin(id, command, room, cx),
            }
        }
        if gets > 0 {
            self.kv.times().record(KvMethod::RawGet, began, gets);
        }
    }

    /// One view for all raw gets of a batch, taken after every one of them has arrived. `None` if there are none, or if the
    /// store has failed: each get then reports that itself.
    fn view_for_gets(&self, batch: &BatchCommandsRequest) -> Option<View> {
        let keys = batch.requests.iter().filter_map(|request| match &request.cmd {
            Some(Command::RawGet(get)) => Some(&get.key[..]),
            _ => None,
        });
        let mut keys = keys.peekable();
        keys.peek()?;
        let view = self.kv.view().ok()?;
        view.raw_prefetch(keys);
        Some(view)
    }

    /// Starts a command, unless too many are under way.
    fn begin(
        &mut self,
        id: u64,
        command: Option<Command>,
        room: &Option<Arc<Room>>,
        cx: &mut Context<'_>,
    ) {
        let refusal = (limits::STREAM_COMMANDS_MAX <= self.pending.len()).then(too_many);
        let started = self.start(id, command, room, refusal);
        self.track(id, started, cx);
    }

    /// Keeps a command only if it has to wait: reads mostly do not.
    fn track(&mut self, id: u64, started: Started, cx: &mut Context<'_>) {
        match started {
            Started::Answered(reply) => self.ready.push(id, reply),
            // What is ready is to leave first.
            Started::Pending(future) if self.ready.is_large() => self.pending.push(future),
            Started::Pending(mut future) => match future.as_mut().poll(cx) {
                Poll::Ready((id, reply)) => self.ready.push(id, Some(reply)),
                Poll::Pending => self.pending.push(future),
            },
        }
    }

    /// Starts one command, or answers it with `refusal`.
    fn start(
        &self,
        id: u64,
        command: Option<Command>,
        room: &Option<Arc<Room>>,
        refusal: Option<Error>,
    ) -> Started {
        macro_rules! dispatch {
            ($($role:ident $method:ident $(as $wire:literal)?: $handler:ident($request:ident) -> $response:ident $(, batch $command:ident)?;)*) => {
                match command {
                    $($(Some(Command::$command(request)) => {
                        if let Some(refusal) = &refusal {
                            return Started::Answered(Some(Reply::$command(Answer::failed(refusal))));
                        }
                        let (kv, room) = (Arc::clone(&self.kv), room.clone());
                        Started::Pending(Box::pin(async move {
                            let answer = pin!(kv.$handler(request));
                            let answer = kv.times().timed(KvMethod::$method, answer).await;
                            let reply = Reply::$command(kv.redacted(answer));
                            drop(room);
                            (id, reply)
                        }))
                    })?)*
                    Some(Command::Empty(request)) => {
                        let response = BatchCommandsEmptyResponse { test_id: request.test_id };
                        Started::Answered(Some(Reply::Empty(response)))
                    }
                    Some(command) => Started::Answered(unsupported::refuse(&command)),
                    // An unknown command gets an empty response, so that the client does not wait for it.
                    None => Started::Answered(None),
                }
            };
        }
        rpc::kv_methods!(dispatch)
    }
}

/// What is answered to a command when too many are under way.
fn too_many() -> Error {
    let reason = "too many commands of this stream are under way".to_owned();
    RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER }.into()
}

/// What became of a command.
enum Started {
    /// Its answer; `None` is the answer to a command that this server does not know.
    Answered(Option<Reply>),
    /// It may have to wait for the disk or for a read pool.
    Pending(Pending),
}

impl Stream for BatchCommands {
    type Item = Result<BatchCommandsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let mut moved = false;
            if !this.undecoded.is_empty()
                && let Poll::Ready(Some((message, room))) = this.undecoded.poll_next_unpin(cx)
            {
                this.on_message(message, Some(room), cx);
                moved = true;
            }
            while this.reads() {
                match this.requests.poll_next_unpin(cx) {
                    Poll::Ready(Some(Ok(batch))) => {
                        let room = this.rooms.take().map(Arc::new);
                        this.on_message(Message { batch, room }, None, cx);
                    }
                    Poll::Ready(Some(Err(status))) => this.break_off(status),
                    Poll::Ready(None) => this.ended = true,
                    Poll::Pending => break,
                }
                moved = true;
            }
            while !this.ready.is_full() {
                match this.pending.poll_next_unpin(cx) {
                    Poll::Ready(Some((id, reply))) => this.ready.push(id, Some(reply)),
                    Poll::Ready(None) | Poll::Pending => break,
                }
                moved = true;
            }
            if let Some(answers) = this.ready.take() {
                return Poll::Ready(Some(Ok(answers)));
            }
            if this.ended && this.pending.is_empty() && this.undecoded.is_empty() {
                return Poll::Ready(this.broken.take().map(Err));
            }
            // Commands that were just started have been polled above and wake this task; nothing moved: wait.
            if !moved {
                return Poll::Pending;
            }
        }
    }
}

impl fmt::Debug for BatchCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchCommands")
            .field("ended", &self.ended)
            .field("pending", &self.pending.len())
            .finish()
    }
}
