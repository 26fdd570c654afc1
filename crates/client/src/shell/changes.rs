//! The driver of a change feed.

use std::time::Duration;

use tokio::{
    task::JoinSet,
    time::{sleep_until, timeout},
};
use types::TimeStamp;

use super::Client;
use crate::{
    Error, KeyLayout, Result,
    changes::{Cursor, Event, Feed, FeedOptions, Input, Output, Start},
    request::Failure,
};

/// The longest time between two steps of a feed that a consumer waits for.
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// A running [change feed](crate::changes).
///
/// The feed sends requests only during [`next`](Changes::next), so it holds at most two responses
/// per store for a slow consumer. It does not protect its versions from garbage collection.
#[derive(Debug)]
pub struct Changes {
    client: Client,
    feed: Feed,
    layout: KeyLayout,
    timeout: Duration,
    /// The start timestamp, until the first call to `next`.
    first_input: Option<Input>,
    /// The time of the last step, on the feed's clock.
    stepped_at: Duration,
    tasks: JoinSet<Input>,
    failure: Option<Error>,
}

impl Client {
    /// Starts a [change feed](crate::changes) of this client's keys.
    ///
    /// # Errors
    /// Returns an error if the options are invalid, or if the scheduler is unreachable.
    pub async fn changes(&self, options: FeedOptions, start: Start) -> Result<Changes> {
        self.require_tinykv()?;
        self.wait_for_scope(self.inner.call.timeout).await?;
        let first_input = match start {
            Start::Now | Start::Snapshot => Some(Input::Timestamp(Ok(self.timestamp().await?))),
            Start::After { .. } | Start::Resume(_) => None,
        };

        let layout = self.scope().layout(options.key_mode);
        Ok(Changes {
            client: self.clone(),
            layout,
            timeout: options.timeout,
            feed: Feed::new(options, start, layout, self.next_seed())?,
            first_input,
            stepped_at: self.inner.epoch.elapsed(),
            tasks: JoinSet::new(),
            failure: None,
        })
    }
}

impl Changes {
    /// Returns the next events. The batch is not empty, and only its last event can be a checkpoint.
    /// The call waits through outages of any length. Dropping its future loses no events.
    ///
    /// # Errors
    /// Returns an error if GC has overtaken the feed, or if a store rejects it. Later calls return
    /// the same error.
    pub async fn next(&mut self) -> Result<Vec<Event>> {
        loop {
            if let Some(error) = &self.failure {
                return Err(error.clone());
            }

            let input = self.next_input().await;
            let events = self.step(input);
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Returns the cursors for [`Start::Resume`]. They continue exactly after the last batch. A feed
    /// that starts now has no cursors before the first call to [`next`](Changes::next).
    pub fn cursors(&self) -> Vec<Cursor> {
        self.feed.cursors()
    }

    /// Keeps later requests from reading above `ts`. The feed then stops with a checkpoint at `ts`.
    pub fn set_until_max(&mut self, ts: TimeStamp) {
        self.feed.set_until_max(ts);
    }

    /// Returns the last error that was retried since the last checkpoint.
    pub fn last_error(&self) -> Option<&Error> {
        self.feed.last_error()
    }

    pub(super) fn take_scanned_pages(&mut self) -> u64 {
        self.feed.take_scanned_pages()
    }

    /// Steps the feed, starts the requests that it asks for, and returns its events.
    fn step(&mut self, input: Input) -> Vec<Event> {
        let inner = &*self.client.inner;
        let mut outputs = Vec::new();
        self.stepped_at = inner.epoch.elapsed();
        self.feed.step(self.stepped_at, input, &mut inner.routes.lock(), &mut outputs);

        let mut events = Vec::new();
        for output in outputs {
            match output {
                Output::Event(event) => events.push(event),
                Output::Failed(error) => self.failure = Some(error),
                output => {
                    self.tasks.spawn(perform(
                        self.client.clone(),
                        self.layout,
                        self.timeout,
                        output,
                    ));
                }
            }
        }
        events
    }

    async fn next_input(&mut self) -> Input {
        if let Some(input) = self.first_input.take() {
            return input;
        }

        // The deadline must not depend on the start of this call. Even a sleep of zero is pending at
        // first, so a consumer that cancels every call would never advance the feed.
        let wake_at = self.feed.wake_at().unwrap_or(Duration::MAX);
        let delay = wake_at.saturating_sub(self.stepped_at).min(TICK_INTERVAL_MAX);
        let deadline = self.client.inner.epoch + self.stepped_at + delay;
        tokio::select! {
            Some(joined) = self.tasks.join_next() => match joined {
                Ok(input) => input,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => Input::Tick,
            },
            () = sleep_until(deadline) => Input::Tick,
        }
    }
}

async fn perform(client: Client, layout: KeyLayout, after: Duration, output: Output) -> Input {
    let timed_out = |name: &str| Error::Timeout { operation: name.to_owned(), after, cause: None };
    match output {
        Output::Send { id, target, request } => {
            let reply = timeout(after, client.send_polls(&target, &request, layout)).await;
            let failure = |_| Err(Failure::NoAnswer(format!("timed out after {after:?}")));
            Input::Reply(id, reply.unwrap_or_else(failure))
        }
        Output::Check { id, target, check } => {
            let after = after.saturating_add(check.kind.delay_max());
            let reply = timeout(after, client.send_check(&target, &check)).await;
            let failure = |_| Err(Failure::NoAnswer(format!("timed out after {after:?}")));
            Input::Checked(target.store, id, reply.unwrap_or_else(failure))
        }
        Output::ScanRoutes(range) => {
            let page = timeout(after, client.load_routes(range)).await;
            let page = page.unwrap_or_else(|_| Err(timed_out("route query to the scheduler")));
            Input::Routes(
                page.map(|page| page.into_iter().map(|it| (it.region, it.leader)).collect()),
            )
        }
        Output::Ask(query) => {
            let route = timeout(after, client.inner.scheduler.route(query)).await;
            Input::Route(route.unwrap_or_else(|_| Err(timed_out("route query to the scheduler"))))
        }
        Output::Timestamp => {
            let ts = timeout(after, client.timestamp()).await;
            Input::Timestamp(ts.unwrap_or_else(|_| Err(timed_out("timestamp request"))))
        }
        Output::Resolve { id, machine } => Input::Resolved(id, client.txn().drive(*machine).await),
        Output::Event(_) | Output::Failed(_) => unreachable!("the caller handles these outputs"),
    }
}
