//! Writes that are atomic across the regions of a sole voter.

use raftstore::{
    store::{DiskSpace, Input, RegionWrite, RequestKind, Token},
    testing::{Cluster, Outcome, command, put},
};
use types::{Cf, Region, RegionError, StoreId};

use crate::common::{config, must_change_region, must_put, random_steps_until, ticks};

const STORE: StoreId = StoreId(1);
const KEYS: [&str; 4] = ["a", "h", "p", "x"];

/// Returns a store whose two regions meet at the key `m`, with the value `0` in all [`KEYS`].
fn two_regions(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 1, 1, config());
    must_change_region(&mut cluster, "m", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    for key in &KEYS {
        must_put(&mut cluster, key, "0");
    }
    cluster
}

fn region_of(cluster: &Cluster, key: &str) -> Option<Region> {
    let mut views = cluster.nodes[&STORE].views.values();
    views.find(|view| view.region.range.contains(key.as_bytes())).map(|it| (*it.region).clone())
}

/// Sets all [`KEYS`] to `value`, with one entry per key.
fn write_all(cluster: &mut Cluster, value: &str) -> Token {
    let mut parts: Vec<RegionWrite> = Vec::new();
    for key in KEYS {
        let region = region_of(cluster, key).unwrap();
        if parts.last().is_none_or(|part| part.region_id != region.id) {
            let region_id = region.id;
            let version = region.epoch.version;
            parts.push(RegionWrite { region_id, version, commands: Vec::new() });
        }
        parts.last_mut().unwrap().commands.push(command(&[put(key, value)]));
    }
    cluster.request(STORE, &Region::default(), RequestKind::AtomicWrite { parts, is_urgent: false })
}

fn outcome(cluster: &mut Cluster, token: Token) -> Outcome {
    cluster.run_until(100, "the store responds", |cluster| cluster.outcomes.contains_key(&token));
    cluster.outcomes.remove(&token).unwrap()
}

/// Returns the value of all [`KEYS`], which must be equal.
#[track_caller]
fn common_value(cluster: &Cluster, seed: u64) -> String {
    let values = KEYS.map(|key| cluster.value(STORE, Cf::Default, key).unwrap());
    assert!(values.iter().all(|value| *value == values[0]), "seed {seed}: {values:?}");
    String::from_utf8(values[0].to_vec()).unwrap()
}

/// Starts a split or a merge without waiting for it.
fn change_regions(cluster: &mut Cluster) {
    let key = ["e", "m", "t"][cluster.rng().range(0..3u64) as usize];
    let region = region_of(cluster, key).unwrap();
    if region.range.start == key {
        let target = region_of(cluster, &char::from(key.as_bytes()[0] - 1).to_string()).unwrap();
        cluster.request(STORE, &target, RequestKind::Merge { source: region });
    } else {
        let children = vec![cluster.split_child(&region, key)];
        cluster.request(STORE, &region, RequestKind::Split { children });
    }
}

#[test]
fn write_is_atomic_across_splits_merges_and_crashes() {
    let mut written = 0;
    let mut rejected = 0;
    let mut survived = 0;
    let mut lost = 0;

    for seed in 0..40 {
        let mut cluster = two_regions(seed);
        for number in 1..=20 {
            let before = common_value(&cluster, seed);
            let value = number.to_string();
            let run_briefly = |cluster: &mut Cluster| {
                for _ in 0..cluster.rng().range(0..12u64) {
                    cluster.random_step();
                }
            };

            // Race the write with splits and merges, and crash in every second round.
            change_regions(&mut cluster);
            run_briefly(&mut cluster);
            let token = write_all(&mut cluster, &value);
            change_regions(&mut cluster);
            run_briefly(&mut cluster);
            if number % 2 == 0 {
                cluster.crash(STORE);
                cluster.start(STORE);
            } else {
                cluster.run_until(100, "a response", |it| it.outcomes.contains_key(&token));
            }

            let barrier = cluster.request(STORE, &Region::default(), RequestKind::Barrier);
            // Take single steps, so that the check sees the data just as the barrier returns.
            random_steps_until(&mut cluster, "the barrier returns", |cluster| {
                cluster.outcomes.contains_key(&barrier)
            });
            assert!(matches!(cluster.outcomes[&barrier], Outcome::Accepted), "seed {seed}");
            let after = common_value(&cluster, seed);

            let (expected, count) = match cluster.outcomes.get(&token) {
                Some(Outcome::Written(_)) => (value, &mut written),
                Some(Outcome::Error(
                    RegionError::EpochNotMatch { .. } | RegionError::RegionNotFound { .. },
                )) => (before, &mut rejected),
                None if after == value => (value, &mut survived),
                None => (before, &mut lost),
                other => panic!("seed {seed}: unexpected outcome {other:?}"),
            };
            assert_eq!(after, expected, "seed {seed}");
            *count += 1;
        }
    }

    let counts = [written, rejected, survived, lost];
    assert!(counts.iter().all(|count| *count > 0), "an outcome was never reached: {counts:?}");
}

#[test]
fn full_disk_rejects_the_whole_write() {
    let mut cluster = two_regions(1);
    cluster.input(STORE, Input::DiskSpace(DiskSpace::Low));
    let token = write_all(&mut cluster, "1");
    assert!(matches!(outcome(&mut cluster, token), Outcome::Error(RegionError::DiskFull { .. })));
    assert_eq!(common_value(&cluster, 1), "0");
}

#[test]
fn writes_wait_for_the_limit_on_uncommitted_bytes() {
    let mut config = config();
    config.core.max_uncommitted_bytes = 2 << 20;
    let mut cluster = Cluster::new(1, 1, 1, config);
    ticks(&mut cluster, 3);
    let values = ["1", "2", "3"].map(|digit| digit.repeat(200 << 10));
    for token in values.each_ref().map(|value| write_all(&mut cluster, value)) {
        assert!(matches!(outcome(&mut cluster, token), Outcome::Written(_)));
    }
    let token = write_all(&mut cluster, &"4".repeat(300 << 10));
    let rejected = outcome(&mut cluster, token);
    assert!(matches!(rejected, Outcome::Error(RegionError::RaftEntryTooLarge { .. })));
    assert!(common_value(&cluster, 1) == values[2]);
}

#[test]
fn replicated_regions_reject_atomic_writes_and_barriers() {
    let mut cluster = Cluster::new(1, 3, 3, config());
    must_put(&mut cluster, "a", "0");
    let write = write_all(&mut cluster, "1");
    let barrier = cluster.request(STORE, &Region::default(), RequestKind::Barrier);
    for token in [write, barrier] {
        let outcome = outcome(&mut cluster, token);
        assert!(matches!(outcome, Outcome::Error(RegionError::Invalid { .. })), "{outcome:?}");
    }
}
