//! Makes a backup, or goes on with one that was cut short.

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

/// Regions that are read at once. Each may hold a page and a piece in memory, and few are kinder to who else reads.
const READERS: usize = 4;

/// Regions that the scheduler is asked for at once.
const REGIONS: usize = 1000;

/// How a backup is made.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// At most so many bytes a second are read.
    pub bytes_per_second: Option<u64>,
}

/// What was backed up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupDone {
    /// The name of the backup.
    pub name: String,
    /// Whose data, and of when.
    pub head: Head,
    /// Whether an earlier run had begun it.
    pub was_begun: bool,
    /// What of the transactional data was read.
    pub extent: Extent,
    /// How many pairs it has.
    pub pairs: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// How many pieces it has.
    pub pieces: usize,
    /// How many of them this run has written. The others were there.
    pub new_pieces: usize,
}

/// Backs up everything that the cluster has.
///
/// # Errors
/// What is done until then is kept: the same call goes on with it.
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
        // A cluster that has nothing yet has no transactional data either.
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
        // The scheduler never forgets a keyspace, so a list taken last names all that the sections hold.
        manifest.keyspaces = insist(async || client.keyspaces().await).await?;
    }
    // The safe point never goes back: what is there now was there all the time.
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

/// A backup under way.
struct Begun {
    manifest: Manifest,
    /// A number above those of all notes about it.
    notes: usize,
}

/// Goes on with a backup that was cut short, if its moment can still be read; else begins one.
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
                // A section may rely on a piece that another one was about to write when the kill came.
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

/// One run of a backup.
pub(super) struct Run<'a> {
    pub(super) client: &'a Client,
    pub(super) repository: &'a Repository,
    progress: &'a Progress,
    pub(super) head: Head,
    base: Option<Base>,
    /// The pieces that are written, or being written by this run.
    there: Mutex<BTreeSet<PieceId>>,
    rate: Option<Mutex<Rate>>,
    started: Instant,
    notes: AtomicUsize,
    new_pieces: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code under this lock panics")
}

impl Run<'_> {
    /// Reads what `begun` does not have yet.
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

    /// Where regions begin, as keys of users, in order.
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

    /// Reads all transactional pairs of a range.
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

    /// Reads the regions of a range, each at one moment.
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
                // Leaders change: then it begins again, at another moment.
                Err(Error::Cluster(error)) => patience.wait(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads what the region of `range.start` has of `range`, at one moment: a section for each column family.
    async fn read_region(&self, range: KeyRange) -> Result<[Section; 3]> {
        let read_at_ms = RealClock::new().wall_ms();
        let mut export = self.client.export_raw(range).await?;
        let range = export.range().clone();
        let mut pieces = Space::RAW.map(|space| (space, Pieces::new(&range)));
        let mut wait = Duration::ZERO;
        while let Some((cf, pairs)) = export.next().await? {
            let of_family = pieces.iter_mut().find(|(space, _)| *space == Space::Raw(cf));
            let (_, pieces) = of_family.expect("there is one for each column family");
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
        Ok(sections.try_into().expect("there is one for each column family"))
    }

    /// Notes that these sections are done, for whoever goes on with the backup.
    async fn note(&self, sections: &[Section]) -> Result<()> {
        let part = Manifest { sections: sections.to_vec(), ..Manifest::new(self.head) };
        let number = self.notes.fetch_add(1, Ordering::Relaxed);
        self.repository.put_unfinished(&part, number).await
    }

    /// Whether a piece is written, or being written.
    pub(super) fn has(&self, id: PieceId) -> bool {
        lock(&self.there).contains(&id)
    }

    /// `bytes` were read. Says how long to wait before more are, if there is a rate to keep to: what is done is noted first.
    pub(super) fn pass(&self, bytes: u64) -> Duration {
        self.progress.moved(bytes);
        let rate = self.rate.as_ref();
        rate.map_or(Duration::ZERO, |rate| lock(rate).pass(self.started.elapsed(), bytes))
    }

    /// Writes a piece, unless it is there.
    async fn store(&self, cut: Cut) -> Result<Piece> {
        let hashed = tokio::task::spawn_blocking(move || (cut.piece(), cut)).await;
        let (piece, cut) = hashed.expect("a hash does not panic");
        if lock(&self.there).insert(piece.id) {
            let packed = tokio::task::spawn_blocking(move || piece::encode(&cut.contents)).await;
            let file = packed.expect("packing does not panic");
            self.repository.put_piece(piece.id, file).await?;
            self.new_pieces.fetch_add(1, Ordering::Relaxed);
        }
        Ok(piece)
    }
}

/// The pieces of a section that is being read.
pub(super) struct Pieces {
    cutter: Cutter,
    stored: Vec<Piece>,
    /// How long to wait before more is read.
    pub(super) wait: Duration,
}

impl Pieces {
    fn new(range: &KeyRange) -> Pieces {
        let cutter = Cutter::new(range.start.clone());
        Pieces { cutter, stored: Vec::new(), wait: Duration::ZERO }
    }

    /// Adds a piece that is there already. What comes next is not smaller than `next`.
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
