//! Tests of a full or hanging disk.

use runtime::sim::SimFs;

use super::{
    faults::{DIR, Machine},
    *,
};
use crate::write_buffer::WriteBuffer;

#[test]
fn flush_that_runs_out_of_space_at_any_byte_leaves_no_file() {
    let mut machine =
        Machine::with_options(Options { sst_bytes: 512, block_bytes: 128, ..options() });
    machine.put(0..60);
    let used = machine.fs.used_bytes();
    for free in (0..).step_by(53) {
        machine.leave_free(free);
        match machine.engine.sync() {
            Err(Error::DiskFull { .. }) => assert_eq!(machine.fs.used_bytes(), used),
            Err(error) => panic!("{error}"),
            Ok(()) => break,
        }
    }
    machine.lose_power();
    machine.check();
}

#[test]
fn deletions_free_a_disk_without_a_free_byte() {
    for is_range in [true, false] {
        let mut machine = Machine::new();
        machine.put_and_sync(0..2_000);
        machine.leave_free(0);
        machine.restart();
        machine.put(0..2_000);
        assert!(matches!(machine.engine.sync(), Err(Error::DiskFull { .. })));
        assert!(machine.engine.would_block(0));

        if is_range {
            machine.delete_range(&range(10..2_000));
        } else {
            machine.delete(10..2_000);
        }
        machine.settle();
        assert!(machine.engine.statistics().disk_bytes < 10_000);
        assert!(!machine.engine.would_block(0));
        machine.lose_power();
        machine.check();
    }
}

fn large_batch(numbers: Range<u64>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for number in numbers {
        batch.put(CF, key(number), vec![1; 64 << 10]);
    }
    batch
}

#[test]
fn reserves_stop_a_flush_but_not_the_removal_of_garbage() {
    let mut machine = Machine::with_options(Options { sst_bytes: 16 << 20, ..options() });
    machine.engine.write(large_batch(0..100)).unwrap();
    machine.leave_free(101 << 16);
    assert!(matches!(machine.engine.sync(), Err(Error::DiskFull { .. })));

    machine.leave_free(150 << 16);
    machine.engine.sync().unwrap();
    machine.delete((0..100).filter(|number| number % 4 > 0));
    machine.settle();
    assert!(machine.engine.statistics().disk_bytes < 30 << 16);
}

fn open_with_threads(fs: &SimFs) -> WriteBuffer {
    fs.set_capacity(Some(32 << 20));
    let env = Environment { fs: Arc::new(fs.clone()), ..Environment::real() };
    let lsm = Lsm::open(&env, Path::new(DIR), &Options { worker_threads: 1, ..options() }).unwrap();
    WriteBuffer::new(env, Arc::new(lsm), Path::new(DIR), 256 << 10, 0).unwrap()
}

#[test]
fn writers_wait_with_bounded_memory_until_space_returns_or_shutdown() {
    for shuts_down in [false, true] {
        let fs = SimFs::new();
        let engine = open_with_threads(&fs);
        fs.set_capacity(Some(fs.used_bytes()));
        engine.write(large_batch(0..1)).unwrap();

        std::thread::scope(|scope| {
            let syncer = scope.spawn(|| engine.sync());
            let writer =
                scope.spawn(|| (1..40).try_for_each(|n| engine.write(large_batch(n..n + 1))));
            eventually_blocking(
                "the writer stalls",
                || engine.statistics().stalls.count,
                |count| *count > 0,
            );
            let operations = fs.operations();
            eventually_blocking(
                "the flush is retried",
                || fs.operations(),
                |now| *now > operations + 30,
            );
            let memory_bytes = engine.statistics().memory_bytes;
            engine.delete_range(CF, &range(0..1)).unwrap();

            if shuts_down {
                engine.stop_waiting();
            } else {
                fs.set_capacity(None);
            }
            assert!(memory_bytes < 1 << 20);
            assert_eq!(writer.join().unwrap().is_err(), shuts_down);
            assert_eq!(syncer.join().unwrap().is_err(), shuts_down);
        });
        engine.check_poison().unwrap();
    }
}

#[test]
fn hanging_ingestion_blocks_no_call_of_the_raft_thread() {
    let fs = SimFs::new();
    let engine = open_with_threads(&fs);
    engine.stage("s").unwrap().unwrap().finish().unwrap();
    fs.hold_syncs();

    std::thread::scope(|scope| {
        scope.spawn(|| engine.ingest("s", &[(CF, range(100..200))]).unwrap());
        fs.wait_for_held_sync();
        while !engine.would_block(64 << 10) {
            engine.write(large_batch(0..1)).unwrap();
        }
        engine.reclaim_space();
        let found = (
            engine.snapshot().is_ok(),
            engine.progress().durable,
            engine.headroom() > 0,
            engine.statistics().stalls.count,
            engine.corrupt_ranges(),
        );
        fs.release_syncs();
        assert_eq!(found, (true, 0, true, 0, Vec::new()));
    });
}
