//! Overwrites parts of a Raft log's segments, and then opens, reads and maintains the log.
#![no_main]

use std::{
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use raft_log::{LogBatch, LogEntry, Options, RaftLog, RaftLogWriter, Result};
use runtime::{Fs, sim::SimFs};

const DIR: &str = "/raft";

/// Sealed segments and an open one, with every kind of operation.
static FILES: LazyLock<Vec<(PathBuf, Vec<u8>)>> = LazyLock::new(|| {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs).unwrap();
    for index in 1..=8 {
        let mut batch = LogBatch::new();
        batch.append(1, vec![LogEntry { term: index, index, kind: 0, data: "data".into() }]);
        batch.put_state(1, "vote".into()).compact_to(1, index / 4);
        batch.reset(index + 2, 5, 5).remove(index + 1);
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }

    let paths = fs.list(Path::new(DIR)).unwrap().into_iter();
    paths.map(|path| (path.clone(), fs.read(&path).unwrap().unwrap())).collect()
});

libfuzzer_sys::fuzz_target!(|edits: Vec<(u8, u16, &[u8])>| {
    let mut files = FILES.clone();
    for (file, offset, bytes) in edits {
        let file = &mut files[usize::from(file) % FILES.len()].1;
        let start = usize::from(offset) % (file.len() + 1);
        let end = if bytes.is_empty() { file.len() } else { file.len().min(start + bytes.len()) };
        file.splice(start..end, bytes.iter().copied());
    }

    let fs = SimFs::new();
    fs.create_dir_all(Path::new(DIR)).unwrap();
    for (path, bytes) in files {
        fs.replace(&path, &bytes).unwrap();
    }
    let _ = exercise(&fs);
});

fn open(fs: &SimFs) -> Result<(RaftLog, RaftLogWriter)> {
    let options = Options {
        segment_bytes: 1024,
        purge_bytes: 1024,
        cache_bytes: 0,
        spares_max: 0,
        grow_bytes: 0,
        ..Options::default()
    };
    RaftLog::open(Arc::new(fs.clone()), Path::new(DIR), &options)
}

fn exercise(fs: &SimFs) -> Result<()> {
    let (log, mut writer) = open(fs)?;
    for region in log.regions() {
        let Some(bounds) = log.bounds(region) else { continue };
        log.entries(region, bounds.base_index + 1, bounds.last_index + 1, usize::MAX)?;
    }
    writer.maintain(1 << 20)?;
    writer.sync().map(drop)
}
