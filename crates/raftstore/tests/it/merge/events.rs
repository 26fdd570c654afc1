//! The region events that a store reports for merges, and for the changes around them.

use raftstore::{RegionEventKind as Kind, store::RequestKind};
use types::{RegionId, StoreId};

use super::{FIRST, Pair, SECOND, SPARE, THIRD};
use crate::common::{converge, must_put};

fn recording_pair() -> Pair {
    let mut pair = Pair::new(1);
    for node in pair.nodes.values_mut() {
        assert_eq!(node.store.take_region_events(), [], "recording should be off by default");
        node.store.record_region_events();
    }
    pair
}

fn take_events(pair: &mut Pair, store: StoreId) -> Vec<(RegionId, Kind)> {
    let events = pair.nodes.get_mut(&store).unwrap().store.take_region_events();
    for event in &events {
        let local_peer = event.region.peer_on(store);
        assert!(local_peer.is_none_or(|peer| peer.id == event.peer_id), "{event:?}");
    }
    events.into_iter().map(|event| (event.region.id, event.kind)).collect()
}

#[test]
fn successful_merge_reports_each_step() {
    let mut pair = recording_pair();
    let target = pair.target.id;
    let source = pair.source.id;

    pair.begin();
    pair.expect_merged("old");

    let expected = [
        (target, Kind::MergePrepared { source }),
        (source, Kind::MergeSealed { target }),
        (target, Kind::MergeCommitted { source }),
        (source, Kind::Removed),
    ];
    assert_eq!(take_events(&mut pair, FIRST), expected);
}

#[test]
fn cancelled_merge_is_reported_but_a_rejected_conf_change_is_not() {
    let mut pair = recording_pair();
    let target = pair.target.id;
    let source = pair.source.id;
    pair.engine_sync_paused.insert(THIRD);

    // The applier rejects the conf change, because it follows `Begin` in the log.
    pair.request_merge();
    let changes = vec![(None, *pair.target.peer_on(THIRD).unwrap())];
    let token = pair.cluster.request(FIRST, &pair.target, RequestKind::ConfChange { changes });
    pair.error(token);
    pair.expect_cancelled();

    let expected = [
        (target, Kind::MergePrepared { source }),
        (source, Kind::MergeDeclined),
        (target, Kind::MergeCancelled { source }),
    ];
    assert_eq!(take_events(&mut pair, FIRST), expected);
}

#[test]
fn every_replica_reports_a_split_but_no_write() {
    let mut pair = recording_pair();

    let (parent, child) = pair.split("f");
    must_put(&mut pair, "g", "new");
    converge(&mut pair);

    let expected = [
        (parent.id, Kind::Split { children: vec![child.id] }),
        (child.id, Kind::CreatedBySplit { parent: parent.id }),
    ];
    for store in [FIRST, SECOND, THIRD] {
        assert_eq!(take_events(&mut pair, store), expected);
    }
}

#[test]
fn added_peer_reports_its_snapshot_and_its_removal() {
    let mut pair = recording_pair();
    let region = pair.target.id;

    pair.add_learner("a");
    converge(&mut pair);
    assert_eq!(take_events(&mut pair, FIRST), [(region, Kind::ConfChanged)]);
    let events = take_events(&mut pair, SPARE);
    assert!(
        matches!(events[..], [(_, Kind::CreatedBySnapshot), (_, Kind::SnapshotInstalled { .. })]),
        "{events:?}"
    );

    pair.remove_peer("a", SPARE);
    pair.until("the peer is removed", |pair| !pair.has_peer(SPARE, region));
    assert_eq!(take_events(&mut pair, SPARE).last(), Some(&(region, Kind::Removed)));
}
