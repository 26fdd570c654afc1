//! Runs both load loops for 200 ms against a fake target.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;

use super::*;
use crate::{
    block_on,
    cli::parse_tests::parse_workload,
    compare::{Side, compare},
    error::OpError,
    keys::Dataset,
    target::Servers,
    workload::Op,
};

/// A target that responds to every operation with `result`.
struct Fake {
    result: Result<(), OpError>,
    dataset: Rc<Dataset>,
    servers: Servers,
    in_flight: Cell<usize>,
    in_flight_max: Cell<usize>,
}

impl Fake {
    fn new(result: Result<(), OpError>) -> Rc<Fake> {
        Rc::new(Fake {
            result,
            dataset: Rc::new(Dataset::new(100, 32)),
            servers: Servers::default(),
            in_flight: Cell::new(0),
            in_flight_max: Cell::new(0),
        })
    }
}

impl Target for Fake {
    fn dataset(&self) -> &Rc<Dataset> {
        &self.dataset
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn call(&self, _: Op) -> LocalBoxFuture<'_, Result<(), OpError>> {
        Box::pin(async {
            self.in_flight.set(self.in_flight.get() + 1);
            self.in_flight_max.set(self.in_flight_max.get().max(self.in_flight.get()));
            tokio::task::yield_now().await;
            self.in_flight.set(self.in_flight.get() - 1);
            self.result.clone()
        })
    }
}

fn run(target: Rc<dyn Target>, options: &str) -> Measurement {
    let (workload, load) =
        parse_workload(&format!("raw-mixed --keys 100 --seconds 0.2 --warmup 0.02 {options}"));
    block_on(measure(&target, workload, &load, "test")).unwrap()
}

#[test]
fn closed_loop_keeps_one_request_per_client_in_flight() {
    let target = Fake::new(Ok(()));
    let stats = WindowStats::new(&run(target.clone(), "--clients 8"));
    assert_eq!((target.in_flight_max.get(), target.in_flight.get()), (8, 0));
    assert_eq!((stats.errors, stats.shed), (0, 0));
}

#[test]
fn open_loop_records_every_scheduled_request() {
    let due = |options| run(Fake::new(Ok(())), options).recording.latencies.len();
    assert_eq!(due("--rate 1000 --arrivals constant"), 200);

    let poisson = due("--rate 1000");
    assert!((120..=280).contains(&poisson), "expected about 200 requests, got {poisson}");
}

#[test]
fn saturated_open_loop_reports_shed_requests() {
    let target = Fake::new(Ok(()));
    let measurement = run(target.clone(), "--rate 100000 --outstanding 1");
    let stats = WindowStats::new(&measurement);
    assert!(stats.shed > 0);
    assert_eq!((stats.errors, target.in_flight_max.get()), (0, 1));

    // About 20,000 requests were scheduled. For a request that never started, the queueing time is
    // recorded as its latency.
    let due = measurement.recording.latencies.len();
    assert!((19_000..=21_000).contains(&due), "expected about 20,000 latency samples, got {due}");
    assert!(stats.p50_us > 10_000, "p50 of {} us should include queueing time", stats.p50_us);
}

#[test]
fn closed_loop_backs_off_from_an_unreachable_server() {
    let target = Fake::new(Err(OpError::Rpc("connection refused".to_owned())));
    let stats = WindowStats::new(&run(target, "--clients 4"));
    assert_eq!((stats.ops, stats.errors), (0, stats.error_kinds.rpc));
    assert!((4..10_000).contains(&stats.errors), "{} errors", stats.errors);
}

#[test]
fn comparison_measures_both_targets_each_round() {
    let (workload, load) = parse_workload("raw-get --clients 8 --keys 100 --seconds 0.05");
    let ours = Side { name: "healthy", target: Fake::new(Ok(())), workload };
    let theirs = Side { name: "corrupt", target: Fake::new(Err(OpError::Mismatch)), workload };

    let comparison = block_on(compare(&ours, &theirs, &load, 2)).unwrap();
    assert_eq!((comparison.with, comparison.rounds.len()), ("corrupt", 2));
    for round in comparison.rounds {
        assert_eq!((round.ours.errors, round.theirs.ops), (0, 0));
        assert!(round.theirs.error_kinds.checksum > 0);
    }
}
