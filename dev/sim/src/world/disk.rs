//! What every machine has of a disk: files that forget what was not synced, and the time that it takes to use them.
//!
//! [`SimFs`] says what a crash leaves of written and not yet synced bytes: old, new, or torn, sector by sector. What else
//! a machine keeps (an engine, jobs under way) is its [`Disk`]'s matter. Harm that was ordered *dooms* a disk: from then on
//! its errors are expected, and what its process has written counts for nothing when it ends.

use std::path::Path;

use runtime::{Fs, Rng, sim::SimFs};

use super::{network::exponential, queue::Time};

/// How slow a disk is.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskOptions {
    /// Microseconds that something takes at least.
    pub latency_min: u64,
    /// Microseconds that something takes more than that, on average.
    pub latency_mean: u64,
    /// How often something takes fifty times as long.
    pub slow: f64,
}

/// What a machine keeps when its process ends.
pub trait Disk: Sized {
    /// A disk with these files, which are none yet.
    fn new(files: Files) -> Self;

    /// Its files.
    fn files(&self) -> &Files;

    /// Its files, to do them harm.
    fn files_mut(&mut self) -> &mut Files;

    /// The power goes. What was not synced is old, new or torn.
    fn crash(&mut self);

    /// The process ends and the machine does not: what was written is there, unless the disk is doomed.
    fn outlive(&mut self);

    /// What somebody has who copies it now.
    fn copy(&mut self) -> Self;
}

/// The files of a machine.
#[derive(Debug)]
pub struct Files {
    fs: SimFs,
    options: DiskOptions,
    rng: Rng,
    stalled_until: Time,
    /// Bytes that all files together may have.
    capacity: Option<u64>,
    is_doomed: bool,
}

impl Files {
    /// None.
    pub fn new(options: DiskOptions, rng: Rng) -> Files {
        let (stalled_until, capacity, is_doomed) = (0, None, false);
        Files { fs: SimFs::new(), options, rng, stalled_until, capacity, is_doomed }
    }

    /// None, on as slow a disk.
    pub fn emptied(&mut self) -> Files {
        Files::new(self.options.clone(), self.rng.fork())
    }

    /// The file system.
    pub fn fs(&self) -> &SimFs {
        &self.fs
    }

    /// The disk's random numbers.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Replaces the latencies.
    pub fn set_options(&mut self, options: DiskOptions) {
        self.options = options;
    }

    /// How long the next thing takes once the disk does something.
    pub fn latency(&mut self) -> Time {
        let DiskOptions { latency_min, latency_mean, slow } = self.options;
        let latency = latency_min + exponential(&mut self.rng, latency_mean);
        if self.rng.chance(slow) { latency * 50 } else { latency }
    }

    /// When the disk does something again: `now`, if it does not stand still.
    pub fn free_at(&self, now: Time) -> Time {
        self.stalled_until.max(now)
    }

    /// The disk does nothing before `until`.
    pub fn stall(&mut self, until: Time) {
        self.stalled_until = until;
    }

    /// So many more syncs succeed, and the one after them fails.
    pub fn fail_sync(&mut self, successes: u64) {
        self.is_doomed = true;
        self.fs.fail_sync(successes);
    }

    /// The power goes in the operation after so many more.
    pub fn cut_power_after(&mut self, operations: u64) {
        self.is_doomed = true;
        self.fs.cut_power_after(operations);
    }

    /// Whether its errors are expected.
    pub fn is_doomed(&self) -> bool {
        self.is_doomed
    }

    /// Leaves room for `room` more bytes, or for any number.
    pub fn set_room(&mut self, room: Option<u64>) {
        self.capacity = room.map(|room| self.used(Path::new("/")) + room);
        self.fs.set_capacity(self.capacity);
    }

    /// Whether room was made short, and still is.
    pub fn is_short(&self) -> bool {
        self.capacity.is_some()
    }

    /// The power goes.
    pub fn crash(&mut self) {
        self.fs = self.fs.crash(&mut self.rng);
        self.fs.set_capacity(self.capacity);
        (self.stalled_until, self.is_doomed) = (0, false);
    }

    /// The same files elsewhere, as a crash might leave them now.
    pub fn copy(&mut self) -> Files {
        let fs = self.fs.crash(&mut self.rng);
        Files { fs, ..self.emptied() }
    }

    /// Bytes of all files in a folder and in those below.
    fn used(&self, folder: &Path) -> u64 {
        let paths = self.fs.list(folder).unwrap_or_default();
        let size = |path: &Path| self.fs.open(path).and_then(|file| file.len());
        paths.iter().map(|path| size(path).unwrap_or_else(|_| self.used(path))).sum()
    }
}

/// A machine may keep nothing but files.
impl Disk for Files {
    fn new(files: Files) -> Files {
        files
    }

    fn files(&self) -> &Files {
        self
    }

    fn files_mut(&mut self) -> &mut Files {
        self
    }

    fn crash(&mut self) {
        self.crash();
    }

    fn outlive(&mut self) {
        if self.is_doomed {
            self.crash();
        }
    }

    fn copy(&mut self) -> Files {
        self.copy()
    }
}
