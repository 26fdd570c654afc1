//! Checks the events of a change feed against the committed history.
//!
//! A [`History`] holds the versions of each key. Commits and most ingests only add versions. A
//! *rewrite* changes the past: an ingest replaces a version, and a range deletion erases versions.
//! The *generation* of a key is the number of its rewrites. A raw key has one version at timestamp
//! zero, so each raw write is a rewrite.
//!
//! A put that no newer version has replaced by its deadline counts as deleted at that timestamp.
//!
//! No lock orders a rewrite with readers. A checkpoint must include the rewrites that were
//! acknowledged before its timestamp was allocated, and may include later ones. A [`Replay`]
//! therefore accepts any generation between these bounds.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::{Verdict, Violation};

/// The value of a version, or `None` for a deletion.
pub type Value = Option<Put>;

/// What a put stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Put {
    /// The value.
    pub bytes: Vec<u8>,
    /// The timestamp from which the put reads like a deletion.
    pub deadline: Option<u64>,
}

/// The committed history of all keys.
#[derive(Debug, Default)]
pub struct History {
    keys: BTreeMap<Vec<u8>, KeyHistory>,
}

/// The committed history of one key.
#[derive(Debug, Default)]
pub struct KeyHistory {
    name: String,
    versions: Vec<Version>,
    generation: usize,
    /// For each acknowledged rewrite, the highest timestamp allocated before the acknowledgement.
    acknowledged: Vec<u64>,
    /// Whether an ingest has replaced a version. A feed notices that only at its next scan.
    has_replaced: bool,
    /// The highest checkpoint of any feed that watches the key.
    checkpoint: u64,
}

#[derive(Debug)]
struct Version {
    commit_ts: u64,
    /// The timestamp of the version's event. For an ingest, it is above `commit_ts`.
    visible_ts: u64,
    value: Value,
    /// The first generation that has the version. It is zero unless a rewrite added it.
    added: usize,
    /// The first generation that no longer has the version.
    erased: Option<usize>,
    is_collected: bool,
}

/// What a consumer knows about the data when its feed starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// The consumer has the data from elsewhere.
    Known,
    /// The feed must send the data, with resets.
    Sent,
}

/// The state of one consumer. The events of raw keys have the timestamp zero.
#[derive(Clone, Debug)]
pub struct Replay {
    keys: BTreeMap<Vec<u8>, KeyReplay>,
    /// Set until the first checkpoint.
    base: Option<Base>,
    /// The last checkpoint, or the timestamp after which the feed started.
    checkpoint: u64,
}

#[derive(Clone, Debug, Default)]
struct KeyReplay {
    /// The value at the last checkpoint. A base from elsewhere may have one of several values.
    values: BTreeSet<Value>,
    /// The events that no checkpoint covers yet, in stream order.
    pending: Vec<Event>,
}

#[derive(Clone, Debug)]
struct Event {
    ts: u64,
    /// `None` for a reset.
    commit_ts: Option<u64>,
    value: Value,
}

impl Put {
    /// Returns a put without a deadline.
    pub fn new(bytes: &[u8]) -> Put {
        Put { bytes: bytes.to_vec(), deadline: None }
    }
}

impl Version {
    /// Returns the value that this version has at `ts`.
    fn value_at(&self, ts: u64) -> Value {
        self.value.clone().filter(|put| put.deadline.is_none_or(|deadline| ts < deadline))
    }

    /// Returns the deadline, unless the version is already a deletion when it appears.
    fn expiry_ts(&self) -> Option<u64> {
        self.value.as_ref()?.deadline.filter(|deadline| *deadline > self.visible_ts)
    }

    /// Returns whether no rewrite has added or erased the version.
    fn is_permanent(&self) -> bool {
        self.added == 0 && self.erased.is_none()
    }

    /// Returns whether this version hides `other` at `ts`.
    fn hides(&self, other: &Version, ts: u64) -> bool {
        self.commit_ts > other.commit_ts && self.visible_ts <= ts
    }
}

impl History {
    /// Returns the history of `key`.
    pub fn key(&mut self, key: &[u8]) -> &mut KeyHistory {
        let new = || KeyHistory { name: key.escape_ascii().to_string(), ..KeyHistory::default() };
        self.keys.entry(key.to_vec()).or_insert_with(new)
    }

    /// Returns the keys that have a history.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(Vec::as_slice)
    }
}

impl KeyHistory {
    /// Records a commit or an ingest, which snapshots show from `visible_ts`. Fails if a feed has
    /// already passed that timestamp.
    pub fn commit(&mut self, commit_ts: u64, visible_ts: u64, value: Value) -> Verdict {
        let stored = self.stored(commit_ts);
        let is_replacement = stored.is_some();
        if stored.is_some_and(|version| version.value == value) {
            return Ok(());
        }
        if visible_ts <= self.checkpoint {
            let details = format!("commit {visible_ts} follows checkpoint {}", self.checkpoint);
            return self.violation("a checkpoint is final", &details);
        }

        // A newer version would hide an ingest, unless GC has removed it.
        let is_below_gc =
            self.versions.iter().any(|it| it.is_collected && it.commit_ts >= commit_ts);
        let added = if is_replacement || is_below_gc { self.rewrite(commit_ts) } else { 0 };
        self.has_replaced |= is_replacement;
        self.add(commit_ts, visible_ts, value, added);
        Ok(())
    }

    /// Records a raw write.
    pub fn overwrite(&mut self, value: Value) {
        let added = self.rewrite(0);
        self.add(0, 0, value, added);
    }

    /// Records that a range deletion removed the version at `commit_ts`, if there is one.
    pub fn erase(&mut self, commit_ts: u64) {
        if self.stored(commit_ts).is_some() {
            self.rewrite(commit_ts);
        }
    }

    /// Records that GC removed the version at `commit_ts`. A feed must still deliver it, or fail.
    pub fn collect(&mut self, commit_ts: u64) {
        if let Some(version) = self.stored(commit_ts) {
            version.is_collected = true;
        }
    }

    /// Returns the number of rewrites.
    pub fn generation(&self) -> usize {
        self.generation
    }

    /// Acknowledges the rewrites up to `generation`. Checkpoints above `latest_ts` must cover them.
    pub fn acknowledge(&mut self, generation: usize, latest_ts: u64) {
        self.acknowledged.resize(generation.max(self.acknowledged.len()), latest_ts);
    }

    fn add(&mut self, commit_ts: u64, visible_ts: u64, value: Value, added: usize) {
        self.versions.push(Version {
            commit_ts,
            visible_ts,
            value,
            added,
            erased: None,
            is_collected: false,
        });
    }

    fn stored(&mut self, commit_ts: u64) -> Option<&mut Version> {
        let mut versions = self.versions.iter_mut().rev();
        versions.find(|it| it.commit_ts == commit_ts && it.erased.is_none() && !it.is_collected)
    }

    /// Starts and returns a generation without the version at `commit_ts`. It lacks the collected
    /// versions too, because the rewrite could otherwise uncover them.
    fn rewrite(&mut self, commit_ts: u64) -> usize {
        self.generation += 1;
        for version in &mut self.versions {
            if version.commit_ts == commit_ts || version.is_collected {
                version.erased.get_or_insert(self.generation);
            }
        }
        self.generation
    }

    /// Returns the oldest generation that a snapshot at `ts` may show.
    fn generation_at(&self, ts: u64) -> usize {
        self.acknowledged.partition_point(|latest_ts| *latest_ts < ts)
    }

    /// Returns the values that a snapshot at `ts` may show.
    fn values_at(&self, ts: u64) -> BTreeSet<Value> {
        let value_in = |generation| {
            let visible = self.versions.iter().filter(|version| {
                version.visible_ts <= ts
                    && version.added <= generation
                    && version.erased.is_none_or(|erased| erased > generation)
            });
            visible.max_by_key(|version| version.commit_ts)?.value_at(ts)
        };
        (self.generation_at(ts)..=self.generation).map(value_in).collect()
    }

    /// Returns whether a commit or an expiry may have given the key this value at `ts`.
    fn has_event(&self, ts: u64, value: &Value) -> bool {
        self.versions.iter().any(|version| {
            let is_replaced =
                || self.versions.iter().any(|it| it.is_permanent() && it.hides(version, ts));
            let has_expired = version.expiry_ts() == Some(ts) && !is_replaced();
            (version.visible_ts == ts || has_expired) && version.value_at(ts) == *value
        })
    }

    fn violation(&self, property: &'static str, details: &str) -> Verdict {
        Err(Violation::new(property, format!("key {}: {details}", self.name)))
    }
}

impl Replay {
    /// Starts a consumer of the commits after `start_ts`. `keys` has every key that it may receive.
    pub fn new(keys: impl IntoIterator<Item = Vec<u8>>, start_ts: u64, base: Base) -> Replay {
        let keys = keys.into_iter().map(|key| (key, KeyReplay::default())).collect();
        Replay { keys, base: Some(base), checkpoint: start_ts }
    }

    /// Checks a change that takes effect at `ts`. The contents of a reset have an older `commit_ts`.
    pub fn change(
        &mut self,
        history: &mut History,
        key: &[u8],
        ts: u64,
        commit_ts: u64,
        value: Value,
    ) -> Verdict {
        let known = history.key(key);
        let event = Event { ts, commit_ts: Some(commit_ts), value };
        let Some(replay) = self.keys.get_mut(key) else {
            return known.violation("a feed stays in its ranges", &format!("{event:?}"));
        };

        // A failed compare-and-swap makes a raw feed report a key that may never have existed.
        let is_absent = ts == 0 && event.value.is_none();
        if !is_absent && !known.has_event(commit_ts, &event.value) {
            return known.violation("a feed delivers only committed writes", &format!("{event:?}"));
        }

        let last = replay.pending.last();
        let is_newest = last.is_none_or(|last| (ts, event.commit_ts) > (last.ts, last.commit_ts));
        if ts > 0 && (ts <= self.checkpoint || !is_newest) {
            let details = format!("{event:?} follows {last:?} and checkpoint {}", self.checkpoint);
            return known.violation("a feed delivers versions once and in order", &details);
        }

        replay.pending.push(event);
        Ok(())
    }

    /// Checks a reset at `ts` of the keys for which `contains` returns true.
    pub fn reset(
        &mut self,
        history: &mut History,
        ts: u64,
        contains: impl Fn(&[u8]) -> bool,
    ) -> Verdict {
        let details = || format!("reset at {ts} follows checkpoint {}", self.checkpoint);
        if ts > 0 && ts <= self.checkpoint {
            return Err(Violation::new("a checkpoint is final", details()));
        }
        if ts > 0 && self.base != Some(Base::Sent) && !self.has_new_rewrite(history) {
            return Err(Violation::new("only rewritten history resets a feed", details()));
        }

        for (_, replay) in self.keys.iter_mut().filter(|(key, _)| contains(key)) {
            replay.pending.retain(|event| event.ts < ts);
            replay.pending.push(Event { ts, commit_ts: None, value: None });
        }
        Ok(())
    }

    /// Checks that the events so far are complete up to `ts`, and that they add up to a snapshot.
    pub fn checkpoint(&mut self, history: &mut History, ts: u64) -> Verdict {
        if ts < self.checkpoint {
            let details = format!("checkpoint {ts} follows checkpoint {}", self.checkpoint);
            return Err(Violation::new("a checkpoint is final", details));
        }

        for (key, replay) in &mut self.keys {
            let known = history.key(key);
            if self.base == Some(Base::Known) {
                replay.values = known.values_at(self.checkpoint);
            }
            replay.check_complete(known, self.checkpoint, ts)?;
            replay.advance(known, ts)?;
            known.checkpoint = known.checkpoint.max(ts);
        }

        self.base = None;
        self.checkpoint = ts;
        Ok(())
    }

    /// Returns true if the last checkpoint may have missed a rewrite. One digest can cover all
    /// ranges of a feed, so a rewrite of any key justifies a reset of any other.
    fn has_new_rewrite(&self, history: &mut History) -> bool {
        self.keys.keys().any(|key| {
            let known = history.key(key);
            known.has_replaced || known.generation > known.generation_at(self.checkpoint)
        })
    }
}

impl KeyReplay {
    /// Checks that the commits and expiries in `(since, until]` were delivered, unless their versions
    /// are erased or hidden.
    fn check_complete(&self, known: &KeyHistory, since: u64, until: u64) -> Verdict {
        for version in known.versions.iter().filter(|version| version.is_permanent()) {
            let is_missing = |ts: &u64| {
                let is_event = |event: &Event| event.ts == *ts && event.commit_ts == Some(*ts);
                since < *ts
                    && *ts <= until
                    && !self.pending.iter().any(is_event)
                    && !known.versions.iter().any(|other| other.hides(version, *ts))
            };
            if let Some(ts) = version.expiry_ts().filter(is_missing) {
                let details = format!("expiry {ts} is missing at checkpoint {until}");
                return known.violation("a feed delivers every expiry", &details);
            }
            if let Some(ts) = Some(version.visible_ts).filter(is_missing) {
                let details = format!("commit {ts} is missing at checkpoint {until}");
                return known.violation("a feed delivers every version", &details);
            }
        }
        Ok(())
    }

    /// Applies the events up to `ts`, and compares the result with the history.
    fn advance(&mut self, known: &KeyHistory, ts: u64) -> Verdict {
        if let Some(event) = self.pending.iter().rfind(|event| event.ts <= ts) {
            self.values = BTreeSet::from([event.value.clone()]);
        }
        self.pending.retain(|event| event.ts > ts);

        let expected = known.values_at(ts);
        if self.values.is_disjoint(&expected) {
            let details = format!("checkpoint {ts} has {:?}, expected {expected:?}", self.values);
            return known.violation("a replay equals a snapshot", &details);
        }
        Ok(())
    }
}
