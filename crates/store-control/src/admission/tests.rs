//! Tests the order, the time limits and the window of the controller.

use std::{net::SocketAddr, ops::Range};

use types::TimeStamp;

use super::*;

const LIMITS: Limits =
    Limits { write_queue_bytes: 64 << 20, read_queue_len: 100_000, read_threads: 1 };

const BUSY: Load = Load { busy_percent: 100, fsync: Duration::ZERO, has_light_clients: false };

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at(millis: u64) -> Now {
    Now { monotonic: ms(millis), wall_ms: millis }
}

fn client(host: u8, port: u16, keyspace: Option<u32>, group: &str) -> Client {
    Client::new(SocketAddr::from(([10, 0, 0, host], port)), keyspace, group)
}

fn work(kind: Kind, arrival_ms: u64) -> Work {
    Work::new(client(1, 1, None, ""), kind, ms(arrival_ms))
}

/// A lane that serves one request at a time, and is always busy.
struct BusyLane {
    controller: Controller<&'static str>,
    grant: Option<Grant>,
}

impl BusyLane {
    fn new(limits: Limits) -> BusyLane {
        let mut controller = Controller::new(limits);
        let grant = controller.try_admit(Lane::Read, &work(Kind::New, 0));
        BusyLane { controller, grant }
    }

    fn push(&mut self, name: &'static str, work: Work) -> bool {
        assert!(self.controller.try_admit(Lane::Read, &work).is_none());
        self.controller.enqueue(at(work.arrival.as_millis() as u64), Lane::Read, work, name).is_ok()
    }

    fn serve(&mut self, count: usize) -> Vec<&'static str> {
        let serve_one = |_| {
            self.controller.release(self.grant.take().unwrap(), None);
            let (name, grant) = self.controller.next(at(0), Lane::Read).unwrap();
            self.grant = grant;
            name
        };
        (0..count).map(serve_one).collect()
    }

    fn rejected(&mut self, now_ms: u64) -> Vec<&'static str> {
        std::iter::from_fn(|| Some(self.controller.next(at(now_ms), Lane::Read)?.0)).collect()
    }
}

#[test]
fn finishing_work_goes_first_and_then_the_oldest_transaction() {
    let mut lane = BusyLane::new(LIMITS);
    for (name, kind, start_ts, port) in [
        ("young", Kind::New, 30, 1),
        ("old", Kind::New, 10, 2),
        ("commit", Kind::Finishing, 40, 3),
        ("retry", Kind::Patient, 20, 1),
        ("rollback", Kind::Rollback, 50, 2),
    ] {
        let client = client(1, port, None, "");
        lane.push(name, Work { client, start_ts: TimeStamp(start_ts), ..work(kind, 0) });
    }
    assert_eq!(lane.serve(5), ["commit", "rollback", "old", "retry", "young"]);
}

#[test]
fn shares_follow_tenants_and_priorities() {
    let normal = work(Kind::New, 0);
    for (other, expected_percent) in [
        (Work { client: client(1, 9, None, ""), ..normal }, 20),
        (Work { client: client(2, 1, None, ""), ..normal }, 50),
        (Work { client: client(1, 1, Some(7), ""), ..normal }, 50),
        (Work { client: client(1, 1, None, "batch"), ..normal }, 50),
        (Work { client: client(2, 1, None, ""), cost: 4, ..normal }, 20),
        (Work { priority: Priority::Low, ..normal }, 20),
        (Work { group_priority: Priority::High, ..normal }, 80),
        (Work { kind: Kind::Background, ..normal }, 6),
    ] {
        // The first client has four connections.
        let mut lane = BusyLane::new(LIMITS);
        for n in 0..6000 {
            assert!(lane.push("first", Work { client: client(1, n % 4, None, ""), ..normal }));
            assert!(lane.push("other", other));
        }

        lane.serve(2000);
        let percent = lane.serve(2000).iter().filter(|name| **name == "other").count() / 20;
        assert!(percent.abs_diff(expected_percent) <= 1, "{percent}% for {other:?}");
    }
}

#[test]
fn light_client_overtakes_a_backlog() {
    let mut lane = BusyLane::new(LIMITS);
    for _ in 0..2000 {
        lane.push("heavy", work(Kind::New, 0));
    }
    for _ in 0..5 {
        lane.serve(300);
        lane.push("light", Work { client: client(1, 2, None, ""), ..work(Kind::New, 0) });
        assert_eq!(lane.serve(1), ["light"]);
    }
}

#[test]
fn only_a_standing_queue_sheds_and_patient_requests_wait_longer() {
    let mut lane = BusyLane::new(LIMITS);
    lane.push("commit", work(Kind::Finishing, 0));
    lane.push("first", work(Kind::New, 100));
    lane.push("second", work(Kind::New, 400));
    assert_eq!(lane.rejected(599), [""; 0]);
    assert_eq!(lane.rejected(600), ["first"]);
    assert_eq!(lane.rejected(3000), [""; 0], "no newer request is waiting");

    lane.push("retry", Work { is_retry: true, ..work(Kind::New, 3000) });
    lane.push("4 s", Work { timeout: Some(ms(4000)), ..work(Kind::New, 3000) });
    lane.push("redirected", Work { is_retry: true, operation: 7, ..work(Kind::New, 4900) });
    assert_eq!(lane.rejected(4999), ["second"]);
    assert_eq!(lane.rejected(5000), ["4 s"]);

    lane.push("third", work(Kind::New, 5900));
    assert_eq!(lane.rejected(5999), ["redirected"]);
    assert_eq!(lane.rejected(6000), ["retry"]);
    assert_eq!(lane.rejected(20_000), ["commit"]);
}

#[test]
fn rollbacks_without_locks_wait_by_region_after_overload() {
    let mut lane = BusyLane::new(LIMITS);
    lane.push("late", Work { timeout: Some(ms(1)), ..work(Kind::New, 0) });
    assert_eq!(lane.rejected(1), ["late"]);

    for (name, region) in [("b", 2), ("a", 1), ("b", 2), ("a", 1)] {
        lane.push(name, Work { region, ..work(Kind::Rollback, 10) });
    }
    lane.push("awaited", Work { timeout: Some(ms(1000)), ..work(Kind::Rollback, 20) });
    assert_eq!(lane.serve(5), ["awaited", "a", "a", "b", "b"]);
}

#[test]
fn clients_do_not_wait_for_background_writes() {
    let mut controller = Controller::new(LIMITS);
    let import = work(Kind::Background, 0);
    while controller.try_admit(Lane::Write, &import).is_some() {}

    controller.enqueue(at(1), Lane::Write, work(Kind::New, 1), "put").unwrap();
    controller.enqueue(at(2), Lane::Write, work(Kind::Background, 2), "import").unwrap();
    assert!(matches!(controller.next(at(2), Lane::Write), Some(("put", Some(_)))));
    assert!(controller.next(at(2), Lane::Write).is_none());
}

#[test]
fn shedding_stores_favour_the_same_transactions() {
    let order = |arrival_ms| {
        let mut starts: Vec<_> = (0..10).map(|n| TimeStamp::compose(5000, n)).collect();
        starts.sort_by_key(|&start_ts| {
            Work { start_ts, ..work(Kind::New, arrival_ms) }.order(at(arrival_ms), true)
        });
        starts
    };
    assert_eq!(order(5010), order(5400));
    assert!(!order(5010).is_sorted());
}

#[test]
fn one_connection_cannot_fill_the_queue() {
    let mut lane = BusyLane::new(Limits { read_queue_len: 100, ..LIMITS });
    assert_eq!((0..100).filter(|_| lane.push("flood", work(Kind::New, 0))).count(), 50);
    assert!(lane.push("commit", work(Kind::Finishing, 0)));
    assert!(lane.push("other", Work { client: client(1, 2, None, ""), ..work(Kind::New, 0) }));
}

#[test]
fn sustained_shedding_names_the_heaviest_clients() {
    let mut lane = BusyLane::new(Limits { read_queue_len: 0, ..LIMITS });
    for second in 0..5 {
        assert_eq!(lane.controller.overload(ms(1000 * second)), None);
        let light = Work { cost: 16, ..work(Kind::New, 1000 * second) };
        lane.push("", light);
        lane.push("", Work { client: client(2, 80, Some(3), "etl\n"), cost: 48, ..light });
    }

    let clients = ["10.0.0.2:80 in keyspace 3 in resource group etl? (75%)", "10.0.0.1:1 (25%)"];
    assert_eq!(lane.controller.overload(ms(4000)).unwrap(), clients);
    assert_eq!(lane.controller.overload(ms(10_000)), None);
}

/// Returns an active controller that rejects every write.
fn saturated() -> Controller<()> {
    let mut controller = Controller::new(Limits { write_queue_bytes: 0, ..LIMITS });
    while controller.try_admit(Lane::Write, &work(Kind::New, 0)).is_some() {}
    controller
}

/// Misroutes `pattern` in each tick of `period_ms`, and returns the ticks that had a rejection.
fn misroute(controller: &mut Controller<()>, period_ms: Range<u64>, pattern: &[Work]) -> Vec<u64> {
    let has_rejection = |&now_ms: &u64| {
        controller.tick(ms(now_ms), BUSY);
        let mut has_rejection = false;
        for work in pattern {
            controller.observe(work);
            has_rejection |= controller.shed_misrouted(at(now_ms), Lane::Write, work);
        }
        has_rejection
    };
    period_ms.step_by(50).filter(has_rejection).collect()
}

#[test]
fn storm_is_shed_for_limited_periods_after_overload() {
    let first = work(Kind::New, 0);
    let retry = Work { is_retry: true, ..first };
    let mut idle = Controller::new(LIMITS);
    assert_eq!(misroute(&mut idle, 0..10_000, &[first, retry]), [0; 0]);
    assert!(idle.is_recovering(ms(10_000)));

    let recovering = || {
        let mut controller = saturated();
        controller.enqueue(at(0), Lane::Write, first, ()).unwrap_err();
        controller
    };
    for (reason, pattern) in [
        ("redirects work", [first, first]),
        ("the client states its deadline", [Work { timeout: Some(ms(500)), ..first }, retry]),
        ("commits must finish", [work(Kind::Finishing, 0), retry]),
    ] {
        assert_eq!(misroute(&mut recovering(), 0..10_000, &pattern), [0; 0], "{reason}");
    }

    let mut controller = recovering();
    controller.on_failover(ms(0));
    let ticks = misroute(&mut controller, 0..13_000, &[first, retry]);
    assert_eq!(ticks, Vec::from_iter((10_000..12_500).step_by(50)));
    assert!(controller.is_impatient(&first));

    let ticks = misroute(&mut controller, 13_000..90_000, &[first, retry]);
    assert!(ticks.last().is_some_and(|last| ms(*last) < RECOVERY), "{ticks:?}");
}

#[test]
fn client_is_impatient_until_a_rejected_transaction_returns() {
    let prewrite = |ts, arrival_ms| Work {
        start_ts: TimeStamp(ts),
        operation: ts,
        ..work(Kind::New, arrival_ms)
    };
    let mut controller = saturated();
    for ts in [1, 1, 2, 2, 3, 3, 4, 5] {
        controller.enqueue(at(0), Lane::Write, prewrite(ts, 0), ()).unwrap_err();
    }
    assert!(!controller.is_impatient(&prewrite(9, 5000)), "a few may have met conflicts");

    controller.enqueue(at(0), Lane::Write, prewrite(6, 0), ()).unwrap_err();
    controller.observe(&Work { is_retry: true, ..prewrite(6, 10) });
    assert!(!controller.is_impatient(&prewrite(9, 1999)), "the backoff has not ended");

    let next = prewrite(9, 2000);
    assert!(controller.is_impatient(&next));
    for other in [
        Work { is_retry: true, ..next },
        Work { kind: Kind::Finishing, ..next },
        Work { timeout: Some(ms(500)), ..next },
        Work { client: client(1, 2, None, ""), ..next },
    ] {
        assert!(!controller.is_impatient(&other), "{other:?}");
    }

    // The retry may use another connection of the same process.
    controller.observe(&Work { client: client(1, 2, None, ""), ..prewrite(3, 2000) });
    assert!(!controller.is_impatient(&next));
}

#[test]
fn stuck_writes_leave_the_window_and_ticks_end() {
    let mut controller = Controller::<()>::new(LIMITS);
    let write = work(Kind::New, 0);
    let stuck: Vec<_> = std::iter::from_fn(|| controller.try_admit(Lane::Write, &write)).collect();
    assert!(controller.is_active());

    for tick in 0..50 {
        assert!(controller.is_active());
        controller.tick(TICK * tick, BUSY);
        if let Some(grant) = controller.try_admit(Lane::Write, &write) {
            controller.release(grant, None);
        }
    }
    assert!(controller.try_admit(Lane::Write, &write).is_some());

    for grant in stuck {
        controller.release(grant, None);
    }
    controller.tick(ms(4000), BUSY);
    assert!(!controller.is_active());
}

#[test]
fn window_is_small_only_beside_light_clients() {
    let final_window = |other_requests_per_tick: u64, load: Load| {
        let mut controller = Controller::<()>::new(LIMITS);
        let heavy = work(Kind::New, 0);
        for tick in 0..100 {
            let grants: Vec<_> =
                (0..100).filter_map(|_| controller.try_admit(Lane::Write, &heavy)).collect();
            for grant in grants {
                controller.observe(&heavy);
                controller.release(grant, Some(ms(1)));
            }
            for _ in 0..other_requests_per_tick {
                controller.observe(&Work { client: client(1, 2, None, ""), ..heavy });
            }
            controller.tick(TICK * tick, load);
        }
        controller.statistics(Lane::Write).window
    };

    assert!(final_window(0, BUSY) >= 200);
    assert!(final_window(50, BUSY) >= 200, "an equal client is not light");
    assert!(final_window(1, BUSY) <= 32);
    assert!(final_window(0, Load { has_light_clients: true, ..BUSY }) <= 32);
}

#[test]
fn retry_of_an_aborted_prewrite_cannot_outlive_its_rollback() {
    let mut controller = Controller::<()>::new(LIMITS);
    let txn = Work { start_ts: TimeStamp(7), ..work(Kind::New, 0) };
    controller.on_aborted(&txn, 1);
    controller.on_aborted(&txn, 2);

    // The retry arrives first, and may take locks.
    assert!(controller.may_retry(&txn, 1));
    assert!(!controller.is_needless(&txn, 1));

    // The rollback arrives first.
    assert!(controller.is_needless(&txn, 2));
    assert!(!controller.may_retry(&txn, 2));
}
