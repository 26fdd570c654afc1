//! The clients of the etcd simulation. Each has at most one request outstanding, and treats a
//! request without a response as one that may still take effect.

use std::{collections::BTreeMap, sync::Arc};

use runtime::Rng;
use scheduler::{
    LogPosition, Now, Response, Scheduler,
    etcd::{
        Changes, Compare, Event, Field, KeyValue, Keys, LeaseId, Notification, Op, Outcome, Put,
        Range, Rejection, Relation, Reply, Revision, Sort, SortTarget, Txn, Watcher, Watchers,
    },
};
use types::Bytes;

use super::checker::{Checker, ensure};
use crate::{checker::Verdict, counts::count, rng::log_uniform, swarm::SECOND, world::Time};

/// The two keys that every increment sets to the same number.
const COUNTERS: [&str; 2] = ["/counter/a", "/counter/b"];
const ELECTION: &str = "/election/";
const TTL_SECONDS: i64 = 3;

/// How long a client relies on a lease after sending a renewal. A member's clock may be 10% fast.
const RELIABLE_FOR: Time = TTL_SECONDS.unsigned_abs() * SECOND * 100 / 111;

/// A request to the scheduler.
pub(super) enum Request {
    Txn(Txn),
    Grant(LeaseId),
    KeepAlive(LeaseId),
    Revoke(LeaseId),
    Compact(Revision),
    Changes(Revision),
}

/// The response to a [`Request`].
pub(crate) enum EtcdResponse {
    Txn(Reply<Outcome>),
    /// The response to a grant or a renewal.
    Renewed(Reply<i64>),
    /// The response to a revocation or a compaction.
    Done(Reply<()>),
    Changes(Changes),
}

/// A client and its outstanding request.
pub(super) struct Session {
    pub(super) client: Client,
    /// Changes with every request and every response, which invalidates older timers and responses.
    pub(super) number: u64,
    /// Whether the client has completed a unit of its work since this flag was cleared.
    pub(super) has_progressed: bool,
    sent_at: Time,
    /// The highest revision that any client had seen at `sent_at`.
    min_revision: Revision,
}

/// A workload.
pub(super) enum Client {
    /// Increments both counters with a compare-and-swap on the first one, as last read.
    Counter(Option<Arc<KeyValue>>),
    /// Campaigns as etcd's `concurrency` package does: the oldest key under a prefix wins.
    Candidate(Option<Candidacy>),
    /// Keeps a copy of some keys up to date.
    Watcher(Box<Mirror>),
    /// Compacts the history.
    Compactor,
}

/// A candidate's lease.
pub(super) struct Candidacy {
    lease: LeaseId,
    /// The time until which the lease must exist, or 0 if the grant is unconfirmed.
    valid_until: Time,
    has_won: bool,
}

/// A watcher and the keys that it has reconstructed from a read and the events after it.
#[derive(Debug)]
pub(super) struct Mirror {
    prefix: &'static str,
    /// The longest pause between requests. A slow watcher is overtaken by compactions.
    pause_max: Time,
    /// `None` until the keys are read, and again after a cancellation.
    watchers: Option<Watchers>,
    keys: BTreeMap<Bytes, Arc<KeyValue>>,
    /// The revision of the read or of the last event.
    revision: Revision,
}

impl Request {
    /// Runs the request on the leader. Returns the log position to wait for, and the response.
    pub(super) fn run(self, core: &mut Scheduler, now: Now) -> Option<(LogPosition, EtcdResponse)> {
        fn wrap<T>(
            response: scheduler::Result<Response<T>>,
            kind: fn(T) -> EtcdResponse,
        ) -> Option<(LogPosition, EtcdResponse)> {
            response.ok().map(|Response { value, after }| (after, kind(value)))
        }
        match self {
            Request::Txn(txn) => wrap(core.etcd_txn(now, None, &txn), EtcdResponse::Txn),
            Request::Grant(id) => {
                wrap(core.etcd_grant(now, None, id, TTL_SECONDS), EtcdResponse::Renewed)
            }
            Request::KeepAlive(id) => {
                wrap(core.etcd_keep_alive(now, None, id), EtcdResponse::Renewed)
            }
            Request::Revoke(id) => wrap(core.etcd_revoke(now, None, id), EtcdResponse::Done),
            Request::Compact(revision) => {
                wrap(core.etcd_compact(now, revision), EtcdResponse::Done)
            }
            Request::Changes(first) => wrap(core.etcd_changes(now, first), EtcdResponse::Changes),
        }
    }
}

impl Session {
    pub(super) fn new(client: Client) -> Session {
        Session { client, number: 0, has_progressed: false, sent_at: 0, min_revision: 0 }
    }

    pub(super) fn send(&mut self, now: Time, checker: &mut Checker, rng: &mut Rng) -> Request {
        self.number += 1;
        self.sent_at = now;
        self.min_revision = checker.revision;
        match &mut self.client {
            Client::Counter(last) => Request::Txn(increment(last.as_deref())),
            Client::Candidate(candidacy) => campaign(candidacy, checker, rng),
            Client::Watcher(mirror) => match &mirror.watchers {
                Some(watchers) => Request::Changes(watchers.first_needed()),
                None => Request::Txn(Op::Range(read(mirror.prefix)).into()),
            },
            Client::Compactor => {
                let revision = checker.revision - rng.range(0..30).cast_signed();
                checker.compaction_max = checker.compaction_max.max(revision);
                Request::Compact(revision)
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        response: EtcdResponse,
        now: Time,
        checker: &mut Checker,
    ) -> Verdict {
        self.number += 1;
        let (revision, kvs) = match &response {
            EtcdResponse::Txn(reply) => (reply.revision, last_read(reply)),
            EtcdResponse::Renewed(Reply { revision, .. })
            | EtcdResponse::Done(Reply { revision, .. }) => (*revision, Vec::new()),
            EtcdResponse::Changes(changes) => (changes.revision, Vec::new()),
        };
        checker.on_revision(self.min_revision, revision, now)?;
        for kv in &kvs {
            checker.on_version(kv)?;
        }

        match (&mut self.client, response) {
            (Client::Counter(last), EtcdResponse::Txn(reply)) => {
                check_counters(kvs.iter())?;
                *last = kvs.first().cloned();
                if matches!(reply.result, Ok(Outcome::Txn { succeeded: true, .. })) {
                    count("increments");
                    self.has_progressed = true;
                }
            }
            (Client::Candidate(slot), response) => {
                // A candidate that has resigned ignores the response to its revocation.
                let Some(candidacy) = slot else { return Ok(()) };
                let Candidacy { lease, valid_until, has_won } = candidacy;
                match response {
                    EtcdResponse::Renewed(Reply { result: Ok(_), .. }) => {
                        *valid_until = self.sent_at + RELIABLE_FOR;
                    }
                    EtcdResponse::Txn(Reply { result: Ok(_), .. }) => {
                        let wins = kvs.first().is_some_and(|oldest| oldest.lease == *lease);
                        if wins && !*has_won {
                            count("elections_won");
                        }
                        *has_won |= wins;
                        self.has_progressed |= wins;
                    }
                    _ => {
                        let lease = *lease;
                        let valid_until = *valid_until;
                        *slot = None;
                        return ensure(now >= valid_until, "leases never expire early", || {
                            format!("lease {lease} is gone at {now}, before {valid_until}")
                        });
                    }
                }
                if *has_won && now < *valid_until {
                    checker.on_winner(*lease, now, *valid_until)?;
                }
            }
            (Client::Watcher(mirror), EtcdResponse::Changes(changes)) => {
                self.has_progressed = true;
                mirror.on_changes(changes, checker)?;
            }
            (Client::Watcher(mirror), _) => mirror.restart(revision, kvs),
            (Client::Compactor, _) => self.has_progressed = true,
            (Client::Counter(_), _) => unreachable!("a counter sends only transactions"),
        }
        Ok(())
    }
}

impl Client {
    pub(super) fn all() -> Vec<Client> {
        let watcher = |prefix, pause_max| {
            let watchers = None;
            let keys = BTreeMap::new();
            Client::Watcher(Box::new(Mirror { prefix, pause_max, watchers, keys, revision: 0 }))
        };
        vec![
            Client::Counter(None),
            Client::Counter(None),
            Client::Candidate(None),
            Client::Candidate(None),
            Client::Candidate(None),
            watcher("/", SECOND / 10),
            watcher("/", 10 * SECOND),
            watcher(ELECTION, SECOND),
            Client::Compactor,
        ]
    }

    pub(super) fn mirror(&self) -> Option<&Mirror> {
        if let Client::Watcher(mirror) = self { Some(mirror) } else { None }
    }

    /// Returns the time to wait before the next request.
    pub(super) fn pause(&self, rng: &mut Rng) -> Time {
        let max = match self {
            Client::Counter(_) | Client::Candidate(_) => SECOND / 2,
            Client::Watcher(mirror) => mirror.pause_max,
            Client::Compactor => 20 * SECOND,
        };
        log_uniform(rng, max as f64 / 50.0, max as f64) as Time
    }
}

impl Mirror {
    /// Returns whether the mirror holds exactly its share of `all`, which is in key order.
    pub(super) fn matches(&self, all: &[&Arc<KeyValue>]) -> bool {
        let own = all.iter().filter(|kv| kv.key.starts_with(self.prefix.as_bytes()));
        self.keys.values().eq(own.copied())
    }

    fn restart(&mut self, revision: Revision, kvs: Vec<Arc<KeyValue>>) {
        let keys = Keys::with_prefix(self.prefix.as_bytes());
        let mut watchers = Watchers::default();
        let watcher = Watcher { keys, next: revision + 1, prev_kv: true, ..Watcher::default() };
        watchers.create(None, watcher).expect("the watcher should be valid");
        self.keys = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        self.watchers = Some(watchers);
        self.revision = revision;
    }

    fn on_changes(&mut self, changes: Changes, checker: &mut Checker) -> Verdict {
        let Some(watchers) = &mut self.watchers else { return Ok(()) };
        let needed = watchers.first_needed();
        watchers.feed(changes);
        match watchers.next_notification() {
            None => Ok(()),
            Some((_, Notification::Compacted(revision))) => {
                self.watchers = None;
                let is_justified = needed < revision && revision <= checker.compaction_max;
                ensure(is_justified, "only a compaction cancels a watcher", || {
                    format!("a watcher at {needed} was cancelled with revision {revision}")
                })
            }
            Some((_, Notification::Events(events))) => {
                for batch in events.chunk_by(|a, b| a.revision() == b.revision()) {
                    self.apply(batch, checker)?;
                }
                Ok(())
            }
        }
    }

    /// Applies the events of one revision.
    fn apply(&mut self, events: &[Event], checker: &mut Checker) -> Verdict {
        let last = self.revision;
        let next = events[0].revision();
        // Every revision changes a key, so a watcher of all keys sees every revision.
        let is_next = if self.prefix == "/" { last + 1 == next } else { last < next };
        ensure(is_next, "a watcher misses nothing", || format!("revision {next} follows {last}"))?;
        self.revision = next;

        for event in events {
            count("events_watched");
            checker.on_version(&event.kv)?;
            let known = if event.is_delete() {
                self.keys.remove(&event.kv.key)
            } else {
                self.keys.insert(event.kv.key.clone(), Arc::clone(&event.kv))
            };
            ensure(known == event.prev_kv, "a watcher misses nothing", || {
                format!("{event:?} follows {known:?}")
            })?;
        }

        check_counters(COUNTERS.iter().filter_map(|key| self.keys.get(key.as_bytes())))
    }
}

/// Checks that both counters have the same value, and that no increment was lost or repeated.
fn check_counters<'a>(kvs: impl Iterator<Item = &'a Arc<KeyValue>>) -> Verdict {
    let kvs: Vec<_> = kvs.collect();
    let is_intact = match kvs[..] {
        [] => true,
        [a, b] => a.value == b.value && a.value == a.version.to_string(),
        _ => false,
    };
    ensure(is_intact, "etcd transactions are atomic", || format!("the counters are {kvs:?}"))
}

fn increment(last: Option<&KeyValue>) -> Txn {
    let (revision, number) = last.map_or((0, 0), |kv| (kv.mod_revision, kv.version));
    let puts = COUNTERS.map(|key| put(key.to_owned(), (number + 1).to_string(), 0));
    let read = Op::Range(read("/counter/"));
    Txn {
        compares: vec![equals(COUNTERS[0].to_owned(), Field::Mod(revision))],
        success: puts.into_iter().chain([read.clone()]).collect(),
        failure: vec![read],
    }
}

fn campaign(slot: &mut Option<Candidacy>, checker: &mut Checker, rng: &mut Rng) -> Request {
    let Some(&Candidacy { lease, has_won, .. }) = slot.as_ref().filter(|c| c.valid_until > 0)
    else {
        let lease = rng.range(1..1 << 32).cast_signed();
        *slot = Some(Candidacy { lease, valid_until: 0, has_won: false });
        return Request::Grant(lease);
    };

    if has_won && rng.chance(0.1) {
        *slot = None;
        // Sometimes the winner abandons its lease, and keeps acting until the lease may expire.
        if rng.chance(0.2) {
            return campaign(slot, checker, rng);
        }
        checker.on_resigned(lease);
        return Request::Revoke(lease);
    }

    if rng.chance(0.5) {
        return Request::KeepAlive(lease);
    }

    let key = format!("{ELECTION}{lease:x}");
    let oldest = Range { sort: Sort::Ascending(SortTarget::Create), limit: 1, ..read(ELECTION) };
    Request::Txn(Txn {
        compares: vec![equals(key.clone(), Field::Create(0))],
        success: vec![put(key, String::new(), lease), Op::Range(oldest.clone())],
        failure: vec![Op::Range(oldest)],
    })
}

fn read(prefix: &str) -> Range {
    Range::new(Keys::with_prefix(prefix.as_bytes()))
}

fn put(key: String, value: String, lease: LeaseId) -> Op {
    Op::Put(Put { key: key.into(), value: Some(value.into()), lease: Some(lease), prev_kv: false })
}

fn equals(key: String, field: Field) -> Compare {
    Compare { keys: Keys::one(key), relation: Relation::Equal, field }
}

/// Returns the pairs of the read that ends every transaction of the workloads.
fn last_read(reply: &Reply<Outcome>) -> Vec<Arc<KeyValue>> {
    match &reply.result {
        Ok(Outcome::Txn { outcomes, .. }) => match outcomes.last() {
            Some(Outcome::Range { kvs, .. }) => kvs.clone(),
            other => panic!("a transaction ended with {other:?}"),
        },
        Err(Rejection::LeaseNotFound) => Vec::new(),
        other => panic!("a transaction returned {other:?}"),
    }
}
