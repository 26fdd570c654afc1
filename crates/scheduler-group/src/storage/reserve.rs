//! The `RESERVE` file, which holds a member's snapshot and log while the disk is full.
//!
//! Deleting a ballast file would not help, because the program that has filled the disk takes that
//! space too. This file is only overwritten, so it lasts for any number of compactions and restarts.
//!
//! The file has two header pages and two equal slots. A slot holds a snapshot, its log and zeros.
//! Each snapshot goes to the unused slot, and writing that slot's header activates it.

use std::{
    io::ErrorKind,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, Result};
use runtime::{File, Fs, fs::extend_reserve};
use types::codec::{self, Reader, Writer};

use super::{Contents, io_error};

pub(super) const RESERVE_FILE: &str = "RESERVE";

/// Headers and slots share no page, so a torn write cannot damage a neighbour.
const PAGE_BYTES: u64 = 4096;
const HEADER_VERSION: u8 = 1;

#[derive(Debug)]
pub(super) struct Reserve {
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    slot_bytes: u64,
    active: Option<Header>,
}

/// Describes a slot. If both slots have a header, the greater one is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Header {
    sequence: u64,
    snapshot_len: u64,
    slot: u64,
}

impl Reserve {
    /// Opens the reserve of `dir`, or creates an empty one.
    pub(super) fn open(fs: &dyn Fs, dir: &Path) -> Result<Reserve> {
        let path = dir.join(RESERVE_FILE);
        let file = fs.open(&path).map_err(|error| Error::io("open", &path, error))?;
        let len = file.len().map_err(|error| io_error("stat", &path, error))?;
        let mut reserve = Reserve { file, path, slot_bytes: slot_bytes(len), active: None };
        if reserve.slot_bytes > 0 {
            reserve.active = reserve.read_header(0)?.max(reserve.read_header(1)?);
        }
        Ok(reserve)
    }

    /// Grows each slot to at least `bytes`.
    pub(super) fn grow(&mut self, bytes: u64) -> Result<()> {
        assert!(self.active.is_none(), "growing would move the active slot");
        if self.slot_bytes >= bytes {
            return Ok(());
        }
        let len = || self.file.len().map_err(|error| io_error("stat", &self.path, error));
        let end = 2 * (PAGE_BYTES + bytes.next_multiple_of(PAGE_BYTES));
        let written = extend_reserve(&*self.file, len()?, end);
        let grown = slot_bytes(len()?);
        if grown > self.slot_bytes {
            self.file.sync().map_err(|error| io_error("sync", &self.path, error))?;
            self.slot_bytes = grown;
        }
        written.map_err(|error| Error::io("write", &self.path, error))
    }

    /// Takes back the blocks that a copy of the directory shares, or that a sparse copy lacks.
    /// A copy can be taken at any time, and this does no disk I/O unless blocks are missing.
    pub(super) fn reallocate(&self) {
        if self.slot_bytes > 0
            && let Err(error) = self.file.allocate(self.start(2))
            && error.kind() != ErrorKind::Unsupported
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot reallocate the reserve");
        }
    }

    /// Returns the part of the file that the log may use, if a slot is active.
    pub(super) fn log_range(&self) -> Option<Range<u64>> {
        let Header { slot, snapshot_len, .. } = self.active?;
        Some(self.start(slot) + snapshot_len..self.start(slot + 1))
    }

    /// Reads the active slot, if there is one. Its log ends in zeros.
    pub(super) fn read(&self) -> Result<Option<Contents>> {
        let Some(Header { sequence, snapshot_len, slot }) = self.active else { return Ok(None) };
        let mut snapshot = self.read_at(self.start(slot), self.slot_bytes)?;
        let log = snapshot.split_off(snapshot_len as usize);
        Ok(Some(Contents { sequence, snapshot, log }))
    }

    /// Atomically and durably replaces the contents. After `DiskFull`, the old contents remain.
    pub(super) fn write(&mut self, contents: &Contents) -> Result<()> {
        let Contents { sequence, snapshot, log } = contents;
        let mut bytes = [&snapshot[..], &log[..]].concat();
        if bytes.len() as u64 > self.slot_bytes {
            return Err(Error::DiskFull { path: self.path.clone() });
        }
        bytes.resize(self.slot_bytes as usize, 0);

        if self.active.is_none() {
            // A failed fsync in an earlier process may have left the length only in memory.
            let len = self.start(2);
            let resized = self.file.set_len(len + 1).and_then(|()| self.file.set_len(len));
            resized.map_err(|error| Error::io("write", &self.path, error))?;
        }

        let slot = self.active.map_or(0, |active| 1 - active.slot);
        let written = self.file.write_all_at(&bytes, self.start(slot));
        written.map_err(|error| Error::io("write", &self.path, error))?;
        self.file.sync().map_err(|error| io_error("sync", &self.path, error))?;

        let snapshot_len = snapshot.len() as u64;
        self.active = Some(Header { sequence: *sequence, snapshot_len, slot });
        self.persist_headers()
    }

    /// Writes the active header, and then erases the other one. Corruption of the active header
    /// therefore cannot bring back an older state.
    pub(super) fn persist_headers(&self) -> Result<()> {
        let Some(Header { sequence, snapshot_len, slot }) = self.active else { return Ok(()) };
        let payload = Writer::new().u64(sequence).u64(snapshot_len).u64(self.slot_bytes).finish();
        let mut record = Vec::new();
        codec::put_record(&mut record, HEADER_VERSION, &payload);
        self.write_page(slot, &record)?;
        self.write_page(1 - slot, &[0; PAGE_BYTES as usize])
    }

    /// Marks both slots as unused.
    pub(super) fn deactivate(&mut self) -> Result<()> {
        if self.active.take().is_none() {
            return Ok(());
        }
        self.write_page(0, &[0; 2 * PAGE_BYTES as usize])
    }

    fn read_header(&self, slot: u64) -> Result<Option<Header>> {
        let page = self.read_at(slot * PAGE_BYTES, PAGE_BYTES)?;
        let Ok((HEADER_VERSION, payload, _)) = codec::get_record(&page) else { return Ok(None) };
        let mut fields = Reader::new(payload);
        match (fields.u64(), fields.u64(), fields.u64()) {
            (Ok(sequence), Ok(snapshot_len), Ok(size))
                if size == self.slot_bytes && snapshot_len <= size =>
            {
                Ok(Some(Header { sequence, snapshot_len, slot }))
            }
            _ => Ok(None),
        }
    }

    fn write_page(&self, page: u64, bytes: &[u8]) -> Result<()> {
        let written = self.file.write_all_at(bytes, page * PAGE_BYTES);
        let synced = written.and_then(|()| self.file.sync());
        synced.map_err(|error| io_error("write", &self.path, error))
    }

    fn read_at(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        let read = self.file.read_exact_at(&mut bytes, offset);
        read.map(|()| bytes).map_err(|error| io_error("read", &self.path, error))
    }

    fn start(&self, slot: u64) -> u64 {
        2 * PAGE_BYTES + slot * self.slot_bytes
    }
}

fn slot_bytes(file_bytes: u64) -> u64 {
    (file_bytes / PAGE_BYTES / 2).saturating_sub(1) * PAGE_BYTES
}
