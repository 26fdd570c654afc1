//! Records the keys and clients of the last minute, for `tinykv top` and `tinykv locks`.
//!
//! The samples for load splits cannot serve here, because they cover only hot regions and know no
//! client. Every table has a fixed capacity. Nothing here reaches a log, a metric or the disk.

mod owners;
mod tally;
#[cfg(test)]
mod tests;

use std::{
    any::Any,
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use proto::{
    coprocessor,
    internal::{Load, LockWait, NamedLoad, StoreProfile},
    kvrpcpb::{
        BatchGetResponse, FlushResponse, GetResponse, KeyError, LockInfo, PessimisticLockResponse,
        PrewriteResponse, ScanResponse,
    },
};
use raftstore::traffic::scramble;
use store_control::admission::{Client, Lane, Work};
use types::{Bytes, sync::Mutex};

use self::{owners::Owners, tally::Tally};

/// Each second's first requests are all sampled. The sampling interval then grows by one for each
/// such group, so a million requests per second give about 180 samples.
const SAMPLED_IN_FULL: u64 = 16;

/// The number of keys that are counted per request and per response.
const KEYS_MAX: usize = 8;

/// Keys are truncated to this length. No tool shows more.
const KEY_BYTES_MAX: usize = 256;

/// A client that has met a lock counts as waiting for this long, which covers its backoff.
const WAIT_MEMORY: Duration = Duration::from_secs(5);

/// The number of remembered waits. Those for the oldest transactions take precedence.
const WAITS_MAX: usize = 512;

/// The recent requests of one store.
#[derive(Default)]
pub(crate) struct Profile {
    /// The current second, and its requests so far. A race at the turn only adds a few samples.
    second: AtomicU64,
    requests: AtomicU64,
    tables: Mutex<Tables>,
    pub(crate) owners: Owners,
}

#[derive(Default)]
struct Tables {
    busy_keys: Tally<Bytes>,
    contended_keys: Tally<Bytes>,
    clients: Tally<Client>,
    /// The latest waits, by the start timestamps of the holder and the waiter.
    waits: BTreeMap<(u64, u64), Wait>,
    waits_pruned_at: Duration,
}

struct Wait {
    key: Bytes,
    client: Client,
    at: Duration,
}

/// The decision to sample a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The number of requests that the sample stands for.
    weight: u32,
    random: u32,
}

impl Profile {
    /// Counts a request, and decides whether to sample it.
    #[inline]
    pub(crate) fn sample(&self, now: Duration) -> Option<Sample> {
        let second = now.as_secs();
        if second > self.second.load(Relaxed) {
            self.second.store(second, Relaxed);
            self.requests.store(0, Relaxed);
        }

        let number = self.requests.fetch_add(1, Relaxed);
        let weight = 1 + number / SAMPLED_IN_FULL;
        let random = scramble(number ^ (second << 32));
        let sample = Sample { weight: weight as u32, random: (random >> 32) as u32 };
        random.is_multiple_of(weight).then_some(sample)
    }

    /// Records a sampled request that reads or writes `keys`.
    pub(crate) fn on_request(
        &self,
        sample: Sample,
        work: &Work,
        lane: Lane,
        keys: &[&Bytes],
        written_bytes: usize,
    ) {
        let weight = u64::from(sample.weight);
        let load = |count| match lane {
            Lane::Write => Load { writes: count, ..Load::default() },
            Lane::Read | Lane::LongRead | Lane::Disk => Load { reads: count, ..Load::default() },
        };

        let mut tables = self.tables.lock();
        *tables.clients.entry(work.arrival, work.client) +=
            Load { written_bytes: weight * written_bytes as u64, ..load(weight) };

        let step = keys.len().div_ceil(KEYS_MAX).max(1);
        for key in keys.iter().skip(sample.random as usize % step).step_by(step) {
            // A key's first sample counts once. Otherwise any sampled key of a busy store would
            // look hot.
            let total = tables.busy_keys.entry(work.arrival, truncate(key));
            *total += load(if total.weight() == 0 { 1 } else { weight * step as u64 });
        }
    }

    /// Records the processing time of a sampled request.
    pub(super) fn on_served(&self, now: Duration, sample: Sample, client: Client, process_us: u64) {
        let process_us = process_us * u64::from(sample.weight);
        self.tables.lock().clients.entry(now, client).process_us += process_us;
    }

    /// Records the locks and conflicts in an error response. These are not sampled.
    #[cold]
    pub(super) fn on_error(&self, now: Duration, work: &Work, response: &dyn Any) {
        let on_lock = |lock: &LockInfo| {
            let holder = lock.shared_lock_infos.first().unwrap_or(lock);
            self.on_lock_wait(now, work, &lock.key, holder.lock_version);
        };
        if let Some(coprocessor::Response { locked: Some(lock), .. }) = response.downcast_ref() {
            on_lock(lock);
        }

        for error in key_errors(response).take(KEYS_MAX) {
            if let Some(lock) = &error.locked {
                on_lock(lock);
            } else if let Some(conflict) = &error.conflict {
                self.on_conflict(now, work, &conflict.key);
            } else if let Some(deadlock) = &error.deadlock {
                self.on_conflict(now, work, &deadlock.lock_key);
            }
        }
    }

    /// Records a write conflict, a deadlock or a failed compare-and-swap.
    pub(super) fn on_conflict(&self, now: Duration, work: &Work, key: &[u8]) {
        let mut tables = self.tables.lock();
        tables.contended_keys.entry(now, truncate(key)).conflicts += 1;
        tables.clients.entry(now, work.client).conflicts += 1;
    }

    /// Records that a request has met the lock of the transaction `holder_ts`.
    pub(super) fn on_lock_wait(&self, now: Duration, work: &Work, key: &[u8], holder_ts: u64) {
        let key = truncate(key);
        let mut tables = self.tables.lock();
        tables.contended_keys.entry(now, key.clone()).lock_waits += 1;
        tables.clients.entry(now, work.client).lock_waits += 1;

        if now > tables.waits_pruned_at + WAIT_MEMORY {
            tables.waits_pruned_at = now;
            tables.waits.retain(|_, wait| now < wait.at + WAIT_MEMORY);
        }
        let wait = Wait { key, client: work.client, at: now };
        tables.waits.insert((holder_ts, work.start_ts.0), wait);
        if tables.waits.len() > WAITS_MAX {
            tables.waits.pop_last();
        }
    }

    /// Returns the transactions that have recently met a lock, which may be gone by now.
    pub(crate) fn recent_waits(&self, now: Duration) -> Vec<LockWait> {
        let tables = self.tables.lock();
        let recent = tables.waits.iter().filter(|(_, wait)| now < wait.at + WAIT_MEMORY);
        let convert = |(&(holder_ts, waiter_ts), wait): (_, &Wait)| LockWait {
            waiter_ts,
            holder_ts,
            key: wait.key.clone(),
            client: wait.client.to_string(),
        };
        recent.map(convert).collect()
    }

    /// Returns the heaviest keys and clients among those that the caller may see.
    pub(crate) fn report(
        &self,
        now: Duration,
        shows_key: impl Fn(&Bytes) -> bool,
        shows_client: impl Fn(&Client) -> bool,
    ) -> StoreProfile {
        let key = |(name, load)| NamedLoad { name, load: Some(load) };
        let client = |(client, load): (Client, _)| key((client.to_string().into(), load));

        let tables = self.tables.lock();
        StoreProfile {
            busy_keys: tables.busy_keys.heaviest(now, &shows_key).map(key).collect(),
            contended_keys: tables.contended_keys.heaviest(now, &shows_key).map(key).collect(),
            clients: tables.clients.heaviest(now, &shows_client).map(client).collect(),
            slow_requests: Vec::new(),
        }
    }
}

/// Copies the start of a key. The original may share the buffer of a large request.
pub(crate) fn truncate(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

/// Returns the key errors of a response that can report a lock or a conflict.
fn key_errors(response: &dyn Any) -> Box<dyn Iterator<Item = &KeyError> + '_> {
    if let Some(PrewriteResponse { errors, .. }) = response.downcast_ref() {
        Box::new(errors.iter())
    } else if let Some(PessimisticLockResponse { errors, .. }) = response.downcast_ref() {
        Box::new(errors.iter())
    } else if let Some(FlushResponse { errors, .. }) = response.downcast_ref() {
        Box::new(errors.iter())
    } else if let Some(GetResponse { error, .. }) = response.downcast_ref() {
        Box::new(error.as_deref().into_iter())
    } else if let Some(BatchGetResponse { pairs, .. }) = response.downcast_ref() {
        Box::new(pairs.iter().filter_map(|pair| pair.error.as_deref()))
    } else if let Some(ScanResponse { pairs, .. }) = response.downcast_ref() {
        Box::new(pairs.iter().filter_map(|pair| pair.error.as_deref()))
    } else {
        Box::new(std::iter::empty())
    }
}
