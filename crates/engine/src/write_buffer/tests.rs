//! Tests for the write buffer, backed by a memory engine that can simulate crashes and failures.

use std::io::ErrorKind;

use runtime::Rng;
use testkit::eventually_blocking;

use super::*;
use crate::MemoryEngine;

fn buffered(engine: &MemoryEngine, bytes: u64) -> WriteBuffer {
    WriteBuffer::new(Environment::real(), Arc::new(engine.clone()), Path::new("/"), bytes, 1 << 20)
        .unwrap()
}

fn put(engine: &dyn Engine, number: u64) -> Result<()> {
    let mut batch = WriteBatch::new();
    for cf in ColumnFamily::ALL {
        // Reuse seven keys, so that most writes are overwrites.
        batch.put(cf, (number % 7).to_be_bytes().to_vec(), number.to_be_bytes().to_vec());
    }
    batch.put(ColumnFamily::Meta, "last", number.to_be_bytes().to_vec());
    engine.write(batch)
}

/// Returns the number of the last batch that the engine holds. Panics unless the engine's contents
/// are exactly the result of applying batches 1 to that number.
fn last(engine: &dyn Engine) -> u64 {
    let snapshot = engine.snapshot().unwrap();
    let number = |key: &[u8]| {
        let value = snapshot.get(ColumnFamily::Meta, key).unwrap()?;
        Some(u64::from_be_bytes(value[..].try_into().unwrap()))
    };
    let last = number(b"last").unwrap_or(0);
    for key in 0..7_u64 {
        let newest = (1..=last).rev().find(|number| number % 7 == key);
        assert_eq!(number(&key.to_be_bytes()), newest, "state does not match batch {last}");
    }
    last
}

#[test]
fn write_through_overtakes_a_drain_and_survives_it() {
    let backing = MemoryEngine::with_journal();
    let engine = buffered(&backing, 1 << 20);
    let write_through = |value: &'static str| {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Meta, "bound", value);
        engine.write_through(batch).unwrap();
    };
    let bound = |engine: &dyn Engine| {
        engine.snapshot().unwrap().get(ColumnFamily::Meta, b"bound").unwrap().unwrap()
    };

    write_through("old");
    assert_eq!(engine.progress().durable, engine.progress().written);
    assert_eq!(bound(&engine), "old");
    put(&engine, 1).unwrap();

    let mut drain = engine.core.lock_keys().unwrap();
    engine.core.freeze(&mut drain).unwrap();
    write_through("new");
    assert_eq!((last(&backing), bound(&engine)), (0, "new".into()));
    assert!(engine.progress().durable < engine.progress().written);

    engine.core.write_frozen(&mut drain).unwrap();
    assert_eq!((last(&backing), bound(&backing)), (1, "new".into()));
    assert_eq!(bound(&backing.crash(&mut Rng::new(1))), "new");
}

#[test]
fn write_to_full_buffer_counts_as_stall() {
    let engine = buffered(&MemoryEngine::new(), 1);
    let drain_guard = engine.core.lock_keys();
    put(&engine, 1).unwrap();
    assert_eq!(engine.statistics().stalls, Stalls::default());
    std::thread::scope(|scope| {
        scope.spawn(|| put(&engine, 2).unwrap());
        eventually_blocking(
            "the write stalls",
            || engine.statistics().stalls.count,
            |count| *count > 0,
        );
        drop(drain_guard);
    });
    let Stalls { count, total, longest } = engine.statistics().stalls;
    assert!(count == 1 && total == longest && !total.is_zero());
}

#[test]
fn status_checks_do_not_wait_for_large_batch() {
    let engine = buffered(&MemoryEngine::new(), 1 << 10);
    let _drain_guard = engine.core.lock_keys();
    let size = || engine.approximate_size(ColumnFamily::Default, &KeyRange::all()).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..=LARGE_BATCH_OPS {
        batch.put(ColumnFamily::Default, number.to_string(), "value");
    }

    std::thread::scope(|scope| {
        // The batch stops at its first key, with the writer lock held.
        let _cache_guard = engine.core.rows.lock_all();
        scope.spawn(|| engine.write(batch).unwrap());
        let has_started = || engine.core.writer_copy.load().is_some();
        eventually_blocking("the batch starts", has_started, |started| *started);

        let checks = scope.spawn(|| {
            assert!(engine.would_block(1), "the batch fills the buffer");
            assert!(!engine.is_waiting_for_space());
            assert_eq!(engine.corrupt_ranges(), []);
            assert_eq!((size(), engine.headroom()), (0, 0));
        });
        eventually_blocking("the checks return", || checks.is_finished(), |done| *done);
    });

    assert!(size() > 0 && engine.headroom() > 0, "the status is stale after the batch");
}

#[test]
fn oversized_batch_is_written_through() {
    let disk = MemoryEngine::new();
    let engine = buffered(&disk, 1 << 20);
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Default, "key", vec![0; WRITE_THROUGH_BYTES]);
    engine.write(batch).unwrap();
    assert_eq!((engine.core.writer().buffered_bytes(), disk.statistics().batches), (0, 1));
}

#[test]
fn crash_keeps_prefix_with_all_synced_writes() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let disk = MemoryEngine::with_journal();
        // With the two smaller buffer sizes, the buffer fills up, so the background thread drains
        // some of the writes between syncs.
        let engine = buffered(&disk, [1, 5_000, 1 << 20][seed as usize % 3]);

        let mut synced = 0;
        for number in 1..200 {
            put(&engine, number).unwrap();
            assert_eq!(last(&engine), number);
            if rng.chance(0.05) {
                engine.sync().unwrap();
                synced = number;
            }
            if rng.chance(0.1) {
                let found = last(&disk.crash(&mut rng));
                assert!(
                    (synced..=number).contains(&found),
                    "recovered batch {found}, expected {synced}..={number}"
                );
            }
        }

        drop(engine);
        assert_eq!(last(&disk), 199, "dropping the buffer must drain all writes");
    }
}

#[test]
fn deleted_locks_never_reach_backing_engine() {
    let disk = MemoryEngine::with_journal();
    let engine = buffered(&disk, 1 << 20);
    let write = |locks: &[(&'static str, bool)]| {
        let mut batch = WriteBatch::new();
        for &(key, is_locked) in locks {
            if is_locked {
                batch.put(ColumnFamily::Lock, key, "lock")
            } else {
                batch.delete(ColumnFamily::Lock, key)
            }
        }
        engine.write(batch).unwrap();
    };
    let locks = |engine: &dyn Engine| {
        let mut iter =
            engine.snapshot().unwrap().iter(ColumnFamily::Lock, &KeyRange::all()).unwrap();
        let mut more = iter.seek_to_first().unwrap();
        let mut found = Vec::new();
        while more {
            found.push(iter.key_bytes());
            more = iter.next().unwrap();
        }
        found
    };

    write(&[("a", true), ("b", true), ("c", true)]);
    write(&[("a", false), ("a", true), ("b", false)]);
    write(&[("a", false)]);
    assert_eq!(
        engine.core.writer().newest.changes[ColumnFamily::Lock].bytes(),
        5,
        "only key c and its value should be buffered"
    );
    engine.sync().unwrap();
    assert_eq!(locks(&disk), ["c"]);

    // Lock "c" is now in the backing engine, so its deletion must be written there too. This must
    // hold even if the lock is deleted, rewritten and deleted again within the buffer.
    write(&[("c", false), ("d", true)]);
    write(&[("c", true), ("d", false)]);
    write(&[("c", false)]);
    assert_eq!(locks(&engine), Vec::<Bytes>::new());
    engine.sync().unwrap();
    assert_eq!(locks(&disk), Vec::<Bytes>::new());
}

#[test]
fn idle_buffer_is_drained() {
    let disk = MemoryEngine::new();
    let engine = buffered(&disk, 1 << 30);
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Default, "key", vec![0; IDLE_FLUSH_BYTES_MIN]);
    engine.write(batch).unwrap();
    let found = || disk.snapshot().unwrap().get(ColumnFamily::Default, b"key").unwrap();
    eventually_blocking("the buffer is drained", found, Option::is_some);
}

#[test]
fn busy_buffer_postpones_the_flush_of_deleted_keys() {
    let checks_until_flush = |bytes_per_check: usize| {
        let clock = Arc::new(runtime::sim::SimClock::new(Duration::ZERO));
        let env = Environment { clock: clock.clone(), has_threads: false, ..Environment::real() };
        let disk = Arc::new(MemoryEngine::new());
        let engine = WriteBuffer::new(env, disk, Path::new("/"), 1 << 30, 1 << 20).unwrap();

        (0..100).find(|_| {
            let mut batch = WriteBatch::new();
            batch.delete(ColumnFamily::Default, "old");
            batch.put(ColumnFamily::Default, "new", vec![0; bytes_per_check]);
            engine.write(batch).unwrap();

            clock.advance(Duration::from_secs(5));
            while engine.step().unwrap() {}
            engine.core.writer().unflushed == 0
        })
    };

    assert_eq!(checks_until_flush(10), Some(1));
    assert_eq!(checks_until_flush(drain::BUSY_BYTES), Some(1 + drain::POSTPONEMENTS_MAX));
}

#[test]
fn backing_engine_failure_poisons_buffer() {
    let disk = MemoryEngine::with_journal();
    let engine = buffered(&disk, 1_000);
    disk.fail_next_write(ErrorKind::Other);
    // The background thread hits the failure when it writes the buffer to the backing engine. A
    // later write reports the error, at the latest when the buffer is full.
    let rejected = (1..1_000).find_map(|number| put(&engine, number).err());
    assert!(matches!(rejected, Some(Error::Poisoned { .. })), "{rejected:?}");
    assert!(engine.sync().is_err() && engine.snapshot().is_err());
}

fn write_keys(engine: &dyn Engine, count: u8) {
    let mut batch = WriteBatch::new();
    for number in 0..count {
        batch.put(ColumnFamily::Default, vec![number], "value");
    }
    engine.write(batch).unwrap();
}

#[test]
fn large_range_is_drained_as_one_record() {
    let disk = MemoryEngine::new();
    let engine = buffered(&disk, 1 << 20);
    write_keys(&engine, 200);
    engine.sync().unwrap();
    let _no_drain = engine.core.lock_keys();
    let range = KeyRange::new(vec![10], vec![190]);
    engine.delete_range(ColumnFamily::Default, &range).unwrap();
    engine.delete_range(ColumnFamily::Default, &KeyRange::new(vec![199], "")).unwrap();
    let cf = ColumnFamily::Default;
    let expected = [Op::DeleteRange(cf, range), Op::Delete(cf, vec![199].into())];
    assert_eq!(drain::batch_of(&engine.core.writer().newest).ops(), expected);
}

#[test]
fn deletion_is_flushed_while_writes_continue() {
    let disk = MemoryEngine::new();
    let engine = buffered(&disk, 1 << 40);
    write_keys(&engine, 1);
    engine.sync().unwrap();
    engine.delete_range(ColumnFamily::Default, &KeyRange::all()).unwrap();
    while disk.snapshot().unwrap().get(ColumnFamily::Default, &[0]).unwrap().is_some() {
        put(&engine, 1).unwrap();
    }
}

#[test]
fn drain_is_only_durable_if_backing_engine_says_so() {
    for (disk, is_durable) in [(MemoryEngine::new(), true), (MemoryEngine::with_journal(), false)] {
        let engine = buffered(&disk, 1 << 20);
        put(&engine, 1).unwrap();
        assert_eq!(engine.progress(), Progress { written: 1, durable: 0 });
        engine.core.drain().unwrap();
        assert_eq!(engine.progress().durable, u64::from(is_durable));
        engine.sync().unwrap();
        assert_eq!(engine.progress(), Progress { written: 1, durable: 1 });
    }
}

#[test]
fn panic_in_the_drain_thread_fails_writes_instead_of_stalling_them() {
    let engine = buffered(&MemoryEngine::new(), 1_000);
    // The drain thread panics when it finds its lock poisoned.
    let lock = &engine.core.lock_keys;
    let poisoned = std::panic::catch_unwind(|| {
        let _guard = lock.lock();
        panic!("injected");
    });
    assert!(poisoned.is_err());

    let error = (0..10_000).find_map(|number| put(&engine, number).err()).unwrap();
    assert!(error.to_string().contains("write-buffer thread panicked"), "{error}");
    assert!(matches!(engine.sync(), Err(Error::Poisoned { .. })));
    assert!(matches!(engine.snapshot(), Err(Error::Poisoned { .. })));
}
