//! Takes a new backup, or resumes an interrupted one from its checkpoints.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use client::{Client, KeyLayout, LastingPair, Pair};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use runtime::{Clock as _, real::RealClock};
use tokio::time::{Instant, sleep};
use types::{ApiMode, Bytes, KeyMode, KeyRange};

use super::{
    Progress, Repository,
    base::{Base, Extent},
    hold::{HELD_FOR, HELD_FOR_NEXT, Hold},
    patience::{Patience, insist},
    walk::{Source, Walk},
    whole_cluster,
};
use crate::{
    Error, Head, KeyForm, Manifest, PieceId, Result, Section, Space,
    cut::{Cut, Cutter},
    manifest::cut_at,
    piece::{self, Piece},
    rate::Rate,
};

/// The number of regions read concurrently. Each reader may buffer a page and a chunk. A low number
/// also limits the impact on foreground reads.
const READERS: usize = 4;

/// The number of regions fetched from the scheduler per request.
const REGIONS: usize = 1000;

/// Options for [`back_up`].
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// The read rate limit in bytes per second, or `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// The summary of a completed backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupDone {
    /// The name of the backup.
    pub name: String,
    /// The source cluster and backup timestamp.
    pub head: Head,
    /// Whether this run resumed an interrupted backup.
    pub was_begun: bool,
    /// Whether the transactional data was read in full or incrementally.
    pub extent: Extent,
    /// The number of pairs in the backup.
    pub pairs: u64,
    /// The uncompressed size of the pairs in bytes.
    pub bytes: u64,
    /// The number of distinct chunks in the backup.
    pub pieces: usize,
    /// The number of chunks that this run wrote. The rest were already in the repository.
    pub new_pieces: usize,
}

/// Backs up all data in the cluster.
///
/// # Errors
/// Returns an error if the cluster or the backup storage fails, the repository is locked, or GC
/// passes the backup timestamp. Completed sections are kept, and calling this again resumes the
/// backup.
pub async fn back_up(
    client: &Client,
    repository: &Repository,
    options: &BackupOptions,
    progress: &Progress,
) -> Result<BackupDone> {
    repository.alone(make(client, repository, options, progress)).await
}

async fn make(
    client: &Client,
    repository: &Repository,
    options: &BackupOptions,
    progress: &Progress,
) -> Result<BackupDone> {
    let there = repository.pieces().await?;
    let (state, client) = &whole_cluster(client).await?;
    let kinds: &[KeyMode] = match (state.api_mode, state.key_mode) {
        (ApiMode::V1, Some(KeyMode::Raw)) | (ApiMode::V1Ttl, _) => &[KeyMode::Raw],
        // An empty cluster has no key mode yet. Treat it as transactional, which yields an empty
        // backup.
        (ApiMode::V1, _) => &[KeyMode::Txn],
        (ApiMode::V2, _) => &[KeyMode::Txn, KeyMode::Raw],
    };
    let (begun, hold) = begin(client, repository, state.api_mode, &there).await?;
    let base = match kinds.contains(&KeyMode::Txn) {
        true => Base::find(client, repository, &begun.manifest.head).await?,
        false => None,
    };
    let run = Run {
        client,
        repository,
        progress,
        head: begun.manifest.head,
        base,
        there: Mutex::new(there),
        rate: options.bytes_per_second.map(|bytes| Mutex::new(Rate::new(bytes))),
        started: Instant::now(),
        notes: AtomicUsize::new(begun.notes),
        new_pieces: AtomicUsize::new(0),
    };
    let mut manifest = begun.manifest;
    let was_begun = !manifest.sections.is_empty();
    let sections = tokio::select! {
        read = run.read(&manifest, kinds) => read?,
        error = hold.keep() => return Err(error),
    };
    manifest.extend(sections);
    if manifest.head.keys == KeyForm::Full {
        // The scheduler never deletes a keyspace, so a list fetched last covers every keyspace in
        // the sections.
        manifest.keyspaces = insist(async || client.keyspaces().await).await?;
    }
    // The GC safe point only advances. If it has not passed the backup timestamp now, the snapshot
    // was intact for the whole read.
    if kinds.contains(&KeyMode::Txn) && !hold.take(HELD_FOR_NEXT).await? {
        return Err(Error::Outdated);
    }
    let name = manifest.head.name();
    if let Some(flaw) = manifest.flaw() {
        return Err(Error::Damaged { name, what: flaw.to_owned() });
    }
    repository.put_manifest(&manifest).await?;
    repository.remove_unfinished(&name).await?;
    // The report only feeds an alert. The backup is complete without it.
    let _ = client.txn().report_backup(manifest.head.at).await;
    let extent = match run.base {
        Some(base) => base.release().await,
        None => Extent::All,
    };
    if !kinds.contains(&KeyMode::Txn) {
        hold.release().await;
    }
    Ok(BackupDone {
        name,
        head: manifest.head,
        was_begun,
        extent,
        pairs: manifest.pieces().map(|piece| piece.pairs).sum(),
        bytes: manifest.pieces().map(|piece| piece.bytes).sum(),
        pieces: manifest.pieces().map(|piece| piece.id).collect::<BTreeSet<_>>().len(),
        new_pieces: run.new_pieces.into_inner(),
    })
}

/// A new or resumed backup that is not complete yet.
struct Begun {
    manifest: Manifest,
    /// The next unused checkpoint number.
    notes: usize,
}

/// Resumes an interrupted backup if its snapshot is still readable. Otherwise starts a new backup.
async fn begin(
    client: &Client,
    repository: &Repository,
    api: ApiMode,
    there: &BTreeSet<PieceId>,
) -> Result<(Begun, Hold)> {
    let (now, cluster) = (client.timestamp().await?, client.cluster_id());
    let new = Head::new(cluster, api, now);
    let hold = |head: &Head| Hold::new(client.txn(), &head.name(), head.at);
    let mut unfinished = repository.unfinished(Some(cluster)).await?;
    unfinished.sort_by_key(|note| note.manifest.head.at);
    while let Some(head) = unfinished.last().map(|note| note.manifest.head) {
        let first = unfinished.partition_point(|note| note.manifest.head.at < head.at);
        let notes = unfinished.split_off(first);
        let age = Duration::from_millis(now.physical_ms().saturating_sub(head.at.physical_ms()));
        let hold = hold(&head);
        if head.is_compatible(&new) && age < HELD_FOR && hold.take(HELD_FOR).await? {
            let number = |name: &str| name.rsplit_once('.')?.1.parse::<usize>().ok();
            let last = notes.iter().filter_map(|note| number(&note.name)).max();
            let mut manifest = Manifest::new(head);
            for note in notes {
                // A section may reference a shared chunk that another section's reader had not
                // finished writing at the time of the crash.
                let is_whole = note.manifest.pieces().all(|piece| there.contains(&piece.id));
                match is_whole {
                    true => manifest.extend(note.manifest.sections),
                    false => repository.remove_note(&note.name).await?,
                }
            }
            let begun = Begun { manifest, notes: last.map_or(0, |last| last + 1) };
            return Ok((begun, hold));
        }
        repository.remove_unfinished(&head.name()).await?;
        hold.release().await;
    }
    let hold = hold(&new);
    if !hold.take(HELD_FOR).await? {
        return Err(Error::Outdated);
    }
    let manifest = Manifest::new(new);
    repository.put_unfinished(&manifest, 0).await?;
    Ok((Begun { manifest, notes: 1 }, hold))
}

/// The state shared by the concurrent readers of one backup run.
pub(super) struct Run<'a> {
    pub(super) client: &'a Client,
    pub(super) repository: &'a Repository,
    progress: &'a Progress,
    pub(super) head: Head,
    base: Option<Base>,
    /// The chunks that are in the repository or are being written by this run.
    there: Mutex<BTreeSet<PieceId>>,
    rate: Option<Mutex<Rate>>,
    started: Instant,
    notes: AtomicUsize,
    new_pieces: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("mutex poisoned")
}

impl Run<'_> {
    /// Backs up the key ranges that the manifest does not cover yet, one task per region.
    async fn read(&self, begun: &Manifest, kinds: &[KeyMode]) -> Result<Vec<Section>> {
        let mut tasks = Vec::new();
        for &kind in kinds {
            let (space, layout) = match kind {
                KeyMode::Txn => (Space::Txn, self.client.txn_layout()),
                KeyMode::Raw => (Space::RAW[0], self.client.layout()),
            };
            let ranges = cut_at(begun.gaps(space), &self.region_bounds(layout).await?);
            tasks.extend(ranges.into_iter().map(|range| (kind, range)));
        }
        self.progress.expect(tasks.len());
        let read = stream::iter(tasks).map(|(kind, range)| async move {
            let sections = match kind {
                KeyMode::Txn => vec![self.read_txn(range).await?],
                KeyMode::Raw => self.read_raw(range).await?,
            };
            self.progress.step();
            Ok::<_, Error>(sections)
        });
        let read: Vec<Vec<Section>> = read.buffer_unordered(READERS).try_collect().await?;
        Ok(read.into_iter().flatten().collect())
    }

    /// Returns the start keys of all regions as sorted user keys.
    async fn region_bounds(&self, layout: KeyLayout) -> Result<Vec<Bytes>> {
        let (mut bounds, mut rest) = (Vec::new(), KeyRange::all());
        loop {
            let regions = self.client.regions(rest.clone(), REGIONS).await?;
            let starts = regions.iter().map(|region| &region.region.range.start);
            let user_key = |bound: &Bytes| layout.user_key(&layout.request_bound(bound)?);
            bounds.extend(starts.filter_map(user_key).filter(|bound| !bound.is_empty()));
            match regions.last().map(|region| &region.region.range.end) {
                Some(end) if !end.is_empty() && rest.start < *end => rest.start = end.clone(),
                _ => return Ok(bounds),
            }
        }
    }

    async fn read_txn(&self, range: KeyRange) -> Result<Section> {
        let mut pieces = Pieces::new(&range);
        let taken_over = match &self.base {
            Some(base) => base.take_over(self, &range, &mut pieces).await?,
            None => false,
        };
        if !taken_over {
            pieces = Pieces::new(&range);
            self.read_pairs(range.clone(), &mut pieces).await?;
        }
        let wait = pieces.wait;
        let section =
            Section { space: Space::Txn, range, read_at_ms: 0, pieces: pieces.finish(self).await? };
        self.note(std::slice::from_ref(&section)).await?;
        sleep(wait).await;
        Ok(section)
    }

    /// Scans all transactional pairs in `range` at the backup timestamp and appends them to
    /// `chunks`.
    pub(super) async fn read_pairs(&self, range: KeyRange, pieces: &mut Pieces) -> Result<()> {
        let source = Source::new(self.client, Space::Txn, self.head.at);
        let mut walk = Walk::new(source, range);
        while !walk.is_over() {
            sleep(pieces.wait).await;
            let Some(page) = walk.next().await? else { break };
            let mut bytes = 0;
            for Pair { key, value } in page.pairs {
                let pair = LastingPair { key, value, expire_at_ms: None };
                bytes += piece::encoded_len(&pair);
                pieces.push(self, &pair).await?;
            }
            pieces.wait = self.pass(bytes);
        }
        Ok(())
    }

    /// Backs up the raw keys in `range` region by region. Each region is read from its own
    /// snapshot.
    async fn read_raw(&self, mut range: KeyRange) -> Result<Vec<Section>> {
        let (mut sections, mut patience) = (Vec::new(), Patience::new());
        loop {
            match self.read_region(range.clone()).await {
                Ok(read) => {
                    let end = read[0].range.end.clone();
                    sections.extend(read);
                    if end == range.end {
                        return Ok(sections);
                    }
                    range.start = end;
                    patience.renew();
                }
                // The leader may have changed. Retry the region from a new snapshot.
                Err(Error::Cluster(error)) => patience.wait(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the part of `range` in the region that contains `range.start`, from a single snapshot.
    /// Returns one section per column family.
    async fn read_region(&self, range: KeyRange) -> Result<[Section; 3]> {
        let read_at_ms = RealClock::new().wall_ms();
        let mut export = self.client.export_raw(range).await?;
        let range = export.range().clone();
        let mut pieces = Space::RAW.map(|space| (space, Pieces::new(&range)));
        let mut wait = Duration::ZERO;
        while let Some((cf, pairs)) = export.next().await? {
            let of_family = pieces.iter_mut().find(|(space, _)| *space == Space::Raw(cf));
            let (_, pieces) = of_family.expect("every column family should have a chunk writer");
            for pair in &pairs {
                pieces.push(self, pair).await?;
            }
            wait = self.pass(pairs.iter().map(piece::encoded_len).sum());
            if !export.is_over() {
                sleep(wait).await;
            }
        }
        let mut sections = Vec::with_capacity(pieces.len());
        for (space, pieces) in pieces {
            let (range, pieces) = (range.clone(), pieces.finish(self).await?);
            sections.push(Section { space, range, read_at_ms, pieces });
        }
        self.note(&sections).await?;
        sleep(wait).await;
        Ok(sections.try_into().expect("every column family should have a section"))
    }

    /// Writes a checkpoint for completed sections, so that a resumed backup can skip them.
    async fn note(&self, sections: &[Section]) -> Result<()> {
        let part = Manifest { sections: sections.to_vec(), ..Manifest::new(self.head) };
        let number = self.notes.fetch_add(1, Ordering::Relaxed);
        self.repository.put_unfinished(&part, number).await
    }

    /// Returns true if the chunk is in the repository or is being written.
    pub(super) fn has(&self, id: PieceId) -> bool {
        lock(&self.there).contains(&id)
    }

    /// Records that `bytes` were read, and returns the delay that the rate limit requires before
    /// the next read. The caller sleeps, so that it can checkpoint completed work first.
    pub(super) fn pass(&self, bytes: u64) -> Duration {
        self.progress.moved(bytes);
        let rate = self.rate.as_ref();
        rate.map_or(Duration::ZERO, |rate| lock(rate).pass(self.started.elapsed(), bytes))
    }

    /// Writes a chunk unless the repository already has it.
    async fn store(&self, cut: Cut) -> Result<Piece> {
        let hashed = tokio::task::spawn_blocking(move || (cut.piece(), cut)).await;
        let (piece, cut) = hashed.expect("chunk hashing panicked");
        if lock(&self.there).insert(piece.id) {
            let packed = tokio::task::spawn_blocking(move || piece::encode(&cut.contents)).await;
            let file = packed.expect("chunk compression panicked");
            self.repository.put_piece(piece.id, file).await?;
            self.new_pieces.fetch_add(1, Ordering::Relaxed);
        }
        Ok(piece)
    }
}

/// Splits the pairs of one section into chunks and stores them.
pub(super) struct Pieces {
    cutter: Cutter,
    stored: Vec<Piece>,
    /// The rate limit delay to apply before the next read.
    pub(super) wait: Duration,
}

impl Pieces {
    fn new(range: &KeyRange) -> Pieces {
        let cutter = Cutter::new(range.start.clone());
        Pieces { cutter, stored: Vec::new(), wait: Duration::ZERO }
    }

    /// Flushes the buffered pairs and appends a chunk that is already stored. Subsequent keys must
    /// be at least `next`.
    pub(super) async fn add(&mut self, run: &Run<'_>, piece: Piece, next: Bytes) -> Result<()> {
        let before = std::mem::replace(&mut self.cutter, Cutter::new(next));
        if let Some(cut) = before.finish() {
            self.stored.push(run.store(cut).await?);
        }
        self.stored.push(piece);
        Ok(())
    }

    pub(super) async fn push(&mut self, run: &Run<'_>, pair: &LastingPair) -> Result<()> {
        if let Some(cut) = self.cutter.push(pair) {
            self.stored.push(run.store(cut).await?);
        }
        Ok(())
    }

    async fn finish(mut self, run: &Run<'_>) -> Result<Vec<Piece>> {
        if let Some(cut) = self.cutter.finish() {
            self.stored.push(run.store(cut).await?);
        }
        Ok(self.stored)
    }
}
