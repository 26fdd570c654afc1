//! Tests for the engine's workarounds for fjall's limitations.

use super::*;
use crate::write_buffer::WriteBuffer;

#[test]
fn a_family_without_tables_does_not_hold_back_the_journals() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtable_bytes: 256 << 20, ..Options::default() };
    let engine = FjallEngine::open(dir.path(), &options).unwrap();
    let write = |change: &dyn Fn(&mut WriteBatch)| {
        let mut batch = WriteBatch::new();
        change(&mut batch);
        engine.write(batch).unwrap();
    };
    write(&|batch| batch.put(Family::Lock, "k", "lock"));
    write(&|batch| batch.delete(Family::Lock, "k"));
    // Write more than fits in one journal.
    for number in 0..70_u8 {
        write(&|batch| batch.put(Family::Default, vec![number], vec![number; 1 << 20]));
    }
    let core = &*engine.core;
    // The first flush starts a new journal. Compaction removes the lock column family's only SST
    // before the default column family is flushed.
    core.keyspace(Family::Lock).rotate_memtable_and_wait().unwrap();
    core.keyspace(Family::Lock).major_compact().unwrap();
    assert_eq!(core.keyspace(Family::Lock).table_count(), 0);
    core.keyspace(Family::Default).rotate_memtable_and_wait().unwrap();
    core.keyspace(Family::Meta).rotate_memtable_and_wait().unwrap();
    assert_eq!(core.database.journal_count(), 2, "fjall should not free the old journal by itself");

    write(&|batch| batch.put(Family::Default, "one", "more"));
    core.wait_until(|| core.database.journal_count() == 1).unwrap();
}

#[test]
fn after_one_compaction_no_cursor_passes_removed_keys() {
    const KEYS: u32 = 10_000;
    const BATCH: usize = 500;
    let dir = tempfile::tempdir().unwrap();
    let options = Options { write_buffer_bytes: 256 << 10, ..Options::default() };
    let fjall = Arc::new(FjallEngine::open(dir.path(), &options).unwrap());
    let engine = WriteBuffer::new(fjall.clone(), dir.path(), &options).unwrap();
    let families = [Family::Default, Family::Lock, Family::Write];
    let keys: Vec<u32> = (0..KEYS).collect();
    let write = |change: &dyn Fn(&mut WriteBatch, Family, Vec<u8>)| {
        for keys in keys.chunks(BATCH) {
            let mut batch = WriteBatch::new();
            for (key, family) in keys.iter().flat_map(|key| families.map(|family| (key, family))) {
                change(&mut batch, family, key.to_be_bytes().to_vec());
            }
            engine.write(batch).unwrap();
        }
    };
    write(&|batch, family, key| batch.put(family, key, "value"));
    engine.flush().unwrap();
    // Hold a snapshot while the keys are deleted.
    let before = engine.snapshot().unwrap();
    write(&|batch, family, key| batch.delete(family, key));
    drop(before);
    engine.compact().unwrap();
    for family in families {
        let version = ::fjall::AbstractTree::current_version(&fjall.core.keyspace(family).tree);
        let rows: u64 = version.iter_tables().map(|table| table.metadata.item_count).sum();
        // New SSTs may contain the engine's no-op key.
        assert!(rows < 10, "column family {} still has {rows} entries", family.name());
    }
}

#[test]
fn merges_wait_for_room_and_nobody_waits_for_them() {
    let dir = tempfile::tempdir().unwrap();
    let open = || FjallEngine::open(dir.path(), &Options::default()).unwrap();
    let runs = |engine: &FjallEngine| {
        ::fjall::AbstractTree::l0_run_count(&engine.core.keyspace(Family::Default).tree)
    };
    let engine = open();
    engine.core.merges.leave(u64::MAX);
    for number in 0..8_u8 {
        let mut batch = WriteBatch::new();
        batch.put(Family::Default, "k", vec![number; 1000]);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }
    engine.core.wait_until(|| 0 < engine.core.database.active_compactions()).unwrap();
    assert!(4 <= runs(&engine));
    // Closing must not block either. Reopening restores the default reserve, so the compaction can
    // run.
    drop(engine);
    let engine = open();
    engine.core.wait_until(|| runs(&engine) < 4).unwrap();
    let found = engine.snapshot().unwrap().get(Family::Default, b"k").unwrap().unwrap();
    assert_eq!(found, vec![7; 1000]);
}

#[test]
fn a_writer_does_not_wait_for_a_merge_that_was_never_started() {
    use ::fjall::AbstractTree;
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), &Options::default()).unwrap();
    let tree = &engine.core.keyspace(Family::Default).tree;
    // These flushes do not request a compaction. The same state arises when the requests arrive
    // while another compaction holds the next level.
    for _ in 0..=RUNS_MAX {
        tree.insert("k", "old", 0);
        tree.flush_active_memtable(0).unwrap();
    }
    assert!(!engine.core.runs_are_few(Family::Default));
    let mut batch = WriteBatch::new();
    batch.put(Family::Default, "k", "new");
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    engine.core.wait_until(|| engine.core.runs_are_few(Family::Default)).unwrap();
    assert_eq!(engine.snapshot().unwrap().get(Family::Default, b"k").unwrap().unwrap(), "new");
}

#[test]
fn large_values_are_merged_before_there_are_many_tables_of_them() {
    const VALUE: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let options = Options { memtables_bytes: 3 << 20, ..Options::default() };
    let engine = FjallEngine::open(dir.path(), &options).unwrap();
    let runs = || {
        let tree = &engine.core.keyspace(Family::Default).tree;
        ::fjall::AbstractTree::l0_run_count(tree)
    };
    let write = |number: u8| {
        let mut batch = WriteBatch::new();
        batch.put(Family::Default, "k", vec![number; VALUE]);
        engine.write(batch).unwrap();
    };
    let mut most = 0;
    for number in 0..40 {
        write(number);
        most = most.max(runs());
    }
    assert!(most <= RUNS_MIN + SEALED_MEMTABLES_MAX + 1, "{most} runs");

    // Compactions that are waiting for disk space must not stall writes until L0 nears fjall's own
    // limit.
    engine.core.merges.leave(u64::MAX);
    (0..24).for_each(write);
    assert!(RUNS_MIN + SEALED_MEMTABLES_MAX + 1 < runs());
}
