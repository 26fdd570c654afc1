//! Advances the quiet cursors with one check per store, and decides when the next round starts.
//!
//! Between rounds, a low-latency feed has one wait on each store. A wait only starts a round early,
//! so a lost wake-up delays a change until the next idle round, and cannot lose it.

use std::{collections::BTreeSet, time::Duration};

use types::{
    Bytes, ClusterId, RegionId, StoreId, TimeStamp,
    changes::{Check, CheckKind, Checked, LogEnd},
    marks::sometimes,
};

use super::{Context, Feed, Output, Slot, State};
use crate::{
    Result,
    backoff::BackoffReason,
    request::{Failure, Target},
};

/// The time between the rounds of a busy feed. A round costs a few microseconds per region.
const BUSY_INTERVAL: Duration = Duration::from_millis(3);
const BUSY_INTERVAL_PER_REGION: Duration = Duration::from_micros(20);

/// The time between the rounds of an idle feed. A watch omits idle checkpoints that are less than a
/// second apart, so the minimum leaves a margin.
const IDLE_INTERVAL_PER_REGION: Duration = Duration::from_millis(1);
const IDLE_INTERVAL_MIN: Duration = Duration::from_millis(1_100);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The time after which the feed repeats a wait that has failed or was declined.
const WAIT_RETRY: Duration = Duration::from_secs(1);

/// A store that has had quiet cursors.
#[derive(Debug)]
pub(super) struct Store {
    target: Target,
    check: Option<SentCheck>,
    /// The ID and the regions of the wait in flight.
    wait: Option<(u64, BTreeSet<RegionId>)>,
    next_wait_at: Duration,
}

#[derive(Debug)]
struct SentCheck {
    id: u64,
    until_max: TimeStamp,
    cursors: Vec<(Bytes, LogEnd)>,
}

impl Feed {
    pub(super) fn next_round_at(&self) -> Duration {
        let Some(started_at) = self.round_started_at else { return Duration::ZERO };
        let regions = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        let busy = BUSY_INTERVAL + BUSY_INTERVAL_PER_REGION * regions;
        let idle = (IDLE_INTERVAL_PER_REGION * regions).clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX);

        let starts = self.slots.starts();
        let is_waiting = |store| self.stores[store].wait.is_some();
        let interval = if !self.can_wait() {
            self.options.interval
        } else if self.has_news {
            busy
        } else if starts.idle.is_empty() && starts.quiet.keys().all(is_waiting) {
            // No store wakes the feed for an expiry. The interval lets close deadlines share a round.
            busy.max(idle.min(self.time_to_deadline().max(self.options.interval)))
        } else {
            busy.max(self.options.interval)
        };
        started_at.saturating_add(interval)
    }

    /// Inserts a slot that `target` has served, and that needs nothing more in this round.
    pub(super) fn park(&mut self, mut slot: Slot, target: &Target) {
        // The parts of a divided cursor have the same position until they have passed the split.
        if slot.cursor.position.map(|it| it.version) >= target.context.epoch.map(|it| it.version) {
            self.slots.join(&mut slot.cursor);
        }
        slot.division = None;
        slot.state = State::Idle;

        let quiet = self.slots.starts().quiet.get(&target.store).map_or(0, BTreeSet::len);
        let fits = quiet < Check::REGIONS_MAX && self.options.ranges.len() <= Check::RANGES_MAX;
        if let Some(end) = slot.log_end().filter(|_| fits) {
            slot.state = State::Quiet(target.store, end);
            let store = self.stores.entry(target.store).or_insert_with(|| Store {
                target: target.clone(),
                check: None,
                wait: None,
                next_wait_at: Duration::ZERO,
            });
            store.target = target.clone();
            store.wait.take_if(|(_, regions)| !regions.contains(&end.region_id));
        }
        self.slots.insert(slot);
    }

    /// Starts a round for the quiet cursors.
    pub(super) fn send_checks(&mut self, cx: &mut Context<'_>) {
        let kind = if self.options.low_latency { CheckKind::Fresh } else { CheckKind::Ordinary };
        let until_max = self.goal();
        for store in self.quiet_stores(|store| store.check.is_none()) {
            let cursors = self.quiet_cursors(store, until_max);
            if self.is_small() {
                // A few lease reads are faster than a resolved-timestamp round.
                for (start, _) in cursors {
                    self.slots.set_state(&start, State::Due(cx.now));
                }
            } else if !cursors.is_empty() {
                let id = self.send_check(store, kind, &cursors, cx);
                self.store_mut(store).check = Some(SentCheck { id, until_max, cursors });
            }
        }
    }

    pub(super) fn send_waits(&mut self, cx: &mut Context<'_>) {
        if !self.can_wait() || self.has_news || self.is_fetching_ts {
            return;
        }
        let now = cx.now;
        for store in self.quiet_stores(|store| store.wait.is_none() && now >= store.next_wait_at) {
            let cursors = self.quiet_cursors(store, TimeStamp::MAX);
            let id = self.send_check(store, CheckKind::Wait, &cursors, cx);
            let regions = cursors.iter().map(|(_, end)| end.region_id).collect();
            self.store_mut(store).wait = Some((id, regions));
        }
    }

    pub(super) fn on_checked(
        &mut self,
        store_id: StoreId,
        id: u64,
        reply: Result<Option<Checked>, Failure>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let Some(store) = self.stores.get_mut(&store_id) else { return Ok(()) };
        if store.wait.take_if(|(sent, _)| *sent == id).is_some() {
            match reply {
                Ok(Some(checked)) => self.has_news |= !checked.changed.is_empty(),
                // The next round reports a lasting failure.
                Ok(None) | Err(_) => store.next_wait_at = cx.now.saturating_add(WAIT_RETRY),
            }
            return Ok(());
        }

        let Some(sent) = store.check.take_if(|sent| sent.id == id) else { return Ok(()) };
        let target = store.target.clone();
        let changed: BTreeSet<u32> = match &reply {
            Ok(Some(checked)) => checked.changed.iter().copied().collect(),
            Ok(None) | Err(_) => BTreeSet::new(),
        };

        for (offset, (start, end)) in (0..).zip(&sent.cursors) {
            // A reset or a join may have replaced the cursor.
            if self.slots.state(start) != Some(&State::Quiet(store_id, *end)) {
                continue;
            }
            match &reply {
                Ok(Some(checked)) if !changed.contains(&offset) => {
                    let until = checked.until.min(sent.until_max);
                    let cursor = &self.slots[start].cursor;
                    if self.may_expire(cursor, until) {
                        self.slots.set_state(start, State::Due(cx.now));
                    } else if until > cursor.since {
                        sometimes!("feed: a check advances a cursor");
                        self.slots.update(start, |slot| slot.cursor.since = until);
                    }
                }
                Ok(_) => self.slots.set_state(start, State::Due(cx.now)),
                Err(_) => {
                    cx.cache.on_store_failure(end.region_id, store_id);
                    self.back_off(start, BackoffReason::Store, cx.now);
                }
            }
        }

        self.advance_checkpoint(cx);
        reply.map(drop).or_else(|failure| self.on_unreachable(&target, &failure))
    }

    /// Returns whether a low-latency feed has finished its round, and could start another.
    fn can_wait(&self) -> bool {
        self.options.low_latency
            && self.last_error.is_none()
            && (self.goal()..self.until_max).contains(&self.checkpoint)
    }

    fn quiet_stores(&self, filter: impl Fn(&Store) -> bool) -> Vec<StoreId> {
        self.slots.starts().quiet.keys().copied().filter(|id| filter(&self.stores[id])).collect()
    }

    /// Returns the quiet cursors on `store` that have not reached `ts`.
    fn quiet_cursors(&self, store: StoreId, ts: TimeStamp) -> Vec<(Bytes, LogEnd)> {
        let behind = self.slots.starts().quiet[&store].iter().take_while(|(since, _)| *since < ts);
        behind
            .filter_map(|(_, start)| Some((start.clone(), self.slots[start].log_end()?)))
            .collect()
    }

    fn store_mut(&mut self, store: StoreId) -> &mut Store {
        self.stores.get_mut(&store).expect("a store with quiet cursors should be known")
    }

    fn send_check(
        &mut self,
        store: StoreId,
        kind: CheckKind,
        cursors: &[(Bytes, LogEnd)],
        cx: &mut Context<'_>,
    ) -> u64 {
        let lag_ms = u64::try_from(self.options.lag_max.as_millis()).unwrap_or(u64::MAX);
        let oldest_ts = TimeStamp::compose(self.newest_ts.physical_ms().saturating_sub(lag_ms), 0);
        let ranges = self.options.ranges.iter().cloned();
        let check = Check {
            kind,
            cluster_id: ClusterId::default(),
            key_mode: self.options.key_mode,
            ranges: ranges.map(|range| self.layout.request_range(range)).collect(),
            regions: cursors.iter().map(|(_, end)| *end).collect(),
            until_min: oldest_ts.min(self.goal()),
            until_max: self.goal(),
        };

        let id = self.next_id();
        cx.outputs.push(Output::Check { id, target: self.stores[&store].target.clone(), check });
        id
    }
}
