//! Test scenarios, and the parameters that each seed derives from a scenario.

use raft_interop::rng::pick;
use runtime::Rng;

use super::node::{Kind, Settings};

/// A client operation, admin operation or fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Makes a few proposals on a leader.
    Propose,
    /// Reads on a random node.
    Read,
    /// Requests a leader transfer.
    Transfer,
    /// Proposes a simple conf change that adds, promotes, demotes or removes one node.
    SimpleConfChange,
    /// Proposes a joint conf change.
    JointConfChange,
    /// Crashes a machine and restarts it later.
    Crash,
    /// Partitions the network.
    Partition,
    /// Heals all partitions.
    Heal,
    /// Makes a machine's next snapshot requests fail as temporarily unavailable.
    LateSnapshot,
}

/// A test scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    /// The test's name, for the replay command.
    pub(crate) name: &'static str,
    /// The name of the random stream. Changing it changes the run of every seed.
    pub(crate) stream: &'static str,
    /// The actions and their relative weights.
    pub(crate) acts: &'static [(Act, u64)],
    /// How many times each group shape runs with each combination of pre-vote and check-quorum. See
    /// [`ROUND`].
    pub(crate) rounds: u64,
    /// The maximum time between two actions.
    pub(crate) pause_max: u64,
    /// The maximum message loss rate, which is also the maximum duplication rate.
    pub(crate) loss_max: f64,
    /// Whether logs are compacted aggressively, so that lagging nodes need a snapshot.
    pub(crate) has_short_logs: bool,
    /// Events that must occur at least once across all seeds.
    pub(crate) required_events: &'static [&'static str],
}

/// The parameters of one run, derived from a scenario and a seed.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The initial members, with IDs starting at 1.
    pub(crate) members: &'static [Kind],
    /// The nodes that may join later. Their IDs follow the IDs of the initial members.
    pub(crate) spares: &'static [Kind],
    pub(crate) settings: Settings,
    /// The message loss rate. `duplicates` is the duplication rate.
    pub(crate) loss: f64,
    pub(crate) duplicates: f64,
    /// The maximum delays for a message, an fsync and an apply, in virtual time units (see
    /// [`TICK`]).
    pub(crate) delay_max: u64,
    pub(crate) sync_max: u64,
    pub(crate) apply_max: u64,
    /// The number of applied entries that log compaction keeps.
    pub(crate) keep: u64,
}

/// The duration of a tick in virtual time units.
pub(crate) const TICK: u64 = 100;

/// The initial group shapes, selected by the seed.
const SHAPES: [&[Kind]; 4] = [
    &[Kind::Ours, Kind::Ours, Kind::Theirs],
    &[Kind::Theirs, Kind::Theirs, Kind::Ours],
    &[Kind::Ours, Kind::Ours, Kind::Ours, Kind::Theirs, Kind::Theirs],
    &[Kind::Theirs, Kind::Theirs, Kind::Theirs, Kind::Ours, Kind::Ours],
];

/// One spare node of each implementation.
const SPARES: &[Kind] = &[Kind::Ours, Kind::Theirs];

/// The number of seeds needed to run every shape with every combination of pre-vote and
/// check-quorum.
pub(crate) const ROUND: u64 = 16;

impl Scenario {
    /// Returns true if the scenario includes conf changes.
    pub(crate) fn has_changes(&self) -> bool {
        self.acts.iter().any(|(act, _)| matches!(act, Act::SimpleConfChange | Act::JointConfChange))
    }
}

impl Plan {
    /// Returns the number of ticks within which the group must converge after faults have ended.
    ///
    /// The bound is much higher without pre-vote. A candidate that cannot win then still raises the
    /// term, and each new term resets the election timers of raft-rs nodes. If only one node can
    /// win, the election time is unbounded, although long delays are increasingly unlikely.
    pub(crate) fn recovery_ticks_max(&self) -> u64 {
        if self.settings.pre_vote { 200 } else { 2000 }
    }

    pub(crate) fn sample(scenario: &Scenario, seed: u64, rng: &mut Rng) -> Plan {
        let settings = Settings {
            pre_vote: (seed / 4).is_multiple_of(2),
            check_quorum: (seed / 8).is_multiple_of(2),
            max_message_bytes: *pick(rng, &[60, 400, 1 << 20]),
            max_inflight: *pick(rng, &[2, 8, 256]),
            is_lazy: rng.chance(0.5),
        };
        Plan {
            members: SHAPES[(seed % 4) as usize],
            spares: if scenario.has_changes() { SPARES } else { &[] },
            settings,
            loss: scenario.loss_max * rng.f64(),
            duplicates: scenario.loss_max * rng.f64(),
            delay_max: *pick(rng, &[20, 100, 400]),
            sync_max: *pick(rng, &[0, 50, 300]),
            apply_max: *pick(rng, &[0, 50, 300]),
            keep: if scenario.has_short_logs { 3 } else { 1000 },
        }
    }
}
