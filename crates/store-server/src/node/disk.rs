//! Tracks a store's free disk space, maintains its reserve file, and probes its disk's latency.
//!
//! The engine needs some free space for itself ([`Engine::headroom`]), because a compaction writes
//! its output before it deletes its input. [`SpaceLimits`] and [`Reserve`] make the decisions.
//!
//! The program that has filled the disk would also take the space that the store releases. Released
//! space therefore stays in the reserve file and counts as free. The file shrinks only when one of
//! the store's writes fails, and grows again when the store deletes a file.
//!
//! ext4 reserves blocks for root. Once root has used them, freed blocks refill root's share first,
//! and the store gets none. The store then keeps its reserve, and only overwrites existing blocks.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use engine::Engine;
use raftstore::store::DiskSpace;
use runtime::{
    Clock, Fs,
    fs::{File, extend_reserve, write_zeros},
    retry_fs::{Retrying, Supplier},
};
use store_control::{Reserve, SpaceLimits};
use types::sync::Mutex;

pub(crate) use runtime::real::disk_space as space;

/// An upper bound on the engine's headroom. If at least this much space is free, the headroom is
/// treated as zero and the engine is not queried.
const HEADROOM_MAX: u64 = 4 << 30;

/// The file that holds disk space for emergencies. It contains only zeros.
const RESERVE_FILE: &str = "RESERVE";

/// A failed write gets this much space beyond its size, for the file system's metadata.
const SUPPLY_EXTRA_BYTES: u64 = 16 << 10;

/// The most space that is taken back at once, because the thread that deleted a file has to wait.
const REFILL_BYTES_MAX: u64 = 16 << 20;

/// The space that a release trial risks. It far exceeds the few blocks that metadata takes or frees.
const TRIAL_BYTES: u64 = 256 << 10;

/// The size of a latency probe's write, which is one page.
const PROBE_BYTES: usize = 4096;

/// The disk that holds a store's data directory.
#[derive(Debug)]
pub(crate) struct Disk {
    fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    /// Never held during I/O, because the Raft thread and the health monitor read it.
    state: Mutex<State>,
    /// Held while the reserve file changes its size.
    resizing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    level: DiskSpace,
    reserve: Reserve,
    /// The released space that is still in the file.
    held_bytes: u64,
    is_log_waiting: bool,
    /// The size of root's share, if this process has seen the disk with free space.
    root_share_bytes: Option<u64>,
    /// The last release trial, while the disk is full.
    trial: Option<Trial>,
    /// The start of the probe in flight.
    probing_since: Option<Duration>,
    /// The latency of a probe that has not been collected yet.
    probe_latency: Option<Duration>,
}

/// The result of releasing a little of the reserve and allocating that space again.
#[derive(Clone, Copy, Debug)]
struct Trial {
    recipient: Recipient,
    /// The free part of root's share afterwards.
    root_only_bytes: u64,
}

/// The recipient of the space that the store releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recipient {
    Store,
    /// Another program was faster, or the reserve is empty. The next release may succeed.
    Unknown,
    RootShare,
}

impl State {
    /// Returns whether root's share would absorb all the space that the store can release.
    fn is_release_futile(&self) -> bool {
        let Some(Trial { recipient: Recipient::RootShare, root_only_bytes }) = self.trial else {
            return false;
        };
        self.root_share_bytes.is_none_or(|share| root_only_bytes + self.held_bytes <= share)
    }
}

impl Disk {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: PathBuf) -> Disk {
        Disk { fs, dir, state: Mutex::default(), resizing: Mutex::default() }
    }

    /// Returns a file system whose writes can use the released space. All writers must use it.
    pub(crate) fn wrap(self: &Arc<Self>, fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
        Retrying::<dyn Fs>::new(fs, self.clone())
    }

    /// Releases reserved space if the disk has none for the files that every start writes. The
    /// caller must have locked the directory.
    pub(crate) fn prepare_start(&self) -> io::Result<()> {
        if !self.fs.exists(&self.dir.join(RESERVE_FILE))? {
            return Ok(());
        }
        self.try_release()?;
        let (_, available) = self.fs.space(&self.dir);
        self.resize_reserve(Reserve::at_start(self.reserve_file()?.len()?, available))
    }

    /// Returns false if the disk is full, and releasing reserved space has not helped.
    pub(crate) fn can_allocate(&self) -> bool {
        self.state.lock().trial.is_none_or(|trial| trial.recipient == Recipient::Store)
    }

    /// Releases more space for a start that waits for it. Returns false if the reserve is empty.
    pub(crate) fn release_for_start(&self) -> bool {
        let current = self.state.lock().reserve;
        if let Err(error) = self.resize_reserve(current.release_for_start()) {
            tracing::warn!(%error, "failed to release reserved disk space");
        }
        current.bytes > 0
    }

    /// Records whether the Raft log waits for space. The free space does not reflect a quota.
    pub(crate) fn set_log_waiting(&self, is_waiting: bool) {
        self.state.lock().is_log_waiting = is_waiting;
    }

    /// Releases, restores or grows the reserve, depending on the free space.
    pub(crate) fn adjust_reserve(&self, engine: &dyn Engine) -> io::Result<()> {
        self.on_space_freed();
        self.try_release()?;
        let (capacity, available) = self.usable_space();
        if capacity == 0 {
            return Ok(());
        }

        let engine::Statistics { disk_bytes, memory_bytes, .. } = engine.statistics();
        let target_bytes = Reserve::target_bytes(capacity, available, disk_bytes);
        let current = self.state.lock().reserve;
        let is_waiting = engine.is_waiting_for_space() || self.state.lock().is_log_waiting;
        let after_flush = if is_waiting { 0 } else { available.saturating_sub(memory_bytes) };
        let next = current.next(target_bytes, after_flush, headroom(engine, available));
        if next == current { Ok(()) } else { self.resize_reserve(next) }
    }

    /// Checks the free space, and asks the engine to reclaim space while it is low. A disk of
    /// unknown capacity is assumed to have enough space.
    pub(crate) fn check_space(&self, engine: &dyn Engine) -> DiskSpace {
        let (capacity, available) = self.usable_space();
        if capacity == 0 {
            return DiskSpace::Sufficient;
        }
        let headroom = headroom(engine, available);
        let is_engine_waiting = engine.is_waiting_for_space();

        let mut state = self.state.lock();
        let previous = state.level;
        let mut level = SpaceLimits::default().level(available, headroom, previous);
        if state.is_log_waiting {
            level = DiskSpace::None;
        } else if is_engine_waiting || state.reserve.released_bytes > 0 {
            // Deletions can get the engine going again, but new data must not use released space.
            level = level.min(DiskSpace::Low);
        }
        state.level = level;
        drop(state);

        if level != DiskSpace::Sufficient {
            engine.reclaim_space();
        }
        if level != previous {
            self.log_level(level, available, headroom);
        }
        level
    }

    /// Returns the result of the last [`Disk::check_space`].
    pub(crate) fn level(&self) -> DiskSpace {
        self.state.lock().level
    }

    /// Measures a small write and its fsync. Overwriting the reserve needs no free space.
    pub(crate) fn probe(&self, clock: &dyn Clock) -> io::Result<()> {
        let started = clock.monotonic();
        self.state.lock().probing_since = Some(started);
        let result = self.reserve_file().and_then(|file| {
            file.write_all_at(&[0; PROBE_BYTES], 0)?;
            file.sync()
        });

        let mut state = self.state.lock();
        state.probing_since = None;
        state.probe_latency = result.is_ok().then(|| clock.monotonic() - started);
        result
    }

    /// Returns the latency of the last probe, if it has finished since the previous call.
    pub(crate) fn take_probe_latency(&self) -> Option<Duration> {
        self.state.lock().probe_latency.take()
    }

    /// Returns the age of the probe in flight, or zero if there is none.
    pub(crate) fn probe_age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.state.lock().probing_since.unwrap_or(now))
    }

    fn usable_space(&self) -> (u64, u64) {
        let (capacity, available) = self.fs.space(&self.dir);
        // Held space counts even if a release is futile: deletions fit in the preallocated Raft log.
        (capacity, available + self.state.lock().held_bytes)
    }

    /// Finds out where released space goes, if the disk is full. This takes a trial, because
    /// `statfs` shows an exhausted share of root just like a disk that has no such share.
    fn try_release(&self) -> io::Result<()> {
        let (capacity, available) = self.fs.space(&self.dir);
        if capacity == 0 || available >= TRIAL_BYTES {
            let share = self.fs.root_only_bytes(&self.dir);
            let mut state = self.state.lock();
            state.root_share_bytes = state.root_share_bytes.max(Some(share));
            state.trial = None;
            return Ok(());
        }

        self.with_file(|file, len| {
            let before = self.fs.root_only_bytes(&self.dir);
            let is_current = |last: Trial| match last.recipient {
                Recipient::RootShare => before < last.root_only_bytes + TRIAL_BYTES,
                _ => before.abs_diff(last.root_only_bytes) < TRIAL_BYTES,
            };
            if before == 0 || self.state.lock().trial.is_some_and(is_current) {
                return Ok(());
            }

            // ext4 frees the blocks only when its journal commits.
            let start = len.saturating_sub(TRIAL_BYTES);
            file.set_len(start)?;
            file.sync()?;
            let refilled = write_zeros(file, start, start + TRIAL_BYTES);
            let root_only_bytes = self.fs.root_only_bytes(&self.dir);
            let recipient = match refilled {
                Err(error) if !engine::is_disk_full(&error) => return Err(error),
                _ if file.len()? > start => Recipient::Store,
                _ if root_only_bytes > before + TRIAL_BYTES / 2 => Recipient::RootShare,
                _ => Recipient::Unknown,
            };

            if recipient == Recipient::RootShare {
                tracing::warn!(
                    path = %self.dir.display(),
                    remedy = "delete other files; `tune2fs -m 0 DEVICE` prevents this",
                    "disk full, and freed space goes to the blocks that ext4 reserves for root"
                );
            }
            self.state.lock().trial = Some(Trial { recipient, root_only_bytes });
            Ok(())
        })
    }

    /// Runs `resize` with the reserve file and its size, and then updates the held space.
    fn with_file(&self, resize: impl FnOnce(&dyn File, u64) -> io::Result<()>) -> io::Result<()> {
        let _resizing = self.resizing.lock();
        let file = self.reserve_file()?;
        let result = resize(&*file, file.len()?);

        let bytes = file.len()?;
        let mut state = self.state.lock();
        state.held_bytes = bytes.saturating_sub(state.reserve.bytes);
        result
    }

    fn resize_reserve(&self, next: Reserve) -> io::Result<()> {
        self.with_file(|file, bytes| self.resize_file(file, bytes, next))
    }

    fn resize_file(&self, file: &dyn File, bytes: u64, next: Reserve) -> io::Result<()> {
        let path = self.dir.display();

        if next.bytes < bytes {
            // Account for the space first, so that it is never mistaken for space for new data.
            self.state.lock().reserve = next;

            if next.released_bytes == 0 {
                file.set_len(next.bytes)?;
            } else {
                tracing::warn!(%path, bytes = bytes - next.bytes, "released reserved disk space");
            }
            return Ok(());
        }

        // At a start, this also repairs a file that is sparse or shares its blocks with a copy.
        if let Err(error) = extend_reserve(file, bytes, next.bytes) {
            file.set_len(bytes)?;
            return Err(error);
        }
        let previous = std::mem::replace(&mut self.state.lock().reserve, next);
        if previous.released_bytes > next.released_bytes {
            tracing::info!(%path, bytes = next.bytes, "restored reserved disk space");
        }
        Ok(())
    }

    fn reserve_file(&self) -> io::Result<Arc<dyn File>> {
        self.fs.open(&self.dir.join(RESERVE_FILE))
    }

    fn log_level(&self, level: DiskSpace, available: u64, headroom: u64) {
        let path = self.dir.display();
        let remedy = types::Code::DiskFull.entry().remedy;
        match level {
            DiskSpace::Sufficient => {
                tracing::info!(%path, available, "disk space recovered, accepting writes")
            }
            DiskSpace::Low => tracing::warn!(
                %path, available, headroom, remedy,
                "disk almost full, accepting only deletions, commits and rollbacks"
            ),
            DiskSpace::None => {
                tracing::warn!(%path, available, remedy, "disk full, rejecting writes")
            }
        }
    }
}

impl Supplier for Disk {
    fn supply(&self, error: &io::Error, bytes: u64) -> bool {
        if !engine::is_disk_full(error) || self.spare_bytes() == 0 {
            return false;
        }
        if let Err(error) = self.try_release() {
            tracing::warn!(%error, "failed to release reserved disk space");
        }

        let shrunk = self.with_file(|file, len| {
            file.set_len(len.saturating_sub(self.spare_bytes().min(bytes + SUPPLY_EXTRA_BYTES)))
        });
        shrunk.inspect_err(|error| tracing::warn!(%error, "failed to shrink the reserve")).is_ok()
    }

    fn spare_bytes(&self) -> u64 {
        let state = self.state.lock();
        if state.is_release_futile() { 0 } else { state.held_bytes }
    }

    fn on_space_freed(&self) {
        let missing_bytes = || {
            let state = self.state.lock();
            state.reserve.released_bytes.saturating_sub(state.held_bytes)
        };
        if missing_bytes() == 0 {
            return;
        }

        let refilled = self.with_file(|file, len| {
            write_zeros(file, len, len + missing_bytes().min(REFILL_BYTES_MAX))
        });
        if let Err(error) = refilled
            && !engine::is_disk_full(&error)
        {
            tracing::warn!(%error, "failed to refill the reserve");
        }
    }
}

/// Returns the capacity of the disk that holds `path`, and the number of bytes available for data.
pub(crate) fn space_for_data(path: &Path, engine: &dyn Engine) -> (u64, u64) {
    let (capacity, available) = space(path);
    (capacity, available.saturating_sub(headroom(engine, available)))
}

fn headroom(engine: &dyn Engine, available: u64) -> u64 {
    if available < HEADROOM_MAX { engine.headroom() } else { 0 }
}

#[cfg(test)]
mod tests {
    use engine::MemoryEngine;
    use runtime::sim::{SimClock, SimFs};
    use testkit::eventually_blocking;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn open(fs: &SimFs) -> Disk {
        let disk = Disk::new(Arc::new(fs.clone()), "/".into());
        disk.prepare_start().unwrap();
        disk
    }

    #[test]
    fn full_disk_gets_space_for_deletions_and_for_a_restart() {
        let fs = SimFs::new();
        let engine = MemoryEngine::new();
        let disk = open(&fs);
        let with_capacity = |mib: u64| {
            fs.set_capacity(Some(mib * MIB));
            disk.adjust_reserve(&engine).unwrap();
            ((fs.used_bytes() - disk.spare_bytes()) / MIB, disk.check_space(&engine))
        };

        assert_eq!(with_capacity(400), (48, DiskSpace::Sufficient));
        assert_eq!(with_capacity(48), (8, DiskSpace::Low));
        assert_eq!(with_capacity(100), (8, DiskSpace::Low), "the reserve comes before new data");
        assert_eq!(with_capacity(400), (48, DiskSpace::Sufficient));

        // A quota shows only in failed writes.
        disk.set_log_waiting(true);
        assert_eq!(with_capacity(400), (8, DiskSpace::None));
        disk.set_log_waiting(false);

        // The store's own writes use up the released space.
        fs.set_capacity(Some(48 * MIB));
        assert!(disk.supply(&io::ErrorKind::StorageFull.into(), 40 * MIB));
        assert_eq!(with_capacity(8), (8, DiskSpace::None));
        assert_eq!(open(&fs).spare_bytes(), MIB / 2);
    }

    #[test]
    fn growing_foreign_file_does_not_get_the_released_space() {
        let fs = SimFs::new();
        let engine = MemoryEngine::new();
        let disk = Arc::new(open(&fs));
        fs.set_capacity(Some(400 * MIB));
        disk.adjust_reserve(&engine).unwrap();

        let store_fs = disk.wrap(Arc::new(fs.clone()));
        for _ in 0..3 {
            fs.set_capacity(Some(fs.used_bytes()));
            disk.adjust_reserve(&engine).unwrap();
            fs.set_capacity(Some(fs.used_bytes()));
            assert_eq!(disk.check_space(&engine), DiskSpace::Low);
            store_fs.replace(Path::new("/MANIFEST"), &[1; 1000]).unwrap();
        }
        assert_eq!(fs.used_bytes(), 48 * MIB);
    }

    #[test]
    fn reserve_is_released_only_if_it_can_refill_the_share_of_root() {
        let is_futile = [None, Some(100 * MIB), Some(50 * MIB)].map(|root_share_bytes| {
            let trial = Some(Trial { recipient: Recipient::RootShare, root_only_bytes: 16 * MIB });
            State { trial, root_share_bytes, held_bytes: 40 * MIB, ..State::default() }
                .is_release_futile()
        });
        assert_eq!(is_futile, [true, true, false]);
    }

    #[test]
    fn hung_probe_has_an_age_and_later_a_latency() {
        let fs = SimFs::new();
        let disk = open(&fs);
        let clock = SimClock::new(Duration::ZERO);
        let delay = Duration::from_secs(7);

        fs.hold_syncs();
        std::thread::scope(|scope| {
            scope.spawn(|| disk.probe(&clock).unwrap());
            let age = || disk.probe_age(clock.monotonic() + delay);
            eventually_blocking("the probe starts", age, |age| *age == delay);
            clock.advance(delay);
            fs.release_syncs();
        });
        assert_eq!(disk.probe_age(clock.monotonic()), Duration::ZERO);
        assert_eq!(disk.take_probe_latency(), Some(delay));
    }
}
