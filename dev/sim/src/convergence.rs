//! Tests that the real scheduler converges on a modelled cluster.
//!
//! Stores join, crash, restart and are decommissioned. Heartbeats and operator steps are lost,
//! delayed and reordered, and the scheduler itself is restarted. In the end, every region must have
//! all its replicas on live stores, the stores must be balanced, and scheduling must stop.
//! Throughout the run, the scheduler must never cause a region to lose quorum, never allocate an ID
//! twice, and never show any of the bugs in `scheduler::MUTANTS`.
//!
//! In half of the runs, regions also merge, get hot and are scattered. In the end, small regions
//! must be merged and traffic must be balanced. Independently, in half of the runs a placement
//! rule changes the number of replicas of a key range. The runs without merges and traffic end
//! with lasting disk faults (`sickness.rs`).
//!
//! Even seeds run a *labelled* cluster of 6 to 30 stores, with random locations, capacities and
//! rules (`topology.rs`). Every rule that the stores can satisfy must be met (`placement.rs`).
//!
//! Each seed also runs three other scenarios. They check timestamps against the time (`clocks.rs`),
//! how soon new stores relieve the old ones (`relief.rs`), and the reactions to slow disks
//! (`slow_disks.rs`).
//!
//! Because regions are only modelled, an hour of virtual time takes less than a second. The `store`
//! simulation tests the scheduler with real stores.

#![allow(clippy::unwrap_used, reason = "the runner reports panics as violations")]

mod chaos;
mod checks;
mod clocks;
mod cluster;
mod group;
mod merges;
mod placement;
mod policy;
mod races;
mod relief;
mod rules;
mod sickness;
mod slow_disks;
mod topology;
mod traffic;

use std::time::Duration;

use self::cluster::{Cluster, Event, MINUTE, SECOND};
use crate::{
    checker::{Verdict, Violation},
    required::Required,
    rng::Seed,
    runner::{self, Run, Scenario, Settings, Simulation},
    scheduler::{Envelope, Input, SchedulerEnv, SchedulerProcess},
    swarm::{Fault, Swarm},
    world::{Context, Files, Node, Time, World},
};

/// Coverage probes that a batch of seeds must hit.
const REQUIRED_PROBES: &[&str] = &[
    "the leader is a demoting voter in a joint configuration",
    "an operator is cancelled by a region split",
    "an operator is cancelled by an unrelated conf change",
    "an operator times out",
    "a merge is declined",
    "a peer removal waits for a healthy quorum",
];

/// The mutants that run on labelled clusters. The others use the plain ones, which are faster.
#[cfg(feature = "marks")]
const LABEL_MUTANTS: &[&str] = &[
    "busy_zone_is_skipped",
    "evicted_store_keeps_its_leaders",
    "leaders_ignore_roles",
    "moves_ignore_isolation",
    "targets_ignore_constraints",
];

/// A standalone scheduler process.
pub(crate) struct Member(SchedulerProcess<Member>);

impl Node for Member {
    type Input = Input<Member>;
    type Message = Envelope;
    type Disk = Files;
    /// The responses and operator steps that the scheduler has sent.
    type Harness = Vec<Event>;
    type Action = Event;

    fn handle(&mut self, input: Input<Member>, context: &mut Context<'_, Member>) {
        self.0.handle(input, context).expect("disk I/O should succeed");
    }
}

/// This simulation needs no hooks. [`Cluster`] collects operator steps on its own ticks, and the
/// scheduler has a single member.
impl SchedulerEnv for Member {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    /// Faults have stopped, and the scenario waits for the cluster to converge.
    Converging,
    /// The cluster has converged, but earlier messages may still be in flight.
    Converged,
    /// The scheduler must stay idle.
    Idle,
    Done,
}

/// The scheduler convergence scenario.
pub struct Clusters {
    cluster: Cluster,
    /// Whether regions merge, get hot and are scattered in this run.
    has_maintenance: bool,
    has_rules: bool,
    phase: Phase,
    deadline: Duration,
    /// The time by which the cluster must have converged.
    convergence_deadline: Duration,
}

impl Simulation for Clusters {
    const COMMAND: &'static str = "scheduler ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(20 * 60_000_000);
    const REQUIRED: &'static [Required] = &[
        Required {
            min_seeds: 16,
            probes: REQUIRED_PROBES,
            counts: &[
                "merges",
                "hot_ranges",
                "regions_scattered",
                "rule_boundary_splits",
                "sicknesses",
                "slow_disk_moves",
                "policies_met",
                "policies_unsatisfiable",
            ],
        },
        // About 3% of seeds reach this state, so a short range of seeds can miss it.
        Required { min_seeds: 1000, probes: &[], counts: &["preferred_leaders_unfit"] },
    ];
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [runner::Mutant]] =
        &[scheduler::MUTANTS, scheduler::CLOCK_MUTANTS, scheduler::SLOW_DISK_MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        // A mutant runs only in the scenario that is meant to catch it.
        #[cfg(feature = "marks")]
        if let Some(name) = settings.mutant {
            if scheduler::CLOCK_MUTANTS.iter().any(|mutant| mutant.0 == name) {
                return runner::run_scenario::<clocks::Clocks>(seed, settings);
            }
            if scheduler::SLOW_DISK_MUTANTS.iter().any(|mutant| mutant.0 == name) {
                return runner::run_scenario::<slow_disks::SlowDisks>(seed, settings);
            }
            if name == "cold_regions_move_first" {
                return runner::run_scenario::<relief::Relief>(seed, settings);
            }
            let is_relevant = LABEL_MUTANTS.contains(&name) == topology::is_labelled(seed);
            let until = if is_relevant { settings.until } else { Some(0) };
            return runner::run_scenario::<Clusters>(seed, Settings { until, ..settings });
        }

        // A replay traces only the scenario that fails.
        let untraced = Settings { text: crate::world::TraceText::Off, until: None, ..settings };
        if runner::run_scenario::<clocks::Clocks>(seed, untraced).violation.is_some() {
            return runner::run_scenario::<clocks::Clocks>(seed, settings);
        }
        let slow_disks = runner::run_scenario::<slow_disks::SlowDisks>(seed, untraced);
        if slow_disks.violation.is_some() {
            return runner::run_scenario::<slow_disks::SlowDisks>(seed, settings);
        }
        let relief = runner::run_scenario::<relief::Relief>(seed, untraced);
        if relief.violation.is_some() {
            return runner::run_scenario::<relief::Relief>(seed, settings);
        }

        let mut run = runner::run_scenario::<Clusters>(seed, settings);
        run.counts.extend(relief.counts.into_iter().filter(|(name, _)| name.ends_with("_ms")));
        run.counts.extend(slow_disks.counts.into_iter().filter(|it| it.0 == "slow_disk_moves"));
        run
    }
}

impl Scenario for Clusters {
    const EVENTS_MAX: u64 = 10_000_000;
    // Faults for the modelled stores are injected by `chaos.rs` instead of the nemesis.
    const FAULTS: &'static [Fault] = &[];
    type Node = Member;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Clusters {
        let cluster = Cluster::new(root, &swarm, settings);
        Clusters {
            has_maintenance: root.stream("maintenance").chance(0.5),
            has_rules: root.stream("rules").chance(0.5) || cluster.topology.is_some(),
            cluster,
            phase: Phase::Chaos,
            deadline: Duration::from_micros(settings.chaos),
            convergence_deadline: Duration::ZERO,
        }
    }

    fn world(&mut self) -> &mut World<Member> {
        &mut self.cluster.world
    }

    fn start(&mut self) -> Verdict {
        if let Some(topology) = self.cluster.topology {
            self.cluster.enable_merges();
            for _ in 1..topology.stores {
                self.cluster.add_store();
            }
        }
        for _ in 0..self.cluster.rng.range(0..14) {
            self.cluster.run_for(3 * SECOND);
            self.cluster.ask_split();
        }
        self.cluster.after(30 * SECOND, Event::Chaos);
        if self.has_maintenance {
            self.cluster.after(MINUTE, Event::Maintenance);
        }
        if self.has_rules {
            self.cluster.after(2 * MINUTE, Event::ChangeRule);
        }
        Ok(())
    }

    fn act(&mut self, event: Event) -> Verdict {
        let is_chaos = matches!(
            event,
            Event::Chaos
                | Event::Maintenance
                | Event::ChangeRule
                | Event::Crash
                | Event::StressReplicaRemoval
        );
        if is_chaos && self.phase != Phase::Chaos {
            return Ok(());
        }

        let is_tick = matches!(event, Event::Tick);
        self.cluster.handle(event);

        match self.phase {
            Phase::Converging if is_tick && self.cluster.has_converged() => {
                self.enter(Phase::Converged, MINUTE + 5 * SECOND);
            }
            Phase::Idle if is_tick => {
                let running = self.cluster.scheduler().operators().value;
                if let Some(operator) = running.first() {
                    let details = self.cluster.describe_operator(operator);
                    return Err(Violation::new("converged cluster stays idle", details));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn observe(&mut self) -> Verdict {
        self.cluster.send_outgoing();
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline.as_micros() as Time)
    }

    fn on_deadline(&mut self) -> Verdict {
        if self.phase == Phase::Idle {
            self.cluster.check_placement();
        }
        match self.phase {
            Phase::Chaos => {
                self.cluster.end_chaos();
                self.start_converging();
            }
            Phase::Converged if self.cluster.convergence_blocker().is_none() => {
                self.enter(Phase::Idle, 10 * MINUTE);
            }
            Phase::Converged if self.cluster.now < self.convergence_deadline => {
                self.phase = Phase::Converging;
                self.deadline = self.convergence_deadline;
            }
            Phase::Converging | Phase::Converged => {
                let mut details = self.cluster.convergence_blocker().unwrap_or_default();
                if let Some(operator) = &self.cluster.last_operator {
                    details +=
                        &format!("\nlast operator: {}", self.cluster.describe_operator(operator));
                }
                return Err(Violation::new("cluster converges", details));
            }
            Phase::Idle if !self.has_maintenance && self.cluster.advance_sickness() => {
                self.start_converging();
            }
            Phase::Idle | Phase::Done => self.phase = Phase::Done,
        }
        Ok(())
    }

    fn finish(&mut self) -> Verdict {
        self.cluster.check_cluster_view();
        if self.phase == Phase::Done {
            self.cluster.request_unsafe_removal();
            // Random rules would reject most of the staged operators.
            if self.cluster.topology.is_none() {
                self.cluster.stage_races();
            }
        }
        Ok(())
    }
}

impl Clusters {
    fn start_converging(&mut self) {
        let minutes = if self.cluster.sampling_delay().is_zero() { 30 } else { 60 };
        self.enter(Phase::Converging, minutes * MINUTE + self.cluster.sickness_delay());
        self.convergence_deadline = self.deadline;
    }

    fn enter(&mut self, phase: Phase, duration: Duration) {
        self.phase = phase;
        self.deadline = self.cluster.now + duration;
    }
}
