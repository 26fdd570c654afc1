//! Protobuf conversions for recovery plans and progress.

use proto::internal;
use rpc::convert::{
    self,
    inventory::{corrupt_keys, corrupt_keys_to_proto},
};
use scheduler::recovery::{BlockedRegion, DiscardedReplica, EmptyRegion, ForceLeader, RegionsPlan};
use types::{KeyRange, LogPoint, RegionId, StoreId};

use super::quorum_loss::{Assessment, Progress, Stage};

pub(crate) fn assessment_to_proto(assessment: Assessment) -> internal::RecoveryPlan {
    let Assessment { plan, unreachable, alive } = assessment;
    let RegionsPlan { force_leaders, empty, waiting, healthy, corrupt } = plan;

    let discarded = |replica: DiscardedReplica| internal::DiscardedReplica {
        store_id: replica.store.0,
        last: Some(internal::LogPoint { term: replica.last.term, index: replica.last.index }),
        corrupt: replica.corrupt.map(corrupt_keys_to_proto),
    };
    let force_leaders = force_leaders.into_iter().map(|leader| internal::RegionAlone {
        store_id: leader.store.0,
        epoch: Some(convert::epoch_to_proto(leader.epoch)),
        region: Some(convert::region_to_proto(&leader.region)),
        last: Some(internal::LogPoint { term: leader.last.term, index: leader.last.index }),
        lost: to_raw_ids(&leader.lost),
        corrupt: leader.corrupt.map(corrupt_keys_to_proto),
        discarded: leader.discarded.into_iter().map(discarded).collect(),
    });
    let empty = empty.into_iter().map(|empty| internal::RegionEmpty {
        store_id: empty.store.0,
        start_key: empty.range.start,
        end_key: empty.range.end,
        version: empty.version,
    });
    let waiting = waiting.into_iter().map(|waiting| internal::RegionWaiting {
        region_id: waiting.region.0,
        stores: to_raw_ids(&waiting.stores),
    });
    let unreachable = unreachable
        .into_iter()
        .map(|(store, reason)| internal::StoreSilent { store_id: store.0, why: reason });

    internal::RecoveryPlan {
        alone: force_leaders.collect(),
        empty: empty.collect(),
        waiting: waiting.collect(),
        healthy: healthy as u64,
        corrupt: corrupt.iter().map(|id| id.0).collect(),
        silent: unreachable.collect(),
        alive: to_raw_ids(&alive),
    }
}

pub(super) fn assessment_from_proto(plan: internal::RecoveryPlan) -> Assessment {
    let discarded = |replica: internal::DiscardedReplica| {
        let internal::LogPoint { term, index } = replica.last.unwrap_or_default();
        let corrupt = replica.corrupt.map(corrupt_keys);
        DiscardedReplica::new(StoreId(replica.store_id), LogPoint { term, index }, corrupt)
    };
    let force_leaders = plan.alone.into_iter().map(|leader| {
        let internal::LogPoint { term, index } = leader.last.unwrap_or_default();
        ForceLeader {
            store: StoreId(leader.store_id),
            epoch: leader.epoch.as_ref().map(convert::epoch).unwrap_or_default(),
            region: leader.region.map(convert::region).unwrap_or_default(),
            last: LogPoint { term, index },
            lost: from_raw_ids(&leader.lost),
            corrupt: leader.corrupt.map(corrupt_keys),
            discarded: leader.discarded.into_iter().map(discarded).collect(),
        }
    });
    let empty = plan.empty.into_iter().map(|empty| EmptyRegion {
        store: StoreId(empty.store_id),
        range: KeyRange { start: empty.start_key, end: empty.end_key },
        version: empty.version,
    });
    let waiting = plan.waiting.into_iter().map(|waiting| BlockedRegion {
        region: RegionId(waiting.region_id),
        stores: from_raw_ids(&waiting.stores),
    });
    let unreachable =
        plan.silent.into_iter().map(|unreachable| (StoreId(unreachable.store_id), unreachable.why));

    Assessment {
        plan: RegionsPlan {
            force_leaders: force_leaders.collect(),
            empty: empty.collect(),
            waiting: waiting.collect(),
            healthy: usize::try_from(plan.healthy).unwrap_or(usize::MAX),
            corrupt: plan.corrupt.into_iter().map(RegionId).collect(),
        },
        unreachable: unreachable.collect(),
        alive: from_raw_ids(&plan.alive),
    }
}

pub(crate) fn progress_to_proto(progress: Progress) -> internal::RecoveryProgress {
    let stage = |Stage { time_ms, info, actions, details }| {
        let actions = actions
            .into_iter()
            .map(|(store, lines)| internal::StoreActions { store_id: store.0, lines });
        internal::RecoveryStage { time_ms, info, actions: actions.collect(), details }
    };
    internal::RecoveryProgress {
        is_over: progress.is_finished,
        stages: progress.stages.into_iter().map(stage).collect(),
    }
}

pub(super) fn progress_from_proto(progress: internal::RecoveryProgress) -> Progress {
    let stage = |stage: internal::RecoveryStage| {
        let internal::RecoveryStage { time_ms, info, actions, details } = stage;
        let actions = actions.into_iter().map(|actions| (StoreId(actions.store_id), actions.lines));
        Stage { time_ms, info, actions: actions.collect(), details }
    };
    Progress {
        is_finished: progress.is_over,
        stages: progress.stages.into_iter().map(stage).collect(),
    }
}

fn to_raw_ids(ids: &[StoreId]) -> Vec<u64> {
    ids.iter().map(|id| id.0).collect()
}

fn from_raw_ids(raw_ids: &[u64]) -> Vec<StoreId> {
    raw_ids.iter().copied().map(StoreId).collect()
}

#[cfg(test)]
mod tests {
    use types::{Region, RegionEpoch};

    use super::*;

    #[test]
    fn plan_and_progress_round_trip() {
        let last = LogPoint { term: 17, index: 18 };
        let force_leader = ForceLeader {
            store: StoreId(1),
            epoch: RegionEpoch { conf_ver: 2, version: 3 },
            region: Region { id: RegionId(4), range: KeyRange::new("a", "b"), ..Region::default() },
            last: LogPoint { term: 5, index: 6 },
            lost: vec![StoreId(7), StoreId(8)],
            corrupt: Some(KeyRange::new("a1", "a2")),
            discarded: vec![DiscardedReplica::new(StoreId(16), last, Some(KeyRange::all()))],
        };
        let empty = EmptyRegion { store: StoreId(9), range: KeyRange::new("b", ""), version: 10 };
        let sent = Assessment {
            plan: RegionsPlan {
                force_leaders: vec![force_leader],
                empty: vec![empty],
                waiting: vec![BlockedRegion { region: RegionId(11), stores: vec![StoreId(12)] }],
                healthy: 13,
                corrupt: vec![RegionId(19)],
            },
            unreachable: vec![(StoreId(14), "refused".to_owned())],
            alive: vec![StoreId(15)],
        };
        assert_eq!(assessment_from_proto(assessment_to_proto(sent.clone())), sent);

        let stage = Stage {
            time_ms: 1,
            info: "begins".to_owned(),
            actions: vec![(StoreId(2), vec!["goes on".to_owned()])],
            details: vec!["waits".to_owned()],
        };
        let sent = Progress { is_finished: true, stages: vec![stage] };
        assert_eq!(progress_from_proto(progress_to_proto(sent.clone())), sent);
    }
}
