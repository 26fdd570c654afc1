//! The state machine that runs one user operation, from its first request to its result.
//!
//! A call is split into sub-requests, each of which targets one region. At any time a sub-request
//! is either queued, in flight to a store, in flight to the scheduler, or backing off. The driver
//! ([`Call::step`]) must respond to every output except `Done` with exactly one input. The call
//! ends when no sub-request is left.
//!
//! Invariants:
//! 1. A write that may have been executed is retried only if both its [`Effect`] and the caller's
//!    options allow it. If the retry fails in any way, the result is [`Error::Undetermined`],
//!    because the first attempt may still take effect.
//! 2. No sub-request outlives the call's deadline. A backoff that would end after the deadline is
//!    not started.
//! 3. After `Done` there are no more outputs, and inputs are ignored.
//!
//! Retrying an idempotent write is not linearizable. The first attempt may be delayed and take
//! effect after the retry has succeeded, overwriting a value that another client wrote in between.
//! TiKV's own clients accept this risk. Use [`AmbiguousWrites::Report`] to avoid it.

use std::{collections::VecDeque, fmt, time::Duration};

use types::{Bytes, Code, KeyRange, RegionError, key::display, limits};

use crate::{
    Error, KeyLayout, RegionCache,
    backoff::{Backoff, Obstacle, splitmix64},
    raw::{self, Anchor, Merge},
    region_cache::Located,
    request::{Answer, Effect, Failure, Question, Reply, Request, RouteReply, StoreError, Target},
    txn::{
        command::Command,
        plan::{self, About},
    },
};

/// How to handle an idempotent write that was sent but received no response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AmbiguousWrites {
    /// Retry the write.
    #[default]
    Retry,
    /// Return [`Error::Undetermined`]. Use this when the history must be linearizable, for example
    /// for a checker.
    Report,
}

/// The timeouts and retry policy of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOptions {
    /// The timeout for the whole call, including retries.
    pub timeout: Duration,
    /// The timeout for a single request to a store, after which the request counts as failed and
    /// may be retried.
    pub attempt: Duration,
    /// How to handle an idempotent write that received no response.
    pub ambiguous_writes: AmbiguousWrites,
}

impl Default for CallOptions {
    fn default() -> CallOptions {
        CallOptions {
            timeout: Duration::from_secs(10),
            attempt: Duration::from_secs(5),
            ambiguous_writes: AmbiguousWrites::default(),
        }
    }
}

/// Identifies the sub-request of a call that an input or output refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PieceId(usize);

/// An event that the driver passes to [`Call::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts the call. Must be the first input, and must be passed only once.
    Start,
    /// A store responded to [`Output::Send`].
    Reply(PieceId, Reply),
    /// An [`Output::Send`] request could not be sent or received no response.
    Failed(PieceId, Failure),
    /// The result of an [`Output::Ask`] query to the scheduler.
    Route(PieceId, RouteReply),
    /// An [`Output::Wait`] timer expired.
    Timer(PieceId),
}

/// An action that the driver must perform for a [`Call`].
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a request to a store. Report [`Failure::NoAnswer`] if there is no response within
    /// `timeout`.
    Send {
        /// The sub-request id to pass back with the result.
        piece: PieceId,
        /// The destination store and region.
        target: Target,
        /// The request to send.
        request: Request,
        /// How long to wait for the response.
        timeout: Duration,
    },
    /// Query the scheduler for a route. Report an error if there is no response within `timeout`.
    Ask {
        /// The sub-request id to pass back with the result.
        piece: PieceId,
        /// The route query to send.
        question: Question,
        /// How long to wait for the response.
        timeout: Duration,
    },
    /// Start a timer, and pass [`Input::Timer`] when it expires.
    Wait {
        /// The sub-request id to pass back when the timer expires.
        piece: PieceId,
        /// How long to wait.
        duration: Duration,
    },
    /// The call has finished with this result.
    Done(Result<Answer, Error>),
}

/// A request for one region, together with its retry state.
#[derive(Debug)]
struct Piece {
    /// The remaining work, expressed in request keys.
    request: Request,
    /// The in-flight request and its target, if any.
    sent: Option<Sent>,
    /// The maximum number of pairs per scan request.
    page: usize,
    backoff: Backoff,
    /// The first error, which is reported if the call times out.
    first_error: Option<Error>,
    /// Set, with the reason, if an earlier attempt of this write may have been executed.
    maybe_executed: Option<String>,
    /// Whether a store may have received an earlier attempt.
    is_retry: bool,
    /// The number of route queries since the last send. See `ROUTE_QUERIES_MAX`.
    questions: u32,
    /// The most recent route query.
    asked: Option<Question>,
}

#[derive(Debug)]
struct Sent {
    request: Request,
    target: Target,
}

/// The maximum number of consecutive route queries before backing off. Resolving a region, its
/// leader's store and the store's address can take three queries, and the region may change in the
/// meantime.
const QUESTIONS_MAX: u32 = 6;

impl Piece {
    fn new(request: Request, seed: u64) -> Piece {
        Piece {
            request,
            sent: None,
            page: limits::CLIENT_SCAN_PAGE,
            backoff: Backoff::new(seed),
            first_error: None,
            maybe_executed: None,
            is_retry: false,
            questions: 0,
            asked: None,
        }
    }

    /// Creates a sub-request for keys split off from this batch. It inherits this sub-request's
    /// retry history.
    fn rest(&mut self, request: Request) -> Piece {
        Piece {
            first_error: self.first_error.clone(),
            maybe_executed: self.maybe_executed.clone(),
            is_retry: self.is_retry,
            ..Piece::new(request, self.backoff.fork())
        }
    }
}

/// The state machine for one user operation.
#[derive(Debug)]
pub struct Call {
    layout: KeyLayout,
    options: CallOptions,
    operation: Operation,
    effect: Effect,
    /// The user's request. Taken when the call starts.
    request: Option<Request>,
    started: Duration,
    deadline: Duration,
    /// The in-flight sub-requests, indexed by `SubRequestId`. Free slots are reused.
    pieces: Vec<Option<Piece>>,
    under_way: usize,
    queue: VecDeque<Piece>,
    merge: Merge,
    random: u64,
    done: bool,
}

impl Call {
    /// Creates a call for `request`, which contains user keys. `seed` only affects backoff jitter.
    pub fn new(request: Request, layout: KeyLayout, options: CallOptions, seed: u64) -> Call {
        Call {
            layout,
            options,
            operation: Operation::of(&request),
            effect: request.effect(),
            merge: Merge::new(&request),
            request: Some(request),
            started: Duration::ZERO,
            deadline: Duration::ZERO,
            pieces: Vec::new(),
            under_way: 0,
            queue: VecDeque::new(),
            random: seed,
            done: false,
        }
    }

    /// Processes `input` at the monotonic time `now`, and appends the resulting actions to
    /// `outputs`.
    pub fn step(
        &mut self,
        now: Duration,
        input: Input,
        cache: &mut RegionCache,
        outputs: &mut Vec<Output>,
    ) {
        if self.done {
            return;
        }
        let mut turn = Turn { now, cache, outputs };
        let result = match input {
            Input::Start => self.on_start(now),
            Input::Reply(id, reply) => self.on_reply(id, reply, &mut turn),
            Input::Failed(id, failure) => self.on_failure(id, failure, &mut turn),
            Input::Route(id, reply) => self.on_route(id, reply, &mut turn),
            Input::Timer(id) => self.place(id, &mut turn),
        };
        if let Err(error) = result.and_then(|()| self.fill(&mut turn)) {
            return self.finish(Err(error), outputs);
        }
        if self.under_way == 0 {
            let who = "this client".to_owned();
            let answer =
                self.merge.finish().ok_or(Error::BadAnswer { who, what: "the call finished without a result".to_owned() });
            self.finish(answer, outputs);
        }
    }

    fn finish(&mut self, result: Result<Answer, Error>, outputs: &mut Vec<Output>) {
        self.done = true;
        self.pieces.clear();
        self.queue.clear();
        outputs.push(Output::Done(result));
    }

    fn on_start(&mut self, now: Duration) -> Result<(), Error> {
        let Some(request) = self.request.take() else { return Ok(()) };
        self.started = now;
        self.deadline = now.saturating_add(self.options.timeout);
        for request in raw::prepare(request, self.layout)? {
            let seed = splitmix64(&mut self.random);
            self.queue.push_back(Piece::new(request, seed));
        }
        Ok(())
    }

    /// Dispatches queued sub-requests, up to the concurrency limit.
    fn fill(&mut self, turn: &mut Turn<'_>) -> Result<(), Error> {
        while self.under_way < limits::CLIENT_REQUESTS_MAX {
            let Some(piece) = self.queue.pop_front() else { break };
            let slot = self.pieces.iter().position(Option::is_none).unwrap_or_else(|| {
                self.pieces.push(None);
                self.pieces.len() - 1
            });
            self.pieces[slot] = Some(piece);
            self.under_way += 1;
            self.place(PieceId(slot), turn)?;
        }
        Ok(())
    }

    /// Sends a sub-request to its region, or queries the scheduler if the route is not cached.
    fn place(&mut self, id: PieceId, turn: &mut Turn<'_>) -> Result<(), Error> {
        let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) else { return Ok(()) };
        let left = self.deadline.saturating_sub(turn.now);
        if left.is_zero() {
            return Err(self.give_up(id, turn.now));
        }

        let located = match raw::anchor(&piece.request) {
            Anchor::At(key) => turn.cache.locate(&self.layout.region_key(&key)),
            Anchor::Before(end) if end.is_empty() => turn.cache.locate_before(&[]),
            Anchor::Before(end) => turn.cache.locate_before(&self.layout.region_key(&end)),
        };
        let location = match located {
            Located::At(location) => location,
            Located::Ask(_) if piece.questions >= QUESTIONS_MAX => {
                piece.questions = 0;
                let message = "inconsistent region routes".to_owned();
                let error = Error::Scheduler { code: Code::RegionNotFound, message };
                return self.wait(id, Obstacle::Scheduler, Duration::ZERO, error, turn);
            }
            Located::Ask(question) => {
                piece.questions += 1;
                let question = match question {
                    // The same query did not help last time, so the region that started at `end` no
                    // longer exists. Look up the region that contains `end` instead.
                    Question::RegionBefore(end)
                        if piece.asked == Some(Question::RegionBefore(end.clone())) =>
                    {
                        Question::RegionOf(end)
                    }
                    other => other,
                };
                piece.asked = Some(question.clone());
                turn.outputs.push(Output::Ask { piece: id, question, timeout: left });
                return Ok(());
            }
        };

        let fitted = raw::fit(&piece.request, &location.range, piece.page, self.layout);
        let (mut part, rest) = match fitted {
            Ok(fitted) => fitted,
            Err(error) => return Err(self.failed(id, error)),
        };
        if let Some(rest) = rest {
            let rest = piece.rest(rest);
            piece.request = part.clone();
            self.queue.push_front(rest);
        }
        let timeout = left.min(self.options.attempt);
        if let Request::Txn(command) = &mut part {
            plan::limit_wait(command, timeout / 2);
            if piece.is_retry {
                plan::mark_retry(command);
            }
        }
        let mut target = location.target;
        target.context.api_version = self.layout.api_version();
        piece.questions = 0;
        piece.sent = Some(Sent { request: part.clone(), target: target.clone() });
        turn.outputs.push(Output::Send { piece: id, target, request: part, timeout });
        Ok(())
    }

    fn on_reply(&mut self, id: PieceId, reply: Reply, turn: &mut Turn<'_>) -> Result<(), Error> {
        let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) else { return Ok(()) };
        let Some(sent) = piece.sent.take() else { return Ok(()) };
        let answer = match reply {
            Ok(answer) => answer,
            Err(error) => return self.on_store_error(id, &sent, error, turn),
        };
        match self.merge.absorb(&piece.request, &sent.request, answer, self.layout) {
            Err(what) => self.on_store_error(id, &sent, StoreError::Nonsense(what), turn),
            Ok(next) => {
                if piece.first_error.is_some() {
                    turn.cache.confirm(sent.target.context.region_id, sent.target.store);
                }
                match next {
                    // The range operation made progress, so reset the retry state for its next
                    // step.
                    Some(request) => {
                        *piece =
                            Piece { page: piece.page, ..Piece::new(request, piece.backoff.fork()) };
                        self.place(id, turn)
                    }
                    None => {
                        self.pieces[id.0] = None;
                        self.under_way -= 1;
                        Ok(())
                    }
                }
            }
        }
    }

    fn on_store_error(
        &mut self,
        id: PieceId,
        sent: &Sent,
        error: StoreError,
        turn: &mut Turn<'_>,
    ) -> Result<(), Error> {
        let error = match error {
            StoreError::Region(error) => error,
            StoreError::NotNow(reason) => {
                let error = Error::refused(Code::ServerIsBusy, reason);
                return self.wait(id, Obstacle::NoLeader, Duration::ZERO, error, turn);
            }
            StoreError::Refused { code: Code::InvalidRequest, .. }
                if self.ask_for_less(id, sent) =>
            {
                return self.place(id, turn);
            }
            StoreError::Refused { code, message } => {
                return Err(self.failed(id, Error::Refused { code, message }));
            }
            StoreError::Nonsense(what) => {
                let who = format!("store {} at {}", sent.target.store, sent.target.address);
                let error = Error::BadAnswer { who, what };
                // The server received the request, so a write may have been executed.
                return Err(match self.effect {
                    Effect::Read => error,
                    Effect::Idempotent | Effect::Once | Effect::Decides => {
                        self.undetermined(error.to_string())
                    }
                });
            }
        };
        if let Some((obstacle, at_least)) = turn.cache.on_region_error(&sent.target, &error) {
            return self.wait(id, obstacle, at_least, Error::Region(error), turn);
        }
        match (&error, self.effect) {
            (RegionError::Undetermined { .. }, Effect::Read) => self.may_have_been_seen(id),
            (RegionError::Undetermined { reason }, Effect::Decides) => {
                self.may_have_been_executed(id, reason);
            }
            (RegionError::Undetermined { reason }, _) => {
                return Err(self.undetermined(reason.clone()));
            }
            _ => return Err(self.failed(id, Error::Region(error))),
        }
        self.wait(id, Obstacle::Busy, Duration::ZERO, Error::Region(error), turn)
    }

    /// Shrinks a read that the store rejected, in case the response exceeded the store's size
    /// limit. The client cannot know the response size in advance. Returns false if the request
    /// cannot be made smaller.
    fn ask_for_less(&mut self, id: PieceId, sent: &Sent) -> bool {
        let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) else { return false };
        match &sent.request {
            Request::Scan { limit: 2.., .. } | Request::Txn(Command::Scan { limit: 2.., .. }) => {
                piece.page = (piece.page / 8).max(1);
                true
            }
            _ => match raw::halve(&mut piece.request) {
                Some(half) => {
                    let half = piece.rest(half);
                    self.queue.push_front(half);
                    true
                }
                None => false,
            },
        }
    }

    fn on_failure(
        &mut self,
        id: PieceId,
        failure: Failure,
        turn: &mut Turn<'_>,
    ) -> Result<(), Error> {
        let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) else { return Ok(()) };
        let Some(sent) = piece.sent.take() else { return Ok(()) };
        turn.cache.on_store_failure(sent.target.context.region_id, sent.target.store);
        let error = Error::StoreUnreachable {
            store: sent.target.store,
            address: sent.target.address.to_string(),
            reason: failure.reason().to_owned(),
        };
        if let Failure::NoAnswer(_) = failure {
            match (self.effect, self.options.ambiguous_writes) {
                (Effect::Read, _) => self.may_have_been_seen(id),
                (Effect::Decides, _) | (Effect::Idempotent, AmbiguousWrites::Retry) => {
                    self.may_have_been_executed(id, &error.to_string());
                }
                (Effect::Idempotent, AmbiguousWrites::Report) | (Effect::Once, _) => {
                    return Err(self.undetermined(error.to_string()));
                }
            }
        }
        self.wait(id, Obstacle::Store, Duration::ZERO, error, turn)
    }

    fn may_have_been_seen(&mut self, id: PieceId) {
        if let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) {
            piece.is_retry = true;
        }
    }

    fn may_have_been_executed(&mut self, id: PieceId, reason: &str) {
        self.may_have_been_seen(id);
        if let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) {
            piece.maybe_executed.get_or_insert_with(|| reason.to_owned());
        }
    }

    fn on_route(
        &mut self,
        id: PieceId,
        reply: RouteReply,
        turn: &mut Turn<'_>,
    ) -> Result<(), Error> {
        let piece = self.pieces.get(id.0).and_then(Option::as_ref);
        let question = piece.and_then(|piece| piece.asked.as_ref());
        match turn.cache.on_route(question, reply) {
            Ok(()) => self.place(id, turn),
            Err(error) if error.is_retryable() => {
                self.wait(id, Obstacle::Scheduler, Duration::ZERO, error, turn)
            }
            Err(error) => Err(self.failed(id, error)),
        }
    }

    /// Backs off for at least `at_least` before retrying a sub-request. Records `error` if it is
    /// the sub-request's first error.
    fn wait(
        &mut self,
        id: PieceId,
        obstacle: Obstacle,
        at_least: Duration,
        error: Error,
        turn: &mut Turn<'_>,
    ) -> Result<(), Error> {
        let Some(piece) = self.pieces.get_mut(id.0).and_then(Option::as_mut) else { return Ok(()) };
        piece.first_error.get_or_insert(error);
        let duration = piece.backoff.next(obstacle).max(at_least);
        if self.deadline <= turn.now.saturating_add(duration) {
            return Err(self.give_up(id, turn.now));
        }
        if duration.is_zero() {
            // The recursion is bounded, because only the first route retry has no delay.
            return self.place(id, turn);
        }
        turn.outputs.push(Output::Wait { piece: id, duration });
        Ok(())
    }

    /// Returns the error for a call that has reached its deadline.
    fn give_up(&mut self, id: PieceId, now: Duration) -> Error {
        let piece = self.pieces.get_mut(id.0).and_then(Option::as_mut);
        let (cause, maybe) =
            piece.map_or((None, None), |p| (p.first_error.take(), p.maybe_executed.take()));
        if let Some(reason) = maybe {
            return self.undetermined(reason);
        }
        let after = Duration::from_millis(
            u64::try_from(now.saturating_sub(self.started).as_millis()).unwrap_or(u64::MAX),
        );
        Error::Timeout { operation: self.operation.to_string(), after, cause: cause.map(Box::new) }
    }

    /// Returns `error` for a definite failure of this attempt, or `Undetermined` if an earlier
    /// attempt may have been executed.
    fn failed(&mut self, id: PieceId, error: Error) -> Error {
        let maybe = self
            .pieces
            .get_mut(id.0)
            .and_then(Option::as_mut)
            .and_then(|piece| piece.maybe_executed.take());
        match maybe {
            Some(reason) => self.undetermined(format!("{reason}; retry failed: {error}")),
            None => error,
        }
    }

    fn undetermined(&self, reason: String) -> Error {
        Error::Undetermined { operation: self.operation.to_string(), reason }
    }
}

/// The current time and the external state that one step can modify.
struct Turn<'a> {
    now: Duration,
    cache: &'a mut RegionCache,
    outputs: &'a mut Vec<Output>,
}

/// Describes the operation in error messages. It is formatted only if an error occurs.
#[derive(Debug)]
struct Operation {
    name: &'static str,
    subject: Subject,
}

#[derive(Debug)]
enum Subject {
    Key(Bytes),
    Keys(usize),
    Range(KeyRange),
}

impl Operation {
    fn of(request: &Request) -> Operation {
        let subject = match request {
            Request::Get { key, .. }
            | Request::Put { key, .. }
            | Request::Delete { key, .. }
            | Request::CompareAndSwap { key, .. }
            | Request::Ttl { key, .. } => Subject::Key(key.clone()),
            Request::BatchGet { keys, .. } | Request::BatchDelete { keys, .. } => {
                Subject::Keys(keys.len())
            }
            Request::BatchPut { pairs, .. } => Subject::Keys(pairs.len()),
            Request::Scan { range, .. }
            | Request::DeleteRange { range, .. }
            | Request::Checksum { range } => Subject::Range(range.clone()),
            Request::Txn(command) => match plan::about(command) {
                About::Key(key) => Subject::Key(key.clone()),
                About::Keys(keys) => Subject::Keys(keys),
                About::Range(range) => Subject::Range(range.clone()),
            },
        };
        Operation { name: request.name(), subject }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Key(key) => write!(f, "{} {}", self.name, display(key)),
            Subject::Keys(n) => write!(f, "{} of {n} keys", self.name),
            Subject::Range(range) => {
                write!(f, "{} of [{}, {})", self.name, display(&range.start), display(&range.end))
            }
        }
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod world;
