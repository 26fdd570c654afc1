//! Throttles fjall's compactions. Compactions pause while the disk is nearly full, and write their
//! output to disk in small steps (`writeback.rs`).
//!
//! If a fjall background thread runs out of disk space, the database is poisoned. A compaction
//! therefore checks the free space as it runs, and pauses while the free space is below the amount
//! reserved for other writers (`limits::DISK_COMPACTION_RESERVE_BYTES`). Writers are responsible
//! for leaving enough space for the compaction to finish
//! ([`Engine::headroom`](crate::Engine::headroom)). The throttle hooks into compactions through a
//! compaction filter that never drops a pair.
//!
//! The filter also limits the number of concurrent compactions. This bounds memory use, because
//! each compaction holds its current output SST in memory.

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

use super::writeback::Writeback;

/// Each time a compaction has processed this many bytes, it checks the free disk space and starts
/// writing its output so far to disk.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;

/// How often a compaction that is paused for lack of disk space rechecks the free space.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Throttling state shared by all compactions of a database.
pub(super) struct Throttle {
    dir: PathBuf,
    /// The disk space in bytes that compactions must leave free.
    reserve: AtomicU64,
    is_closed: AtomicBool,
    permits: Arc<Permits>,
    /// The name and SST directory of each keyspace. Set once the keyspaces are open.
    sst_dirs: OnceLock<Vec<(String, PathBuf)>>,
}

impl Throttle {
    pub(super) fn new(dir: &Path, concurrency: usize) -> Arc<Throttle> {
        let reserve = AtomicU64::new(limits::DISK_COMPACTION_RESERVE_BYTES);
        let (dir, is_closed) = (dir.to_owned(), AtomicBool::new(false));
        let permits = Permits::new(concurrency);
        Arc::new(Throttle { dir, reserve, is_closed, permits, sst_dirs: OnceLock::new() })
    }

    /// Records the SST directory of each keyspace.
    pub(super) fn register_keyspaces(&self, keyspaces: &[Keyspace]) {
        let sst_dir =
            |keyspace: &Keyspace| (keyspace.name().to_string(), keyspace.path().join("tables"));
        self.sst_dirs.get_or_init(|| keyspaces.iter().map(sst_dir).collect());
    }

    fn sst_dir(&self, keyspace: &str) -> Option<&Path> {
        let mut sst_dirs = self.sst_dirs.get()?.iter();
        sst_dirs.find(|(name, _)| name == keyspace).map(|(_, sst_dir)| &**sst_dir)
    }

    /// Overrides the disk space reserve.
    #[cfg(test)]
    pub(super) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    /// Aborts the compactions that are waiting for disk space, so that the database can close.
    /// fjall runs these compactions again after the database is reopened.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns true if the disk has enough free space for compactions to proceed.
    pub(super) fn has_space(&self) -> bool {
        let (capacity, available) = disk_space(&self.dir);
        capacity == 0 || self.reserve.load(Ordering::Relaxed) <= available
    }

    fn wait_for_space(&self) -> io::Result<()> {
        while !self.has_space() {
            if self.is_closed.load(Ordering::Relaxed) {
                return Err(io::Error::other(
                    "database closed while a compaction was waiting for disk space",
                ));
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "there is no notification when disk space is freed"
            )]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// A FIFO semaphore that limits concurrent compactions.
struct Permits {
    /// The next ticket number to hand out. Each compaction takes a ticket, and compactions start in
    /// ticket order.
    next_ticket: AtomicU64,
    /// A compaction may start once its ticket number is below this value. The value starts at the
    /// concurrency limit and increases by one whenever a compaction finishes.
    admitted: Mutex<u64>,
    released: Condvar,
}

/// Permission to run a compaction. Dropping the permit admits the next compaction.
struct Permit(Arc<Permits>);

impl Permits {
    fn new(count: usize) -> Arc<Permits> {
        let admitted = Mutex::new(count as u64);
        Arc::new(Permits { next_ticket: AtomicU64::new(0), admitted, released: Condvar::new() })
    }

    fn acquire(self: &Arc<Permits>) -> Permit {
        let number = self.next_ticket.fetch_add(1, Ordering::Relaxed);
        let admitted = self.admitted.lock().expect("permit lock poisoned");
        drop(self.released.wait_while(admitted, |admitted| *admitted <= number));
        Permit(Arc::clone(self))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.admitted.lock().expect("permit lock poisoned") += 1;
        self.0.released.notify_all();
    }
}

/// Creates the compaction filter that throttles each compaction of one keyspace.
pub(super) struct ThrottleFilterFactory {
    pub(super) throttle: Arc<Throttle>,
    pub(super) keyspace: String,
}

impl Factory for ThrottleFilterFactory {
    fn name(&self) -> &str {
        "disk space throttle"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(ThrottleFilter {
            throttle: Arc::clone(&self.throttle),
            keyspace: self.keyspace.clone(),
            permit: None,
            writeback: None,
            // Start at the full interval, so that the compaction acquires its permit and checks the
            // free disk space before it processes the first pair.
            bytes_since_check: CHECK_INTERVAL_BYTES,
        })
    }
}

struct ThrottleFilter {
    throttle: Arc<Throttle>,
    keyspace: String,
    /// The permit that counts this compaction towards the concurrency limit. It is acquired when
    /// the filter sees its first key-value pair, not when the filter is created. fjall holds the
    /// LSM tree's locks while it creates the filter, so waiting for a permit at that point would
    /// block other work on the tree.
    permit: Option<Permit>,
    /// Writes the compaction's output to disk incrementally. Writeback only starts once the
    /// compaction has processed `CHECK_INTERVAL_BYTES`, because a smaller output does not delay
    /// other fsyncs noticeably.
    writeback: Option<Writeback>,
    bytes_since_check: usize,
}

impl ThrottleFilter {
    fn check(&mut self) -> io::Result<()> {
        self.permit.get_or_insert_with(|| self.throttle.permits.acquire());
        self.throttle.wait_for_space()?;
        match &mut self.writeback {
            Some(writeback) => writeback.write_back(),
            None => {
                self.writeback = self.throttle.sst_dir(&self.keyspace).map(Writeback::new);
                Ok(())
            }
        }
    }
}

impl CompactionFilter for ThrottleFilter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if CHECK_INTERVAL_BYTES <= self.bytes_since_check {
            self.bytes_since_check = 0;
            self.check().map_err(LsmError::Io)?;
        }
        self.bytes_since_check += item.key().len() + item.value()?.len();
        Ok(Verdict::Keep)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn excess_compactions_wait_in_fifo_order() {
        let (permits, ran) = (&Permits::new(1), &Mutex::new(Vec::new()));
        thread::scope(|scope| {
            let _first = permits.acquire();
            for number in 1..=3 {
                scope.spawn(move || {
                    let _permit = permits.acquire();
                    ran.lock().unwrap().push(number);
                });
                while permits.next_ticket.load(Ordering::Relaxed) <= number {
                    thread::yield_now();
                }
            }
            ran.lock().unwrap().push(0);
        });
        assert_eq!(*ran.lock().unwrap(), [0, 1, 2, 3]);
    }
}
