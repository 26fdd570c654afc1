//! The meaning of placement rules, decided by exhaustive search without any of the scheduler's code.

use std::collections::{BTreeMap, BTreeSet};

use scheduler::{LabelOp, RuleRole, ScheduleConfig, Selector};
use types::{Peer, PeerRole, StoreId};

use super::topology::{LEVELS, Site};

/// The pairs of replicas that share a zone, a rack and a machine. Less is better.
pub(super) type Overlap = [usize; 3];

/// The rules of one region. An *assignment* lists a store for each slot.
pub(super) struct Policy<'a> {
    /// The selector of each replica, with the index of its rule.
    pub(super) slots: Vec<(usize, Selector)>,
    pub(super) sites: &'a BTreeMap<StoreId, Site>,
    pub(super) config: &'a ScheduleConfig,
}

impl Policy<'_> {
    /// Returns whether a store satisfies the constraints of a slot.
    pub(super) fn matches(&self, slot: usize, store: StoreId) -> bool {
        let site = &self.sites[&store];
        let constraints = &self.slots[slot].1.constraints;
        if site.is_exclusive && constraints.iter().all(|constraint| constraint.key != "exclusive") {
            return false;
        }
        constraints.iter().all(|constraint| match site.label(&constraint.key) {
            None => matches!(constraint.op, LabelOp::NotIn | LabelOp::NotExists),
            Some(value) if constraint.values.contains(&value) => constraint.op == LabelOp::In,
            Some(_) => matches!(constraint.op, LabelOp::NotIn | LabelOp::Exists),
        })
    }

    /// Drops the cluster's isolation level from the slots that cannot all get a domain of their own.
    pub(super) fn exempt_from_isolation(&mut self, is_up: impl Fn(StoreId) -> bool) {
        let name = self.config.isolation_level.as_deref();
        let Some(level) = LEVELS.iter().position(|&it| name == Some(it)) else { return };
        let up: Vec<StoreId> = self.sites.keys().copied().filter(|&store| is_up(store)).collect();

        let mut inheriting = Vec::from_iter(0..self.slots.len());
        inheriting.retain(|&slot| self.slots[slot].1.location_labels.is_empty());
        let classes = inheriting.chunk_by(|&one, &other| self.isolation([one, other]).is_some());
        for slots in classes.collect::<Vec<_>>() {
            let domains = |&slot: &usize| {
                let stores = up.iter().filter(|&&store| self.matches(slot, store));
                stores.map(|store| self.sites[store].domains[level]).collect()
            };
            if !has_distinct_choice(&Vec::from_iter(slots.iter().map(domains)), &[]) {
                for &slot in slots {
                    self.slots[slot].1.location_labels.clone_from(&self.config.location_labels);
                }
            }
        }
    }

    /// Returns the best isolated assignment of `peers`, or `None` if they cannot fill all slots.
    pub(super) fn fit(&self, peers: &[Peer]) -> Option<(Overlap, Vec<StoreId>)> {
        self.assignments(peers).into_iter().min()
    }

    /// Returns the policy without its learners, whose slots come last.
    pub(super) fn voting(&self) -> Self {
        let slots = self.slots.iter().filter(|(_, selector)| selector.role != RuleRole::Learner);
        Policy { slots: slots.cloned().collect(), ..*self }
    }

    /// Returns whether `after` fills all slots, and is isolated at least as well as `before`.
    pub(super) fn is_no_worse(&self, after: &[Peer], before: &[Peer]) -> bool {
        self.fit(before).is_none_or(|old| self.fit(after).is_some_and(|new| new.0 <= old.0))
    }

    /// Returns whether the voters can move to an assignment one by one, and never be worse off.
    pub(super) fn can_reach(&self, peers: &[Peer], goal: &[StoreId]) -> bool {
        let voting = self.voting();
        let goal = &goal[..voting.slots.len()];
        let voters = peers.iter().copied().filter(|peer| peer.role != PeerRole::Learner);
        let mut states = vec![voters.collect::<Vec<_>>()];
        while let Some(state) = states.pop() {
            let stores: Vec<StoreId> = state.iter().map(|peer| peer.store_id).collect();
            if stores.iter().all(|store| goal.contains(store)) {
                return true;
            }
            for &from in stores.iter().filter(|store| !goal.contains(store)) {
                let targets = goal.iter().filter(|store| !stores.contains(store));
                let next = targets.map(|&to| moved(&state, from, to));
                states.extend(next.filter(|next| voting.is_no_worse(next, peers)));
            }
        }
        false
    }

    /// Returns the best role that `store` has in any assignment. Less is more preferred.
    pub(super) fn leader_rank(&self, peers: &[Peer], store: StoreId) -> Option<usize> {
        let roles = [RuleRole::Leader, RuleRole::Voter, RuleRole::Follower];
        let ranks = self.assignments(peers).into_iter().filter_map(|(_, stores)| {
            let slot = stores.iter().position(|&other| other == store)?;
            roles.iter().position(|&role| role == self.slots[slot].1.role)
        });
        ranks.min()
    }

    /// Searches `stores` for an assignment that passes `is_viable`, as do all its prefixes.
    pub(super) fn find(
        &self,
        stores: &[StoreId],
        is_viable: impl Fn(&[StoreId]) -> bool,
    ) -> Option<Vec<StoreId>> {
        let mut chosen = Vec::new();
        self.search(stores, &mut chosen, &mut |chosen| is_viable(chosen)).then_some(chosen)
    }

    /// Returns whether the loss of one machine costs three or more voters their quorum.
    pub(super) fn depends_on_one_machine(&self, stores: &[StoreId]) -> bool {
        let voters = (0..self.slots.len()).filter(|&slot| self.votes(slot)).count();
        let placed = (0..stores.len()).filter(|&slot| self.votes(slot));
        let mut machines: Vec<_> = placed.map(|at| self.sites[&stores[at]].domains[2]).collect();
        machines.sort_unstable();
        voters >= 3 && machines.chunk_by(u64::eq).any(|same| 2 * same.len() >= voters)
    }

    /// Returns the overlap of an assignment, or `None` if it violates an isolation level.
    pub(super) fn overlap(&self, stores: &[StoreId]) -> Option<Overlap> {
        let mut overlap = Overlap::default();
        for pair in (0..stores.len()).flat_map(|one| (0..one).map(move |other| [one, other])) {
            let Some((labels, required)) = self.isolation(pair) else { continue };
            let [one, other] = pair.map(|slot| self.sites[&stores[slot]].domains);
            for level in (0..labels).chain([2]).filter(|&level| one[level] == other[level]) {
                if required == Some(level) {
                    return None;
                }
                overlap[level] += 1;
            }
        }
        Some(overlap)
    }

    /// Returns the number of location labels and the isolation level that keep two slots apart.
    fn isolation(&self, pair: [usize; 2]) -> Option<(usize, Option<usize>)> {
        let [(rule, one), (other_rule, other)] = pair.map(|slot| &self.slots[slot]);
        if rule != other_rule && !pair.iter().all(|&slot| self.votes(slot)) {
            return None;
        }
        let ScheduleConfig { location_labels, isolation_level, .. } = self.config;
        let [one, other] = [one, other].map(|selector| match selector.location_labels.len() {
            0 => (location_labels.len(), isolation_level),
            labels => (labels, &selector.isolation_level),
        });
        if one.0 != other.0 {
            return Some((location_labels.len(), None));
        }

        // Rules with the same labels share the weaker of their levels.
        let level =
            |name: &Option<String>| LEVELS.iter().position(|&it| name.as_deref() == Some(it));
        Some((one.0, level(one.1).zip(level(other.1)).map(|(one, other)| one.max(other))))
    }

    fn votes(&self, slot: usize) -> bool {
        self.slots[slot].1.role != RuleRole::Learner
    }

    fn assignments(&self, peers: &[Peer]) -> Vec<(Overlap, Vec<StoreId>)> {
        let stores: Vec<StoreId> = peers.iter().map(|peer| peer.store_id).collect();
        let mut all = Vec::new();
        self.search(&stores, &mut Vec::new(), &mut |chosen| {
            let slot = chosen.len() - 1;
            let peer = peers.iter().find(|peer| peer.store_id == chosen[slot]).unwrap();
            let has_role = self.votes(slot) == (peer.role != PeerRole::Learner);
            if has_role && chosen.len() == self.slots.len() {
                all.push((self.overlap(chosen).unwrap(), chosen.to_vec()));
                return false;
            }
            has_role
        });
        all
    }

    /// Completes `chosen` by backtracking. Returns whether that succeeded.
    fn search(
        &self,
        stores: &[StoreId],
        chosen: &mut Vec<StoreId>,
        accept: &mut dyn FnMut(&[StoreId]) -> bool,
    ) -> bool {
        let slot = chosen.len();
        let Some((rule, _)) = self.slots.get(slot) else { return true };
        for &store in stores {
            // The slots of a rule are interchangeable, so one order of their stores is enough.
            let is_repeat = slot > 0 && self.slots[slot - 1].0 == *rule && store < chosen[slot - 1];
            if is_repeat || chosen.contains(&store) || !self.matches(slot, store) {
                continue;
            }
            chosen.push(store);
            if self.overlap(chosen).is_some()
                && accept(chosen)
                && self.search(stores, chosen, accept)
            {
                return true;
            }
            chosen.pop();
        }
        false
    }
}

pub(super) fn moved(peers: &[Peer], from: StoreId, to: StoreId) -> Vec<Peer> {
    let store = |peer: &Peer| if peer.store_id == from { to } else { peer.store_id };
    peers.iter().map(|peer| Peer { store_id: store(peer), ..*peer }).collect()
}

/// Returns whether each set has a value of its own, outside `taken`.
fn has_distinct_choice(sets: &[BTreeSet<u64>], taken: &[u64]) -> bool {
    let Some((first, rest)) = sets.split_first() else { return true };
    let mut free = first.iter().filter(|value| !taken.contains(value));
    free.any(|&value| has_distinct_choice(rest, &[taken, &[value]].concat()))
}
