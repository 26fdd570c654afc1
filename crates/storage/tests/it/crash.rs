//! Crash tests. After a crash, the data must contain every acknowledged write and nothing that was
//! never proposed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use engine::MemoryEngine;
use runtime::{Rng, sim::SimFs};
use storage::{Proposal, StorageOptions, Swapped};
use testkit::eventually_blocking;
use types::{ApiMode, Bytes, RequestContext};

use crate::support::{Store, bytes, pair};

/// The expected contents of the store.
type State = BTreeMap<Bytes, Bytes>;

enum Write {
    Done(Proposal<()>),
    Swapped(Proposal<Swapped>),
}

impl Write {
    /// Proposes a random write and applies it to the model `state`.
    fn propose(store: &Store, ctx: &RequestContext, state: &mut State, rng: &mut Rng) -> Write {
        let key = bytes(["a", "b", "c", "d"][rng.range(0..4) as usize]);
        let text = rng.range(0..1000).to_string();
        let value = bytes(&text);

        match rng.range(0..4) {
            0 => {
                state.remove(&key);
                Write::Done(store.storage.raw_delete(ctx, "", key))
            }
            1 => {
                let current = state.get(&key).cloned();
                let expected = if rng.chance(0.7) { current.clone() } else { Some(bytes("never")) };
                if current == expected {
                    state.insert(key.clone(), value.clone());
                }
                let new = Some(value);
                let storage = &store.storage;
                Write::Swapped(storage.raw_compare_and_swap(ctx, "", key, expected, new, 0))
            }
            2 => {
                // These two keys must be written atomically.
                let pairs = vec![pair("x", &text), pair("y", &text)];
                state.extend(pairs.iter().map(|pair| (pair.key.clone(), pair.value.clone())));
                Write::Done(store.storage.raw_batch_put(ctx, "", pairs, &[]))
            }
            _ => {
                state.insert(key.clone(), value.clone());
                Write::Done(store.storage.raw_put(ctx, "", key, value, 0))
            }
        }
    }

    /// Waits for the write and returns whether it was acknowledged.
    fn wait(self) -> bool {
        match self {
            Write::Done(proposal) => proposal.wait().is_ok(),
            Write::Swapped(proposal) => proposal.wait().is_ok(),
        }
    }
}

/// Each round loses power at a random one of its first `OPERATIONS` disk operations.
const OPERATIONS: u64 = 40;

/// Proposes batches of random writes until a simulated power loss, then restarts the store and
/// checks its data. Returns the number of acknowledged writes.
fn run_round(seed: u64) -> usize {
    let mut rng = Rng::new(seed);
    let engine = MemoryEngine::with_journal();
    let store = Store::with(ApiMode::V1, Arc::new(engine.clone()), StorageOptions::default());
    let ctx = store.context(b"k");
    store.disk.cut_power_after(rng.range(0..OPERATIONS));

    // The expected state after each command.
    let mut states = vec![State::new()];
    let mut acknowledged = 0;
    let mut has_lost_power = false;
    while !has_lost_power {
        let writes: Vec<Write> = (0..rng.range(1..8))
            .map(|_| {
                let mut state = states[states.len() - 1].clone();
                let write = Write::propose(&store, &ctx, &mut state, &mut rng);
                states.push(state);
                write
            })
            .collect();
        for write in writes {
            if write.wait() { acknowledged += 1 } else { has_lost_power = true }
        }
    }

    store.storage.shutdown();
    let found = restart(&store, engine.crash(&mut rng), store.disk.crash(&mut rng));
    let found: State = found.all().into_iter().map(|pair| (pair.key, pair.value)).collect();
    assert!(
        states[acknowledged..].contains(&found),
        "seed {seed}: {acknowledged} of {} commands were acknowledged, found {found:?}",
        states.len() - 1
    );
    acknowledged
}

/// Restarts the store from a crashed engine and disk.
fn restart(store: &Store, engine: MemoryEngine, disk: SimFs) -> Store {
    Store::open(Arc::new(engine), disk, store.clock.clone(), StorageOptions::default())
}

#[test]
fn acknowledged_writes_survive_power_loss_at_any_step() {
    let acknowledged: usize = (0..200).map(run_round).sum();
    assert!(acknowledged > 1000, "only {acknowledged} commands were acknowledged");
}

#[test]
fn concurrent_acknowledged_writes_survive_crash() {
    const WRITERS: usize = 4;
    const CRASHES: usize = 60;

    let engine = MemoryEngine::with_journal();
    let store = Store::with(ApiMode::V1, Arc::new(engine.clone()), StorageOptions::default());
    let acknowledged: [AtomicU64; WRITERS] = Default::default();
    let stop = AtomicBool::new(false);
    let mut rng = Rng::new(3);
    let images = std::thread::scope(|scope| {
        for (writer, acknowledged) in acknowledged.iter().enumerate() {
            let store = &store;
            let stop = &stop;
            scope.spawn(move || {
                let key = bytes(&format!("writer {writer}"));
                let ctx = store.context(&key);
                for n in 1_u64.. {
                    let value = Bytes::copy_from_slice(&n.to_be_bytes());
                    store.storage.raw_put(&ctx, "", key.clone(), value, 0).wait().unwrap();
                    acknowledged.store(n, Ordering::SeqCst);
                    if stop.load(Ordering::SeqCst) {
                        break;
                    }
                }
            });
        }

        let images: Vec<_> = (0..CRASHES)
            .map(|round| {
                // Let at least one writer make progress before each crash.
                wait_for_progress(&acknowledged, round as u64);

                let before = acknowledged.each_ref().map(|n| n.load(Ordering::SeqCst));
                let seen: [u64; WRITERS] =
                    std::array::from_fn(|writer| stored_number(&store, writer));
                // Take the engine's crash image first, so that it is never ahead of the Raft log's
                // crash image.
                (engine.crash(&mut rng), store.disk.crash(&mut rng), before, seen)
            })
            .collect();
        stop.store(true, Ordering::SeqCst);
        images
    });

    for (engine, disk, before, seen) in images {
        let found = restart(&store, engine, disk);
        for writer in 0..WRITERS {
            let before = before[writer];
            let seen = seen[writer];
            let recovered = stored_number(&found, writer);
            assert!(
                before <= recovered,
                "writer {writer}: value {before} was acknowledged, but value {recovered} was \
                 recovered"
            );
            assert!(
                seen <= recovered,
                "writer {writer}: value {seen} was read, but value {recovered} was recovered"
            );
        }
    }
}

/// Waits until a writer has had a number above `target` acknowledged. Spins before it sleeps, so
/// that the crashes follow each other closely.
fn wait_for_progress(acknowledged: &[AtomicU64], target: u64) {
    let has_progressed = || acknowledged.iter().any(|n| n.load(Ordering::SeqCst) > target);
    for _ in 0..10_000 {
        if has_progressed() {
            return;
        }
        std::thread::yield_now();
    }
    eventually_blocking("a writer makes progress", has_progressed, |&done| done);
}

/// Returns the last number that a writer has stored.
fn stored_number(store: &Store, writer: usize) -> u64 {
    let value = store.get(&format!("writer {writer}"));
    value.map_or(0, |value| u64::from_be_bytes(value[..].try_into().unwrap()))
}
