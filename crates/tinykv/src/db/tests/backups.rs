//! Tests of backups and of the disk usage.

use std::fs;

use server::INCOMPLETE_BACKUP_DIR;
use storage::{KvPair, PageLimits};
use types::Cf;

use super::*;

/// Returns all pairs in their stored encoding, which includes their expiry times.
fn stored_pairs(db: &Db) -> [Vec<KvPair>; 3] {
    let all = PageLimits { pairs: usize::MAX, bytes: usize::MAX };
    let snapshot = db.snapshot().unwrap();
    Cf::ALL.map(|cf| snapshot.read(|view| view.local_export(cf, Bytes::new(), all)).unwrap())
}

/// Writes `mib` MiB that do not compress.
fn fill(db: &Db, mib: u64) {
    let mut rng = Rng::new(mib);
    let mut batch = db.batch();
    for key in 0..mib * 128 {
        let value = Vec::from_iter((0..1024).flat_map(|_| rng.u64().to_le_bytes()));
        batch.put(format!("m/{key}"), value).unwrap();
    }
    batch.commit().unwrap();
}

#[test]
fn backup_is_one_snapshot_of_a_database_that_is_being_written() {
    let (dir, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let db = open(&dir, ApiMode::V1);
    // The two counters are several pages apart.
    fill(&db, 9);
    let count = |number: u64| {
        let mut batch = db.batch();
        batch.put("a", number.to_string()).unwrap();
        batch.put("z", number.to_string()).unwrap();
        batch.commit().unwrap();
    };
    count(0);

    thread::scope(|scope| {
        let backup = scope.spawn(|| db.backup(&target).unwrap());
        for number in (1..).take_while(|_| !backup.is_finished()) {
            count(number);
        }
    });

    let backup = Db::open(&target).unwrap();
    assert_eq!(backup.get("a").unwrap().unwrap(), backup.get("z").unwrap().unwrap());
    assert!(backup.scan("m", "n", usize::MAX).unwrap() == db.scan("m", "n", usize::MAX).unwrap());
    backup.put("a", "the backup is a database of its own").unwrap();
    assert_ne!(backup.get("a").unwrap(), db.get("a").unwrap());
}

#[test]
fn backup_keeps_expiry_times_and_column_families() {
    for (api, other_cfs) in [(ApiMode::V1Ttl, &[Cf::Lock, Cf::Write][..]), (ApiMode::V2, &[])] {
        let (dir, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let db = open(&dir, api);
        db.put("r\0\0\0forever", "1").unwrap();
        db.put_with_ttl("r\0\0\x07brief", "2", 3600).unwrap();
        let [pairs, ..] = stored_pairs(&db);
        assert_eq!(pairs.len(), 2);
        // Only network clients write to the other column families.
        for cf in other_cfs {
            db.store.import(*cf, pairs.clone()).unwrap();
        }

        db.backup(&target).unwrap();
        let backup = open(&target, api);
        assert_eq!(stored_pairs(&backup), stored_pairs(&db));
        assert!(matches!(backup.ttl("r\0\0\x07brief").unwrap(), TimeToLive::Seconds(_)));
    }
}

#[test]
fn backup_of_an_encrypted_database_needs_its_key() {
    let dir = TempDir::new().unwrap();
    let [key_file, data, target] = ["key", "data", "new/backup"].map(|name| dir.path().join(name));
    fs::write(&key_file, "5a".repeat(32)).unwrap();
    let open = |path| Db::builder().key_file(&key_file).open(path).unwrap();
    let db = open(&data);
    db.put("key", "secret").unwrap();

    db.backup(&target).unwrap();
    assert_eq!(Db::open(&target).unwrap_err().code(), Code::EncryptionKey);
    assert_eq!(open(&target).get("key").unwrap().unwrap(), "secret");

    // Without the key, a backup fails and leaves nothing behind.
    fs::remove_file(&key_file).unwrap();
    db.backup(dir.path().join("failed")).unwrap_err();
    assert!(!dir.path().join("failed").exists());
}

#[test]
fn backup_rejects_a_target_that_is_in_use() {
    let (dir, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let db = open(&dir, ApiMode::V1);
    let file = other.path().join("file");
    fs::write(&file, "kept").unwrap();

    let inside = dir.path().join("backup");
    for target in [other.path(), &file, &file.join("below"), dir.path(), &inside, Path::new("")] {
        assert_eq!(db.backup(target).unwrap_err().code(), Code::InvalidRequest, "{target:?}");
    }
    assert_eq!(fs::read_dir(&other).unwrap().count(), 1);
    assert!(!inside.exists());
}

#[test]
fn interrupted_backup_does_not_open() {
    let (dir, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let db = open(&dir, ApiMode::V1);
    db.put("key", "value").unwrap();
    db.backup(&target).unwrap();

    // Undo the last steps one by one, to get each state that a crash can leave.
    let staging = target.path().join(INCOMPLETE_BACKUP_DIR);
    let mut moved = Vec::from_iter(fs::read_dir(&target).unwrap().map(Result::unwrap));
    fs::create_dir(&staging).unwrap();
    loop {
        let error = Db::open(&target).unwrap_err();
        assert_eq!(error.code(), Code::DataDirMismatch);
        assert!(error.help().contains("another backup"), "{}", error.help());
        let Some(entry) = moved.pop() else { break };
        fs::rename(entry.path(), staging.join(entry.file_name())).unwrap();
    }
    assert_eq!(db.backup(&target).unwrap_err().code(), Code::InvalidRequest);
}

#[test]
fn disk_usage_grows_with_the_data() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    let empty = db.disk_usage().unwrap();
    fill(&db, 8);
    db.close().unwrap();

    let grown = open(&dir, ApiMode::V1).disk_usage().unwrap();
    assert!(empty > 0 && grown >= 8 << 20 && grown > empty, "{empty} and {grown} bytes");
}
