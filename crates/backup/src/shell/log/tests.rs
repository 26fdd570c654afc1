//! Tests the format, verification, replay and pruning of logs, without a cluster.

use std::{sync::Arc, time::Duration};

use client::{ExpiringPair, Keyspace, changes::Cursor, shell::policy::PolicyKind};
use object_store::{
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use runtime::{Clock as _, Rng, real::RealClock, sim::SimFs};
use types::{ApiMode, Bytes, Cf, ClusterId, KeyMode, KeyRange, codec::Writer};

use super::*;
use crate::{
    Header, KeySet, LocalStorage, Manifest, ObjectStorage, Progress, Section,
    log::{Change, Record},
    prune, rebuild_heads,
    shell::{
        audit::Auditor,
        cursors::{CursorFiles, SavedFeed},
        replay::Replay,
    },
    verify_logs,
};

const HOUR_MS: u64 = 3_600_000;

/// A log that started ten hours ago. Segment N is closed in hour N. It has a put of the key N half
/// an hour before that, which is also its checkpoint. Backups exist for the hours 0 and 4.
struct Fixture {
    repository: Repository,
    start_ms: u64,
}

impl Fixture {
    fn on(disk: &SimFs) -> Fixture {
        let repository =
            Repository::new(Arc::new(LocalStorage::with_fs(Arc::new(disk.clone()), "/b")));
        Fixture { repository, start_ms: RealClock::new().wall_ms() - 10 * HOUR_MS }
    }

    async fn new() -> Fixture {
        let fixture = Fixture::on(&SimFs::new());
        fixture.write().await.unwrap();
        fixture
    }

    fn header(&self, hour: u64) -> Header {
        Header::new(
            ClusterId(1),
            ApiMode::V1,
            TimeStamp::compose(self.start_ms + hour * HOUR_MS, 0),
        )
    }

    fn checkpoint(&self, number: u64) -> TimeStamp {
        TimeStamp::compose(self.start_ms + number * HOUR_MS - HOUR_MS / 2, 0)
    }

    fn log(&self) -> String {
        self.header(0).name()
    }

    async fn write(&self) -> Result<()> {
        let writer = self.repository.for_log();
        let work = async {
            self.back_up(0).await?;
            self.back_up(4).await?;
            let mut head = Head::new(self.header(0));
            writer.put_head(&head).await?;
            for number in 1..=8 {
                let ts = self.checkpoint(number);
                let mut segment = head.next_segment(ts, self.header(number).backup_ts);
                let pair = ExpiringPair {
                    key: number.to_string().into(),
                    value: "v".into(),
                    expire_at_ms: None,
                };
                segment.records.push(Record {
                    key_set: KeySet::Txn,
                    ts,
                    change: Change::Put(pair),
                });
                head = writer.append(head, segment).await?;
            }
            Ok(())
        };
        writer.with_lock(work).await
    }

    async fn back_up(&self, hour: u64) -> Result<()> {
        let mut manifest = Manifest::new(self.header(hour));
        manifest.extend([Section {
            key_set: KeySet::Txn,
            range: KeyRange::all(),
            read_at_ms: 0,
            chunks: Vec::new(),
        }]);
        self.repository.with_lock(self.repository.put_manifest(&manifest)).await
    }

    /// Returns the keys that a restore to the checkpoint of a segment adds to its base.
    async fn replay(&self, number: u64) -> Result<String> {
        let point = self.repository.timeline().await?.point(None, self.checkpoint(number))?;
        let replay = Replay::read(&self.repository, &point, &Progress::default()).await?;
        let pairs = replay.overlay.apply(KeySet::Txn, &KeyRange::all(), Vec::new())?;
        Ok(pairs.iter().map(|pair| str::from_utf8(&pair.key).unwrap()).collect())
    }

    async fn corrupt_files(&self) -> Vec<String> {
        let summary = verify_logs(&self.repository, &Progress::default()).await.unwrap();
        let name = |error| match error {
            Error::Corrupt { name, .. } => name,
            error => panic!("{error}"),
        };
        summary.corrupt.into_iter().map(name).collect()
    }

    async fn damage(&self, path: &str, damage: Damage) {
        let mut file = self.repository.read(path).await.unwrap().unwrap().to_vec();
        match damage {
            Damage::Remove => return self.repository.remove(path).await.unwrap(),
            Damage::Truncate => file.truncate(40),
            Damage::Flip => file[40] ^= 1,
        }
        self.repository.write(path, file).await.unwrap();
    }

    /// Returns the numbers of removed backups and segments.
    async fn prune(&self, keep_hours: u64) -> (usize, usize) {
        let pruned = prune(&self.repository, Duration::from_millis(keep_hours * HOUR_MS), &[])
            .await
            .unwrap();
        assert_eq!(self.corrupt_files().await, [""; 0]);
        (pruned.backups.len(), pruned.segments)
    }
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Remove,
    Truncate,
    Flip,
}

const DAMAGES: [Damage; 3] = [Damage::Remove, Damage::Truncate, Damage::Flip];

#[tokio::test]
async fn newest_metadata_comes_from_the_log_unless_that_is_corrupt() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let head = repository.head(&fixture.log()).await.unwrap();
    let mut segment = head.next_segment(fixture.checkpoint(9), fixture.header(9).backup_ts);
    let policies = &mut segment.metadata.insert(Manifest::new(head.header)).policies;
    policies.insert((PolicyKind::LabelRule, "late".to_owned()), "{}".into());
    repository.append(head, segment).await.unwrap();

    let (newest, skipped) = repository.newest_metadata(ClusterId(1)).await.unwrap();
    assert_eq!((newest.header, newest.policies.len(), skipped.len()), (fixture.header(9), 1, 0));
    assert!(matches!(repository.newest_metadata(ClusterId(2)).await, Err(Error::NotFound(_))));

    fixture.damage(&segment_path(&fixture.log(), 9), Damage::Remove).await;
    let (newest, skipped) = repository.newest_metadata(ClusterId(1)).await.unwrap();
    assert_eq!((newest.header, newest.policies.len(), skipped.len()), (fixture.header(4), 0, 1));
}

#[tokio::test]
async fn lost_segment_is_reported_and_fails_exactly_the_restores_that_need_it() {
    for damage in DAMAGES {
        for lost in 1..=8 {
            let fixture = Fixture::new().await;
            let path = segment_path(&fixture.log(), lost);
            fixture.damage(&path, damage).await;
            assert_eq!(fixture.corrupt_files().await, [path.as_str()]);

            for (number, keys) in (1..).zip(["1", "12", "123", "1234", "5", "56", "567", "5678"]) {
                let replayed = fixture.replay(number).await;
                if keys.contains(&lost.to_string()) {
                    assert!(replayed.unwrap_err().to_string().contains(&path));
                } else {
                    assert_eq!(replayed.unwrap(), keys, "{damage:?} {lost}");
                }
            }
        }
    }
}

#[tokio::test]
async fn well_formed_segment_with_other_contents_breaks_the_chain() {
    for number in 5..=8 {
        let fixture = Fixture::new().await;
        let (mut segment, _) = fixture.repository.segment(&fixture.log(), number).await.unwrap();
        segment.records.clear();
        fixture
            .repository
            .write(&segment_path(&fixture.log(), number), segment.encode())
            .await
            .unwrap();

        assert_eq!(fixture.corrupt_files().await.len(), 1);
        assert!(matches!(fixture.replay(8).await, Err(Error::Corrupt { .. })));
    }
}

#[tokio::test]
async fn lost_head_is_reported_and_can_be_rebuilt() {
    for damage in DAMAGES {
        let fixture = Fixture::new().await;
        let path = head_path(&fixture.log());
        fixture.damage(&path, damage).await;
        assert_eq!(fixture.corrupt_files().await, [path]);
        assert!(fixture.replay(8).await.is_err());

        rebuild_heads(&fixture.repository).await.unwrap();
        assert_eq!(fixture.corrupt_files().await, [""; 0]);
        assert_eq!(fixture.replay(8).await.unwrap(), "5678");
    }
}

#[tokio::test]
async fn prune_keeps_the_retention_period_restorable() {
    let bucket = ObjectStorage::new("s3://b".to_owned(), Arc::new(InMemory::new()), "p".into());
    let in_bucket =
        Fixture { repository: Repository::new(Arc::new(bucket)), ..Fixture::on(&SimFs::new()) };
    for fixture in [Fixture::on(&SimFs::new()), in_bucket] {
        fixture.write().await.unwrap();
        assert_eq!(fixture.prune(8).await, (0, 0));
        assert_eq!(fixture.replay(3).await.unwrap(), "123");

        assert_eq!(fixture.prune(5).await, (1, 4));
        assert!(matches!(fixture.replay(4).await, Err(Error::NotRestorable(_))));
        assert_eq!(fixture.replay(8).await.unwrap(), "5678");

        // The log can be continued until another log replaces it.
        fixture.back_up(9).await.unwrap();
        assert_eq!(fixture.prune(1).await, (1, 3));
        let next = Head::new(fixture.header(9));
        fixture.repository.with_lock(fixture.repository.put_head(&next)).await.unwrap();
        assert_eq!(fixture.prune(1).await, (0, 1));
        assert_eq!(fixture.repository.logs().await.unwrap(), [next.header.name()]);
    }
}

#[tokio::test]
async fn prune_that_ignores_logs_only_shortens_the_interval() {
    let fixture = Fixture::new().await;
    fixture.repository.remove_manifest(&fixture.header(0).name()).await.unwrap();

    assert!(matches!(fixture.replay(4).await, Err(Error::NotRestorable(_))));
    assert_eq!(fixture.replay(8).await.unwrap(), "5678");
    assert_eq!(fixture.prune(24).await, (0, 4));
}

#[tokio::test]
async fn log_is_intact_after_power_loss() {
    let mut rng = Rng::new(1);
    for operations in 0.. {
        let disk = SimFs::new();
        disk.cut_power_after(operations);
        let before = Fixture::on(&disk);
        let is_done = before.write().await.is_ok();

        let after = Fixture { start_ms: before.start_ms, ..Fixture::on(&disk.crash(&mut rng)) };
        assert_eq!(after.corrupt_files().await, [""; 0], "after {operations} operations");
        if is_done {
            assert_eq!(after.replay(8).await.unwrap(), "5678");
            break;
        }
    }
}

#[tokio::test]
async fn base_is_used_only_after_the_range_deletions_that_overlapped_it() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let mut base = repository.manifest(&fixture.header(4).name()).await.unwrap();
    base.mark_deletions(&[(KeyRange::new("a", "b"), fixture.checkpoint(6))], TimeStamp::MAX);
    repository.with_lock(repository.put_manifest(&base)).await.unwrap();

    assert_eq!(fixture.replay(6).await.unwrap(), "123456");
    assert_eq!(fixture.replay(7).await.unwrap(), "567");
}

#[tokio::test]
async fn object_store_lists_only_the_needed_segments() {
    let storage = ObjectStorage::new("s3".to_owned(), Arc::new(InMemory::new()), "b".into());
    let fixture = Fixture { repository: Repository::new(Arc::new(storage)), start_ms: 0 };
    fixture.write().await.unwrap();
    assert_eq!(fixture.repository.segments_from(&fixture.log(), 6).await.unwrap(), [6, 7, 8]);
}

#[tokio::test(start_paused = true)]
async fn restore_of_a_pruned_log_lists_no_segment() {
    let store = Arc::new(ThrottledStore::new(InMemory::new(), ThrottleConfig::default()));
    let storage = ObjectStorage::new("s3".to_owned(), Arc::clone(&store) as _, "b".into());
    let repository = Repository::new(Arc::new(storage));
    let fixture = Fixture { repository: repository.clone(), ..Fixture::on(&SimFs::new()) };
    fixture.write().await.unwrap();
    fixture.back_up(6).await.unwrap();
    assert_eq!(fixture.prune(3).await, (2, 6));

    // Each listed file takes a virtual second. The repository has one head and one manifest.
    store.config_mut(|config| {
        config.wait_list_per_entry = Duration::from_secs(1);
        config.wait_list_with_delimiter_per_entry = Duration::from_secs(1);
    });
    let started = tokio::time::Instant::now();
    assert_eq!(fixture.replay(8).await.unwrap(), "78");
    assert_eq!(started.elapsed().as_secs(), 2);
}

#[tokio::test]
async fn incremental_audit_checks_only_newer_segments() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let head = repository.head(&fixture.log()).await.unwrap();
    let earlier = Head { last: Position { number: 6, ..head.last }, ..head.clone() };
    let mut full = Auditor::default();
    let base = full.base(repository, &earlier, TimeStamp::MAX).await.unwrap().unwrap();

    for (lost, passes) in [(6, true), (7, false)] {
        repository.remove_segment(&fixture.log(), lost).await.unwrap();
        let result = full.incremental(base, &earlier).base(repository, &head, TimeStamp::MAX).await;
        assert_eq!(result.ok(), passes.then_some(Some(base)));
    }
}

#[tokio::test]
async fn any_sign_of_a_newer_log_starts_a_search_for_its_segments() {
    for sign in ["none", "closed", "offsets", "base"] {
        let fixture = Fixture::new().await;
        let repository = &fixture.repository;
        let newer = fixture.header(9).name();
        repository.write(&segment_path(&newer, 1), Vec::new()).await.unwrap();

        let closed = repository.head(&fixture.log()).await.unwrap();
        repository.put_head(&Head { feeds: cursors::encode(&[]), ..closed.clone() }).await.unwrap();
        match sign {
            "closed" => repository.put_head(&closed).await.unwrap(),
            "offsets" => repository.put_offsets(&newer, &Offsets::default()).await.unwrap(),
            "base" => fixture.back_up(9).await.unwrap(),
            _ => {}
        }
        assert_eq!(repository.check_newer_heads(&fixture.log()).await.is_ok(), sign == "none");
    }
}

/// Returns a feed at `ts`. `regions` maps the first key of each region to its last log index.
fn feed_at(ts: u64, regions: &BTreeMap<u8, u64>) -> Vec<SavedFeed> {
    let ends = regions.keys().skip(1).chain([&u8::MAX]);
    let cursor = |((&start, &index), &end): ((&u8, &u64), &u8)| {
        let position = Writer::new().u64(1).u64(1).u64(index).u64(index).u64(1).u64(0).finish();
        let mut out = Writer::new();
        out.u8(1).bytes(&[start]).bytes(&[end]).u64(ts).u8(2).u64(0).u64(0).bytes(&position).u8(0);
        Cursor::decode(&out.finish()).unwrap()
    };
    let cursors = regions.iter().zip(ends).map(cursor).collect();
    vec![SavedFeed { key_mode: KeyMode::Raw, checkpoint: TimeStamp(ts), cursors }]
}

#[tokio::test]
async fn cursors_cost_what_changes_and_survive_a_crash_before_the_head() {
    let fixture = Fixture::on(&SimFs::new());
    let repository = &fixture.repository;
    let mut rng = Rng::new(1);
    let mut regions: BTreeMap<u8, u64> = (0..200).map(|key| (key, 0)).collect();
    let mut files = CursorFiles::default();
    let mut committed = feed_at(0, &regions);
    let mut head = Head { feeds: cursors::encode(&committed), ..Head::new(fixture.header(0)) };
    let mut stored = BTreeMap::new();

    for ts in 1..100 {
        // Odd rounds have a merge, and a write or a split.
        if ts % 2 == 1 {
            regions.remove(&(rng.range(1..250) as u8));
            regions.insert(rng.range(0..250) as u8, ts);
        }
        let field = files.save(repository, &head, feed_at(ts, &regions)).await.unwrap();
        assert_eq!(CursorFiles::load(repository, &head).await.unwrap().1, committed);
        assert!(field.len() <= 112 && field.starts_with(&[1, 2, 0, 0, 0, 18, 1, 1]));
        head.feeds = field;
        committed = feed_at(ts, &regions);

        for slot in 0..cursors::SLOTS {
            let file = repository.read(&cursors::path(&fixture.log(), slot)).await.unwrap();
            stored.entry(file.unwrap_or_default()).or_insert(ts);
        }
    }
    assert!(stored.values().all(|ts| ts % 2 == 1), "an idle round should write no file");
    assert!(stored.keys().map(Bytes::len).sum::<usize>() < 15 * cursors::encode(&committed).len());

    repository.remove_head(&fixture.log()).await.unwrap();
    assert!(matches!(CursorFiles::load(repository, &head).await, Err(Error::Corrupt { .. })));
    head.feeds = files.save(repository, &head, committed.clone()).await.unwrap();
    assert_eq!(CursorFiles::load(repository, &head).await.unwrap().1, committed);
}

#[tokio::test]
async fn checkpoint_includes_the_raw_writes_that_were_read_after_it() {
    let fixture = Fixture::new().await;
    let repository = &fixture.repository;
    let head = repository.head(&fixture.log()).await.unwrap();
    let checkpoint = fixture.checkpoint(9);
    let mut segment = head.next_segment(checkpoint, fixture.header(9).backup_ts);
    let key_set = KeySet::Raw(Cf::Default);
    let ts = TimeStamp(checkpoint.0 + 1);
    segment.records.push(Record { key_set, ts, change: Change::Delete("k".into()) });
    repository.append(head, segment).await.unwrap();

    for (ts, is_included) in [(TimeStamp(checkpoint.0 - 1), false), (checkpoint, true)] {
        let point = repository.timeline().await.unwrap().point(None, ts).unwrap();
        let replay = Replay::read(repository, &point, &Progress::default()).await.unwrap();
        assert_eq!(replay.overlay.has_changes(key_set), is_included);
    }
}

#[test]
fn clock_offset_format_is_pinned() {
    let mut offsets = Offsets::default();
    offsets.add(TimeStamp::ZERO, TimeStamp(9), -4096);
    let file = offsets.encode();
    let (version, payload, _) = types::codec::get_record(&file).unwrap();
    assert_eq!((version, &*hex::encode(payload)), (1, "0000000000000009fffffffffffff000"));
}

#[test]
fn only_transactional_deadlines_need_segment_version_2() {
    let head = Head::new(Header::new(ClusterId(7), ApiMode::V2, TimeStamp(9)));
    for (key_set, expire_at_ms, expected) in
        [(KeySet::Txn, None, 1), (KeySet::RAW[0], Some(5), 1), (KeySet::Txn, Some(5), 2)]
    {
        let pair = ExpiringPair { key: "k".into(), value: "v".into(), expire_at_ms };
        let mut segment = head.next_segment(TimeStamp(10), TimeStamp(11));
        segment.records.push(Record { key_set, ts: TimeStamp(10), change: Change::Put(pair) });

        let file = segment.encode();
        assert_eq!(types::codec::get_record(&file).unwrap().0, expected);
        assert_eq!(Segment::decode(&file), Ok(segment));
    }
}

#[test]
fn log_format_matches_golden_file() {
    let mut head = Head::new(Header::new(ClusterId(7), ApiMode::V2, TimeStamp(9)));
    let mut metadata = Manifest::new(head.header);
    metadata.keyspaces.push(Keyspace::new(5, "shop"));
    metadata.policies.insert((PolicyKind::LabelRule, "id".to_owned()), "{}".into());

    let record = |key_set, ts, change| Record { key_set, ts: TimeStamp(ts), change };
    let pair = ExpiringPair { key: "ra".into(), value: "1".into(), expire_at_ms: Some(99) };
    let mut segment = head.next_segment(TimeStamp(20), TimeStamp(30));
    segment.metadata = Some(metadata);
    segment.records = vec![
        record(KeySet::Txn, 10, Change::Reset(KeyRange::new("t", "u"))),
        record(KeySet::Txn, 11, Change::Delete("xb".into())),
        record(KeySet::Raw(Cf::Default), 25, Change::Put(pair)),
    ];

    let lines = include_str!("../../../tests/golden/log-1.txt").lines();
    let files = lines.filter(|line| !line.starts_with('#'));
    let files: Vec<_> = files.map(|line| hex::decode(line).unwrap()).collect();
    head.advance(&segment, Position::of(1, &files[0]));
    head.feeds = Bytes::from_static(&[0]);

    // The compression of a segment may change.
    assert_eq!(Segment::decode(&files[0]).unwrap(), segment);
    assert_eq!(Segment::decode(&segment.encode()).unwrap(), segment);
    assert_eq!(Head::decode(&files[1]).unwrap(), head);
    assert_eq!(head.encode(), files[1]);
}
