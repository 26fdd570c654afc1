//! Checks that slow disks cost a saturated cluster no more than the design allows.
//!
//! Clients write as fast as admission control lets them (`writers.rs`). Each store's real meter measures
//! the flushes and compactions of a modelled tree (`tree.rs`), which share the disk with the Raft log
//! (`process/volume.rs`). Some disks then become slow (`plan.rs`), and later recover.
//!
//! The checks use the clients' record, Raft state and the scheduler's reactions. Throughput is relative
//! to that before the fault.

mod plan;
mod tree;
mod writers;

use std::{fmt::Write as _, ops::Range, time::Duration};

use raftstore::store::Token;
use runtime::Rng;
use scheduler::{Fault, StoreFilter};
use types::health::{DISK_WINDOW, HUNG_WRITE, SLOW_DISK_DELAY, SLOW_RAFT_WRITE, STALL_THRESHOLD};

pub(super) use self::{
    plan::Plan,
    tree::{Job, Tree},
};
use self::{
    plan::{BANDWIDTH, FLOOR},
    writers::{Acknowledged, WRITERS, Writers},
};
use super::{
    harness::Outcome,
    liveness,
    machine::Process,
    process::{StoreProcess, Volume, VolumeSpeed},
    world::World,
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    swarm::SECOND,
    world::{MachineId, Time},
};

/// The number of real bytes that one byte of a write stands for.
pub(super) const SCALE: u64 = 64;

/// The size of a write. It stands for a batch of small writes, so that a run needs few events.
const WRITE_BYTES: u64 = 1 << 10;

/// The period over which throughput is measured.
const PERIOD: Time = 10 * SECOND;

/// The time that the cluster has to react to a change. It covers one measurement, the delay of the
/// verdict, a heartbeat and the leader transfers.
const REACTION_TIME: Time = 30 * SECOND;
const _: () =
    assert!(DISK_WINDOW.as_micros() + SLOW_DISK_DELAY.as_micros() < REACTION_TIME as u128);

/// The stages of a run, relative to its start. The debts settle before the first one.
const BASELINE: Range<Time> = PERIOD..4 * PERIOD;
const SLOW: Range<Time> = BASELINE.end..BASELINE.end + REACTION_TIME + 6 * PERIOD;
const RECOVERY: Range<Time> = SLOW.end..SLOW.end + REACTION_TIME + 2 * PERIOD;

/// The duration of all stages.
pub(super) const DURATION: Time = RECOVERY.end;

/// The part of [`SLOW`] in which the cluster has reacted.
const STEADY: Range<Time> = SLOW.start + REACTION_TIME..SLOW.end;

/// The fractions of the expected throughput that the median and the worst period must reach. At the
/// floor, they are 0.6 and 0.4 of the throughput before the fault.
const MEDIAN_MIN: f64 = 0.6 / FLOOR;
const WORST_MIN: f64 = 0.4 / FLOOR;

/// The default timeout of the client, after which its write would fail.
const CLIENT_TIMEOUT: Time = 10 * SECOND;

/// The mean latency of writes that wait for no queue. It allows for a tick of admission control, and for
/// two fsyncs behind background work.
const UNQUEUED_LATENCY: Time = SECOND / 4;

/// Up to this throughput, healthy disks pay off their debt, and their limits exceed their load.
const UNSATURATED: f64 = 0.85;

/// A disk with at most this slowdown counts as equal. It stays 15% above the threshold of the verdict.
const EQUAL_SLOWDOWN: f64 = 1.0 / (1.15 * FLOOR);

/// A disk with at least this slowdown must be reported. It is 30% below the threshold.
const OBVIOUS_SLOWDOWN: f64 = 1.0 / (0.7 * FLOOR);

/// The state of the phase with saturated disks.
pub(super) struct Saturation {
    plan: Plan,
    writers: Writers,
    started_at: Time,
    /// The number of elections at the start of each period so far.
    elections: Vec<u64>,
    /// Whether the scheduler has reported the first slow disk.
    is_reported: bool,
    /// One line per period, for failure reports.
    timeline: String,
}

impl Saturation {
    /// Limits the bandwidth of all disks, and starts the clients.
    pub(super) fn start(world: &mut World, plan: Plan, mut rng: Rng) -> Saturation {
        count("saturations");
        let now = Duration::from_micros(world.now());
        for machine in 0..world.harness.stores.len() {
            let tree =
                if machine < plan.hot_stores { Tree::loaded(now, rng.f64()) } else { Tree::idle() };
            let volume = Volume::new(plan.healthy_speed(machine), tree);
            with_store(world, machine, |store| store.volume = Some(volume));
        }

        // Each key follows the first key of its region, which belongs to the other clients.
        let key = |region| types::key::encode(format!("k{region:04}w").as_bytes());
        let writers = Writers::start(world, (0..plan.hot_regions).map(key).collect(), rng);
        Saturation {
            plan,
            writers,
            started_at: world.now(),
            elections: Vec::new(),
            is_reported: false,
            timeline: String::new(),
        }
    }

    pub(super) fn send(&mut self, world: &mut World, writer: usize) {
        self.writers.send(world, writer);
    }

    pub(super) fn on_response(&mut self, world: &mut World, token: Token, outcome: &Outcome) {
        self.writers.on_response(world, token, outcome);
    }

    /// Runs the checks that are due, and changes the disks. Returns true if the phase is over.
    pub(super) fn step(&mut self, world: &mut World) -> Result<bool, Violation> {
        self.writers.check_timeouts(world);
        self.check(world).map_err(|Violation { property, details, .. }| {
            let Saturation { plan, timeline, .. } = &self;
            let seconds = (world.now() - self.started_at) / SECOND;
            Violation::new(property, format!("{details}, after {seconds} s of {plan:?}{timeline}"))
        })?;
        Ok(world.now() >= self.started_at + DURATION)
    }

    fn check(&mut self, world: &mut World) -> Verdict {
        self.check_oldest_write(world)?;
        self.check_verdicts(world)?;

        let boundary = self.elections.len() as u64 * PERIOD;
        if world.now() < self.started_at + boundary {
            return Ok(());
        }
        self.elections.push(world.harness.checker.elections());
        self.describe_period(world, boundary);
        for machine in 0..world.harness.stores.len() {
            liveness::check_log(world, machine)?;
        }

        if boundary == BASELINE.end {
            self.check_baseline()?;
            self.set_speeds(world, Plan::slow_speed);
        } else if boundary == SLOW.end {
            self.check_throughput()?;
            self.check_leaders()?;
            self.check_followers(world)?;
            self.check_other_regions()?;
            self.check_report()?;
            self.set_speeds(world, Plan::healthy_speed);
        } else if boundary == RECOVERY.end {
            self.check_recovery()?;
        }
        Ok(())
    }

    fn set_speeds(&self, world: &mut World, speed: fn(&Plan, MachineId) -> VolumeSpeed) {
        for machine in 0..self.plan.slow_stores {
            with_store(world, machine, |store| {
                let volume = store.volume.as_mut().expect("each store should have a volume");
                volume.speed = speed(&self.plan, machine);
            });
        }
    }

    /// Checks that no write would time out. Writes may wait for a slow leader until the cluster has reacted.
    fn check_oldest_write(&self, world: &World) -> Verdict {
        let started_at = self.writers.oldest_start() - self.started_at;
        let now = world.now() - self.started_at;

        // All clients can end up in the queue of one leader, which has only its part of the throughput.
        let mut timeout = CLIENT_TIMEOUT;
        if now > SLOW.start && started_at < RECOVERY.start + REACTION_TIME {
            let rate = self.baseline() * self.plan.expected_throughput() * WORST_MIN;
            timeout += ((WRITERS * self.plan.hot_stores) as f64 / rate * PERIOD as f64) as Time;
        }
        let waits_from = if now > SLOW.start { started_at.max(STEADY.start) } else { started_at };
        let deadline = (waits_from + timeout).min(started_at + timeout.max(REACTION_TIME));
        require(now <= deadline, "writes finish in time", || {
            format!("a write has waited for {} ms", (now - started_at) / 1_000)
        })
    }

    /// Checks that the scheduler blames no store that is as good as most others.
    fn check_verdicts(&mut self, world: &World) -> Verdict {
        let Some(core) = world.scheduler() else { return Ok(()) };
        let Ok(stores) = core.all_stores(StoreFilter::ExceptTombstone) else { return Ok(()) };
        let are_all_equal = self.plan.slowdown <= EQUAL_SLOWDOWN
            || self.plan.slow_stores == world.harness.stores.len();

        for info in stores.value {
            let machine = world.harness.machine_of(info.store.id).expect("no disk should be lost");
            let is_reported = info.faults.contains(&Fault::DiskSlow);
            let is_evicted = core.is_evicted(info.store.id);
            let details = || format!("m{machine} has the faults {:?}", info.faults);

            // Hung is absolute, so the first of several equal disks to hang may be evicted.
            let may_hang =
                self.plan.is_slow(machine) && self.plan.longest_write() >= STALL_THRESHOLD;
            let is_equal = are_all_equal || !self.plan.is_slow(machine);
            require(
                !is_equal || !(is_reported || (is_evicted && !may_hang)),
                "equal stores keep leading",
                details,
            )?;
            require(
                !self.plan.is_eviction_off || !is_evicted,
                "eviction can be turned off",
                details,
            )?;
            self.is_reported |= is_reported || info.faults.contains(&Fault::DiskHung);
        }
        Ok(())
    }

    /// Checks that the clients saturate the disks, without which the other checks prove nothing.
    fn check_baseline(&self) -> Verdict {
        let share = 3.0 / self.plan.hot_stores as f64;
        let bytes = self.baseline() * share * (WRITE_BYTES * SCALE) as f64 * tree::AMPLIFICATION;
        let utilization = bytes / (BANDWIDTH * (PERIOD / SECOND) as f64);
        require(utilization >= MEDIAN_MIN, "writes use the disks' bandwidth", || {
            format!("the writes need {utilization:.2} of it")
        })
    }

    fn check_throughput(&self) -> Verdict {
        let expected = self.plan.expected_throughput();
        let mut periods = self.throughputs(STEADY);
        periods.sort_by(f64::total_cmp);
        let median = periods[periods.len() / 2];
        let worst = periods[0];

        let details = || {
            format!(
                "the median period keeps {median:.3} and the worst {worst:.3}, not {expected:.3}"
            )
        };
        let rounding = self.rounding();
        let is_kept =
            median + rounding >= MEDIAN_MIN * expected && worst + rounding >= WORST_MIN * expected;
        require(is_kept, "a slow disk costs little throughput", details)
    }

    /// Checks that the clients never stall after the disks have recovered, and that they get the
    /// throughput back.
    fn check_recovery(&self) -> Verdict {
        let periods = self.throughputs(RECOVERY);
        for (start, throughput) in RECOVERY.step_by(PERIOD as usize).zip(periods) {
            let has_reacted = start >= RECOVERY.start + REACTION_TIME;
            let expected = if has_reacted { FLOOR } else { self.plan.expected_throughput() };
            let is_kept = throughput + self.rounding() >= WORST_MIN * expected.min(FLOOR);
            require(is_kept, "a recovery stalls no writes", || {
                format!("the period from {} s keeps {throughput:.3}", start / SECOND)
            })?;
        }
        Ok(())
    }

    /// Checks that leaders move only for a reason, and then stay.
    fn check_leaders(&self) -> Verdict {
        let since = |start: Time| {
            self.elections[(SLOW.end / PERIOD) as usize] - self.elections[(start / PERIOD) as usize]
        };

        let Plan { slow_stores, slowdown, is_eviction_off, .. } = self.plan;
        let longest_write = self.plan.longest_write();

        // A region whose quorum hangs loses its leader, and a leader may step down for its own fsyncs.
        if slow_stores > 1 && longest_write > HUNG_WRITE {
            return Ok(());
        }
        if slowdown <= EQUAL_SLOWDOWN || (is_eviction_off && longest_write < SLOW_RAFT_WRITE) {
            let moves = since(SLOW.start);
            require(moves == 0, "leaders stay", || format!("{moves} leaders have moved"))?;
        }

        // A disk near the threshold gets its verdict late, and the balancer then moves further leaders.
        let moves = since(STEADY.start);
        require(moves <= self.plan.regions.len() as u64, "leaders settle", || {
            format!("{moves} leaders have moved")
        })
    }

    /// Checks that the replicas that leaders must wait for have kept up. Leaders may outrun them only
    /// until their meters notice the slowdown.
    fn check_followers(&self, world: &World) -> Verdict {
        let lag_max = self.baseline() * DISK_WINDOW.div_duration_f64(Duration::from_micros(PERIOD))
            / self.plan.hot_regions as f64;
        let waits_for_all = self.plan.slowdown <= EQUAL_SLOWDOWN || self.plan.has_no_floor();

        for (_, region) in world.regions().values() {
            let replicas = world.stores().filter(|it| region.peer_on(it.1).is_some());
            let applied = replicas.map(|it| it.2.store.applied(region.id).map_or(0, |it| it.index));
            let mut applied: Vec<u64> = applied.collect();
            applied.sort_unstable_by(|a, b| b.cmp(a));

            // A fourth replica is being added or removed.
            let needed = if waits_for_all { 3 } else { 2 };
            let lag = applied[0] - applied[needed - 1];
            require(lag as f64 <= lag_max, "needed followers keep up", || {
                format!("the replicas of region {} have applied {applied:?}", region.id)
            })?;
        }
        Ok(())
    }

    /// Checks that the writes to a region without the slow store wait for no queue. That requires a slow
    /// follower that sets the pace throughout. Once it is suspended, the other disks are saturated again.
    fn check_other_regions(&self) -> Verdict {
        let Plan { slow_stores, slowdown, ref regions, .. } = self.plan;
        let is_paced = slowdown < tree::AMPLIFICATION
            && self.throughputs(STEADY).iter().all(|&throughput| throughput <= UNSATURATED);
        if slow_stores > 1 || !is_paced {
            return Ok(());
        }

        for region in (0..regions.len()).filter(|&region| !regions[region].contains(&0)) {
            let writes = self.acknowledged(STEADY).iter().filter(|write| write.region == region);
            let latencies: Vec<Time> = writes.map(|it| it.finished_at - it.started_at).collect();
            let mean = latencies.iter().sum::<Time>() / latencies.len().max(1) as u64;
            require(mean <= UNQUEUED_LATENCY, "other regions are not delayed", || {
                format!(
                    "{} writes to {:?} took {} ms",
                    latencies.len(),
                    regions[region],
                    mean / 1_000
                )
            })?;
        }
        Ok(())
    }

    fn check_report(&self) -> Verdict {
        let is_obvious = self.plan.slow_stores == 1 && self.plan.slowdown >= OBVIOUS_SLOWDOWN;
        require(self.is_reported || !is_obvious, "a slow disk is reported", || {
            "the scheduler knows no slow disk".to_owned()
        })
    }

    /// Returns the writes that have finished within `stage`.
    fn acknowledged(&self, stage: Range<Time>) -> &[Acknowledged] {
        let all = &self.writers.acknowledged;
        let position = |time| all.partition_point(|it| it.finished_at < self.started_at + time);
        &all[position(stage.start)..position(stage.end)]
    }

    /// Returns the writes per period before the fault.
    fn baseline(&self) -> f64 {
        let periods = (BASELINE.end - BASELINE.start) / PERIOD;
        self.acknowledged(BASELINE).len() as f64 / periods as f64
    }

    /// Returns the throughput of each period of `stage`.
    fn throughputs(&self, stage: Range<Time>) -> Vec<f64> {
        let writes = |start| self.acknowledged(start..start + PERIOD).len() as f64;
        stage.step_by(PERIOD as usize).map(|start| writes(start) / self.baseline()).collect()
    }

    /// Returns the error of a period's throughput. Each leader may be about to admit another write.
    fn rounding(&self) -> f64 {
        self.plan.hot_stores as f64 / self.baseline()
    }

    fn describe_period(&mut self, world: &World, end: Time) {
        let writes = self.acknowledged(end.saturating_sub(PERIOD)..end);
        let longest = writes.iter().map(|it| it.finished_at - it.started_at).max().unwrap_or(0);
        let mut line = format!(
            "{:3} s: {:3} writes, longest {:5} ms",
            end / SECOND,
            writes.len(),
            longest / 1_000
        );

        let regions = world.regions();
        for (machine, _, process) in world.stores() {
            let leaders = regions.values().filter(|it| it.0 == machine).count();
            let rate = process.volume.as_ref().map(|it| it.rate(world.now())).unwrap_or_default();
            let [limit, speed] = [rate.limit, rate.disk_speed].map(|it| it.unwrap_or(0));
            let debt = rate.debt_percent;
            write!(
                line,
                " | m{machine} leads {leaders}, limit {limit:5}, debt {debt:3}%, disk {speed:5}"
            )
            .expect("writing to a string should succeed");
        }
        world.trace.line(world.now(), || format!("saturation: {line}"));
        self.timeline += &format!("\n  {line}");
    }
}

fn with_store(world: &mut World, machine: MachineId, change: impl FnOnce(&mut StoreProcess)) {
    world.with(machine, |process, _| {
        if let Process::Store(store) = process {
            change(store);
        }
    });
}

fn require(holds: bool, property: &'static str, details: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(Violation::new(property, details())) }
}
