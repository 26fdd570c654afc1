//! Incremental backup, using the previous backup as a base.
//!
//! The new backup is self-contained, and does not depend on the base manifest. It references the
//! base's chunks for ranges with no writes since the base timestamp. For other ranges, it merges
//! the base's unchanged pairs with the new values. Only the new values are read from the cluster.

use std::sync::atomic::{AtomicBool, Ordering};

use client::{Client, LastingPair, Pair};
use tokio::time::sleep;
use types::{Bytes, Code, KeyRange, TimeStamp};

use super::{
    Repository,
    backup::{Pieces, Run},
    hold::{HELD_FOR_NEXT, Hold},
    patience::{Patience, insist},
};
use crate::{
    Error, Head, Piece, Result, Space,
    pages::{FIRST, fitting},
    piece::encoded_len,
    target::{Step, steps, within},
};

/// Whether a backup read the transactional data in full or incrementally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    /// A full read, because there was no usable previous backup.
    All,
    /// An incremental read of the changes since the named backup.
    Since(String),
    /// A full read, because GC has passed the timestamp of the named previous backup.
    Lapsed(String),
}

/// The base of an incremental backup: the newest earlier backup of the same cluster.
pub(super) struct Base {
    head: Head,
    /// The base's chunks with their key ranges.
    steps: Vec<Step>,
    hold: Hold,
    has_lapsed: AtomicBool,
}

impl Base {
    /// Finds the newest complete backup that precedes `header` and is compatible with it. Corrupt
    /// manifests are skipped.
    pub(super) async fn find(
        client: &Client,
        repository: &Repository,
        head: &Head,
    ) -> Result<Option<Base>> {
        for name in repository.names().await?.iter().rev() {
            let manifest = match repository.manifest(name).await {
                Ok(manifest) => manifest,
                Err(Error::Damaged { .. }) => continue,
                Err(error) => return Err(error),
            };
            let at = manifest.head.at;
            let is_whole = manifest.gaps(Space::Txn).is_empty();
            if manifest.head.is_compatible(head) && at < head.at && is_whole {
                let hold = Hold::new(client.txn(), name, at);
                let has_lapsed = AtomicBool::new(!hold.take(HELD_FOR_NEXT).await?);
                let steps = steps(&manifest);
                return Ok(Some(Base { head: manifest.head, steps, hold, has_lapsed }));
            }
        }
        Ok(None)
    }

    /// Releases the base's service safe point, because the new backup is the next base. Returns the
    /// type of the new backup.
    pub(super) async fn release(self) -> Extent {
        self.hold.release().await;
        let name = self.head.name();
        if self.has_lapsed.into_inner() { Extent::Lapsed(name) } else { Extent::Since(name) }
    }

    /// Backs up `range` incrementally. Returns false if GC has passed the base timestamp. The
    /// caller must then discard `chunks` and read the range in full.
    pub(super) async fn take_over(
        &self,
        run: &Run<'_>,
        range: &KeyRange,
        pieces: &mut Pieces,
    ) -> Result<bool> {
        if self.has_lapsed.load(Ordering::Relaxed) {
            return Ok(false);
        }
        for step in within(&self.steps, Space::Txn, range) {
            if !self.renew(run, step.piece.as_ref(), &step.range, pieces).await? {
                run.read_pairs(step.range, pieces).await?;
            }
        }
        // The GC safe point only advances. If it has not passed the base timestamp now, no
        // tombstones were collected during the read.
        let is_held = self.hold.take(HELD_FOR_NEXT).await?;
        if !is_held {
            self.has_lapsed.store(true, Ordering::Relaxed);
        }
        Ok(is_held)
    }

    /// Backs up `range` from its base `chunk` and the writes since then. Returns false, without
    /// adding to `chunks`, if the range must be read in full.
    async fn renew(
        &self,
        run: &Run<'_>,
        piece: Option<&Piece>,
        range: &KeyRange,
        pieces: &mut Pieces,
    ) -> Result<bool> {
        let Some(piece) = piece.filter(|piece| run.has(piece.id)) else {
            return Ok(false);
        };
        let found = written(run, range, self.head.at, piece.pairs).await?;
        let Some((keys, others)) = found else { return Ok(false) };
        if keys.is_empty() && others == piece.pairs {
            let piece = Piece { start: range.start.clone(), ..piece.clone() };
            pieces.add(run, piece, range.end.clone()).await?;
            return Ok(true);
        }
        let mut stayed = match run.repository.pairs(piece).await {
            Ok(pairs) => pairs,
            Err(Error::Damaged { .. }) => return Ok(false),
            Err(error) => return Err(error),
        };
        stayed.retain(|pair| range.contains(&pair.key) && keys.binary_search(&pair.key).is_err());
        // Destroying a range or losing a region removes keys without leaving MVCC tombstones. A
        // count mismatch detects this.
        if stayed.len() as u64 != others {
            return Ok(false);
        }
        let mut stayed = stayed.into_iter().peekable();
        let (snapshot, mut left, mut limit) =
            (run.client.txn().snapshot(run.head.at), &keys[..], FIRST);
        while !left.is_empty() {
            let (now, later) = left.split_at(limit.min(left.len()));
            sleep(pieces.wait).await;
            let found = insist(async || snapshot.batch_get(now.iter().cloned()).await).await?;
            (left, limit) = (later, fitting(&found));
            let mut bytes = 0;
            for Pair { key, value } in found {
                while let Some(old) = stayed.next_if(|old| old.key < key) {
                    pieces.push(run, &old).await?;
                }
                let pair = LastingPair { key, value, expire_at_ms: None };
                bytes += encoded_len(&pair);
                pieces.push(run, &pair).await?;
            }
            pieces.wait = run.pass(bytes);
        }
        for old in stayed {
            pieces.push(run, &old).await?;
        }
        Ok(true)
    }
}

/// Returns the keys in `range` that were written after `since`, and the number of unchanged keys.
///
/// Returns `None` if a store does not support the request, or if the scan passes `max_keys` changed
/// keys and a full read is cheaper.
async fn written(
    run: &Run<'_>,
    range: &KeyRange,
    since: TimeStamp,
    most: u64,
) -> Result<Option<(Vec<Bytes>, u64)>> {
    let (mut keys, mut others) = (Vec::new(), 0);
    let (mut left, mut patience) = (range.clone(), Patience::new());
    while keys.len() as u64 <= most {
        match run.client.written(left.clone(), since, run.head.at).await {
            Ok(part) => {
                patience.renew();
                keys.extend(part.keys);
                others += part.others;
                if part.range.end == left.end {
                    return Ok(Some((keys, others)));
                }
                left.start = part.range.end;
            }
            Err(error) if error.code() == Code::Unsupported => return Ok(None),
            Err(error) => patience.wait(error).await?,
        }
    }
    Ok(None)
}
