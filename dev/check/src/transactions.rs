//! Snapshot isolation: every transaction read one moment, took effect as a whole at another, and none was lost.
//!
//! Nobody has to be asked what was committed. A transaction changes only keys whose content it has read, and a content
//! says who wrote it. So what a key holds in the end names its writer, the writer names what it replaced, and so on back
//! to the beginning: that is the order of all changes of the key. What was acknowledged and is not in it is lost; of two
//! transactions that replaced the same content one is. What was never answered happened if it is in the order of all of its
//! keys.
//!
//! Between the changes lie the reads, each at its timestamp. Together they say when a transaction can have committed; one
//! for which no moment is left, or not the one that it was told, shows that somebody saw something else than his snapshot.

use std::{collections::BTreeMap, fmt, ops::Range};

use crate::Violation;

/// Names a key.
pub type Key = u32;

/// Names a transaction, and with it what it wrote.
pub type Writer = u64;

/// Who wrote what was there before the first transaction, which is nothing.
pub const NOBODY: Writer = 0;

/// How many transactions of a circle are named.
const NAMED_MAX: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Its commit was not sent, or not answered.
    Open,
    Committed(u64),
    Aborted,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    start_ts: u64,
    state: State,
    /// Its changes are those from here to those of the next one that was sent.
    first: usize,
    count: usize,
}

impl Entry {
    fn places(&self) -> Range<usize> {
        self.first..self.first + self.count
    }
}

/// The timestamps of the reads that saw a content.
#[derive(Clone, Copy, Debug)]
struct Seen {
    first: u64,
    last: u64,
}

impl Seen {
    const NEVER: Seen = Seen { first: u64::MAX, last: 0 };

    fn at(&mut self, ts: u64) {
        self.first = self.first.min(ts);
        self.last = self.last.max(ts);
    }
}

#[derive(Clone, Copy, Debug)]
struct Change {
    writer: Writer,
    key: Key,
    replaced: Writer,
    seen: Seen,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {} over {}", self.key, self.replaced)?;
        match self.seen {
            Seen { first: u64::MAX, .. } => Ok(()),
            Seen { first, last } => write!(f, " (seen at {first} to {last})"),
        }
    }
}

/// All transactions of a history, on keys that were empty before them.
#[derive(Clone, Debug, Default)]
pub struct Transactions {
    entries: Vec<Entry>,
    changes: Vec<Change>,
    /// Who saw keys before they were written.
    empty: BTreeMap<Key, Seen>,
    newest_commit: u64,
    /// What showed at once.
    anomalies: Vec<Violation>,
}

/// What the judge says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// Transactions that were committed, and of which something is gone.
    pub lost: Vec<Violation>,
    /// Everything else that snapshot isolation excludes.
    pub anomalies: Vec<Violation>,
}

impl Transactions {
    /// The largest timestamp at which a commit was acknowledged so far.
    pub fn newest_commit(&self) -> u64 {
        self.newest_commit
    }

    /// `ts` was asked for when `newest_commit` was acknowledged: who reads at it must see that.
    pub fn timestamp(&mut self, newest_commit: u64, ts: u64) {
        if ts < newest_commit {
            let details = format!("{ts} was given out after a commit at {newest_commit}");
            self.report("who begins later sees more", details);
        }
    }

    /// A transaction begins.
    pub fn begin(&mut self, start_ts: u64) -> Writer {
        self.entries.push(Entry { start_ts, state: State::Open, first: 0, count: 0 });
        self.entries.len() as Writer
    }

    /// `key` held what `found` wrote, to a read at `ts`.
    pub fn read(&mut self, ts: u64, key: Key, found: Writer) {
        if found == NOBODY {
            self.empty.entry(key).or_insert(Seen::NEVER).at(ts);
        } else if let Some(change) = self.change(found, key) {
            self.changes[change].seen.at(ts);
        } else {
            let details = format!("key {key} at {ts}: {found} has not written there");
            self.report("reads give written values", details);
        }
    }

    /// The commit of a transaction is about to be sent. `changes` are all its keys, each once, with what it has read there,
    /// and what nobody else may have replaced since.
    pub fn sent(&mut self, writer: Writer, changes: &[(Key, Writer)]) {
        let first = self.changes.len();
        let change = |(key, replaced): &(Key, Writer)| Change {
            writer,
            key: *key,
            replaced: *replaced,
            seen: Seen::NEVER,
        };
        self.changes.extend(changes.iter().map(change));
        let entry = self.entry_mut(writer);
        (entry.first, entry.count) = (first, changes.len());
    }

    /// It was committed at `commit_ts`, its client was told.
    pub fn committed(&mut self, writer: Writer, commit_ts: u64) {
        self.entry_mut(writer).state = State::Committed(commit_ts);
        self.newest_commit = self.newest_commit.max(commit_ts);
    }

    /// It is not committed and never will be, its client was told.
    pub fn aborted(&mut self, writer: Writer) {
        self.entry_mut(writer).state = State::Aborted;
    }

    /// Takes note of something that the caller sees: `property` did not hold.
    pub fn report(&mut self, property: &'static str, details: String) {
        self.anomalies.push(Violation::new(property, details));
    }

    /// What was wrong by itself so far.
    pub fn reported(&self) -> &[Violation] {
        &self.anomalies
    }

    /// Judges everything, when `last` is what a read at `ts`, after all others, found in every key that was ever written.
    pub fn judge(&mut self, ts: u64, last: &BTreeMap<Key, Writer>) -> Judgement {
        for (key, writer) in last {
            self.read(ts, *key, *writer);
        }
        let mut orders = Orders::new(self);
        for (key, writer) in last {
            orders.follow(*key, *writer);
        }
        orders.judge_transactions();
        orders.judge_moments();
        let Orders { lost, anomalies, .. } = orders;
        Judgement { lost, anomalies: [self.anomalies.clone(), anomalies].concat() }
    }

    /// The transactions that have changed something, in words.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let sent = self.entries.iter().zip(1..).filter(|(entry, _)| 0 < entry.count);
        sent.map(|(entry, writer): (&Entry, Writer)| {
            let changes = self.in_words(entry.places());
            format!("{writer} from {}, {:?}: {changes}", entry.start_ts, entry.state)
        })
    }

    fn in_words(&self, places: Range<usize>) -> String {
        let changes: Vec<String> = self.changes[places].iter().map(ToString::to_string).collect();
        changes.join(", ")
    }

    fn entry(&self, writer: Writer) -> Option<&Entry> {
        self.entries.get(usize::try_from(writer.checked_sub(1)?).ok()?)
    }

    fn entry_mut(&mut self, writer: Writer) -> &mut Entry {
        &mut self.entries[writer as usize - 1]
    }

    /// The place of what `writer` did to `key`.
    fn change(&self, writer: Writer, key: Key) -> Option<usize> {
        self.entry(writer)?.places().find(|place| self.changes[*place].key == key)
    }
}

/// The orders of the changes of all keys.
struct Orders<'a> {
    all: &'a Transactions,
    /// Which changes are in them,
    is_kept: Vec<bool>,
    /// and which came next.
    next: Vec<Option<usize>>,
    lost: Vec<Violation>,
    anomalies: Vec<Violation>,
}

impl<'a> Orders<'a> {
    fn new(all: &'a Transactions) -> Orders<'a> {
        let count = all.changes.len();
        Orders {
            all,
            is_kept: vec![false; count],
            next: vec![None; count],
            lost: Vec::new(),
            anomalies: Vec::new(),
        }
    }

    fn anomaly(&mut self, property: &'static str, details: String) {
        self.anomalies.push(Violation::new(property, details));
    }

    /// Goes back from what `key` holds in the end to the beginning.
    fn follow(&mut self, key: Key, last: Writer) {
        let mut next = None;
        let mut writer = last;
        while writer != NOBODY {
            // What was never written was reported by the read that found it.
            let Some(place) = self.all.change(writer, key) else { return };
            if std::mem::replace(&mut self.is_kept[place], true) {
                let details = format!("key {key}: {writer} replaced what came after it");
                return self.anomaly("transactions have an order", details);
            }
            self.next[place] = next;
            next = Some(place);
            writer = self.all.changes[place].replaced;
        }
    }

    /// Every transaction is there as its client was told, and as a whole.
    fn judge_transactions(&mut self) {
        for (entry, writer) in self.all.entries.iter().zip(1..) {
            let places = entry.places();
            let kept = places.clone().filter(|place| self.is_kept[*place]).count();
            let was_seen =
                places.clone().any(|place| self.all.changes[place].seen.first != u64::MAX);
            let gone = places.clone().find(|place| !self.is_kept[*place]);
            let what = |state: &str| format!("{writer} {state}: {}", self.all.in_words(places));
            match entry.state {
                State::Aborted if 0 < kept || was_seen => {
                    let details = what("was rolled back, and is there");
                    self.anomaly("what was rolled back never happens", details);
                }
                State::Aborted => {}
                State::Committed(at) if gone.is_some() => {
                    let details = what(&format!("was committed at {at}, and something is gone"));
                    self.lost.push(Violation::new("no committed transaction is lost", details));
                }
                State::Open if gone.is_some() && 0 < kept => {
                    let details = what("took effect in part");
                    self.anomaly("a transaction is atomic", details);
                }
                State::Open if gone.is_some() && was_seen => {
                    let details = what("was seen, and is gone");
                    self.lost.push(Violation::new("no committed transaction is lost", details));
                }
                State::Committed(_) | State::Open => {}
            }
        }
    }

    /// There is a moment for every commit: after all that came before it and all reads that did not see it, and not after
    /// those that did.
    fn judge_moments(&mut self) {
        let all = self.all;
        let count = all.entries.len();
        // How many changes before its own ones are not judged yet, and the earliest moment that they leave.
        let mut left = vec![0_u32; count];
        let mut earliest: Vec<u64> = all.entries.iter().map(|entry| entry.start_ts + 1).collect();
        let mut is_there = vec![false; count];
        for (change, _) in all.changes.iter().zip(&self.is_kept).filter(|(_, is_kept)| **is_kept) {
            let writer = change.writer as usize - 1;
            is_there[writer] = true;
            if change.replaced != NOBODY {
                left[writer] += 1;
            } else if let Some(seen) = all.empty.get(&change.key) {
                earliest[writer] = earliest[writer].max(seen.last + 1);
            }
        }
        let mut ready: Vec<usize> =
            (0..count).filter(|writer| is_there[*writer] && left[*writer] == 0).collect();
        while let Some(writer) = ready.pop() {
            is_there[writer] = false;
            let entry = &all.entries[writer];
            let places = entry.places();
            let latest = places.clone().map(|place| all.changes[place].seen.first).min();
            let latest = latest.unwrap_or(u64::MAX);
            let moment = match entry.state {
                State::Committed(at) => at,
                State::Open | State::Aborted => earliest[writer],
            };
            if moment < earliest[writer] || latest < moment {
                let details = format!(
                    "{} ({:?}) can't have committed before {} nor after {latest}: {}",
                    writer + 1,
                    entry.state,
                    earliest[writer],
                    all.in_words(places.clone())
                );
                self.anomaly("a read sees its snapshot", details);
            }
            for place in places {
                let Some(next) = self.next[place] else { continue };
                let follower = all.changes[next].writer as usize - 1;
                let seen = all.changes[place].seen.last;
                earliest[follower] = earliest[follower].max(moment.max(seen) + 1);
                left[follower] -= 1;
                if left[follower] == 0 {
                    ready.push(follower);
                }
            }
        }
        let circle: Vec<usize> = (1..=count).filter(|writer| is_there[writer - 1]).collect();
        if !circle.is_empty() {
            let some = &circle[..circle.len().min(NAMED_MAX)];
            let details = format!("{} are in a circle or behind it: {some:?}", circle.len());
            self.anomaly("transactions have an order", details);
        }
    }
}

#[cfg(test)]
mod tests;
