//! One guarded file. All writes of the process pass through here, so any other change of its length
//! or its first bytes is the work of another program.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use types::sync::{Mutex, RwLock};

use super::Kind;
use crate::{File, Fs, fs::Cached};

const COPY_BYTES: usize = 1 << 20;

/// A check compares this many bytes, which include the header of each kind of file.
const COMPARED_BYTES: usize = 4096;

/// The most bytes of a metadata file to keep in memory. That covers a scheduler's log, and the
/// snapshot or the manifest of about 100,000 regions or SSTs.
const METADATA_BYTES_MAX: usize = 16 << 20;

/// The state that all users of a file share.
#[derive(Debug)]
pub(super) struct Guarded {
    pub(super) kind: Kind,
    file: RwLock<Arc<dyn File>>,
    /// Held during each change of the file. It is locked after `file`.
    written: Mutex<Written>,
}

/// What the process has left in a file.
#[derive(Debug)]
struct Written {
    /// A failed write may have made the file longer.
    len: u64,
    prefix: Vec<u8>,
    /// Whether the open file has lost data. A later write could otherwise hide that behind a hole.
    is_spoiled: bool,
}

#[derive(Debug)]
pub(super) struct GuardedFile {
    guarded: Arc<Guarded>,
    is_blocked: Option<Arc<AtomicBool>>,
}

/// The intact contents of a damaged file.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Source<'a> {
    /// A copy in memory.
    Memory(&'a [u8]),
    /// The open file, which has lost its name.
    Open(&'a dyn File),
}

/// Copies `source` to a new file, fsyncs that and renames it to `path`. The caller must fsync the
/// directory.
///
/// # Errors
/// Changes nothing if a file at `path` holds data that `source` lacks. The error then has the kind
/// `StorageFull`, which a node outlasts.
pub fn write_back(fs: &dyn Fs, path: &Path, source: Source<'_>) -> io::Result<Arc<dyn File>> {
    check_replaceable(fs, path, source)?;
    let temporary = path.with_added_extension("restored.tmp");
    let restored = fs.open(&temporary)?;

    // A file may have arrived during the copy.
    let copied = copy(source, &*restored).and_then(|()| check_replaceable(fs, path, source));
    if let Err(error) = copied {
        return fs.remove(&temporary).and(Err(error));
    }
    fs.rename(&temporary, path)?;
    Ok(restored)
}

/// Succeeds if `path` is missing, or is a remnant of `source`: a prefix, possibly with holes.
fn check_replaceable(fs: &dyn Fs, path: &Path, source: Source<'_>) -> io::Result<()> {
    let Some(len) = fs.stat(path)?.map(|found| found.len).filter(|len| *len > 0) else {
        return Ok(());
    };
    let other = fs.open_existing(path)?;
    for offset in (0..len).step_by(COPY_BYTES) {
        let mut found = vec![0; (len - offset).min(COPY_BYTES as u64) as usize];
        other.read_exact_at(&mut found, offset)?;

        let mut expected = vec![0; found.len()];
        source.read_available(&mut expected, offset)?;
        if found.iter().zip(&expected).any(|(found, expected)| *found != 0 && found != expected) {
            let message = "the file holds data that this node has not written; move it away, or \
                           stop the node if the file is meant to be there";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
    }
    Ok(())
}

impl Source<'_> {
    /// Reads at `offset`, and leaves the part of `buffer` beyond the end of the source unchanged.
    fn read_available(self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Source::Memory(bytes) => {
                let rest = bytes.get(offset as usize..).unwrap_or_default();
                let len = rest.len().min(buffer.len());
                buffer[..len].copy_from_slice(&rest[..len]);
                Ok(())
            }
            Source::Open(file) => {
                let len = file.len()?.saturating_sub(offset).min(buffer.len() as u64);
                file.read_exact_at(&mut buffer[..len as usize], offset)
            }
        }
    }
}

fn copy(source: Source<'_>, target: &dyn File) -> io::Result<()> {
    target.set_len(0)?;
    match source {
        Source::Memory(bytes) => target.write_all_at(bytes, 0)?,
        Source::Open(file) => {
            let len = file.len()?;
            let mut buffer = vec![0; COPY_BYTES];
            for offset in (0..len).step_by(COPY_BYTES) {
                let chunk = &mut buffer[..(len - offset).min(COPY_BYTES as u64) as usize];
                file.read_exact_at(chunk, offset)?;
                target.write_all_at(chunk, offset)?;
                target.start_writeback()?;
            }
        }
    }
    target.sync()
}

impl Kind {
    fn prefix_bytes_max(self) -> usize {
        match self {
            Kind::Metadata => METADATA_BYTES_MAX,
            Kind::Log => COMPARED_BYTES,
            Kind::Reserve => 0,
        }
    }
}

impl Guarded {
    pub(super) fn new(file: Arc<dyn File>, kind: Kind) -> io::Result<Guarded> {
        let len = file.len()?;
        let mut prefix = vec![0; len.min(kind.prefix_bytes_max() as u64) as usize];
        file.read_exact_at(&mut prefix, 0)?;
        let written = Written { len, prefix, is_spoiled: false };
        Ok(Guarded { kind, file: RwLock::new(file), written: Mutex::new(written) })
    }

    /// Returns true unless `path` leads to the open file, and that file is intact. An error counts
    /// as intact, because other checks report a failing disk.
    pub(super) fn is_damaged(&self, fs: &dyn Fs, path: &Path) -> bool {
        let is_moved = self.has_lost_name(fs, path);
        let file = self.file.read();
        let mut written = self.written.lock();
        written.check_len(&**file);
        let expected = &written.prefix[..written.prefix.len().min(COMPARED_BYTES)];
        let mut found = vec![0; expected.len()];
        let is_overwritten = file.read_exact_at(&mut found, 0).is_ok() && found != expected;
        written.is_spoiled |= is_overwritten;
        is_moved || written.is_spoiled
    }

    /// Returns true if `path` leads to no file, or to another one.
    pub(super) fn has_lost_name(&self, fs: &dyn Fs, path: &Path) -> bool {
        let file = self.file.read();
        match (fs.stat(path), file.stat()) {
            (Ok(named), Ok(open)) => named.is_none_or(|named| named.id != open.id),
            _ => false,
        }
    }

    /// Writes the file back to `path`. Fails with `InvalidData` if its contents are lost.
    pub(super) fn restore(&self, fs: &dyn Fs, path: &Path) -> io::Result<()> {
        // The lock keeps writes from going to the old file during the copy.
        let mut file = self.file.write();
        let mut written = self.written.lock();
        let source = if !written.is_spoiled {
            Source::Open(&**file)
        } else if written.prefix.len() as u64 == written.len {
            Source::Memory(&written.prefix)
        } else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "truncated or overwritten"));
        };

        *file = write_back(fs, path, source)?;
        written.is_spoiled = false;
        fs.sync_dir(path.parent().ok_or(io::ErrorKind::InvalidInput)?)
    }
}

impl Written {
    fn check_len(&mut self, file: &dyn File) {
        self.is_spoiled |= file.len().is_ok_and(|len| len < self.len);
    }
}

impl GuardedFile {
    /// Makes `file` the shared descriptor, because the previous one may be read-only.
    pub(super) fn new(
        guarded: Arc<Guarded>,
        file: Arc<dyn File>,
        is_blocked: Option<Arc<AtomicBool>>,
    ) -> GuardedFile {
        *guarded.file.write() = file;
        GuardedFile { guarded, is_blocked }
    }

    /// Runs a `change` that makes the file at least `end` bytes long.
    fn extend(
        &self,
        end: u64,
        change: impl FnOnce(&dyn File, &mut Written) -> io::Result<()>,
    ) -> io::Result<()> {
        let file = self.guarded.file.read();
        let mut written = self.guarded.written.lock();
        // A change that ends earlier cannot hide a truncation, and saves the system call.
        if end >= written.len {
            written.check_len(&**file);
        }
        change(&**file, &mut written)?;
        written.len = written.len.max(end);
        Ok(())
    }
}

impl File for GuardedFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.is_blocked.as_ref().is_some_and(|is_blocked| is_blocked.load(Ordering::SeqCst)) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "a Raft log file is lost"));
        }
        if bytes.is_empty() {
            return Ok(());
        }

        self.extend(offset + bytes.len() as u64, |file, Written { prefix, .. }| {
            let start = offset as usize;
            file.write_all_at(bytes, offset).inspect_err(|_| prefix.truncate(start))?;
            if start <= prefix.len() {
                let end = (start + bytes.len()).min(self.guarded.kind.prefix_bytes_max());
                prefix.resize(prefix.len().max(end), 0);
                prefix[start..end].copy_from_slice(&bytes[..end - start]);
            }
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.extend(len, |file, written| {
            file.set_len(len)?;
            written.len = len;
            written.prefix.truncate(len as usize);
            written.is_spoiled &= len > 0;
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.extend(len, |file, _| file.allocate(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.guarded.file.read().len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.guarded.file.read().read_exact_at(bytes, offset)
    }

    fn read_cached(&self, bytes: &mut [u8], offset: u64) -> Cached {
        self.guarded.file.read().read_cached(bytes, offset)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.guarded.file.read().prefetch(offset, len);
    }

    fn sync(&self) -> io::Result<()> {
        self.guarded.file.read().sync()
    }

    fn start_writeback(&self) -> io::Result<()> {
        self.guarded.file.read().start_writeback()
    }

    fn evict_from(&self, offset: u64) {
        self.guarded.file.read().evict_from(offset);
    }
}
