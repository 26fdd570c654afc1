//! The public side of a watch, which returns its events from a method or as a `Stream`.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{Stream, future::BoxFuture};
use types::{KeyMode, sync::Mutex};

use super::Driver;
use crate::{
    Result,
    watch::{ResumeToken, WatchEvent},
};

/// A stream of the changes to a key range. Created by [`Client::watch`](crate::Client::watch).
///
/// A watch polls the stores only while the consumer waits for an event, so a slow consumer needs no
/// extra memory. It does not hold garbage collection back.
///
/// As a [`Stream`], a watch yields the events and errors of [`Watch::next`], and ends after an error
/// that is not retryable.
#[derive(Debug)]
pub struct Watch {
    /// `None` while `step` owns the driver.
    driver: Option<Box<Driver>>,
    step: Option<Step>,
    /// Whether the stream has yielded a final error.
    has_failed: bool,
}

/// A step of the driver that the stream has started. No event is ready until the step ends.
struct Step {
    /// The mutex only makes the watch `Sync`.
    future: Mutex<BoxFuture<'static, (Box<Driver>, Result<()>)>>,
    token: ResumeToken,
    key_mode: Option<KeyMode>,
}

impl Watch {
    pub(super) fn new(driver: Driver) -> Watch {
        Watch { driver: Some(Box::new(driver)), step: None, has_failed: false }
    }

    /// Waits for the next event. Returns `None` only at the end of a watch with
    /// [`once`](crate::WatchOptions::once). Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns a [retryable](crate::Error::is_retryable) error during an outage. The next call then
    /// continues without a gap. Any other error is final, for example if the caller may not read
    /// the range, or if the watch is [below the GC safe point](types::Code::BelowSafePoint).
    pub async fn next(&mut self) -> Result<Option<WatchEvent>> {
        poll_fn(|cx| self.poll_step(cx)).await?;

        let driver = self.driver.as_mut().expect("the step should have returned the driver");
        loop {
            let event = driver.sequencer.pop();
            if event.is_some() || driver.sequencer.has_ended() {
                return Ok(event);
            }
            driver.poll().await?;
        }
    }

    /// Returns the next event if it has already been received.
    pub fn try_next(&mut self) -> Option<WatchEvent> {
        self.driver.as_mut()?.sequencer.pop()
    }

    /// Returns the token from which another watch continues without a gap. It is that of the last
    /// returned checkpoint, or else the start of this watch. An unfinished snapshot starts again.
    pub fn token(&self) -> ResumeToken {
        let token = self.driver.as_ref().map(|driver| driver.sequencer.token());
        let token = token.or(self.step.as_ref().map(|step| step.token));
        token.expect("a watch should have its driver or a step")
    }

    /// Returns the watched key mode, or `None` while the cluster has no key mode.
    pub fn key_mode(&self) -> Option<KeyMode> {
        match &self.driver {
            Some(driver) => driver.key_mode,
            None => self.step.as_ref()?.key_mode,
        }
    }

    /// Returns the number of pages that stores have scanned since the last call. Unlike the log, a
    /// scan does not reveal versions that were written and erased within its window.
    #[doc(hidden)]
    pub fn take_scanned_pages(&mut self) -> u64 {
        self.driver.as_mut().map_or(0, |driver| std::mem::take(&mut driver.scanned_pages))
    }

    /// Finishes the step in flight, if there is one.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some(step) = &self.step else { return Poll::Ready(Ok(())) };
        let (driver, result) = ready!(step.future.lock().as_mut().poll(cx));
        self.step = None;
        self.driver = Some(driver);
        Poll::Ready(result)
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.has_failed {
            if let Err(error) = ready!(self.poll_step(cx)) {
                self.has_failed = !error.is_retryable();
                return Poll::Ready(Some(Err(error)));
            }
            if let Some(event) = self.try_next() {
                return Poll::Ready(Some(Ok(event)));
            }

            let Some(driver) = self.driver.take_if(|it| !it.sequencer.has_ended()) else { break };
            self.step = Some(Step::new(driver));
        }
        Poll::Ready(None)
    }
}

impl Step {
    fn new(mut driver: Box<Driver>) -> Step {
        Step {
            token: driver.sequencer.token(),
            key_mode: driver.key_mode,
            future: Mutex::new(Box::pin(async move {
                let result = driver.poll().await;
                (driver, result)
            })),
        }
    }
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step").field("token", &self.token).finish_non_exhaustive()
    }
}
