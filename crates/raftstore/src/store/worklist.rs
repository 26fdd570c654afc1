//! A list of regions that need processing.

use types::RegionId;

/// A list of region IDs that is cheap to add to. Duplicates are allowed, and are removed when the
/// list is taken.
#[derive(Debug, Default)]
pub(super) struct Worklist(Vec<RegionId>);

impl Worklist {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &RegionId> {
        self.0.iter()
    }

    /// Adds a region, which may already be in the list.
    #[inline]
    pub(super) fn push(&mut self, region: RegionId) {
        if self.0.last() != Some(&region) {
            self.0.push(region);
        }
    }

    /// Takes all regions, sorted by ID and deduplicated. Some of their peers may have been
    /// destroyed since they were added.
    pub(super) fn take(&mut self) -> Vec<RegionId> {
        // Preallocate, because the next batch usually has a similar size.
        let next = Vec::with_capacity(2 * self.0.len());
        let mut regions = std::mem::replace(&mut self.0, next);
        regions.sort_unstable();
        regions.dedup();
        regions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_sorts_and_deduplicates() {
        let mut list = Worklist::default();
        for id in [3, 1, 3, 3, 2, 1] {
            list.push(RegionId(id));
        }
        assert_eq!(list.take(), [RegionId(1), RegionId(2), RegionId(3)]);
        assert!(list.is_empty() && list.take().is_empty());
    }
}
