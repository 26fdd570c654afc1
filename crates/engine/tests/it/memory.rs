//! Tests for the memory engine's simulated crashes and injected failures. All tests are seeded and
//! deterministic.

use std::{collections::BTreeMap, io, sync::Arc};

use engine::{ColumnFamily, Engine, Error, MemoryEngine, Op, WriteBatch, contract::disk};
use runtime::Rng;
use types::{ErrorClass, KeyRange};

type Model = BTreeMap<(ColumnFamily, Vec<u8>), Vec<u8>>;

fn random_batch(rng: &mut Rng) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for _ in 0..rng.range(1..6) {
        let cf = ColumnFamily::ALL[rng.range(0..4) as usize];
        let key = vec![rng.range(0..40) as u8];
        if rng.chance(0.7) {
            batch.put(cf, key, rng.u64().to_be_bytes().to_vec());
        } else {
            batch.delete(cf, key);
        }
    }
    batch
}

fn apply(model: &mut Model, batch: &WriteBatch) {
    for op in batch.ops() {
        match op {
            Op::Put(cf, key, value) => drop(model.insert((*cf, key.to_vec()), value.to_vec())),
            Op::Delete(cf, key) => drop(model.remove(&(*cf, key.to_vec()))),
            Op::DeleteRange(..) => unreachable!("random batches have no range deletions"),
        }
    }
}

fn contents(engine: &MemoryEngine) -> Model {
    let snapshot = engine.snapshot().unwrap();
    let mut out = Model::new();
    for cf in ColumnFamily::ALL {
        let mut iter = snapshot.iter(cf, &KeyRange::all()).unwrap();
        let mut more = iter.seek_to_first().unwrap();
        while more {
            out.insert((cf, iter.key().to_vec()), iter.value().to_vec());
            more = iter.next().unwrap();
        }
    }
    out
}

/// Crashes the engine repeatedly. Each crash must preserve a prefix of the writes made since the
/// previous crash, including all synced or flushed writes. The test also checks that all three
/// outcomes occur: none, some or all of the unsynced writes survive.
#[test]
fn crash_keeps_prefix_with_all_synced_writes() {
    let mut outcome_counts = [0_u32; 3];
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut engine = MemoryEngine::with_journal();
        // The states that a crash may leave. The first is the durable state as of the last sync,
        // and each later entry is the state after one more batch.
        let mut states = vec![Model::new()];
        for _ in 0..120 {
            match rng.range(0..12) {
                0 => {
                    engine.sync().unwrap();
                    states.drain(..states.len() - 1);
                }
                1 if rng.chance(0.3) => {
                    engine.flush().unwrap();
                    states.drain(..states.len() - 1);
                }
                2 => {
                    let before = contents(&engine);
                    let found = engine.crash(&mut rng);
                    assert_eq!(
                        contents(&engine),
                        before,
                        "crash() must not modify the original engine"
                    );

                    let state = contents(&found);
                    let index = states.iter().rposition(|known| *known == state);
                    let index = index.unwrap_or_else(|| {
                        panic!("seed {seed}: recovered state is not a prefix of the writes")
                    });
                    outcome_counts
                        [if index == states.len() - 1 { 2 } else { usize::from(index > 0) }] += 1;
                    assert_eq!(found.unsynced(), 0, "recovered data must be durable");
                    engine = found;
                    states = vec![state];
                }
                _ => {
                    let batch = random_batch(&mut rng);
                    let mut state = states.last().unwrap().clone();
                    apply(&mut state, &batch);
                    engine.write(batch).unwrap();
                    states.push(state);
                }
            }
        }
        assert_eq!(&contents(&engine), states.last().unwrap());
    }

    assert!(
        outcome_counts.iter().all(|n| *n > 200),
        "too few crashes kept none, some or all unsynced writes: {outcome_counts:?}"
    );
}

/// The same writes and the same seed must produce the same state after a crash.
#[test]
fn crashes_are_reproducible() {
    let run = |seed| {
        let mut rng = Rng::new(seed);
        let engine = MemoryEngine::with_journal();
        for _ in 0..50 {
            engine.write(random_batch(&mut rng)).unwrap();
        }
        contents(&engine.crash(&mut rng))
    };
    assert!((0..20).all(|seed| run(seed) == run(seed)));
    assert_ne!(run(1), run(2));
}

#[test]
fn failed_sync_poisons_engine() {
    for kind in [io::ErrorKind::Other, io::ErrorKind::StorageFull] {
        let engine = MemoryEngine::with_journal();
        disk::write_numbered(&engine, 0).unwrap();
        engine.sync().unwrap();
        disk::write_numbered(&engine, 1).unwrap();

        engine.fail_next_sync(kind);
        let old = engine.snapshot().unwrap();
        let error = engine.sync().unwrap_err();
        assert_eq!(error.class(), ErrorClass::Fatal, "{error}");
        disk::assert_poisoned(&engine);
        assert!(matches!(old.get(ColumnFamily::Default, b"k"), Err(Error::Poisoned { .. })));

        let counts: Vec<u32> = (0..20)
            .map(|seed| disk::count_numbered(&engine.crash(&mut Rng::new(seed))).unwrap())
            .collect();
        assert!(
            counts.contains(&1) && counts.contains(&2),
            "the unsynced batch should survive only some crashes: {counts:?}"
        );
    }
}

#[test]
fn failed_write_poisons_engine_and_is_not_applied() {
    let engine = MemoryEngine::with_journal();
    disk::write_numbered(&engine, 0).unwrap();
    engine.fail_next_write(io::ErrorKind::Other);
    assert!(matches!(disk::write_numbered(&engine, 1), Err(Error::Io { .. })));
    disk::assert_poisoned(&engine);
    assert!(
        (0..20).all(|seed| disk::count_numbered(&engine.crash(&mut Rng::new(seed))).unwrap() <= 1)
    );
}

#[test]
fn corrupt_read_poisons_engine() {
    let engine: Arc<MemoryEngine> = Arc::new(MemoryEngine::new());
    disk::write_numbered(&*engine, 0).unwrap();
    let snapshot = engine.snapshot().unwrap();
    let mut iter = snapshot.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
    assert!(iter.seek_to_first().unwrap());
    engine.corrupt_next_read();
    assert!(
        matches!(iter.next(), Err(Error::Corrupt { .. })),
        "corruption must be an error, not the end of the range"
    );
    assert!(!iter.valid());
    disk::assert_poisoned(&*engine);
    assert!(matches!(snapshot.get(ColumnFamily::Default, b"k"), Err(Error::Poisoned { .. })));
}
