//! What files held when they were last good. They are looked at when somebody asks, once a second at most.

use std::{
    fmt,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use tokio::time::Instant;

/// The least time between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// By which it shows that a file is another one than before: its inode, length and time. `None`: it is not there.
type Stamp = Option<(u64, u64, i64, i64)>;

type Load<T> = Box<dyn Fn() -> Result<T, String> + Send + Sync>;

/// Decides whether a reloaded value (second argument) may replace the current one (first argument).
type Accept<T> = Box<dyn Fn(&T, &T) -> Result<(), String> + Send + Sync>;

/// What is made of some files, made anew when they change.
pub struct Watched<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    accept: Accept<T>,
    current: ArcSwap<T>,
    watch: Mutex<Watch>,
}

struct Watch {
    /// Those of the files that are in use.
    stamps: Vec<Stamp>,
    next: Instant,
    /// What was last said about new files that can't be used.
    said: Option<String>,
}

impl<T: Send + Sync + 'static> Watched<T> {
    /// What `load` makes of `files` now.
    ///
    /// # Errors
    /// Those of `load`.
    pub fn open(
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Watched<T>, String> {
        // Before the files are read: what changes meanwhile is seen at the first look.
        let stamps = stamps(&files);
        let current = ArcSwap::from_pointee(load()?);
        let watch = Watch { stamps, next: Instant::now() + LOOK_EVERY, said: None };
        let (load, accept) = (Box::new(load), Box::new(|_: &T, _: &T| Ok(())));
        Ok(Watched { files, load, accept, current, watch: Mutex::new(watch) })
    }

    /// Reloads only if `accept(current, new)` succeeds. Rejected files are tried again at every check.
    pub(crate) fn reload_if(
        self,
        accept: impl Fn(&T, &T) -> Result<(), String> + Send + Sync + 'static,
    ) -> Watched<T> {
        Watched { accept: Box::new(accept), ..self }
    }

    /// What is made of them at the moment.
    pub fn current(&self) -> Arc<T> {
        // Whoever comes while somebody looks takes what there is.
        if let Ok(mut watch) = self.watch.try_lock() {
            let now = Instant::now();
            if watch.next <= now {
                watch.next = now + LOOK_EVERY;
                self.look(&mut watch);
            }
        }
        self.current.load_full()
    }

    /// Takes new files if they are whole. A certificate and its key are two files, and seldom change at the same moment.
    fn look(&self, watch: &mut Watch) {
        let stamps = stamps(&self.files);
        if stamps == watch.stamps {
            return;
        }
        let file = self.files.first().map(|file| file.display().to_string()).unwrap_or_default();
        let accepted = |new| (self.accept)(&self.current.load(), &new).map(|()| new);
        match (self.load)().and_then(accepted) {
            Ok(new) => {
                self.current.store(Arc::new(new));
                (watch.stamps, watch.said) = (stamps, None);
                tracing::info!(file, "files have changed, and are in use");
            }
            Err(error) if watch.said.as_ref() != Some(&error) => {
                tracing::warn!(
                    "reload failed, keeping the previous contents of the files: {error}"
                );
                watch.said = Some(error);
            }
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
