//! Holds back the apply tasks that depend on an unfinished [`RangeJob`](super::RangeJob) or
//! [`Prefetch`](super::Prefetch).
//!
//! The tasks of one region keep their order. The target of a merge also waits for its source, whose
//! data it takes over. Other tasks may overtake a job, because the store reserves the job's key
//! ranges until it has the result.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rustc_hash::FxHashMap;
use types::{Bytes, RegionId};

use super::{AppliedRegion, Task};

/// A prefetch takes no further task once it has this many entries.
const PREFETCH_ENTRIES: usize = 512;

/// The unfinished jobs, and the tasks that wait for them.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// The regions of each unfinished job, oldest first.
    jobs: VecDeque<Vec<RegionId>>,
    /// The regions that have an unfinished job. A region has at most one.
    busy: BTreeSet<RegionId>,
    tasks: Vec<Task>,
    /// The regions that `tasks` depend on.
    waiting: BTreeSet<RegionId>,
    /// Whether one of `tasks` may touch any region, so that all later tasks must wait too.
    has_barrier: bool,
    /// The regions whose first task in `tasks` needs data from disk.
    cold: BTreeSet<RegionId>,
    /// The last index of each region in the prefetch in flight.
    prefetching: BTreeMap<RegionId, u64>,
}

impl Deferred {
    /// Returns `task` if it can run now, and keeps it otherwise.
    #[inline]
    pub(super) fn admit(
        &mut self,
        task: Task,
        replicas: &FxHashMap<RegionId, Box<AppliedRegion>>,
    ) -> Option<Task> {
        if self.jobs.is_empty() && self.cold.is_empty() {
            return Some(task);
        }

        let region_id = match &task {
            Task::Finish(_) | Task::Prefetched => return Some(task),
            Task::Entries { region_id, .. } => Some(*region_id),
            Task::Register { region, .. } => Some(region.id),
            Task::Install { region, .. } | Task::Destroy { region, .. } => Some(region.id),
            Task::Sweep { .. }
            | Task::ShortenPromise { .. }
            | Task::CompactTombstones(_)
            | Task::SaveWitnessedMarks(_)
            | Task::BoundForgottenIds(_) => None,
            Task::ForceLeader { .. } | Task::CreateEmpty { .. } => {
                self.has_barrier = true;
                None
            }
        };
        let source = region_id.and_then(|id| replicas.get(&id)?.merge.as_ref()?.source());
        let regions = region_id.into_iter().chain(source.map(|source| source.id));

        let is_blocked = |id| self.busy.contains(&id) || self.waiting.contains(&id);
        if !self.has_barrier && !regions.clone().any(is_blocked) {
            return Some(task);
        }
        self.waiting.extend(regions);
        self.tasks.push(task);
        None
    }

    /// Keeps the rest of an admitted task, whose next entry needs data from disk.
    pub(super) fn on_miss(&mut self, replica: &AppliedRegion, rest: Task) {
        let source = replica.merge.as_ref().and_then(|merge| merge.source());
        self.waiting.extend(source.map(|source| source.id));
        self.waiting.insert(replica.region.id);
        self.cold.insert(replica.region.id);
        self.tasks.push(rest);
    }

    /// Returns the data of the entries to prefetch, unless a prefetch is in flight or not needed.
    pub(super) fn start_prefetch(&mut self) -> Option<Vec<Bytes>> {
        if self.cold.is_empty() || !self.prefetching.is_empty() {
            return None;
        }

        let mut data = Vec::new();
        for task in &self.tasks {
            if let Task::Entries { region_id, entries, .. } = task
                && self.cold.contains(region_id)
                && data.len() < PREFETCH_ENTRIES
            {
                data.extend(entries.iter().map(|entry| entry.data.clone()));
                self.prefetching.extend(entries.last().map(|last| (*region_id, last.index)));
            }
        }
        Some(data)
    }

    /// Returns the last prefetched index of each region, and all waiting tasks. The caller must
    /// admit the tasks again.
    pub(super) fn on_prefetched(&mut self) -> (BTreeMap<RegionId, u64>, Vec<Task>) {
        (std::mem::take(&mut self.prefetching), self.release())
    }

    pub(super) fn on_job_started(&mut self, regions: Vec<RegionId>) {
        self.busy.extend(&regions);
        self.jobs.push_back(regions);
    }

    /// Removes the oldest job, and returns all waiting tasks. The caller must admit them again.
    pub(super) fn on_job_finished(&mut self) -> Vec<Task> {
        for region_id in self.jobs.pop_front().unwrap_or_default() {
            self.busy.remove(&region_id);
        }
        self.release()
    }

    fn release(&mut self) -> Vec<Task> {
        self.cold.clear();
        self.waiting.clear();
        self.has_barrier = false;
        std::mem::take(&mut self.tasks)
    }

    /// Checks that each busy region has exactly one job, and that no task waits forever.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let mut with_job: Vec<RegionId> = self.jobs.iter().flatten().copied().collect();
        with_job.sort_unstable();
        if !with_job.iter().eq(&self.busy) {
            return Err(format!(
                "regions {:?} are busy, but the jobs are {:?}",
                self.busy, self.jobs
            ));
        }

        // Only the end of a job or a prefetch releases tasks.
        let is_blocking = !self.tasks.is_empty() || !self.waiting.is_empty() || self.has_barrier;
        if is_blocking && self.jobs.is_empty() && self.cold.is_empty() {
            return Err(format!("tasks of regions {:?} wait without a job", self.waiting));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violation;

    #[test]
    fn invariants_find_a_task_that_waits_without_a_job() {
        let mut deferred = Deferred::default();
        deferred.tasks.push(Task::Sweep { ranges: Vec::new() });
        assert_violation(deferred.check_invariants(), "wait without a job");

        deferred.on_job_started(vec![RegionId(1)]);
        assert_eq!(deferred.check_invariants(), Ok(()));
    }
}
