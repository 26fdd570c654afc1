//! Records the keys and clients of the last minute, for `tinykv top` and `tinykv locks`.
//!
//! The samples for load splits cannot serve here, because they cover only hot regions and know no
//! client. Every table has a fixed capacity. Nothing here reaches a log, a metric or the disk.

mod owners;
mod tally;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use proto::{
    internal::{Load, LockWait, NamedLoad, StoreProfile},
    kvrpcpb::{KeyError, LockInfo},
};
use raftstore::traffic::scramble;
use rpc::methods::KvMethod;
use store_control::admission::{Client, Lane, Work};
use types::{Bytes, TimeStamp, sync::Mutex};

use self::{owners::Owners, tally::Tally};
use super::{call::Call, request::Keys};
use crate::service::outcome::Content;

/// Each second's first requests are all sampled. The sampling interval then grows by one for each
/// such group, so a million requests per second give about 180 samples.
const SAMPLED_IN_FULL: u64 = 16;

/// A read with this size or processing time is always counted, because samples miss rare requests.
pub(super) const COSTLY_BYTES: usize = 64 << 10;
const COSTLY_MICROS: u64 = 2000;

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
    /// The reads, by [`Call::name`].
    costly_reads: Tally<Bytes>,
    clients: Tally<Client>,
    /// The clients of `busy_keys` and of `costly_reads`. They have their own tallies, so that a key
    /// with many light clients still stands out.
    busy_key_clients: Tally<(Bytes, Client)>,
    costly_read_clients: Tally<(Bytes, Client)>,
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

    /// Records the arrival of a sampled request.
    pub(super) fn on_request(&self, sample: Sample, call: &Call, keys: Keys<'_>) {
        let Call { work, lane, method, .. } = call;
        let weight = u64::from(sample.weight);
        let load = |count| match lane {
            Lane::Write | Lane::Follower => Load { writes: count, ..Load::default() },
            Lane::Read | Lane::LongRead | Lane::Disk => Load { reads: count, ..Load::default() },
        };

        // Of a transaction's steps to write a key, only the prewrite counts.
        let is_prewrite = matches!(method, KvMethod::KvPrewrite | KvMethod::KvFlush);
        let keys = match keys {
            _ if *lane == Lane::Write && work.start_ts != TimeStamp::ZERO && !is_prewrite => vec![],
            Keys::Range(..) => Vec::from_iter(call.name()),
            keys => keys.all(),
        };

        let mut tables = self.tables.lock();
        *tables.clients.entry(work.arrival, work.client) +=
            Load { written_bytes: weight * work.bytes, ..load(weight) };

        let step = keys.len().div_ceil(KEYS_MAX).max(1);
        for key in keys.iter().skip(sample.random as usize % step).step_by(step) {
            let key = truncate(key);
            let total = tables.busy_keys.entry(work.arrival, key.clone());
            let load = load(credible(weight * step as u64, total));
            *total += load;
            *tables.busy_key_clients.entry(work.arrival, (key, work.client)) += load;
        }
    }

    /// Records the cost of a request that was sampled, or that is a costly read.
    pub(super) fn on_served(&self, now: Duration, call: &Call, read_bytes: usize, process_us: u64) {
        let weight = match call.sample {
            Some(sample) if !is_costly(call, read_bytes, process_us) => u64::from(sample.weight),
            _ => 1,
        };
        let cost = |count: u64| Load {
            read_bytes: count * read_bytes as u64,
            process_us: count * process_us,
            ..Load::default()
        };

        let mut tables = self.tables.lock();
        *tables.clients.entry(now, call.work.client) += cost(weight);
        if let Some(name) = call.name().filter(|_| call.lane != Lane::Write) {
            let name = truncate(name);
            let total = tables.costly_reads.entry(now, name.clone());
            let reads = credible(weight, total);
            let load = Load { reads, ..cost(reads) };
            *total += load;
            *tables.costly_read_clients.entry(now, (name, call.work.client)) += load;
        }
    }

    /// Records the locks and conflicts in a response. These are not sampled.
    #[cold]
    pub(super) fn on_failure(&self, now: Duration, call: &Call, content: Content<'_>) {
        let work = &call.work;
        let on_lock = |lock: &LockInfo| {
            let holder = lock.shared_lock_infos.first().unwrap_or(lock);
            self.on_lock_wait(now, work, &lock.key, holder.lock_version);
        };
        let on_error = |error: &KeyError| {
            if let Some(lock) = &error.locked {
                on_lock(lock);
            } else if let Some(conflict) = &error.conflict {
                self.on_conflict(now, work, &conflict.key);
            } else if let Some(deadlock) = &error.deadlock {
                self.on_conflict(now, work, &deadlock.lock_key);
            }
        };

        match content {
            Content::Data(_) | Content::Failure => {}
            Content::Locked(lock) => on_lock(lock),
            Content::NotSwapped => self.on_conflict(now, work, call.name().unwrap_or_default()),
            Content::KeyErrors(errors) => errors.iter().take(KEYS_MAX).for_each(on_error),
            Content::Pairs(pairs) => {
                let errors = pairs.iter().filter_map(|pair| pair.error.as_deref());
                errors.take(KEYS_MAX).for_each(on_error);
            }
        }
    }

    /// Records a write conflict, a deadlock, a failed comparison or a failed validation.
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
        let key = |(name, load)| NamedLoad { name, load: Some(load), client: String::new() };
        let client = |(client, load): (Client, _)| key((client.to_string().into(), load));
        let with_clients = |keys: &Tally<Bytes>, clients: &Tally<(Bytes, Client)>| {
            let mut keys: Vec<_> = keys.heaviest(now, &shows_key).map(key).collect();
            let is_shown = |(_, client): &(Bytes, Client)| shows_client(client);
            let mut heaviest = BTreeMap::new();
            for ((name, client), _) in clients.ranked(now, &is_shown) {
                heaviest.entry(name).or_insert(client);
            }
            for key in &mut keys {
                key.client = heaviest.get(&key.name).map(Client::to_string).unwrap_or_default();
            }
            keys
        };

        let tables = self.tables.lock();
        StoreProfile {
            busy_keys: with_clients(&tables.busy_keys, &tables.busy_key_clients),
            contended_keys: tables.contended_keys.heaviest(now, &shows_key).map(key).collect(),
            costly_reads: with_clients(&tables.costly_reads, &tables.costly_read_clients),
            clients: tables.clients.heaviest(now, &shows_client).map(client).collect(),
            slow_requests: Vec::new(),
        }
    }
}

/// Limits the `weight` of a sample by the `total` that its key has so far. On a busy store, any key
/// that is sampled once or twice would otherwise look hot.
fn credible(weight: u64, total: &Load) -> u64 {
    const GROWTH_MAX: u64 = 8;
    weight.min(1 + GROWTH_MAX * (total.reads + total.writes))
}

/// Copies the start of a key. The original may share the buffer of a large request.
pub(crate) fn truncate(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

/// Returns whether a request is a read that is counted without sampling.
pub(super) fn is_costly(call: &Call, read_bytes: usize, process_us: u64) -> bool {
    call.lane != Lane::Write && (read_bytes >= COSTLY_BYTES || process_us >= COSTLY_MICROS)
}
