//! Tests for format compatibility and crash safety of a repository in a local directory.

use std::{path::Path, sync::Arc, time::Duration};

use client::{ExpiringPair, Keyspace, KeyspaceState};
use encryption::{Keyring, MasterKeys};
use runtime::{Fs as _, Rng, sim::SimFs};
use types::{ApiMode, Cf, ClusterId, KeyRange, TimeStamp};

use super::{LocalStorage, Progress, Repository, prune, verify};
use crate::{
    Error, Header, KeyForm, KeySet, Manifest, Result, Section, chunk,
    chunker::{Chunker, PendingChunk},
};

fn pending_chunk(value: &'static str) -> PendingChunk {
    let mut chunker = Chunker::new(&Keyring::default(), "".into());
    let pair = ExpiringPair { key: "key".into(), value: value.into(), expire_at_ms: None };
    assert_eq!(chunker.push(&pair), None);
    chunker.finish().unwrap()
}

/// Writes two backups that share a chunk, in the same write order as a real backup.
async fn write(repository: &Repository) -> Result<()> {
    repository.with_lock(write_locked(repository)).await
}

async fn write_locked(repository: &Repository) -> Result<()> {
    for (ms, values) in [(1000, ["a", "b"]), (2000, ["b", "c"])] {
        let header = Header::new(ClusterId(1), ApiMode::V1, TimeStamp::compose(ms, 0));
        let mut manifest = Manifest::new(header);
        let stored_chunks = repository.chunks().await?;
        repository.put_checkpoint(&manifest, 0).await?;

        let ranges = [KeyRange::new("", "l"), KeyRange::new("l", "")];
        for (number, (value, range)) in values.into_iter().zip(ranges).enumerate() {
            let mut pending = pending_chunk(value);
            pending.start = range.start.clone();
            if number == 1 {
                // The second section references no chunk. Store the chunk anyway, so that the next
                // backup finds it already stored and reuses it for the first section.
                manifest.extend([Section {
                    key_set: KeySet::Txn,
                    range,
                    read_at_ms: 0,
                    chunks: vec![],
                }]);
                repository
                    .put_chunk(
                        pending.to_chunk(repository.keyring()).id,
                        chunk::encode(&pending.contents),
                    )
                    .await?;
                continue;
            }

            let chunk = pending.to_chunk(repository.keyring());
            if !stored_chunks.contains(&chunk.id) {
                repository.put_chunk(chunk.id, chunk::encode(&pending.contents)).await?;
            }
            let section =
                Section { key_set: KeySet::Txn, range, read_at_ms: 0, chunks: vec![chunk] };
            repository
                .put_checkpoint(
                    &Manifest { sections: vec![section.clone()], ..Manifest::new(header) },
                    1,
                )
                .await?;
            manifest.extend([section]);
        }

        repository.put_manifest(&manifest).await?;
        repository.remove_checkpoints(&header.name()).await?;
    }
    Ok(())
}

/// Parses the golden repository. Each line has a file name and the file's contents in hex.
fn golden() -> Vec<(&'static str, Vec<u8>)> {
    let text = include_str!("../../tests/golden/format-1.txt");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let file = |line: &'static str| {
        let (name, bytes) = line.split_once(' ').unwrap();
        (name, hex::decode(bytes).unwrap())
    };
    lines.map(file).collect()
}

#[tokio::test]
async fn format_1_matches_golden_files() {
    let disk = SimFs::new();
    for (name, bytes) in golden() {
        let path = Path::new("/b").join(name);
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        disk.open(&path).unwrap().write_all_at(&bytes, 0).unwrap();
    }
    let repository = repository_on(&disk);
    let name = repository.find(None).await.unwrap();
    let manifest = repository.manifest(&name).await.unwrap();
    let backup_ts = TimeStamp::compose(1_769_847_300_123, 0);
    assert_eq!(
        manifest.header,
        Header { cluster: ClusterId(7), api: ApiMode::V2, backup_ts, keys: KeyForm::User }
    );
    assert!(manifest.header.is_partial());
    let ranges: Vec<(KeySet, KeyRange)> =
        manifest.sections.iter().map(|section| (section.key_set, section.range.clone())).collect();
    let raw = KeySet::Raw(Cf::Default);
    let first = KeyRange::new("", "m");
    let second = KeyRange::new("m", "");
    assert_eq!(ranges, [(KeySet::Txn, KeyRange::all()), (raw, first), (raw, second)]);
    assert_eq!(manifest.defect(), None);
    let mut pairs = Vec::new();
    for chunk in manifest.chunks() {
        pairs.extend(repository.pairs(chunk).await.unwrap());
    }
    let pair = |key: &'static str, value: &str, expire_at_ms| ExpiringPair {
        key: key.into(),
        value: value.to_owned().into(),
        expire_at_ms,
    };
    let expire_at = Some(1_769_850_900_000);
    let expected =
        [pair("x", &"z".repeat(100), None), pair("a", "1", None), pair("b\0", "", expire_at)];
    assert_eq!(pairs, expected);

    // The current encoder must produce the same manifest and chunk ID. Only the compression may
    // differ.
    assert_eq!(manifest.encode(), golden()[0].1);
    let mut chunker = Chunker::new(&Keyring::default(), "".into());
    for pair in &pairs[1..] {
        assert_eq!(chunker.push(pair), None);
    }
    let pending = chunker.finish().unwrap();
    assert_eq!(Some(&pending.to_chunk(&Keyring::default())), manifest.chunks().nth(1));
}

#[test]
fn format_2_manifest_matches_golden_file() {
    let file = include_str!("../../tests/golden/format-2.txt").lines().last().unwrap();
    let file = hex::decode(file).unwrap();

    let mut expected = Manifest::new(Header::new(ClusterId(7), ApiMode::V2, TimeStamp(9)));
    let section = |key_set, start: &'static str, end: &'static str| Section {
        key_set,
        range: KeyRange::new(start, end),
        read_at_ms: 0,
        chunks: Vec::new(),
    };
    expected.extend(
        [("m", "n"), ("t", "u"), ("x", "y")].map(|(start, end)| section(KeySet::Txn, start, end)),
    );
    expected.extend(KeySet::RAW.map(|key_set| section(key_set, "r", "s")));

    let mut shop = Keyspace::new(5, "shop");
    shop.state = KeyspaceState::Disabled;
    shop.config.insert("owner".to_owned(), "sales".to_owned());
    expected.keyspaces = vec![Keyspace::new(0, "DEFAULT"), shop];

    assert_eq!(Manifest::decode(&file).unwrap(), expected);
    assert_eq!((expected.defect(), expected.encode()), (None, file));
}

fn repository_on(disk: &SimFs) -> Repository {
    Repository::new(storage_on(disk))
}

#[tokio::test]
async fn backups_are_intact_after_power_loss() {
    let mut rng = Rng::new(1);
    let mut outcomes = [0; 3];
    for operations in 0.. {
        let disk = SimFs::new();
        disk.cut_power_after(operations);
        let is_done = write(&repository_on(&disk)).await.is_ok();

        for _ in 0..10 {
            let after = disk.crash(&mut rng);
            let repository = repository_on(&after);
            let names = repository.names().await.unwrap();
            let verified = verify(&repository, &names, &Progress::default()).await.unwrap();
            assert_eq!(verified.corrupt, [], "after {operations} operations");
            assert!(!is_done || names.len() == 2);
            outcomes[names.len()] += 1;

            // The next writer must succeed without manual cleanup.
            write(&repository).await.unwrap();
        }
        if is_done {
            break;
        }
    }

    assert!(
        outcomes.iter().all(|&count| count > 0),
        "each backup count from 0 to 2 should occur after some crash: {outcomes:?}"
    );
}

fn storage_on(disk: &SimFs) -> Arc<LocalStorage> {
    Arc::new(LocalStorage::with_fs(Arc::new(disk.clone()), "/b"))
}

async fn write_encrypted(disk: &SimFs, masters: &MasterKeys) -> Result<()> {
    write(&Repository::open_for_backup(storage_on(disk), masters).await?).await
}

/// Returns the number of damaged files that `verify` reports.
async fn damaged(disk: &SimFs, masters: &MasterKeys) -> Result<usize> {
    let repository = Repository::open(storage_on(disk), masters).await?;
    let names = repository.names().await?;
    Ok(verify(&repository, &names, &Progress::default()).await?.corrupt.len())
}

#[tokio::test]
async fn encrypted_chunks_are_shared_and_have_keyed_names() {
    let mut chunks = Vec::new();
    let new_key = || MasterKeys::default().with_new_key();
    for masters in [MasterKeys::default(), new_key(), new_key()] {
        let disk = SimFs::new();
        write_encrypted(&disk, &masters).await.unwrap();
        let repository = Repository::open(storage_on(&disk), &masters).await.unwrap();
        let stored = repository.chunks().await.unwrap();
        assert_eq!(stored.len(), 3);
        assert!(stored.iter().all(|id| !chunks.contains(id)));
        chunks.extend(stored);
    }
}

#[tokio::test]
async fn wrong_key_is_not_damage() {
    let masters = MasterKeys::default().with_new_key();
    let disk = SimFs::new();
    write_encrypted(&disk, &masters).await.unwrap();

    let operations = disk.operations();
    for wrong in [MasterKeys::default(), MasterKeys::default().with_new_key()] {
        assert!(matches!(damaged(&disk, &wrong).await, Err(Error::Key { .. })));
        assert!(matches!(write_encrypted(&disk, &wrong).await, Err(Error::Key { .. })));
    }
    assert_eq!(disk.operations(), operations);

    // The files of a repository that has lost its keys do not count as damaged either.
    let lost = disk.kill();
    for name in super::keys::KEY_FILES {
        lost.remove(&Path::new("/b").join(name)).unwrap();
    }
    for masters in [&masters, &MasterKeys::default()] {
        assert!(matches!(damaged(&lost, masters).await, Err(Error::Key { .. })));
    }

    let plain = SimFs::new();
    write(&repository_on(&plain)).await.unwrap();
    assert!(matches!(write_encrypted(&plain, &masters).await, Err(Error::Key { .. })));
}

#[tokio::test]
async fn flipped_bit_in_an_encrypted_file_is_damage() {
    let masters = MasterKeys::default().with_new_key();
    let disk = SimFs::new();
    write_encrypted(&disk, &masters).await.unwrap();

    let manifest = &disk.list("/b/backups".as_ref()).unwrap()[0];
    for bit in (0..disk.read(manifest).unwrap().unwrap().len() * 8).step_by(7) {
        let disk = disk.crash(&mut Rng::new(0));
        disk.flip_bit(manifest, bit).unwrap();
        assert_eq!(damaged(&disk, &masters).await.unwrap(), 1, "bit {bit}");
    }
}

#[tokio::test]
async fn encryption_and_rotation_survive_power_loss() {
    let old = MasterKeys::default().with_new_key();
    let both = old.clone().with_new_key();
    let rng = &mut Rng::new(1);
    for operations in 0.. {
        let disk = SimFs::new();
        disk.cut_power_after(operations);
        let is_done = write_encrypted(&disk, &old).await.is_ok()
            && write_encrypted(&disk, &both).await.is_ok();

        let disk = disk.crash(rng);
        assert_eq!(damaged(&disk, &both).await.unwrap(), 0, "after {operations} operations");
        write_encrypted(&disk, &both).await.unwrap();
        assert_eq!(damaged(&disk, &both.newest()).await.unwrap(), 0);
        assert!(matches!(damaged(&disk, &old).await, Err(Error::Key { .. })));
        if is_done {
            break;
        }
    }
}

#[tokio::test]
async fn chunks_and_segments_leave_space_for_a_store() {
    const MIB: usize = 1 << 20;
    let disk = SimFs::new();
    disk.set_capacity(Some(4 * MIB as u64));
    let repository = repository_on(&disk);
    repository.write("pieces/first", vec![0; MIB]).await.unwrap();

    for name in ["pieces/second", "segments/second"] {
        let written = repository.write(name, vec![0; MIB + 1]).await;
        assert!(matches!(written, Err(Error::NoSpace { .. })), "{written:?}");
    }
    assert_eq!(disk.used_bytes(), MIB as u64);

    let dedicated = LocalStorage::with_fs(Arc::new(disk.clone()), "/b").with_free_bytes_min(0);
    Repository::new(Arc::new(dedicated)).write("pieces/second", vec![0; 2 * MIB]).await.unwrap();
}

#[tokio::test]
async fn prune_keeps_the_newest_backup_that_has_all_its_chunks() {
    let repository = repository_on(&SimFs::new());
    write(&repository).await.unwrap();
    let names = repository.names().await.unwrap();
    let newest = repository.manifest(&names[1]).await.unwrap();
    repository.remove_chunk(newest.chunks().next().unwrap().id).await.unwrap();

    assert_eq!(prune(&repository, Duration::ZERO, &[]).await.unwrap().remaining, 2);
    assert_eq!(verify(&repository, &names[..1], &Progress::default()).await.unwrap().corrupt, []);
}

#[tokio::test]
async fn prune_keeps_the_chunks_if_all_manifests_are_missing() {
    let repository = repository_on(&SimFs::new());
    write(&repository).await.unwrap();
    for name in repository.names().await.unwrap() {
        repository.remove_manifest(&name).await.unwrap();
    }

    assert!(matches!(prune(&repository, Duration::ZERO, &[]).await, Err(Error::Corrupt { .. })));
    assert_eq!(repository.chunks().await.unwrap().len(), 3);
}

#[tokio::test]
async fn writer_removes_only_its_own_temporary_files() {
    let disk = SimFs::new();
    let repository = repository_on(&disk);
    let chunk = format!("pieces/{}.tmp", "0".repeat(64));
    let files = [
        ("backups/mail.tmp", true),
        ("pieces/1.tmp", true),
        ("unfinished/20260131-081500-123.4.tmp", false),
        (&chunk, false),
    ];
    for (name, _) in files {
        repository.write(name, vec![1]).await.unwrap();
    }

    write(&repository).await.unwrap();
    for (name, is_kept) in files {
        assert_eq!(disk.exists(&Path::new("/b").join(name)).unwrap(), is_kept, "{name}");
    }
}

#[tokio::test]
async fn verify_rejects_a_pair_that_no_cluster_accepts() {
    let repository = repository_on(&SimFs::new());
    let mut chunker = Chunker::new(&Keyring::default(), "".into());
    let key = vec![b'k'; types::limits::KEY_BYTES_MAX + 1].into();
    assert_eq!(chunker.push(&ExpiringPair { key, value: "v".into(), expire_at_ms: None }), None);
    let pending = chunker.finish().unwrap();
    let chunks = vec![pending.to_chunk(repository.keyring())];
    repository.put_chunk(chunks[0].id, chunk::encode(&pending.contents)).await.unwrap();
    let mut manifest = Manifest::new(Header::new(ClusterId(1), ApiMode::V1, TimeStamp(1)));
    manifest.extend([Section {
        key_set: KeySet::Txn,
        range: KeyRange::all(),
        read_at_ms: 0,
        chunks,
    }]);
    repository.put_manifest(&manifest).await.unwrap();

    let error = verify(&repository, &[manifest.header.name()], &Progress::default()).await;
    assert_eq!(error.unwrap_err().code(), types::Code::KeyTooLarge);
}
