//! A multiset of region ids with constant-time insertion, removal and random sampling.

use std::collections::HashMap;

use types::RegionId;

use super::region_tree::Change;

/// An unordered multiset of region ids. Ids are reference-counted, because a heartbeat may list the
/// same peer twice.
#[derive(Clone, Debug, Default)]
pub(super) struct Bag {
    list: Vec<RegionId>,
    /// Maps each id to its index in `list` and its reference count.
    places: HashMap<RegionId, (usize, usize)>,
}

impl Bag {
    pub(super) fn as_slice(&self) -> &[RegionId] {
        &self.list
    }

    pub(super) fn change(&mut self, id: RegionId, change: Change) {
        match change {
            Change::Add => self.add(id),
            Change::Remove => self.remove(id),
        }
    }

    fn add(&mut self, id: RegionId) {
        let end = self.list.len();
        let (_, times) = self.places.entry(id).or_insert((end, 0));
        *times += 1;
        if *times == 1 {
            self.list.push(id);
        }
    }

    fn remove(&mut self, id: RegionId) {
        let (place, times) = self.places.get_mut(&id).expect("removed region should be in the multiset");
        *times -= 1;
        if *times > 0 {
            return;
        }
        let place = *place;
        self.places.remove(&id);
        self.list.swap_remove(place);
        if let Some(moved) = self.list.get(place) {
            self.places.get_mut(moved).expect("every listed region should have a position").0 = place;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use runtime::Rng;

    use super::*;

    #[test]
    fn a_bag_is_what_was_put_in_and_not_taken_out() {
        let mut rng = Rng::new(1);
        let (mut bag, mut model) = (Bag::default(), BTreeMap::new());
        for _ in 0..2000 {
            let id = RegionId(rng.range(0..20));
            let times = model.entry(id).or_insert(0);
            if *times > 0 && rng.chance(0.5) {
                *times -= 1;
                bag.change(id, Change::Remove);
            } else {
                *times += 1;
                bag.change(id, Change::Add);
            }
            let mut list = bag.as_slice().to_vec();
            list.sort();
            let there = model.iter().filter(|(_, times)| **times > 0).map(|(id, _)| *id);
            assert!(list.into_iter().eq(there));
        }
    }
}
