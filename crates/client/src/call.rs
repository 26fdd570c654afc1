//! The state machine that runs one user operation, from its first request to its result.
//!
//! A call is split into sub-requests, each of which targets one region. At any time a sub-request
//! is either queued, in flight to a store, in flight to the scheduler, or backing off. The driver
//! passes inputs to [`Call::step`], and must respond to every output except `Done` with exactly one
//! input. The call ends when no sub-requests remain.
//!
//! Invariants:
//! 1. A write that may have been executed is retried only if both its [`Effect`] and the caller's
//!    options allow a retry. If the retry fails in any way, the result is [`Error::Undetermined`],
//!    because the first attempt may still take effect.
//! 2. No sub-request outlives the call's deadline. A backoff that would end after the deadline is
//!    not started.
//! 3. After `Done` there are no more outputs, and inputs are ignored.
//!
//! Resending a raw write is not linearizable. Both attempts may take effect, and the later one may
//! overwrite a value that another client wrote in between. A call therefore resends a raw write that
//! may have arrived only with [`AmbiguousWrites::Retry`].

use std::{collections::VecDeque, fmt, time::Duration};

use types::{Bytes, Code, KeyRange, RegionError, key::display, limits};

use crate::{
    Error, KeyLayout, RegionCache,
    backoff::{Backoff, BackoffReason, splitmix64},
    raw::{self, Merge, RoutingKey},
    region_cache::Located,
    request::{
        Effect, Failure, Reply, Request, Response, RouteQuery, RouteReply, StoreError, Target,
    },
    txn::{
        command::Command,
        plan::{self, CommandSubject},
    },
};

/// How to handle a raw put or deletion that was sent but received no response. A write that provably
/// had no effect is always retried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AmbiguousWrites {
    /// Resend the write, as TiKV's clients do. The write may then take effect twice, and undo a write
    /// of another client. This suits a bulk load whose keys have no other writer.
    Retry,
    /// Return [`Error::Undetermined`], which keeps writes linearizable.
    #[default]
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
    /// How to handle a raw write that received no response.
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

/// Identifies a sub-request within a call. Inputs and outputs carry this ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SubRequestId(usize);

/// An event that the driver passes to [`Call::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Starts the call. Must be the first input, and must be passed only once.
    Start,
    /// A store responded to [`Output::Send`].
    Reply(SubRequestId, Reply),
    /// An [`Output::Send`] request could not be sent or received no response.
    Failed(SubRequestId, Failure),
    /// The result of an [`Output::Ask`] query to the scheduler.
    Route(SubRequestId, RouteReply),
    /// An [`Output::Wait`] timer expired.
    Timer(SubRequestId),
}

/// An action that the driver must perform for a [`Call`].
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a request to a store. Report [`Failure::NoAnswer`] if there is no response within
    /// `timeout`.
    Send {
        /// The sub-request ID to pass back with the result.
        piece: SubRequestId,
        /// The destination store and region.
        target: Target,
        /// The request to send.
        request: Request,
        /// How long to wait for the response.
        timeout: Duration,
    },
    /// Query the scheduler for a route. Report an error if there is no response within `timeout`.
    Ask {
        /// The sub-request ID to pass back with the result.
        piece: SubRequestId,
        /// The route query to send.
        question: RouteQuery,
        /// How long to wait for the response.
        timeout: Duration,
    },
    /// Start a timer, and pass [`Input::Timer`] when it expires.
    Wait {
        /// The sub-request ID to pass back when the timer expires.
        piece: SubRequestId,
        /// How long to wait.
        duration: Duration,
    },
    /// The call has finished with this result.
    Done(Result<Response, Error>),
}

/// A request for one region, together with its retry state.
#[derive(Debug)]
struct SubRequest {
    /// The remaining work, expressed in request keys.
    request: Request,
    /// The in-flight request and its target, if any.
    sent: Option<Sent>,
    /// The maximum number of pairs per scan request.
    page_size: usize,
    backoff: Backoff,
    /// The first error, which is reported if the call times out.
    first_error: Option<Error>,
    /// If an earlier attempt of this write may have been executed, the reason why its outcome is
    /// unknown.
    maybe_executed: Option<String>,
    /// Whether a store may have received an earlier attempt.
    is_retry: bool,
    /// The number of route queries since the last send. See `ROUTE_QUERIES_MAX`.
    route_queries: u32,
    /// The most recent route query.
    last_query: Option<RouteQuery>,
    /// The time until which the next attempt needs a retry from the client's budget.
    paced_until: Duration,
}

#[derive(Debug)]
struct Sent {
    request: Request,
    target: Target,
}

/// The maximum number of consecutive route queries before backing off. Resolving a region, its
/// leader's store and the store's address can take three queries. The limit allows for a second
/// round, in case the region changes in the meantime.
const ROUTE_QUERIES_MAX: u32 = 6;

/// The longest time for which an empty retry budget delays a retry. It equals the longest backoff.
const PACING_MAX: Duration = Duration::from_secs(2);

impl SubRequest {
    fn new(request: Request, seed: u64) -> SubRequest {
        SubRequest {
            request,
            sent: None,
            page_size: limits::CLIENT_SCAN_PAGE,
            backoff: Backoff::new(seed),
            first_error: None,
            maybe_executed: None,
            is_retry: false,
            route_queries: 0,
            last_query: None,
            paced_until: Duration::ZERO,
        }
    }

    /// Creates a sub-request for keys split off from this batch. The new sub-request inherits the
    /// retry history.
    fn split_off(&mut self, request: Request) -> SubRequest {
        SubRequest {
            first_error: self.first_error.clone(),
            maybe_executed: self.maybe_executed.clone(),
            is_retry: self.is_retry,
            ..SubRequest::new(request, self.backoff.fork())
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
    sub_requests: Vec<Option<SubRequest>>,
    in_flight: usize,
    queue: VecDeque<SubRequest>,
    merge: Merge,
    random: u64,
    is_done: bool,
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
            sub_requests: Vec::new(),
            in_flight: 0,
            queue: VecDeque::new(),
            random: seed,
            is_done: false,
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
        if self.is_done {
            return;
        }

        let mut ctx = StepContext { now, cache, outputs };
        let result = match input {
            Input::Start => self.on_start(now),
            Input::Reply(id, reply) => self.on_reply(id, reply, &mut ctx),
            Input::Failed(id, failure) => self.on_failure(id, failure, &mut ctx),
            Input::Route(id, reply) => self.on_route(id, reply, &mut ctx),
            Input::Timer(id) => self.dispatch(id, &mut ctx),
        };
        if let Err(error) = result.and_then(|()| self.dispatch_queued(&mut ctx)) {
            return self.finish(Err(error), outputs);
        }

        if self.in_flight == 0 {
            let who = "this client".to_owned();
            let response = self.merge.finish().ok_or(Error::BadAnswer {
                who,
                what: "the call finished without a result".to_owned(),
            });
            self.finish(response, outputs);
        }
    }

    fn finish(&mut self, result: Result<Response, Error>, outputs: &mut Vec<Output>) {
        self.is_done = true;
        self.sub_requests.clear();
        self.queue.clear();
        outputs.push(Output::Done(result));
    }

    fn on_start(&mut self, now: Duration) -> Result<(), Error> {
        let Some(request) = self.request.take() else { return Ok(()) };
        self.started = now;
        self.deadline = now.saturating_add(self.options.timeout);
        for request in raw::prepare(request, self.layout)? {
            let seed = splitmix64(&mut self.random);
            self.queue.push_back(SubRequest::new(request, seed));
        }
        Ok(())
    }

    /// Dispatches queued sub-requests, up to the concurrency limit.
    fn dispatch_queued(&mut self, ctx: &mut StepContext<'_>) -> Result<(), Error> {
        while self.in_flight < limits::CLIENT_REQUESTS_MAX {
            let Some(sub_request) = self.queue.pop_front() else { break };
            let slot = self.sub_requests.iter().position(Option::is_none).unwrap_or_else(|| {
                self.sub_requests.push(None);
                self.sub_requests.len() - 1
            });
            self.sub_requests[slot] = Some(sub_request);
            self.in_flight += 1;
            self.dispatch(SubRequestId(slot), ctx)?;
        }
        Ok(())
    }

    /// Sends a sub-request to its region, or queries the scheduler if the route is not cached.
    fn dispatch(&mut self, id: SubRequestId, ctx: &mut StepContext<'_>) -> Result<(), Error> {
        let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) else {
            return Ok(());
        };
        let remaining = self.deadline.saturating_sub(ctx.now);
        if remaining.is_zero() {
            return Err(self.timeout_error(id, ctx.now));
        }

        let pacing = sub_request.paced_until.saturating_sub(ctx.now);
        if !pacing.is_zero() && !ctx.cache.retry_budget.try_take(ctx.now) {
            let duration = sub_request.backoff.next(BackoffReason::Busy).min(pacing);
            ctx.outputs.push(Output::Wait { piece: id, duration });
            return Ok(());
        }
        sub_request.paced_until = Duration::ZERO;

        let located = match raw::routing_key(&sub_request.request) {
            RoutingKey::At(key) => ctx.cache.locate(&self.layout.region_key(&key)),
            RoutingKey::Before(end) if end.is_empty() => ctx.cache.locate_before(&[]),
            RoutingKey::Before(end) => ctx.cache.locate_before(&self.layout.region_key(&end)),
        };
        let location = match located {
            Located::At(location) => location,
            Located::Ask(_) if sub_request.route_queries >= ROUTE_QUERIES_MAX => {
                sub_request.route_queries = 0;
                let message = "inconsistent region routes".to_owned();
                let error = Error::Scheduler { code: Code::RegionNotFound, message };
                return self.back_off(id, BackoffReason::Scheduler, Duration::ZERO, error, ctx);
            }
            Located::Ask(query) => {
                sub_request.route_queries += 1;
                let query = match query {
                    // The previous attempt sent the same query and did not find a route, so the
                    // region that started at `end` no longer exists. Look up the region that
                    // contains `end` instead.
                    RouteQuery::RegionBefore(end)
                        if sub_request.last_query
                            == Some(RouteQuery::RegionBefore(end.clone())) =>
                    {
                        RouteQuery::RegionOf(end)
                    }
                    other => other,
                };
                sub_request.last_query = Some(query.clone());
                ctx.outputs.push(Output::Ask { piece: id, question: query, timeout: remaining });
                return Ok(());
            }
        };

        let fitted =
            raw::fit(&sub_request.request, &location.range, sub_request.page_size, self.layout);
        let (mut part, rest) = match fitted {
            Ok(fitted) => fitted,
            Err(error) => return Err(self.failure_error(id, error)),
        };
        if let Some(rest) = rest {
            let rest = sub_request.split_off(rest);
            sub_request.request = part.clone();
            self.queue.push_front(rest);
        }
        let timeout = remaining.min(self.options.attempt);
        if let Request::Txn(command) = &mut part {
            plan::limit_wait(command, timeout / 2);
            if sub_request.is_retry {
                plan::mark_retry(command);
            }
        }
        let mut target = location.target;
        target.context.api_version = self.layout.api_version();
        sub_request.route_queries = 0;
        sub_request.sent = Some(Sent { request: part.clone(), target: target.clone() });
        ctx.outputs.push(Output::Send { piece: id, target, request: part, timeout });
        Ok(())
    }

    fn on_reply(
        &mut self,
        id: SubRequestId,
        reply: Reply,
        ctx: &mut StepContext<'_>,
    ) -> Result<(), Error> {
        let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) else {
            return Ok(());
        };
        let Some(sent) = sub_request.sent.take() else { return Ok(()) };

        let response = match reply {
            Ok(response) => response,
            Err(error) => return self.on_store_error(id, &sent, error, ctx),
        };

        let next =
            match self.merge.absorb(&sub_request.request, &sent.request, response, self.layout) {
                Ok(next) => next,
                Err(what) => {
                    return self.on_store_error(id, &sent, StoreError::Nonsense(what), ctx);
                }
            };
        ctx.cache.retry_budget.on_success();
        if sub_request.first_error.is_some() {
            ctx.cache.confirm(sent.target.context.region_id, sent.target.store);
        }

        let Some(request) = next else {
            self.sub_requests[id.0] = None;
            self.in_flight -= 1;
            return Ok(());
        };

        // The range operation made progress, so reset the retry state for the next request.
        *sub_request = SubRequest {
            page_size: sub_request.page_size,
            ..SubRequest::new(request, sub_request.backoff.fork())
        };
        self.dispatch(id, ctx)
    }

    fn on_store_error(
        &mut self,
        id: SubRequestId,
        sent: &Sent,
        error: StoreError,
        ctx: &mut StepContext<'_>,
    ) -> Result<(), Error> {
        let error = match error {
            StoreError::Region(error) => error,
            StoreError::NotNow(reason) => {
                let error = Error::not_now(reason);
                return self.back_off(id, BackoffReason::NoLeader, Duration::ZERO, error, ctx);
            }
            StoreError::Refused { code, .. }
                if may_be_too_large(code) && self.shrink_read(id, sent) =>
            {
                return self.dispatch(id, ctx);
            }
            StoreError::Refused { code: Code::ClusterMismatch, message } => {
                let error = ctx.cache.on_foreign_store(&sent.target, message);
                return self.back_off(id, BackoffReason::Store, Duration::ZERO, error, ctx);
            }
            StoreError::Refused { code, message } => {
                return Err(self.failure_error(id, Error::Refused { code, message }));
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

        // Retry region errors that a new route or a delay can fix.
        if let Some((backoff_reason, min_delay)) = ctx.cache.on_region_error(&sent.target, &error) {
            return self.back_off(id, backoff_reason, min_delay, Error::Region(error), ctx);
        }

        // Of the other region errors, only an undetermined outcome may be retried.
        match (&error, self.effect) {
            (RegionError::Undetermined { .. }, Effect::Read) => self.mark_maybe_received(id),
            (RegionError::Undetermined { reason }, Effect::Decides) => {
                self.mark_maybe_executed(id, reason);
            }
            (RegionError::Undetermined { reason }, _) => {
                return Err(self.undetermined(reason.clone()));
            }
            _ => return Err(self.failure_error(id, Error::Region(error))),
        }
        self.back_off(id, BackoffReason::Busy, Duration::ZERO, Error::Region(error), ctx)
    }

    /// Shrinks a read that the store rejected. The rejection may mean that the response exceeded
    /// the store's size limit, and the client cannot know the response size in advance. Returns
    /// false if the request cannot be made smaller.
    fn shrink_read(&mut self, id: SubRequestId, sent: &Sent) -> bool {
        let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) else {
            return false;
        };
        match &sent.request {
            Request::Scan { limit: 2.., .. } | Request::Txn(Command::Scan { limit: 2.., .. }) => {
                sub_request.page_size = (sub_request.page_size / 8).max(1);
                true
            }
            _ => match raw::halve(&mut sub_request.request) {
                Some(half) => {
                    let half = sub_request.split_off(half);
                    self.queue.push_front(half);
                    true
                }
                None => false,
            },
        }
    }

    fn on_failure(
        &mut self,
        id: SubRequestId,
        failure: Failure,
        ctx: &mut StepContext<'_>,
    ) -> Result<(), Error> {
        let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) else {
            return Ok(());
        };
        let Some(sent) = sub_request.sent.take() else { return Ok(()) };

        ctx.cache.on_store_failure(sent.target.context.region_id, sent.target.store);
        let error = Error::StoreUnreachable {
            store: sent.target.store,
            address: sent.target.address.to_string(),
            reason: failure.reason().to_owned(),
        };

        // Without a response, the store may have executed the request.
        if let Failure::NoAnswer(_) = failure {
            match (self.effect, self.options.ambiguous_writes) {
                (Effect::Read, _) => self.mark_maybe_received(id),
                (Effect::Decides, _) | (Effect::Idempotent, AmbiguousWrites::Retry) => {
                    self.mark_maybe_executed(id, &error.to_string());
                }
                (Effect::Idempotent, AmbiguousWrites::Report) | (Effect::Once, _) => {
                    return Err(self.undetermined(error.to_string()));
                }
            }
        }

        self.back_off(id, BackoffReason::Store, Duration::ZERO, error, ctx)
    }

    fn mark_maybe_received(&mut self, id: SubRequestId) {
        if let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) {
            sub_request.is_retry = true;
        }
    }

    fn mark_maybe_executed(&mut self, id: SubRequestId, reason: &str) {
        self.mark_maybe_received(id);
        if let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) {
            sub_request.maybe_executed.get_or_insert_with(|| reason.to_owned());
        }
    }

    fn on_route(
        &mut self,
        id: SubRequestId,
        reply: RouteReply,
        ctx: &mut StepContext<'_>,
    ) -> Result<(), Error> {
        let sub_request = self.sub_requests.get(id.0).and_then(Option::as_ref);
        let query = sub_request.and_then(|sub_request| sub_request.last_query.as_ref());
        match ctx.cache.on_route(query, reply) {
            Ok(()) => self.dispatch(id, ctx),
            Err(error) if error.is_retryable() => {
                self.back_off(id, BackoffReason::Scheduler, Duration::ZERO, error, ctx)
            }
            Err(error) => Err(self.failure_error(id, error)),
        }
    }

    /// Backs off for at least `min_delay` before retrying a sub-request. Records `error` if it is
    /// the sub-request's first error, or a permanent one that an earlier error must not hide.
    fn back_off(
        &mut self,
        id: SubRequestId,
        reason: BackoffReason,
        min_delay: Duration,
        error: Error,
        ctx: &mut StepContext<'_>,
    ) -> Result<(), Error> {
        let Some(sub_request) = self.sub_requests.get_mut(id.0).and_then(Option::as_mut) else {
            return Ok(());
        };

        // Pacing leaves half of the timeout for further attempts, so that it fails no call.
        if matches!(error, Error::Region(RegionError::ServerIsBusy { .. }))
            && is_new_work(&sub_request.request)
        {
            sub_request.paced_until =
                (ctx.now + PACING_MAX).min(self.started + self.options.timeout / 2);
        }

        // Corruption no longer explains a failure once another replica has taken over.
        let has_new_leader =
            matches!(error, Error::Region(RegionError::NotLeader { leader: Some(_), .. }));
        let is_outdated = |first: &Error| first.code() == Code::Corrupt && has_new_leader;
        if sub_request.first_error.as_ref().is_none_or(is_outdated)
            || error.kind() == crate::error::Kind::Refused
        {
            sub_request.first_error = Some(error);
        }
        let duration = sub_request.backoff.next(reason).max(min_delay);
        if ctx.now.saturating_add(duration) >= self.deadline {
            return Err(self.timeout_error(id, ctx.now));
        }
        if duration.is_zero() {
            // The recursion is bounded, because only the first route retry has no delay.
            return self.dispatch(id, ctx);
        }
        ctx.outputs.push(Output::Wait { piece: id, duration });
        Ok(())
    }

    /// Returns the error for a call that has reached its deadline.
    fn timeout_error(&mut self, id: SubRequestId, now: Duration) -> Error {
        let sub_request = self.sub_requests.get_mut(id.0).and_then(Option::as_mut);
        let (cause, maybe_executed) =
            sub_request.map_or((None, None), |p| (p.first_error.take(), p.maybe_executed.take()));
        if let Some(reason) = maybe_executed {
            return self.undetermined(reason);
        }
        let after = Duration::from_millis(
            u64::try_from(now.saturating_sub(self.started).as_millis()).unwrap_or(u64::MAX),
        );
        Error::Timeout { operation: self.operation.to_string(), after, cause: cause.map(Box::new) }
    }

    /// Returns the error to report after an attempt has definitely failed. The result is
    /// `Undetermined` if an earlier attempt may have been executed, and `error` if not.
    fn failure_error(&mut self, id: SubRequestId, error: Error) -> Error {
        let maybe_executed = self
            .sub_requests
            .get_mut(id.0)
            .and_then(Option::as_mut)
            .and_then(|sub_request| sub_request.maybe_executed.take());
        match maybe_executed {
            Some(reason) => self.undetermined(format!("{reason}; retry failed: {error}")),
            None => error,
        }
    }

    fn undetermined(&self, reason: String) -> Error {
        Error::Undetermined { operation: self.operation.to_string(), reason }
    }
}

/// Returns false for a request that ends a transaction or keeps it alive. Delaying such a request
/// would block other transactions.
fn is_new_work(request: &Request) -> bool {
    let Request::Txn(command) = request else { return true };
    matches!(
        command,
        Command::Get { .. }
            | Command::BatchGet { .. }
            | Command::Scan { .. }
            | Command::Count { .. }
            | Command::Prewrite(_)
            | Command::Lock(_)
    )
}

/// Returns whether a smaller read may avoid an error with this code. TiKV and stores of 0.5.0 have
/// no specific codes, so `InvalidRequest` also counts.
pub(crate) fn may_be_too_large(code: Code) -> bool {
    matches!(code, Code::ResponseTooLarge | Code::ReadTimeout | Code::InvalidRequest)
}

/// The current time and the external state that one step can modify.
struct StepContext<'a> {
    now: Duration,
    cache: &'a mut RegionCache,
    outputs: &'a mut Vec<Output>,
}

/// A description of the operation for error messages. The description is formatted only if an error
/// occurs.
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
            Request::Txn(command) => match plan::subject(command) {
                CommandSubject::Key(key) => Subject::Key(key.clone()),
                CommandSubject::Keys(keys) => Subject::Keys(keys),
                CommandSubject::Range(range) => Subject::Range(range.clone()),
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
pub(crate) mod mock_cluster;
#[cfg(test)]
mod tests;
