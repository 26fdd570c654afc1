//! Moves a read that has missed the caches to a thread that may wait for the disk.

use std::{future::Future, pin::Pin, sync::Arc};

use runtime::blocking;
use types::{
    marks::{pause, sometimes},
    sync::Mutex,
};

use super::Storage;
use crate::Result;

/// A read for [`DiskThreads`].
pub type DiskJob = Box<dyn FnOnce() + Send>;

/// Threads that may wait for the disk.
pub trait DiskThreads: Send + Sync {
    /// Runs `job` on behalf of the current request. Dropping the future cancels the job's reads.
    /// Fails if the job was rejected or did not finish.
    fn run(&self, job: DiskJob) -> Pin<Box<dyn Future<Output = Result<()>> + Send + '_>>;
}

impl Storage {
    /// Runs `read` in memory. After a cache miss, repeats it on a thread that may wait.
    ///
    /// # Errors
    ///
    /// Returns the error of `read`. Also fails if too many reads wait for the disk.
    pub async fn read_or_move<T: Send + 'static>(
        &self,
        read: impl Fn(&Storage) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        match blocking::in_memory(|| read(self)) {
            Err(error) if error.is_cache_miss() => self.on_disk_thread(read).await?,
            result => result,
        }
    }

    /// Runs `read` on a thread that may wait. It can outlive a cancelled caller, so it must own any
    /// guard that it relies on.
    pub(super) async fn on_disk_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Storage) -> T + Send + 'static,
    ) -> Result<T> {
        sometimes!("storage: read moves to a disk thread");
        let Some(threads) = &self.inner().disk_threads else {
            pause!("a moved read waits for its thread");
            let result = blocking::allow(|| read(self));
            pause!("a moved read returns to its request");
            return Ok(result);
        };

        let result = Arc::new(Mutex::new(None));
        let sender = Arc::clone(&result);
        let storage = self.clone();
        threads.run(Box::new(move || *sender.lock() = Some(read(&storage)))).await?;
        Ok(result.lock().take().expect("a finished job should have a result"))
    }
}
