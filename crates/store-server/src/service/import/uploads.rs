//! Holds uploaded pairs in temporary files until they are ingested.
//!
//! An upload is not durable. The files have no name, so a crash leaves nothing behind. If an upload
//! is missing, the ingest fails and the client uploads the pairs again.

use std::{collections::HashMap, io, path::PathBuf, sync::Arc};

use encryption::{SpillBlock, SpillFile};
use prost::Message;
use proto::import_sstpb::{Pair, WriteBatch, pair::Op};
use storage::Error;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{AbortHandle, spawn_blocking},
};
use txn::commands::Ingest;
use types::{
    Bytes, RegionError,
    limits::{
        KEY_BYTES_MAX, RETRY_STOPPED_AFTER, UPLOAD_BYTES_MAX, UPLOAD_TIMEOUT, UPLOADS_MAX,
        VALUE_BYTES_MAX,
    },
    sync::Mutex,
};

/// The target size of a chunk. Each chunk is ingested as one Raft entry.
const CHUNK_BYTES: usize = 512 << 10;

/// The uploads of one store. Clones share the uploads.
#[derive(Clone, Debug)]
pub(super) struct Uploads {
    dir: PathBuf,
    permits: Arc<Semaphore>,
    /// The finished uploads by UUID, each with the task that discards it after a timeout.
    finished: Arc<Mutex<HashMap<Bytes, (Upload, AbortHandle)>>>,
}

/// The pairs of one `Write` stream, divided into chunks.
#[derive(Debug)]
pub(super) struct Upload {
    file: Arc<SpillFile>,
    chunks: Vec<SpillBlock>,
    /// The pairs that have not been written to the file yet, and their estimated size.
    pending: WriteBatch,
    pending_bytes: usize,
    last_key: Bytes,
    /// The number of leading chunks that have been ingested.
    pub(super) ingested: usize,
    _permit: OwnedSemaphorePermit,
}

impl Uploads {
    /// Keeps uploads in `dir`, or in the system's temporary directory for an in-memory store.
    pub(super) fn new(dir: Option<PathBuf>) -> Uploads {
        Uploads {
            dir: dir.unwrap_or_else(std::env::temp_dir),
            permits: Arc::new(Semaphore::new(UPLOADS_MAX)),
            finished: Arc::default(),
        }
    }

    /// Starts an empty upload.
    pub(super) fn start(&self) -> Result<Upload, Error> {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let permit = permit.map_err(|_| busy(format!("{UPLOADS_MAX} uploads are in progress")))?;
        Ok(Upload {
            file: Arc::new(SpillFile::new(&self.dir, 0)),
            chunks: Vec::new(),
            pending: WriteBatch::default(),
            pending_bytes: 0,
            last_key: Bytes::new(),
            ingested: 0,
            _permit: permit,
        })
    }

    /// Keeps `upload` under `uuid` for at most [`UPLOAD_TIMEOUT`].
    pub(super) fn keep(&self, uuid: Bytes, upload: Upload) {
        // Copy the UUID, because it is a slice of a receive buffer.
        let uuid = Bytes::copy_from_slice(&uuid);
        let finished = Arc::downgrade(&self.finished);
        let mut uploads = self.finished.lock();
        let expired = uuid.clone();
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(UPLOAD_TIMEOUT).await;
            finished.upgrade().map(|finished| finished.lock().remove(&expired));
        });
        if let Some((_, replaced)) = uploads.insert(uuid, (upload, expiry.abort_handle())) {
            replaced.abort();
        }
    }

    /// Removes the upload `uuid` and returns it.
    pub(super) fn take(&self, uuid: &[u8]) -> Option<Upload> {
        let (upload, expiry) = self.finished.lock().remove(uuid)?;
        expiry.abort();
        Some(upload)
    }
}

impl Upload {
    /// Validates the pairs of `batch` and appends them.
    pub(super) async fn append(&mut self, batch: WriteBatch) -> Result<(), Error> {
        if batch.commit_ts == 0 {
            return Err(invalid("a batch has no commit timestamp"));
        }
        if batch.commit_ts != self.pending.commit_ts {
            self.flush().await?;
            self.pending.commit_ts = batch.commit_ts;
        }

        for pair in batch.pairs {
            self.check(&pair)?;
            self.last_key = pair.key.clone();
            self.pending_bytes += Ingest::pair_bytes(pair.key.len(), pair.value.len());
            self.pending.pairs.push(pair);
            if self.pending_bytes >= CHUNK_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    fn check(&self, Pair { key, value, op }: &Pair) -> Result<(), Error> {
        if Op::try_from(*op).is_err() {
            Err(invalid(format!("unknown operation {op}")))
        } else if key.is_empty() {
            Err(invalid("a key is empty"))
        } else if key.len() > KEY_BYTES_MAX {
            Err(Error::KeyTooLarge { size: key.len() })
        } else if value.len() > VALUE_BYTES_MAX {
            Err(Error::ValueTooLarge { size: value.len() })
        } else if *key <= self.last_key {
            Err(invalid(format!("key {} is not in ascending order", types::key::display(key))))
        } else {
            Ok(())
        }
    }

    /// Writes the pending pairs to the file as one chunk.
    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        if self.pending.pairs.is_empty() {
            return Ok(());
        }

        let data = self.pending.encode_to_vec();
        self.pending.pairs = Vec::new();
        self.pending_bytes = 0;
        // Release the receive buffer that the key is a slice of.
        self.last_key = Bytes::copy_from_slice(&self.last_key);

        let offset = self.chunks.last().map_or(0, SpillBlock::end);
        // Count every chunk as full, so that tiny chunks cannot grow the list without bound.
        if (offset + data.len() as u64).max(self.chunks_bytes()) > UPLOAD_BYTES_MAX {
            let limit = UPLOAD_BYTES_MAX >> 20;
            return Err(invalid(format!("the upload exceeds {limit} MiB; send smaller uploads")));
        }

        let file = Arc::clone(&self.file);
        self.chunks.push(blocking(move || file.append(&data)).await?);
        Ok(())
    }

    fn chunks_bytes(&self) -> u64 {
        self.chunks.len() as u64 * CHUNK_BYTES as u64
    }

    /// Returns a future that reads the chunk at `index`, or `None` if there is no such chunk.
    pub(super) fn read_chunk(
        &self,
        index: usize,
    ) -> Option<impl Future<Output = Result<WriteBatch, Error>> + use<>> {
        let chunk = *self.chunks.get(index)?;
        let file = Arc::clone(&self.file);
        Some(blocking(move || {
            let data = file.read(chunk)?;
            WriteBatch::decode(Bytes::from(data)).map_err(io::Error::other)
        }))
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)));
    result.map_err(|error| invalid(format!("cannot use the upload's temporary file: {error}")))
}

pub(super) fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::InvalidRequest(format!("cannot ingest: {reason}"))
}

pub(super) fn busy(reason: impl std::fmt::Display) -> Error {
    let reason = format!("cannot ingest right now: {reason}");
    RegionError::ServerIsBusy { reason, retry_after: RETRY_STOPPED_AFTER }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(commit_ts: u64, keys: std::ops::Range<u32>, value_len: usize) -> WriteBatch {
        let pair = |key: u32| Pair {
            key: Bytes::copy_from_slice(&key.to_be_bytes()),
            value: vec![7; value_len].into(),
            op: Op::Put.into(),
        };
        WriteBatch { commit_ts, pairs: keys.map(pair).collect() }
    }

    #[tokio::test]
    async fn chunks_are_bounded_and_keep_their_timestamps() {
        let mut upload = Uploads::new(None).start().unwrap();
        upload.append(batch(5, 0..3, 300 << 10)).await.unwrap();
        upload.append(batch(5, 3..4, 1)).await.unwrap();
        upload.append(batch(6, 4..6, 1)).await.unwrap();
        upload.flush().await.unwrap();
        let mut chunks = Vec::new();
        while let Some(chunk) = upload.read_chunk(chunks.len()) {
            let chunk = chunk.await.unwrap();
            chunks.push((chunk.commit_ts, chunk.pairs.len()));
        }
        assert_eq!(chunks, [(5, 2), (5, 2), (6, 2)]);
    }

    #[tokio::test]
    async fn abandoned_uploads_expire_and_free_their_slots() {
        let uploads = Uploads::new(None);
        for id in 0..UPLOADS_MAX {
            uploads.keep(id.to_string().into(), uploads.start().unwrap());
        }
        let error = uploads.start().unwrap_err();
        assert!(matches!(error, Error::Region(RegionError::ServerIsBusy { .. })), "{error}");
        tokio::time::pause();
        tokio::time::sleep(2 * UPLOAD_TIMEOUT).await;
        assert!(uploads.take(b"0").is_none());
        assert_eq!(uploads.permits.available_permits(), UPLOADS_MAX);
    }
}
