//! Compares the wall clocks of the cluster's machines, and chooses the reference clock of the TSO.
//!
//! Stores and members report their clocks. Each machine has one vote, and TSO time changes course
//! only if a majority of all registered machines is on the same side of it. It steps forward, but
//! slews backward. Without a majority it follows the monotonic clock.
//!
//! A delayed report makes a clock look slow, but never fast. Delays therefore cannot cause a forward
//! step, which is the only change that cannot be undone.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use types::{StoreId, limits::TSO_WINDOW, marks::mutant, timestamp::ClusterTime};

use super::{
    Time,
    tso::{CLOCK_TOLERANCE, TimeSample, is_plausible, millis, wall},
};
use crate::{
    Member, Now, StoreState,
    member::Members,
    rules::host,
    stores::{KnownStore, Stores},
};

/// How long a reading stays valid. Nodes report at least once per second.
const READING_TTL: Duration = Duration::from_secs(10);

/// The time between comparisons. Each one visits all nodes.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// How long a majority must stay ahead before TSO time follows, so that a glitch moves nothing.
const STEP_DELAY: Duration = Duration::from_secs(20);

/// How long a clock must look slow before it is reported, so that a delayed message blames no node.
const SLOW_REPORT_DELAY: Duration = Duration::from_secs(5);

/// The longest outage that a new leader believes without a majority. After a longer one, timestamps
/// lag until a majority reports. An error of this size is slewed away in 100 minutes.
const UNCONFIRMED_GAP_MAX: Duration = Duration::from_secs(600);

/// A node that reports its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ClockSource {
    /// The scheduler member with this ID.
    Member(u64),
    /// A store.
    Store(StoreId),
}

/// The state of the clock comparison. It is not persisted.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// This member's address. A standalone scheduler has no member record.
    local_address: String,
    /// The last two readings of each node, oldest first.
    readings: BTreeMap<ClockSource, [TimeSample; 2]>,
    /// Whether a majority has agreed with the local clock. Until then, TSO time may have started
    /// too low, and catches up without waiting for [`STEP_DELAY`].
    is_confirmed: bool,
    /// The reference clock at the last review. A later step of the local clock does not move it.
    reviewed: Option<TimeSample>,
    /// Whether a majority was close to the reference clock at the last review.
    has_majority: bool,
    /// Since when a majority has been ahead of TSO time.
    behind_since: Option<Duration>,
    /// Since when each slow clock has been behind the reference clock, by address.
    slow_since: BTreeMap<String, Duration>,
    next_review: Duration,
}

/// The clocks of the machines at one instant.
struct Survey {
    /// The clock of each machine that has reported, in ascending order.
    clocks: Vec<Duration>,
    /// The size of a majority of all machines.
    quorum: usize,
}

impl Survey {
    /// Returns whether a majority is within `tolerance` of `time`.
    fn supports(&self, time: Duration, tolerance: Duration) -> bool {
        self.clocks.iter().filter(|clock| clock.abs_diff(time) <= tolerance).count() >= self.quorum
    }

    /// Returns `reference` if two machines are close to it, or the only one that has reported.
    /// Otherwise, returns a time that has certainly passed. The reference may then be one wrong
    /// clock, or TSO time that a recovery has moved ahead by minutes.
    fn expiry_time(&self, reference: Duration) -> Duration {
        let close = self.clocks.iter().filter(|clock| clock.abs_diff(reference) <= TSO_WINDOW);
        if close.count() >= self.clocks.len().clamp(1, 2) {
            return reference;
        }
        // No store's clock agrees with the result, so no store computes a deadline from it.
        let earliest = self.clocks.iter().copied().fold(reference, Duration::min);
        earliest.saturating_sub(UNCONFIRMED_GAP_MAX)
    }
}

/// The members and stores of the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Nodes<'a> {
    members: &'a BTreeMap<u64, Member>,
    pub(super) stores: &'a BTreeMap<StoreId, KnownStore>,
}

impl<'a> Nodes<'a> {
    pub(crate) fn new(members: &'a Members, stores: &'a Stores) -> Nodes<'a> {
        Nodes { members: members.all(), stores: stores.all() }
    }
}

impl Time {
    /// Records a node's wall clock in Unix milliseconds.
    pub(crate) fn report_clock(
        &mut self,
        nodes: Nodes<'_>,
        now: Now,
        source: ClockSource,
        clock_ms: u64,
    ) {
        let is_known = match source {
            ClockSource::Member(id) => nodes.members.contains_key(&id),
            ClockSource::Store(id) => nodes.stores.contains_key(&id),
        };
        if !is_known {
            return;
        }

        let new = TimeSample { monotonic: now.monotonic, time: Duration::from_millis(clock_ms) };
        let readings = self.clocks.readings.entry(source).or_insert([new; 2]);
        *readings = [readings[1], new];
    }

    /// Returns how many milliseconds new timestamps are ahead of the machines' clocks, or `None` if
    /// no majority agrees on the time.
    pub(crate) fn timestamp_offset_ms(&self, now: Now) -> Option<i64> {
        let offset_ms = difference_ms(self.oracle.next_physical(now), self.oracle.reference(now));
        self.clocks.has_majority.then_some(offset_ms)
    }

    /// Returns the reference clock, or TSO time if that is behind.
    pub(crate) fn cluster_time(&self, now: Now) -> ClusterTime {
        let reached = self.oracle.reached(now);
        let reference = self.clocks.reviewed.map_or(reached, |sample| sample.at(now));
        // TSO time jumps to the reference clock with this leader's first timestamp.
        let time = if self.oracle.is_started() { reference.min(reached) } else { reference };
        let is_confirmed = self.clocks.has_majority && reference <= time + TSO_WINDOW;
        ClusterTime { unix_ms: millis(time), is_confirmed }
    }

    /// Returns the address of each reporting node, and how many milliseconds its clock is ahead of
    /// the reference clock.
    pub(crate) fn clock_offsets_ms(&self, nodes: Nodes<'_>, now: Now) -> BTreeMap<String, i64> {
        let reference = self.oracle.reference(now);
        let offsets = self.node_clocks(nodes, now).into_iter().filter_map(|(address, clock)| {
            let since = self.clocks.slow_since.get(address).copied().unwrap_or(now.monotonic);
            let may_be_delayed =
                clock? + TSO_WINDOW < reference && now.monotonic < since + SLOW_REPORT_DELAY;
            (!may_be_delayed).then_some((address.to_owned(), difference_ms(clock?, reference)))
        });
        offsets.collect()
    }

    /// Returns whether two of three sources agree on the time: the local clock, the previous
    /// leader's TSO time, and a majority of the machines.
    pub(super) fn knows_the_time(&self, nodes: Nodes<'_>, now: Now) -> bool {
        let survey = self.survey(nodes, now);
        let reached = self.oracle.reached(now);
        reached.abs_diff(wall(now)) <= CLOCK_TOLERANCE
            || survey.supports(reached, CLOCK_TOLERANCE)
            || survey.supports(wall(now), CLOCK_TOLERANCE)
    }

    /// Returns whether the first timestamp of a new cluster must wait for more clocks. No earlier
    /// timestamp could expose a wrong one, and a start in the future cannot be undone.
    pub(crate) fn awaits_first_majority(&self, nodes: Nodes<'_>, now: Now) -> bool {
        if self.oracle.window_end_ms() > 0 || self.clocks.has_majority {
            return false;
        }

        // Only tinykv's stores report a clock. After a restart of the scheduler, they may not have yet.
        let stores = nodes.stores.values().map(|known| &known.store);
        let stores =
            stores.filter(|store| store.binary().is_some() && store.state != StoreState::Tombstone);
        // No member leads before its voters have reported, so a leader without any report is alone.
        let members = nodes.members.values().filter(|_| !self.clocks.readings.is_empty());
        let members = members.map(|member| &member.address);
        let mut expected = members.chain(stores.map(|store| &store.address));

        let clocks = self.node_clocks(nodes, now).into_iter();
        let reported: BTreeSet<&str> =
            clocks.filter_map(|(address, clock)| clock.map(|_| host(address))).collect();
        expected.any(|address| !reported.contains(host(address)))
    }

    pub(crate) fn set_local_address(&mut self, address: &str) {
        address.clone_into(&mut self.clocks.local_address);
    }

    pub(crate) fn is_review_due(&self, now: Now) -> bool {
        now.monotonic >= self.clocks.next_review
    }

    /// Returns the time that this leader's first timestamp skips. An outage looks the same as a
    /// clock step during a restart, so GC must discount both.
    pub(crate) fn startup_gap(&self, now: Now) -> Option<Range<Duration>> {
        assert!(!self.oracle.is_started(), "this leader has already allocated a timestamp");
        let gap = self.lag(now);
        (millis(gap.end) > self.oracle.window_end_ms() && is_plausible(gap.end)).then_some(gap)
    }

    /// Returns the span from TSO time to the reference clock.
    pub(crate) fn lag(&self, now: Now) -> Range<Duration> {
        self.oracle.reached(now)..self.oracle.reference(now)
    }

    /// Steps TSO time to the reference clock. The caller must have recorded the [`lag`](Time::lag).
    pub(crate) fn step(&mut self, now: Now) {
        assert!(self.clocks.behind_since.is_some(), "no majority is ahead of TSO time");
        self.oracle.step(now);
        self.clocks.behind_since = None;
    }

    /// Updates the reference clock. Returns whether TSO time must [`step`](Time::step).
    pub(crate) fn review_clocks(&mut self, nodes: Nodes<'_>, now: Now) -> bool {
        self.clocks.next_review = now.monotonic + REVIEW_INTERVAL;
        let survey = self.survey(nodes, now);
        let reached = self.oracle.reached(now);
        let is_started = self.oracle.is_started();

        let reference = if mutant!("leader_trusts_its_own_clock") {
            wall(now)
        } else if survey.clocks.len() >= survey.quorum {
            vote(&survey.clocks, survey.quorum, reached)
        } else {
            // The wrong clocks may be most of those that have reported, so all must be ahead.
            let guess = vote(&survey.clocks, survey.clocks.len(), reached);
            let is_credible = reached.is_zero() || guess <= reached + UNCONFIRMED_GAP_MAX;
            if !is_started && is_credible { guess } else { reached }
        };
        self.oracle.set_reference(now, reference);
        let time = survey.expiry_time(self.oracle.reference(now));
        self.clocks.reviewed = Some(TimeSample { monotonic: now.monotonic, time });
        self.clocks.has_majority = survey.supports(reference, TSO_WINDOW);
        self.track_slow_clocks(nodes, now, reference);

        let was_confirmed = is_started && self.clocks.is_confirmed;
        self.clocks.is_confirmed = was_confirmed || survey.supports(wall(now), CLOCK_TOLERANCE);

        if !(is_started && reference > reached + CLOCK_TOLERANCE && is_plausible(reference)) {
            self.clocks.behind_since = None;
            return false;
        }
        let since = *self.clocks.behind_since.get_or_insert(now.monotonic);
        let is_due = !was_confirmed || now.monotonic >= since + STEP_DELAY;
        is_due && !mutant!("timestamps_never_step")
    }

    fn track_slow_clocks(&mut self, nodes: Nodes<'_>, now: Now, reference: Duration) {
        let mut slow_since = BTreeMap::new();
        for (address, clock) in self.node_clocks(nodes, now) {
            if clock.is_some_and(|clock| clock + TSO_WINDOW < reference) {
                let since = self.clocks.slow_since.get(address).copied();
                slow_since.insert(address.to_owned(), since.unwrap_or(now.monotonic));
            }
        }
        self.clocks.slow_since = slow_since;
    }

    fn survey(&self, nodes: Nodes<'_>, now: Now) -> Survey {
        let mut machines = BTreeMap::<&str, Vec<Duration>>::new();
        for (address, clock) in self.node_clocks(nodes, now) {
            machines.entry(host(address)).or_default().extend(clock);
        }

        // The nodes of one machine differ if a report was delayed or predates a clock step.
        let reached = self.oracle.reached(now);
        let mut clocks = Vec::new();
        for nodes in machines.values_mut().filter(|nodes| !nodes.is_empty()) {
            nodes.sort_unstable();
            clocks.push(vote(nodes, majority(nodes.len()), reached));
        }
        clocks.sort_unstable();
        Survey { clocks, quorum: majority(machines.len()) }
    }

    /// Returns the address of each node, with its clock if that is known.
    fn node_clocks<'a>(&'a self, nodes: Nodes<'a>, now: Now) -> Vec<(&'a str, Option<Duration>)> {
        let members = nodes.members.values();
        let members = members.map(|member| (ClockSource::Member(member.id), &member.address));
        let stores = nodes.stores.values().map(|known| &known.store);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        let stores = stores.map(|store| (ClockSource::Store(store.id), &store.address));

        let mut nodes = vec![(self.clocks.local_address.as_str(), Some(wall(now)))];
        for (source, address) in members.chain(stores) {
            let readings = self.clocks.readings.get(&source).into_iter().flatten();
            // The higher reading is the one that was delayed less.
            let valid = readings.filter(|read| now.monotonic < read.monotonic + READING_TTL);
            nodes.push((address.as_str(), valid.map(|read| read.at(now)).max()));
        }
        nodes
    }
}

fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// Moves `time` until no `quorum` of the sorted `clocks` is on one side of it.
fn vote(clocks: &[Duration], quorum: usize, time: Duration) -> Duration {
    time.clamp(clocks[clocks.len() - quorum], clocks[quorum - 1])
}

fn difference_ms(time: Duration, base: Duration) -> i64 {
    let distance_ms = i64::try_from(time.abs_diff(base).as_millis()).unwrap_or(i64::MAX);
    if time < base { -distance_ms } else { distance_ms }
}
