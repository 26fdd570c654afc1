//! Region merges in the modelled cluster, and the checks on the scheduler's merge decisions.

use std::{collections::BTreeSet, time::Duration};

use scheduler::{
    Direction, OperatorInfo, RegionInfo, ScheduleConfig, SplitThresholds, Step, testing,
};
use types::{Region, RegionId};

use super::{
    cluster::{Cluster, Event, MIB, MINUTE, SECOND},
    group::Group,
};
use crate::counts::count;

/// Returns `config` with merge limits that fit the sizes of the modelled regions. Merges start
/// disabled, and stay so in some runs.
pub(super) fn configure(config: ScheduleConfig) -> ScheduleConfig {
    ScheduleConfig {
        max_merge_region_size: 0,
        split_merge_interval: 2 * MINUTE,
        merge_schedule_limit: 2,
        split_thresholds: SplitThresholds { size: 8 * MIB, ..SplitThresholds::default() },
        ..config
    }
}

impl Cluster {
    /// Turns merges on, as an operator does with a live setting.
    pub(super) fn enable_merges(&mut self) {
        if self.config.max_merge_region_size == 0 {
            self.config.max_merge_region_size = 4 * MIB;
            let config = self.config.clone();
            let setting = ("max-merge-region-size".to_owned(), "4MiB".to_owned());
            let _ = self.call(|core, _| {
                core.set_schedule_config(config);
                core.put_settings([setting].into())
            });
        }
        self.make_durable();
    }

    /// Makes a region report an unknown size for a while.
    pub(super) fn forget_size(&mut self, id: RegionId) {
        let until = self.now + self.random_seconds(20..200);
        self.groups.get_mut(&id).unwrap().size_unknown_until = until;
        self.send_region_heartbeat(id);
    }

    /// Executes a merge on the leader of region `left`. The stores decline the merge if a replica
    /// is unavailable, and occasionally without a visible reason.
    pub(super) fn merge(&mut self, left: RegionId, source: &Region) {
        let right = self.groups.get(&source.id).filter(|right| right.info.region == *source);
        let Some(right) = right.filter(|right| self.has_majority(right)).cloned() else { return };
        let mut merged = self.groups[&left].clone();
        let result = testing::merge(&mut merged.info, &right.info);
        assert_eq!(result, Ok(()), "invalid merge of {right:?} into {merged:?}");

        let is_healthy =
            |group: &Group| group.peers().iter().all(|peer| self.is_available(group, peer));
        if !is_healthy(&merged) || !is_healthy(&right) || self.rng.chance(0.15) {
            count("merges_declined");
            self.raise_conf_ver(source.id);
            let delay = self.random_seconds(0..5);
            self.after(delay, Event::CancelMerge(left));
            return;
        }

        count("merges");
        merged.rates = [0, 1].map(|index| merged.rates[index] + right.rates[index]);
        let late = [&self.groups[&left], &right]
            .map(|group| group.heartbeat(self.now, |store| self.machines[&store].died_at));

        // Sometimes let heartbeats from before the merge arrive while the merged region splits.
        if self.has_faults && self.rng.chance(0.5) {
            merged.loses_split_report = true;
            self.after(4 * SECOND, Event::AskSplit(left));
            for report in late {
                for seconds in [6, 9, 12] {
                    self.after(seconds * SECOND, Event::RegionHeartbeat(Box::new(report.clone())));
                }
            }
        }

        self.groups.remove(&source.id);
        self.groups.insert(left, merged);
        self.send_region_heartbeat(left);
    }

    /// Raises a region's `conf_ver` without changing its peers, as a failed merge does.
    pub(super) fn raise_conf_ver(&mut self, id: RegionId) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.info.region.epoch.conf_ver += 1;
        self.send_region_heartbeat(id);
    }

    /// Asserts that each merge holds both of its regions, and checks each new merge once.
    pub(super) fn check_merges(&mut self, running: &[OperatorInfo]) {
        let mut merges = BTreeSet::new();
        for operator in running {
            let Some(step @ &Step::Merge { left, right, .. }) = operator.steps.last() else {
                continue;
            };
            let holders = running.iter().filter(|other| other.steps.last() == Some(step));
            let held: BTreeSet<RegionId> = holders.map(|other| other.region).collect();
            assert_eq!(held, [left, right].into(), "merge does not hold both of its regions");
            if merges.insert((left, right)) && !self.running_merges.contains(&(left, right)) {
                self.check_new_merge([left, right]);
            }
        }
        assert!(merges.len() <= self.config.merge_schedule_limit, "too many merges: {merges:?}");
        self.running_merges = merges;
    }

    fn check_new_merge(&self, ids: [RegionId; 2]) {
        let scheduler = self.scheduler();
        let known = ids.map(|id| scheduler.get_region_by_id(id).unwrap().value.unwrap());
        assert!(self.fits(&known[0], &known[1]), "merge of large or unmeasured regions: {known:?}");
        let boundary = &known[1].region.range.start;
        assert!(self.rule_bounds().all(|key| key != boundary), "merge across a rule: {known:?}");

        for info in &known {
            let id = info.region.id;
            let group = self.groups.get(&id);
            if let Some(group) = group.filter(|group| group.info.region.epoch == info.region.epoch)
            {
                // The scheduler's clock is that of its last tick.
                let age = self.now - group.split_at + 2 * SECOND;
                assert!(age >= self.config.split_merge_interval, "merge {age:?} after a split");
            }

            for direction in Direction::ALL {
                let queries = |id| scheduler.region_traffic(id).rate(direction).queries;
                let all = (1..self.id_window_end()).map(RegionId);
                let is_hot_spot = scheduler.region_traffic(id).is_hot(direction)
                    && all.map(queries).sum::<f64>() < 3.0 * queries(id);
                assert!(!is_hot_spot, "merge of the hot spot in region {id}");
            }
        }
    }

    /// Returns whether the sizes of two regions allow a merge.
    fn fits(&self, left: &RegionInfo, right: &RegionInfo) -> bool {
        let (left, right) = (left.approximate_size, right.approximate_size);
        let smaller = left.min(right);
        (1..=self.config.max_merge_region_size).contains(&smaller)
            && (smaller == 1 || left + right <= self.config.split_thresholds.size)
    }

    /// Describes a pair of idle regions that should still be merged, if there is one.
    pub(super) fn missing_merge(&self) -> Option<String> {
        let idle = || self.groups.values().filter(|group| group.rates == [0; 2]);
        idle().find_map(|left| {
            let end = &left.info.region.range.end;
            if end.is_empty() || self.rule_bounds().any(|key| key == end) {
                return None;
            }
            let right = idle().find(|right| right.info.region.range.start == end)?;
            let mut pair = [left, right];
            pair.sort_by_key(|group| group.info.approximate_size);
            let is_due = self.fits(&left.info, &right.info) && self.may_align(pair[0], pair[1]);
            is_due.then(|| {
                format!("{:?} should be merged with{}", right.peers(), self.describe(&left.info))
            })
        })
    }

    /// Returns how long the scheduler may put off a merge. It waits after splits, restarts and
    /// failed merges.
    pub(super) fn merge_delay(&self) -> Duration {
        if self.config.max_merge_region_size == 0 {
            Duration::ZERO
        } else {
            self.config.split_merge_interval + 2 * MINUTE
        }
    }
}
