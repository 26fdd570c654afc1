//! Encryption at rest in embedded clusters and in `Db`. The tests write marked keys and values, and
//! search all files for the marker. `operations/encryption.rs` does the same with real processes.
#![cfg(feature = "cli")]

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    os::{fd::AsRawFd as _, unix::fs::PermissionsExt as _},
    path::{Path, PathBuf},
};

use server::config::{Base, Compression, Sources, load};
use testkit::command::output;
use testkit::eventually_blocking;
use tinykv::{Cluster, Config, Db, Key};
use types::{Code, KeyRange};

use crate::{embedded::Patient, processes::TINYKV, tidb::ingest::ingest};

/// The marker fits in one group of a memcomparable key.
const MARKER: &[u8] = b"CANARY";

/// Returns the contents of all files under `dir`. Skips the files that a node deletes meanwhile.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.ends_with("RESERVE") {
            found.extend(fs::read(&path).map(|contents| (path, contents)));
        }
    }
    found
}

/// Returns the files under `dir` that contain the marker, as text or in hexadecimal.
pub(crate) fn marked_files(dir: &Path) -> Vec<PathBuf> {
    let has_marker = |contents: &[u8]| {
        let text = String::from_utf8_lossy(contents);
        ["CANARY", "43414E415259", "43414e415259"].iter().any(|marker| text.contains(marker))
    };
    let marked = files(dir).into_iter().filter(|(_, contents)| has_marker(contents));
    marked.map(|(path, _)| path).collect()
}

fn new_key(dir: &Path, name: &str) -> PathBuf {
    assert_eq!(output(TINYKV, dir, &["key", "new", name]).0, 0);
    dir.join(name)
}

fn disable_compression(config: &mut Config) {
    config.storage.compression = Compression::None;
}

/// Splits, sends snapshots, ingests and crashes, with three schedulers. Returns the names of the
/// directories in which a file then has the marker.
async fn marked_dirs_after_workload(data: &Path, key_file: PathBuf) -> Vec<String> {
    let start = |stores| {
        let key_file = key_file.clone();
        let builder = Cluster::builder().data_dir(data).schedulers(3).stores(stores);
        let builder = builder.configure(disable_compression);
        builder.configure(|config| config.security.encryption_key_file = key_file).start()
    };

    let cluster = start(1).await.unwrap();
    let mut txn = cluster.patient_client().await.txn().begin().await.unwrap();
    for number in 0..100 {
        txn.put(format!("CANARY{number}"), MARKER.repeat(number)).await.unwrap();
    }
    txn.commit().await.unwrap();
    cluster.patient_faults().split(Key::txn("CANARY5")).await.unwrap();
    cluster.shutdown().await.unwrap();

    // The new stores receive snapshots.
    let cluster = start(3).await.unwrap();
    cluster.patient_faults().wait_for_replication().await.unwrap();
    let client = cluster.patient_client().await;
    ingest(&cluster, client.timestamp().await.unwrap(), "CANARY-ingested", "CANARY").await;
    for node in cluster.nodes() {
        cluster.patient_faults().crash(node).await.unwrap();
        cluster.patient_faults().restart(node).await.unwrap();
    }

    let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
    assert_eq!(snapshot.scan(KeyRange::all(), 1_000).await.unwrap().len(), 101);
    let mut marked = marked_files(data);
    cluster.shutdown().await.unwrap();
    marked.extend(marked_files(data));

    let components = marked.iter().flat_map(|path| path.strip_prefix(data).unwrap());
    components.map(|name| name.to_string_lossy().into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn canary_is_found_only_without_encryption() {
    let dir = tempfile::tempdir().unwrap();
    let marked = marked_dirs_after_workload(&dir.path().join("plain"), PathBuf::new()).await;
    for name in ["scheduler", "store-3", "engine", "MANIFEST", "raft"] {
        assert!(marked.iter().any(|marked| marked.starts_with(name)), "{name}: {marked:?}");
    }

    let key_file = new_key(dir.path(), "data.key");
    let marked = marked_dirs_after_workload(&dir.path().join("encrypted"), key_file).await;
    assert_eq!(marked, [""; 0]);
}

#[test]
fn db_is_encrypted_in_the_background_and_then_needs_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let key_file = new_key(dir.path(), "data.key");
    let builder = || Db::builder().configure(disable_compression);

    let db = builder().open(&data).unwrap();
    db.put("CANARY", "CANARY").unwrap();
    db.close().unwrap();
    assert!(!marked_files(&data).is_empty());

    let db = builder().key_file(&key_file).open(&data).unwrap();
    db.put("CANARY2", "CANARY").unwrap();
    eventually_blocking("all files are encrypted", || marked_files(&data), Vec::is_empty);
    db.close().unwrap();

    let before = files(&data);
    let other_key = new_key(dir.path(), "other.key");
    for (builder, reason) in [
        (builder(), "no key file is given"),
        (builder().key_file(other_key), "is encrypted with another key"),
        (builder().key_file(dir.path().join("missing.key")), "missing.key"),
        (builder().key_file(data.join("store-1/FORMAT")), "inside the data directory"),
    ] {
        let error = builder.open(&data).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert!(matches!(error.code(), Code::InvalidSetting | Code::EncryptionKey), "{error}");
    }
    assert!(files(&data) == before, "a rejected key must change no file");

    let db = builder().key_file(&key_file).open(&data).unwrap();
    assert_eq!(db.get("CANARY").unwrap().unwrap(), MARKER);
}

#[test]
fn only_unambiguous_settings_encrypt_existing_data() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = new_key(dir.path(), "data.key");
    Db::open(dir.path().join("plain")).unwrap().close().unwrap();
    Db::builder().key_file(&key_file).open(dir.path().join("encrypted")).unwrap().close().unwrap();

    for (name, method, expected) in [
        ("master-key.path", Some("plaintext"), [false, false, true]),
        ("master-key.path", None, [false, true, true]),
        ("master-key.path", Some("aes128-ctr"), [true; 3]),
        ("key-file", Some("plaintext"), [false, true, true]),
        ("key-file", None, [true; 3]),
    ] {
        let mut settings = vec![format!("security.encryption.{name}={}", key_file.display())];
        let setting = |method| format!("security.encryption.data-encryption-method={method}");
        settings.extend(method.map(setting));
        let mut loaded = load(Sources { settings, ..Sources::new(Base::Dev) }).unwrap();

        let has_keys = ["plain", "new", "encrypted"].map(|data| {
            loaded.config.node.data_dir = dir.path().join(data);
            !loaded.config.master_keys().unwrap().is_empty()
        });
        assert_eq!(has_keys, expected, "{name} with {method:?}");
        assert_eq!(loaded.warnings.is_empty(), expected == [true; 3], "{:?}", loaded.warnings);
    }
}

#[test]
fn key_can_come_from_a_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let key_file = new_key(dir.path(), "data.key");
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(&fs::read(&key_file).unwrap()).unwrap();
    drop(writer);

    let pipe = format!("/dev/fd/{}", reader.as_raw_fd());
    Db::builder().key_file(pipe).open(&data).unwrap().close().unwrap();
    assert_eq!(Db::open(&data).unwrap_err().code(), Code::EncryptionKey);
    Db::builder().key_file(key_file).open(&data).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_key_file_that_others_can_access() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = new_key(dir.path(), "k");
    let cluster = Cluster::builder().start().await.unwrap();
    let endpoints = cluster.endpoints().join(",");
    let doctor = ["doctor", "-e", &endpoints, "--config", "security.encryption.key-file=k"];

    for (mode, expected) in [(0o440, "the key file is valid"), (0o644, "chmod 600 k")] {
        fs::set_permissions(&key_file, fs::Permissions::from_mode(mode)).unwrap();
        let report = output(TINYKV, dir.path(), &doctor).1;
        assert!(report.contains(expected), "{report}");
    }
}

#[test]
fn key_file_is_private_and_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let key = |action| output(TINYKV, dir.path(), &["key", action, "k"]);
    assert_eq!(key("rotate").0, 3);

    let first = key("new").1;
    let (code, _, stderr) = key("new");
    assert!(code == 2 && stderr.contains("tinykv key rotate"), "{stderr}");

    let both = key("rotate").1;
    assert!(both.lines().count() == 2 && both.ends_with(&first), "{both}");
    assert_eq!(key("list").1, both);
    assert_eq!(dir.path().join("k").metadata().unwrap().permissions().mode() & 0o777, 0o600);
}
