//! Merges that leave the disk to others: they wait while it has little room, and write in small steps (`growing.rs`).
//!
//! A disk that fills up in a thread of fjall stops the database for good. So a merge looks at the disk as it goes on, and
//! waits while what is left belongs to others (`limits::DISK_MERGE_RESERVE_BYTES`). That there is room for it in the end is
//! up to those who write ([`Engine::headroom`](crate::Engine::headroom)). fjall shows each pair to a filter on its way from
//! table to table; this one keeps them all.
//!
//! The filter also bounds how many merges run at once, since each holds the table that it writes in memory.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use ::fjall::{
    Keyspace, LsmError,
    compaction::filter::{
        CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
    },
};
use runtime::real::disk_space;
use types::limits;

use super::growing::Growing;

/// Bytes of pairs between two looks at the disk.
const STEP: usize = 1 << 20;

/// How long a merge waits before it looks again: nobody tells when space is freed.
const PATIENCE: Duration = Duration::from_millis(100);

/// Gives each merge its filter.
pub(super) struct Merges {
    dir: PathBuf,
    /// Bytes of the disk that they leave free.
    reserve: AtomicU64,
    is_closed: AtomicBool,
    permits: Arc<Permits>,
    /// Keyspaces and their folders, once they are open.
    folders: OnceLock<Vec<(String, PathBuf)>>,
}

impl Merges {
    pub(super) fn new(dir: &Path, at_once: usize) -> Arc<Merges> {
        let reserve = AtomicU64::new(limits::DISK_MERGE_RESERVE_BYTES);
        let (dir, is_closed) = (dir.to_owned(), AtomicBool::new(false));
        let permits = Permits::new(at_once);
        Arc::new(Merges { dir, reserve, is_closed, permits, folders: OnceLock::new() })
    }

    /// Says where the tables lie.
    pub(super) fn begin(&self, keyspaces: &[Keyspace]) {
        let folder =
            |keyspace: &Keyspace| (keyspace.name().to_string(), keyspace.path().join("tables"));
        self.folders.get_or_init(|| keyspaces.iter().map(folder).collect());
    }

    fn folder(&self, keyspace: &str) -> Option<&Path> {
        let mut folders = self.folders.get()?.iter();
        folders.find(|(name, _)| name == keyspace).map(|(_, folder)| &**folder)
    }

    /// Another reserve than the usual one.
    #[cfg(test)]
    pub(super) fn leave(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    /// Ends merges that wait: the database is about to be closed, and the next start begins them again.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Whether the disk has room for them.
    pub(super) fn have_room(&self) -> bool {
        let (capacity, available) = disk_space(&self.dir);
        capacity == 0 || self.reserve.load(Ordering::Relaxed) <= available
    }

    fn wait_for_room(&self) -> io::Result<()> {
        while !self.have_room() {
            if self.is_closed.load(Ordering::Relaxed) {
                return Err(io::Error::other("closed while a merge waited for room"));
            }
            #[expect(clippy::disallowed_methods, reason = "nobody tells when space is freed")]
            std::thread::sleep(PATIENCE);
        }
        Ok(())
    }
}

/// A semaphore that serves merges in the order of their arrival.
struct Permits {
    /// The next merge's number.
    arrived: AtomicU64,
    /// Merges with a number below this may run.
    admitted: Mutex<u64>,
    released: Condvar,
}

/// Lets the next merge run when it is dropped.
struct Permit(Arc<Permits>);

impl Permits {
    fn new(count: usize) -> Arc<Permits> {
        let admitted = Mutex::new(count as u64);
        Arc::new(Permits { arrived: AtomicU64::new(0), admitted, released: Condvar::new() })
    }

    fn acquire(self: &Arc<Permits>) -> Permit {
        let number = self.arrived.fetch_add(1, Ordering::Relaxed);
        let admitted = self.admitted.lock().expect("counting does not panic");
        drop(self.released.wait_while(admitted, |admitted| *admitted <= number));
        Permit(Arc::clone(self))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.admitted.lock().expect("counting does not panic") += 1;
        self.0.released.notify_all();
    }
}

/// What fjall is given for a keyspace.
pub(super) struct Filters {
    pub(super) merges: Arc<Merges>,
    pub(super) keyspace: String,
}

impl Factory for Filters {
    fn name(&self) -> &str {
        "room on the disk"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Merge {
            merges: Arc::clone(&self.merges),
            keyspace: self.keyspace.clone(),
            permit: None,
            growing: None,
            // The first pair is a reason to look.
            since_look: STEP,
        })
    }
}

struct Merge {
    merges: Arc<Merges>,
    keyspace: String,
    /// Taken at the first look: fjall holds the locks of the tree while it makes the filter.
    permit: Option<Permit>,
    /// From the second look on: small merges have nothing to write out.
    growing: Option<Growing>,
    since_look: usize,
}

impl Merge {
    fn look(&mut self) -> io::Result<()> {
        self.permit.get_or_insert_with(|| self.merges.permits.acquire());
        self.merges.wait_for_room()?;
        match &mut self.growing {
            Some(growing) => growing.write_out(),
            None => {
                self.growing = self.merges.folder(&self.keyspace).map(Growing::new);
                Ok(())
            }
        }
    }
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if STEP <= self.since_look {
            self.since_look = 0;
            self.look().map_err(LsmError::Io)?;
        }
        self.since_look += item.key().len() + item.value()?.len();
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn merges_beyond_the_bound_wait_and_run_in_order() {
        let (permits, ran) = (&Permits::new(1), &Mutex::new(Vec::new()));
        thread::scope(|scope| {
            let _first = permits.acquire();
            for number in 1..=3 {
                scope.spawn(move || {
                    let _permit = permits.acquire();
                    ran.lock().unwrap().push(number);
                });
                while permits.arrived.load(Ordering::Relaxed) <= number {
                    thread::yield_now();
                }
            }
            ran.lock().unwrap().push(0);
        });
        assert_eq!(*ran.lock().unwrap(), [0, 1, 2, 3]);
    }
}
