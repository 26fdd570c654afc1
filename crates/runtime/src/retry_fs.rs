//! A file system wrapper that repeats operations which lack disk space or a file descriptor.
//! It never repeats a failed fsync.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{
    File, Fs,
    fs::{Cached, FileLock, Stat, is_out_of_descriptors},
};

/// Supplies a resource that has run out.
pub trait Supplier: fmt::Debug + Send + Sync {
    /// Handles the `error` of an operation that writes `bytes`. Returns true to repeat it.
    fn supply(&self, error: &io::Error, bytes: u64) -> bool;

    /// Returns the disk space that can be supplied. It counts as free.
    fn spare_bytes(&self) -> u64 {
        0
    }

    /// Called after a file was removed or replaced.
    fn on_space_freed(&self) {}
}

/// A file system or file that repeats a failed operation while its [`Supplier`] can help.
#[derive(Debug)]
pub struct Retrying<T: ?Sized> {
    inner: Arc<T>,
    supplier: Arc<dyn Supplier>,
}

impl<T: ?Sized> Retrying<T> {
    /// Wraps a file system or file.
    pub fn new(inner: Arc<T>, supplier: Arc<dyn Supplier>) -> Arc<Self> {
        Arc::new(Retrying { inner, supplier })
    }

    fn retry<R>(&self, bytes: usize, operation: impl Fn(&T) -> io::Result<R>) -> io::Result<R> {
        loop {
            match operation(&self.inner) {
                Err(error) if self.supplier.supply(&error, bytes as u64) => {}
                result => return result,
            }
        }
    }
}

impl Fs for Retrying<dyn Fs> {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.retry(0, |fs| fs.create_dir_all(dir))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.retry(0, |fs| fs.open(path))?;
        Ok(Retrying::<dyn File>::new(file, Arc::clone(&self.supplier)))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.retry(0, |fs| fs.open_existing(path))
    }

    fn space(&self, path: &Path) -> (u64, u64) {
        let (capacity, available) = self.inner.space(path);
        (capacity, available + self.supplier.spare_bytes())
    }

    fn root_only_bytes(&self, path: &Path) -> u64 {
        self.inner.root_only_bytes(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Option<Stat>> {
        self.inner.stat(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.retry(0, |fs| fs.list(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.retry(0, |fs| fs.rename(from, to)).map(|()| self.supplier.on_space_freed())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path).map(|()| self.supplier.on_space_freed())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // Only the lack of a descriptor proves that the fsync has not started.
        self.retry(0, |fs| match fs.sync_dir(dir) {
            Err(error) if is_out_of_descriptors(&error) => Err(error),
            result => Ok(result),
        })?
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.retry(0, |fs| fs.lock(path))
    }

    fn make_private(&self, dir: &Path) {
        self.inner.make_private(dir);
    }

    fn pin(&self, path: &Path) -> io::Result<FileLock> {
        self.retry(0, |fs| fs.pin(path))
    }

    fn remove_unless_pinned(&self, path: &Path) -> io::Result<bool> {
        self.retry(0, |fs| fs.remove_unless_pinned(path))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.retry(0, |fs| fs.read(path))
    }
}

impl File for Retrying<dyn File> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn stat(&self) -> io::Result<Stat> {
        self.inner.stat()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_exact_at(bytes, offset)
    }

    fn read_cached(&self, bytes: &mut [u8], offset: u64) -> Cached {
        self.inner.read_cached(bytes, offset)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        self.inner.prefetch(offset, len);
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.retry(bytes.len(), |file| file.write_all_at(bytes, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.inner.allocate(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }

    fn start_writeback(&self) -> io::Result<()> {
        self.inner.start_writeback()
    }

    fn evict_from(&self, offset: u64) {
        self.inner.evict_from(offset);
    }
}
