//! The plan of one measurement window, and the state that its requests share.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use clap::ValueEnum;

use super::{
    clock,
    record::Recorder,
    workload::{Generator, Op},
};
use crate::error::OpError;

/// How the times of requests are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Arrivals {
    /// At equal distances.
    Constant,
    /// Independent of each other, as many users are: exponential distances.
    Poisson,
}

/// When requests begin.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Pace {
    /// So many are in flight; the next begins when one ends.
    Closed {
        /// Over all connections.
        in_flight: usize,
    },
    /// At fixed times, whatever the target does.
    Open {
        /// Per second.
        rate: f64,
        /// How the times are drawn.
        arrivals: Arrivals,
        /// More than so many unanswered requests are not begun.
        outstanding_max: usize,
        /// Where the times come from.
        seed: u64,
    },
}

/// One window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// When requests begin.
    pub(crate) pace: Pace,
    /// Load that is not measured, before.
    pub(crate) ramp: Duration,
    /// Load that is measured.
    pub(crate) length: Duration,
}

/// What all requests of one window share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(super) recorder: RefCell<Recorder>,
    generator: RefCell<Generator>,
    /// When the load began.
    began: Instant,
    pub(super) stopped: Cell<bool>,
    in_flight: Cell<usize>,
}

impl Shared {
    pub(super) fn new(recorder: Recorder, generator: Generator, began: Instant) -> Rc<Shared> {
        Rc::new(Shared {
            recorder: RefCell::new(recorder),
            generator: RefCell::new(generator),
            began,
            stopped: Cell::new(false),
            in_flight: Cell::new(0),
        })
    }

    /// Whether no request may begin any more.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.get()
    }

    /// Requests that have begun and not ended.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// The next request.
    pub(crate) fn next_op(&self) -> Op {
        self.generator.borrow_mut().next_op()
    }

    /// A request begins; latency counts from `began`. Dropping the ticket says that it was given up.
    pub(crate) fn begin(self: &Rc<Shared>, began: Instant, is_put: bool) -> Ticket {
        self.in_flight.set(self.in_flight.get() + 1);
        Ticket { shared: Some(self.clone()), began, is_put }
    }

    /// `count` requests begin that have no tickets.
    pub(crate) fn begin_many(&self, count: usize) {
        self.in_flight.set(self.in_flight.get() + count);
    }

    /// A request that has no ticket has ended.
    pub(crate) fn completed(
        &self,
        now: Instant,
        began: Instant,
        is_put: bool,
        result: Result<(), OpError>,
    ) {
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        self.recorder.borrow_mut().completed(now, began, is_put, result);
    }

    /// A request that has no ticket was given up.
    pub(crate) fn unanswered(&self, now: Instant, began: Instant) {
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
        self.recorder.borrow_mut().unanswered(now, began);
    }

    /// The recorder, for what is no end of a request.
    pub(crate) fn record(&self, body: impl FnOnce(&mut Recorder)) {
        body(&mut self.recorder.borrow_mut());
    }

    /// When the load began: what is measured follows after the ramp.
    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    /// When the window ends.
    pub(crate) fn end(&self) -> Instant {
        self.recorder.borrow().end()
    }
}

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Ticket {
    shared: Option<Rc<Shared>>,
    began: Instant,
    is_put: bool,
}

impl Ticket {
    /// It has ended; returns when.
    pub(crate) fn end(mut self, result: Result<(), OpError>) -> Instant {
        let now = clock::now();
        if let Some(shared) = self.shared.take() {
            shared.completed(now, self.began, self.is_put, result);
        }
        now
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.take() {
            shared.unanswered(clock::now(), self.began);
        }
    }
}
