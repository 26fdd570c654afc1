//! The pace of a measurement window, and the state shared by its requests.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Instant,
};

use clap::ValueEnum;

use crate::error::OpError;
use crate::{
    clock,
    record::Recorder,
    workload::{Generator, Op},
};

/// The distribution of request start times in an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Arrivals {
    /// Requests start at fixed intervals.
    Constant,
    /// Requests start at exponentially distributed intervals, like those of many independent users.
    Poisson,
}

/// Determines when requests start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Pace {
    /// A closed loop: a new request starts whenever one completes.
    Closed {
        /// The number of concurrent requests, across all connections.
        in_flight: usize,
    },
    /// An open loop: requests start on a schedule, regardless of response times.
    Open {
        /// The number of requests per second.
        rate: f64,
        /// The distribution of start times.
        arrivals: Arrivals,
        /// The maximum number of requests in flight. Further requests are delayed.
        outstanding_max: usize,
        /// The random seed for the start times.
        seed: u64,
    },
}

/// The state shared by all requests of one window.
#[derive(Debug)]
pub(crate) struct WindowState {
    pub(crate) recorder: RefCell<Recorder>,
    generator: RefCell<Generator>,
    pub(crate) stopped: Cell<bool>,
    in_flight: Cell<usize>,
}

impl WindowState {
    pub(crate) fn new(recorder: Recorder, generator: Generator) -> Rc<WindowState> {
        Rc::new(WindowState {
            recorder: RefCell::new(recorder),
            generator: RefCell::new(generator),
            stopped: Cell::new(false),
            in_flight: Cell::new(0),
        })
    }

    /// Returns true if the load has been stopped and no new requests may start.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.get()
    }

    /// Returns the number of requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// Generates the next operation.
    pub(crate) fn next_op(&self) -> Op {
        self.generator.borrow_mut().next_op()
    }

    /// Registers a new request whose latency is measured from `started`. Dropping the ticket
    /// without calling [`Ticket::end`] records the request as unanswered.
    pub(crate) fn start_request(self: &Rc<WindowState>, started: Instant, is_put: bool) -> Ticket {
        self.in_flight.set(self.in_flight.get() + 1);
        Ticket { shared: Some(self.clone()), started, is_put }
    }

    /// Records that a request has completed.
    fn completed(&self, now: Instant, started: Instant, is_put: bool, result: Result<(), OpError>) {
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        self.recorder.borrow_mut().completed(now, started, is_put, result);
    }

    /// Records that a request was abandoned without a response.
    fn unanswered(&self, now: Instant, started: Instant) {
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        self.recorder.borrow_mut().unanswered(now, started);
    }

    /// Calls `body` with the recorder, to record events other than request completions.
    pub(crate) fn record(&self, body: impl FnOnce(&mut Recorder)) {
        body(&mut self.recorder.borrow_mut());
    }

    /// Returns the end time of the window.
    pub(crate) fn end(&self) -> Instant {
        self.recorder.borrow().end()
    }
}

/// Tracks one in-flight request, and records it as unanswered if dropped before it completes.
#[derive(Debug)]
pub(crate) struct Ticket {
    shared: Option<Rc<WindowState>>,
    started: Instant,
    is_put: bool,
}

impl Ticket {
    /// Records the request's result and returns its completion time.
    pub(crate) fn end(mut self, result: Result<(), OpError>) -> Instant {
        let now = clock::now();
        if let Some(shared) = self.shared.take() {
            shared.completed(now, self.started, self.is_put, result);
        }
        now
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            shared.unanswered(clock::now(), self.started);
        }
    }
}
