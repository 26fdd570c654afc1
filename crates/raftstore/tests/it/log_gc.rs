//! Tests for local Raft log truncation, and for the way truncations wait for the engine.

use engine::Engine;
use raft_log::{Options, Statistics};
use raftstore::{
    StoreConfig,
    store::{DiskSpace, Input, RequestKind},
    testing::Cluster,
};
use types::{Region, RegionId, StoreId};

use crate::common::{config, converge, must_change_region, must_get, must_put, ticks};

const SEGMENT_BYTES: u64 = 64 << 10;
const STORE: StoreId = StoreId(1);

/// The number of ticks in a minute.
const MINUTE: u32 = 600;

/// Returns the default log options, scaled down to segments of `segment_bytes`.
fn log_options(segment_bytes: u64) -> Options {
    Options {
        segment_bytes: segment_bytes as u32,
        purge_bytes: 8 * segment_bytes,
        grow_bytes: segment_bytes as u32 / 128,
        ..Options::default()
    }
}

/// Returns the default configuration, with an idle limit that suits small segments. Its CompactLog
/// limits are too high for these tests to reach.
fn local_config() -> StoreConfig {
    StoreConfig { log_idle_bytes: 4 << 10, ..StoreConfig::new(StoreId(0)) }
}

fn start(stores: u64, config: StoreConfig) -> Cluster {
    let mut cluster =
        Cluster::with_log_options(1, stores, stores, config, log_options(SEGMENT_BYTES));
    must_put(&mut cluster, "a", "1");
    cluster
}

/// Writes about `segments` segments to the region of `key`, at 20 ticks per segment.
fn load(cluster: &mut Cluster, key: &str, segments: u64) {
    let value = "v".repeat(SEGMENT_BYTES as usize / 10);
    for _ in 0..10 * segments {
        must_put(cluster, key, &value);
    }
}

fn split(cluster: &mut Cluster, keys: &[String]) -> Vec<Region> {
    must_change_region(cluster, &keys[0], |cluster, region| RequestKind::Split {
        children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
    })
}

fn move_leader(cluster: &mut Cluster, key: &str, to: StoreId) {
    cluster.run_until(200, "the leader has moved", |cluster| {
        let Some((leader, region)) = cluster.leader_of(key.as_bytes()) else { return false };
        if leader != to {
            let to = region.peer_on(to).unwrap().id;
            cluster.request(leader, &region, RequestKind::TransferLeader { to });
        }
        leader == to
    });
}

fn statistics(cluster: &Cluster, store: StoreId) -> Statistics {
    cluster.nodes[&store].log.statistics()
}

/// Returns the index up to which the first region's log is truncated.
fn base(cluster: &Cluster, store: StoreId) -> u64 {
    cluster.nodes[&store].log.bounds(1).unwrap().base_index
}

fn engine_syncs(cluster: &Cluster) -> u64 {
    cluster.nodes[&STORE].engine.statistics().syncs
}

fn flush(cluster: &Cluster) {
    cluster.nodes[&STORE].engine.flush().unwrap();
}

/// Returns the index up to which a truncation needs no further flush.
fn flushed_index(cluster: &Cluster) -> u64 {
    let (_, region) = cluster.leader_of(b"a").unwrap();
    let durable = cluster.nodes[&STORE].engine.durable_snapshot().unwrap().unwrap();
    let applied = raftstore::state::apply_state(&*durable, region.id).unwrap();
    applied.map_or(0, |applied| applied.index).max(base(cluster, STORE))
}

fn has_one_segment(cluster: &Cluster) -> bool {
    cluster.nodes.values().all(|node| node.log.statistics().disk_bytes <= SEGMENT_BYTES)
}

fn assert_no_snapshots(cluster: &Cluster) {
    assert!(cluster.nodes.values().all(|node| node.max_snapshot_jobs == 0));
}

#[test]
fn truncation_follows_engine_flush_without_sync() {
    let mut cluster = start(1, StoreConfig { log_gc_ticks: 1000, ..local_config() });
    let initial = flushed_index(&cluster);
    let syncs = engine_syncs(&cluster);
    load(&mut cluster, "a", 4);
    assert_eq!(base(&cluster, STORE), initial, "the applied entries are not durable yet");
    flush(&cluster);
    ticks(&mut cluster, 1);
    assert!(initial < base(&cluster, STORE));
    assert_eq!(engine_syncs(&cluster), syncs);
    cluster.crash(STORE);
    cluster.start(STORE);
    converge(&mut cluster);
}

#[test]
fn store_that_cannot_flush_frees_the_entries_of_earlier_flushes() {
    let mut cluster = start(1, local_config());
    load(&mut cluster, "a", 1);
    flush(&cluster);
    let flushed = flushed_index(&cluster);
    assert!(base(&cluster, STORE) < flushed);

    cluster.engine_sync_paused.insert(STORE);
    load(&mut cluster, "a", 4);
    ticks(&mut cluster, 10);
    assert_eq!(base(&cluster, STORE), flushed);
}

#[test]
fn overdue_truncations_share_one_engine_sync() {
    let mut cluster = start(1, local_config());
    split(&mut cluster, &["m".to_owned()]);
    ticks(&mut cluster, 5);
    let initial = flushed_index(&cluster);
    let syncs = engine_syncs(&cluster);
    must_put(&mut cluster, "z", &"v".repeat(10_000));
    load(&mut cluster, "a", 2);
    cluster.engine_sync_paused.insert(STORE);
    ticks(&mut cluster, 100);
    assert_eq!(base(&cluster, STORE), initial, "the sync has not finished yet");
    cluster.engine_sync_paused.clear();
    ticks(&mut cluster, 100);
    assert!(initial < base(&cluster, STORE));
    assert!(!cluster.nodes[&STORE].log.has_old_entries(2));
    assert_eq!(engine_syncs(&cluster), syncs + 1);
}

#[test]
fn truncation_forces_no_sync_while_the_engine_is_busy() {
    let mut cluster = start(1, local_config());
    let mut rate = engine::WriteRate::default();
    rate.is_busy = true;
    cluster.input(STORE, Input::WriteRate(rate));
    ticks(&mut cluster, 5);
    let initial = (flushed_index(&cluster), engine_syncs(&cluster));

    load(&mut cluster, "a", 3);
    ticks(&mut cluster, 200);
    assert_eq!((base(&cluster, STORE), engine_syncs(&cluster)), initial);

    cluster.input(STORE, Input::WriteRate(engine::WriteRate::default()));
    ticks(&mut cluster, 5);
    assert!(base(&cluster, STORE) > initial.0);
}

/// The second CompactLog command arrives while the first one waits. It must neither postpone the
/// first one nor get lost.
#[test]
fn repeated_compact_log_commands_run_in_turn() {
    let mut cluster = start(1, StoreConfig { log_gc_ticks: 50, hibernate_ticks: 0, ..config() });
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let applied = |cluster: &Cluster| cluster.nodes[&STORE].store.applied(region.id).unwrap().index;

    // Applies enough entries for a CompactLog command, and then runs until the command is applied.
    let compact = |cluster: &mut Cluster| {
        for _ in 0..30 {
            cluster.put(leader, &region, "a", "1");
        }
        while cluster.work(STORE) {}
        let before = applied(cluster);
        cluster.run_until(60, "CompactLog is applied", |cluster| before < applied(cluster));
        before - 1
    };

    let initial = flushed_index(&cluster);
    let syncs = engine_syncs(&cluster);
    let first = compact(&mut cluster);
    assert!(base(&cluster, STORE) <= initial);

    flush(&cluster);
    let flushed = flushed_index(&cluster);
    let second = compact(&mut cluster);
    assert!((first..=flushed).contains(&base(&cluster, STORE)) && flushed < second);
    assert_eq!(engine_syncs(&cluster), syncs);

    cluster.run_until(60, "the log is truncated", |cluster| base(cluster, STORE) == second);
    assert_eq!(engine_syncs(&cluster), syncs + 1);
}

#[test]
fn busy_store_leaves_newest_two_segments_alone() {
    let mut cluster = start(1, local_config());
    let initial = base(&cluster, STORE);
    load(&mut cluster, "a", 1);
    ticks(&mut cluster, 100);
    assert_eq!((statistics(&cluster, STORE).segments, base(&cluster, STORE)), (2, initial));
    cluster.run_until(MINUTE, "the idle store frees its log", |cluster| has_one_segment(cluster));
}

#[test]
fn busy_follower_truncates_only_a_large_log() {
    let mut cluster = start(3, local_config());
    move_leader(&mut cluster, "a", STORE);
    let follower = StoreId(2);
    let initial = base(&cluster, STORE);
    // Reads keep the region awake.
    let read = |cluster: &mut Cluster| {
        for _ in 0..30 {
            must_get(cluster, "a");
        }
    };

    load(&mut cluster, "a", 3);
    read(&mut cluster);
    assert!(initial < base(&cluster, STORE));
    assert_eq!(base(&cluster, follower), initial);
    load(&mut cluster, "a", 8);
    read(&mut cluster);
    read(&mut cluster);
    assert_eq!(statistics(&cluster, follower).segments, 4);
}

#[test]
fn hibernated_regions_are_truncated_without_waking() {
    let mut cluster = start(3, local_config());
    // One scan takes several ticks with this many regions.
    let keys: Vec<String> = (0..300).map(|number| format!("k{number:03}")).collect();
    split(&mut cluster, &keys);
    must_put(&mut cluster, "z", "1");
    load(&mut cluster, "z", 3);

    let is_hibernated = |cluster: &Cluster| {
        cluster.nodes.values().all(|node| node.store.hibernated_count() == keys.len() + 1)
    };
    cluster.run_until(100, "all regions hibernate", |cluster| is_hibernated(cluster));

    let entries = statistics(&cluster, STORE).entries;
    cluster.run_until(MINUTE, "no store has old entries", |cluster| {
        assert!(is_hibernated(cluster));
        cluster.nodes.values().all(|node| !node.log.has_old_entries(1))
    });
    assert_eq!(statistics(&cluster, STORE).entries, entries, "nothing should be proposed");

    for store in [1, 2, 3].map(StoreId) {
        cluster.crash(store);
        cluster.start(store);
        must_put(&mut cluster, "z", "2");
    }
    assert_no_snapshots(&cluster);
}

#[test]
fn idle_store_keeps_one_segment_and_then_stays_quiet() {
    for hibernate_ticks in [0, 24] {
        let mut cluster = start(3, StoreConfig { hibernate_ticks, ..local_config() });
        load(&mut cluster, "a", 10);
        ticks(&mut cluster, MINUTE);
        assert!(has_one_segment(&cluster), "{:?}", statistics(&cluster, STORE));
        let activity = |cluster: &Cluster| {
            let nodes = cluster.nodes.values();
            let activity = nodes.map(|node| {
                (node.log.statistics(), node.log_maintenance_runs, node.engine.statistics().syncs)
            });
            activity.collect::<Vec<_>>()
        };
        let before = activity(&cluster);
        ticks(&mut cluster, 2 * MINUTE);
        assert_eq!(activity(&cluster), before);
    }
}

#[test]
fn trickle_of_writes_counts_as_idle() {
    let mut cluster = start(3, local_config());
    load(&mut cluster, "a", 10);
    for _ in 0..60 {
        must_put(&mut cluster, "a", "1");
        ticks(&mut cluster, 8);
    }
    assert!(has_one_segment(&cluster), "{:?}", statistics(&cluster, STORE));
}

#[test]
fn leader_retains_entries_for_a_stopped_follower() {
    let mut cluster = start(3, local_config());
    move_leader(&mut cluster, "a", STORE);
    converge(&mut cluster);
    let matched = cluster.nodes[&STORE].store.applied(RegionId(1)).unwrap().index;
    cluster.crash(StoreId(3));
    load(&mut cluster, "a", 10);
    ticks(&mut cluster, MINUTE);
    assert!(base(&cluster, STORE) <= matched);
    cluster.start(StoreId(3));
    converge(&mut cluster);
    assert_no_snapshots(&cluster);
    cluster.run_until(MINUTE, "the logs are freed", |cluster| has_one_segment(cluster));
}

/// Store 2 takes over the busy region while store 3 still lags. Store 2 knows that store 3 is down
/// from a second region, which store 2 either leads or shares with store 3 in hibernation.
#[test]
fn follower_retains_entries_during_a_rolling_restart() {
    for (hibernate_ticks, other_leader) in [(0, StoreId(2)), (24, STORE)] {
        let mut cluster = start(3, StoreConfig { hibernate_ticks, ..local_config() });
        split(&mut cluster, &["m".to_owned()]);
        move_leader(&mut cluster, "a", STORE);
        move_leader(&mut cluster, "z", other_leader);
        ticks(&mut cluster, 50);
        cluster.crash(StoreId(3));
        load(&mut cluster, "a", 10);
        ticks(&mut cluster, MINUTE);
        move_leader(&mut cluster, "a", StoreId(2));
        cluster.start(StoreId(3));
        converge(&mut cluster);
        assert_no_snapshots(&cluster);
    }
}

/// Models 3 GiB of 1 KB puts at 40 MB/s over 30 regions, with 128 times smaller segments. The
/// engine either flushes once per segment, or only when it is synced.
#[test]
fn steady_load_recycles_segments() {
    const SEGMENT_BYTES: u64 = 512 << 10;
    for does_flush in [true, false] {
        let mut cluster =
            Cluster::with_log_options(1, 1, 1, local_config(), log_options(SEGMENT_BYTES));
        let keys: Vec<String> = (1..30).map(|number| format!("k{number:02}")).collect();
        let regions = split(&mut cluster, &keys);
        let value = "v".repeat(1000);
        ticks(&mut cluster, 5);

        let syncs = engine_syncs(&cluster);
        let mut warm = Statistics::default();
        for tick in 0..750 {
            for region in &regions {
                let key = format!("{}x", String::from_utf8_lossy(&region.range.start));
                cluster.put(STORE, region, &key, &value);
            }
            if does_flush && tick % 17 == 0 {
                flush(&cluster);
            }
            ticks(&mut cluster, 1);
            assert!(statistics(&cluster, STORE).disk_bytes <= 8 * SEGMENT_BYTES);
            if tick == 250 {
                warm = statistics(&cluster, STORE);
            }
        }

        let end = statistics(&cluster, STORE);
        assert_eq!(end.zeroed_bytes, warm.zeroed_bytes, "segments should be recycled");
        assert!(end.rewritten_bytes < end.appended_bytes / 32, "{end:?}");
        assert!(end.written_bytes < end.appended_bytes * 110 / 100, "{end:?}");
        if does_flush {
            // This includes the zeros that were written to create the first segments.
            assert!(end.written_bytes + end.zeroed_bytes < end.appended_bytes * 115 / 100);
        }
        assert_eq!(engine_syncs(&cluster) == syncs, does_flush);
    }
}

/// Starts a store that compacts its log eagerly, and lets a change feed hold `segments` segments.
fn start_with_hold(segments: u64) -> Cluster {
    let config = StoreConfig {
        log_hold_bytes: segments * SEGMENT_BYTES,
        log_hold_ticks: (3 * MINUTE).into(),
        log_gc_entries: 5,
        log_gc_bytes: SEGMENT_BYTES,
        log_bytes_max: 16 * SEGMENT_BYTES,
        ..local_config()
    };
    let mut cluster = start(1, config);
    cluster.input(STORE, Input::HoldLog);
    ticks(&mut cluster, 1);
    cluster
}

#[test]
fn hold_keeps_entries_without_background_work_and_expires() {
    let mut cluster = start_with_hold(4);
    let initial = base(&cluster, STORE);
    load(&mut cluster, "a", 3);

    let work =
        |cluster: &Cluster| (engine_syncs(cluster), statistics(cluster, STORE).appended_bytes);
    let before = work(&cluster);
    ticks(&mut cluster, MINUTE);
    assert_eq!(base(&cluster, STORE), initial);
    assert_eq!(work(&cluster), before);

    cluster.run_until(4 * MINUTE, "the hold has expired", |cluster| has_one_segment(cluster));
}

#[test]
fn hold_is_bounded_and_yields_to_low_disk_space() {
    for (segments, segments_max) in [(4, 4), (1000, 8)] {
        let mut cluster = start_with_hold(segments);
        load(&mut cluster, "a", 20);
        ticks(&mut cluster, 100);
        let held = statistics(&cluster, STORE).live_bytes.div_ceil(SEGMENT_BYTES);
        assert!((segments_max - 1..=segments_max).contains(&held), "{held}");

        cluster.input(STORE, Input::HoldLog);
        cluster.input(STORE, Input::DiskSpace(DiskSpace::Low));
        cluster.run_until(MINUTE, "the log has shrunk", |cluster| has_one_segment(cluster));
    }
}

#[test]
fn absent_follower_catches_up_from_a_log_that_is_smaller_than_its_region() {
    for (value_bytes, log_entries_max, is_kept) in
        [(20_000, 1000, true), (100, 1000, false), (20_000, 50, false)]
    {
        let config = StoreConfig {
            log_gc_entries: 10,
            log_gc_retain_entries: 10,
            log_entries_max,
            ..local_config()
        };
        let mut cluster = start(3, config);
        move_leader(&mut cluster, "a", STORE);
        must_put(&mut cluster, "large", &"v".repeat(value_bytes));
        ticks(&mut cluster, 300);

        let (_, region) = cluster.leader_of(b"a").unwrap();
        let bounds = |cluster: &Cluster| cluster.nodes[&STORE].log.bounds(region.id.0).unwrap();
        let matched = bounds(&cluster).last_index;
        cluster.crash(StoreId(3));
        for _ in 0..100 {
            must_put(&mut cluster, "a", "2");
        }
        ticks(&mut cluster, 100);
        assert_eq!(bounds(&cluster).base_index <= matched, is_kept, "{value_bytes}");
    }
}
