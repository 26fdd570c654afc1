//! Contract tests and helpers for an engine with real files.

use std::{
    fs, io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use types::KeyRange;

use crate::{ColumnFamily, Engine, Error, Result, Snapshot, WriteBatch};

/// A function that opens the engine under test in a directory.
pub type Open = dyn Fn(&Path) -> Result<Arc<dyn Engine>>;

/// Writes the test batch with the given `number`. The batch puts three keys in each column family.
pub fn write_numbered(engine: &dyn Engine, number: u32) -> Result<()> {
    let mut batch = WriteBatch::new();
    for cf in ColumnFamily::ALL {
        for part in 0..3_u8 {
            batch.put(cf, [&number.to_be_bytes()[..], &[part]].concat(), vec![number as u8; 100]);
        }
    }
    engine.write(batch)
}

/// Returns how many [`write_numbered`] batches the engine holds. Panics unless the batches are
/// complete and numbered consecutively from 0.
pub fn count_numbered(engine: &dyn Engine) -> Result<u32> {
    let snapshot = engine.snapshot()?;
    let count = pairs_of(&*snapshot, ColumnFamily::Default)?.len() / 3;
    for cf in ColumnFamily::ALL {
        let found = pairs_of(&*snapshot, cf)?;
        let expected = (0..count as u32).flat_map(|number| {
            (0..3_u8).map(move |part| {
                ([&number.to_be_bytes()[..], &[part]].concat(), vec![number as u8; 100])
            })
        });
        assert!(
            found.into_iter().eq(expected),
            "{cf:?} does not hold a prefix of the written batches"
        );
    }
    Ok(count as u32)
}

fn pairs_of(snapshot: &dyn Snapshot, cf: ColumnFamily) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut iter = snapshot.iter(cf, &KeyRange::all())?;
    let mut out = Vec::new();
    let mut more = iter.seek_to_first()?;
    while more {
        out.push((iter.key().to_vec(), iter.value().to_vec()));
        more = iter.next()?;
    }
    Ok(out)
}

/// Checks that opening an already open directory fails and does not affect the first instance.
pub fn directory_cannot_be_opened_twice(dir: &Path, open: &Open) {
    let engine = open(dir).unwrap();
    write_numbered(&*engine, 0).unwrap();
    let error = open(dir).unwrap_err();
    assert!(matches!(error, Error::Locked { .. }), "{error}");
    write_numbered(&*engine, 1).unwrap();
    drop(engine);
    assert_eq!(count_numbered(&*open(dir).unwrap()).unwrap(), 2);
}

/// Asserts that the engine is poisoned, meaning that its operations keep returning `Poisoned`.
pub fn assert_poisoned(engine: &dyn Engine) {
    let assert_rejected =
        |result: Result<()>| assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    for _ in 0..2 {
        assert_rejected(write_numbered(engine, 0));
        assert_rejected(engine.sync());
        assert_rejected(engine.flush());
        assert_rejected(engine.snapshot().map(drop));
        assert_rejected(engine.delete_range(ColumnFamily::Default, &KeyRange::all()));
        assert_rejected(engine.approximate_size(ColumnFamily::Default, &KeyRange::all()).map(drop));
        assert_rejected(engine.middle_key(ColumnFamily::Default, &KeyRange::all()).map(drop));
    }
}

/// Copies a directory recursively. A running engine may delete files from the directory during the
/// copy, in which case the copy is restarted.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    loop {
        match copy_once(from, to) {
            // A file was deleted after it was listed. The partial copy is inconsistent, so start
            // over.
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::remove_dir_all(to)?,
            result => return result,
        }
    }
}

fn copy_once(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(entry.path())?, target)?;
        } else if entry.file_type()?.is_dir() {
            copy_once(&entry.path(), &target)?;
        } else {
            let bytes = fs::read(entry.path())?;
            let copy = fs::File::create(target)?;
            copy.write_all_at(&bytes[..content_end(&bytes)], 0)?;
            copy.set_len(bytes.len() as u64)?;
        }
    }
    Ok(())
}

/// Returns the length of `bytes` without its trailing zeros. A preallocated file ends in zeros.
pub fn content_end(bytes: &[u8]) -> usize {
    let blocks = bytes.chunks(4096).collect::<Vec<_>>();
    let last = blocks.iter().rposition(|block| *block != &[0; 4096][..block.len()]);
    last.map_or(0, |block| {
        let tail = blocks[block].iter().rposition(|byte| *byte != 0).unwrap();
        block * 4096 + tail + 1
    })
}

/// Returns all files under `dir`, recursively, sorted by path.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut out = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { out.extend(files(&path)) } else { out.push(path) }
    }
    out.sort();
    out
}
