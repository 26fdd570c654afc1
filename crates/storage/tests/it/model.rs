//! Runs random commands against both the store and a model, which is an ordered map with expiry
//! times.
//!
//! Log fsyncs are blocked until the test needs the results, so many commands are applied in one
//! batch. The batching verifies that a compare-and-swap sees earlier commands from its own batch.
//! The model executes commands in the order in which they were proposed.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use proptest::{collection::vec, option, prelude::*};
use runtime::Clock;
use storage::{KvPair, Proposal, RawScan, Swapped};
use types::{ApiMode, Bytes, RequestContext};

use crate::support::Store;

/// The number of distinct keys. It is small so that commands often conflict.
const KEYS: u8 = 12;

#[derive(Clone, Debug)]
enum Action {
    Put {
        key: u8,
        value: u8,
        ttl_s: u64,
    },
    BatchPut {
        pairs: Vec<(u8, u8)>,
        ttl_s: u64,
    },
    Delete {
        key: u8,
    },
    BatchDelete {
        keys: Vec<u8>,
    },
    DeleteRange {
        start: u8,
        len: u8,
    },
    CompareAndSwap {
        key: u8,
        expected: Option<u8>,
        new: Option<u8>,
        ttl_s: u64,
    },
    Destroy {
        start: u8,
        len: u8,
    },
    /// Waits for all proposals, and compares their results and the data with the model.
    Commit,
    Sweep {
        keys_max: usize,
    },
    Advance {
        ms: u64,
    },
    Scan {
        start: u8,
        len: u8,
        limit: usize,
        reverse: bool,
    },
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let key = || 0..KEYS;
    let value = || 0..4_u8;
    let ttl = || prop_oneof![3 => Just(0_u64), 1 => 1..4_u64];
    let action = prop_oneof![
        4 => (key(), value(), ttl()).prop_map(|(key, value, ttl_s)| Action::Put { key, value, ttl_s }),
        1 => (vec((key(), value()), 0..4), ttl()).prop_map(|(pairs, ttl_s)| Action::BatchPut { pairs, ttl_s }),
        2 => key().prop_map(|key| Action::Delete { key }),
        1 => vec(key(), 0..4).prop_map(|keys| Action::BatchDelete { keys }),
        1 => (key(), 1..4_u8).prop_map(|(start, len)| Action::DeleteRange { start, len }),
        6 => (key(), option::of(value()), option::of(value()), ttl())
            .prop_map(|(key, expected, new, ttl_s)| Action::CompareAndSwap { key, expected, new, ttl_s }),
        1 => (key(), 1..4_u8).prop_map(|(start, len)| Action::Destroy { start, len }),
        3 => Just(Action::Commit),
        1 => (1..6_usize).prop_map(|keys_max| Action::Sweep { keys_max }),
        2 => prop_oneof![Just(1), Just(999), Just(1000), Just(2500)].prop_map(|ms| Action::Advance { ms }),
        2 => (key(), 0..KEYS, 0..5_usize, any::<bool>())
            .prop_map(|(start, len, limit, reverse)| Action::Scan { start, len, limit, reverse }),
    ];
    vec(action, 1..120)
}

/// The expected data, which maps keys to values and expiry times.
#[derive(Debug, Default)]
struct Model(BTreeMap<Bytes, (Bytes, Option<u64>)>);

impl Model {
    fn put(&mut self, key: Bytes, value: Bytes, now_ms: u64, ttl_s: u64) {
        self.0.insert(key, (value, (ttl_s != 0).then(|| now_ms + 1000 * ttl_s)));
    }

    fn get(&self, key: &Bytes, now_ms: u64) -> Option<Bytes> {
        self.0
            .get(key)
            .filter(|(_, at)| at.is_none_or(|at| now_ms < at))
            .map(|(value, _)| value.clone())
    }

    fn remove_range(&mut self, start: &Bytes, end: &Bytes) {
        self.0.retain(|key, _| key < start || end <= key);
    }

    fn pairs(&self, start: &Bytes, end: &Bytes, now_ms: u64) -> Vec<KvPair> {
        if end <= start {
            return Vec::new();
        }
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let keys = self.0.range::<Bytes, _>(bounds).map(|(key, _)| key);
        keys.filter_map(|key| Some(KvPair { key: key.clone(), value: self.get(key, now_ms)? }))
            .collect()
    }
}

struct World {
    store: Store,
    model: Model,
    ctx: RequestContext,
    /// The pending proposals. `pending_swaps` pairs each compare-and-swap with its expected result.
    pending_writes: Vec<Proposal<()>>,
    pending_swaps: Vec<(Proposal<Swapped>, Swapped)>,
}

impl World {
    fn new(api: ApiMode) -> World {
        let store = Store::new(api);
        let ctx = store.context(&key(api, 0));
        World {
            store,
            model: Model::default(),
            ctx,
            pending_writes: Vec::new(),
            pending_swaps: Vec::new(),
        }
    }

    fn key(&self, n: u8) -> Bytes {
        key(self.store.api, n)
    }

    fn run(&mut self, action: Action) {
        self.store.block_syncs();
        let now_ms = self.store.clock.wall_ms();
        let storage = self.store.storage.clone();
        let ctx = self.ctx;
        // API mode v1 does not support TTLs.
        let ttl = |ttl_s: u64| if self.store.api.has_ttl() { ttl_s } else { 0 };

        match action {
            Action::Put { key, value, ttl_s } => {
                let key = self.key(key);
                let value = value_bytes(value);
                let ttl_s = ttl(ttl_s);
                self.model.put(key.clone(), value.clone(), now_ms, ttl_s);
                self.pending_writes.push(storage.raw_put(&ctx, "", key, value, ttl_s));
            }
            Action::BatchPut { pairs, ttl_s } => {
                let ttl_s = ttl(ttl_s);
                let pairs: Vec<KvPair> = pairs
                    .into_iter()
                    .map(|(k, v)| KvPair { key: self.key(k), value: value_bytes(v) })
                    .collect();
                for KvPair { key, value } in &pairs {
                    self.model.put(key.clone(), value.clone(), now_ms, ttl_s);
                }
                self.pending_writes.push(storage.raw_batch_put(&ctx, "", pairs, &[ttl_s]));
            }
            Action::Delete { key } => {
                let key = self.key(key);
                self.model.0.remove(&key);
                self.pending_writes.push(storage.raw_delete(&ctx, "", key));
            }
            Action::BatchDelete { keys } => {
                let keys: Vec<Bytes> = keys.into_iter().map(|key| self.key(key)).collect();
                self.model.0.retain(|key, _| !keys.contains(key));
                self.pending_writes.push(storage.raw_batch_delete(&ctx, "", keys));
            }
            Action::DeleteRange { start, len } => {
                let (start, end) = (self.key(start), self.key(start + len));
                self.model.remove_range(&start, &end);
                self.pending_writes.push(storage.raw_delete_range(&ctx, "", start, end));
            }
            Action::Destroy { start, len } => {
                // Destroying a range bypasses the Raft log, so wait for the pending writes first.
                self.commit();
                let (start, end) = (self.key(start), self.key(start + len));
                self.model.remove_range(&start, &end);
                storage.unsafe_destroy_range(start, end).wait().unwrap();
            }
            Action::CompareAndSwap { key, expected, new, ttl_s } => {
                let key = self.key(key);
                let expected = expected.map(value_bytes);
                let new = new.map(value_bytes);
                let ttl_s = ttl(ttl_s);

                let previous = self.model.get(&key, now_ms);
                let succeeded = previous == expected;
                match &new {
                    Some(new) if succeeded => {
                        self.model.put(key.clone(), new.clone(), now_ms, ttl_s)
                    }
                    None if succeeded => drop(self.model.0.remove(&key)),
                    _ => {}
                }

                let proposal = storage.raw_compare_and_swap(&ctx, "", key, expected, new, ttl_s);
                self.pending_swaps.push((proposal, Swapped { succeeded, previous }));
            }
            Action::Commit => self.commit(),
            Action::Sweep { keys_max } => {
                // A sweep only deletes expired keys, so it must not change the visible data.
                let before = self.model.pairs(&self.key(0), &self.key(KEYS), now_ms);
                self.store.release_and_wait(storage.sweep_expired(keys_max)).unwrap();
                self.commit();
                assert_eq!(self.model.pairs(&self.key(0), &self.key(KEYS), now_ms), before);
            }
            Action::Advance { ms } => {
                // Views read the clock, so check the pending results before advancing it.
                self.commit();
                self.store.clock.advance(Duration::from_millis(ms));
            }
            Action::Scan { start, len, limit, reverse } => {
                self.commit();
                let lower = self.key(start);
                let upper = self.key(start.saturating_add(len).min(KEYS));
                let mut expected = self.model.pairs(&lower, &upper, now_ms);
                let (start, end) = if reverse { (upper, lower) } else { (lower, upper) };
                if reverse {
                    expected.reverse();
                }
                expected.truncate(limit);

                let scan = RawScan { start, end, limit, reverse, ..RawScan::default() };
                assert_eq!(storage.view().unwrap().raw_scan(&ctx, &scan).unwrap(), expected);
            }
        }
    }

    /// Waits for all pending proposals, and compares their results and all data with the model.
    fn commit(&mut self) {
        for proposal in self.pending_writes.drain(..) {
            self.store.release_and_wait(proposal).unwrap();
        }
        for (proposal, expected) in self.pending_swaps.drain(..) {
            assert_eq!(self.store.release_and_wait(proposal).unwrap(), expected);
        }

        let now_ms = self.store.clock.wall_ms();
        let expected = self.model.pairs(&self.key(0), &self.key(KEYS), now_ms);
        let view = self.store.storage.view().unwrap();
        let (start, end) = (self.key(0), self.key(KEYS));
        let scan = RawScan { start, end, limit: 1000, ..RawScan::default() };
        assert_eq!(view.raw_scan(&self.ctx, &scan).unwrap(), expected);

        for n in 0..KEYS {
            let key = self.key(n);
            assert_eq!(view.raw_get(&self.ctx, "", &key).unwrap(), self.model.get(&key, now_ms));
            if self.store.api.has_ttl() {
                let remaining_ttl = self
                    .model
                    .get(&key, now_ms)
                    .map(|_| self.model.0[&key].1.map_or(0, |at| (at - now_ms).div_ceil(1000)));
                assert_eq!(view.raw_key_ttl(&self.ctx, "", &key).unwrap(), remaining_ttl);
            }
        }
    }
}

fn key(api: ApiMode, n: u8) -> Bytes {
    match api {
        ApiMode::V1 | ApiMode::V1Ttl => Bytes::from(vec![b'k', n]),
        ApiMode::V2 => Bytes::from(vec![b'r', 0, 0, 0, n]),
    }
}

fn value_bytes(value: u8) -> Bytes {
    // 0 maps to the empty value.
    Bytes::from(vec![b'v'; usize::from(value)])
}

fn check(api: ApiMode, actions: Vec<Action>) {
    let mut world = World::new(api);
    for action in actions {
        world.run(action);
    }
    world.commit();
    // A full sweep must leave the visible data unchanged.
    let mut sweeps = 0;
    while !world.store.release_and_wait(world.store.storage.sweep_expired(5)).unwrap().finished {
        sweeps += 1;
        assert!(sweeps < 1000, "the sweep should reach the end of the data");
    }
    world.commit();
}

/// Returns a config that runs the same cases every time, unless `PROPTEST_RNG_SEED` or
/// `PROPTEST_CASES` is set.
fn config() -> ProptestConfig {
    let mut config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    if config.cases == 256 {
        config.cases = 120;
    }
    config
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn v1_behaves_as_the_model(actions in actions()) {
        check(ApiMode::V1, actions);
    }

    #[test]
    fn v1ttl_behaves_as_the_model(actions in actions()) {
        check(ApiMode::V1Ttl, actions);
    }

    #[test]
    fn v2_behaves_as_the_model(actions in actions()) {
        check(ApiMode::V2, actions);
    }
}
