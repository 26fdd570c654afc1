//! Tests for the engine's workarounds for fjall's limitations.

use super::*;
use crate::write_buffer::WriteBuffer;

#[test]
fn empty_column_family_does_not_pin_journals() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 256 << 20, ..Options::default() };
    let engine = FjallEngine::open(dir.path(), &options).unwrap();
    let write = |change: &dyn Fn(&mut WriteBatch)| {
        let mut batch = WriteBatch::new();
        change(&mut batch);
        engine.write(batch).unwrap();
    };
    write(&|batch| batch.put(ColumnFamily::Lock, "k", "lock"));
    write(&|batch| batch.delete(ColumnFamily::Lock, "k"));
    // Write more than fits in one journal.
    for number in 0..70_u8 {
        write(&|batch| batch.put(ColumnFamily::Default, vec![number], vec![number; 1 << 20]));
    }
    let core = &*engine.core;
    // Flush the lock column family, which makes fjall start a new journal. Then compact away its
    // only SST. A column family without SSTs keeps fjall from deleting the old journal, even after
    // the other column families are flushed.
    core.keyspace(ColumnFamily::Lock).rotate_memtable_and_wait().unwrap();
    core.keyspace(ColumnFamily::Lock).major_compact().unwrap();
    assert_eq!(core.keyspace(ColumnFamily::Lock).table_count(), 0);
    core.keyspace(ColumnFamily::Default).rotate_memtable_and_wait().unwrap();
    core.keyspace(ColumnFamily::Meta).rotate_memtable_and_wait().unwrap();
    assert_eq!(core.database.journal_count(), 2, "fjall should not free the old journal by itself");

    write(&|batch| batch.put(ColumnFamily::Default, "one", "more"));
    core.wait_until(|| core.database.journal_count() == 1).unwrap();
}

#[test]
fn one_compaction_removes_all_tombstones() {
    const KEYS: u32 = 10_000;
    const BATCH: usize = 500;
    let dir = tempfile::tempdir().unwrap();
    let options = Options { write_buffer_bytes: 256 << 10, ..Options::default() };
    let fjall = Arc::new(FjallEngine::open(dir.path(), &options).unwrap());
    let engine = WriteBuffer::new(fjall.clone(), dir.path(), &options).unwrap();
    let cfs = [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write];
    let keys: Vec<u32> = (0..KEYS).collect();
    let write = |change: &dyn Fn(&mut WriteBatch, ColumnFamily, Vec<u8>)| {
        for keys in keys.chunks(BATCH) {
            let mut batch = WriteBatch::new();
            for (key, cf) in keys.iter().flat_map(|key| cfs.map(|cf| (key, cf))) {
                change(&mut batch, cf, key.to_be_bytes().to_vec());
            }
            engine.write(batch).unwrap();
        }
    };
    write(&|batch, cf, key| batch.put(cf, key, "value"));
    engine.flush().unwrap();
    // Hold a snapshot while the keys are deleted.
    let before = engine.snapshot().unwrap();
    write(&|batch, cf, key| batch.delete(cf, key));
    drop(before);
    engine.compact().unwrap();
    for cf in cfs {
        let version = ::fjall::AbstractTree::current_version(&fjall.core.keyspace(cf).tree);
        let rows: u64 = version.iter_tables().map(|table| table.metadata.item_count).sum();
        // A few entries may remain, because the engine forces flushes by writing `NOOP_KEY`.
        assert!(rows < 10, "column family {} still has {rows} entries", cf.name());
    }
}

#[test]
fn compaction_waits_for_space_without_blocking_writes() {
    let dir = tempfile::tempdir().unwrap();
    let open = || FjallEngine::open(dir.path(), &Options::default()).unwrap();
    let runs = |engine: &FjallEngine| {
        ::fjall::AbstractTree::l0_run_count(&engine.core.keyspace(ColumnFamily::Default).tree)
    };
    let engine = open();
    engine.core.throttle.set_reserve(u64::MAX);
    for number in 0..8_u8 {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "k", vec![number; 1000]);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }
    engine.core.wait_until(|| 0 < engine.core.database.active_compactions()).unwrap();
    assert!(4 <= runs(&engine));
    // Closing the engine must not block on the paused compaction. Reopening resets the disk space
    // reserve to its default, so the compaction can run.
    drop(engine);
    let engine = open();
    engine.core.wait_until(|| runs(&engine) < 4).unwrap();
    let found = engine.snapshot().unwrap().get(ColumnFamily::Default, b"k").unwrap().unwrap();
    assert_eq!(found, vec![7; 1000]);
}

#[test]
fn write_does_not_stall_without_running_compaction() {
    use ::fjall::AbstractTree;
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), &Options::default()).unwrap();
    let tree = &engine.core.keyspace(ColumnFamily::Default).tree;
    // Fill L0 by flushing the LSM tree directly, which does not request a compaction. In
    // production, L0 can also fill up with no compaction pending. This happens if every compaction
    // request arrives while another compaction is using the next level.
    for _ in 0..=L0_RUNS_MAX {
        tree.insert("k", "old", 0);
        tree.flush_active_memtable(0).unwrap();
    }
    assert!(!engine.core.can_add_l0_run(ColumnFamily::Default));
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Default, "k", "new");
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    engine.core.wait_until(|| engine.core.can_add_l0_run(ColumnFamily::Default)).unwrap();
    assert_eq!(
        engine.snapshot().unwrap().get(ColumnFamily::Default, b"k").unwrap().unwrap(),
        "new"
    );
}

#[test]
fn large_values_keep_l0_run_count_low() {
    const VALUE: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtables_bytes: 3 << 20, ..Options::default() };
    let engine = FjallEngine::open(dir.path(), &options).unwrap();
    let runs = || {
        let tree = &engine.core.keyspace(ColumnFamily::Default).tree;
        ::fjall::AbstractTree::l0_run_count(tree)
    };
    let write = |number: u8| {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "k", vec![number; VALUE]);
        engine.write(batch).unwrap();
    };
    let mut peak = 0;
    for number in 0..40 {
        write(number);
        peak = peak.max(runs());
    }
    assert!(peak <= L0_COMPACTION_TRIGGER + SEALED_MEMTABLES_MAX + 1, "{peak} runs");

    // While compactions are paused for lack of disk space, the memory limit on L0 runs does not
    // apply. Writes must continue until L0 has more than `L0_RUNS_MAX` runs.
    engine.core.throttle.set_reserve(u64::MAX);
    (0..24).for_each(write);
    assert!(L0_COMPACTION_TRIGGER + SEALED_MEMTABLES_MAX + 1 < runs());
}
