//! Hot reloading of values loaded from files. The files are polled on access, at most once per
//! second, and the last good value is kept if a reload fails.

use std::{fmt, os::unix::fs::MetadataExt as _, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tokio::time::Instant;
use types::sync::Mutex;

/// The minimum time between checks for changed files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file's inode, size and mtime, used to detect changes. `None` if the file cannot be accessed.
type Stamp = Option<(u64, u64, i64, i64)>;

type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// Decides whether a reloaded value (second argument) may replace the current one (first argument).
type Accept<T> = Box<dyn Fn(&T, &T) -> Result<(), String> + Send + Sync>;

/// A value that is loaded from files and reloaded when they change.
pub struct Watched<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    accept: Accept<T>,
    current: ArcSwap<T>,
    watch: Mutex<Watch>,
}

struct Watch {
    /// The stamps of the files from which the current value was loaded.
    stamps: Vec<Stamp>,
    next_poll_at: Instant,
    /// The last reload error that was logged. The same error is not logged twice in a row.
    last_error: Option<String>,
}

impl<T: Send + Sync + 'static> Watched<T> {
    /// Loads the initial value with `load`, and watches `files` for changes.
    ///
    /// # Errors
    /// Returns the error from `load`.
    pub fn open(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Watched<T>, String> {
        // Take the stamps before loading, so that a concurrent change is detected by the first
        // poll.
        let stamps = stamps(&files);
        let current = ArcSwap::from_pointee(load()?);
        let watch =
            Watch { stamps, next_poll_at: Instant::now() + POLL_INTERVAL, last_error: None };
        let load = Box::new(load);
        let accept = Box::new(|_: &T, _: &T| Ok(()));
        Ok(Watched { files, load, accept, current, watch: Mutex::new(watch) })
    }

    /// Allows a reload only if `accept(current, new)` succeeds. Rejected files are retried on every
    /// poll.
    pub(crate) fn reload_if(
        self,
        accept: impl Fn(&T, &T) -> Result<(), String> + Send + Sync + 'static,
    ) -> Watched<T> {
        Watched { accept: Box::new(accept), ..self }
    }

    /// Returns the current value, first reloading it if a poll is due and the files have changed.
    pub fn current(&self) -> Arc<T> {
        // If another thread is already polling, return the current value instead of waiting.
        if let Some(mut watch) = self.watch.try_lock() {
            let now = Instant::now();
            if now >= watch.next_poll_at {
                watch.next_poll_at = now + POLL_INTERVAL;
                self.reload_if_changed(&mut watch);
            }
        }
        self.current.load_full()
    }

    /// Reloads the value if the files have changed. A failed reload is retried on the next poll,
    /// because the files may have been read while an update was incomplete, for example with a new
    /// certificate but the old key.
    fn reload_if_changed(&self, watch: &mut Watch) {
        let stamps = stamps(&self.files);
        if stamps == watch.stamps {
            return;
        }

        let file = self.files.first().map(|file| file.display().to_string()).unwrap_or_default();
        let accepted = |new| (self.accept)(&self.current.load(), &new).map(|()| new);
        match (self.load)().and_then(accepted) {
            Ok(new) => {
                self.current.store(Arc::new(new));
                watch.stamps = stamps;
                watch.last_error = None;
                tracing::info!(file, "reloaded changed files");
            }
            Err(error) if watch.last_error.as_ref() != Some(&error) => {
                tracing::warn!(
                    "reload failed, keeping the previous contents of the files: {error}"
                );
                watch.last_error = Some(error);
            }
            // This error has already been logged.
            Err(_) => {}
        }
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.ino(), found.len(), found.mtime(), found.mtime_nsec()))
    };
    files.iter().map(stamp).collect()
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watched").field(&self.files).finish()
    }
}
