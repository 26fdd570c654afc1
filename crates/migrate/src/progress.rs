//! Checks that a migration fits on the disk, and logs how far it has come.

use std::path::{Path, PathBuf};

use disk::{Error, Result};
use runtime::Fs;

/// Space for two manifests of ten thousand SSTs, and for the file system's metadata.
const MARGIN_BYTES: u64 = 4 << 20;

/// Progress is logged once per this many bytes, which take a few seconds.
const LOG_INTERVAL_BYTES: u64 = 512 << 20;

/// Fails unless the disk of `dir` has space to write `bytes` bytes of data again.
pub(crate) fn check_space(fs: &dyn Fs, dir: &Path, bytes: u64) -> Result<()> {
    // Incompressible data can grow a little, through encryption and a different index.
    let needed = bytes + bytes / 8 + MARGIN_BYTES;
    match fs.space(dir) {
        (1.., available) if available < needed => {
            Err(Error::NoSpaceToMigrate { path: dir.to_owned(), needed, available })
        }
        _ => Ok(()),
    }
}

/// The progress of one step.
pub(crate) struct Progress {
    dir: PathBuf,
    step: &'static str,
    /// The work of the whole step, if it is known.
    total_bytes: Option<u64>,
    done_bytes: u64,
}

impl Progress {
    pub(crate) fn start(dir: &Path, step: &'static str, total_bytes: Option<u64>) -> Progress {
        let progress = Progress { dir: dir.to_owned(), step, total_bytes, done_bytes: 0 };
        progress.log();
        progress
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        let before = self.done_bytes;
        self.done_bytes += bytes;
        if self.done_bytes / LOG_INTERVAL_BYTES > before / LOG_INTERVAL_BYTES {
            self.log();
        }
    }

    fn log(&self) {
        tracing::info!(
            dir = %self.dir.display(),
            done_mib = self.done_bytes >> 20,
            total_mib = self.total_bytes.map(|bytes| bytes.div_ceil(1 << 20)),
            "migrating data directory: {}", self.step
        );
    }
}
