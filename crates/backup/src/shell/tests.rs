//! Tests for format compatibility and crash safety of a repository in a local directory.

use std::sync::Arc;

use client::{Keyspace, KeyspaceState, LastingPair};
use runtime::{Fs as _, Rng, sim::SimFs};
use types::{ApiMode, Cf, ClusterId, KeyRange, TimeStamp, typed};

use super::{Folder, Progress, Repository, verify};
use crate::{
    Head, KeyForm, Manifest, Result, Section, Space,
    cut::{Cut, Cutter},
    piece,
};

fn cut(value: &'static str) -> Cut {
    let mut cutter = Cutter::new("".into());
    let pair = LastingPair { key: "key".into(), value: value.into(), expire_at_ms: None };
    assert_eq!(cutter.push(&pair), None);
    cutter.finish().unwrap()
}

/// Writes two backups that share a chunk, in the same write order as a real backup.
async fn write(repository: &Repository) -> Result<()> {
    repository.alone(write_alone(repository)).await
}

async fn write_alone(repository: &Repository) -> Result<()> {
    for (ms, values) in [(1000, ["a", "b"]), (2000, ["b", "c"])] {
        let head = Head::new(ClusterId(1), ApiMode::V1, TimeStamp::compose(ms, 0));
        let mut manifest = Manifest::new(head);
        let there = repository.pieces().await?;
        repository.put_unfinished(&manifest, 0).await?;
        let ranges = [KeyRange::new("", "l"), KeyRange::new("l", "")];
        for (number, (value, range)) in values.into_iter().zip(ranges).enumerate() {
            let mut cut = cut(value);
            cut.start = range.start.clone();
            if number == 1 {
                // The second range is empty. Store its chunk anyway, so that the next backup reuses
                // it for its first range.
                manifest.extend([Section {
                    space: Space::Txn,
                    range,
                    read_at_ms: 0,
                    pieces: vec![],
                }]);
                repository.put_piece(cut.piece().id, piece::encode(&cut.contents)).await?;
                continue;
            }
            let piece = cut.piece();
            if !there.contains(&piece.id) {
                repository.put_piece(piece.id, piece::encode(&cut.contents)).await?;
            }
            let section = Section { space: Space::Txn, range, read_at_ms: 0, pieces: vec![piece] };
            repository
                .put_unfinished(
                    &Manifest { sections: vec![section.clone()], ..Manifest::new(head) },
                    1,
                )
                .await?;
            manifest.extend([section]);
        }
        repository.put_manifest(&manifest).await?;
        repository.remove_unfinished(&head.name()).await?;
    }
    Ok(())
}

/// Parses the golden repository. Each line has a file name and the file's contents in hex.
fn golden() -> Vec<(&'static str, Vec<u8>)> {
    let text = include_str!("../../tests/golden/format-1.txt");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let file = |line: &'static str| {
        let (name, bytes) = line.split_once(' ').unwrap();
        (name, typed::bytes::from_hex(bytes).unwrap())
    };
    lines.map(file).collect()
}

#[tokio::test]
async fn backups_of_format_1_are_read_and_written() {
    let disk = SimFs::new();
    for (name, bytes) in golden() {
        let path = std::path::Path::new("/b").join(name);
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        disk.open(&path).unwrap().write_all_at(&bytes, 0).unwrap();
    }
    let repository = place(&disk);
    let name = repository.find(None).await.unwrap();
    let manifest = repository.manifest(&name).await.unwrap();
    let at = TimeStamp::compose(1_769_847_300_123, 0);
    assert_eq!(
        manifest.head,
        Head { cluster: ClusterId(7), api: ApiMode::V2, at, keys: KeyForm::User }
    );
    assert!(manifest.head.is_partial());
    let ranges: Vec<(Space, KeyRange)> =
        manifest.sections.iter().map(|part| (part.space, part.range.clone())).collect();
    let raw = Space::Raw(Cf::Default);
    let (first, second) = (KeyRange::new("", "m"), KeyRange::new("m", ""));
    assert_eq!(ranges, [(Space::Txn, KeyRange::all()), (raw, first), (raw, second)]);
    assert_eq!(manifest.flaw(), None);
    let mut pairs = Vec::new();
    for piece in manifest.pieces() {
        pairs.extend(repository.pairs(piece).await.unwrap());
    }
    let pair = |key: &'static str, value: &str, expire_at_ms| LastingPair {
        key: key.into(),
        value: value.to_owned().into(),
        expire_at_ms,
    };
    let ends = Some(1_769_850_900_000);
    let expected = [pair("x", &"z".repeat(100), None), pair("a", "1", None), pair("b\0", "", ends)];
    assert_eq!(pairs, expected);

    // The current encoder must produce the same manifest and chunk id. Only the compression may
    // differ.
    assert_eq!(manifest.encode(), golden()[0].1);
    let mut cutter = Cutter::new("".into());
    pairs[1..].iter().for_each(|pair| assert_eq!(cutter.push(pair), None));
    let cut = cutter.finish().unwrap();
    assert_eq!(Some(&cut.piece()), manifest.pieces().nth(1));
}

#[test]
fn manifests_of_format_2_are_read_and_written() {
    let file = include_str!("../../tests/golden/format-2.txt").lines().last().unwrap();
    let file = typed::bytes::from_hex(file).unwrap();
    let mut expected = Manifest::new(Head::new(ClusterId(7), ApiMode::V2, TimeStamp(9)));
    let section = |space, start: &'static str, end: &'static str| Section {
        space,
        range: KeyRange::new(start, end),
        read_at_ms: 0,
        pieces: Vec::new(),
    };
    expected.extend(
        [("m", "n"), ("t", "u"), ("x", "y")].map(|(start, end)| section(Space::Txn, start, end)),
    );
    expected.extend(Space::RAW.map(|space| section(space, "r", "s")));
    let mut shop = Keyspace::new(5, "shop");
    shop.state = KeyspaceState::Disabled;
    shop.config.insert("owner".to_owned(), "sales".to_owned());
    expected.keyspaces = vec![Keyspace::new(0, "DEFAULT"), shop];
    assert_eq!(Manifest::decode(&file).unwrap(), expected);
    assert_eq!((expected.flaw(), expected.encode()), (None, file));
}

fn place(disk: &SimFs) -> Repository {
    Repository::new(Arc::new(Folder::on(Arc::new(disk.clone()), "/b")))
}

#[tokio::test]
async fn every_backup_that_a_power_cut_leaves_is_whole() {
    let (mut rng, mut left) = (Rng::new(1), [0; 3]);
    for operations in 0.. {
        let disk = SimFs::new();
        disk.cut_power_after(operations);
        let is_done = write(&place(&disk)).await.is_ok();
        for _ in 0..10 {
            let after = disk.crash(&mut rng);
            let repository = place(&after);
            let names = repository.names().await.unwrap();
            let verified = verify(&repository, &names, &Progress::default()).await.unwrap();
            assert_eq!(verified.damaged, [], "after {operations} operations");
            assert!(!is_done || names.len() == 2);
            left[names.len()] += 1;
            // The next writer must succeed without manual cleanup.
            write(&repository).await.unwrap();
        }
        if is_done {
            break;
        }
    }
    assert!(left.iter().all(|&times| 0 < times), "each backup count from 0 to 2 should occur after some crash: {left:?}");
}
