//! Runs in which one machine and one client have a wrong wall clock, and all other clocks are right.
//!
//! The machine's clock jumps by minutes or hours. Each store polls the scheduler for the time, as the
//! server does, and uses its [`ClusterClock`] to set and to judge deadlines. No deadline may pass
//! early. The simulated stores hold no raw keys with TTLs, so this module keeps the deadlines in their place.
//!
//! The client reads at timestamps from its own clock. If that hid an acknowledged write, the checks
//! of the other clients' histories would fail.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use runtime::{Clock, Rng, sim::SimClock};
use scheduler::ClockSource;
use storage::ClusterClock;
use types::{Bytes, TimeStamp};

use super::{Txns, client::Client};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    nemesis::FaultKind,
    rng::{Seed, index, log_uniform, pick},
    runner::Settings,
    store::{machine::ProcessContext, options::Options, world::World},
    swarm::{SECOND, Swarm},
    world::{MachineClock, MachineId, ProcessId, Time},
};

/// The share of the seeds in safety mode that have wrong clocks.
const PROBABILITY: f64 = 0.2;
const PROBABILITY_WITH_EXPIRY: f64 = 0.5;

/// The probability per second that the wrong clock jumps.
const JUMP_PROBABILITY: f64 = 0.15;

/// How early a deadline may pass. A store accepts an unconfirmed time that is off by 4 s.
const EARLY_MAX: Time = 5 * SECOND;

/// The number of deadlines that are kept.
const DEADLINES_MAX: usize = 64;

/// The wrong clock of a run, and the stores' views of the time.
pub(in crate::store) struct WrongClocks {
    rng: Rng,
    victim: MachineId,
    /// How far the victim's clock is ahead, in microseconds.
    error: i64,
    stores: BTreeMap<MachineId, Rc<StoreClock>>,
    deadlines: VecDeque<Deadline>,
}

/// The clocks of one store process.
struct StoreClock {
    pid: ProcessId,
    local: Arc<SimClock>,
    cluster: ClusterClock,
    /// A store serves no request before the first response to its poll.
    is_serving: Cell<bool>,
}

#[derive(Debug)]
struct Deadline {
    writer: MachineId,
    expire_at_ms: u64,
    /// The virtual time at which the TTL really ends.
    due: Time,
}

impl WrongClocks {
    /// Decides whether a run has wrong clocks. If so, first makes all clocks of `swarm` right.
    pub(in crate::store) fn sample(
        root: Seed,
        settings: Settings,
        swarm: &mut Swarm,
        options: &Options,
    ) -> Option<WrongClocks> {
        let mut rng = root.stream("wrong clocks");
        let machines = swarm.machines + options.schedulers;
        let is_special = options.sickness.is_some()
            || (settings.has_feeds && !settings.has_expiry)
            || settings.has_idle_periods
            || settings.has_stale_leaders;
        let probability = if settings.has_expiry { PROBABILITY_WITH_EXPIRY } else { PROBABILITY };
        if is_special || machines < 3 || !rng.chance(probability) {
            return None;
        }

        swarm.drift_percent = 0;
        swarm.clocks.fill(MachineClock::new(0, 0, 0));
        swarm.faults.retain(|(kind, _)| *kind != FaultKind::WallJump);
        let victim = index(&mut rng, machines);
        Some(WrongClocks {
            rng,
            victim,
            error: 0,
            stores: BTreeMap::new(),
            deadlines: VecDeque::new(),
        })
    }

    /// Runs one second's jumps, polls, writes and reads.
    pub(in crate::store) fn tick(&mut self, world: &mut World) -> Verdict {
        if self.rng.chance(JUMP_PROBABILITY) {
            self.jump(world);
        }

        world.report_member_clocks();
        for machine in 0..world.harness.stores.len() {
            let Some(clock) = self.clock_of(world, machine) else { continue };
            poll(world, machine, &clock);
            if clock.is_serving.get() {
                self.check_deadlines(world, machine, &clock.cluster)?;
                self.add_deadline(world, machine, &clock.cluster);
            }
        }
        Ok(())
    }

    /// The smallest error exceeds every outage of a run. A clock that is slow by just the length of
    /// an outage would confirm the time of a scheduler that has not noticed the outage yet.
    fn jump(&mut self, world: &mut World) {
        let size = log_uniform(&mut self.rng, 300.0, 10_000.0) as i64 * SECOND as i64;
        let error = *pick(&mut self.rng, &[size, size, -size, 0]);
        world.clock_mut(self.victim).jump_wall(error - self.error);
        self.error = error;

        count("wrong_clocks");
        world
            .trace
            .line(world.now(), || format!("clock of machine {} is off by {error} us", self.victim));
    }

    /// Returns the current clocks of the store on `machine`, if it is running.
    fn clock_of(&mut self, world: &mut World, machine: MachineId) -> Option<Rc<StoreClock>> {
        let pid = world.with(machine, |_, context| context.pid())?;
        if self.stores.get(&machine).is_none_or(|clock| clock.pid != pid) {
            let local = Arc::new(SimClock::new(Duration::ZERO));
            let cluster = ClusterClock::new(Arc::clone(&local) as Arc<dyn Clock>);
            let clock = StoreClock { pid, local, cluster, is_serving: Cell::new(false) };
            self.stores.insert(machine, Rc::new(clock));
        }

        let clock = Rc::clone(&self.stores[&machine]);
        clock.advance_to(world.now());
        clock.local.set_wall(Duration::from_millis(world.scheduler_time(machine).wall_ms));
        Some(clock)
    }

    fn check_deadlines(&self, world: &World, reader: MachineId, clock: &ClusterClock) -> Verdict {
        let now_ms = clock.now_ms();
        for deadline in self.deadlines.iter().filter(|it| world.now() + EARLY_MAX < it.due) {
            count("deadlines_checked");
            if deadline.expire_at_ms <= now_ms {
                let details = format!(
                    "at {now_ms} ms, machine {reader} expires a key that machine {} has set to \
                     expire at {} ms, {} s early",
                    deadline.writer,
                    deadline.expire_at_ms,
                    (deadline.due - world.now()) / SECOND
                );
                return Err(Violation::new("no key expires early", details));
            }
        }
        Ok(())
    }

    fn add_deadline(&mut self, world: &World, writer: MachineId, clock: &ClusterClock) {
        if clock.check_accurate().is_err() {
            return count("deadlines_rejected");
        }

        if self.deadlines.len() == DEADLINES_MAX {
            self.deadlines.pop_front();
        }
        let ttl_s = self.rng.range(6..=60);
        let expire_at_ms = clock.now_ms() + 1000 * ttl_s;
        self.deadlines.push_back(Deadline {
            writer,
            expire_at_ms,
            due: world.now() + ttl_s * SECOND,
        });
    }
}

impl StoreClock {
    fn advance_to(&self, now: Time) {
        self.local.advance(Duration::from_micros(now).saturating_sub(self.local.monotonic()));
    }
}

impl Txns {
    /// Starts the client whose clock is ahead.
    pub(in crate::store) fn start_future_reader(&mut self, world: &World) {
        let client = self.client(world).without_crashes();
        self.futures.spawn(self.clients, Box::pin(read_from_the_future(client, self.keys.all())));
    }
}

async fn read_from_the_future(client: Client, keys: Vec<Bytes>) {
    loop {
        client.sleep(SECOND).await;
        let now = client.timestamp_with_retry().await;
        let ahead_ms = log_uniform(&mut client.rng(), 1.0, 50_000.0) as u64;
        let key = pick(&mut client.rng(), &keys).clone();

        count("future_reads");
        client.read_replica(&key, TimeStamp::compose(now.physical_ms() + ahead_ms, 0), false).await;
    }
}

/// Reports a store's wall clock, and fetches the cluster's time.
fn poll(world: &mut World, machine: MachineId, clock: &Rc<StoreClock>) {
    if !world.reaches_scheduler(machine) {
        return;
    }

    let source = ClockSource::Store(world.harness.stores[machine]);
    let clock = Rc::clone(clock);
    let clock_ms = clock.local.wall_ms();
    let sent_at = clock.cluster.start_poll();
    world.call_scheduler(Box::new(move |core, now| {
        core.report_clock(now, source, clock_ms);
        let time = core.cluster_time(now);
        let respond = move |context: &mut ProcessContext<'_>| {
            clock.advance_to(context.now());
            clock.cluster.observe(time, sent_at);
            clock.is_serving.set(true);
        };
        Some((core.position(), Box::new(respond)))
    }));
}
