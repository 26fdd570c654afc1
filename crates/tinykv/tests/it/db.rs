//! The embedded database, through its public API. `src/db/tests.rs` compares it with a model while
//! regions split and merge.

use std::{sync::Barrier, thread, time::Duration};

use tempfile::TempDir;
use testkit::eventually_blocking;
use tinykv::{
    ApiMode, Batch, Bytes, Cluster, Db, Iter, KeyRange, Kind, Previous, Result, Snapshot,
    TimeToLive, Transaction,
};
use types::{
    Code,
    limits::{ENTRY_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX},
};

use crate::embedded::Patient;

fn open() -> (Db, TempDir) {
    let dir = TempDir::new().unwrap();
    (Db::open(&dir).unwrap(), dir)
}

fn keys(iter: impl Iterator<Item = Result<(Bytes, Bytes)>>) -> Vec<String> {
    iter.map(|pair| String::from_utf8(pair.unwrap().0.to_vec()).unwrap()).collect()
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap())
}

fn increment(txn: &mut Transaction, key: &str) -> Result<()> {
    let value = number(txn.get(key)?) + 1;
    txn.put(key, value.to_string())
}

#[track_caller]
fn code<T: std::fmt::Debug>(result: Result<T>) -> Code {
    result.unwrap_err().code()
}

#[test]
fn all_methods_share_one_key_space() -> Result<()> {
    let (db, dir) = open();
    db.transaction(|txn| txn.put("a", "from a transaction"))?;
    db.put("b", "from a put")?;
    let mut batch = db.batch();
    batch.put("c", "from a batch")?;
    assert_eq!((batch.len(), db.get("c")?), (1, None));
    batch.commit()?;
    let before = db.snapshot()?;
    assert!(db.compare_and_swap("a", Some("from a transaction".into()), None)?.0);

    let mut txn = db.begin()?;
    txn.put("d", "uncommitted")?;
    txn.delete("b")?;
    assert_eq!(keys(txn.iter()?), ["c", "d"]);
    assert_eq!(keys(db.iter()?.rev()), ["c", "b"]);
    txn.rollback();
    assert_eq!(keys(before.range("a"..="b")?), ["a", "b"]);
    assert_eq!(keys(before.range(b"b"..b"z")?), ["b", "c"]);
    assert_eq!(keys(before.range(.."")?), [""; 0]);
    db.close()?;
    assert_eq!(keys(Db::open(&dir)?.iter()?), ["b", "c"]);
    Ok(())
}

#[test]
fn methods_take_borrowed_keys_values_and_ranges() -> Result<()> {
    let (db, _dir) = open();
    let owned = String::from("k/1");
    let (text, bytes): (&str, &[u8]) = (&owned, owned.as_bytes());
    db.put(text, b"v")?;
    db.transaction(|txn| txn.put(b"k/2", bytes))?;

    assert_eq!(db.compare_and_swap(&owned, None, text)?, (false, Previous(Some("v".into()))));
    assert!(db.compare_and_swap(bytes, b"v", &owned)?.0);
    assert!(db.compare_and_swap(text, db.get(text)?, 7_u64.to_be_bytes())?.0);
    assert_eq!(keys(db.range(KeyRange::prefix("k/"))?), ["k/1", "k/2"]);
    assert_eq!((db.count(..=bytes)?, db.count(&owned..)?), (1, 2));
    db.delete_range(text, b"k/2")?;
    assert_eq!(db.scan(bytes, "", 10)?, [("k/2".into(), "k/1".into())]);
    Ok(())
}

#[test]
fn range_deletion_is_ordered_among_the_writes_of_its_transaction() -> Result<()> {
    let (db, dir) = open();
    for key in ["a/1", "a/2", "b"] {
        db.put(key, "old")?;
    }

    let mut txn = db.begin()?;
    txn.put("a/3", "deleted again")?;
    txn.delete_range(KeyRange::prefix("a/"))?;
    txn.delete_range("b".."b")?;
    txn.put("a/2", "new")?;
    assert_eq!((txn.get("a/1")?, txn.ttl("a/3")?), (None, TimeToLive::NotFound));
    assert_eq!(keys(txn.iter()?), ["a/2", "b"]);
    assert_eq!(keys(db.iter()?), ["a/1", "a/2", "b"]);
    txn.commit()?;

    db.close()?;
    let db = Db::open(&dir)?;
    assert_eq!(db.scan("", "", 10)?, [("a/2".into(), "new".into()), ("b".into(), "old".into())]);
    Ok(())
}

#[test]
fn range_deletion_and_count_conflict_with_a_new_key_in_their_range() -> Result<()> {
    let (db, _dir) = open();
    for (concurrent, is_conflict) in [("b", false), ("a/new", true)] {
        let mut deleter = db.begin()?;
        let mut counter = db.begin()?;
        deleter.delete_range(KeyRange::prefix("a/"))?;
        let count = counter.count(KeyRange::prefix("a/"))?;
        counter.put("count", count.to_string())?;
        db.put(concurrent, "")?;

        let expected = is_conflict.then(|| (Kind::Conflict, Some(concurrent.into())));
        for txn in [counter, deleter] {
            let failure = txn.commit().err().map(|error| (error.kind(), error.key().cloned()));
            assert_eq!(failure, expected);
        }
    }
    assert_eq!(keys(db.iter()?), ["a/new", "b", "count"]);
    Ok(())
}

#[test]
fn ttl_is_a_duration_or_a_number_of_seconds() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let db = Db::builder().with_ttl().open(&dir)?;
    db.put_with_ttl("duration", "", Duration::from_hours(1))?;
    db.put_with_ttl("seconds", "", 3600)?;
    db.put_with_ttl("none", "", 0)?;
    for ttl in [Duration::ZERO, Duration::MAX] {
        assert_eq!(code(db.put_with_ttl("invalid", "", ttl)), Code::InvalidRequest);
    }

    let mut txn = db.begin()?;
    for ttl in [db.ttl("duration")?, txn.ttl("seconds")?] {
        assert!(matches!(ttl, TimeToLive::Seconds(60..=3600)), "{ttl:?}");
    }
    assert_eq!((db.ttl("none")?, db.ttl("invalid")?), (TimeToLive::Forever, TimeToLive::NotFound));
    txn.put_with_ttl("none", "", Duration::from_millis(1500))?;
    assert_eq!(txn.ttl("none")?, TimeToLive::Seconds(2));

    // The transaction has read the TTL of this key, and nothing else of it.
    db.put("seconds", "")?;
    assert!(txn.commit().unwrap_err().is_conflict());
    Ok(())
}

#[test]
fn transaction_conflicts_with_every_kind_of_write_to_its_reads() -> Result<()> {
    let (db, _dir) = open();
    let writes: [&dyn Fn() -> Result<()>; 6] = [
        &|| db.put("k", "1"),
        &|| db.compare_and_swap("k", "1", "2").map(drop),
        &|| db.transaction(|txn| increment(txn, "k")),
        &|| db.delete("k"),
        &|| db.delete_range("a", "l"),
        &|| db.transaction(|txn| txn.delete_range("a"..="k")),
    ];

    for write in writes {
        let mut reader = db.begin()?;
        let mut writer = db.begin()?;
        let mut unrelated = db.begin()?;
        let read_only = db.begin()?;
        let before = db.get("k")?;
        write()?;
        assert_eq!((reader.get("k")?, read_only.get("k")?), (before.clone(), before));

        reader.put("out", "1")?;
        writer.put("k", "lost update")?;
        increment(&mut unrelated, "unrelated")?;
        assert!(reader.commit().unwrap_err().is_conflict());
        assert!(writer.commit().unwrap_err().is_conflict());
        unrelated.commit()?;
        read_only.commit()?;
    }
    assert_eq!(keys(db.iter()?), ["unrelated"]);
    Ok(())
}

#[test]
fn write_skew_and_phantoms_are_conflicts() -> Result<()> {
    let (db, _dir) = open();
    let mut first = db.begin()?;
    let mut second = db.begin()?;
    for (txn, own, other) in [(&mut first, "x", "y"), (&mut second, "y", "x")] {
        assert_eq!(txn.get(other)?, None);
        txn.put(own, "taken")?;
    }
    first.commit()?;
    assert!(second.commit().unwrap_err().is_conflict());

    let mut first = db.begin()?;
    let mut second = db.begin()?;
    for (txn, booking) in [(&mut first, "room/ada"), (&mut second, "room/grace")] {
        assert_eq!(txn.prefix("room/")?.count(), 0);
        txn.put(booking, "")?;
    }
    first.commit()?;
    assert!(second.commit().unwrap_err().is_conflict());
    assert_eq!(keys(db.iter()?), ["room/ada", "x"]);
    Ok(())
}

#[test]
fn only_the_consumed_part_of_a_range_conflicts() -> Result<()> {
    let (db, _dir) = open();
    db.put("job/5", "")?;
    for (is_reversed, concurrent, is_conflict) in [
        (false, "job/6", false),
        (false, "job/4", true),
        (true, "job/4", false),
        (true, "job/6", true),
    ] {
        let mut txn = db.begin()?;
        let mut jobs = txn.prefix("job/")?;
        let (job, _) = if is_reversed { jobs.next_back() } else { jobs.next() }.unwrap()?;
        txn.put("taken", job)?;
        db.put(concurrent, "")?;
        assert_eq!(txn.commit().is_err(), is_conflict, "{is_reversed} {concurrent}");
        db.delete(concurrent)?;
    }
    Ok(())
}

#[test]
fn concurrent_counters_lose_no_update() {
    const THREADS: u64 = 16;
    const INCREMENTS: u64 = 15;
    let (db, _dir) = open();
    let db = &db;
    let start = &Barrier::new(THREADS as usize);

    thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || {
                start.wait();
                for _ in 0..INCREMENTS {
                    if thread % 4 != 0 {
                        db.transaction(|txn| increment(txn, "counter")).unwrap();
                        continue;
                    }
                    let mut old = db.get("counter").unwrap();
                    loop {
                        let new = (number(old.clone()) + 1).to_string();
                        match db.compare_and_swap("counter", old, new).unwrap() {
                            (true, _) => break,
                            (false, Previous(current)) => old = current,
                        }
                    }
                }
            });
        }
    });

    assert_eq!(number(db.get("counter").unwrap()), THREADS * INCREMENTS);
}

#[test]
fn retry_helper_reruns_conflicts_and_stops_at_other_errors() -> Result<()> {
    let (db, _dir) = open();
    let mut attempts = 0;
    db.transaction(|txn| {
        attempts += 1;
        increment(txn, "k")?;
        // The fourth attempt has priority. A write from inside it must not deadlock.
        if attempts <= 4 { db.put("k", attempts.to_string()) } else { Ok(()) }
    })?;
    assert_eq!((attempts, number(db.get("k")?)), (5, 5));

    let aborted: Result<(), Box<dyn std::error::Error>> = db.try_transaction(|txn| {
        attempts += 1;
        txn.delete("k")?;
        Err("aborted".into())
    });
    assert_eq!((attempts, aborted.unwrap_err().to_string()), (6, "aborted".to_owned()));
    assert_eq!(number(db.get("k")?), 5);
    Ok(())
}

#[test]
fn batch_may_exceed_a_raft_entry_up_to_its_own_limit() -> Result<()> {
    let (db, dir) = open();
    let value = Bytes::from(vec![7; VALUE_BYTES_MAX]);
    let mut batch = db.batch();
    for key in ["a", "b", "c", "d", "e", "f", "a"] {
        batch.put(key, value.clone())?;
    }
    assert_eq!(code(batch.put("g", value.clone())), Code::BatchTooLarge);
    assert!(batch.len() * value.len() > ENTRY_BYTES_MAX);
    batch.commit()?;
    db.close()?;
    let db = Db::open(&dir)?;
    assert_eq!(keys(db.iter()?), ["a", "b", "c", "d", "e", "f"]);
    assert!(db.get("f")? == Some(value));
    Ok(())
}

#[test]
fn invalid_input_is_rejected_and_changes_nothing() -> Result<()> {
    let (db, _dir) = open();
    let long = vec![b'k'; KEY_BYTES_MAX + 1];
    let huge = vec![0; VALUE_BYTES_MAX + 1];

    let mut txn = db.begin()?;
    assert_eq!(code(txn.put("", "v")), Code::InvalidRequest);
    assert_eq!(code(txn.put(long.clone(), "v")), Code::KeyTooLarge);
    assert_eq!(code(txn.put("k", huge.clone())), Code::ValueTooLarge);
    assert_eq!(code(txn.get(&long)), Code::KeyTooLarge);
    assert_eq!(code(txn.range("b".."a")), Code::InvalidRequest);
    assert_eq!(code(txn.delete_range("b".."a")), Code::InvalidRequest);
    assert_eq!(code(txn.delete_range("a".."")), Code::InvalidRequest);
    assert_eq!(code(txn.delete_range(&huge..)), Code::KeyTooLarge);
    assert!(txn.put_with_ttl("k", "v", 1).unwrap_err().help().contains("with_ttl()"));
    txn.put(&long[1..], "the longest key")?;
    txn.commit()?;

    assert_eq!(code(db.delete("")), Code::InvalidRequest);
    assert_eq!(
        code(db.compare_and_swap("k", None, Some(huge.clone().into()))),
        Code::ValueTooLarge
    );
    assert_eq!(code(db.delete_range("z", "a")), Code::InvalidRequest);
    assert_eq!(code(db.prefix(&huge)), Code::KeyTooLarge);
    assert_eq!((db.get("")?, db.scan("z", "a", 10)?), (None, Vec::new()));
    assert_eq!(db.range(..=&long[1..])?.count(), 1);
    Ok(())
}

#[test]
fn handles_fail_after_close_and_do_not_keep_the_directory_open() -> Result<()> {
    let (db, dir) = open();
    db.transaction(|txn| txn.put("a", "1").and(txn.put("b", "2")))?;
    let snapshot = db.snapshot()?;
    let mut iter = db.iter()?;
    let mut batch = db.batch();
    let mut txn = db.begin()?;
    iter.next().unwrap()?;
    batch.put("c", "3")?;
    txn.put("d", "4")?;
    assert_eq!(code(Db::open(&dir)), Code::DataDirLocked);
    db.close()?;

    let db = Db::open(&dir)?;
    assert_eq!(code(snapshot.get("a")), Code::DatabaseClosed);
    assert_eq!(code(snapshot.iter()), Code::DatabaseClosed);
    assert_eq!(code(iter.next().unwrap()), Code::DatabaseClosed);
    assert!(iter.next().is_none());
    assert_eq!(code(batch.commit()), Code::DatabaseClosed);
    assert_eq!(code(txn.get("d")), Code::DatabaseClosed);
    assert_eq!(code(txn.commit()), Code::DatabaseClosed);
    assert_eq!(keys(db.iter()?), ["a", "b"]);
    Ok(())
}

#[test]
fn keys_expire_in_the_database_but_not_in_a_snapshot() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let db = Db::builder().with_ttl().open(&dir)?;
    let mut txn = db.begin()?;
    txn.put_with_ttl("brief", "1", 1)?;
    txn.put_with_ttl("lasting", "2", 3600)?;
    txn.commit()?;
    let snapshot = db.snapshot()?;
    let before = keys(snapshot.iter()?);

    eventually_blocking("the key has expired", || db.get("brief").unwrap(), Option::is_none);
    assert_eq!(keys(db.begin()?.iter()?), ["lasting"]);
    assert_eq!(keys(snapshot.iter()?), before);
    Ok(())
}

#[test]
fn transactions_span_keyspaces_but_range_deletions_do_not() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let db = Db::builder().configure(|config| config.storage.api = ApiMode::V2).open(&dir)?;
    let all = ["r\0\0\0a", "r\0\0\x01a", "r\0\0\x02a"];
    db.transaction(|txn| {
        for key in all {
            txn.put_with_ttl(key, "v", 3600)?;
        }
        Ok(())
    })?;

    assert_eq!(keys(db.iter()?), all);
    assert_eq!(db.scan("r\0\0\x01", "", 10)?.len(), 1);
    assert_eq!(code(db.batch().put("x\0\0\0a", "v")), Code::KeyspacePrefix);
    assert_eq!(code(db.prefix("a")), Code::KeyspacePrefix);
    assert_eq!(code(db.delete_range("", "")), Code::KeyspacePrefix);
    db.delete_range("r\0\0\x01", "")?;
    assert_eq!(keys(db.iter()?), [all[0], all[2]]);

    // The last keyspace ends where all raw keys end.
    let mut txn = db.begin()?;
    txn.delete_range(all[0]..)?;
    txn.delete_range(KeyRange::prefix(b"r\xff\xff\xff"))?;
    assert_eq!(keys(txn.iter()?), [all[2]]);
    assert_eq!(txn.count(b"r\xff\xff\xff"..)?, 0);
    txn.commit()?;
    assert_eq!(keys(db.iter()?), [all[2]]);
    Ok(())
}

#[tokio::test]
async fn database_works_inside_a_runtime_and_across_threads() -> Result<()> {
    fn is_shareable<T: Send + Sync + 'static>() {}
    is_shareable::<(Db, Snapshot, Iter, Batch, Transaction)>();

    let (db, dir) = open();
    assert_eq!(code(Db::open(&dir)), Code::DataDirLocked);
    let mut txn = db.begin()?;
    txn.put("a", "1")?;
    txn.commit()?;
    let iter = db.iter()?;
    assert_eq!(tokio::task::spawn_blocking(|| keys(iter)).await.unwrap(), ["a"]);
    db.close()
}

#[test]
fn database_with_network_clients_rejects_only_transactions() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let db = Db::builder().configure(|it| it.server.addr = "127.0.0.1:0".into()).open(&dir)?;
    db.put("a", "1")?;
    assert_eq!(keys(db.iter()?), ["a"]);
    assert_eq!(code(db.begin()), Code::Unsupported);
    Ok(())
}

#[tokio::test]
async fn directory_with_mvcc_data_is_rejected() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::builder().data_dir(dir.path()).start().await?;
    let mut txn = cluster.patient_client().await.txn().begin().await?;
    txn.put("a", "1").await?;
    txn.commit().await?;
    cluster.shutdown().await?;
    let error = Db::open(&dir).unwrap_err();
    assert_eq!(error.code(), Code::KeyModeConflict);
    assert!(error.help().contains("tinykv dev"));
    Ok(())
}

#[tokio::test]
async fn backup_does_not_omit_transactional_keys() -> Result<()> {
    let dir = TempDir::new().unwrap();
    let (data, backup) = (dir.path().join("data"), dir.path().join("backup"));
    let cluster = Cluster::builder().api(ApiMode::V2).data_dir(&data).start().await?;
    cluster.patient_client().await.txn().put("a", "1").await?;
    cluster.shutdown().await?;

    let db = Db::builder().configure(|config| config.storage.api = ApiMode::V2).open(&data)?;
    assert_eq!(code(db.backup(&backup)), Code::Unsupported);
    assert!(!backup.exists());
    Ok(())
}

#[tokio::test]
async fn directory_of_a_scheduler_group_is_rejected() -> Result<()> {
    let dir = TempDir::new().unwrap();
    Cluster::builder().schedulers(3).data_dir(dir.path()).start().await?.shutdown().await?;
    assert_eq!(code(Db::open(&dir)), Code::DataDirMismatch);
    Ok(())
}

#[cfg(feature = "cli")]
mod kill {
    use std::{
        io::{BufRead, BufReader},
        path::Path,
        process::{Command, Stdio},
    };

    use testkit::{block_on, command::Running};

    use super::*;
    use crate::processes::{EPHEMERAL_PORTS, TINYKV};

    /// Makes the test binary run [`write_until_killed`] in this directory.
    const WRITER_DIR: &str = "EMBEDDED_WRITER_DIR";
    const WRITERS: [&str; 2] = ["batch", "transaction"];
    const KEYS: usize = 100;
    /// Each transaction replaces all keys with this prefix by one that ends with its number.
    const SCRATCH: &str = "050/scratch/";

    /// Each writer repeatedly sets all of its keys to the next number, and then prints the number.
    /// The keys of the writers alternate, and regions split at a fraction of them.
    fn write_until_killed(dir: &Path) {
        let builder = Db::builder().configure(|config| {
            config.coprocessor.region_max_keys = 30;
            config.coprocessor.region_split_keys = 20;
            config.raftstore.raft_base_tick_interval = Duration::from_millis(10);
            config.raftstore.split_region_check_tick_interval = Duration::from_millis(10);
        });

        let db = &builder.open(dir).unwrap();
        thread::scope(|scope| {
            for writer in WRITERS {
                scope.spawn(move || {
                    for next in number(db.get(format!("000/{writer}")).unwrap()) + 1..u64::MAX {
                        set_all_keys(db, writer, &format!("{next:0500}")).unwrap();
                        println!("\n{writer} {next}");
                    }
                });
            }
        });
    }

    /// Atomically sets all keys of `writer` to `value`, by the method that `writer` names.
    fn set_all_keys(db: &Db, writer: &str, value: &str) -> Result<()> {
        let keys = || (0..KEYS).map(|at| format!("{at:03}/{writer}"));
        if writer == "batch" {
            let mut batch = db.batch();
            for key in keys() {
                batch.put(key, value)?;
            }
            return batch.commit();
        }

        db.transaction(|txn| {
            txn.delete_range(KeyRange::prefix(SCRATCH))?;
            txn.put(format!("{SCRATCH}{value}"), "")?;
            for key in keys() {
                txn.put(key, value)?;
            }
            Ok(())
        })
    }

    /// Kills a writing process after `commits` commits. Returns each writer's last acknowledged
    /// number.
    fn run_and_kill(dir: &Path, commits: usize) -> [u64; 2] {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "db::kill::writes_are_atomic_and_durable", "--nocapture"])
            .env(WRITER_DIR, dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut acknowledged = [0; 2];
        let mut seen = 0;
        for line in BufReader::new(child.stdout.take().unwrap()).lines().map_while(|it| it.ok()) {
            let Some((writer, number)) = line.split_once(' ') else { continue };
            let Some(at) = WRITERS.iter().position(|name| *name == writer) else { continue };
            acknowledged[at] = number.parse().unwrap();
            seen += 1;
            if seen == commits {
                child.kill().unwrap();
            }
        }

        child.wait().unwrap();
        assert!(seen >= commits, "the writer exited by itself");
        acknowledged
    }

    #[track_caller]
    fn check(pairs: &[(Bytes, Bytes)], acknowledged: [u64; 2]) {
        for (writer, acknowledged) in WRITERS.into_iter().zip(acknowledged) {
            let own = pairs.iter().filter(|(key, _)| key.ends_with(writer.as_bytes()));
            let numbers: Vec<u64> = own.map(|(_, value)| number(Some(value.clone()))).collect();
            assert_eq!(numbers, [numbers[0]; KEYS], "a {writer} was applied in part");
            assert!(acknowledged <= numbers[0], "an acknowledged {writer} was lost");

            if writer == "transaction" {
                let scratch = pairs.iter().filter(|(key, _)| key.starts_with(SCRATCH.as_bytes()));
                let scratch = scratch.map(|(key, _)| number(Some(key.slice(SCRATCH.len()..))));
                assert_eq!(Vec::from_iter(scratch), [numbers[0]], "a range was deleted in part");
            }
        }
    }

    #[test]
    fn writes_are_atomic_and_durable() {
        if let Some(dir) = std::env::var_os(WRITER_DIR) {
            return write_until_killed(Path::new(&dir));
        }
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("data");
        for commits in [150, 31, 12, 53] {
            let acknowledged = run_and_kill(&data, commits);
            check(&Db::open(&data).unwrap().scan("", "", usize::MAX).unwrap(), acknowledged);
        }

        // A server recovers the same state, without the help of a `Db`.
        let acknowledged = run_and_kill(&data, 40);
        let args = [&["dev", "--data", "data"], &EPHEMERAL_PORTS[..]].concat();
        let (server, ready) = Running::start(TINYKV, dir.path(), &args);
        let (pairs, regions) = block_on(async {
            let endpoint = ready["schedulers"][0].as_str().unwrap().to_owned();
            let client = testkit::patient::connect([endpoint]).await;
            let pairs = client.raw().scan(KeyRange::all(), 1000).await.unwrap();
            (pairs, client.regions(KeyRange::all(), 100).await.unwrap().len())
        });
        let pairs: Vec<_> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
        check(&pairs, acknowledged);
        assert!(regions > 1, "the writes never spanned regions");
        server.stop();
    }
}

#[test]
#[cfg(feature = "cli")]
fn database_of_an_old_release_is_migrated() {
    let dir = TempDir::new().unwrap();
    let archive = std::fs::File::open("../../tests/compat/fd39366.tar.zst").unwrap();
    tar::Archive::new(zstd::Decoder::new(archive).unwrap()).unpack(&dir).unwrap();
    let expected = std::fs::read_to_string(dir.path().join("v1.expect")).unwrap();

    // The second round opens the result of the migration.
    for _ in 0..2 {
        let db = Db::open(dir.path().join("v1")).unwrap();
        assert_eq!(db.iter().unwrap().map(Result::unwrap).count(), expected.lines().count());
        assert_eq!(db.get(b"bin\x00\xff").unwrap().unwrap(), r"a\x00\x0a\\b");
        db.close().unwrap();
        assert!(!dir.path().join("v1/store-1/engine/0.jnl").exists());
    }
}
