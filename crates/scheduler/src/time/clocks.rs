//! Compares the wall clocks of the cluster's machines, and chooses the reference clock of the TSO.
//!
//! Stores and members report their clocks. Each machine has one vote, and TSO time changes course
//! only if a majority of all registered machines is on the same side of it. It steps forward, but
//! slews backward. Without a majority it follows the monotonic clock.
//!
//! A delayed report makes a clock look slow, but never fast. Delays therefore cannot cause a forward
//! step, which is the only change that cannot be undone.

use std::{collections::BTreeMap, time::Duration};

use types::{StoreId, limits::TSO_WINDOW, marks::mutant};

use super::tso::{CLOCK_TOLERANCE, TimeSample, is_plausible, millis, wall};
use crate::{Now, Scheduler, StoreState, rules::host};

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
    /// The last two readings of each node, oldest first. `None` if its version reports no clock.
    readings: BTreeMap<ClockSource, Option<[TimeSample; 2]>>,
    /// Whether a majority has agreed with the local clock. Until then, TSO time may have started
    /// too low, and catches up without waiting for [`STEP_DELAY`].
    is_confirmed: bool,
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
}

impl Scheduler {
    /// Records a node's wall clock in Unix milliseconds. A node of an older version reports `None`,
    /// and has no vote. Followers may call this too. Ignores unknown nodes.
    pub fn report_clock(&mut self, now: Now, source: ClockSource, clock_ms: Option<u64>) {
        let is_known = match source {
            ClockSource::Member(id) => self.members().contains_key(&id),
            ClockSource::Store(id) => self.cluster.stores.contains_key(&id),
        };
        if !is_known {
            return;
        }

        let readings = self.clocks.readings.entry(source).or_default();
        *readings = clock_ms.map(|ms| {
            let new = TimeSample { monotonic: now.monotonic, time: Duration::from_millis(ms) };
            [readings.map_or(new, |[_, last]| last), new]
        });
    }

    /// Starts to compare clocks. A new leader calls this with its own address.
    pub fn start_clock_comparison(&mut self, now: Now, address: &str) {
        address.clone_into(&mut self.clocks.local_address);
        self.review_clocks(now);
    }

    /// Returns how many milliseconds new timestamps are ahead of the machines' clocks, or `None` if
    /// no majority agrees on the time.
    pub fn timestamp_offset_ms(&self, now: Now) -> Option<i64> {
        let offset_ms = difference_ms(self.oracle.next_physical(now), self.oracle.reference(now));
        self.clocks.has_majority.then_some(offset_ms)
    }

    /// Returns the address of each reporting node, and how many milliseconds its clock is ahead of
    /// the reference clock.
    pub fn clock_offsets_ms(&self, now: Now) -> BTreeMap<String, i64> {
        let reference = self.oracle.reference(now);
        let offsets = self.node_clocks(now).into_iter().filter_map(|(address, clock)| {
            let since = self.clocks.slow_since.get(address).copied().unwrap_or(now.monotonic);
            let may_be_delayed =
                clock? + TSO_WINDOW < reference && now.monotonic < since + SLOW_REPORT_DELAY;
            (!may_be_delayed).then_some((address.to_owned(), difference_ms(clock?, reference)))
        });
        offsets.collect()
    }

    /// Returns whether two of three sources agree on the time: the local clock, the previous
    /// leader's TSO time, and a majority of the machines.
    pub(crate) fn knows_the_time(&self, now: Now) -> bool {
        let survey = self.survey(now);
        let reached = self.oracle.reached(now);
        reached.abs_diff(wall(now)) <= CLOCK_TOLERANCE
            || survey.supports(reached, CLOCK_TOLERANCE)
            || survey.supports(wall(now), CLOCK_TOLERANCE)
    }

    pub(crate) fn tick_clocks(&mut self, now: Now) {
        if now.monotonic >= self.clocks.next_review {
            self.review_clocks(now);
        }
    }

    /// Chooses the TSO time for this leader's first timestamp.
    pub(crate) fn start_tso_time(&mut self, now: Now) {
        self.review_clocks(now);
        self.safe_points.reset_clock();

        // An outage looks the same as a clock step during a restart, so GC must discount both.
        let time = self.oracle.reference(now);
        if millis(time) > self.oracle.window_end_ms() && is_plausible(time) {
            self.record_time_step(self.oracle.reached(now), time);
        }
    }

    /// Updates the reference clock, and steps TSO time if a step is due.
    pub(crate) fn review_clocks(&mut self, now: Now) {
        self.clocks.next_review = now.monotonic + REVIEW_INTERVAL;
        let survey = self.survey(now);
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
        self.clocks.has_majority = survey.supports(reference, TSO_WINDOW);
        self.track_slow_clocks(now, reference);

        if is_started && reference > reached + CLOCK_TOLERANCE && is_plausible(reference) {
            let since = *self.clocks.behind_since.get_or_insert(now.monotonic);
            let is_due = !self.clocks.is_confirmed || now.monotonic >= since + STEP_DELAY;
            if is_due && !mutant!("timestamps_never_step") {
                self.step_tso_time(now);
                self.clocks.behind_since = None;
            }
        } else {
            self.clocks.behind_since = None;
        }

        let was_confirmed = is_started && self.clocks.is_confirmed;
        self.clocks.is_confirmed = was_confirmed || survey.supports(wall(now), CLOCK_TOLERANCE);
    }

    fn track_slow_clocks(&mut self, now: Now, reference: Duration) {
        let mut slow_since = BTreeMap::new();
        for (address, clock) in self.node_clocks(now) {
            if clock.is_some_and(|clock| clock + TSO_WINDOW < reference) {
                let since = self.clocks.slow_since.get(address).copied();
                slow_since.insert(address.to_owned(), since.unwrap_or(now.monotonic));
            }
        }
        self.clocks.slow_since = slow_since;
    }

    fn survey(&self, now: Now) -> Survey {
        let mut machines = BTreeMap::<&str, Vec<Duration>>::new();
        for (address, clock) in self.node_clocks(now) {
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

    /// Returns the address of each node that has a vote, with its clock if that is known.
    fn node_clocks(&self, now: Now) -> Vec<(&str, Option<Duration>)> {
        let members = self.members().values();
        let members = members.map(|member| (ClockSource::Member(member.id), &member.address));
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        let stores = stores.map(|store| (ClockSource::Store(store.id), &store.address));

        let mut nodes = vec![(self.clocks.local_address.as_str(), Some(wall(now)))];
        for (source, address) in members.chain(stores) {
            let readings: &[TimeSample] = match self.clocks.readings.get(&source) {
                Some(None) => continue,
                Some(Some(readings)) => readings,
                None => &[],
            };
            // The higher reading is the one that was delayed less.
            let valid = readings.iter().filter(|read| now.monotonic < read.monotonic + READING_TTL);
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
