//! Migrates databases that the fjall library writes during the test, also torn and damaged ones.

use std::{fs, path::PathBuf};

use disk::Error;
use engine::{ColumnFamily, contract::disk::content_end};
use fjall::{AbstractTree, CompressionType, Database, Keyspace, PersistMode};
use runtime::Rng;
use types::Bytes;

use crate::store::{Pairs, Store};

/// A database as the first releases opened it, but without background threads.
struct Fjall {
    database: Database,
    keyspaces: [Keyspace; 4],
}

impl Fjall {
    fn open(store: &Store) -> Fjall {
        let builder = Database::builder(store.engine_path(""))
            .worker_threads_unchecked(0)
            .journal_compression(CompressionType::None);
        let database = builder.open().unwrap();
        let keyspaces =
            ColumnFamily::ALL.map(|cf| database.keyspace(cf.name(), Default::default).unwrap());
        Fjall { database, keyspaces }
    }

    /// Writes a batch that puts the key `number` in each column family.
    fn write(&self, number: u8, value_bytes: usize) {
        let mut batch = self.database.batch().durability(Some(PersistMode::Buffer));
        for keyspace in &self.keyspaces {
            batch.insert(keyspace, [number], vec![number + 1; value_bytes]);
        }
        batch.commit().unwrap();
    }

    fn flush(&self) {
        for keyspace in &self.keyspaces {
            keyspace.tree.flush_active_memtable(0).unwrap();
        }
    }
}

pub(crate) fn read_with_fjall(store: &Store) -> Pairs {
    let fjall = Fjall::open(store);
    let mut pairs = Pairs::new();
    for (cf, keyspace) in ColumnFamily::ALL.into_iter().zip(&fjall.keyspaces) {
        for pair in keyspace.iter() {
            let (key, value) = pair.into_inner().unwrap();
            pairs.insert((cf, key.into()), value.into());
        }
    }
    pairs
}

/// Returns the number of complete batches of [`Fjall::write`] after a migration.
fn count_batches(store: &Store) -> usize {
    let pairs = store.open().unwrap();
    let count = pairs.len() / 4;
    let keys = ColumnFamily::ALL.map(|cf| (0..count as u8).map(move |key| (cf, vec![key].into())));
    assert!(pairs.into_keys().eq(keys.into_iter().flatten()));
    count
}

/// Asserts that the migration fails without changing a file.
fn assert_corrupt(store: &Store, case: &str) {
    let before = store.contents();
    let result = store.migrate();
    assert!(matches!(result, Err(Error::Corrupt { .. })), "{case}: {result:?}");
    assert!(store.contents() == before, "{case}");
}

fn change(path: PathBuf, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[test]
fn random_history_matches_model() {
    for seed in 0..2 {
        let mut rng = Rng::new(seed);
        let mut model = Pairs::new();
        let store = Store::empty();
        let fjall = Fjall::open(&store);

        for _ in 0..600 {
            let cf = ColumnFamily::ALL[rng.range(0..4) as usize];
            let keyspace = &fjall.keyspaces[cf as usize];
            let key = Bytes::from(vec![rng.range(0..30) as u8]);
            let value = Bytes::from(vec![rng.u64() as u8; rng.range(0..2_000) as usize]);
            match rng.range(0..100) {
                0..60 => {
                    keyspace.insert(key.clone(), value.clone()).unwrap();
                    model.insert((cf, key), value);
                }
                60..92 => {
                    keyspace.remove(key.clone()).unwrap();
                    model.remove(&(cf, key));
                }
                92..96 => keyspace.tree.flush_active_memtable(0).unwrap(),
                96..99 => {
                    // A bulk load bypasses the journal, which may hold an older value.
                    let mut ingestion = keyspace.start_ingestion().unwrap();
                    ingestion.write(key.clone(), value.clone()).unwrap();
                    ingestion.finish().unwrap();
                    model.insert((cf, key), value);
                }
                _ => keyspace.major_compact().unwrap(),
            }
        }

        drop(fjall);
        assert!(store.open().unwrap() == model, "seed {seed}");
    }
}

/// Returns a database with three large batches in its journal, and the offsets of their ends.
fn three_batches() -> (Store, [usize; 3]) {
    let store = Store::empty();
    let fjall = Fjall::open(&store);
    for number in 0..3 {
        fjall.write(number, 10_000);
    }
    drop(fjall);
    store.trim_journals();
    let end = content_end(&fs::read(store.engine_path("0.jnl")).unwrap());
    (store, [1, 2, 3].map(|count| end / 3 * count))
}

#[test]
fn torn_journal_keeps_its_complete_batches() {
    let (original, ends) = three_batches();
    for torn_bytes in [0, 1, 10, 200, 20_000, ends[0], ends[0] + 1] {
        let store = original.copy();
        let end = ends[2] - torn_bytes;
        change(store.engine_path("0.jnl"), |bytes| bytes.truncate(end));
        assert_eq!(count_batches(&store), ends.iter().filter(|at| **at <= end).count());
    }
}

#[test]
fn hole_drops_its_batch_and_all_later_ones() {
    let (original, ends) = three_batches();
    for (holes, count) in [(vec![1], 2), (vec![0, 1], 1), (vec![0], 1)] {
        let store = original.copy();
        for before in holes {
            change(store.engine_path("0.jnl"), |bytes| {
                bytes[ends[before] + 1_000..][..4096].fill(0)
            });
        }
        assert_eq!(count_batches(&store), count);
    }
}

#[test]
fn bad_batch_before_a_valid_one_is_corruption() {
    let (original, ends) = three_batches();
    let store = original.copy();
    change(store.engine_path("0.jnl"), |bytes| bytes[ends[0] + 1_000] ^= 1);
    assert_corrupt(&store, "same journal");

    // Split the journal in two, which is harmless until the first one is torn.
    let journal = fs::read(original.engine_path("0.jnl")).unwrap();
    fs::remove_file(original.engine_path("0.jnl")).unwrap();
    fs::write(original.engine_path("9.jnl"), &journal[..ends[1]]).unwrap();
    fs::write(original.engine_path("10.jnl"), &journal[ends[1]..]).unwrap();
    assert_eq!(count_batches(&original.copy()), 3);
    change(original.engine_path("9.jnl"), |bytes| bytes.truncate(ends[1] - 1));
    assert_corrupt(&original, "next journal");
}

#[test]
fn interrupted_creation_leaves_an_empty_engine() {
    let original = Store::empty();
    drop(Fjall::open(&original));
    original.trim_journals();
    for missing in ["version", "keyspaces/0/current", "keyspaces/4/current"] {
        let store = original.copy();
        fs::remove_file(store.engine_path(missing)).unwrap();
        assert_eq!(count_batches(&store), 0, "{missing}");
    }
}

#[test]
fn missing_metadata_of_a_database_with_data_is_corruption() {
    let (in_journal, _) = three_batches();
    let (in_ssts, _) = flushed_twice();
    fs::write(in_ssts.engine_path("0.jnl"), "").unwrap();

    for original in [in_journal, in_ssts] {
        for missing in ["version", "keyspaces/0/current", "keyspaces/4/current"] {
            let store = original.copy();
            fs::remove_file(store.engine_path(missing)).unwrap();
            assert_corrupt(&store, missing);
        }
    }
}

/// Returns the path of the manifest that is `offset` numbers after keyspace 1's current one.
fn manifest_path(store: &Store, offset: i64) -> PathBuf {
    let current = fs::read(store.engine_path("keyspaces/1/current")).unwrap();
    let number = i64::from_le_bytes(current[..8].try_into().unwrap());
    store.engine_path(&format!("keyspaces/1/v{}", number + offset))
}

/// Returns a database with two batches in separate SSTs, and keyspace 1's manifest after the first.
fn flushed_twice() -> (Store, Vec<u8>) {
    let store = Store::empty();
    let fjall = Fjall::open(&store);
    fjall.write(0, 10);
    fjall.flush();
    let previous = fs::read(manifest_path(&store, 0)).unwrap();
    fjall.write(1, 10);
    fjall.flush();
    drop(fjall);

    store.trim_journals();
    fs::write(manifest_path(&store, -1), &previous).unwrap();
    (store, previous)
}

#[test]
fn every_bit_flip_in_a_manifest_is_corruption() {
    let (store, _) = flushed_twice();
    for path in [store.engine_path("keyspaces/1/current"), manifest_path(&store, 0)] {
        // One bit of each byte, because each attempt tries all single flips.
        for at in 0..fs::read(&path).unwrap().len() {
            let flip = || change(path.clone(), |bytes| bytes[at] ^= 1 << (at % 8));
            flip();
            assert!(matches!(store.migrate(), Err(Error::Corrupt { .. })), "{path:?} at {at}");
            flip();
        }
    }
    assert_eq!(count_batches(&store), 2);
}

#[test]
fn manifest_that_was_written_twice_loses_nothing() {
    let (original, previous) = flushed_twice();
    for second in [previous, Vec::new(), vec![0; 400]] {
        let store = original.copy();
        fs::write(manifest_path(&store, 0), second).unwrap();
        assert_eq!(count_batches(&store), 2);
    }
}

#[test]
fn other_checksum_mismatches_are_corruption() {
    let (original, previous) = flushed_twice();
    let with_manifest = |contents: &[u8]| {
        let store = original.copy();
        fs::write(manifest_path(&store, 0), contents).unwrap();
        store
    };
    assert_corrupt(&with_manifest(&[7; 300]), "garbage");

    let store = with_manifest(&[]);
    fs::remove_file(manifest_path(&store, -1)).unwrap();
    assert_corrupt(&store, "the previous manifest is missing");

    let store = with_manifest(&[]);
    fs::remove_file(&store.ssts()[0]).unwrap();
    assert_corrupt(&store, "the previous manifest lists a missing SST");

    let store = with_manifest(&previous);
    fs::write(manifest_path(&store, 1), &previous).unwrap();
    assert_corrupt(&store, "a newer manifest exists");
}
