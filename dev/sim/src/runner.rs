//! Runs a single seed to completion, or many seeds in parallel. Each seed runs on one thread, and
//! each worker thread takes the next seed when it finishes one.
//!
//! A panic in the code under test is reported as a violation.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use clap::ValueEnum;
use runtime::{Clock, real::RealClock};
use types::sync::Mutex;

use crate::{
    checker::{Verdict, Violation},
    counts,
    hash::{fingerprint, mix},
    panics,
    report::Totals,
    required::Required,
    rng::{Seed, log_uniform},
    swarm::{Fault, SECOND, Swarm},
    switches::{self, Buggify},
    world::{Node, Time, TraceText, World},
};

/// Settings for running a seed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// Duration of the fault injection (chaos) phase, in virtual microseconds.
    pub chaos: u64,
    /// Whether to print a trace.
    pub text: TraceText,
    /// Stops the run after this event and skips the final checks.
    pub until: Option<u64>,
    /// The mutant to enable in the code under test.
    pub mutant: Option<&'static str>,
    /// Overrides the number of machines that the seed picks.
    pub machines: Option<usize>,
    /// Overrides the storage engine that the seed picks.
    pub engine: Option<EngineKind>,
    /// Overrides the mode that the seed picks.
    pub mode: Option<Mode>,
    /// Overrides the lasting fault that the seed picks. Implies [`Mode::Liveness`].
    pub sickness: Option<Sickness>,
    /// Overrides the machines that have the lasting fault. Implies [`Mode::Liveness`].
    pub scope: Option<Scope>,
    /// Makes the run a drill: only the lasting fault, at this strength in percent, and with the
    /// production timeouts. Implies [`Mode::Liveness`].
    pub drill: Option<u8>,
    /// Overrides the placement rules that the seed picks. Decides the mode and the lasting fault.
    pub rules: Option<RuleKind>,
    /// Whether a cluster has consumers of change feeds.
    pub has_feeds: bool,
    /// Whether a cluster has serializable transactions.
    pub has_serializable_txns: bool,
    /// Whether a cluster's transactions use TTLs and counters.
    pub has_expiry: bool,
    /// Whether the clients of a cluster pause for long enough that it becomes idle.
    pub has_idle_periods: bool,
    /// Whether a cluster run concentrates on transactions that reach a deposed leader.
    pub has_stale_leaders: bool,
    /// Whether stores lose their Raft logs in every seed.
    pub has_lost_logs: bool,
}

/// The storage engine of the simulated stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EngineKind {
    /// The memory engine, which models what a crash can lose.
    Memory,
    /// The default on-disk engine, on the simulated file system.
    Lsm,
}

/// The emphasis of a cluster run. The safety checkers run in both modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// A long chaos phase with a heavy workload.
    Safety,
    /// A short chaos phase, after which some or all machines stay sick.
    Liveness,
}

/// The placement rules of a cluster run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RuleKind {
    /// A safety run in which each region has an extra replica, which is usually a learner.
    Learners,
    /// A drill in which one zone is preferred for leaders, and is then cut off.
    LeaderZone,
}

/// A lasting fault of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Sickness {
    /// The machine has no power.
    Down,
    /// The store transfers its leaders and exits, as after SIGTERM.
    Stopped,
    /// The disk has almost no free space.
    Full,
    /// Every fsync takes 250 ms to 3 s.
    SlowDisk,
    /// The clients saturate all disks, and this one becomes up to 100 times slower.
    ThrottledDisk,
    /// No fsync completes.
    HungDisk,
    /// The engine and the applier are slower than the writers. The Raft log is fast.
    SlowEngine,
    /// The store's data becomes corrupt again and again.
    Corrupt,
    /// Data becomes corrupt on several stores, in different regions.
    CorruptSeveral,
    /// The link to one other store is cut, in one or both directions.
    CutLink,
    /// The links to all other stores are cut in one direction.
    CutOneWay,
    /// The links to all scheduler members are cut.
    CutScheduler,
    /// The store reaches the scheduler leader only through another member.
    Relayed,
    /// All links are cut, including those to clients.
    Isolated,
    /// The store still sends messages, but receives neither messages nor requests.
    Deaf,
    /// Every round trip takes longer.
    SlowNetwork,
    /// Messages with data are lost and heartbeats arrive, as with a wrong MTU.
    BlackHole,
}

/// The machines that have a lasting fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scope {
    /// As many stores as every region tolerates.
    Minority,
    /// The stores and the scheduler member in one of three zones.
    Zone,
    /// The leader of three scheduler members.
    SchedulerLeader,
    /// So many stores that no region has a healthy majority. Only two stores get throttled disks.
    Majority,
    /// All stores and all scheduler members.
    All,
}

impl Settings {
    /// Returns default settings with a chaos phase of `chaos` microseconds.
    pub const fn with_chaos(chaos: u64) -> Settings {
        Settings {
            chaos,
            text: TraceText::Off,
            until: None,
            mutant: None,
            machines: None,
            engine: None,
            mode: None,
            sickness: None,
            scope: None,
            drill: None,
            rules: None,
            has_feeds: false,
            has_serializable_txns: false,
            has_expiry: false,
            has_idle_periods: false,
            has_stale_leaders: false,
            has_lost_logs: false,
        }
    }

    /// Returns true if the settings restrict the lasting fault.
    pub(crate) fn selects_fault(&self) -> bool {
        self.sickness.is_some() || self.scope.is_some() || self.drill.is_some()
    }
}

/// A deliberate bug, given as its name and a description of what it breaks.
pub type Mutant = (&'static str, &'static str);

/// A simulation that can be run with many seeds.
pub trait Simulation: 'static {
    /// The subcommand prefix that selects this simulation on the command line.
    const COMMAND: &'static str;
    /// The default settings.
    const DEFAULT_SETTINGS: Settings;
    /// The coverage that a batch of seeds must achieve.
    const REQUIRED: &'static [Required];
    /// The tables of mutants that this simulation can enable. They need the feature `marks`.
    const MUTANTS: &'static [&'static [Mutant]] = &[];

    /// Runs one seed.
    fn run(seed: u64, settings: Settings) -> Run;

    /// Returns the part of [`Simulation::REQUIRED`] that seeds with these settings can achieve.
    fn required(_settings: Settings) -> &'static [Required] {
        Self::REQUIRED
    }

    /// Returns the default settings for a run with the mutant `name`.
    fn mutant_settings(name: &'static str) -> Settings {
        Settings { mutant: Some(name), ..Self::DEFAULT_SETTINGS }
    }
}

/// A scenario sets up the machines, drives the workload and faults through a series of phases, and
/// checks the outcome.
pub(crate) trait Scenario: Sized {
    /// The event limit per run. Exceeding it is treated as a livelock.
    const EVENTS_MAX: u64;
    /// The faults that may be injected.
    const FAULTS: &'static [Fault];
    /// The process type that runs on the machines.
    type Node: Node;

    /// Builds the initial state for a seed, without running any events.
    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Self;

    /// Returns the simulated world.
    fn world(&mut self) -> &mut World<Self::Node>;

    /// Starts the processes and the workload.
    fn start(&mut self) -> Verdict;

    /// Performs a scheduled action that is now due.
    fn act(&mut self, action: <Self::Node as Node>::Action) -> Verdict;

    /// Processes the output of the last event, passing it to the clients and checkers.
    fn observe(&mut self) -> Verdict;

    /// Returns the deadline of the current phase, or `None` once the last phase is complete.
    fn deadline(&self) -> Option<Time>;

    /// Handles the expiry of the current phase's deadline. If the phase had to reach a goal by
    /// then, reports a violation. If the phase only runs for a fixed time, starts the next phase.
    fn on_deadline(&mut self) -> Verdict;

    /// Runs the final checks.
    fn finish(&mut self) -> Verdict;

    /// Describes the state of all machines, for failure reports.
    fn describe(&self) -> String {
        String::new()
    }

    /// Returns statistics from the checkers, to be added to the event counters.
    fn counts(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

/// Runs scenario `P` with the given seed.
pub(crate) fn run_scenario<P: Scenario>(seed: u64, settings: Settings) -> Run {
    let root = Seed(seed);
    counts::take();
    switches::set(buggify(root), settings.mutant);

    let mut scenario = P::new(root, Swarm::sample(root, settings.machines, P::FAULTS), settings);
    let verdict =
        panics::catch(|| catch_unwind(AssertUnwindSafe(|| event_loop(&mut scenario, settings))));
    let probes = switches::reset();
    let violation = match verdict {
        Ok(verdict) => verdict.err(),
        Err(panic) => Some(Violation::new("no panic", panic)),
    };

    let mut counts = counts::take();
    counts.extend(scenario.counts());
    let world = scenario.world();
    let event = world.trace.events();
    let hash = world.trace.hash();
    counts.extend([
        ("events", event),
        ("virtual_microseconds", world.now()),
        ("process_starts", world.starts()),
        ("messages_sent", world.network.counters.sent),
        ("messages_lost", world.network.counters.lost),
        ("messages_blocked", world.network.counters.blocked),
        ("messages_duplicated", world.network.counters.duplicated),
    ]);

    if let Some(violation) = &violation {
        let now = world.now();
        let state = scenario.describe();
        let trace = &scenario.world().trace;
        trace.line(now, || format!("VIOLATION {violation}{state}"));
    }

    let violation = violation.map(|violation| (violation, event));
    Run { seed, hash, violation, counts, probes }
}

fn event_loop<P: Scenario>(scenario: &mut P, settings: Settings) -> Verdict {
    scenario.start()?;
    scenario.observe()?;

    while let Some(deadline) = scenario.deadline() {
        let world = scenario.world();
        let events = world.trace.events();
        if settings.until.is_some_and(|until| events >= until) {
            return Ok(());
        }
        if events > P::EVENTS_MAX {
            let details = format!("still running after {events} events{}", scenario.describe());
            return Err(Violation::new("run terminates", details));
        }

        if world.next_time().is_none_or(|time| time > deadline) {
            scenario.on_deadline()?;
        } else if let Some(action) = world.step() {
            scenario.act(action)?;
        }
        scenario.observe()?;
    }

    scenario.finish()
}

/// Builds the buggify callback for a seed. Each buggify point is enabled in a quarter of the seeds,
/// and an enabled point fires with a per-seed probability.
fn buggify(seed: Seed) -> Buggify {
    let mut rng = seed.stream("buggify");
    let probability = if rng.chance(0.5) { log_uniform(&mut rng, 0.001, 0.1) } else { 0.0 };

    // In a third of the runs, much of the data is not in memory.
    let mut cache_rng = seed.stream("cache");
    let miss_rate =
        if cache_rng.chance(0.33) { log_uniform(&mut cache_rng, 0.02, 0.5) } else { 0.0 };

    Box::new(move |name| {
        if name.ends_with("cache miss") {
            return cache_rng.chance(miss_rate);
        }
        if name.starts_with("a moved read") {
            return cache_rng.chance(0.75);
        }

        let is_enabled = mix(fingerprint(name.as_bytes()) ^ mix(seed.0)).is_multiple_of(4);
        is_enabled && rng.chance(probability)
    })
}

/// Returns the command that reproduces a seed.
fn replay_command<S: Simulation>(seed: u64, settings: &Settings) -> String {
    let mut command = format!("cargo run --release -p sim -- {}replay {seed} --trace", S::COMMAND);
    if settings.chaos != S::DEFAULT_SETTINGS.chaos {
        command += &format!(" --chaos {}", settings.chaos / SECOND);
    }
    if let Some(machines) = settings.machines {
        command += &format!(" --machines {machines}");
    }
    command += &flag("engine", settings.engine);
    command += &flag("mode", settings.mode);
    command += &flag("sickness", settings.sickness);
    command += &flag("scope", settings.scope);
    command += &flag("rules", settings.rules);
    if let Some(strength) = settings.drill {
        command += &format!(" --drill {strength}");
    }
    if settings.has_stale_leaders {
        command += " --stale-leaders";
    }
    if settings.has_lost_logs {
        command += " --lost-logs";
    }
    if let Some(mutant) = settings.mutant {
        command += &format!(" --mutant {mutant}");
    }
    command
}

/// Formats a command-line flag with a leading space. Returns an empty string without a value.
fn flag(name: &str, value: Option<impl ValueEnum>) -> String {
    let value = value.and_then(|value| value.to_possible_value());
    value.map_or_else(String::new, |value| format!(" --{name} {}", value.get_name()))
}

/// The result of running one seed.
#[derive(Clone, Debug)]
pub struct Run {
    /// The seed.
    pub seed: u64,
    /// A hash of all events in the run.
    pub hash: u64,
    /// The violation, if any, and the number of the event at which it was detected.
    pub violation: Option<(Violation, u64)>,
    /// Event counters.
    pub counts: BTreeMap<&'static str, u64>,
    /// Hit counts of the coverage probes in the code under test.
    pub probes: BTreeMap<&'static str, u64>,
}

/// A batch of seeds to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seeds {
    /// The first seed.
    pub from: u64,
    /// The number of seeds.
    pub count: u64,
    /// No new seed is started after this much real time.
    pub time_limit: Option<Duration>,
    /// No new seed is started after this many failures.
    pub failures_max: u64,
}

/// Runs a batch of seeds on `threads` threads and aggregates the results.
pub fn run<S: Simulation>(seeds: Seeds, settings: Settings, threads: usize) -> Totals {
    let clock = Arc::new(RealClock::new());
    let next = Arc::new(AtomicU64::new(0));
    let failed = Arc::new(AtomicU64::new(0));
    let totals = Arc::new(Mutex::new(Totals::new(seeds.from, S::required(settings))));

    let worker = |number: usize| {
        let clock = Arc::clone(&clock);
        let next = Arc::clone(&next);
        let failed = Arc::clone(&failed);
        let totals = Arc::clone(&totals);
        let body = move || {
            loop {
                let started_at = clock.monotonic();
                let offset = next.fetch_add(1, Ordering::Relaxed);
                let should_stop = offset >= seeds.count
                    || seeds.time_limit.is_some_and(|limit| started_at >= limit)
                    || failed.load(Ordering::Relaxed) >= seeds.failures_max;
                if should_stop {
                    return;
                }

                let run = S::run(seeds.from.wrapping_add(offset), settings);
                failed.fetch_add(u64::from(run.violation.is_some()), Ordering::Relaxed);
                let busy = clock.monotonic().saturating_sub(started_at);
                let replay = replay_command::<S>(run.seed, &settings);
                totals.lock().add(run, replay, busy);
            }
        };
        runtime::task::spawn(&format!("seeds-{number}"), body).expect("worker thread should spawn")
    };

    let workers: Vec<thread::JoinHandle<()>> = (0..threads.max(1)).map(worker).collect();
    for worker in workers {
        worker.join().expect("worker should catch panics in the code under test");
    }

    let totals = std::mem::take(&mut *totals.lock());
    totals.with_elapsed(clock.monotonic())
}

/// Returns the number of available CPU cores.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Adds the counters in `from` to those in `into`.
pub(crate) fn add_counts<K: Ord>(
    into: &mut BTreeMap<K, u64>,
    from: impl IntoIterator<Item = (K, u64)>,
) {
    for (key, count) in from {
        *into.entry(key).or_default() += count;
    }
}
