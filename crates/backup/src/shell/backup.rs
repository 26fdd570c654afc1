//! Takes a new backup, or resumes an interrupted one from its checkpoints.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use client::{Client, ExpiringPair, KeyLayout};
use futures_util::{StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use runtime::RateLimiter;
use tokio::time::{Instant, sleep};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, sync::Mutex};

use super::{
    Progress, Repository,
    barrier::{BASE_SAFE_POINT_TTL, Barrier, RENEW_INTERVAL, SAFE_POINT_TTL},
    base::{BackupType, Base},
    replay::deletion_warning,
    retry::{RetryBudget, with_retries},
    scan::{Scanner, Source},
    standby::snapshot::consistent_ts,
    whole_cluster,
};
use crate::{
    ChunkId, Error, Header, KeyForm, KeySet, Manifest, Result, Section,
    chunk::{self, Chunk},
    chunker::{Chunker, PendingChunk},
    manifest::split_at,
};

/// The number of regions read concurrently. Each reader may buffer a page and a chunk. A low number
/// also limits the impact on foreground reads.
const READERS: usize = 4;

/// A transactional section ends once this much data was read, so that a backup can resume inside a region.
const SECTION_BYTES: u64 = 32 << 20;

/// The number of regions fetched from the scheduler per request.
const REGION_BATCH: usize = 1000;

/// Options for [`back_up`].
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// The read rate limit in bytes per second, or `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// The summary of a completed backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    /// The name of the backup.
    pub name: String,
    /// The source cluster and backup timestamp.
    pub header: Header,
    /// Whether this run resumed an interrupted backup.
    pub resumed: bool,
    /// Whether the transactional data was read in full or incrementally.
    pub backup_type: BackupType,
    /// The number of pairs in the backup.
    pub pairs: u64,
    /// The uncompressed size of the pairs in bytes.
    pub bytes: u64,
    /// The number of distinct chunks in the backup.
    pub chunks: usize,
    /// The number of chunks that this run wrote. The other chunks were already in the repository.
    pub new_chunks: usize,
    /// Set if a range deletion may have removed keys before the backup read them.
    pub warning: Option<String>,
}

/// Backs up all data in the cluster.
///
/// # Errors
/// Returns an error if the cluster or the backup storage fails, the repository is locked, or GC
/// passes the backup timestamp. Completed sections are kept, and calling this function again
/// resumes the backup. After [`Error::NoSpace`], the backup removes the chunks that it has written.
pub fn back_up<'a>(
    client: &'a Client,
    repository: &'a Repository,
    options: &'a BackupOptions,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<BackupSummary>> {
    Box::pin(repository.with_lock(back_up_locked(client, repository, options, progress)))
}

async fn back_up_locked(
    client: &Client,
    repository: &Repository,
    options: &BackupOptions,
    progress: &Progress,
) -> Result<BackupSummary> {
    let stored_chunks = repository.chunks().await?;
    let (state, client) = &whole_cluster(&client.for_backup()).await?;
    let key_modes = key_modes(state.api_mode, state.key_mode);

    let (in_progress, barrier) =
        resume_or_start(client, repository, state.api_mode, &stored_chunks).await?;
    let base = if key_modes.contains(&KeyMode::Txn) {
        Base::find(client, repository, &in_progress.manifest.header).await?
    } else {
        None
    };
    let run = Run {
        client,
        repository,
        progress,
        header: in_progress.manifest.header,
        base,
        stored_chunks: Mutex::new(stored_chunks),
        rate: options.bytes_per_second.map(|bytes| Mutex::new(RateLimiter::new(bytes.max(1)))),
        started: Instant::now(),
        next_checkpoint: AtomicUsize::new(in_progress.next_checkpoint),
        new_chunks: Mutex::default(),
    };

    // Read the missing sections while the service safe point holds GC back.
    let mut manifest = in_progress.manifest;
    let resumed = !manifest.sections.is_empty();
    let read = tokio::select! {
        read = run.read(&manifest, key_modes) => read,
        error = barrier.keep_alive(SAFE_POINT_TTL, RENEW_INTERVAL) => return Err(error),
    };
    let sections = match read {
        Ok(sections) => sections,
        Err(error) => return Err(run.clean_up(error, barrier).await),
    };
    manifest.extend(sections);
    if manifest.header.keys == KeyForm::Full {
        // The scheduler never deletes a keyspace. A list that is fetched after all sections have
        // been read therefore includes every keyspace that has data in the backup.
        manifest.keyspaces = with_retries(async || client.keyspaces().await).await?;
    }

    // A range deletion ignores the safe point. It does not fail the backup, because TiDB deletes
    // the ranges of dropped tables all the time.
    let backup_ts = manifest.header.backup_ts;
    let deletions = with_retries(async || client.range_deletions(backup_ts).await).await?;
    manifest.mark_deletions(&deletions, with_retries(async || client.timestamp().await).await?);

    // The GC safe point only advances. If the safe point has not passed the backup timestamp by
    // now, the snapshot was intact for the whole read.
    if key_modes.contains(&KeyMode::Txn) && !barrier.update(BASE_SAFE_POINT_TTL).await? {
        return Err(Error::SafePointExceeded);
    }
    let name = manifest.header.name();
    if let Some(defect) = manifest.defect() {
        return Err(Error::Corrupt { name, detail: defect.to_owned() });
    }

    // The manifest completes the backup, unless files were deleted while the backup ran.
    repository.check_chunks(&manifest).await?;
    repository.put_manifest(&manifest).await?;
    repository.remove_checkpoints(&name).await?;
    // The report is only used for alerting, so a failure to send it does not fail the backup.
    let _ = client.txn().report_backup(manifest.header.backup_ts).await;

    let backup_type = match run.base {
        Some(base) => base.release().await,
        None => BackupType::Full,
    };
    if !key_modes.contains(&KeyMode::Txn) {
        barrier.release().await;
    }

    Ok(BackupSummary {
        name,
        header: manifest.header,
        resumed,
        backup_type,
        pairs: manifest.chunks().map(|chunk| chunk.pairs).sum(),
        bytes: manifest.chunks().map(|chunk| chunk.bytes).sum(),
        chunks: manifest.chunks().map(|chunk| chunk.id).collect::<BTreeSet<_>>().len(),
        new_chunks: run.new_chunks.lock().len(),
        warning: deletion_warning(manifest.deleted_after(backup_ts)),
    })
}

/// Returns the kinds of data to back up from a cluster with these modes.
pub(super) fn key_modes(api_mode: ApiMode, key_mode: Option<KeyMode>) -> &'static [KeyMode] {
    match (api_mode, key_mode) {
        (ApiMode::V1, Some(KeyMode::Raw)) | (ApiMode::V1Ttl, _) => &[KeyMode::Raw],
        // An empty cluster has no key mode yet. Treat it as transactional, which yields an empty
        // backup.
        (ApiMode::V1, _) => &[KeyMode::Txn],
        (ApiMode::V2, _) => &[KeyMode::Txn, KeyMode::Raw],
    }
}

/// A new or resumed backup that is not complete yet.
struct InProgress {
    manifest: Manifest,
    /// The next unused checkpoint number.
    next_checkpoint: usize,
}

/// Resumes an interrupted backup if its snapshot is still readable. Otherwise starts a new backup.
async fn resume_or_start(
    client: &Client,
    repository: &Repository,
    api: ApiMode,
    stored_chunks: &BTreeSet<ChunkId>,
) -> Result<(InProgress, Barrier)> {
    let now = consistent_ts(client).await?;
    let cluster = client.cluster_id();
    let new = Header::new(cluster, api, now);
    let barrier = |header: &Header| Barrier::of_backup(client, &header.name(), header.backup_ts);
    let mut unfinished = repository.checkpoints(Some(cluster)).await?;
    unfinished.sort_unstable_by_key(|checkpoint| checkpoint.manifest.header.backup_ts);
    while let Some(header) = unfinished.last().map(|checkpoint| checkpoint.manifest.header) {
        let first = unfinished
            .partition_point(|checkpoint| checkpoint.manifest.header.backup_ts < header.backup_ts);
        let checkpoints = unfinished.split_off(first);
        let age =
            Duration::from_millis(now.physical_ms().saturating_sub(header.backup_ts.physical_ms()));
        let barrier = barrier(&header);
        if header.is_compatible(&new)
            && age < SAFE_POINT_TTL
            && barrier.update(SAFE_POINT_TTL).await?
        {
            let number = |name: &str| name.rsplit_once('.')?.1.parse::<usize>().ok();
            let last = checkpoints.iter().filter_map(|checkpoint| number(&checkpoint.name)).max();
            let mut manifest = Manifest::new(header);
            for mut checkpoint in checkpoints {
                manifest.policies.append(&mut checkpoint.manifest.policies);
                // Sections can share a chunk, and only one reader writes it. A crash can therefore
                // leave a checkpoint that references a chunk which another reader had not finished
                // writing.
                let is_complete =
                    checkpoint.manifest.chunks().all(|chunk| stored_chunks.contains(&chunk.id));
                if is_complete {
                    manifest.extend(checkpoint.manifest.sections)
                } else {
                    repository.remove_checkpoint(&checkpoint.name).await?
                }
            }
            let in_progress =
                InProgress { manifest, next_checkpoint: last.map_or(0, |last| last + 1) };
            return Ok((in_progress, barrier));
        }
        repository.remove_checkpoints(&header.name()).await?;
        barrier.release().await;
    }
    let barrier = barrier(&new);
    if !barrier.update(SAFE_POINT_TTL).await? {
        return Err(Error::SafePointExceeded);
    }

    // Policies have no versions, so read them as close to the backup timestamp as possible.
    let policies = with_retries(async || client.policies().await).await?;
    let manifest = Manifest { policies, ..Manifest::new(new) };
    repository.put_checkpoint(&manifest, 0).await?;
    Ok((InProgress { manifest, next_checkpoint: 1 }, barrier))
}

/// The state shared by the concurrent readers of one backup run.
pub(super) struct Run<'a> {
    pub(super) client: &'a Client,
    pub(super) repository: &'a Repository,
    progress: &'a Progress,
    pub(super) header: Header,
    base: Option<Base>,
    /// The chunks that are in the repository or are being written by this run.
    stored_chunks: Mutex<BTreeSet<ChunkId>>,
    rate: Option<Mutex<RateLimiter>>,
    started: Instant,
    next_checkpoint: AtomicUsize,
    /// The chunks that this run has written or is writing. The repository did not have them before.
    new_chunks: Mutex<Vec<ChunkId>>,
}

impl Run<'_> {
    /// Backs up the key ranges that the manifest does not cover yet, one task per region.
    async fn read(&self, in_progress: &Manifest, key_modes: &[KeyMode]) -> Result<Vec<Section>> {
        let mut tasks = Vec::new();
        for &key_mode in key_modes {
            let (key_set, layout) = match key_mode {
                KeyMode::Txn => (KeySet::Txn, self.client.txn_layout()),
                KeyMode::Raw => (KeySet::RAW[0], self.client.layout()),
            };
            let ranges = split_at(in_progress.gaps(key_set), &self.region_bounds(layout).await?);
            tasks.extend(ranges.into_iter().map(|range| (key_mode, range)));
        }
        self.progress.add_steps(tasks.len());

        let read = stream::iter(tasks).map(|(key_mode, range)| async move {
            // On a cache miss, this loads the routes of the following tasks too.
            let rest = KeyRange::new(range.start.clone(), "");
            if let Err(error) = self.client.within_region(key_mode, rest).await {
                tracing::debug!(%error, "cannot load routes ahead of a read");
            }

            let sections = match key_mode {
                KeyMode::Txn => self.read_txn(range).await?,
                KeyMode::Raw => self.read_raw(range).await?,
            };
            self.progress.finish_step();
            Ok::<_, Error>(sections)
        });
        let read: Vec<Vec<Section>> = read.buffer_unordered(READERS).try_collect().await?;
        Ok(read.into_iter().flatten().collect())
    }

    /// Abandons the backup if resuming it after `error` would be useless, and returns `error`.
    async fn clean_up(&self, error: Error, barrier: Barrier) -> Error {
        let unwanted_chunks = match &error {
            Error::NoSpace { .. } => std::mem::take(&mut *self.new_chunks.lock()),
            // A standby that has been closed rejects its earlier snapshots.
            Error::Cluster(cause)
                if cause.code() == Code::InvalidRequest
                    && matches!(self.client.standby_progress().await, Ok(Some(_))) =>
            {
                Vec::new()
            }
            _ => return error,
        };

        let remove = async {
            for id in unwanted_chunks {
                self.repository.remove_chunk(id).await?;
            }
            self.repository.remove_checkpoints(&self.header.name()).await
        };
        if let Err(error) = remove.await {
            tracing::warn!(%error, "cannot remove the files of a failed backup");
        }
        barrier.release().await;
        error
    }

    /// Returns the start keys of all regions as sorted user keys.
    async fn region_bounds(&self, layout: KeyLayout) -> Result<Vec<Bytes>> {
        let mut bounds = Vec::new();
        let mut remaining = KeyRange::all();
        loop {
            let regions = self.client.regions(remaining.clone(), REGION_BATCH).await?;
            let starts = regions.iter().map(|region| &region.region.range.start);
            let user_key = |bound: &Bytes| layout.user_key(&layout.request_bound(bound)?);
            bounds.extend(starts.filter_map(user_key).filter(|bound| !bound.is_empty()));
            match regions.last().map(|region| &region.region.range.end) {
                Some(end) if !end.is_empty() && remaining.start < *end => {
                    remaining.start = end.clone()
                }
                _ => return Ok(bounds),
            }
        }
    }

    async fn read_txn(&self, range: KeyRange) -> Result<Vec<Section>> {
        let mut chunks = ChunkWriter::new(self, &range);
        if let Some(base) = &self.base {
            chunks.is_incremental = true;
            if !base.read_incremental(self, &range, &mut chunks).await? {
                let rest = KeyRange::new(chunks.section_start, range.end.clone());
                chunks = ChunkWriter { sections: chunks.sections, ..ChunkWriter::new(self, &rest) };
            }
        }
        if !chunks.is_incremental {
            let rest = KeyRange::new(chunks.section_start.clone(), range.end.clone());
            self.read_pairs(rest, &mut chunks).await?;
        }

        chunks.flush(self, range.end.clone()).await?;
        chunks.end_section(self, range.end).await?;
        sleep(chunks.wait).await;
        Ok(chunks.sections)
    }

    /// Scans all transactional pairs in `range` at the backup timestamp and appends them to
    /// `chunks`.
    pub(super) async fn read_pairs(&self, range: KeyRange, chunks: &mut ChunkWriter) -> Result<()> {
        let source = Source::new(self.client, KeySet::Txn, self.header.backup_ts);
        let mut scanner = Scanner::new(source, range);
        while !scanner.is_done() {
            sleep(chunks.wait).await;
            let Some(page) = scanner.next().await? else { break };
            let mut bytes = 0;
            for pair in page.pairs {
                bytes += chunk::encoded_len(&pair);
                chunks.push_txn(self, &pair).await?;
            }
            chunks.wait = self.throttle(bytes);
        }
        Ok(())
    }

    /// Backs up the raw keys in `range` region by region. Each region is read from its own
    /// snapshot.
    async fn read_raw(&self, mut range: KeyRange) -> Result<Vec<Section>> {
        let mut sections = Vec::new();
        let mut budget = RetryBudget::new();
        loop {
            match self.read_region(range.clone()).await {
                Ok(read) => {
                    let end = read[0].range.end.clone();
                    sections.extend(read);
                    if end == range.end {
                        return Ok(sections);
                    }
                    range.start = end;
                    budget.reset();
                }
                // The leader may have changed. Retry the region from a new snapshot.
                Err(Error::Cluster(error)) => budget.wait(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the part of `range` in the region that contains `range.start`, from a single snapshot.
    /// Returns one section per column family.
    async fn read_region(&self, range: KeyRange) -> Result<[Section; 3]> {
        let mut export = self.client.export_raw(range).await?;
        let range = export.range().clone();
        let mut chunks = KeySet::RAW.map(|key_set| (key_set, ChunkWriter::new(self, &range)));

        let mut wait = Duration::ZERO;
        while let Some((cf, pairs)) = export.next().await? {
            let entry = chunks.iter_mut().find(|(key_set, _)| *key_set == KeySet::Raw(cf));
            let (_, chunks) = entry.expect("every column family should have a chunk writer");
            for pair in &pairs {
                chunks.push(self, pair).await?;
            }
            wait = self.throttle(pairs.iter().map(chunk::encoded_len).sum());
            if !export.is_finished() {
                sleep(wait).await;
            }
        }

        // A point-in-time restore relies on the sections having no write from after this time.
        let read_at_ms = self.client.timestamp().await?.physical_ms() + 1;
        let mut sections = Vec::with_capacity(chunks.len());
        for (key_set, mut writer) in chunks {
            writer.flush(self, range.end.clone()).await?;
            let range = range.clone();
            let chunks = writer.stored;
            sections.push(Section { key_set, range, read_at_ms, chunks });
        }

        self.checkpoint(&sections).await?;
        sleep(wait).await;
        Ok(sections.try_into().expect("every column family should have a section"))
    }

    /// Writes a checkpoint for completed sections, so that a resumed backup can skip them.
    async fn checkpoint(&self, sections: &[Section]) -> Result<()> {
        // Reading an empty range again is cheaper than writing, reading and removing a file.
        if sections.iter().all(|section| section.chunks.is_empty()) {
            return Ok(());
        }

        let checkpoint = Manifest { sections: sections.to_vec(), ..Manifest::new(self.header) };
        let number = self.next_checkpoint.fetch_add(1, Ordering::Relaxed);
        self.repository.put_checkpoint(&checkpoint, number).await
    }

    /// Returns true if the chunk is in the repository or is being written.
    pub(super) fn has_chunk(&self, id: ChunkId) -> bool {
        self.stored_chunks.lock().contains(&id)
    }

    /// Records that `bytes` were read, and returns the delay that the rate limit requires before
    /// the next read. Sleeping is left to the caller, so that the caller can checkpoint completed
    /// work first.
    pub(super) fn throttle(&self, bytes: u64) -> Duration {
        self.progress.add_bytes(bytes);
        let rate = self.rate.as_ref();
        rate.map_or(Duration::ZERO, |rate| rate.lock().consume(self.started.elapsed(), bytes))
    }

    /// Writes a chunk unless the repository already has it.
    async fn store_chunk(&self, pending: PendingChunk) -> Result<Chunk> {
        let keyring = self.repository.keyring().clone();
        let hashed =
            tokio::task::spawn_blocking(move || (pending.to_chunk(&keyring), pending)).await;
        let (chunk, pending) = hashed.expect("chunk hashing panicked");
        if self.stored_chunks.lock().insert(chunk.id) {
            self.new_chunks.lock().push(chunk.id);
            let encoded =
                tokio::task::spawn_blocking(move || chunk::encode(&pending.contents)).await;
            let file = encoded.expect("chunk compression panicked");
            self.repository.put_chunk(chunk.id, file).await?;
        }
        Ok(chunk)
    }
}

/// Splits the pairs of one key range into chunks and stores them.
pub(super) struct ChunkWriter {
    chunker: Chunker,
    /// Whether a transactional pair in `chunker` expires.
    has_deadlines: bool,
    stored: Vec<Chunk>,
    /// The transactional sections that have a checkpoint.
    sections: Vec<Section>,
    section_start: Bytes,
    /// The size of the pairs that were pushed since `section_start`.
    section_bytes: u64,
    is_incremental: bool,
    /// The rate limit delay to apply before the next read.
    pub(super) wait: Duration,
}

impl ChunkWriter {
    fn new(run: &Run<'_>, range: &KeyRange) -> ChunkWriter {
        let chunker = Chunker::new(run.repository.keyring(), range.start.clone());
        ChunkWriter {
            chunker,
            has_deadlines: false,
            stored: Vec::new(),
            sections: Vec::new(),
            section_start: range.start.clone(),
            section_bytes: 0,
            is_incremental: false,
            wait: Duration::ZERO,
        }
    }

    /// Flushes the buffered pairs and appends a chunk that is already stored. Keys that are pushed
    /// afterwards must be at or after `next_start`.
    pub(super) async fn append_stored(
        &mut self,
        run: &Run<'_>,
        chunk: Chunk,
        next_start: Bytes,
    ) -> Result<()> {
        self.flush(run, next_start).await?;
        self.stored.push(chunk);
        Ok(())
    }

    /// Appends a transactional pair, and ends the section before it if that is due.
    pub(super) async fn push_txn(&mut self, run: &Run<'_>, pair: &ExpiringPair) -> Result<()> {
        let starts_chunk = self.push(run, pair).await?;
        self.has_deadlines |= pair.expire_at_ms.is_some();
        self.section_bytes += chunk::encoded_len(pair);
        if !starts_chunk || self.section_bytes < SECTION_BYTES {
            return Ok(());
        }

        if let Some(base) = run.base.as_ref().filter(|_| self.is_incremental)
            && !base.is_protected().await?
        {
            return Ok(());
        }
        self.end_section(run, pair.key.clone()).await
    }

    /// Appends a pair, and returns whether it has completed the previous chunk.
    async fn push(&mut self, run: &Run<'_>, pair: &ExpiringPair) -> Result<bool> {
        let Some(pending) = self.chunker.push(pair) else { return Ok(false) };
        self.store(run, pending).await?;
        Ok(true)
    }

    async fn store(&mut self, run: &Run<'_>, pending: PendingChunk) -> Result<()> {
        let has_deadlines = std::mem::take(&mut self.has_deadlines);
        self.stored.push(Chunk { has_deadlines, ..run.store_chunk(pending).await? });
        Ok(())
    }

    /// Stores the buffered pairs. The next chunk starts at `next_start`.
    async fn flush(&mut self, run: &Run<'_>, next_start: Bytes) -> Result<()> {
        let next = Chunker::new(run.repository.keyring(), next_start);
        if let Some(pending) = std::mem::replace(&mut self.chunker, next).finish() {
            self.store(run, pending).await?;
        }
        Ok(())
    }

    /// Turns the stored chunks into a transactional section, and writes its checkpoint.
    async fn end_section(&mut self, run: &Run<'_>, end: Bytes) -> Result<()> {
        let start = std::mem::replace(&mut self.section_start, end.clone());
        let chunks = std::mem::take(&mut self.stored);
        let section =
            Section { key_set: KeySet::Txn, range: KeyRange { start, end }, read_at_ms: 0, chunks };

        run.checkpoint(std::slice::from_ref(&section)).await?;
        self.sections.push(section);
        self.section_bytes = 0;
        Ok(())
    }
}
