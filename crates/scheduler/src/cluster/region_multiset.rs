//! A multiset of region IDs with constant-time insertion, removal and random sampling.

use std::collections::HashMap;

use types::RegionId;

use super::region_tree::Change;

/// An unordered multiset of region IDs. IDs are reference-counted, because a heartbeat may list the
/// same peer twice.
#[derive(Clone, Debug, Default)]
pub(super) struct RegionMultiset {
    list: Vec<RegionId>,
    /// Maps each ID to its index in `list` and its reference count.
    positions: HashMap<RegionId, (usize, usize)>,
}

impl RegionMultiset {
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
        let (_, count) = self.positions.entry(id).or_insert((end, 0));
        *count += 1;
        if *count == 1 {
            self.list.push(id);
        }
    }

    fn remove(&mut self, id: RegionId) {
        let (index, count) =
            self.positions.get_mut(&id).expect("removed region should be in the multiset");
        *count -= 1;
        if *count > 0 {
            return;
        }

        let index = *index;
        self.positions.remove(&id);
        self.list.swap_remove(index);
        if let Some(moved) = self.list.get(index) {
            self.positions.get_mut(moved).expect("every listed region should have a position").0 =
                index;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use runtime::Rng;

    use super::*;

    #[test]
    fn multiset_matches_reference_model() {
        let mut rng = Rng::new(1);
        let mut multiset = RegionMultiset::default();
        let mut model = BTreeMap::new();

        for _ in 0..2000 {
            let id = RegionId(rng.range(0..20));
            let count = model.entry(id).or_insert(0);
            if *count > 0 && rng.chance(0.5) {
                *count -= 1;
                multiset.change(id, Change::Remove);
            } else {
                *count += 1;
                multiset.change(id, Change::Add);
            }

            let mut list = multiset.as_slice().to_vec();
            list.sort();
            let expected = model.iter().filter(|(_, count)| **count > 0).map(|(id, _)| *id);
            assert!(list.into_iter().eq(expected));
        }
    }
}
