//! Moves several peers at once, when no single move gets a region closer to its rules.
//!
//! For example, a voter that could be anywhere may occupy the only zone that has a store for another
//! rule. With constraints and isolation together this is no longer a matching problem, so a bounded
//! search looks for a whole placement. It runs only for stuck regions with several rules.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use types::StoreId;

use super::{Repair, isolation};
use crate::{
    RegionInfo,
    rules::{MACHINE, Overlap, Policy},
    schedule::{
        fit::Fit,
        operator::{Change, can_relocate_safely},
        view::ClusterView,
    },
};

/// The number of stores that a search tries, over all slots. That takes about a millisecond.
const ATTEMPTS_MAX: usize = 20_000;

pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo, fit: &Fit<'_>) -> Option<Repair> {
    let policy = fit.policy;
    if policy.rules.len() == 1 || fit.members.iter().any(|member| !member.is_healthy) {
        return None;
    }

    let is_met = !fit.has_empty_slot() && fit.overlap.violations == 0;
    let is_exposed = || {
        let voters: Vec<usize> = fit.voters().map(|member| member.position).collect();
        needs_one_machine(policy, &voters)
    };
    if is_met && !(fit.overlap.deepest_level() == Some(MACHINE) && is_exposed()) {
        return None;
    }

    // A search that finds no placement at all holds for the other regions of the batch.
    let to_beat = is_met.then_some(fit.overlap);
    let mut hasher = DefaultHasher::new();
    (policy.id, to_beat).hash(&mut hasher);
    let key = hasher.finish();
    if view.improvable.borrow().get(&key) == Some(&false) {
        return None;
    }

    let mut search = Search::new(view, region, fit, to_beat);
    let positions: Vec<usize> = search.stores.iter().map(|store| store.position).collect();
    let mut is_possible = false;
    let mut accept = |voters: &[StoreId]| {
        is_possible = true;
        !is_met || can_relocate_safely(view, region, voters)
    };
    let is_found =
        policy.check_capacity(&positions).is_ok() && search.run(Overlap::default(), &mut accept);
    // An attempt needs no matching, so it costs a fraction of a comparison.
    view.budget.charge(positions.len() + search.attempts / 16);
    if !is_found {
        view.improvable.borrow_mut().insert(key, is_possible);
        return None;
    }

    // A relocation keeps the number of voters. Later checks add the missing ones or remove the rest.
    let mut stores = search.chosen_stores();
    let mut learners = stores.split_off(policy.voters);
    let current: Vec<StoreId> = region.voter_stores().collect();
    stores.sort_by_key(|store| !current.contains(store));
    let surplus: Vec<StoreId> = current.iter().copied().filter(|it| !stores.contains(it)).collect();
    if current.len() < policy.voters && surplus.is_empty() {
        let store = stores[current.len()];
        return Some(match region.region.peer_on(store) {
            Some(_) => ("promote-learner", Change::Promote { store }),
            None => ("make-up-replica", Change::Add { store }),
        });
    }
    stores.extend(surplus);
    stores.truncate(current.len());
    learners.retain(|store| !stores.contains(store));
    Some(("rearrange-replicas", Change::Relocate { stores, learners, leader: None }))
}

struct Candidate {
    id: StoreId,
    position: usize,
    /// Stores of the same class are interchangeable.
    class: u64,
}

struct Search<'a> {
    policy: &'a Policy,
    /// The region's own stores come first, so that few peers move.
    stores: Vec<Candidate>,
    /// The rule of each slot. Voters come first.
    slots: Vec<usize>,
    /// The index in `stores` for each slot so far.
    chosen: Vec<usize>,
    /// The overlap of a region that meets its rules, but depends on one machine.
    to_beat: Option<Overlap>,
    attempts: usize,
}

impl<'a> Search<'a> {
    fn new(
        view: &ClusterView<'_>,
        region: &RegionInfo,
        fit: &Fit<'a>,
        to_beat: Option<Overlap>,
    ) -> Search<'a> {
        let policy = fit.policy;
        let targets = isolation::targets(view).map(|(store, _)| store);
        let targets = targets.filter(|&store| view.can_receive(region, store));
        let stores = fit.members.iter().map(|member| member.store).chain(targets);
        let stores = stores.filter_map(|id| {
            let position = policy.domains.position(id)?;
            let class = isolation::class(policy, position, MACHINE).finish();
            Some(Candidate { id, position, class })
        });

        let rules = policy.rules.iter().enumerate();
        let slots = rules.flat_map(|(index, rule)| vec![index; rule.count]).collect();
        Search { policy, stores: stores.collect(), slots, chosen: Vec::new(), to_beat, attempts: 0 }
    }

    /// Fills the remaining slots by backtracking, until `accept` agrees to the voters.
    fn run(&mut self, overlap: Overlap, accept: &mut dyn FnMut(&[StoreId]) -> bool) -> bool {
        let slot = self.chosen.len();
        let Some(&rule) = self.slots.get(slot) else {
            self.attempts += ATTEMPTS_MAX / 64;
            return accept(&self.chosen_stores()[..self.policy.voters]);
        };

        // The slots of a rule are interchangeable, so one order of their stores is enough.
        let previous = self.chosen.last().filter(|_| self.slots[slot - 1] == rule);
        let first = previous.map_or(0, |index| index + 1);
        let mut tried = Vec::new();
        for index in first..self.stores.len() {
            let Candidate { position, class, .. } = self.stores[index];
            if self.policy.matches[position] & (1 << rule) == 0
                || self.chosen.contains(&index)
                || tried.contains(&class)
            {
                continue;
            }
            tried.push(class);
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX {
                return false;
            }

            let mut overlap = overlap;
            for (&other, &other_rule) in self.chosen.iter().zip(&self.slots) {
                if let Some((domains, required)) = self.policy.isolation(rule, other_rule) {
                    let pair = [position, self.stores[other].position];
                    domains.add_pair(&mut overlap, pair, required);
                }
            }

            self.chosen.push(index);
            if self.is_viable(overlap) && self.run(overlap, accept) {
                return true;
            }
            self.chosen.pop();
        }
        false
    }

    fn is_viable(&self, overlap: Overlap) -> bool {
        let Some(to_beat) = self.to_beat else { return overlap.violations == 0 };
        let voters = self.chosen.iter().take(self.policy.voters);
        let voters = voters.map(|&index| self.stores[index].position);
        overlap < to_beat && !needs_one_machine(self.policy, &voters.collect::<Vec<_>>())
    }

    fn chosen_stores(&self) -> Vec<StoreId> {
        self.chosen.iter().map(|&index| self.stores[index].id).collect()
    }
}

/// Returns whether the loss of one machine takes the quorum, given the positions of some voters.
fn needs_one_machine(policy: &Policy, voters: &[usize]) -> bool {
    let machines = || voters.iter().map(|&position| policy.domains.domain(position, MACHINE));
    machines().any(|one| 2 * machines().filter(|&other| other == one).count() >= policy.voters)
}
