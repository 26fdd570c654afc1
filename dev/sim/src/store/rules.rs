//! Sets placement rules for all keys, and checks against the stores that the cluster meets them.
//!
//! The rules never ask for fewer voters than the run has without them, because the faults assume
//! that number.

use runtime::Rng;
use scheduler::{
    LabelConstraint, LabelOp, PlacementRule, RuleBundle, RuleRole, Selector, StoreCheck,
};
use types::{PeerRole, Region};

use super::{options::Options, sickness::ZONES, world::World};
use crate::{
    checker::{Verdict, Violation},
    rng::{Seed, index, pick},
    runner::{Mode, RuleKind, Scope, Settings, Sickness},
    swarm::SECOND,
    world::{MachineId, Time},
};

/// The share of the safety seeds with a spare store that keep learners.
const LEARNERS_PROBABILITY: f64 = 0.25;

/// The probability that the rule changes in a second of the chaos phase.
const CHANGE_PROBABILITY: f64 = 0.1;

/// The time within which leaders must return to a zone that has healed.
const RETURN_TIMEOUT: Time = 60 * SECOND;

/// An admin who wants one replica of each region in `zone`, with the role `role`.
pub(super) struct Rules {
    role: RuleRole,
    zone: usize,
    rng: Rng,
    /// The time by which the rules must be met again after the faults.
    deadline: Option<Time>,
}

impl Rules {
    /// Adds the settings that `settings.rules` implies.
    pub(super) fn complete(seed: Seed, mut settings: Settings) -> Settings {
        let rng = &mut seed.stream("rule settings");
        match settings.rules {
            Some(RuleKind::Learners) => {
                settings.mode = Some(Mode::Safety);
                settings.machines = Some(*pick(rng, &[4, 4, 5, 6]));
            }
            Some(RuleKind::LeaderZone) => {
                settings.sickness = Some(Sickness::Isolated);
                settings.scope = Some(Scope::Zone);
                settings.drill = Some(rng.range(0..=100) as u8);
            }
            None => {}
        }
        settings
    }

    /// Returns the rules of a run, if it has any, and adapts `options` to them.
    pub(super) fn sample(
        seed: Seed,
        settings: Settings,
        stores: usize,
        options: &mut Options,
    ) -> Option<Rules> {
        let mut rng = seed.stream("rules");
        let is_eligible = options.sickness.is_none() && settings.mutant.is_none() && stores > ZONES;
        let role = match settings.rules {
            Some(RuleKind::LeaderZone) => RuleRole::Leader,
            None if !is_eligible || !rng.chance(LEARNERS_PROBABILITY) => return None,
            _ => RuleRole::Learner,
        };

        options.replicas = options.replicas.min(3);
        options.executes_operators = true;
        // Random conf changes remove or promote learners first.
        options.move_probability /= 4.0;
        Some(Rules { role, zone: index(&mut rng, ZONES), rng, deadline: None })
    }

    /// Sometimes moves, promotes or demotes the extra replica.
    pub(super) fn vary(&mut self) {
        if self.role != RuleRole::Leader && self.rng.chance(CHANGE_PROBABILITY) {
            self.role = if self.rng.chance(0.25) { RuleRole::Voter } else { RuleRole::Learner };
            self.zone = index(&mut self.rng, ZONES);
        }
    }

    pub(super) fn bundle(&self) -> RuleBundle {
        let zone = LabelConstraint::new("zone".into(), LabelOp::In, vec![self.zone.to_string()]);
        let selector = Selector::new(self.role, vec![zone]);
        let mut rules =
            vec![PlacementRule { id: "zone".into(), count: 1, selector, ..Default::default() }];

        let mut bundle = RuleBundle::default();
        if self.role == RuleRole::Leader {
            bundle.group.overrides = true;
            rules.push(PlacementRule { id: "others".into(), count: 2, ..Default::default() });
        }
        RuleBundle { rules: rules.into(), ..bundle }
    }

    /// Starts the time within which the rules must be met. All machines must have healed.
    pub(super) fn on_healed(&mut self, world: &World) {
        let bound = world.harness.options.liveness_bound();
        let timeout = if self.role == RuleRole::Leader { RETURN_TIMEOUT } else { bound };
        self.deadline = Some(world.now() + timeout);
    }

    /// Returns true from `on_healed` until `check` has seen the rules met.
    pub(super) fn is_pending(&self) -> bool {
        self.deadline.is_some()
    }

    pub(super) fn check(&mut self, world: &World) -> Verdict {
        if self.deadline.is_some_and(|deadline| world.now() > deadline) {
            let details = format!("{:?} in zone {}{}", self.role, self.zone, world.describe());
            return Err(Violation::new("placement rules are met in time", details));
        }
        self.deadline = self.deadline.filter(|_| !self.are_met(world));
        Ok(())
    }

    pub(super) fn are_met(&self, world: &World) -> bool {
        let known = world.scheduler_regions();
        let mut leaders = known.iter().map(|known| world.leader_of(&known.region.range.start));
        !known.is_empty()
            && leaders
                .all(|it| it.is_some_and(|(leader, region)| self.fits(world, leader, &region)))
    }

    fn fits(&self, world: &World, leader: MachineId, region: &Region) -> bool {
        let role = match self.role {
            RuleRole::Leader => return leader % ZONES == self.zone,
            RuleRole::Learner => PeerRole::Learner,
            _ => PeerRole::Voter,
        };

        let zone_of = |store| world.harness.machine_of(store).map(|machine| machine % ZONES);
        let mut peers = region.peers.clone();
        let extra =
            peers.iter().position(|it| it.role == role && zone_of(it.store_id) == Some(self.zone));
        let Some(extra) = extra else { return false };
        peers.remove(extra);
        peers.len() == world.harness.options.replicas
            && peers.iter().all(|peer| peer.role == PeerRole::Voter)
    }
}

impl World {
    /// Replaces the admin's rules. The caller repeats this, because the scheduler may lose them.
    pub(super) fn put_rules(&mut self, bundle: RuleBundle) {
        self.call_scheduler(Box::new(move |core, _| {
            let bundles = [("sim".to_owned(), bundle)].into();
            let put = core.put_checked_rule_bundles(bundles, StoreCheck::Skip);
            let _ = put.expect("rules should be valid");
            None
        }));
    }
}
