//! Tests the world with trivial nodes that count timer ticks and pass a token around a ring.

use std::path::Path;

use runtime::Fs;

use super::*;

/// A node that counts timer ticks, and writes each message to disk before forwarding it.
#[derive(Debug, Default)]
struct Counter {
    timers: u64,
    readings: Vec<u64>,
}

#[derive(Debug)]
enum Input {
    Started,
    Timer,
    Received(u8),
    Written(u8),
    Request(u8),
    Undelivered,
}

impl Traced for Input {
    fn number(&self) -> u64 {
        fingerprint(format!("{self:?}").as_bytes())
    }
}

impl Traced for u8 {
    fn number(&self) -> u64 {
        (*self).into()
    }
}

impl From<(MachineId, u8)> for Input {
    fn from((_, byte): (MachineId, u8)) -> Input {
        Input::Received(byte)
    }
}

impl Node for Counter {
    type Input = Input;
    type Message = u8;
    type Disk = Files;
    type Harness = Vec<String>;
    type Action = &'static str;

    fn handle(&mut self, input: Input, context: &mut Context<'_, Counter>) {
        self.readings.push(context.monotonic());
        let machine = context.machine();
        match input {
            Input::Started => context.timer(10_000, Input::Timer),
            Input::Timer => {
                self.timers += 1;
                context.timer(10_000, Input::Timer);
            }
            Input::Received(byte) => {
                let latency = context.disk.latency();
                context.after(latency, Input::Written(byte));
            }
            Input::Written(byte) => {
                let written = context.disk.fs().replace(Path::new("/heard"), &[byte]);
                if written.is_err() {
                    context.harness.push(format!("m{machine} lost its disk"));
                    return context.stop();
                }
                context.send((machine + 1) % 3, byte);
            }
            Input::Request(byte) => {
                context.harness.push(format!("m{machine} got request {byte}"));
                context.send((machine + 1) % 3, byte);
            }
            Input::Undelivered => context.harness.push(format!("m{machine} failed to deliver")),
        }
    }

    fn undelivered(input: Input, _harness: &mut Vec<String>) -> Option<Input> {
        matches!(input, Input::Received(_)).then_some(Input::Undelivered)
    }
}

fn world(seed: u64, tie_break: TieBreak, faulty: bool) -> World<Counter> {
    let mut network = NetworkOptions::healthy(100, 500);
    if faulty {
        // Each received message triggers another message, so the loss rate must exceed the
        // duplication rate to keep traffic bounded.
        network.loss = 0.07;
        network.duplicate = 0.03;
        network.reorder = 0.1;
    }

    let options = WorldOptions {
        tie_break,
        network,
        disk: DiskOptions { latency_min: 50, latency_mean: 200, slow: 0.01 },
        clocks: vec![
            MachineClock::new(5, 0, 0),
            MachineClock::new(1_000_000, 40_000, 0),
            MachineClock::new(0, -40_000, 0),
        ],
        text: TraceText::Off,
    };

    let mut world = World::new(Seed(seed), options, Vec::new());
    for machine in 0..3 {
        world.start(machine, Counter::default(), Input::Started);
    }
    world
}

fn run_until(world: &mut World<Counter>, end: Time) {
    while world.next_time().is_some_and(|time| time <= end) {
        assert_eq!(world.step(), None);
    }
}

#[test]
fn trace_hash_is_deterministic_per_seed() {
    let hash = |seed, tie_break| {
        let mut world = world(seed, tie_break, true);
        for byte in 0..20 {
            world.schedule_input(
                u64::from(byte) * 100_000,
                usize::from(byte) % 3,
                Input::Request(byte),
            );
        }

        run_until(&mut world, 1_000_000);
        world.crash(1);
        world.start(1, Counter::default(), Input::Started);
        world.freeze(2, 500_000, FreezeScope::Process);
        run_until(&mut world, 3_000_000);

        assert!(world.trace.events() > 800);
        world.trace.hash()
    };

    for tie_break in [TieBreak::Fifo, TieBreak::Random] {
        assert_eq!(hash(1, tie_break), hash(1, tie_break));
        assert_ne!(hash(1, tie_break), hash(2, tie_break));
    }
}

#[test]
fn timers_follow_machine_clock() {
    let mut world = world(1, TieBreak::Fifo, false);
    run_until(&mut world, 10_000_000);
    let timers = |machine: MachineId| world.process(machine).unwrap().timers;
    assert!(timers(2) < timers(0) && timers(0) < timers(1));
    for (machine, expected) in [1000_u64, 1040, 960].into_iter().enumerate() {
        let drift = timers(machine).abs_diff(expected);
        assert!(
            drift <= 2,
            "m{machine} fired {} timers, expected about {expected}",
            timers(machine)
        );
    }
}

#[test]
fn frozen_process_queues_inputs_while_clock_advances() {
    let mut world = world(1, TieBreak::Fifo, false);
    world.freeze(0, 1_000_000, FreezeScope::Process);
    for byte in 0..5 {
        world.schedule_input(1000, 0, Input::Request(byte));
    }
    run_until(&mut world, 999_999);
    assert!(world.freeze_scope(0).is_some() && world.harness.is_empty());
    run_until(&mut world, 1_000_000);
    assert_eq!(world.harness.len(), 5);
    assert_eq!(*world.process(0).unwrap().readings.last().unwrap(), 1_000_005);
}

#[test]
fn crash_cancels_pending_timers() {
    let mut world = world(1, TieBreak::Fifo, false);
    world.schedule_input(0, 2, Input::Request(9));
    run_until(&mut world, 300);
    world.crash(0);
    world.crash(1);
    world.start(0, Counter::default(), Input::Started);
    run_until(&mut world, 1_000_000);
    assert!(world.process(1).is_none());
    let timers = world.process(0).unwrap().timers;
    assert!(timers <= 100, "timers from before the crash should not fire: {timers} ticks");
}

#[test]
fn sender_is_notified_when_receiver_crashes() {
    for frozen in [false, true] {
        let mut world = world(1, TieBreak::Fifo, false);
        if frozen {
            world.freeze(1, 1_000_000, FreezeScope::Process);
        } else {
            world.crash(1);
        }
        world.schedule_input(0, 0, Input::Request(9));
        run_until(&mut world, 500_000);
        if frozen {
            assert_eq!(world.harness, ["m0 got request 9"]);
            world.crash(1);
        }
        assert_eq!(world.harness, ["m0 got request 9", "m0 failed to deliver"]);
    }
}

#[test]
fn failed_fsync_stops_process_and_is_reported() {
    let mut world = world(1, TieBreak::Fifo, false);
    world.disk_mut(1).fail_sync(0);
    world.schedule_input(0, 0, Input::Request(3));
    run_until(&mut world, 1_000_000);
    assert_eq!(world.take_stopped(), [1]);
    assert!(world.process(1).is_none());
    assert!(world.harness.contains(&"m1 lost its disk".into()));
}

#[test]
fn disk_can_be_restored_from_copy() {
    let mut world = world(1, TieBreak::Fifo, false);
    let read = |world: &World<Counter>| world.disk(1).fs().read(Path::new("/heard")).unwrap();
    world.input(1, Input::Written(1));
    let copy = world.disk_mut(1).copy();
    world.input(1, Input::Written(2));
    world.kill(1);
    assert_eq!(read(&world), Some(vec![2]));
    *world.disk_mut(1) = copy;
    assert_eq!(read(&world), Some(vec![1]));
}

#[test]
fn actions_are_returned_at_their_scheduled_time() {
    let mut world = world(1, TieBreak::Fifo, false);
    world.schedule(5_000, "second");
    world.schedule(1_000, "first");
    let mut actions = Vec::new();
    while actions.len() < 2 {
        if let Some(action) = world.step() {
            actions.push((world.now(), action));
        }
    }
    assert_eq!(actions, [(1_000, "first"), (5_000, "second")]);
}
