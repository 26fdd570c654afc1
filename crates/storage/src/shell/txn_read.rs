//! Reads of transactions: of the present at the leader, or at a follower that asks it; of the past at every peer that has all
//! of it.

use std::sync::Arc;

use engine::{Meter, Snapshot};
use txn::{KeyError, Read};
use types::{Bytes, KeyRange, Region, RegionError, RequestContext, TimeStamp, key, marks::pause};

use super::{Storage, latched::Latched};
use crate::{Error, Result, regions};

/// What the caller of a transactional read wants to see.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    /// These keys, as users name them.
    Keys(&'a [Bytes]),
    /// These keys, as far as they lie in the region; the bounds as users name them.
    Range(&'a KeyRange),
    /// The same for several ranges.
    Ranges(&'a [KeyRange]),
}

/// How many locks under way a read waits for before it leaves the next one to its client.
const LOCKS_WAITED_FOR: u32 = 8;

/// What a read looks at.
type Seen = (Arc<dyn Snapshot>, Arc<Region>);

/// The moment of a region that a transactional read sees: for who reads it on another thread, or more than once.
#[derive(Clone, Debug)]
pub struct TxnView {
    storage: Storage,
    seen: Seen,
    /// Nothing will ever be committed in it any more.
    is_past: bool,
    is_leased: bool,
}

impl TxnView {
    /// Whether [`Storage::txn_view_again`] will most likely have a later one.
    pub fn is_leased(&self) -> bool {
        self.is_leased
    }

    /// The same moment, read by a meter.
    #[must_use]
    pub fn metered(&self, meter: &Arc<Meter>) -> TxnView {
        let (snapshot, region) = &self.seen;
        let seen = (meter.over(Arc::clone(snapshot)), Arc::clone(region));
        TxnView { seen, ..self.clone() }
    }

    /// Reads as of `at`, for which the view was taken. `read` is given the read as it is to be made. The inner error is about
    /// the state of a key.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn read<T>(
        &self,
        at: &Read<'_>,
        read: impl FnOnce(&Read<'_>, &dyn Snapshot, &Region) -> Result<T, txn::Error>,
    ) -> Result<Result<T, KeyError>> {
        let at = if self.is_past { at.of_the_past() } else { *at };
        let (snapshot, region) = &self.seen;
        match self.storage.with_txn_records(&**snapshot, |records| read(&at, records, region)) {
            Ok(found) => Ok(Ok(found)),
            Err(txn::Error::Key(error)) => Ok(Err(error)),
            Err(error) => Err(self.storage.txn_error(error)),
        }
    }
}

impl Storage {
    /// Reads as of a version. From when this is called on nobody commits below it who has not begun to. `read` is given the
    /// read as it is to be made. The inner error is about the state of a key.
    ///
    /// # Errors
    /// As of raw reads; `DataIsNotReady` for a stale read at a follower that does not have the whole past up to the version.
    pub async fn txn_read<T>(
        &self,
        ctx: &RequestContext,
        wanted: Wanted<'_>,
        at: &Read<'_>,
        read: impl FnOnce(&Read<'_>, &dyn Snapshot, &Region) -> Result<T, txn::Error>,
    ) -> Result<Result<T, KeyError>> {
        match self.txn_view(ctx, wanted, at).await? {
            Ok(view) => view.read(at, read),
            Err(error) => Ok(Err(error)),
        }
    }

    /// The first half of [`txn_read`](Storage::txn_read): the moment to read from.
    ///
    /// # Errors
    /// The same.
    pub async fn txn_view(
        &self,
        ctx: &RequestContext,
        wanted: Wanted<'_>,
        at: &Read<'_>,
    ) -> Result<Result<TxnView, KeyError>> {
        let inner = self.inner();
        let (region, leader) = inner.checks().regions.find(ctx)?;
        match wanted {
            Wanted::Keys(keys) => {
                inner.check_txn_read(ctx, keys)?;
                for key in keys {
                    regions::check_key(&region, &key::encode(key))?;
                }
            }
            Wanted::Range(_) | Wanted::Ranges(_) => inner.check_txn_read(ctx, &[])?,
        }
        let past = if ctx.stale_read { Some(self.past(ctx, at.version).await?) } else { None };
        let is_past = matches!(past, Some(Ok(_)));
        let seen = match (past, leader) {
            (Some(Ok(seen)), _) => Ok((seen, false)),
            // Its leader knows the present, and so every past.
            (_, Ok(())) => self.present(&ctx.for_leader(), wanted, at).await?,
            (Some(Err(safe_ts)), Err(_)) => {
                let (region, peer) = (ctx.region_id, ctx.peer_id);
                return Err(RegionError::DataIsNotReady { region, peer, safe_ts }.into());
            }
            (None, Err(_)) if ctx.replica_read => self.present(ctx, wanted, at).await?,
            (None, Err(error)) => return Err(error.into()),
        };
        match seen {
            Ok((seen, is_leased)) => Ok(self.whole(seen, is_past, is_leased, at.version)),
            Err(error) => Ok(Err(error)),
        }
    }

    /// A later moment of the same region for a read that [`txn_view`](Storage::txn_view) was called for, and for which the leader
    /// need not be asked. Since that call nobody has begun to commit at or below the version, and who had begun has left a lock
    /// or is through.
    ///
    /// # Errors
    /// As of raw reads; [`Error::LeaseLapsed`] if the leader has to be asked.
    pub fn txn_view_again(
        &self,
        ctx: &RequestContext,
        version: TimeStamp,
    ) -> Result<Result<TxnView, KeyError>> {
        let seen = self.view()?.region(&ctx.for_leader())?;
        Ok(self.whole(seen, false, true, version))
    }

    /// A view of what was seen, if nothing had been removed that a read at `version` needs.
    fn whole(
        &self,
        seen: Seen,
        is_past: bool,
        is_leased: bool,
        version: TimeStamp,
    ) -> Result<TxnView, KeyError> {
        self.inner().executor().check_read(version)?;
        Ok(TxnView { storage: self.clone(), seen, is_past, is_leased })
    }

    /// The present: what is committed at or below the version of `at`, and the locks of who may still commit there. At a
    /// follower (`ctx.replica_read`), as its leader grants it. Also returns whether a lease covered it.
    async fn present(
        &self,
        ctx: &RequestContext,
        wanted: Wanted<'_>,
        at: &Read<'_>,
    ) -> Result<Result<(Seen, bool), KeyError>> {
        if let Err(error) = self.check_given_out(at.version).await? {
            return Ok(Err(error));
        }
        self.inner().executor().memory().raise_max_ts(at.version);
        let _free = match self.pass_locks_under_way(wanted, at).await {
            Ok(free) => free,
            Err(error) => return Ok(Err(error)),
        };
        pause!("after a read has looked for locks under way");
        if ctx.replica_read {
            // "The newest" is what was committed when the leader answers: there is nothing to hold back.
            let ts = Some(at.version).filter(|ts| *ts != TimeStamp::MAX);
            return Ok(Ok((self.view_of_replica(ctx, ts).await?.region(ctx)?, false)));
        }
        match self.view()?.region(ctx) {
            Err(Error::LeaseLapsed) => Ok(Ok((self.view_by_index(ctx).await?.region(ctx)?, false))),
            seen => Ok(Ok((seen?, true))),
        }
    }

    /// Waits for locks that are on their way into the log: who has one is through in a moment, sooner than a client could ask
    /// what became of it. While the last key's latch is held, nobody else begins with that key.
    async fn pass_locks_under_way(
        &self,
        wanted: Wanted<'_>,
        at: &Read<'_>,
    ) -> Result<Option<Latched>, KeyError> {
        let executor = self.inner().executor();
        let memory = executor.memory();
        let mut latched = None;
        for waits in 0.. {
            let locked = match wanted {
                Wanted::Keys(keys) => keys.iter().try_for_each(|key| memory.check_key(key, at)),
                Wanted::Range(range) => memory.check_range(range, at),
                Wanted::Ranges(ranges) => memory.check_ranges(ranges, at),
            };
            match locked {
                Err(KeyError::Locked(lock)) if waits < LOCKS_WAITED_FOR => {
                    // Not two at a time: another command may want them the other way round.
                    drop(latched.take());
                    latched = Some(executor.latch(lock.key).await);
                }
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        Ok(latched)
    }

    /// The past of a region up to `version`, or, if this peer does not have all of it, up to where it has.
    async fn past(
        &self,
        ctx: &RequestContext,
        version: TimeStamp,
    ) -> Result<Result<Seen, TimeStamp>> {
        let replicated = self.inner().replicated();
        if let Some(stopped) = replicated.stopped() {
            return Err(stopped.into());
        }
        let views = replicated.handle.views();
        let Some((replica, safe_ts)) = views.replica(ctx.region_id) else {
            return Ok(Err(TimeStamp::ZERO));
        };
        if safe_ts < version {
            return Ok(Err(safe_ts));
        }
        pause!("before the snapshot of a read of the past");
        let snapshot = replicated.snapshot()?;
        pause!("after the snapshot of a read of the past");
        // Only now: are these data whole, and the region the one that was asked for?
        let (region, _) = self.inner().checks().regions.find(ctx)?;
        match views.replica(ctx.region_id) {
            Some((now, _)) if now == replica => Ok(Ok((snapshot, region))),
            _ => Ok(Err(TimeStamp::ZERO)),
        }
    }
}
