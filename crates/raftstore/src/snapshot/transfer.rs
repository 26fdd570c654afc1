//! Snapshot file transfers. The sender reads the file in chunks, and the receiver writes them
//! sequentially.
//!
//! Each incoming transfer uses its own temporary file, so concurrent transfers of the same snapshot
//! do not conflict. The file is renamed once it is complete and durable. An aborted transfer
//! deletes its file, and [`Snapshots::open`] deletes files left by a crash.
//!
//! The transport must checksum the chunks, because the records in the file are verified only when
//! the snapshot is installed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use runtime::fs::{File, Fs};
use types::{Bytes, codec::DecodeError};

use super::{Descriptor, Snapshots, corrupt, io as io_error};
use crate::error::Result;

/// The number of bytes written between fsyncs of an incoming file. Other fsyncs, especially those
/// of the Raft log, have to wait for writes already issued to the disk. Frequent fsyncs keep that
/// wait short.
const SYNC_BYTES: u64 = 8 << 20;

/// The file extension of incomplete snapshot files.
const TEMPORARY: &str = "tmp";

impl Snapshots {
    /// Returns the snapshot directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens a generated snapshot file for sending. The file stays readable even if it is deleted
    /// during the transfer.
    ///
    /// # Errors
    /// Returns an error if the file does not exist or cannot be opened.
    pub fn send(&self, path: &Path) -> Result<Sending> {
        let Some(bytes) = self.size(path)? else {
            return Err(io_error(path, io::ErrorKind::NotFound.into()));
        };
        let file = self.fs.open(path).map_err(|error| io_error(path, error))?;
        Ok(Sending { path: path.to_owned(), file, bytes })
    }

    /// Creates the temporary file for an incoming snapshot.
    ///
    /// # Errors
    /// Returns an error if the file cannot be created, for example because the disk is full.
    pub fn receive(&self, descriptor: &Descriptor) -> Result<Receiving> {
        let path = self.received_path(descriptor.region.id, descriptor.applied);
        let number = self.receiving.fetch_add(1, Ordering::Relaxed);
        let temporary = path.with_extension(format!("{number}.{TEMPORARY}"));
        let file = self.fs.open(&temporary).map_err(|error| io_error(&temporary, error))?;
        let receiving = Receiving {
            snapshots: self.clone(),
            path,
            temporary,
            file,
            bytes: descriptor.bytes,
            written: 0,
            synced: 0,
            is_complete: false,
        };
        // Truncate the file in case a crash left one with the same name.
        receiving.file.set_len(0).map_err(|error| io_error(&receiving.temporary, error))?;
        Ok(receiving)
    }

    /// Deletes the temporary files of snapshots that were being generated or received when the
    /// store stopped.
    pub(super) fn remove_leftovers(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
        for path in fs.list(dir)? {
            if path.extension().is_some_and(|extension| extension == TEMPORARY) {
                fs.remove(&path)?;
            }
        }
        Ok(())
    }
}

/// An open snapshot file that is being sent.
#[derive(Clone, Debug)]
pub struct Sending {
    path: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
}

impl Sending {
    /// Returns the file size in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads up to `max` bytes at `offset`. Returns an empty buffer at the end of the file.
    ///
    /// # Errors
    /// Returns an error if the read fails.
    pub fn read(&self, offset: u64, max: usize) -> Result<Bytes> {
        let remaining = usize::try_from(self.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; remaining.min(max)];
        self.file.read_exact_at(&mut bytes, offset).map_err(|error| io_error(&self.path, error))?;
        Ok(bytes.into())
    }
}

/// A snapshot file that is being received. Dropping it before [`Receiving::finish`] deletes the
/// file.
#[derive(Debug)]
pub struct Receiving {
    snapshots: Snapshots,
    path: PathBuf,
    temporary: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
    written: u64,
    synced: u64,
    is_complete: bool,
}

impl Receiving {
    /// Returns the number of bytes written so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Appends the next chunk to the file.
    ///
    /// # Errors
    /// Returns an error if the data exceeds the snapshot's declared size, or if the write fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let end = self.written + bytes.len() as u64;
        if end > self.bytes {
            return Err(corrupt(
                &self.temporary,
                DecodeError::Invalid("snapshot length: exceeds the declared size"),
            ));
        }

        self.file
            .write_all_at(bytes, self.written)
            .map_err(|error| io_error(&self.temporary, error))?;
        self.written = end;

        if end - self.synced >= SYNC_BYTES {
            self.file.sync().map_err(|error| io_error(&self.temporary, error))?;
            self.synced = end;
        }
        Ok(())
    }

    /// Fsyncs the completed file and renames it to [`Snapshots::received_path`].
    ///
    /// # Errors
    /// Returns an error if the file is incomplete, or if the fsync or rename fails.
    pub fn finish(mut self) -> Result<()> {
        if self.written != self.bytes {
            return Err(corrupt(&self.temporary, DecodeError::Truncated));
        }
        let publish = || {
            self.file.sync()?;
            self.snapshots.fs.rename(&self.temporary, &self.path)
        };
        publish().map_err(|error| io_error(&self.path, error))?;
        self.is_complete = true;
        let dir = self.snapshots.dir();
        self.snapshots.fs.sync_dir(dir).map_err(|error| io_error(dir, error))
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        if !self.is_complete {
            // If the deletion fails, the next startup removes the file.
            let _ = self.snapshots.fs.remove(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::{Rng, sim::SimFs};
    use types::{Region, RegionId};

    use super::*;
    use crate::state::ApplyState;

    const DIR: &str = "/store/snapshots";

    fn snapshots(fs: &SimFs) -> Snapshots {
        fs.create_dir_all(Path::new("/store")).unwrap();
        fs.sync_dir(Path::new("/")).unwrap();
        Snapshots::open(Arc::new(fs.clone()), Path::new(DIR)).unwrap()
    }

    fn descriptor(bytes: u64) -> Descriptor {
        let region = Region { id: RegionId(7), ..Region::default() };
        Descriptor { region, applied: ApplyState { index: 9, term: 4 }, bytes }
    }

    fn files(fs: &SimFs) -> Vec<PathBuf> {
        fs.list(Path::new(DIR)).unwrap()
    }

    fn received(snapshots: &Snapshots) -> PathBuf {
        let Descriptor { region, applied, .. } = descriptor(0);
        snapshots.received_path(region.id, applied)
    }

    #[test]
    fn chunked_transfer_preserves_bytes() {
        let fs = SimFs::new();
        let snapshots = snapshots(&fs);
        let generated = snapshots.generated_path(RegionId(7), descriptor(0).applied);
        let bytes: Vec<u8> = (0..100_000u32).map(|byte| (byte % 251) as u8).collect();
        fs.replace(&generated, &bytes).unwrap();
        let sending = snapshots.send(&generated).unwrap();
        let mut receiving = snapshots.receive(&descriptor(sending.bytes())).unwrap();
        loop {
            let chunk = sending.read(receiving.written(), 4096).unwrap();
            if chunk.is_empty() {
                break;
            }
            receiving.write(&chunk).unwrap();
        }
        receiving.finish().unwrap();
        assert_eq!(fs.read(&received(&snapshots)).unwrap().unwrap(), bytes);
        assert_eq!(files(&fs).len(), 2);
    }

    #[test]
    fn sending_missing_file_fails_without_creating_it() {
        let fs = SimFs::new();
        let snapshots = snapshots(&fs);
        assert!(
            snapshots.send(&snapshots.generated_path(RegionId(1), descriptor(0).applied)).is_err()
        );
        assert!(files(&fs).is_empty());
    }

    #[test]
    fn wrong_length_file_is_rejected_and_removed() {
        let fs = SimFs::new();
        let snapshots = snapshots(&fs);
        let mut receiving = snapshots.receive(&descriptor(5)).unwrap();
        receiving.write(b"abcd").unwrap();
        assert!(receiving.finish().is_err());
        let mut receiving = snapshots.receive(&descriptor(5)).unwrap();
        receiving.write(b"abcd").unwrap();
        assert!(receiving.write(b"ef").is_err());
        drop(receiving);
        assert!(files(&fs).is_empty());
    }

    #[test]
    fn concurrent_transfers_use_separate_files() {
        let fs = SimFs::new();
        let snapshots = snapshots(&fs);
        let mut first = snapshots.receive(&descriptor(4)).unwrap();
        let mut second = snapshots.clone().receive(&descriptor(4)).unwrap();
        first.write(b"ab").unwrap();
        second.write(b"abcd").unwrap();
        second.finish().unwrap();
        drop(first);
        assert_eq!(fs.read(&received(&snapshots)).unwrap().unwrap(), b"abcd");
        assert_eq!(files(&fs).len(), 1);
    }

    /// Crashes at each file system operation in turn. After recovery, the snapshot file must be
    /// either complete or absent, and no other file may remain.
    #[test]
    fn crash_leaves_complete_file_or_none() {
        let mut rng = Rng::new(1);
        for crash_after in 0.. {
            let fs = SimFs::new();
            let snapshots = snapshots(&fs);
            fs.cut_power_after(crash_after);

            let receive = || {
                let mut receiving = snapshots.receive(&descriptor(9_000))?;
                receiving.write(&[1; 4_500])?;
                receiving.write(&[2; 4_500])?;
                receiving.finish()
            };
            let arrived = receive().is_ok();

            let fs = fs.crash(&mut rng);
            let snapshots = Snapshots::open(Arc::new(fs.clone()), Path::new(DIR)).unwrap();
            match fs.read(&received(&snapshots)).unwrap() {
                Some(bytes) => assert_eq!(bytes, [[1; 4_500], [2; 4_500]].concat()),
                None => assert!(!arrived, "a finished transfer should survive the crash"),
            }
            assert!(files(&fs).iter().all(|path| *path == received(&snapshots)));

            if arrived {
                assert!(crash_after > 4, "earlier iterations should have crashed mid-transfer");
                return;
            }
        }
    }
}
