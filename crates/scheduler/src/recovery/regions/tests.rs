//! Unsafe recovery planning tests. Each one describes a small cluster and checks the resulting
//! plan.

use types::{ClusterId, PeerId};

use super::*;

/// Builds a region from a list of store IDs such as `1 2 3L`. The suffix `L` marks a learner, `I`
/// an incoming voter and `D` a demoting voter.
fn region(
    id: u64,
    (start, end): (&str, &str),
    (conf_ver, version): (u64, u64),
    stores: &str,
) -> Region {
    let peer = |word: &str| {
        let role = match word.chars().last() {
            Some('L') => PeerRole::Learner,
            Some('I') => PeerRole::IncomingVoter,
            Some('D') => PeerRole::DemotingVoter,
            _ => PeerRole::Voter,
        };
        let store: u64 = word.trim_end_matches(['L', 'I', 'D']).parse().unwrap();
        Peer { id: PeerId(id * 10 + store), store_id: StoreId(store), role }
    };
    Region {
        id: RegionId(id),
        range: KeyRange::new(start.to_owned(), end.to_owned()),
        epoch: RegionEpoch { conf_ver, version },
        peers: stores.split_whitespace().map(peer).collect(),
    }
}

/// Builds a store inventory. Each replica is given as a region and the `(term, index)` of its last
/// log entry.
fn store(id: u64, replicas: &[(&Region, (u64, u64))]) -> Inventory {
    let replica = |(region, (term, index)): &(&Region, (u64, u64))| {
        let last = LogPoint { term: *term, index: *index };
        let peer = PeerId(region.id.0 * 10 + id);
        Replica {
            region: Region::clone(region),
            peer,
            holds: ReplicaContents::Data,
            applied: last,
            last,
            ..Replica::default()
        }
    };
    Inventory {
        cluster_id: ClusterId(7),
        store_id: StoreId(id),
        replicas: replicas.iter().map(replica).collect(),
        ..Inventory::default()
    }
}

fn lost_stores(stores: &[u64]) -> BTreeSet<StoreId> {
    stores.iter().copied().map(StoreId).collect()
}

/// Returns the region ID and store ID of each forced leader in the plan.
fn forced_leaders(plan: &RegionsPlan) -> Vec<(u64, u64)> {
    plan.force_leaders.iter().map(|forced| (forced.region.id.0, forced.store.0)).collect()
}

#[test]
fn region_with_quorum_is_not_recovered() {
    let cached = region(1, ("", ""), (3, 1), "1 2 3");
    let survivors = [store(1, &[(&cached, (6, 9))]), store(2, &[(&cached, (6, 9))])];
    let plan = plan_regions(&lost_stores(&[3]), &survivors, std::slice::from_ref(&cached));
    assert_eq!((plan.healthy, plan.is_complete()), (1, true));
}

#[test]
fn reset_replicas_cost_the_quorum_and_remain_candidates() {
    let cached = region(1, ("", ""), (3, 1), "1 2 3");
    let mut survivors =
        [1, 2, 3].map(|id| store(id, &[(&cached, (6, if id == 1 { 12 } else { 9 }))]));
    let plan = |survivors: &[Inventory]| plan_regions(&lost_stores(&[]), survivors, &[]);

    survivors[0].replicas[0].is_reset = true;
    assert!(plan(&survivors).is_complete());

    // The engine of the second store has lost the whole replica.
    survivors[1] = Inventory { forgotten_id_max: PeerId(100), ..store(2, &[]) };
    assert_eq!(forced_leaders(&plan(&survivors)), [(1, 1)]);
    assert_eq!(plan(&survivors).force_leaders[0].lost, [StoreId(1), StoreId(2)]);

    // The third store may have the newest log.
    assert_eq!(plan(&survivors[..2]).waiting[0].stores, [StoreId(3)]);
}

#[test]
fn reset_replica_waits_for_members_that_it_has_forgotten() {
    let stale = region(1, ("", ""), (1, 1), "1");
    let mut survivor = store(1, &[(&stale, (6, 6))]);
    survivor.replicas[0].is_reset = true;

    let cached = region(1, ("", ""), (5, 1), "1 2 3");
    let plan = plan_regions(&lost_stores(&[3]), &[survivor], &[cached]);
    assert_eq!((forced_leaders(&plan), &plan.waiting[0].stores), (vec![], &vec![StoreId(2)]));
}

#[test]
fn removed_voter_gives_a_stale_replica_no_quorum() {
    let stale = region(1, ("", ""), (8, 1), "1 2L");
    let mut learner = store(2, &[(&stale, (6, 6))]);
    learner.replicas[0].is_reset = true;
    let plan = |other, known| plan_regions(&lost_stores(&[]), &[other, learner.clone()], known);
    assert!(plan(store(1, &[(&stale, (6, 9))]), &[]).is_complete());

    // The learner has forgotten that it became the only voter.
    let cached = [region(1, ("", ""), (10, 1), "2")];
    assert_eq!(forced_leaders(&plan(store(1, &[]), &cached)), [(1, 2)]);

    let mut removed = store(1, &[(&region(1, ("", ""), (10, 1), "2 1"), (6, 9))]);
    removed.replicas[0].holds = ReplicaContents::Nothing;
    assert_eq!(forced_leaders(&plan(removed, &[])), [(1, 2)]);
}

#[test]
fn corrupt_replica_is_the_last_resort() {
    let cached = region(1, ("", ""), (5, 1), "1 2 3 4");
    let keys = Some(KeyRange::new("a", "b"));
    let mut survivors = [store(1, &[(&cached, (6, 12))]), store(2, &[(&cached, (6, 9))])];

    survivors[0].replicas[0].corrupt = keys.clone();
    let forced = plan_regions(&lost_stores(&[3, 4]), &survivors, &[]).force_leaders.remove(0);
    let newer = DiscardedReplica::new(StoreId(1), LogPoint { term: 6, index: 12 }, keys.clone());
    assert!(forced.needs_verification() && forced.loss().is_some());
    assert_eq!((forced.store, forced.discarded), (StoreId(2), vec![newer]));
    assert!(plan_regions(&lost_stores(&[4]), &survivors, &[]).corrupt.is_empty());

    survivors[1].replicas[0].corrupt = Some(KeyRange::all());
    let forced = plan_regions(&lost_stores(&[3, 4]), &survivors, &[]).force_leaders.remove(0);
    assert!(!forced.needs_verification());
    assert_eq!((forced.store, forced.corrupt), (StoreId(1), keys));
    assert_eq!(plan_regions(&lost_stores(&[4]), &survivors, &[]).corrupt, [cached.id]);
}

#[test]
fn choice_is_stable_while_a_replica_applies_its_log() {
    let cached = region(1, ("", ""), (5, 1), "1 2 3 4");
    let mut survivors = [store(1, &[(&cached, (6, 9))]), store(2, &[(&cached, (6, 9))])];
    for applied in [8, 9] {
        survivors[0].replicas[0].applied.index = applied;
        let plan = plan_regions(&lost_stores(&[3, 4]), &survivors, &[]);
        assert_eq!(forced_leaders(&plan), [(1, 1)]);
    }
}

#[test]
fn most_up_to_date_replica_becomes_leader() {
    let five_voters = region(1, ("", ""), (5, 1), "1 2 3 4 5 6L");

    for (logs, expected_store) in [
        ([(6, 9), (6, 9), (6, 9)], 1),
        ([(6, 20), (7, 12), (7, 11)], 2),
        ([(6, 20), (6, 19), (7, 8)], 6),
        ([(7, 8), (6, 19), (7, 8)], 1),
    ] {
        let survivors = [1, 2, 6].into_iter().zip(logs);
        let survivors: Vec<Inventory> =
            survivors.map(|(id, last)| store(id, &[(&five_voters, last)])).collect();
        let plan =
            plan_regions(&lost_stores(&[3, 4, 5]), &survivors, std::slice::from_ref(&five_voters));

        assert_eq!(forced_leaders(&plan), [(1, expected_store)], "{logs:?}");
        let [forced] = &plan.force_leaders[..] else { panic!("{plan:?}") };
        assert_eq!(forced.lost, [StoreId(3), StoreId(4), StoreId(5)]);
        assert!(five_voters.epoch.conf_ver + 1 < forced.region.epoch.conf_ver);
        assert!(five_voters.epoch.version < forced.region.epoch.version);
        assert_eq!(forced.region.peers.len(), 1);
    }
}

#[test]
fn joint_config_needs_a_majority_of_both_voter_sets() {
    // Stores 1 and 2 are voters in both configurations, 3 and 4 only in the new one, and 5 and 6
    // only in the old one.
    let joint = region(1, ("", ""), (9, 1), "1 2 3I 4I 5D 6D");
    for (lost, is_lost) in
        [(&[3, 4][..], true), (&[5, 6], true), (&[1], false), (&[3, 5], false), (&[1, 5], true)]
    {
        let survivors = (1..=6).filter(|id| !lost.contains(id));
        let survivors: Vec<Inventory> =
            survivors.map(|id| store(id, &[(&joint, (6, 9))])).collect();
        let plan = plan_regions(&lost_stores(lost), &survivors, std::slice::from_ref(&joint));
        assert_eq!(plan.force_leaders.len(), usize::from(is_lost), "{lost:?}");
    }
}

#[test]
fn recovery_waits_for_unreachable_or_partial_replicas() {
    let cached = region(1, ("", ""), (5, 1), "1 2 3 4 5");
    let known = std::slice::from_ref(&cached);
    let survivors = [store(1, &[(&cached, (6, 9))])];
    let plan = plan_regions(&lost_stores(&[3, 4, 5]), &survivors, known);
    assert_eq!(plan.waiting, [BlockedRegion { region: RegionId(1), stores: vec![StoreId(2)] }]);
    assert!(plan.force_leaders.is_empty() && plan.empty.is_empty());

    let mut second = store(2, &[(&cached, (6, 20))]);
    second.replicas[0].holds = ReplicaContents::Part;
    let plan = plan_regions(&lost_stores(&[3, 4, 5]), &[survivors[0].clone(), second], known);
    assert_eq!(plan.waiting, [BlockedRegion { region: RegionId(1), stores: vec![StoreId(2)] }]);
}

#[test]
fn regions_without_replicas_are_recreated_on_one_store() {
    let cached = region(1, ("", "m"), (3, 4), "1 2 3");
    let lost = [region(2, ("m", "t"), (3, 4), "3 4 5"), region(3, ("t", ""), (3, 6), "3 4 5")];
    let known = [cached.clone(), lost[0].clone(), lost[1].clone()];
    let second = store(2, &[(&cached, (6, 9))]);
    let survivors = [store(1, &[(&cached, (6, 9))]), second.clone(), store(6, &[])];

    let plan = plan_regions(&lost_stores(&[3, 4, 5]), &survivors, &known);
    let empty = |start: &'static str, end: &'static str, version| EmptyRegion {
        store: StoreId(1),
        range: KeyRange::new(start, end),
        version,
    };
    assert_eq!(plan.empty, [empty("m", "t", 5), empty("t", "", 7)]);
    assert_eq!((plan.healthy, plan.force_leaders.len(), plan.waiting.len()), (1, 0, 0));

    // The first empty region has been created. The second empty region must still be planned on the
    // same store.
    let created = region(9, ("m", "t"), (1, 5), "1");
    let survivors = [store(1, &[(&cached, (6, 9)), (&created, (6, 6))]), second, store(6, &[])];
    assert_eq!(
        plan_regions(&lost_stores(&[3, 4, 5]), &survivors, &known).empty,
        [empty("t", "", 7)]
    );
}

#[test]
fn pre_split_replica_keeps_range_unless_a_newer_region_survives() {
    let before = region(1, ("", ""), (3, 1), "1 2 3");
    let left_part = region(1, ("", "m"), (3, 2), "1 2 3");
    let right = region(2, ("m", ""), (3, 2), "1 2 3");
    let only = [store(1, &[(&before, (6, 9))])];
    let plan = plan_regions(&lost_stores(&[2, 3]), &only, &[left_part.clone(), right.clone()]);
    let [forced] = &plan.force_leaders[..] else { panic!("{plan:?}") };
    assert_eq!(forced.region.range, KeyRange::all());
    assert!(
        forced.region.epoch.version > 2,
        "the epoch should supersede the scheduler's cached regions"
    );
    assert!(plan.empty.is_empty());

    // The right half has moved to other stores and still has a quorum.
    let moved = region(2, ("m", ""), (9, 2), "4 5 6");
    let replica = [(&moved, (7, 7))];
    let survivors = [only[0].clone(), store(4, &replica), store(5, &replica), store(6, &replica)];
    let plan = plan_regions(&lost_stores(&[2, 3]), &survivors, &[left_part, moved.clone()]);
    assert_eq!(forced_leaders(&plan), [(1, 1)]);
    assert_eq!(plan.force_leaders[0].region.range, KeyRange::new("", "m"));
    assert_eq!((plan.healthy, plan.empty.len()), (1, 0));
}

#[test]
fn region_moving_between_stores_is_not_treated_as_lost() {
    // The region moved from store 1 to store 2. Store 2 was queried before the region arrived, and
    // store 1 was queried after the region had left.
    let moving = region(1, ("", ""), (4, 1), "2");
    let survivors = [store(1, &[]), store(2, &[])];
    let plan = plan_regions(&lost_stores(&[3]), &survivors, std::slice::from_ref(&moving));
    assert!(plan.empty.is_empty());
    assert_eq!(plan.waiting, [BlockedRegion { region: RegionId(1), stores: vec![StoreId(2)] }]);
}

#[test]
fn quorum_loss_and_gaps_are_detected_from_cached_regions() {
    let left_part = region(1, ("", "m"), (3, 2), "1 2 3");
    let right = region(2, ("m", ""), (3, 2), "1 2 4");
    let lost = |stores: &[u64], known: &[&Region]| {
        needs_recovery(&lost_stores(stores), known.iter().copied())
    };
    assert!(!lost(&[3], &[&left_part, &right]));
    assert!(lost(&[1, 4], &[&left_part, &right]));
    assert!(lost(&[], &[&right]), "a gap in the key range should need recovery");
}

/// Returns the target and the source of a merge on stores 1 to 3, and the merged region.
fn merging_regions() -> (Region, Region, Region) {
    let target = region(1, ("", "m"), (3, 2), "1 2 3");
    let source = region(2, ("m", ""), (3, 4), "1 2 3");
    (target, source, region(1, ("", ""), (3, 5), "1 2 3"))
}

/// tikv#12627: recovering the source first revived keys that the target's log then took over.
#[test]
fn merge_target_is_recovered_before_its_source() {
    let (target, source, _) = merging_regions();
    let mut survivor = store(1, &[(&target, (6, 9)), (&source, (6, 9))]);
    survivor.replicas[0].absorbing = Some(source.clone());
    let lost = lost_stores(&[2, 3]);
    let known = [target, source.clone()];
    let plan = plan_regions(&lost, &[survivor], &known);
    assert_eq!(forced_leaders(&plan), [(1, 1)]);
    assert!(plan.empty.is_empty() && plan.waiting.is_empty(), "{plan:?}");
    let planned = &plan.force_leaders[0].region;
    assert_eq!(planned.range, KeyRange::all(), "the target's log may commit the merge");
    assert!(source.epoch.version < planned.epoch.version);

    // The target's log committed the merge.
    assert!(plan_regions(&lost, &[store(1, &[(planned, (7, 10))])], &known).is_complete());

    // The target's log did not commit the merge.
    let narrow = Region { range: KeyRange::new("", "m"), ..planned.clone() };
    let plan = plan_regions(&lost, &[store(1, &[(&narrow, (7, 10)), (&source, (6, 9))])], &known);
    assert_eq!(forced_leaders(&plan), [(2, 1)]);
    assert_eq!(plan.force_leaders[0].region.range, source.range);
}

#[test]
fn merge_source_waits_for_its_blocked_target() {
    let (target, source, _) = merging_regions();
    let mut survivor = store(1, &[(&target, (6, 9)), (&source, (6, 9))]);
    survivor.replicas[0].absorbing = Some(source.clone());
    survivor.replicas[0].holds = ReplicaContents::Part;
    let plan = plan_regions(&lost_stores(&[2, 3]), &[survivor], &[target, source]);
    assert_eq!(plan.waiting, [BlockedRegion { region: RegionId(1), stores: vec![StoreId(1)] }]);
    assert!(plan.force_leaders.is_empty() && plan.empty.is_empty(), "{plan:?}");
}

#[test]
fn absorbed_region_is_not_recovered() {
    // Only store 2 has applied the merge, and the scheduler has not heard of it.
    let five = "1 2 3 4 5";
    let target = region(1, ("", "m"), (5, 2), five);
    let source = region(2, ("m", ""), (5, 2), five);
    let merged = region(1, ("", ""), (5, 3), five);
    let survivors =
        [store(1, &[(&target, (6, 9)), (&source, (6, 9))]), store(2, &[(&merged, (6, 10))])];
    let plan = plan_regions(&lost_stores(&[3, 4, 5]), &survivors, &[target, source]);
    assert_eq!(forced_leaders(&plan), [(1, 2)]);
    assert_eq!(plan.force_leaders[0].region.range, KeyRange::all());
    assert!(plan.empty.is_empty() && plan.waiting.is_empty(), "{plan:?}");
}

#[test]
fn orphan_is_not_recovered_while_the_merged_region_has_a_quorum() {
    // The merged region has moved to stores that did not respond.
    let (_, source, _) = merging_regions();
    let moved = region(1, ("", ""), (9, 5), "4 5 6");
    let plan = plan_regions(&lost_stores(&[2, 3]), &[store(1, &[(&source, (6, 9))])], &[moved]);
    assert!(plan.force_leaders.is_empty() && plan.empty.is_empty(), "{plan:?}");
    assert_eq!(plan.waiting.iter().map(|blocked| blocked.region.0).collect::<Vec<_>>(), [1]);
}

#[test]
fn orphan_is_recovered_if_it_is_the_last_copy() {
    let (_, source, merged) = merging_regions();
    let survivors = [store(1, &[(&source, (6, 9))])];
    let plan = plan_regions(&lost_stores(&[2, 3]), &survivors, std::slice::from_ref(&merged));
    assert_eq!(forced_leaders(&plan), [(2, 1)]);
    let recovered = &plan.force_leaders[0].region;
    assert_eq!(recovered.range, source.range);
    assert!(merged.epoch.version < recovered.epoch.version);
    let range = KeyRange::new("", "m");
    assert_eq!(plan.empty, [EmptyRegion { store: StoreId(1), range, version: 6 }]);
}
