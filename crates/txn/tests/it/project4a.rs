//! Ports of the TinyKV course's project 4A tests. `Changes` and `Reader` take the place of the
//! course's `MvccTxn`. Records are compared after decoding, because this crate uses its own
//! formats.

use txn::{Changes, Key, Lock, LockKind, Reader, TxnRecord, Write, WriteKind};
use types::{Bytes, Cf, Modify, TimeStamp};

use crate::{
    golden::check_rules,
    support::{Store, bytes, ts},
};

const KEY: [u8; 2] = [16, 240];

fn key() -> Key {
    Key::new(bytes(KEY))
}

/// Returns the single modification in `changes`.
fn single_modify(changes: Changes) -> Modify {
    let mut modifies = changes.into_modifies();
    assert_eq!(modifies.len(), 1);
    modifies.remove(0)
}

fn put_of(change: Modify) -> (Cf, Bytes, Bytes) {
    match change {
        Modify::Put { cf, key, value } => (cf, key, value),
        other => panic!("expected a put, got {other:?}"),
    }
}

fn get(store: &Store, key: impl AsRef<[u8]>, at: u64) -> Option<Bytes> {
    Reader::new(store.snapshot().as_ref()).get(&Key::new(bytes(key)), ts(at)).unwrap()
}

/// Returns a store with two versions of the key, committed at 42 and 52.
fn store_with_two_versions() -> Store {
    let store = Store::new();
    store.put_committed(KEY, 40, 42, [1, 1, 2, 3, 5, 8, 13]);
    store.put_committed(KEY, 50, 52, [255, 0, 255]);
    store
}

/// Returns a store where the key was written at 42 and deleted at 52.
fn store_with_deleted_key() -> Store {
    let store = Store::new();
    store.put_committed(KEY, 40, 42, [1, 1, 2, 3, 5, 8, 13]);
    store.put_write(KEY, 52, &Write::new(WriteKind::Delete, ts(50)));
    store
}

/// A versioned key is the memcomparable key followed by the inverted timestamp. Ports TinyKV's
/// `TestEncodeKey`.
#[test]
fn test_encode_key() {
    let encoded = Key::new(&[42][..]).at(TimeStamp(0));
    assert_eq!(
        &encoded[..],
        [42, 0, 0, 0, 0, 0, 0, 0, 248, 255, 255, 255, 255, 255, 255, 255, 255]
    );
}

/// `put_lock` writes the encoded lock to the `lock` column family. Ports TinyKV's `TestPutLock4A`.
#[test]
fn test_put_lock_4a() {
    let lock = Lock::new(LockKind::Put, &[16][..], ts(100), 100_000);
    let mut changes = Changes::new();
    changes.put_lock(&Key::new(&[1][..]), &lock);
    let (cf, stored, value) = put_of(single_modify(changes));
    assert_eq!((cf, &stored), (Cf::Lock, Key::new(&[1][..]).encoded()));
    assert_eq!(Lock::decode(&value).unwrap(), lock);
}

/// `put_write` writes the record to the `write` column family at the commit timestamp. Ports
/// TinyKV's `TestPutWrite4A`.
#[test]
fn test_put_write_4a() {
    let write = Write::new(WriteKind::Put, ts(0));
    let mut changes = Changes::new();
    changes.put_write(&key(), ts(453_325_345), &write);
    let (cf, stored, value) = put_of(single_modify(changes));
    assert_eq!((cf, stored), (Cf::Write, key().at(ts(453_325_345))));
    assert_eq!(Write::decode(&value).unwrap(), write);
}

/// `put_value` writes the value to the `default` column family at the start timestamp. Ports
/// TinyKV's `TestPutValue4A`.
#[test]
fn test_put_value_4a() {
    let value = bytes([1, 1, 2, 3, 5, 8, 13]);
    let mut changes = Changes::new();
    changes.put_value(&key(), ts(453_325_345), value.clone());
    assert_eq!(put_of(single_modify(changes)), (Cf::Default, key().at(ts(453_325_345)), value));
}

/// `load_lock` returns the lock of a locked key, and `None` for any other key. Ports TinyKV's
/// `TestGetLock4A`.
#[test]
fn test_get_lock_4a() {
    let store = Store::new();
    let lock = Lock::new(LockKind::Put, &[16][..], ts(100), 100_000);
    store.put_lock([1], &lock);
    let snapshot = store.snapshot();
    let reader = Reader::new(snapshot.as_ref());
    assert_eq!(reader.load_lock(&Key::new(&[1][..])).unwrap(), Some(lock));
    assert_eq!(reader.load_lock(&Key::new(&[1, 2][..])).unwrap(), None);
}

/// `delete_lock` deletes the key from the `lock` column family. Ports TinyKV's `TestDeleteLock4A`.
#[test]
fn test_delete_lock_4a() {
    let mut changes = Changes::new();
    changes.delete_lock(&Key::new(&[1][..]));
    let stored = Key::new(&[1][..]).encoded().clone();
    assert_eq!(single_modify(changes), Modify::Delete { cf: Cf::Lock, key: stored });
}

/// `delete_value` deletes the versioned key from the `default` column family. Ports TinyKV's
/// `TestDeleteValue4A`.
#[test]
fn test_delete_value_4a() {
    let mut changes = Changes::new();
    changes.delete_value(&key(), ts(63_453_463_457));
    let stored = key().at(ts(63_453_463_457));
    assert_eq!(single_modify(changes), Modify::Delete { cf: Cf::Default, key: stored });
}

/// A read above the commit timestamp returns the value. Ports TinyKV's `TestGetValueSimple4A`.
#[test]
fn test_get_value_simple_4a() {
    let store = Store::new();
    store.put_committed(KEY, 40, 42, [1, 1, 2, 3, 5, 8, 13]);
    assert_eq!(get(&store, KEY, 43), Some(bytes([1, 1, 2, 3, 5, 8, 13])));
}

/// A read of a key that was never written returns `None`. Ports TinyKV's `TestGetValueMissing4A`.
#[test]
fn test_get_value_missing_4a() {
    let store = Store::new();
    store.put_committed(KEY, 40, 42, [1, 1, 2, 3, 5, 8, 13]);
    assert_eq!(get(&store, [16, 241], 43), None);
}

/// A read below the commit timestamp returns `None`. Ports TinyKV's `TestGetValueTooEarly4A`.
#[test]
fn test_get_value_too_early_4a() {
    let store = Store::new();
    store.put_committed(KEY, 40, 42, [1, 1, 2, 3, 5, 8, 13]);
    assert_eq!(get(&store, KEY, 41), None);
}

/// A read at the commit timestamp of an overwrite returns the new value. Ports TinyKV's
/// `TestGetValueOverwritten4A`.
#[test]
fn test_get_value_overwritten_4a() {
    assert_eq!(get(&store_with_two_versions(), KEY, 52), Some(bytes([255, 0, 255])));
}

/// A read below the commit timestamp of an overwrite returns the old value. Ports TinyKV's
/// `TestGetValueNotOverwritten4A`.
#[test]
fn test_get_value_not_overwritten_4a() {
    assert_eq!(get(&store_with_two_versions(), KEY, 50), Some(bytes([1, 1, 2, 3, 5, 8, 13])));
}

/// A read above the commit timestamp of a delete returns `None`. Ports TinyKV's
/// `TestGetValueDeleted4A`.
#[test]
fn test_get_value_deleted_4a() {
    assert_eq!(get(&store_with_deleted_key(), KEY, 60), None);
}

/// A read below the commit timestamp of a delete returns the old value. Ports TinyKV's
/// `TestGetValueNotDeleted4A`.
#[test]
fn test_get_value_not_deleted_4a() {
    assert_eq!(get(&store_with_deleted_key(), KEY, 45), Some(bytes([1, 1, 2, 3, 5, 8, 13])));
}

/// `txn_record` finds a transaction's write record by its start timestamp. Ports TinyKV's
/// `TestCurrentWrite4A`.
#[test]
fn test_current_write_4a() {
    let store = store_with_two_versions();
    let snapshot = store.snapshot();
    let mut reader = Reader::new(snapshot.as_ref());
    for (start_ts, commit_ts) in [(50, 52), (40, 42)] {
        let own = TxnRecord::Own {
            commit_ts: ts(commit_ts),
            write: Write::new(WriteKind::Put, ts(start_ts)),
        };
        assert_eq!(reader.txn_record(&key(), ts(start_ts)).unwrap(), own);
    }
    let none = TxnRecord::None { overlapped: None };
    assert_eq!(reader.txn_record(&key(), ts(41)).unwrap(), none);
}

/// `seek_write` at the maximum timestamp returns the key's newest write record. Ports TinyKV's
/// `TestMostRecentWrite4A`.
#[test]
fn test_most_recent_write_4a() {
    let newest = |store: &Store, key: &[u8]| {
        let snapshot = store.snapshot();
        let key = Key::new(bytes(key));
        Reader::new(snapshot.as_ref()).seek_write(&key, TimeStamp::MAX).unwrap()
    };
    assert_eq!(newest(&Store::new(), &KEY), None);
    let put = Write::new(WriteKind::Put, ts(50));
    assert_eq!(newest(&store_with_two_versions(), &KEY), Some((ts(52), put)));
    assert_eq!(
        newest(&store_with_two_versions(), &[16]),
        None,
        "a prefix of the key should not match"
    );
    let delete = Write::new(WriteKind::Delete, ts(50));
    assert_eq!(newest(&store_with_deleted_key(), &KEY), Some((ts(52), delete)));
}

#[test]
fn rules_of_version() {
    check_rules(&["read/versions", "read/rollback_is_skipped"]);
}
