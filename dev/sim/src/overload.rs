//! Tests admission control with a surge of clients that have deadlines.
//!
//! Each store runs the real controller in front of a model of its write path (`store.rs`). The
//! clients form an open loop: operations arrive whether or not earlier ones have finished. They
//! behave like client-go, which resends a rejected request, and rolls back every key of a transaction
//! that has timed out. `checker.rs` judges the goodput before, during and after the surge.

mod checker;
mod options;
mod store;

use std::time::Duration;

use runtime::Rng;
use store_control::admission::{Caller, Client, Grant, Kind, MUTANTS, Rejection, TICK, Work};
use types::TimeStamp;

use self::{
    options::{Options, Role},
    store::Store,
};
use crate::{
    checker::Verdict,
    counts::{self, count},
    required::Required,
    rng::{Seed, index},
    runner::{Mutant, Run, Settings, Simulation},
    swarm::SECOND,
    switches,
    world::{Queue, TieBreak, Time, Trace},
};

/// The overload scenario.
pub struct Overload {
    options: Options,
    rng: Rng,
    now: Time,
    events: Queue<Event>,
    stores: Vec<Store>,
    operations: Vec<Operation>,
}

/// A raw batch or a transaction, with one request per key in each phase.
#[derive(Debug)]
struct Operation {
    role: Role,
    start: Time,
    start_ts: TimeStamp,
    /// The store that leads each key.
    leaders: Vec<usize>,
    /// The number of keys that are not written yet.
    missing: usize,
    was_rejected: bool,
    has_failed: bool,
    succeeded_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    operation: usize,
    key: usize,
    store: usize,
    kind: Kind,
    is_retry: bool,
}

#[derive(Debug)]
enum Event {
    Begin(Role),
    Timeout(usize),
    Arrive(Request),
    /// The leader has processed a request that it admitted at the given time.
    Replicate(Request, Grant, Time),
    Respond(Request, Grant, Time),
    Tick(usize),
}

impl Simulation for Overload {
    const COMMAND: &'static str = "overload ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(10 * SECOND);
    const REQUIRED: &'static [Required] = &[Required {
        min_seeds: 16,
        probes: &[],
        counts: &["rejections", "retries", "rollbacks", "aborts"],
    }];
    const MUTANTS: &'static [&'static [Mutant]] = &[MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        counts::take();
        switches::set(Box::new(|_| false), settings.mutant);
        let mut scenario = Overload::new(Seed(seed), settings);
        let mut trace = Trace::new(settings.text);
        let verdict = scenario.run_events(&mut trace, settings.until);

        let mut counts = counts::take();
        counts.extend([("events", trace.events()), ("virtual_microseconds", scenario.now)]);
        let violation = verdict.err().map(|violation| (violation, trace.events()));
        Run { seed, hash: trace.hash(), violation, counts, probes: switches::reset() }
    }
}

impl Overload {
    fn new(seed: Seed, settings: Settings) -> Overload {
        let mut rng = seed.stream("overload");
        let options = Options::sample(&mut rng, settings);
        let stores = (0..options.stores).map(|_| Store::new(&mut rng)).collect();

        let mut events = Queue::new(TieBreak::Random, rng.fork());
        for role in Role::ALL {
            events.schedule(0, Event::Begin(role));
        }
        for store in 0..options.stores {
            events.schedule(rng.range(0..SECOND / 10), Event::Tick(store));
        }
        Overload { options, rng, now: 0, events, stores, operations: Vec::new() }
    }

    fn run_events(&mut self, trace: &mut Trace, until: Option<u64>) -> Verdict {
        trace.line(0, || format!("{:?}", self.options));
        while let Some((now, event)) = self.events.pop() {
            if until.is_some_and(|until| trace.events() >= until) {
                return Ok(());
            }
            self.now = now;
            trace.event(now, 0, [self.operations.len() as u64, self.events.len() as u64]);
            trace.line(now, || format!("{event:?}"));
            self.handle(event);
        }
        checker::check(&self.options, &self.operations, &self.stores)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Begin(role) => self.begin(role),
            Event::Timeout(operation) => self.give_up(operation),
            Event::Arrive(request) => self.arrive(request),
            Event::Replicate(request, grant, admitted_at) => {
                let count = self.stores.len();
                let [first, second] = [1, 2].map(|offset| {
                    self.stores[(request.store + offset) % count]
                        .work(self.now, self.options.cost / 2)
                });
                let committed_at = first.min(second) + self.options.latency(self.now);
                self.events.schedule(committed_at, Event::Respond(request, grant, admitted_at));
            }
            Event::Respond(request, grant, admitted_at) => {
                self.stores[request.store].release(grant, self.now - admitted_at);
                self.dispatch(request.store);
                self.on_success(request);
            }
            Event::Tick(store) => {
                self.stores[store].tick(self.now, self.options.fsync(self.now));
                self.dispatch(store);
                if self.now < self.options.end() || !self.stores[store].is_idle() {
                    self.events.schedule(self.now + TICK.as_micros() as u64, Event::Tick(store));
                }
            }
        }
    }

    /// Starts an operation, and schedules the role's next one.
    fn begin(&mut self, role: Role) {
        let pause = -(1.0 - self.rng.f64()).ln() / self.options.rate(role, self.now);
        let next = self.now + (pause * SECOND as f64) as Time;
        if next < self.options.end() {
            self.events.schedule(next, Event::Begin(role));
        }

        let operation = self.operations.len();
        let start_ts = self.timestamp();
        let width = if role == Role::Heavy { self.options.width } else { 1 };
        self.operations.push(Operation {
            role,
            start: self.now,
            start_ts: if self.options.has_transactions { start_ts } else { TimeStamp::ZERO },
            leaders: (0..width).map(|_| index(&mut self.rng, self.stores.len())).collect(),
            missing: width,
            was_rejected: false,
            has_failed: false,
            succeeded_at: None,
        });

        self.send_all(
            operation,
            if role == Role::Background { Kind::Background } else { Kind::New },
        );
        if role == Role::Heavy {
            self.events.schedule(self.now + self.options.timeout(), Event::Timeout(operation));
        }
    }

    fn give_up(&mut self, id: usize) {
        let operation = &mut self.operations[id];
        if operation.has_failed || operation.succeeded_at.is_some() {
            return;
        }

        operation.has_failed = true;
        if self.options.has_two_phases() {
            count("rollbacks");
            self.send_all(id, Kind::Rollback);
        }
    }

    /// Returns a start timestamp. The TSO advances its physical time every 50 ms.
    fn timestamp(&self) -> TimeStamp {
        let logical = self.operations.len() as u64 % (1 << 18);
        TimeStamp::compose(store::wall_ms(self.now) / 50 * 50, logical)
    }

    fn send_all(&mut self, operation: usize, kind: Kind) {
        for (key, &store) in self.operations[operation].leaders.iter().enumerate() {
            let arrival = self.now + self.rng.range(100..3000);
            let request = Request { operation, key, store, kind, is_retry: false };
            self.events.schedule(arrival, Event::Arrive(request));
        }
    }

    fn arrive(&mut self, request: Request) {
        let operation = &self.operations[request.operation];
        if request.kind == Kind::New && request.is_retry && operation.has_failed {
            return;
        }

        let addr = operation.role.address(self.rng.range(0..4) as u16);
        let mut work =
            Work::new(Client::new(addr, None, ""), request.kind, Duration::from_micros(self.now));
        work.start_ts = operation.start_ts;
        work.operation = (request.operation * self.options.width + request.key) as u64;
        work.is_retry = request.is_retry;
        work.is_secondary = request.key > 0;
        work.caller =
            if operation.role == Role::Heavy { self.options.caller } else { Caller::Tikv };
        if work.caller == Caller::Native && request.kind == Kind::New {
            let deadline = operation.start + self.options.timeout();
            work.timeout = Some(Duration::from_micros(deadline.saturating_sub(self.now)));
        }

        let store = &mut self.stores[request.store];
        if let Some(grant) = store.submit(self.now, work, request) {
            self.on_decision(request, grant);
        }
        self.dispatch(request.store);
    }

    fn dispatch(&mut self, store: usize) {
        while let Some((request, grant)) = self.stores[store].next(self.now) {
            self.on_decision(request, grant);
        }
    }

    /// Executes an admitted request, or reacts to its rejection.
    fn on_decision(&mut self, request: Request, grant: Result<Grant, Rejection>) {
        let store = &mut self.stores[request.store];
        let rejection = match grant {
            Ok(grant) => {
                let done_at = store.work(self.now, self.options.cost);
                return self.events.schedule(done_at, Event::Replicate(request, grant, self.now));
            }
            Err(rejection) => rejection,
        };

        count("rejections");
        store.work(self.now, self.options.cost / 20);
        self.operations[request.operation].was_rejected = true;
        let pause = match rejection {
            Rejection::Resend => self.rng.range(200..6000),
            Rejection::BackOff => self.rng.range(SECOND..2 * SECOND),
            Rejection::Fail => {
                count("aborts");
                return self.give_up(request.operation);
            }
        };
        self.events
            .schedule(self.now + pause, Event::Arrive(Request { is_retry: true, ..request }));
    }

    fn on_success(&mut self, request: Request) {
        let operation = &mut self.operations[request.operation];
        if operation.has_failed || request.kind == Kind::Finishing {
            return;
        }
        if request.is_retry {
            count("retries");
        }

        operation.missing -= 1;
        if operation.missing == 0 {
            operation.succeeded_at = Some(self.now);
            if self.options.has_two_phases() {
                self.send_all(request.operation, Kind::Finishing);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_pass_and_replay() {
        let run = |seed| Overload::run(seed, Overload::DEFAULT_SETTINGS);
        for seed in 1..=4 {
            let violation = run(seed).violation;
            assert!(violation.is_none(), "seed {seed}: {violation:?}");
        }
        assert_eq!(run(1).hash, run(1).hash);
    }

    #[cfg(feature = "marks")]
    #[test]
    fn mutants_are_caught() {
        for result in crate::mutants::test::<Overload>(MUTANTS, 1, 32, 1) {
            assert!(result.caught_by.is_some(), "no seed catches {}", result.name);
        }
    }
}
