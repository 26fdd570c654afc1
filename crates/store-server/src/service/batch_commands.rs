//! The BatchCommands RPC, which multiplexes many commands over one stream and responds in any
//! order. This RPC is the main fast path for clients.
//!
//! The response stream is a state machine that the connection polls. It reads a batch, serves point
//! gets inline from one snapshot, and keeps each write as a future until the write is durable.
//! Commands need neither their own task nor a channel. Each command is an independent future, so a
//! slow command does not block the others.
//!
//! Invariant: every command, even an unknown command, gets exactly one response with its ID. A
//! command's error is returned in its response and never ends the stream. A message that cannot be
//! decoded does end the stream with a gRPC status, after all earlier commands have received their
//! responses.
//!
//! Responses are sent as soon as they are ready. A response message is full once it has
//! [`limits::STREAM_RESPONSES_MAX`] responses or [`limits::STREAM_RESPONSE_BYTES_MAX`] bytes. The
//! byte limit is needed because clients reject oversized messages, no matter how small the
//! individual responses are.
//!
//! A request message with a very large number of keys is decoded in parts ([`Batch`]). Each part
//! waits for memory quota, and later messages are processed in the meantime.
//!
//! A busy stream yields its thread after each [`TimeSlice`], so that it cannot delay other
//! connections. It also reads ahead of the commands that it starts. Their waiting time is then
//! known, and admission control can shed them if the thread does not keep up.
//!
//! Once [`limits::STREAM_COMMANDS_MAX`] commands are in flight, further commands are rejected with
//! `ServerIsBusy`. The store cannot apply backpressure by leaving commands unread, because the
//! HTTP/2 layer treats many small unread frames as an attack and closes the connection.

use std::{
    collections::VecDeque,
    fmt,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use prost::Message as _;
use proto::{
    Batch, Part, Permit, StreamPermits,
    kvrpcpb::{self, HealthFeedback},
    tikvpb::{
        BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse,
        batch_commands_request::request::Cmd as Command,
        batch_commands_response::{Response, response::Cmd as Reply},
    },
};
use rpc::{auth::StreamAuthorizer, methods::KvMethod};
use storage::{Error, View};
use store_control::admission::{Caller, Kind, LONG_WAIT, Lane, Work};
use tonic::Status;
use types::{RegionError, limits};

use super::{outcome::Outcome, time_slice::TimeSlice};
use crate::kv::{KvService, call::Call, errors::ErrorResponse, feedback, request::KvRequest};

/// The size of the messages that a stream reads ahead. It holds about 10,000 reads.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;

type Requests = BoxStream<'static, Result<Batch, Status>>;
type Pending = Pin<Box<dyn Future<Output = (u64, Reply)> + Send>>;

/// The response stream of one BatchCommands call.
pub(crate) struct BatchCommands {
    /// The key-value service, shared with the future of each pending command.
    kv: Arc<KvService>,
    requests: Requests,
    /// The source of request memory permits. A message holds its permit until all of its commands
    /// have completed.
    permits: StreamPermits,
    /// The authorizer for the client's commands, or `None` if roles are not enforced.
    authorizer: Option<StreamAuthorizer>,
    /// Whether the client has asked to fail fast in all its commands.
    fails_fast: bool,
    /// Messages that have been read ahead, and their memory.
    backlog: VecDeque<Message>,
    backlog_bytes: usize,
    /// The arrival time of the message whose commands are being started.
    arrival: Duration,
    slice: TimeSlice,
    /// Messages that are waiting for a memory permit to decode their next part.
    undecoded: FuturesUnordered<BoxFuture<'static, (Message, Permit)>>,
    /// Set when the client has closed its side, the connection has failed, or the process is
    /// draining.
    ended: bool,
    /// The error that ended the request stream, for example because of a malformed or oversized
    /// message. The error is sent after all responses.
    error: Option<Status>,
    /// Commands that are waiting for the disk or the read pool.
    pending: FuturesUnordered<Pending>,
    ready: ResponseBuffer,
    /// The time at which the next health feedback is due.
    feedback_at: Duration,
}

/// The undecoded remainder of a request message, and the memory permit for the encoded message.
struct Message {
    batch: Batch,
    permit: Option<Arc<Permit>>,
    arrival: Duration,
}

impl Message {
    fn bytes(&self) -> usize {
        size_of::<Message>() + self.batch.len()
    }
}

/// Responses that are ready to be sent.
#[derive(Default)]
struct ResponseBuffer {
    ids: Vec<u64>,
    replies: Vec<Response>,
    /// The approximate size of the responses' payloads.
    bytes: usize,
    /// Health feedback to attach to the next message.
    feedback: Option<HealthFeedback>,
}

impl ResponseBuffer {
    fn push(&mut self, id: u64, reply: Option<Reply>) {
        self.bytes += reply.as_ref().map_or(0, size);
        self.ids.push(id);
        self.replies.push(Response { cmd: reply });
    }

    fn is_full(&self) -> bool {
        self.ids.len() >= limits::STREAM_RESPONSES_MAX || self.is_large()
    }

    fn is_large(&self) -> bool {
        self.bytes >= limits::STREAM_RESPONSE_BYTES_MAX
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

/// Returns the approximate size of a response, or 0 for response types that are always small.
fn size(reply: &Reply) -> usize {
    match reply {
        Reply::RawGet(reply) => reply.value.len(),
        Reply::Get(reply) => reply.value.len(),
        Reply::RawBatchGet(reply) => reply.encoded_len(),
        Reply::RawScan(reply) => reply.encoded_len(),
        Reply::RawBatchScan(reply) => reply.encoded_len(),
        Reply::BatchGet(reply) => reply.encoded_len(),
        Reply::BufferBatchGet(reply) => reply.encoded_len(),
        Reply::Scan(reply) => reply.encoded_len(),
        Reply::ScanLock(reply) => reply.encoded_len(),
        Reply::PessimisticLock(reply) => reply.encoded_len(),
        Reply::Coprocessor(reply) => reply.data.len(),
        _ => 0,
    }
}

impl BatchCommands {
    /// Creates a response stream that serves `requests` from `kv`. The stream ends once `requests`
    /// has ended and all responses have been sent.
    pub(crate) fn new(
        kv: KvService,
        requests: Requests,
        permits: StreamPermits,
        authorizer: Option<StreamAuthorizer>,
        fails_fast: bool,
    ) -> BatchCommands {
        BatchCommands {
            kv: Arc::new(kv),
            requests,
            permits,
            authorizer,
            fails_fast,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            arrival: Duration::ZERO,
            slice: TimeSlice::default(),
            undecoded: FuturesUnordered::new(),
            ended: false,
            error: None,
            pending: FuturesUnordered::new(),
            ready: ResponseBuffer::default(),
            feedback_at: Duration::ZERO,
        }
    }

    /// Stops reading requests because of an error. In-flight commands still run to completion, even
    /// if the client has disconnected.
    fn abort(&mut self, status: Status) {
        self.ended = true;
        self.error.get_or_insert(status);
    }

    /// Moves the messages that have arrived to the backlog.
    fn read_ahead(&mut self, now: Duration, cx: &mut Context<'_>) {
        while !self.ended && self.can_start() && self.backlog_bytes < READ_AHEAD_BYTES_MAX {
            match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(batch))) => {
                    let permit = self.permits.take().map(Arc::new);
                    let message = Message { batch, permit, arrival: now };
                    self.backlog_bytes += message.bytes();
                    self.backlog.push_back(message);
                }
                Poll::Ready(Some(Err(status))) => self.abort(status),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => break,
            }
        }
    }

    /// Returns true if the commands of another message may start now.
    fn can_start(&self) -> bool {
        !self.ready.is_full() && self.undecoded.len() < limits::STREAM_MESSAGES_WAITING_MAX
    }

    /// Describes a command of the current message.
    fn call(&self, method: KvMethod, request: &dyn KvRequest) -> Call {
        let mut call = self.kv.call(method, request, self.arrival);
        call.is_backlogged =
            self.backlog.back().is_some_and(|last| last.arrival >= self.arrival + LONG_WAIT);
        if self.fails_fast {
            call.work.caller = Caller::FailFast;
        }
        call
    }

    /// Decodes a message part by part and starts its commands. Stops at a part that has to wait for
    /// memory, and queues the rest of the message. When the message is resumed, `granted` is the
    /// permit for that part.
    fn on_message(
        &mut self,
        mut message: Message,
        mut granted: Option<Permit>,
        cx: &mut Context<'_>,
    ) {
        self.arrival = message.arrival;
        while !message.batch.is_empty() {
            let mut permit = message.permit.clone();
            if let Some(granted) = granted.take() {
                permit = Some(Arc::new(Box::new((permit, granted))));
            } else if let Some(acquire) = self.permits.for_part(&message.batch) {
                return self.undecoded.push(Box::pin(async move { (message, acquire.await) }));
            }
            let started =
                message.batch.take_part().and_then(|part| self.on_part(part, &permit, cx));
            if let Err(status) = started {
                // No message after a malformed or forbidden one may take effect.
                self.backlog.clear();
                return self.abort(status);
            }
        }
    }

    /// Checks the client's permissions and starts the commands in one part of a message.
    fn on_part(
        &mut self,
        part: Part,
        permit: &Option<Arc<Permit>>,
        cx: &mut Context<'_>,
    ) -> Result<(), Status> {
        match part {
            Part::Commands(batch) => {
                self.authorizer.as_ref().map_or(Ok(()), |authorizer| authorizer.check(&batch))?;
                self.on_batch(batch, permit, cx);
            }
            Part::Rejected { id, request, reason } => {
                let started =
                    self.start(id, request.cmd, permit, Some(Error::InvalidRequest(reason)));
                self.track(id, started, cx);
            }
        }
        Ok(())
    }

    /// Responds inline to raw gets and health feedback requests where possible, and starts all
    /// other commands.
    fn on_batch(
        &mut self,
        batch: BatchCommandsRequest,
        permit: &Option<Arc<Permit>>,
        cx: &mut Context<'_>,
    ) {
        let now = self.kv.latency().now();
        let mut gets = 0;
        let view = self.view_for_gets(&batch);

        if now >= self.feedback_at {
            self.feedback_at = now + feedback::INTERVAL;
            self.ready.feedback = Some(self.kv.health());
        }

        let mut ids = batch.request_ids.into_iter();
        for request in batch.requests {
            // A batch with fewer IDs than requests is malformed. Skip the requests without an ID,
            // which cannot get a response.
            let Some(id) = ids.next() else { break };
            match request.cmd {
                Some(Command::RawGet(get)) if !self.ready.is_large() => {
                    match view.as_ref().and_then(|view| self.kv.try_raw_get(view, &get)) {
                        Some(reply) => {
                            self.kv.on_inline_get(&get, &reply, now);
                            self.kv.latency().count_errors(&reply);
                            self.ready.push(id, Some(Reply::RawGet(reply)));
                            gets += 1;
                        }
                        // The get has to wait, for example for a ReadIndex or for memory quota.
                        None => self.start_or_reject(id, Some(Command::RawGet(get)), permit, cx),
                    }
                }
                // Also attach the feedback to the enclosing `BatchCommandsResponse`, because
                // clients read the feedback from there.
                Some(Command::GetHealthFeedback(_)) => {
                    let health_feedback = Some(self.kv.health());
                    self.ready.feedback = health_feedback;
                    let response = kvrpcpb::GetHealthFeedbackResponse {
                        health_feedback,
                        ..Default::default()
                    };
                    self.ready.push(id, Some(Reply::GetHealthFeedback(response)));
                }
                command => self.start_or_reject(id, command, permit, cx),
            }
        }

        if gets > 0 {
            self.kv.latency().record(KvMethod::RawGet, now, gets);
            let admission = self.kv.reads().admission();
            if admission.is_active() {
                admission.observe(&mut Work { cost: gets, ..admission.work(Kind::New) });
            }
        }
    }

    /// Returns a single view for all raw gets in a batch. The view is valid for every get, because
    /// it is taken after the batch has arrived.
    ///
    /// Returns `None` if the batch has no raw gets or the store has failed. If the store has
    /// failed, each get reports the error itself.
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

    /// Starts a command, or rejects it if too many commands are in flight.
    fn start_or_reject(
        &mut self,
        id: u64,
        command: Option<Command>,
        permit: &Option<Arc<Permit>>,
        cx: &mut Context<'_>,
    ) {
        let rejection = (self.pending.len() >= limits::STREAM_COMMANDS_MAX).then(too_many_commands);
        let started = self.start(id, command, permit, rejection);
        self.track(id, started, cx);
    }

    /// Polls a started read once, and adds it to `pending` only if it has to wait. Most reads
    /// complete immediately.
    fn track(&mut self, id: u64, started: Started, cx: &mut Context<'_>) {
        match started {
            Started::Completed(reply) => self.ready.push(id, reply),
            // The response buffer is full. Defer this command, so that the buffered responses are
            // sent first.
            Started::Pending(_, future) if self.ready.is_large() => self.pending.push(future),
            // A write nearly always waits, and `pending` would poll it a second time.
            Started::Pending(Lane::Write, future) => self.pending.push(future),
            Started::Pending(_, mut future) => match future.as_mut().poll(cx) {
                Poll::Ready((id, reply)) => self.ready.push(id, Some(reply)),
                Poll::Pending => self.pending.push(future),
            },
        }
    }

    /// Advances the pending commands, and collects their responses. Returns true if there were any.
    fn poll_pending(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.ready.ids.len();
        while !self.ready.is_full()
            && let Poll::Ready(Some((id, reply))) = self.pending.poll_next_unpin(cx)
        {
            self.ready.push(id, Some(reply));
        }
        self.ready.ids.len() > before
    }

    /// Starts one command. If `rejection` is set, responds with that error instead.
    fn start(
        &self,
        id: u64,
        command: Option<Command>,
        permit: &Option<Arc<Permit>>,
        rejection: Option<Error>,
    ) -> Started {
        macro_rules! dispatch {
            ($($role:ident $method:ident $(as $wire:literal)?: $handler:ident($request:ident) -> $response:ident $(, batch $command:ident)?;)*) => {
                match command {
                    $($(Some(Command::$command(request)) => {
                        if let Some(rejection) = rejection {
                            let mut response = ErrorResponse::failed(&rejection);
                            self.kv.latency().count_errors(&response);
                            Outcome::expose_error(&mut response);
                            return Started::Completed(Some(Reply::$command(response)));
                        }

                        let call = self.call(KvMethod::$method, &request);
                        let kv = Arc::clone(&self.kv);
                        let permit = permit.clone();
                        Started::Pending(call.lane, Box::pin(async move {
                            let response = kv.serve(&call, pin!(kv.$handler(request))).await;
                            let reply = Reply::$command(kv.redacted(response));
                            drop(permit);
                            (id, reply)
                        }))
                    })?)*
                    Some(Command::Empty(request)) => {
                        let response = BatchCommandsEmptyResponse { test_id: request.test_id };
                        Started::Completed(Some(Reply::Empty(response)))
                    }
                    // Send an empty response to an unknown command, so that the client does not
                    // wait forever.
                    Some(_) | None => Started::Completed(None),
                }
            };
        }
        rpc::kv_methods!(dispatch)
    }
}

/// Returns the error for a command that exceeds the stream's in-flight limit.
fn too_many_commands() -> Error {
    let reason = "too many commands in flight on this stream".to_owned();
    RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER }.into()
}

/// The result of starting a command.
enum Started {
    /// The command has completed. `None` is the empty response to an unknown command.
    Completed(Option<Reply>),
    /// The command may have to wait for the disk or the read pool.
    Pending(Lane, Pending),
}

impl Stream for BatchCommands {
    type Item = Result<BatchCommandsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let now = this.kv.latency().now();
            let slice_end = ready!(this.slice.poll_end(now, cx));
            let mut progressed = false;

            // Resume a message that was waiting to be decoded.
            if !this.undecoded.is_empty()
                && let Poll::Ready(Some((message, permit))) = this.undecoded.poll_next_unpin(cx)
            {
                this.on_message(message, Some(permit), cx);
                progressed = true;
            }

            // Start new requests.
            this.read_ahead(now, cx);
            while this.can_start()
                && let Some(message) = this.backlog.pop_front()
            {
                this.backlog_bytes -= message.bytes();
                this.on_message(message, None, cx);
                this.poll_pending(cx);
                progressed = true;
                if this.backlog.is_empty() || this.kv.latency().now() > slice_end {
                    break;
                }
            }

            progressed |= this.poll_pending(cx);
            if let Some(responses) = this.ready.take() {
                return Poll::Ready(Some(Ok(responses)));
            }
            let has_messages = !this.backlog.is_empty() || !this.undecoded.is_empty();
            if this.ended && this.pending.is_empty() && !has_messages {
                return Poll::Ready(this.error.take().map(Err));
            }
            // If nothing made progress, every pending future has registered this task's waker, so
            // returning `Pending` is safe.
            if !progressed {
                this.slice.on_idle();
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
