//! What a backup takes over from the one before it.
//!
//! The new one is as whole as the old one and does not need it: it names the pieces in which nothing was written since,
//! and has others made of the pairs that stayed and the new values. Only the latter are read in the cluster.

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

/// What of the transactional data a backup has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    /// All: there was no backup before.
    All,
    /// What was written since the backup with this name.
    Since(String),
    /// All, since what this one needs was no longer held back from garbage collection.
    Lapsed(String),
}

/// The newest backup of the same cluster.
pub(super) struct Base {
    head: Head,
    /// The backup's pieces with their key ranges.
    steps: Vec<Step>,
    hold: Hold,
    has_lapsed: AtomicBool,
}

impl Base {
    /// The backup before that of `head`, if there is one.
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

    /// The next backup has this one's place.
    pub(super) async fn release(self) -> Extent {
        self.hold.release().await;
        let name = self.head.name();
        if self.has_lapsed.into_inner() { Extent::Lapsed(name) } else { Extent::Since(name) }
    }

    /// Puts together what a range has now. False: `pieces` are worth nothing, and the range has to be read as if there were
    /// no backup yet.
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
        // The safe point never goes back: if deletions since are still there, they were there all the time.
        let is_held = self.hold.take(HELD_FOR_NEXT).await?;
        if !is_held {
            self.has_lapsed.store(true, Ordering::Relaxed);
        }
        Ok(is_held)
    }

    /// The same for a range of which `piece` says what it had.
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
        // Ranges can be destroyed without a trace in versions, and regions be lost.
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

/// The keys of a range that were written since, and how many others there are. `None`: so many that it is less work to
/// read all, or a store does not know this request yet.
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
