//! Tests the order, the time limits and the window of the controller.

use std::net::SocketAddr;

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
    assert_eq!(lane.rejected(2000), [""; 0], "no newer request is waiting");

    lane.push("retry", Work { is_retry: true, ..work(Kind::New, 2000) });
    lane.push("4 s", Work { timeout: Some(ms(4000)), ..work(Kind::New, 2000) });
    lane.push("redirected", Work { is_retry: true, operation: 7, ..work(Kind::New, 3900) });
    assert_eq!(lane.rejected(3999), ["second"]);
    assert_eq!(lane.rejected(4000), ["4 s"]);

    lane.push("third", work(Kind::New, 4900));
    assert_eq!(lane.rejected(4999), ["redirected"]);
    assert_eq!(lane.rejected(5000), ["retry"]);
    assert_eq!(lane.rejected(20_000), ["commit"]);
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

#[test]
fn misrouted_first_attempts_are_shed_only_after_overload() {
    let mut lane = BusyLane::new(Limits { read_queue_len: 0, ..LIMITS });
    let shed = |lane: &mut BusyLane, now_ms, work: Work| {
        lane.controller.tick(ms(now_ms), BUSY);
        (0..10).filter(|_| lane.controller.shed_misrouted(at(now_ms), Lane::Write, &work)).count()
    };
    let first = work(Kind::New, 0);
    assert_eq!(shed(&mut lane, 0, first), 0);

    assert!(!lane.push("", first));
    assert_eq!(shed(&mut lane, 50, first), 8);
    assert_eq!(shed(&mut lane, 100, Work { is_retry: true, ..first }), 0);
    assert_eq!(shed(&mut lane, 150, Work { timeout: Some(ms(500)), ..first }), 0);
    assert_eq!(shed(&mut lane, 200, work(Kind::Finishing, 0)), 0);
    assert_eq!(shed(&mut lane, 9000, first), 8);
    assert_eq!(shed(&mut lane, 18_000, first), 8, "a storm counts as overload");

    for _ in 0..1000 {
        lane.controller.observe(&first);
    }
    assert_eq!(shed(&mut lane, 18_050, first), 0, "a leader transfer is not a storm");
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
