//! Turns round-trip times into a verdict on a node's network. Stores and schedulers share this rule.
//!
//! A node's *latency* is its round trip to the nearest third of its peers. In a group of three or
//! five, those peers complete a quorum. Half would be too many: stores of one zone share no region,
//! so one slow zone can hold most peers of a healthy store. A node is *far* only relative to the
//! median node, so no node is far if all sites are far apart.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// A link counts with the fastest of this many samples. A busy CPU delays some probes, but a slow
/// network delays all of them.
const SAMPLES: usize = 8;

/// The number of samples that a link needs, so that one outlier cannot decide their median.
const SAMPLES_MIN: usize = 3;

/// A link without a sample for this long is broken rather than slow, and does not count.
pub const LINK_EXPIRY: Duration = Duration::from_secs(10);

/// A link without a sample for this long is forgotten, including its baseline.
const FORGET_AFTER: Duration = Duration::from_secs(60 * 60);

/// The smallest difference that matters. Stores measure in Raft ticks, by default of 100 ms.
const MARGIN: Duration = Duration::from_millis(200);

/// Sites on different continents differ by up to this factor.
const FAR_FACTOR: u32 = 3;

/// A node's round-trip time to the nearest third of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Latency {
    /// The round-trip time now.
    pub current: Duration,
    /// The best lasting round-trip time to the same peers since the node started.
    pub baseline: Duration,
}

impl Latency {
    /// Creates a latency from milliseconds.
    pub fn from_millis(current: u64, baseline: u64) -> Latency {
        Latency {
            current: Duration::from_millis(current),
            baseline: Duration::from_millis(baseline),
        }
    }

    /// Returns whether the node is far, given the latencies of all nodes including this one.
    pub fn is_far(self, all: impl Iterator<Item = Latency>) -> bool {
        let Some(median) = quantile(2, all.map(|latency| latency.current)) else { return false };
        self.current >= median.saturating_mul(FAR_FACTOR).saturating_add(MARGIN)
    }

    /// Returns whether the network has been faster. This tells a fault from a distant site.
    pub fn has_risen(self) -> bool {
        self.current >= self.baseline.saturating_add(MARGIN)
    }
}

/// The recent round trips from one node to its peers.
#[derive(Debug, Default)]
pub struct RoundTrips {
    links: BTreeMap<u64, Link>,
}

#[derive(Debug, Default)]
struct Link {
    samples: VecDeque<Duration>,
    sampled_at: Duration,
    /// The lowest median of the samples. A single sample can be too low, because a paused store
    /// misses ticks.
    baseline: Option<Duration>,
}

impl RoundTrips {
    /// Records a round trip. Call this method about once a second for each peer that responds.
    pub fn record(&mut self, now: Duration, peer: u64, round_trip: Duration) {
        if !self.links.contains_key(&peer) {
            self.links.retain(|_, link| now < link.sampled_at + FORGET_AFTER);
        }

        let link = self.links.entry(peer).or_default();
        link.sampled_at = now;
        link.samples.push_front(round_trip);
        link.samples.truncate(SAMPLES);
        if link.samples.len() >= SAMPLES_MIN {
            let median = quantile(2, link.samples.iter().copied());
            link.baseline = link.baseline.into_iter().chain(median).min();
        }
    }

    /// Returns the node's latency, or `None` if no peer has responded lately.
    pub fn latency(&self, now: Duration) -> Option<Latency> {
        let counts = |link: &&Link| link.baseline.is_some() && now < link.sampled_at + LINK_EXPIRY;
        let links = || self.links.values().filter(counts);
        Some(Latency {
            current: quantile(3, links().filter_map(|link| link.samples.iter().copied().min()))?,
            baseline: quantile(3, links().filter_map(|link| link.baseline))?,
        })
    }
}

/// Returns the longest time in the shortest of `parts` equal parts.
fn quantile(parts: usize, times: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / parts).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_rises_only_if_all_probes_to_most_peers_are_slow() {
        let latency = |round_trip_ms: fn(u64, u64) -> u64| {
            let mut trips = RoundTrips::default();
            for second in 0..30 {
                for peer in [1, 2, 3] {
                    let round_trip = Duration::from_millis(round_trip_ms(second, peer));
                    trips.record(Duration::from_secs(second), peer, round_trip);
                }
            }
            assert_eq!(trips.latency(Duration::from_secs(40)), None);
            let latency = trips.latency(Duration::from_secs(30)).unwrap();
            (latency.current.as_millis(), latency.has_risen())
        };

        assert_eq!(latency(|second, _| if second < 10 { 1 } else { 400 }), (400, true));
        assert_eq!(latency(|_, peer| if peer == 1 { 1 } else { 400 }), (1, false));
        assert_eq!(latency(|second, _| if second % 8 == 0 { 1 } else { 900 }), (1, false));
        assert_eq!(latency(|second, _| if second == 10 { 0 } else { 400 }), (400, false));
    }
}
