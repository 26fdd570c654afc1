//! Tests of region cache lookups, eviction and invalidation.

use types::{PeerId, RegionEpoch};

use super::*;

/// Returns region `id` covering `start..end` at `version`, with peers on stores 1, 2 and 3. A
/// peer's ID is 10 * region ID + store ID.
fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Region {
    let peer = |store: u64| Peer {
        id: PeerId(id * 10 + store),
        store_id: StoreId(store),
        role: PeerRole::Voter,
    };
    Region {
        id: RegionId(id),
        range: KeyRange::new(start, end),
        epoch: RegionEpoch { conf_ver: 1, version },
        peers: [1, 2, 3].map(peer).into(),
    }
}

fn cache(regions: impl IntoIterator<Item = Region>) -> RegionCache {
    let mut cache = RegionCache::new();
    for store in 1..=3 {
        cache.update(Route::Store { store: StoreId(store), address: format!("s{store}:1") });
    }
    for region in regions {
        assert!(cache.insert(region, Some(StoreId(1))));
    }
    cache
}

/// Looks up `key` and formats the resulting region and store, or the route query on a miss.
fn find(cache: &RegionCache, key: &str) -> String {
    describe(cache.locate(key.as_bytes()))
}

fn find_before(cache: &RegionCache, end: &str) -> String {
    describe(cache.locate_before(end.as_bytes()))
}

fn describe(located: Located) -> String {
    match located {
        Located::At(location) => {
            let target = location.target;
            format!("region {} on {}", target.context.region_id, target.address)
        }
        Located::Ask(RouteQuery::RegionOf(key)) if key.len() > 100 => {
            "region of the end?".to_owned()
        }
        Located::Ask(RouteQuery::RegionOf(key)) => {
            format!("region of {}?", types::key::display(&key))
        }
        Located::Ask(RouteQuery::RegionBefore(key)) => {
            format!("region before {}?", types::key::display(&key))
        }
        Located::Ask(RouteQuery::Store(store)) => format!("store {store}?"),
    }
}

#[test]
fn locate_respects_region_boundaries() {
    let cache = cache([region(1, "", "b", 1), region(2, "b", "d", 1), region(4, "x", "", 1)]);
    assert_eq!(find(&cache, ""), "region 1 on s1:1");
    assert_eq!(find(&cache, "azzz"), "region 1 on s1:1");
    assert_eq!(find(&cache, "b"), "region 2 on s1:1");
    assert_eq!(find(&cache, "d"), "region of d?");
    assert_eq!(find(&cache, "zz"), "region 4 on s1:1");
}

#[test]
fn locate_before_returns_region_or_query() {
    let cache = cache([region(1, "", "b", 1), region(2, "b", "d", 1), region(5, "m", "p", 1)]);
    assert_eq!(find_before(&cache, "b"), "region 1 on s1:1");
    assert_eq!(find_before(&cache, "c"), "region 2 on s1:1");
    assert_eq!(find_before(&cache, "d"), "region 2 on s1:1");
    // "g" is in an uncached region. The scheduler's response will show whether "g" is that region's
    // start key.
    assert_eq!(find_before(&cache, "g"), "region of g?");
    assert_eq!(find_before(&cache, "m"), "region before m?");
    assert_eq!(find_before(&cache, ""), "region of the end?");
    assert_eq!(find_before(&RegionCache::new(), ""), "region of the end?");
}

#[test]
fn newer_region_evicts_overlapping_regions() {
    let mut cache = cache([region(1, "", "m", 1), region(2, "m", "", 1)]);
    // Region 1 splits at "f", and region 3 takes the right half.
    assert!(cache.insert(region(3, "f", "m", 2), None));
    assert_eq!(find(&cache, "a"), "region of a?", "the pre-split region must be evicted");
    assert!(cache.insert(region(1, "", "f", 2), None));
    assert_eq!(
        (find(&cache, "a").as_str(), find(&cache, "g").as_str()),
        ("region 1 on s1:1", "region 3 on s1:1")
    );
    // All regions merge into region 2.
    assert!(cache.insert(region(2, "", "", 3), None));
    assert_eq!(cache.len(), 1);
    assert_eq!(find(&cache, "a"), "region 2 on s1:1");
}

#[test]
fn stale_regions_are_rejected() {
    let mut cache = cache([region(3, "f", "m", 2)]);
    assert!(
        !cache.insert(region(1, "", "m", 1), None),
        "a pre-split region from a lagging scheduler must be rejected"
    );
    assert_eq!(find(&cache, "g"), "region 3 on s1:1");
    let mut after_conf_change = region(3, "f", "m", 2);
    after_conf_change.epoch.conf_ver = 5;
    after_conf_change.peers.pop();
    assert!(cache.insert(after_conf_change, None));
    assert!(!cache.insert(region(3, "f", "m", 2), None), "an older conf version must be rejected");
}

#[test]
fn changed_range_removes_old_entry() {
    let mut cache = cache([region(1, "", "m", 1)]);
    assert!(cache.insert(region(1, "f", "m", 2), None));
    assert_eq!(find(&cache, "a"), "region of a?");
    assert_eq!(cache.len(), 1);
}

#[test]
fn learner_only_region_is_rejected() {
    let mut cache = cache([]);
    let mut learners = region(1, "", "", 1);
    for peer in &mut learners.peers {
        peer.role = PeerRole::Learner;
    }
    assert!(!cache.insert(learners, Some(StoreId(1))));
    assert!(cache.is_empty());
}

#[test]
fn leader_hint_updates_cached_leader() {
    let mut cache = cache([region(1, "", "", 1)]);
    let leader = Peer { id: PeerId(13), store_id: StoreId(3), role: PeerRole::Voter };
    assert_eq!(cache.on_not_leader(RegionId(1), StoreId(1), Some(&leader)), BackoffReason::Route);
    assert_eq!(find(&cache, "a"), "region 1 on s3:1");
    // A late response from a store that is no longer the cached leader is ignored.
    let other = Peer { id: PeerId(12), store_id: StoreId(2), role: PeerRole::Voter };
    assert_eq!(cache.on_not_leader(RegionId(1), StoreId(1), Some(&other)), BackoffReason::Route);
    assert_eq!(find(&cache, "a"), "region 1 on s3:1");
    // A leader hint for an unknown peer invalidates the region.
    let unknown_peer = Peer { id: PeerId(99), store_id: StoreId(9), role: PeerRole::Voter };
    assert_eq!(
        cache.on_not_leader(RegionId(1), StoreId(3), Some(&unknown_peer)),
        BackoffReason::Route
    );
    assert_eq!(find(&cache, "a"), "region of a?");
}

#[test]
fn not_leader_without_hint_tries_all_peers_then_scheduler() {
    let mut cache = cache([region(1, "", "", 1)]);
    assert_eq!(cache.on_not_leader(RegionId(1), StoreId(1), None), BackoffReason::NoLeader);
    assert_eq!(find(&cache, "a"), "region 1 on s2:1");
    assert_eq!(cache.on_not_leader(RegionId(1), StoreId(2), None), BackoffReason::NoLeader);
    assert_eq!(find(&cache, "a"), "region 1 on s3:1");
    assert_eq!(cache.on_not_leader(RegionId(1), StoreId(3), None), BackoffReason::NoLeader);
    assert_eq!(find(&cache, "a"), "region of a?");
}

#[test]
fn learners_are_skipped() {
    let mut learner = region(1, "", "", 1);
    learner.peers[1].role = PeerRole::Learner;
    let mut cache = cache([learner]);
    cache.on_not_leader(RegionId(1), StoreId(1), None);
    assert_eq!(find(&cache, "a"), "region 1 on s3:1");
}

#[test]
fn store_failure_switches_peer_and_invalidates_address() {
    let mut cache = cache([region(1, "", "", 1)]);
    cache.on_store_failure(RegionId(1), StoreId(1));
    assert_eq!(find(&cache, "a"), "region 1 on s2:1");
    cache.on_store_failure(RegionId(1), StoreId(1));
    assert_eq!(
        find(&cache, "a"),
        "region 1 on s2:1",
        "a repeated report of the same failure must be ignored"
    );
    cache.confirm(RegionId(1), StoreId(2));
    cache.on_store_failure(RegionId(1), StoreId(2));
    cache.on_store_failure(RegionId(1), StoreId(3));
    assert_eq!(find(&cache, "a"), "store 1?");
}

#[test]
fn invalidated_entry_is_replaced_or_used_as_fallback() {
    let mut cache = cache([region(1, "", "m", 5), region(2, "m", "", 5)]);
    cache.invalidate_region(RegionId(2));
    assert_eq!(find(&cache, "z"), "region of z?");
    cache.fall_back(&RouteQuery::RegionOf("z".into()));
    assert_eq!(find(&cache, "z"), "region 2 on s1:1");

    cache.invalidate_region(RegionId(1));
    assert_eq!(find_before(&cache, "m"), "region before m?");
    cache.fall_back(&RouteQuery::RegionBefore("m".into()));
    assert_eq!(find_before(&cache, "m"), "region 1 on s1:1");

    cache.invalidate_store(StoreId(1));
    assert_eq!(find(&cache, "z"), "store 1?");
    cache.fall_back(&RouteQuery::Store(StoreId(1)));
    assert_eq!(find(&cache, "z"), "region 2 on s1:1");

    // An invalidated entry is replaced even by an older epoch from a lagging scheduler. A region
    // error from the store corrects the entry later.
    cache.invalidate_region(RegionId(2));
    assert!(cache.insert(region(2, "m", "", 4), Some(StoreId(3))));
    assert_eq!(find(&cache, "z"), "region 2 on s3:1");
}

#[test]
fn fallback_tries_another_replica_after_region_not_found() {
    let mut cache = cache([region(1, "", "", 5)]);
    for store in [2, 3, 1] {
        let Located::At(Location { target, .. }) = cache.locate(b"a") else { panic!("cache miss") };
        cache.on_region_error(&target, &RegionError::RegionNotFound { region: RegionId(1) });
        assert_eq!(find(&cache, "a"), "region of a?");
        cache.fall_back(&RouteQuery::RegionOf("a".into()));
        assert_eq!(find(&cache, "a"), format!("region 1 on s{store}:1"));
    }
}

#[test]
fn removed_store_switches_its_regions_to_other_peers() {
    let mut cache = cache([region(1, "", "m", 1), region(2, "m", "", 1)]);
    assert!(!cache.update(Route::NoStore(StoreId(1))));
    assert_eq!(
        (find(&cache, "a").as_str(), find(&cache, "z").as_str()),
        ("region 1 on s2:1", "region 2 on s2:1")
    );
}

#[test]
fn epoch_not_match_caches_current_regions() {
    let mut cache = cache([region(1, "", "", 1)]);
    cache.on_epoch_not_match(
        RegionId(1),
        StoreId(2),
        &[region(1, "", "m", 2), region(7, "m", "", 2)],
    );
    assert_eq!(
        (find(&cache, "a").as_str(), find(&cache, "z").as_str()),
        ("region 1 on s2:1", "region 7 on s2:1")
    );
    // If the error contains no newer region, either the store or the cache is stale, so the
    // scheduler is queried.
    cache.on_epoch_not_match(RegionId(1), StoreId(2), &[region(1, "", "", 1)]);
    assert_eq!(find(&cache, "a"), "region of a?");
    cache.on_epoch_not_match(RegionId(7), StoreId(2), &[]);
    assert_eq!(find(&cache, "z"), "region of z?");
}

#[test]
fn insert_without_leader_keeps_cached_leader() {
    let mut cache = cache([region(1, "", "", 1)]);
    let leader = Peer { id: PeerId(12), store_id: StoreId(2), role: PeerRole::Voter };
    cache.on_not_leader(RegionId(1), StoreId(1), Some(&leader));
    assert!(cache.insert(region(1, "", "", 1), None));
    assert_eq!(find(&cache, "a"), "region 1 on s2:1");
}

#[test]
fn random_inserts_never_leave_overlapping_regions() {
    let mut random = 42;
    let mut next = |n: u64| crate::backoff::splitmix64(&mut random) % n;
    let bounds = ["", "b", "d", "f", "h", "k", "m", ""];
    let mut cache = cache([]);

    for _ in 0..5_000 {
        let from = next(7) as usize;
        let to = from + 1 + next((7 - from) as u64) as usize;
        cache.insert(
            region(1 + next(9), bounds[from], bounds[to], 1 + next(50)),
            Some(StoreId(1 + next(4))),
        );
        if next(10) == 0 {
            cache.invalidate_region(RegionId(1 + next(9)));
        }
        if next(500) == 0 {
            cache = self::cache([]); // cached versions only grow, so reset before all inserts are rejected
        }

        let entries: Vec<&Region> = cache.regions.values().map(|entry| &entry.region).collect();
        for pair in entries.windows(2) {
            assert!(
                !pair[0].range.end.is_empty() && pair[0].range.end <= pair[1].range.start,
                "{entries:?}"
            );
        }
        assert_eq!(cache.starts.len(), cache.regions.len());
        for (id, start) in &cache.starts {
            assert_eq!(cache.regions[start].region.id, *id);
        }
    }
}

#[test]
fn full_cache_keeps_its_newest_regions() {
    let max = limits::CLIENT_REGIONS_MAX;
    let key = |n: usize| format!("{n:06}");
    let range = |n| KeyRange::new(key(n), key(n + 1));
    let cache = cache((0..=max).map(|n| Region { range: range(n), ..region(n as u64, "", "", 1) }));

    let is_cached = |n| matches!(cache.locate(key(n).as_bytes()), Located::At(_));
    assert_eq!([max / 4 - 1, max / 4, max].map(is_cached), [false, true, true]);
    assert_eq!(cache.starts.len(), cache.len());
}
