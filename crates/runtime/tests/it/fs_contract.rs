//! Contract tests for [`Fs`], run against both the real and the simulated file system. Further
//! tests cover the faults that only the simulated file system supports: crashes, full disks, and
//! failing or hanging syncs.
//!
//! The crash tests here cover directory entries and whole files. Sector-level tests are in
//! `sim/image.rs`.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
};

use runtime::{Fs, Rng, fs::Cached, real::RealFs, sim::SimFs, task};

/// Generates two tests for each named function, one on the real and one on the simulated file
/// system. Each test gets its own directory.
macro_rules! on_both {
    ($($name:ident),* $(,)?) => {
        mod real {
            $(#[test]
            fn $name() {
                let temp_dir = tempfile::tempdir().unwrap();
                super::$name(&super::RealFs::new(), temp_dir.path());
            })*
        }
        mod sim {
            $(#[test]
            fn $name() {
                let fs = super::SimFs::new();
                super::Fs::create_dir_all(&fs, super::Path::new("/data")).unwrap();
                super::$name(&fs, super::Path::new("/data"));
            })*
        }
    };
}

on_both!(
    reads_return_bytes_written_at_offset,
    read_past_end_fails,
    cached_and_direct_reads_are_exact,
    set_len_truncates_and_zero_extends,
    handles_share_file_contents,
    open_creates_file_only_in_existing_directory,
    list_is_sorted_by_name,
    rename_replaces_target,
    removed_file_stays_open_in_handles,
    replace_leaves_no_temporary_file,
    lock_is_exclusive_and_records_holder,
    missing_path_returns_not_found,
    create_dir_all_creates_parents,
);

fn write(fs: &dyn Fs, path: &Path, bytes: &[u8]) {
    let file = fs.open(path).unwrap();
    file.set_len(0).unwrap();
    file.write_all_at(bytes, 0).unwrap();
}

fn kind<T>(result: io::Result<T>) -> Option<io::ErrorKind> {
    result.err().map(|error| error.kind())
}

fn reads_return_bytes_written_at_offset(fs: &dyn Fs, dir: &Path) {
    let file = fs.open(&dir.join("file")).unwrap();
    assert!(file.is_empty().unwrap());
    file.write_all_at(b"world", 1000).unwrap();
    file.write_all_at(b"hello", 995).unwrap();
    file.write_all_at(b"", 5000).unwrap();
    file.sync().unwrap();
    let mut bytes = [0; 12];
    file.read_exact_at(&mut bytes, 993).unwrap();
    assert_eq!(&bytes, b"\0\0helloworld");
    assert_eq!(file.len().unwrap(), 1005);
}

fn cached_and_direct_reads_are_exact(fs: &dyn Fs, dir: &Path) {
    let contents: Vec<u8> = (0..20_000).map(|n| (n % 251) as u8).collect();
    let file = fs.open(&dir.join("file")).unwrap();
    file.write_all_at(&contents, 0).unwrap();
    file.sync().unwrap();
    file.evict_from(8192);

    for range in [1..10, 4000..9000, 8192..12_288, 19_000..20_000] {
        let expected = &contents[range.clone()];
        let mut bytes = vec![0; range.len()];
        let cached = file.read_cached(&mut bytes, range.start as u64);
        assert!(cached != Cached::Hit || bytes == expected, "a short read is no hit");

        bytes.fill(0);
        file.read_direct(&mut bytes, range.start as u64).unwrap();
        assert_eq!(bytes, expected);
    }

    for offset in [19_999, 20_000] {
        assert_ne!(file.read_cached(&mut [0; 2], offset), Cached::Hit);
        assert_eq!(kind(file.read_direct(&mut [0; 2], offset)), Some(io::ErrorKind::UnexpectedEof));
    }
}

fn read_past_end_fails(fs: &dyn Fs, dir: &Path) {
    let file = fs.open(&dir.join("file")).unwrap();
    file.write_all_at(b"abc", 0).unwrap();
    assert_eq!(kind(file.read_exact_at(&mut [0; 4], 0)), Some(io::ErrorKind::UnexpectedEof));
    assert_eq!(kind(file.read_exact_at(&mut [0; 1], 100)), Some(io::ErrorKind::UnexpectedEof));
}

fn set_len_truncates_and_zero_extends(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("file");
    write(fs, &path, b"abcdef");
    let file = fs.open(&path).unwrap();
    file.set_len(2).unwrap();
    file.set_len(4).unwrap();
    assert_eq!(fs.read(&path).unwrap().unwrap(), b"ab\0\0");
}

fn handles_share_file_contents(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("file");
    let one = fs.open(&path).unwrap();
    let other = fs.open(&path).unwrap();
    one.write_all_at(b"x", 0).unwrap();
    assert_eq!(other.len().unwrap(), 1);
}

fn open_creates_file_only_in_existing_directory(fs: &dyn Fs, dir: &Path) {
    fs.open(&dir.join("new")).unwrap();
    assert!(fs.exists(&dir.join("new")).unwrap());
    assert_eq!(kind(fs.open(&dir.join("nowhere/file"))), Some(io::ErrorKind::NotFound));
    assert_eq!(kind(fs.open(dir)), Some(io::ErrorKind::IsADirectory));
}

fn list_is_sorted_by_name(fs: &dyn Fs, dir: &Path) {
    for name in ["b", "LOG-10", "a", "LOG-9"] {
        fs.open(&dir.join(name)).unwrap();
    }
    fs.create_dir_all(&dir.join("c/deeper")).unwrap();
    let names: Vec<PathBuf> =
        ["LOG-10", "LOG-9", "a", "b", "c"].iter().map(|name| dir.join(name)).collect();
    assert_eq!(fs.list(dir).unwrap(), names);
}

fn rename_replaces_target(fs: &dyn Fs, dir: &Path) {
    let (from, to) = (dir.join("from"), dir.join("to"));
    write(fs, &from, b"new");
    write(fs, &to, b"old and longer");
    fs.rename(&from, &to).unwrap();
    fs.sync_dir(dir).unwrap();
    assert_eq!(fs.read(&to).unwrap().unwrap(), b"new");
    assert_eq!(fs.read(&from).unwrap(), None);
}

fn removed_file_stays_open_in_handles(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("file");
    write(fs, &path, b"old");
    let old = fs.open(&path).unwrap();
    fs.remove(&path).unwrap();
    assert!(!fs.exists(&path).unwrap());
    write(fs, &path, b"other");
    assert_eq!(old.len().unwrap(), 3);
}

fn replace_leaves_no_temporary_file(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("FORMAT");
    write(fs, &dir.join("FORMAT.tmp"), b"left over by a crash, and longer");
    fs.replace(&path, b"one").unwrap();
    fs.replace(&path, b"two").unwrap();
    assert_eq!(fs.read(&path).unwrap().unwrap(), b"two");
    assert_eq!(fs.list(dir).unwrap(), [path]);
}

fn lock_is_exclusive_and_records_holder(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("LOCK");
    write(fs, &path, b"something much longer than the line that names the holder of this lock\n");
    let lock = fs.lock(&path).unwrap().expect("the lock should be free");
    assert!(fs.lock(&path).unwrap().is_none(), "a second lock in the same process must fail");
    let holder = String::from_utf8(fs.read(&path).unwrap().unwrap()).unwrap();
    assert!(
        holder.starts_with("pid ") && holder.ends_with('\n') && holder.lines().count() == 1,
        "{holder}"
    );
    drop(lock);
    let again = fs.lock(&path).unwrap();
    assert!(again.is_some(), "dropping the guard must release the lock");
}

fn missing_path_returns_not_found(fs: &dyn Fs, dir: &Path) {
    let path = dir.join("nothing");
    assert!(!fs.exists(&path).unwrap());
    assert_eq!(fs.read(&path).unwrap(), None);
    let not_found = Some(io::ErrorKind::NotFound);
    assert_eq!(kind(fs.remove(&path)), not_found);
    assert_eq!(kind(fs.rename(&path, &dir.join("other"))), not_found);
    assert_eq!(kind(fs.list(&path)), not_found);
    assert_eq!(kind(fs.sync_dir(&path)), not_found);
}

fn create_dir_all_creates_parents(fs: &dyn Fs, dir: &Path) {
    fs.create_dir_all(&dir.join("a/b/c")).unwrap();
    fs.create_dir_all(&dir.join("a/b/c")).unwrap();
    assert_eq!(fs.list(&dir.join("a/b")).unwrap(), [dir.join("a/b/c")]);
    write(fs, &dir.join("file"), b"");
    assert!(fs.create_dir_all(&dir.join("file/below")).is_err());
}

#[test]
fn lock_held_by_another_process_is_detected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("LOCK");
    let fs = RealFs::new();

    // The lock belongs to the open file. The child inherits that file as its stdout, and this
    // process closes its own copy. The child exits when its stdin is closed.
    let file = std::fs::File::create(&path).unwrap();
    file.lock().unwrap();
    let mut holder = std::process::Command::new("cat")
        .stdin(std::process::Stdio::piped())
        .stdout(file)
        .spawn()
        .unwrap();
    assert!(
        fs.lock(&path).unwrap().is_none(),
        "locking must fail while another process holds the lock"
    );

    drop(holder.stdin.take());
    holder.wait().unwrap();
    assert!(
        fs.lock(&path).unwrap().is_some(),
        "locking must succeed after the other process exits"
    );
}

/// Simulates 500 crashes and returns the distinct outcomes, each as a list of file names and
/// contents.
fn crashes(fs: &SimFs) -> BTreeSet<Vec<(String, String)>> {
    let mut rng = Rng::new(11);
    (0..500).map(|_| contents(&fs.crash(&mut rng))).collect()
}

fn contents(fs: &SimFs) -> Vec<(String, String)> {
    let dir = Path::new("/d");
    let names = fs.list(dir).unwrap_or_default();
    let name = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().into_owned();
    let text =
        |path: &PathBuf| String::from_utf8_lossy(&fs.read(path).unwrap().unwrap()).into_owned();
    names.iter().map(|path| (name(path), text(path))).collect()
}

fn files<const N: usize>(files: [(&str, &str); N]) -> Vec<(String, String)> {
    files.map(|(name, text)| (name.to_owned(), text.to_owned())).to_vec()
}

/// Returns a simulated file system with the durable directory `/d`.
fn disk() -> SimFs {
    let fs = SimFs::new();
    fs.create_dir_all(Path::new("/d")).unwrap();
    fs.sync_dir(Path::new("/")).unwrap();
    fs
}

#[test]
fn new_file_may_be_lost_until_directory_sync() {
    let fs = disk();
    let file = fs.open(Path::new("/d/a")).unwrap();
    file.write_all_at(b"x", 0).unwrap();
    file.sync().unwrap();
    assert_eq!(crashes(&fs), BTreeSet::from([files([]), files([("a", "x")])]));
    fs.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(crashes(&fs), BTreeSet::from([files([("a", "x")])]));
}

#[test]
fn unsynced_rename_and_removal_are_atomic() {
    let fs = disk();
    for (name, text) in [("a", "new"), ("b", "old"), ("c", "gone")] {
        let path = Path::new("/d").join(name);
        write(&fs, &path, text.as_bytes());
        fs.open(&path).unwrap().sync().unwrap();
    }
    fs.sync_dir(Path::new("/d")).unwrap();

    fs.rename(Path::new("/d/a"), Path::new("/d/b")).unwrap();
    fs.remove(Path::new("/d/c")).unwrap();
    let c = ("c", "gone");
    let expected = [
        files([("a", "new"), ("b", "old"), c]),
        files([("a", "new"), ("b", "old")]),
        files([("b", "new"), c]),
        files([("b", "new")]),
    ];
    assert_eq!(crashes(&fs), BTreeSet::from(expected));

    fs.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(crashes(&fs), BTreeSet::from([files([("b", "new")])]));
}

#[test]
fn losing_directory_loses_its_files() {
    let fs = SimFs::new();
    fs.create_dir_all(Path::new("/d")).unwrap();
    write(&fs, Path::new("/d/a"), b"");
    fs.sync_dir(Path::new("/d")).unwrap();
    assert_eq!(
        crashes(&fs),
        BTreeSet::from([files([]), files([("a", "")])]),
        "the file may be lost because / was not synced"
    );
}

#[test]
fn replace_is_atomic_at_every_crash_point() {
    let path = Path::new("/d/F");
    let mut rng = Rng::new(3);
    let mut seen = BTreeSet::new();
    for operations in 0.. {
        let fs = disk();
        fs.replace(path, b"old").unwrap();
        fs.cut_power_after(operations);
        let is_replaced = fs.replace(path, &[b'n'; 1500]).is_ok();

        for _ in 0..50 {
            let recovered = fs
                .crash(&mut rng)
                .read(path)
                .unwrap()
                .expect("the file must exist after any crash");
            assert!(
                recovered == b"old" || recovered == [b'n'; 1500],
                "power failure after {operations} operations left {} bytes",
                recovered.len()
            );
            assert!(!is_replaced || recovered.len() == 1500, "a completed replace was lost");
            seen.insert(recovered);
        }
        if is_replaced {
            break;
        }
    }

    assert_eq!(seen.len(), 2, "crashes must produce both the old and the new contents");
}

#[test]
fn same_seed_gives_same_crash() {
    let fs = disk();
    for name in ["a", "b", "c"] {
        write(&fs, &Path::new("/d").join(name), &[b'x'; 3000]);
    }
    for seed in 0..50 {
        let crash = || contents(&fs.crash(&mut Rng::new(seed)));
        assert_eq!(crash(), crash());
    }
}

#[test]
fn full_disk_writes_what_fits_then_fails() {
    let fs = disk();
    fs.set_capacity(Some(10));
    let file = fs.open(Path::new("/d/a")).unwrap();
    file.write_all_at(b"12345678", 0).unwrap();
    assert_eq!(kind(file.write_all_at(b"abcdef", 8)), Some(io::ErrorKind::StorageFull));
    assert_eq!(fs.read(Path::new("/d/a")).unwrap().unwrap(), b"12345678ab");
    file.write_all_at(b"over", 0).unwrap();
    file.set_len(11).expect("a hole should need no space");
    file.set_len(10).unwrap();
    file.set_len(1).unwrap();
    file.write_all_at(b"fits now", 1).unwrap();
}

#[test]
fn retried_sync_does_not_persist_data() {
    let fs = disk();
    let file = fs.open(Path::new("/d/a")).unwrap();
    fs.sync_dir(Path::new("/d")).unwrap();
    file.write_all_at(b"x", 0).unwrap();
    fs.fail_sync(0);
    assert!(file.sync().is_err());
    file.sync().unwrap();
    assert!(
        crashes(&fs).contains(&files([("a", "")])),
        "a retried sync must not make the data of a failed sync durable"
    );
}

#[test]
fn held_sync_blocks_and_covers_only_earlier_writes() {
    let fs = disk();
    let file = fs.open(Path::new("/d/a")).unwrap();
    fs.sync_dir(Path::new("/d")).unwrap();
    file.write_all_at(b"x", 0).unwrap();

    fs.hold_syncs();
    let (done, is_done) = mpsc::channel();
    let syncing = Arc::clone(&file);
    let thread = task::spawn("sync", move || done.send(syncing.sync())).unwrap();
    fs.wait_for_held_sync();

    file.write_all_at(b"y", 1).unwrap();
    assert!(crashes(&fs).contains(&files([("a", "")])), "a held sync must not make data durable");
    assert!(is_done.try_recv().is_err());

    fs.release_syncs();
    is_done.recv().unwrap().unwrap();
    thread.join().unwrap().unwrap();
    let states = crashes(&fs);
    assert!(states.iter().all(|files| files[0].1.starts_with('x')), "{states:?}");
    assert!(states.contains(&files([("a", "x")])), "the sync must not cover later writes");
}

#[test]
fn operations_fail_after_power_cut() {
    let fs = disk();
    fs.cut_power_after(1);
    let file = fs.open(Path::new("/d/a")).unwrap();
    assert!(file.write_all_at(b"x", 0).is_err());
    assert!(file.sync().is_err() && fs.exists(Path::new("/d")).is_err() && file.len().is_err());
    assert!(
        crashes(&fs).contains(&files([("a", "x")])),
        "the write that failed may have reached the disk"
    );
}

#[test]
fn crash_releases_locks_and_bit_flip_is_visible() {
    let fs = disk();
    let _lock = fs.lock(Path::new("/d/LOCK")).unwrap().unwrap();
    write(&fs, Path::new("/d/a"), b"a");
    fs.flip_bit(Path::new("/d/a"), 1).unwrap();
    assert_eq!(fs.read(Path::new("/d/a")).unwrap().unwrap(), b"c");
    assert!(fs.flip_bit(Path::new("/d/b"), 1).is_err());
    let after = fs.crash(&mut Rng::new(0));
    assert!(after.lock(Path::new("/d/LOCK")).unwrap().is_some());
}
