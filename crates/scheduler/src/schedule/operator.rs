//! Operators, which carry out a change to a region as a sequence of steps.
//!
//! A scheduling decision is a [`Plan`]: one [`Change`] to one region, without peer IDs. If the
//! region has no conflicting operator (`controller.rs`), the plan is turned into an [`Operator`]
//! with a list of steps (`build.rs`). The current step is sent to the region leader repeatedly
//! until a heartbeat shows that the step is finished. Steps are idempotent, and the checkers can
//! repair the region if an operator is lost at any step.
//!
//! A merge has one operator on each of its two regions. The two operators start and end together.
//!
//! Invariant: no step causes a region to lose its quorum. Each time a step is about to be sent, its
//! preconditions are checked against the latest heartbeat (`step.rs`).

mod build;
mod controller;
mod step;

use std::{collections::BTreeMap, time::Duration};

use types::{
    Bytes, KeyRange, Peer, PeerId, PeerRole, RegionEpoch, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use super::view::Load;
use crate::{LogPosition, RegionInfo, cluster::Heat, stores::Health};
pub(crate) use build::{Draft, build, can_relocate_safely, next_leader, peer_moves};
pub use controller::Status;
pub(crate) use controller::{Class, Operators};
use step::Precondition;
pub use step::Step;

/// The reason for which a split or a merge cancels an operator.
const RANGE_CHANGED: &str = "the region's key range changed";

/// A planned change to one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) region: RegionId,
    /// The operator's short name, such as `balance-region`.
    pub(crate) desc: &'static str,
    pub(crate) cause: Cause,
    pub(crate) priority: Priority,
    pub(crate) change: Change,
}

/// A change that an operator can make to a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a voter.
    Add {
        /// The store to add the voter on.
        store: StoreId,
    },
    /// Adds a learner that stays a learner.
    AddLearner {
        /// The store to add the learner on.
        store: StoreId,
    },
    /// Turns a voter into a learner.
    Demote {
        /// The store that has the voter.
        store: StoreId,
        /// The store that gets a voter in exchange. If it has a learner, that learner is promoted.
        successor: Option<StoreId>,
    },
    /// Promotes a learner to a voter.
    Promote {
        /// The store that has the learner.
        store: StoreId,
    },
    /// Removes a peer.
    Remove {
        /// The store that has the peer.
        store: StoreId,
    },
    /// Moves a peer to another store.
    Replace {
        /// The store that currently has the peer.
        from: StoreId,
        /// The target store. If it already has a learner, that learner is promoted.
        to: StoreId,
    },
    /// Transfers leadership to another voter.
    TransferLeader {
        /// The store that has the transferee.
        to: StoreId,
    },
    /// Leaves a joint configuration.
    LeaveJoint,
    /// Splits the region.
    Split {
        /// The split keys in their stored encoding. If empty, the region is split in half.
        keys: Vec<Bytes>,
    },
    /// Moves any number of peers, one after another.
    Relocate {
        /// The stores that have the region's voters afterwards, one for each current voter.
        stores: Vec<StoreId>,
        /// The stores that have learners afterwards.
        learners: Vec<StoreId>,
        /// The store that has the leader afterwards, if it matters.
        leader: Option<StoreId>,
    },
    /// Moves the region's peers to the stores of an adjacent region, then merges the two regions.
    /// The merged region keeps the ID of the left region.
    Merge {
        /// The adjacent region.
        target: RegionId,
    },
}

/// The component that created an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// A balancer created the operator to even out store load.
    Balance,
    /// A checker created the operator to repair a region.
    Replica,
    /// The merge checker created the operator.
    Merge,
    /// The hot-region balancer created the operator.
    Hot,
    /// The leader's store is evicted, or a placement rule prefers another store.
    Evict,
    /// A client asked to scatter the region.
    Scatter,
    /// An administrator requested the operator.
    Admin,
}

impl Cause {
    /// Returns the operator kind name used in PD's API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Cause::Balance => "balance",
            Cause::Replica => "replica",
            Cause::Merge => "merge",
            Cause::Hot => "hot-region",
            Cause::Evict => "evict-leader",
            Cause::Admin | Cause::Scatter => "admin",
        }
    }
}

/// An operator's priority, which determines whether it can replace a running operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Starts only if the region has no running operator.
    Normal,
    /// Replaces the region's running operator if that operator has normal priority.
    High,
}

/// The action that a region leader must perform for an operator step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Instruction {
    /// Changes one peer with a simple conf change.
    ChangePeer(PeerChange),
    /// Changes several peers atomically by entering a joint configuration. An empty list leaves the
    /// joint configuration.
    ChangePeers(Vec<PeerChange>),
    /// Transfers leadership to another voter.
    TransferLeader {
        /// The voter to transfer leadership to.
        to: Peer,
    },
    /// Splits the region.
    Split {
        /// The split keys in their stored encoding. If empty, the region is split in half.
        keys: Vec<Bytes>,
    },
    /// Merges the region's right neighbour into the region.
    Merge {
        /// The right neighbour, which ceases to exist. Its peers must be on the same stores as the
        /// region's peers.
        source: types::Region,
    },
}

/// An idempotent change to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerChange {
    /// The type of change.
    pub kind: PeerChangeKind,
    /// The affected peer, with its new role.
    pub peer: Peer,
}

/// The type of a peer change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerChangeKind {
    /// Adds a voter, or promotes a learner.
    Voter,
    /// Adds a learner, or demotes a voter.
    Learner,
    /// Removes the peer.
    Remove,
}

/// An operator step addressed to a region leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DispatchedStep {
    /// The target region.
    pub region: RegionId,
    /// The region epoch from the last heartbeat. The leader ignores the step if the region's
    /// current epoch differs.
    pub epoch: RegionEpoch,
    /// The region leader from the last heartbeat.
    pub leader: Peer,
    /// The action to perform.
    pub instruction: Instruction,
}

/// A description of a running or finished operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorInfo {
    /// The region that the operator changes.
    pub region: RegionId,
    /// The operator's short name, such as `balance-region`.
    pub desc: &'static str,
    /// The operator kinds used in PD's API. They name what the operator changes (`leader`,
    /// `region`) and which component created the operator.
    pub kinds: Vec<&'static str>,
    /// All steps of the operator, in order.
    pub steps: Vec<Step>,
    /// The number of finished steps.
    pub finished_steps: usize,
    /// The operator's status.
    pub status: Status,
    /// The monotonic time at which the operator started.
    pub started: Duration,
}

/// A running operator.
#[derive(Clone, Debug)]
pub(crate) struct Operator {
    pub(crate) region: RegionId,
    pub(crate) desc: &'static str,
    pub(crate) cause: Cause,
    pub(crate) priority: Priority,
    /// The region epoch when the operator was created.
    initial_epoch: RegionEpoch,
    /// The region's range and weight at that time.
    range: KeyRange,
    pub(crate) weight: i64,
    steps: Vec<Step>,
    finished_steps: usize,
    /// Whether the operator waits for its turn to add peers. Only scatter operators are queued.
    is_queued: bool,
    started: Duration,
    /// The start of the operator's timeout. It moves on while snapshots arrive at the target store.
    progressed_at: Duration,
    /// When to resend the current step.
    next_push: Duration,
    /// No step may be sent until the log is durable up to this position. A step can contain a newly
    /// allocated peer ID, which must not be allocated again after a crash.
    depends_on: LogPosition,
}

/// The result of checking an operator against a region heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Progress {
    /// Send this instruction to the region leader.
    Dispatch(Instruction),
    /// There is nothing to send yet.
    Wait,
    /// The region is ready to be merged. The next move depends on the other region.
    ReadyToMerge,
    /// The operator has ended with this status.
    Finished(Status),
}

impl Operator {
    pub(crate) fn new(plan: &Plan, draft: Draft, info: &RegionInfo, now: Duration) -> Operator {
        let Draft { steps, depends_on } = draft;
        assert!(!steps.is_empty(), "an operator must have at least one step");
        let Plan { region, desc, cause, priority, .. } = *plan;
        let is_queued = cause == Cause::Scatter && steps.iter().any(Step::changes_peers);

        Operator {
            region,
            desc,
            cause,
            priority,
            initial_epoch: info.region.epoch,
            range: info.region.range.clone(),
            weight: info.weight(),
            steps,
            finished_steps: 0,
            is_queued,
            started: now,
            progressed_at: now,
            next_push: now,
            depends_on,
        }
    }

    /// Returns whether the operator changes the region's peers, as opposed to only transferring
    /// leadership or splitting.
    pub(crate) fn moves_peers(&self) -> bool {
        self.steps.iter().any(Step::changes_peers)
    }

    /// Returns the left and the right region if the operator is part of a merge.
    fn merged_regions(&self) -> Option<(RegionId, RegionId)> {
        match self.steps.last() {
            Some(&Step::Merge { left, right, .. }) => Some((left, right)),
            _ => None,
        }
    }

    /// Returns the other region if the operator is part of a merge.
    pub(crate) fn partner(&self) -> Option<RegionId> {
        self.merged_regions().map(|(left, right)| if self.region == left { right } else { left })
    }

    /// Returns the stores to which the operator still has to add a peer.
    pub(crate) fn stores_to_fill(&self) -> impl Iterator<Item = StoreId> {
        self.steps[self.finished_steps..].iter().filter_map(|step| match step {
            Step::AddLearner { peer } | Step::AddPeer { peer } => Some(peer.store_id),
            _ => None,
        })
    }

    /// Returns the store that gets the region's data, if the operator balances or repairs.
    pub(crate) fn target(&self) -> Option<StoreId> {
        let target = self.steps.iter().find_map(|step| match step {
            Step::AddLearner { peer }
            | Step::AddPeer { peer }
            | Step::PromoteLearner { peer }
            | Step::EnterJoint { promote: peer, .. } => Some(peer.store_id),
            _ => None,
        });
        target.filter(|_| matches!(self.cause, Cause::Balance | Cause::Hot | Cause::Replica))
    }

    /// Returns the store that loses its peer.
    pub(crate) fn source(&self) -> Option<StoreId> {
        self.steps.iter().find_map(|step| match step {
            Step::RemovePeer { peer } => Some(peer.store_id),
            _ => None,
        })
    }

    /// Returns whether a leader transfer would probably abort a snapshot that ends soon.
    pub(crate) fn is_sending(&self, region: &RegionInfo, health: &Health<'_>) -> bool {
        const SOON: Duration = Duration::from_secs(30);
        health.now < self.started + SOON && self.is_receiving(region, health)
    }

    /// Returns whether the operator waits for a snapshot at a store that is receiving some. Its own
    /// snapshot may be queued behind those.
    fn is_receiving(&self, region: &RegionInfo, health: &Health<'_>) -> bool {
        // An operator that resumes an interrupted move has no step that adds its learner.
        let pending = region.pending_peers.iter();
        let learners = pending.filter(|peer| peer.role == PeerRole::Learner && self.promotes(peer));
        let mut stores = self.stores_to_fill().chain(learners.map(|peer| peer.store_id));
        let Some(store) = stores.next().filter(|_| !self.is_queued) else { return false };

        let stats = health.store(store).and_then(|known| known.stats.as_ref());
        stats.is_some_and(|stats| stats.receiving_snapshots > 0)
            && !health.is_heartbeat_overdue(store)
    }

    /// Returns how long the operator may go without progress.
    fn timeout(&self) -> Duration {
        const MOVE: Duration = Duration::from_secs(10 * 60);
        const TRANSFER: Duration = Duration::from_secs(10);
        const MERGE: Duration = Duration::from_secs(30);
        match (self.moves_peers(), self.partner()) {
            (true, _) => MOVE,
            (false, Some(_)) => MERGE,
            (false, None) => TRANSFER,
        }
    }

    /// Returns the operator kinds used in PD's API.
    fn kinds(&self) -> Vec<&'static str> {
        let transfers = self.steps.iter().any(|step| matches!(step, Step::TransferLeader { .. }));
        let mut kinds = Vec::new();
        if transfers {
            kinds.push("leader");
        }
        if self.moves_peers() {
            kinds.push("region");
        }
        kinds.push(self.cause.name());
        if self.partner().is_some() && self.cause != Cause::Merge {
            kinds.push("merge");
        }
        kinds
    }

    pub(crate) fn info(&self, status: Status) -> OperatorInfo {
        OperatorInfo {
            region: self.region,
            desc: self.desc,
            kinds: self.kinds(),
            steps: self.steps.clone(),
            finished_steps: self.finished_steps,
            status,
            started: self.started,
        }
    }

    /// Advances past the steps that the heartbeat shows as finished, and returns what to do next.
    fn advance(&mut self, region: &RegionInfo, health: &Health<'_>) -> Progress {
        while let Some(step) = self.steps.get(self.finished_steps)
            && step.is_finished(region, self.initial_epoch)
        {
            self.finished_steps += 1;
        }
        let Some(step) = self.steps.get(self.finished_steps) else {
            return Progress::Finished(Status::Success);
        };

        if !mutant!("operators_ignore_the_epoch")
            && let Err(reason) = self.check_epoch(region, step)
        {
            return Progress::Finished(Status::Canceled(reason));
        }

        if let Step::TransferLeader { from, to } = *step
            && self.has_fitter_leader(region, health, from, to)
        {
            return Progress::Finished(Status::Canceled(
                "the transferee's store is evicted, full or sick",
            ));
        }

        // Waiting for a lasting learner would keep the region's voters from being repaired.
        if let Step::AddLearner { peer } = step
            && !self.promotes(peer)
            && !health.is_serving(peer.store_id)
        {
            return Progress::Finished(Status::Canceled("the new learner's store is not serving"));
        }

        match step.check_precondition(region, health) {
            Precondition::Met if self.is_queued => Progress::Wait,
            Precondition::Met => {
                step.instruction(region).map_or(Progress::ReadyToMerge, Progress::Dispatch)
            }
            Precondition::Wait => Progress::Wait,
            Precondition::Failed(reason) => Progress::Finished(Status::Canceled(reason)),
        }
    }

    fn promotes(&self, learner: &Peer) -> bool {
        self.steps.iter().any(|step| match step {
            Step::PromoteLearner { peer } | Step::EnterJoint { promote: peer, .. } => {
                peer.id == learner.id
            }
            _ => false,
        })
    }

    /// Returns whether store `to` is unfit to lead while another voter is fit. The leader on store
    /// `from` counts only if no later step needs it to step down.
    fn has_fitter_leader(
        &self,
        region: &RegionInfo,
        health: &Health<'_>,
        from: StoreId,
        to: StoreId,
    ) -> bool {
        let may_stay = self.finished_steps + 1 == self.steps.len();
        let is_fit = |peer: &Peer| {
            matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter)
                && (may_stay || peer.store_id != from)
                && health.is_healthy(region, peer)
                && !health.is_unfit_to_lead(peer.store_id)
        };
        health.is_unfit_to_lead(to) && region.region.peers.iter().any(is_fit)
    }

    /// Checks that the operator's own steps explain the region's epoch. `step` is the current step.
    /// The error is the reason to cancel the operator.
    fn check_epoch(&self, region: &RegionInfo, step: &Step) -> Result<(), &'static str> {
        let epoch = region.region.epoch;
        if epoch.version != self.initial_epoch.version {
            sometimes!("an operator is cancelled by a region split");
            return Err(RANGE_CHANGED);
        }

        let finished = self.steps[..self.finished_steps].iter().map(|step| match step {
            // A later step may have entered another joint configuration.
            Step::LeaveJoint { peers } => *peers,
            _ => step.conf_ver_changes(region),
        });
        let current = match &self.steps[self.finished_steps..] {
            // The leader may leave the joint configuration by itself, before the transfer.
            [Step::TransferLeader { .. }, leave @ Step::LeaveJoint { .. }, ..] => leave,
            _ => step,
        };
        let expected_conf_changes = finished.sum::<u64>() + current.conf_ver_changes(region);
        if epoch.conf_ver <= self.initial_epoch.conf_ver + expected_conf_changes {
            return Ok(());
        }

        // Stores decline a merge by raising `conf_ver`.
        if matches!(step, Step::Merge { .. }) {
            sometimes!("a merge is declined");
            return Err("the stores declined the merge, or a conf change interrupted it");
        }
        sometimes!("an operator is cancelled by an unrelated conf change");
        Err("an unrelated conf change was applied to the region")
    }

    /// Adds the effect of the operator's unfinished steps to the store loads.
    pub(crate) fn add_influence(
        &self,
        region: &RegionInfo,
        heat: Heat,
        loads: &mut BTreeMap<StoreId, Load>,
    ) {
        let weight = region.weight();
        let mut leader = region.leader.map(|leader| leader.store_id);

        // The leader's store sends the snapshot.
        if self.cause == Cause::Hot {
            let transferee = match self.steps[..] {
                [Step::TransferLeader { to, .. }] => Some(to),
                _ => None,
            };
            for store in [leader, self.target().or(transferee)].into_iter().flatten() {
                loads.entry(store).and_modify(|load| load.hot_moves += 1);
            }
        }

        for step in &self.steps[self.finished_steps..] {
            match step {
                Step::AddLearner { peer } | Step::AddPeer { peer } => {
                    if let Some(load) = loads.get_mut(&peer.store_id)
                        && region.region.peer_on(peer.store_id).is_none()
                    {
                        load.weight += weight;
                        load.heat.write += heat.write;
                    }
                }
                Step::RemovePeer { peer } => {
                    let Some(load) = loads.get_mut(&peer.store_id) else { continue };
                    if region.region.peer_on(peer.store_id).is_some() {
                        load.weight -= weight;
                        load.heat.write -= heat.write;
                    }
                    load.removing += usize::from(!self.is_queued);
                }
                Step::TransferLeader { from, to } => {
                    if leader != Some(*from) {
                        continue;
                    }
                    leader = Some(*to);
                    if let Some(load) = loads.get_mut(from) {
                        load.leaders -= 1;
                        load.heat.read -= heat.read;
                        load.heat.led -= heat.led;
                    }
                    if let Some(load) = loads.get_mut(to) {
                        load.leaders += 1;
                        load.heat.read += heat.read;
                        load.heat.led += heat.led;
                    }
                }
                Step::PromoteLearner { .. }
                | Step::DemoteVoter { .. }
                | Step::EnterJoint { .. }
                | Step::LeaveJoint { .. }
                | Step::Split { .. }
                | Step::Merge { .. } => {}
            }
        }

        // A new peer counts towards `adding` until it becomes a voter, because until then it is
        // usually still receiving a snapshot.
        for step in &self.steps {
            let (Step::AddLearner { peer } | Step::AddPeer { peer }) = step else { continue };
            let has_caught_up = region
                .region
                .peers
                .iter()
                .any(|known| known.id == peer.id && known.role != PeerRole::Learner);
            if !has_caught_up
                && !self.is_queued
                && let Some(load) = loads.get_mut(&peer.store_id)
            {
                load.adding += 1;
                if region.region.peer_on(peer.store_id).is_some() {
                    load.receiving += weight;
                }
            }
        }
    }
}

impl Instruction {
    fn change(kind: PeerChangeKind, peer: Peer) -> PeerChange {
        let role = match kind {
            PeerChangeKind::Voter => PeerRole::Voter,
            PeerChangeKind::Learner => PeerRole::Learner,
            PeerChangeKind::Remove => peer.role,
        };
        PeerChange { kind, peer: Peer { role, ..peer } }
    }
}

/// Returns the region's peer with the given ID.
fn peer_by_id(region: &RegionInfo, id: PeerId) -> Option<&Peer> {
    region.region.peers.iter().find(|peer| peer.id == id)
}
