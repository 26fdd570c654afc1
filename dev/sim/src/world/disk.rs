//! A simulated disk: a file system that loses unsynced writes in a crash, plus a latency model.
//!
//! [`SimFs`] decides, sector by sector, whether an unsynced write survives a crash, is lost or is
//! torn. A machine's [`Disk`] implementation holds any other persistent state, such as an engine or
//! in-flight jobs. Injecting an fsync error or a power cut marks the disk as *faulty*. On a faulty
//! disk, I/O errors are expected, and a process exit is treated like a power loss.

use std::{path::Path, sync::Arc};

use encryption::DirKeys;
use runtime::{Fs, Rng, sim::SimFs};

use super::{keys::KeyFile, network::exponential, queue::Time};

/// The latency model of a disk.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskOptions {
    /// The minimum latency of an operation, in microseconds.
    pub latency_min: u64,
    /// The mean additional latency, in microseconds.
    pub latency_mean: u64,
    /// The probability that an operation takes 50 times as long.
    pub slow: f64,
}

/// The persistent state of a machine, which outlives its process.
pub trait Disk: Sized {
    /// Creates a disk on top of an empty file system.
    fn new(files: Files) -> Self;

    /// Returns the disk's files.
    fn files(&self) -> &Files;

    /// Returns the disk's files for fault injection.
    fn files_mut(&mut self) -> &mut Files;

    /// Simulates a power loss. Unsynced writes may survive, be lost or be torn.
    fn crash(&mut self);

    /// Simulates a process exit without a power loss. All writes survive unless the disk is faulty.
    fn on_process_exit(&mut self);

    /// Returns a copy of the disk in its current state.
    fn copy(&mut self) -> Self;
}

/// A machine's file system, along with its latency model and injected faults.
#[derive(Debug)]
pub struct Files {
    fs: SimFs,
    options: DiskOptions,
    rng: Rng,
    stalled_until: Time,
    /// The maximum total size of all files, in bytes.
    capacity: Option<u64>,
    is_faulty: bool,
    /// The additional latency of each operation.
    pub delay: Time,
    /// The machine's key file. It is stored elsewhere, so it survives the loss of the disk.
    pub key_file: KeyFile,
}

impl Files {
    /// Creates an empty file system.
    pub fn new(options: DiskOptions, rng: Rng) -> Files {
        let stalled_until = 0;
        let capacity = None;
        let is_faulty = false;
        Files {
            fs: SimFs::new(),
            options,
            rng,
            stalled_until,
            capacity,
            is_faulty,
            delay: 0,
            key_file: KeyFile::default(),
        }
    }

    /// Returns an empty file system with the same latency model.
    pub fn emptied(&mut self) -> Files {
        Files {
            key_file: self.key_file.clone(),
            ..Files::new(self.options.clone(), self.rng.fork())
        }
    }

    /// Opens the data keys of the directory `dir`.
    pub fn open_keys(&self, dir: &Path) -> engine::Result<DirKeys> {
        let opened = DirKeys::open(Arc::new(self.fs.clone()), dir, self.key_file.keys());
        opened.map_err(|error| engine::Error::undecryptable(dir, error))
    }

    /// Lets the operator add a master key while the machine's process is down.
    pub fn maybe_rotate_key(&mut self) {
        self.key_file.maybe_rotate(&mut self.rng);
    }

    /// Returns the underlying simulated file system.
    pub fn fs(&self) -> &SimFs {
        &self.fs
    }

    /// Returns the disk's random number generator.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Replaces the latency model.
    pub fn set_options(&mut self, options: DiskOptions) {
        self.options = options;
    }

    /// Samples the latency of the next operation, excluding any stall.
    pub fn latency(&mut self) -> Time {
        let DiskOptions { latency_min, latency_mean, slow } = self.options;
        let latency = latency_min + exponential(&mut self.rng, latency_mean);
        self.delay + if self.rng.chance(slow) { latency * 50 } else { latency }
    }

    /// Returns the time at which the disk can start an operation. This is `now` unless the disk is
    /// stalled.
    pub fn free_at(&self, now: Time) -> Time {
        self.stalled_until.max(now)
    }

    /// Stalls the disk until `until`.
    pub fn stall(&mut self, until: Time) {
        self.stalled_until = until;
    }

    /// Lets the next `successes` fsyncs succeed and makes the following fsync fail.
    pub fn fail_sync(&mut self, successes: u64) {
        self.is_faulty = true;
        self.fs.fail_sync(successes);
    }

    /// Lets the next `operations` operations complete and cuts the power during the following
    /// operation.
    pub fn cut_power_after(&mut self, operations: u64) {
        self.is_faulty = true;
        self.fs.cut_power_after(operations);
    }

    /// Returns true if an fsync error or a power cut was injected, in which case I/O errors are
    /// expected.
    pub fn is_faulty(&self) -> bool {
        self.is_faulty
    }

    /// Limits the free space to `free_space` bytes. `None` removes the limit.
    pub fn set_free_space(&mut self, free_space: Option<u64>) {
        self.capacity = free_space.map(|free_space| self.fs.used_bytes() + free_space);
        self.fs.set_capacity(self.capacity);
    }

    /// Returns true if a free space limit is in effect.
    pub fn is_space_limited(&self) -> bool {
        self.capacity.is_some()
    }

    /// Simulates a power loss, which also clears any stall or injected I/O error.
    pub fn crash(&mut self) {
        self.fs = self.fs.crash(&mut self.rng);
        self.fs.set_capacity(self.capacity);
        self.stalled_until = 0;
        self.is_faulty = false;
    }

    /// Closes the files of a killed process and releases its locks. Unsynced writes stay unsynced.
    pub fn close_all(&mut self) {
        self.fs = self.fs.kill();
    }

    /// Returns a crash-consistent copy of the files.
    pub fn copy(&mut self) -> Files {
        let fs = self.fs.crash(&mut self.rng);
        Files { fs, ..self.emptied() }
    }

    /// Returns the total size of all files under `dir`, recursively.
    pub fn used(&self, dir: &Path) -> u64 {
        let paths = self.fs.list(dir).unwrap_or_default();
        let size = |path: &Path| self.fs.open(path).and_then(|file| file.len());
        paths.iter().map(|path| size(path).unwrap_or_else(|_| self.used(path))).sum()
    }
}

/// A disk for machines whose only persistent state is files.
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

    fn on_process_exit(&mut self) {
        if self.is_faulty {
            self.crash();
        }
    }

    fn copy(&mut self) -> Files {
        self.copy()
    }
}
