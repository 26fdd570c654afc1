//! An in-memory file system whose crashes preserve only what [`crate::fs`] guarantees.
//!
//! [`SimFs::crash`] returns a random state that a power failure could leave right now. The call
//! does not modify the original file system, so a test can simulate a crash at every point of one
//! run. A crash decides separately which unsynced file sectors (`image.rs`) and which unsynced
//! directory entries survive. A creation, rename or removal may be undone until the parent
//! directory is synced. A rename is always atomic.
//!
//! Tests can inject these faults:
//!
//! - A failed fsync ([`SimFs::fail_sync`]).
//! - A full disk ([`SimFs::set_capacity`]).
//! - A flipped bit ([`SimFs::flip_bit`]).
//! - Hanging fsyncs ([`SimFs::hold_syncs`]).
//! - A power failure after a given number of operations ([`SimFs::cut_power_after`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use types::sync::{Condvar, Mutex};

use super::image::{CrashMode, Image};
use crate::{
    File, Fs, Rng,
    fs::{Cached, FileLock},
};

/// An in-memory file system that can simulate crashes. Clones share the same disk.
#[derive(Clone, Default)]
pub struct SimFs {
    disk: Arc<Disk>,
}

#[derive(Default)]
struct Disk {
    state: Mutex<State>,
    /// Notified when `holds_syncs` or `syncs_waiting` changes.
    syncs_changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The current directory entries, by path.
    names: BTreeMap<PathBuf, Entry>,
    /// The directory entries that are durable.
    synced_names: BTreeMap<PathBuf, Entry>,
    /// The changes to directory entries that are not yet durable, in order.
    name_changes: Vec<NameChange>,
    locked: BTreeSet<PathBuf>,
    capacity: Option<u64>,
    /// The number of syncs that will succeed before the injected failure.
    syncs_until_failure: Option<u64>,
    power_supply: PowerSupply,
    has_failed_sync: bool,
    holds_syncs: bool,
    syncs_waiting: usize,
    operations: u64,
    syncs: u64,
}

#[derive(Clone)]
enum Entry {
    Dir,
    File(Arc<Mutex<Image>>),
}

/// A change to a directory entry. A creation has only `to`, a removal has only `from`, and a rename
/// has both.
struct NameChange {
    from: Option<PathBuf>,
    to: Option<PathBuf>,
    entry: Entry,
}

/// The state of the simulated power supply.
#[derive(Clone, Copy, Default)]
enum PowerSupply {
    #[default]
    Steady,
    /// The power fails after this many more successful operations, during the operation that
    /// follows.
    CutAfter(u64),
    Off,
}

/// The power state during a single operation.
#[derive(PartialEq)]
enum Power {
    On,
    /// The power fails during this operation. The operation takes effect in memory but returns an
    /// error, and its effects may not be durable.
    Failing,
}

impl SimFs {
    /// Creates an empty file system.
    pub fn new() -> SimFs {
        SimFs::default()
    }

    /// Returns a random state that a power failure could leave right now. `self` is not modified.
    pub fn crash(&self, rng: &mut Rng) -> SimFs {
        let state = self.disk.state.lock();

        // Decide which unsynced creations, renames and removals survive.
        let mut names = state.synced_names.clone();
        let mode = CrashMode::random(rng);
        for change in &state.name_changes {
            let survives = match mode {
                CrashMode::AllOld => false,
                CrashMode::AllNew => true,
                CrashMode::Mixed => rng.chance(0.5),
            };
            if survives {
                change.apply(&mut names);
            }
        }

        // If a directory was lost, everything in it is lost too.
        let mut reachable = BTreeSet::new();
        for path in names.keys() {
            if path.ancestors().skip(1).all(|dir| is_root(dir) || names.contains_key(dir)) {
                reachable.insert(path.clone());
            }
        }
        names.retain(|path, _| reachable.contains(path));

        // Decide which unsynced writes survive in each file.
        for entry in names.values_mut() {
            if let Entry::File(image) = entry {
                let contents = image.lock().crash(rng);
                *entry = Entry::File(Arc::new(Mutex::new(Image::synced(contents))));
            }
        }

        let state = State { synced_names: names.clone(), names, ..State::default() };
        SimFs { disk: Arc::new(Disk { state: Mutex::new(state), syncs_changed: Condvar::new() }) }
    }

    /// Returns the file system as the next process finds it after a kill. Unsynced changes stay
    /// visible and unsynced, and locks and injected failures are gone. `self` and its open files
    /// stop working.
    ///
    /// After [`cut_power_after`](SimFs::cut_power_after), this models a kill during that operation.
    pub fn kill(&self) -> SimFs {
        let dead = State { power_supply: PowerSupply::Off, ..State::default() };
        let State { names, synced_names, name_changes, capacity, .. } =
            std::mem::replace(&mut *self.disk.state.lock(), dead);
        let state = State { names, synced_names, name_changes, capacity, ..State::default() };
        SimFs { disk: Arc::new(Disk { state: Mutex::new(state), syncs_changed: Condvar::new() }) }
    }

    /// Injects one sync failure. The next `successes` file or directory syncs succeed, and the
    /// following sync fails. Later syncs succeed again, but do not persist the file data that the
    /// failed sync covered.
    pub fn fail_sync(&self, successes: u64) {
        self.disk.state.lock().syncs_until_failure = Some(successes);
    }

    /// Limits the total size of all files. A write that would exceed the limit writes what fits and
    /// then fails.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.disk.state.lock().capacity = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.disk.state.lock().used_bytes()
    }

    /// Flips one bit of a file. Does nothing if the bit is past the end of the file.
    ///
    /// # Errors
    /// Returns an error if `path` is not an existing file.
    pub fn flip_bit(&self, path: &Path, bit: usize) -> io::Result<()> {
        self.disk.state.lock().file(path)?.lock().flip_bit(bit);
        Ok(())
    }

    /// Makes every sync block until [`release_syncs`](SimFs::release_syncs) is called.
    pub fn hold_syncs(&self) {
        self.disk.state.lock().holds_syncs = true;
    }

    /// Unblocks all syncs that [`hold_syncs`](SimFs::hold_syncs) is blocking, and lets new syncs
    /// proceed.
    pub fn release_syncs(&self) {
        self.disk.state.lock().holds_syncs = false;
        self.disk.syncs_changed.notify_all();
    }

    /// Waits until at least one sync is blocked by [`hold_syncs`](SimFs::hold_syncs).
    pub fn wait_for_held_sync(&self) {
        let state = self.disk.state.lock();
        drop(self.disk.syncs_changed.wait_while(state, |state| state.syncs_waiting == 0));
    }

    /// Lets `operations` more operations succeed, then cuts the power during the next operation.
    /// All later file system operations fail, and the test can call [`crash`](SimFs::crash) to get
    /// the surviving state.
    pub fn cut_power_after(&self, operations: u64) {
        self.disk.state.lock().power_supply = PowerSupply::CutAfter(operations);
    }

    /// Cancels the injected sync failure and power cut, unless they have already occurred.
    pub fn cancel_failures(&self) {
        let mut state = self.disk.state.lock();
        state.syncs_until_failure = None;
        if let PowerSupply::CutAfter(_) = state.power_supply {
            state.power_supply = PowerSupply::Steady;
        }
    }

    /// Returns true if an injected sync failure or power cut has occurred.
    pub fn has_failed(&self) -> bool {
        !self.has_power() || self.disk.state.lock().has_failed_sync
    }

    /// Returns false once an injected power cut has occurred.
    pub fn has_power(&self) -> bool {
        !matches!(self.disk.state.lock().power_supply, PowerSupply::Off)
    }

    /// Returns the number of mutating operations and syncs so far.
    pub fn operations(&self) -> u64 {
        self.disk.state.lock().operations
    }

    /// Returns the number of file and directory syncs so far, including failed ones.
    pub fn syncs(&self) -> u64 {
        self.disk.state.lock().syncs
    }
}

impl Disk {
    /// Counts a sync, blocks while syncs are held, and returns an error if the sync is due to fail.
    fn pass_sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.begin_operation()? == Power::Failing {
            return Err(power_is_off());
        }

        state.syncs += 1;
        let fails = match &mut state.syncs_until_failure {
            Some(0) => {
                state.syncs_until_failure = None;
                state.has_failed_sync = true;
                true
            }
            Some(remaining) => {
                *remaining -= 1;
                false
            }
            None => false,
        };

        if state.holds_syncs {
            state.syncs_waiting += 1;
            self.syncs_changed.notify_all();
            state = self.syncs_changed.wait_while(state, |state| state.holds_syncs);
            state.syncs_waiting -= 1;
            state.check_power()?;
        }

        if fails { Err(io::Error::other("injected disk error")) } else { Ok(()) }
    }
}

impl State {
    fn begin_operation(&mut self) -> io::Result<Power> {
        self.check_power()?;
        self.operations += 1;
        match &mut self.power_supply {
            PowerSupply::CutAfter(0) => {
                self.power_supply = PowerSupply::Off;
                Ok(Power::Failing)
            }
            PowerSupply::CutAfter(remaining) => {
                *remaining -= 1;
                Ok(Power::On)
            }
            PowerSupply::Steady | PowerSupply::Off => Ok(Power::On),
        }
    }

    fn check_power(&self) -> io::Result<()> {
        if matches!(self.power_supply, PowerSupply::Off) { Err(power_is_off()) } else { Ok(()) }
    }

    fn file(&self, path: &Path) -> io::Result<Arc<Mutex<Image>>> {
        match self.names.get(path) {
            Some(Entry::File(image)) => Ok(Arc::clone(image)),
            Some(Entry::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn check_dir(&self, dir: &Path) -> io::Result<()> {
        match self.names.get(dir) {
            _ if is_root(dir) => Ok(()),
            Some(Entry::Dir) => Ok(()),
            Some(Entry::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    fn free_space(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used_bytes()))
    }

    fn used_bytes(&self) -> u64 {
        let size = |entry: &Entry| match entry {
            Entry::File(image) => image.lock().len() as u64,
            Entry::Dir => 0,
        };
        self.names.values().map(size).sum()
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, Entry>) {
        // When a crash replays this change, the old path may refer to a different file. Only remove
        // the path if it still refers to the file that was renamed or removed.
        if let Some(from) = &self.from
            && names.get(from).is_some_and(|entry| entry.is(&self.entry))
        {
            names.remove(from);
        }
        if let Some(to) = &self.to {
            names.insert(to.clone(), self.entry.clone());
        }
    }

    /// Returns true if syncing `dir` makes this change durable.
    fn belongs_to(&self, dir: &Path) -> bool {
        self.to.as_ref().or(self.from.as_ref()).is_some_and(|path| parent(path) == dir)
    }
}

impl Entry {
    fn is(&self, other: &Entry) -> bool {
        match (self, other) {
            (Entry::Dir, Entry::Dir) => true,
            (Entry::File(a), Entry::File(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}

impl Fs for SimFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let missing: Vec<&Path> =
            dir.ancestors().take_while(|dir| state.check_dir(dir).is_err()).collect();
        for dir in missing.into_iter().rev() {
            if state.names.contains_key(dir) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            let power = state.begin_operation()?;
            state.change_name(NameChange {
                from: None,
                to: Some(dir.to_owned()),
                entry: Entry::Dir,
            });
            power.check()?;
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.disk.state.lock();
        state.check_power()?;
        if !state.names.contains_key(path) {
            state.check_dir(parent(path))?;
            let power = state.begin_operation()?;
            let entry = Entry::File(Arc::default());
            state.change_name(NameChange { from: None, to: Some(path.to_owned()), entry });
            power.check()?;
        }
        let image = state.file(path)?;
        Ok(Arc::new(SimFile { disk: Arc::clone(&self.disk), image }))
    }

    fn space(&self, _path: &Path) -> (u64, u64) {
        let state = self.disk.state.lock();
        state.capacity.map_or((0, 0), |capacity| (capacity, state.free_space()))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.disk.state.lock();
        state.check_power()?;
        Ok(is_root(path) || state.names.contains_key(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.disk.state.lock();
        state.check_power()?;
        state.check_dir(dir)?;
        Ok(state.names.keys().filter(|path| parent(path) == dir).cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let image = state.file(from)?;
        state.check_dir(parent(to))?;
        if matches!(state.names.get(to), Some(Entry::Dir)) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let power = state.begin_operation()?;
        let from = Some(from.to_owned());
        let to = Some(to.to_owned());
        state.change_name(NameChange { from, to, entry: Entry::File(image) });
        power.check()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let image = state.file(path)?;
        let power = state.begin_operation()?;
        state.change_name(NameChange {
            from: Some(path.to_owned()),
            to: None,
            entry: Entry::File(image),
        });
        power.check()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.state.lock().check_dir(dir)?;
        self.disk.pass_sync()?;
        let mut state = self.disk.state.lock();
        let changes = std::mem::take(&mut state.name_changes);
        for change in changes {
            if change.belongs_to(dir) {
                change.apply(&mut state.synced_names);
            } else {
                state.name_changes.push(change);
            }
        }
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        let file = self.open(path)?;
        if !self.disk.state.lock().locked.insert(path.to_owned()) {
            return Ok(None);
        }
        let lock = FileLock::new(SimLock { disk: Arc::clone(&self.disk), path: path.to_owned() });
        let holder = b"pid 1, simulated\n";
        file.set_len(holder.len() as u64)?;
        file.write_all_at(holder, 0)?;
        Ok(Some(lock))
    }
}

impl fmt::Debug for SimFs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.disk.state.lock().names.keys()).finish()
    }
}

impl Power {
    fn check(self) -> io::Result<()> {
        if self == Power::On { Ok(()) } else { Err(power_is_off()) }
    }
}

fn power_is_off() -> io::Error {
    io::Error::other("injected power failure")
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

/// Returns true for the directories that always exist: `/` and the current directory.
fn is_root(dir: &Path) -> bool {
    dir == Path::new("") || dir == Path::new("/") || dir == Path::new(".")
}

struct SimFile {
    disk: Arc<Disk>,
    image: Arc<Mutex<Image>>,
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.disk.state.lock().check_power()?;
        Ok(self.image.lock().len() as u64)
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.state.lock().check_power()?;
        self.image.lock().read(bytes, offset)
    }

    fn read_cached(&self, bytes: &mut [u8], offset: u64) -> Cached {
        let is_evicted = types::buggify!("page cache miss");
        if is_evicted || self.read_exact_at(bytes, offset).is_err() {
            Cached::Miss
        } else {
            Cached::Hit
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let power = state.begin_operation()?;
        let free_space = state.free_space();
        let mut image = self.image.lock();
        let fits = (image.len() as u64).saturating_add(free_space).saturating_sub(offset);
        let written = bytes.len().min(usize::try_from(fits).unwrap_or(usize::MAX));
        image.write(&bytes[..written], offset)?;
        power.check()?;
        if written < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let power = state.begin_operation()?;
        // A real file system creates a hole, so this succeeds on a full disk.
        self.image.lock().set_len(len)?;
        power.check()
    }

    fn sync(&self) -> io::Result<()> {
        let sync_start = self.image.lock().begin_sync();
        let result = self.disk.pass_sync();
        let mut image = self.image.lock();
        match &result {
            Ok(()) => image.finish_sync(sync_start),
            Err(_) => image.fail_sync(sync_start),
        }
        result
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile({} bytes)", self.image.lock().len())
    }
}

/// A held file lock. Dropping it releases the lock.
struct SimLock {
    disk: Arc<Disk>,
    path: PathBuf,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.state.lock().locked.remove(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_releases_locks_and_leaves_changes_unsynced() {
        let path = Path::new("/file");
        let old = SimFs::new();
        let _lock = old.lock(path).unwrap();
        let file = old.open(path).unwrap();

        let new = old.kill();
        assert!(file.sync().is_err());
        assert!(new.exists(path).unwrap());
        assert!(new.lock(path).unwrap().is_some());
        assert!((0..20).any(|seed| !new.crash(&mut Rng::new(seed)).exists(path).unwrap()));
    }

    #[test]
    fn only_pending_failures_are_cancelled() {
        for inject in [SimFs::fail_sync, SimFs::cut_power_after] {
            let fs = SimFs::new();
            inject(&fs, 0);
            fs.cancel_failures();
            assert!(fs.sync_dir(Path::new("/")).is_ok() && !fs.has_failed());

            inject(&fs, 0);
            assert!(fs.sync_dir(Path::new("/")).is_err());
            fs.cancel_failures();
            assert!(fs.has_failed());
        }
    }
}
