//! Serves one HTTP watcher, which alternates between its own watch and a shared feed.
//!
//! Its own watch verifies the resume token and reads the snapshot or the backlog, only as fast as
//! the client reads. The watcher then follows a shared feed until that feed has a gap. It changes
//! over only at checkpoints, so it neither skips nor repeats a version.

use std::{sync::Arc, time::Duration};

use client::{Client, KeyLayout, ResumeToken, Watch, WatchEvent, WatchOptions, WatchStart};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, timeout},
};
use types::{Code, KeyMode, TimeStamp};

use super::{
    OWN_WATCHES_MAX, Watches,
    event::encode,
    feed::Effect,
    hub::{Read, Subscription},
    sink::{STALL_MAX, Sink},
};
use crate::{encoding::Encoding, error::Result};

/// How long a watcher keeps its own watch after a gap, while slots are plentiful. Each gap costs a
/// scan.
const REJOIN_DELAY: Duration = Duration::from_secs(10);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The idle checkpoints per second for all watchers together. Each one costs a socket write.
const IDLE_CHECKPOINTS_PER_SECOND: usize = 2000;

/// What a watcher watches.
pub(super) struct Source {
    pub(super) watches: Arc<Watches>,
    pub(super) client: Client,
    pub(super) layout: KeyLayout,
    pub(super) options: WatchOptions,
    pub(super) encoding: Encoding,
    pub(super) may_share: bool,
}

/// A watcher's own watch, and the subscription that is to replace it.
pub(super) struct OwnWatch {
    watch: Box<Watch>,
    subscription: Option<Subscription>,
    share_at: Instant,
}

pub(super) struct Watcher {
    pub(super) source: Source,
    pub(super) sink: Sink,
}

impl Source {
    /// Opens the watch. Subscribing first lets the watcher change over at its first checkpoint.
    pub(super) async fn open(&self, options: WatchOptions) -> client::Result<OwnWatch> {
        let subscription = if self.may_share { Some(self.subscribe().await?) } else { None };
        let watch = Box::new(self.client.watch(options).await?);
        Ok(OwnWatch { watch, subscription, share_at: Instant::now() })
    }

    async fn subscribe(&self) -> client::Result<Subscription> {
        self.watches.hub.subscribe(&self.client, self.layout, &self.options, self.encoding).await
    }

    /// Returns the subscription if it can replace `own`, which has a checkpoint at `ts`.
    async fn change_over(
        &self,
        own: &mut OwnWatch,
        ts: TimeStamp,
    ) -> client::Result<Option<Subscription>> {
        // Without a key mode, the cluster has no keys, and the watch has no further checkpoint.
        let Some(key_mode) = own.watch.key_mode() else { return Ok(own.subscription.take()) };
        if !self.may_share || (Instant::now() < own.share_at && self.has_spare_slots()) {
            return Ok(None);
        }

        let Some(subscription) = own.subscription.as_mut().filter(|it| !it.has_gap()) else {
            own.subscription = Some(self.subscribe().await?);
            return Ok(None);
        };
        if !subscription.can_continue_from(ts) {
            return Ok(None);
        }
        match key_mode {
            KeyMode::Raw => subscription.skip_raw_values_before(self.client.timestamp().await?),
            KeyMode::Txn => subscription.hold_versions_until(ts),
        }
        Ok(own.subscription.take())
    }

    fn has_spare_slots(&self) -> bool {
        self.watches.slots.available_permits() > OWN_WATCHES_MAX / 2
    }
}

impl Watcher {
    /// Sends events until the watch ends or fails.
    pub(super) async fn serve(
        &mut self,
        mut own: OwnWatch,
        mut slot: OwnedSemaphorePermit,
    ) -> Result<()> {
        // The boxes keep the large futures out of the memory of a watcher that has caught up.
        loop {
            let mut key_mode = own.watch.key_mode();
            self.sink.slots = Some(Arc::clone(slot.semaphore()));
            let Some((mut subscription, token)) = Box::pin(self.read_own(own)).await? else {
                return self.sink.flush().await;
            };
            self.sink.slots = None;
            drop(slot);

            let token = self.read_shared(&mut subscription, token, &mut key_mode).await?;
            (own, slot) = Box::pin(self.reopen(token, key_mode)).await?;
        }
    }

    /// Sends the events of `own` until a feed takes over. Returns `None` at the end of the watch.
    async fn read_own(&mut self, mut own: OwnWatch) -> Result<Option<(Subscription, ResumeToken)>> {
        loop {
            let next = match own.watch.try_next() {
                Some(event) => Ok(Some(event)),
                None => self.sink.wait_for(own.watch.next()).await?,
            };

            // A watch of an unavailable range must not keep other watches from opening.
            let may_retry =
                !self.source.options.once && self.source.watches.slots.available_permits() > 0;
            match next {
                Ok(Some(WatchEvent::Checkpoint(token))) => {
                    self.send(WatchEvent::Checkpoint(token)).await?;
                    let change_over = self.source.change_over(&mut own, token.timestamp());
                    match self.sink.wait_for(change_over).await? {
                        Ok(Some(subscription)) => return Ok(Some((subscription, token))),
                        Ok(None) => {}
                        Err(error) => tracing::debug!(%error, "cannot join a shared watch yet"),
                    }
                }
                Ok(Some(event)) => self.send(event).await?,
                Ok(None) => return Ok(None),
                Err(error) if error.is_retryable() && may_retry => {
                    self.report(error.code()).await?
                }
                Err(error) => return Err(self.sink.context.problem(&error)),
            }
        }
    }

    /// Sends the feed's events after `token` up to a gap. Returns the last checkpoint.
    async fn read_shared(
        &mut self,
        subscription: &mut Subscription,
        mut token: ResumeToken,
        key_mode: &mut Option<KeyMode>,
    ) -> Result<ResumeToken> {
        let mut is_checkpoint_due = false;
        loop {
            let read = subscription.read();
            *key_mode = key_mode.or(subscription.key_mode());
            let is_raw = *key_mode == Some(KeyMode::Raw);
            let is_idle = !matches!(read, Read::Batch(_));

            let mut digest = token.digest().filter(|_| !is_raw);
            let checkpoint = match read {
                Read::Batch(batch) => {
                    for entry in &batch.entries {
                        if let Effect::Version(ts, delta) = entry.effect {
                            if ts <= token.timestamp() {
                                continue;
                            }
                            digest = digest.map(|digest| digest + delta);
                        }
                        self.sink.write(&entry.text).await?;
                    }
                    batch.checkpoint
                }
                Read::Idle(ts) => is_checkpoint_due.then_some(ts),
                // The outage may be outside this watcher's range. A raw watch would need a reset.
                Read::Retrying(_) if !is_raw && self.source.has_spare_slots() => return Ok(token),
                Read::Retrying(code) => {
                    self.report(code).await?;
                    None
                }
                Read::Gap => return Ok(token),
            };
            if let Some(ts) = checkpoint.filter(|ts| *ts > token.timestamp()) {
                token = ResumeToken::new(ts, digest);
                self.sink
                    .write(&encode(WatchEvent::Checkpoint(token), self.source.encoding))
                    .await?;
            }

            is_checkpoint_due = false;
            if is_idle {
                let seconds = self.source.watches.count().div_ceil(IDLE_CHECKPOINTS_PER_SECOND);
                let interval = Duration::from_secs(seconds as u64);
                let woken = timeout(interval, subscription.wake.notified());
                is_checkpoint_due = self.sink.wait_for(woken).await?.is_err();
            }
        }
    }

    /// Opens an own watch after a gap. Naming the key mode makes the watch fail if it has changed.
    async fn reopen(
        &mut self,
        token: ResumeToken,
        key_mode: Option<KeyMode>,
    ) -> Result<(OwnWatch, OwnedSemaphorePermit)> {
        let mut options = self.source.options.clone();
        options.start = WatchStart::After(token);
        options.key_mode = options.key_mode.or(key_mode);

        loop {
            let slot = self.sink.wait_for(self.source.watches.slot()).await?;
            let error = match self.sink.wait_for(self.source.open(options.clone())).await? {
                Ok(own) => {
                    return Ok((OwnWatch { share_at: own.share_at + REJOIN_DELAY, ..own }, slot));
                }
                Err(error) if error.is_retryable() => error,
                Err(error) => return Err(self.sink.context.problem(&error)),
            };
            drop(slot);
            self.report(error.code()).await?;
            self.sink.wait_for(sleep(RETRY_PAUSE)).await?;
        }
    }

    /// Sends an event of the watcher's own watch.
    async fn send(&mut self, event: WatchEvent) -> Result<()> {
        let mut memory = self.source.watches.admission.reservation();
        if let WatchEvent::Put { value, .. } = &event {
            memory.wait_for(self.source.encoding.memory(value), 2 * STALL_MAX).await?;
        }

        self.sink.memory = memory.used_quota();
        self.sink.write(&encode(event, self.source.encoding)).await?;
        self.sink.memory = None;
        Ok(())
    }

    async fn report(&mut self, outage: Code) -> Result<()> {
        self.sink.write(&format!(": retrying after {outage}\n\n")).await
    }
}
