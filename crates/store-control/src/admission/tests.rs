//! Tests the order, the time limits and the window of the controller.

use std::{collections::VecDeque, net::SocketAddr, panic::catch_unwind};

use types::{TimeStamp, marks::set_mutant};

use super::*;

const LIMITS: Limits =
    Limits { write_queue_bytes: 64 << 20, read_queue_len: 100_000, read_threads: 1 };

const BUSY: Load = Load {
    busy_percent: 100,
    fsync: Duration::ZERO,
    has_light_clients: false,
    disk_depth: None,
    burst_bytes: None,
    write_limits: WriteLimits { all: None, follower: None },
};

fn limited(limit: u64, load: Load) -> Load {
    Load { write_limits: WriteLimits { all: Some(limit), follower: None }, ..load }
}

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

    fn push(&mut self, name: &'static str, mut work: Work) -> bool {
        self.controller.observe(&mut work);
        assert!(self.controller.try_admit(Lane::Read, &work).is_none());
        self.controller.enqueue(at(work.arrival.as_millis() as u64), Lane::Read, work, name).is_ok()
    }

    fn serve(&mut self, count: usize) -> Vec<&'static str> {
        let serve_one = |_| {
            self.controller.release(self.grant.take().unwrap(), None);
            let (name, grant) = self.controller.next(at(0), Lane::Read).unwrap();
            self.grant = grant.ok();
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
fn connection_that_was_once_ahead_does_not_keep_the_longest_queue() {
    let mut lane = BusyLane::new(LIMITS);
    let mut arrivals = 0;
    let mut push = |lane: &mut BusyLane, port: usize| {
        arrivals += 1;
        let client = client(1, port as u16, None, "");
        lane.push(["first", "second"][port], Work { client, ..work(Kind::New, arrivals) });
    };
    (0..500).for_each(|_| push(&mut lane, 0));
    lane.serve(400);

    // The client now uses both connections in turn.
    for _ in 0..20 {
        for request in 0..100 {
            push(&mut lane, request % 2);
            lane.serve(1);
        }
        lane.controller.lanes[Lane::Read as usize].queue.forget_idle_clients();
    }

    let waiting = lane.serve(100);
    assert_eq!(waiting.iter().filter(|name| **name == "first").count(), 50);
}

/// Runs closed loops of writes with these sizes for 20 s, under a limit of 1 MB/s. Returns the bytes
/// per second of each loop, and its longest wait in milliseconds.
fn run_limited(writers: &[(Kind, u64)]) -> Vec<(u64, u64)> {
    let mut controller = Controller::<usize>::new(LIMITS);
    let mut results = vec![(0, 0); writers.len()];
    let mut arrivals = vec![None; writers.len()];

    for now in (50..=20_000).step_by(50) {
        controller.tick(ms(now), limited(1_000_000, Load::default()));
        let mut admitted = Vec::new();
        for (id, &(kind, bytes)) in writers.iter().enumerate() {
            if arrivals[id].is_some() {
                continue;
            }

            arrivals[id] = Some(now);
            let client = client(1, id as u16, None, "");
            let mut write = Work { client, bytes, cost: 1 + bytes / COST_BYTES, ..work(kind, now) };
            controller.observe(&mut write);
            match controller.try_admit(Lane::Write, &write) {
                Some(grant) => admitted.push((id, Ok(grant))),
                None => controller.enqueue(at(now), Lane::Write, write, id).unwrap(),
            }
        }

        admitted.extend(std::iter::from_fn(|| controller.next(at(now), Lane::Write)));
        for (id, grant) in admitted {
            controller.release(grant.unwrap(), None);
            results[id].0 += writers[id].1 / 20;
            results[id].1 = results[id].1.max(now - arrivals[id].take().unwrap());
        }
    }
    results
}

#[test]
fn heavy_writers_share_the_write_limit_and_others_do_not_wait_for_them() {
    let heavy = (Kind::New, 100_000);
    let results = run_limited(&[heavy, heavy, (Kind::New, 100), (Kind::Finishing, 100)]);
    for (rate, wait) in &results[..2] {
        assert!(rate.abs_diff(500_000) <= 10_000 && *wait <= 400, "{results:?}");
    }
    assert!(results[2].1 <= 200 && results[2].0 >= 1900 && results[3].1 == 0, "{results:?}");
}

#[test]
fn writes_that_wait_for_a_follower_hold_up_no_others() {
    let mut controller = Controller::<usize>::new(LIMITS);
    let write_limits = WriteLimits { all: Some(1_000_000), follower: Some((StoreId(7), 100_000)) };
    let write = Work { bytes: 10_000, ..work(Kind::Patient, 50) };
    controller.tick(ms(50), Load { write_limits, ..Load::default() });
    assert_eq!(controller.paced_store(), Some(StoreId(7)));

    for id in 0..30 {
        assert!(controller.try_admit(Lane::Follower, &write).is_none());
        controller.enqueue(at(50), Lane::Follower, write, id).unwrap();
    }
    assert!(controller.try_admit(Lane::Write, &write).is_some());

    let mut admitted = 0;
    for now in (100..=1000).step_by(50) {
        controller.tick(ms(now), Load { write_limits, ..Load::default() });
        admitted += std::iter::from_fn(|| controller.next(at(now), Lane::Follower)).count();
    }
    assert_eq!(admitted, 10);

    controller.tick(ms(1050), Load::default());
    assert_eq!(controller.paced_store(), None);
    assert_eq!(std::iter::from_fn(|| controller.next(at(1050), Lane::Follower)).count(), 20);
}

#[test]
fn shedding_ends_once_the_write_limit_serves_all_clients_in_time() {
    const CLIENTS: u64 = 128;
    let mut controller = Controller::<()>::new(LIMITS);
    let mut ready = CLIENTS;
    let mut requests = 0;
    let mut last_rejection = 0;

    for now in (50..30_000).step_by(50) {
        let limit = if now < 5000 { 10_000 } else { 400_000 };
        controller.tick(ms(now), limited(limit, Load::default()));
        for _ in 0..std::mem::take(&mut ready) {
            requests += 1;
            let start_ts = TimeStamp((now << 18) + requests);
            let new = Work { caller: Caller::Tikv, start_ts, ..work(Kind::New, now) };
            let write = Work { bytes: 4000, cost: 2, ..new };
            controller.enqueue(at(now), Lane::Write, write, ()).unwrap();
        }

        while let Some(((), grant)) = controller.next(at(now), Lane::Write) {
            match grant {
                Ok(grant) => controller.release(grant, None),
                Err(_) => last_rejection = now,
            }
            ready += 1;
        }
    }
    assert!((1..10_000).contains(&last_rejection), "a write is rejected at {last_rejection} ms");
}

#[test]
fn write_that_exceeds_all_savings_still_starts() {
    let [(rate, _)] = run_limited(&[(Kind::New, 2_000_000)])[..] else { unreachable!() };
    assert_eq!(rate, 1_000_000);
}

#[test]
fn long_wait_names_its_bottleneck() {
    for (lane, load, bottleneck) in [
        (Lane::Write, BUSY, Bottleneck::Cpu),
        (Lane::Write, limited(1000, BUSY), Bottleneck::DiskWrites),
        (Lane::Read, Load::default(), Bottleneck::Cpu),
        (Lane::Disk, BUSY, Bottleneck::DiskReads),
    ] {
        let mut controller = Controller::new(LIMITS);
        controller.tick(ms(0), load);
        let request = Work { bytes: 1000, ..work(Kind::New, 0) };
        while controller.try_admit(lane, &request).is_some() {}
        controller.enqueue(at(0), lane, request, ()).unwrap();

        assert_eq!(controller.bottleneck(), None);
        controller.tick(LONG_WAIT, load);
        assert_eq!(controller.bottleneck(), Some(bottleneck), "{lane:?}");
    }
}

#[test]
fn disk_window_follows_the_depth_of_the_disk() {
    for depth in [4, 100] {
        let mut controller = Controller::<()>::new(LIMITS);
        controller.tick(ms(0), Load { disk_depth: Some(depth), ..Load::default() });

        let read = work(Kind::New, 0);
        let admitted = (0..1000).map_while(|_| controller.try_admit(Lane::Disk, &read)).count();
        assert_eq!(admitted as u64, depth);
        assert!(controller.try_admit(Lane::Read, &read).is_some(), "cached reads go on");
    }
}

#[test]
fn request_alone_determines_its_rejection() {
    use Rejection::*;

    let go = Work { caller: Caller::Tikv, start_ts: TimeStamp(7), ..work(Kind::New, 0) };
    let fast = Work { caller: Caller::FailFast, ..go };
    for (request, wait_ms, rejection) in [
        (go, 400, Resend),
        (Work { cost: 9, ..go }, 16_400, Resend),
        (Work { cost: 900, ..go }, 20_000, Resend),
        (Work { kind: Kind::Patient, ..go }, 5000, Resend),
        (Work { timeout: Some(ms(200)), ..go }, 150, Resend),
        (Work { timeout: Some(ms(4000)), caller: Caller::Native, ..go }, 3000, BackOff),
        (fast, 400, Fail),
        (Work { kind: Kind::Finishing, ..fast }, 20_000, Resend),
        (Work { start_ts: TimeStamp::ZERO, ..fast }, 400, Resend),
    ] {
        // Other callers on the same connection give up, and never retry.
        for others in [0, 100] {
            let mut lane = BusyLane::new(LIMITS);
            for operation in 1..=others {
                lane.push("other", Work { operation, timeout: Some(ms(0)), ..fast });
            }
            assert_eq!(lane.rejected(0).len() as u64, others);

            let wait_ms = if others > 0 && rejection == Fail { 150 } else { wait_ms };
            lane.push("", request);
            assert_eq!(lane.rejected(wait_ms - 1), [""; 0], "{request:?}");
            let (_, decision) = lane.controller.next(at(wait_ms), Lane::Read).unwrap();
            assert_eq!(decision.err(), Some(rejection), "{request:?}");
        }
    }
}

#[test]
fn retry_keeps_its_age() {
    let mut lane = BusyLane::new(LIMITS);
    lane.push("first", work(Kind::New, 10));
    assert_eq!(lane.rejected(1010), ["first"]);

    let retry = Work { is_retry: true, ..work(Kind::New, 1020) };
    lane.push("redirected", Work { operation: 7, ..retry });
    lane.push("another host", Work { client: client(2, 1, None, ""), ..retry });
    lane.push("retry", retry);
    assert_eq!(lane.serve(1), ["retry"]);
}

#[test]
fn only_rollbacks_of_rejected_secondaries_are_delayed() {
    let prewrite = Work { is_secondary: true, ..work(Kind::New, 0) };
    let rollback = work(Kind::Rollback, 0);
    let kind = |rejected: Work, later: &[Work]| {
        let mut controller = saturated();
        controller.enqueue(at(0), Lane::Write, rejected, ()).unwrap_err();
        let mut later = later.to_vec();
        for work in &mut later {
            controller.observe(work);
        }
        later.last().unwrap().kind
    };

    assert_eq!(kind(prewrite, &[rollback]), Kind::Background);
    assert_eq!(kind(Work { is_secondary: false, ..prewrite }, &[rollback]), Kind::Rollback);
    assert_eq!(kind(prewrite, &[Work { operation: 7, ..rollback }]), Kind::Rollback);
    assert_eq!(kind(prewrite, &[Work { timeout: Some(ms(9)), ..rollback }]), Kind::Rollback);
    assert_eq!(kind(prewrite, &[Work { is_retry: true, ..prewrite }, rollback]), Kind::Rollback);
}

#[test]
fn rollback_ends_the_wait_of_its_prewrite() {
    let mut controller = Controller::new(LIMITS);
    while controller.try_admit(Lane::Write, &work(Kind::New, 0)).is_some() {}
    for operation in [1, 2] {
        let prewrite = Work { operation, is_secondary: true, ..work(Kind::New, 0) };
        controller.enqueue(at(0), Lane::Write, prewrite, operation).unwrap();
    }
    controller.tick(ms(200), BUSY);

    let mut rollback = Work { operation: 2, ..work(Kind::Rollback, 200) };
    controller.observe(&mut rollback);
    assert_eq!(rollback.kind, Kind::Background);
    assert!(matches!(controller.next(at(200), Lane::Write), Some((2, Err(_)))));
    assert!(controller.next(at(200), Lane::Write).is_none() && !controller.is_recovering());
}

#[test]
fn background_writes_fill_the_window_only_while_alone() {
    let admitted = |controller: &mut Controller<()>, kind| {
        std::iter::from_fn(|| controller.try_admit(Lane::Write, &work(kind, 0))).count() as u64
    };
    let mut controller = Controller::new(LIMITS);
    assert_eq!(admitted(&mut controller, Kind::Background), window::INITIAL);
    assert_eq!(admitted(&mut controller, Kind::New), window::INITIAL);

    let mut controller = Controller::new(LIMITS);
    let _put = controller.try_admit(Lane::Write, &work(Kind::New, 0));
    assert_eq!(admitted(&mut controller, Kind::Background), window::INITIAL / 4);
}

#[test]
fn standing_queue_is_reported_without_rejections() {
    for (kind, is_reported) in [(Kind::Finishing, true), (Kind::Background, false)] {
        let mut lane = BusyLane::new(LIMITS);
        lane.push("", work(kind, 0));
        for second in 0..=5 {
            assert_eq!(lane.controller.overload(ms(1000 * second)), None);
            lane.controller.tick(ms(1000 * second), BUSY);
        }
        assert_eq!(lane.controller.overload(ms(5000)).is_some(), is_reported);
        assert_eq!(lane.rejected(5000), [""; 0]);
    }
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

#[test]
fn full_queue_makes_a_patient_caller_back_off() {
    for (caller, rejection) in
        [(Caller::Tikv, Rejection::BackOff), (Caller::FailFast, Rejection::Fail)]
    {
        let write = Work { caller, ..work(Kind::New, 0) };
        assert_eq!(saturated().enqueue(at(0), Lane::Write, write, ()), Err(((), rejection)));
    }
}

#[test]
fn only_a_connection_that_ignores_its_redirect_backs_off() {
    let second_answer = |has_shed: bool, second: Work, leader| {
        let mut controller = saturated();
        if has_shed {
            controller.enqueue(at(0), Lane::Write, work(Kind::New, 0), ()).unwrap_err();
        }
        assert_eq!(controller.check_redirect(at(0), &work(Kind::New, 0), PeerId(1)), Ok(()));
        controller.check_redirect(at(second.arrival.as_millis() as u64), &second, PeerId(leader))
    };

    let again = work(Kind::New, 1000);
    assert_eq!(second_answer(true, again, 1), Err(Rejection::BackOff));
    assert_eq!(second_answer(false, again, 1), Ok(()), "there was no overload");
    assert_eq!(second_answer(true, again, 2), Ok(()), "the leader has moved");
    for other in [
        Work { client: client(1, 2, None, ""), ..again },
        Work { region: 2, ..again },
        Work { kind: Kind::Finishing, ..again },
        Work { timeout: Some(ms(500)), ..again },
        work(Kind::New, 100),
        work(Kind::New, 5000),
    ] {
        assert_eq!(second_answer(true, other, 1), Ok(()), "{other:?}");
    }
}

#[test]
fn store_recovers_for_a_minute_and_then_needs_no_ticks() {
    let mut controller = saturated();
    controller.enqueue(at(0), Lane::Write, work(Kind::New, 0), ()).unwrap_err();
    for second in 0..=62 {
        controller.tick(ms(1000 * second), BUSY);
        assert_eq!(
            (controller.is_recovering(), controller.is_active()),
            (second < 61, second < 62)
        );
    }
}

#[test]
fn stuck_writes_leave_the_window_and_ticks_end() {
    let mut controller = Controller::<()>::new(LIMITS);
    let write = work(Kind::New, 0);
    let stuck: Vec<_> = std::iter::from_fn(|| controller.try_admit(Lane::Write, &write)).collect();
    assert!(controller.is_active());

    for tick in 0..50 {
        controller.tick(TICK * tick, BUSY);
        if controller.try_admit(Lane::Write, &Work { arrival: TICK * tick, ..write }).is_some() {
            break;
        }
        assert!(controller.is_active() && tick < 49);
    }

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
        for tick in 0..100 {
            let mut heavy = work(Kind::New, 50 * u64::from(tick));
            let grants: Vec<_> =
                (0..100).filter_map(|_| controller.try_admit(Lane::Write, &heavy)).collect();
            for grant in grants {
                controller.observe(&mut heavy);
                controller.release(grant, Some(ms(1)));
            }
            for _ in 0..other_requests_per_tick {
                controller.observe(&mut Work { client: client(1, 2, None, ""), ..heavy });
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
fn large_writes_beside_light_clients_keep_to_what_the_disk_takes_at_once() {
    let admitted = |has_light_clients, kind, bytes| {
        let mut controller = Controller::<()>::new(LIMITS);
        controller.activate(ms(0));
        let burst_bytes = Some(40_000);
        let load = Load { has_light_clients, burst_bytes, busy_percent: 0, ..BUSY };
        controller.tick(ms(0), load);
        controller.tick(TICK, load);

        let write = Work { cost: 1 + bytes / COST_BYTES, bytes, ..work(kind, 50) };
        let mut grants = Vec::new();
        for _ in 0..2 {
            for grant in grants {
                controller.release(grant, None);
            }
            grants =
                Vec::from_iter((0..100).filter_map(|_| controller.try_admit(Lane::Write, &write)));
        }
        grants.len()
    };

    for kind in [Kind::New, Kind::Background] {
        assert_eq!(admitted(false, kind, 1 << 20), 4);
        assert_eq!(admitted(true, kind, 1 << 20), 1);
        assert_eq!(admitted(true, kind, 16_000), 10);
    }
}

#[test]
fn distant_replicas_and_slow_disks_cause_no_waits() {
    // By Little's law, 1,000 writes per second that take 400 ms each need a window of 400.
    const WRITES_PER_TICK: usize = 50;
    const LATENCY_TICKS: u32 = 8;

    let latency = TICK * LATENCY_TICKS;
    for (measured, fsync) in [(Some(latency), Duration::ZERO), (None, latency / 2)] {
        let mut controller = Controller::<()>::new(LIMITS);
        let mut in_flight = VecDeque::<Vec<Grant>>::new();
        for tick in 0..200 {
            if tick >= LATENCY_TICKS {
                for grant in in_flight.pop_front().unwrap() {
                    controller.release(grant, measured);
                }
            }

            let write = Work { arrival: TICK * tick, ..work(Kind::New, 0) };
            let admit = |_| controller.try_admit(Lane::Write, &write);
            in_flight.push_back((0..WRITES_PER_TICK).filter_map(admit).collect());
            controller.tick(TICK * tick, Load { fsync, ..BUSY });
        }

        let admitted = Vec::from_iter(in_flight.iter().map(Vec::len));
        assert_eq!(admitted, [WRITES_PER_TICK; LATENCY_TICKS as usize], "fsyncs of {fsync:?}");
    }
}

#[test]
fn surge_leaves_no_backlog() {
    let mut lane = BusyLane::new(LIMITS);
    for millis in 0..1000 {
        lane.push("surge", Work { caller: Caller::Tikv, ..work(Kind::New, millis) });
    }
    assert_eq!(lane.rejected(1400).len(), 1000);

    lane.controller.release(lane.grant.take().unwrap(), None);
    assert!(lane.controller.try_admit(Lane::Read, &work(Kind::New, 1400)).is_some());
}

#[test]
fn tests_catch_all_mutants() {
    let cases: [(&str, fn()); 6] = [
        ("admission_is_off", disk_window_follows_the_depth_of_the_disk),
        ("admission_never_sheds", surge_leaves_no_backlog),
        ("admission_has_no_favourites", shedding_stores_favour_the_same_transactions),
        ("admission_is_unfair", light_client_overtakes_a_backlog),
        ("admission_hurries_rollbacks", only_rollbacks_of_rejected_secondaries_are_delayed),
        ("admission_blames_distance", distant_replicas_and_slow_disks_cause_no_waits),
    ];
    for (mutant, test) in cases {
        set_mutant(Some(mutant));
        let result = catch_unwind(test);
        set_mutant(None);
        assert!(result.is_err(), "the test of {mutant} passes with the mutant");
    }
}
