//! A simulated network that delays, drops, duplicates, reorders and blocks messages.
//!
//! Each directed link is independent. A partition may block only one direction, and one link may be
//! clogged while the others are fast. A message is lost if its link is blocked when it is sent or
//! when it arrives. Corruption is modelled as loss, because a real link's checksum would detect it.

use runtime::Rng;

use super::queue::Time;

/// The delay and fault model of the network.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkOptions {
    /// The minimum message delay, in microseconds.
    pub delay_min: u64,
    /// The mean additional delay in microseconds, which is exponentially distributed.
    pub delay_mean: u64,
    /// The probability that a message takes 20 times as long.
    pub slow: f64,
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message is delivered twice.
    pub duplicate: f64,
    /// The probability that a message is allowed to overtake earlier ones.
    pub reorder: f64,
}

impl NetworkOptions {
    /// Returns options for a network with delays but no faults.
    pub fn healthy(delay_min: u64, delay_mean: u64) -> NetworkOptions {
        NetworkOptions { delay_min, delay_mean, slow: 0.0, loss: 0.0, duplicate: 0.0, reorder: 0.0 }
    }
}

/// Network statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkCounters {
    /// The number of messages sent.
    pub sent: u64,
    /// The number of messages dropped at random.
    pub lost: u64,
    /// The number of messages dropped by a partition.
    pub blocked: u64,
    /// The number of messages duplicated.
    pub duplicated: u64,
}

/// Selects a machine's links by direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Both inbound and outbound links.
    Both,
    /// Inbound links only.
    In,
    /// Outbound links only.
    Out,
}

/// The directed links between all pairs of machines.
#[derive(Debug)]
pub struct Network {
    machines: usize,
    options: NetworkOptions,
    rng: Rng,
    links: Vec<Link>,
    /// Statistics for the run so far.
    pub counters: NetworkCounters,
}

#[derive(Clone, Debug, Default)]
struct Link {
    blocked: bool,
    /// The additional delay of every message.
    lag: Time,
    /// Messages sent on this link arrive no earlier than this time.
    clogged_until: Time,
    /// The arrival time of the last in-order message.
    last_arrival: Time,
}

impl Network {
    /// Creates a fully connected network.
    pub fn new(machines: usize, options: NetworkOptions, rng: Rng) -> Network {
        Network {
            machines,
            options,
            rng,
            links: vec![Link::default(); machines * machines],
            counters: NetworkCounters::default(),
        }
    }

    /// Replaces the probabilities and delays. Existing partitions remain in place.
    pub fn set_options(&mut self, options: NetworkOptions) {
        self.options = options;
    }

    /// Returns the arrival times of a message sent at `now`. The list is empty if the message is
    /// lost, and has two entries if the message is duplicated.
    pub fn send(&mut self, now: Time, from: usize, to: usize) -> Vec<Time> {
        self.counters.sent += 1;
        if self.links[self.link(from, to)].blocked {
            self.counters.blocked += 1;
            return Vec::new();
        }
        if self.rng.chance(self.options.loss) {
            self.counters.lost += 1;
            return Vec::new();
        }
        let mut times = vec![self.arrival(now, from, to)];
        if self.rng.chance(self.options.duplicate) {
            self.counters.duplicated += 1;
            times.push(self.arrival(now, from, to));
        }
        times
    }

    /// Returns true if an arriving message can be delivered. If the link is blocked, counts the
    /// message as blocked and returns false.
    pub fn try_deliver(&mut self, from: usize, to: usize) -> bool {
        let blocked = self.links[self.link(from, to)].blocked;
        self.counters.blocked += u64::from(blocked);
        !blocked
    }

    /// Blocks or unblocks the link from `from` to `to`.
    pub fn set_blocked(&mut self, from: usize, to: usize, blocked: bool) {
        let link = self.link(from, to);
        self.links[link].blocked = blocked;
    }

    /// Isolates a machine from all other machines in the given direction, or reconnects the
    /// machine.
    pub fn set_isolated(&mut self, machine: usize, side: Side, isolated: bool) {
        for other in (0..self.machines).filter(|&other| other != machine) {
            if side != Side::Out {
                self.set_blocked(other, machine, isolated);
            }
            if side != Side::In {
                self.set_blocked(machine, other, isolated);
            }
        }
    }

    /// Returns true if the link from `from` to `to` is blocked.
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.links[self.link(from, to)].blocked
    }

    /// Delays every message to and from `machine` by `lag`.
    pub fn set_lag(&mut self, machine: usize, lag: Time) {
        for other in (0..self.machines).filter(|&other| other != machine) {
            for link in [self.link(machine, other), self.link(other, machine)] {
                self.links[link].lag = lag;
            }
        }
    }

    /// Returns the additional delay of the link from `from` to `to`.
    pub fn lag(&self, from: usize, to: usize) -> Time {
        self.links[self.link(from, to)].lag
    }

    /// Unblocks and unclogs all links, and removes their lag.
    pub fn heal(&mut self) {
        for link in &mut self.links {
            link.blocked = false;
            link.lag = 0;
            link.clogged_until = 0;
        }
    }

    /// Delays all new messages on the link until `until`.
    pub fn clog(&mut self, from: usize, to: usize, until: Time) {
        let link = self.link(from, to);
        self.links[link].clogged_until = until;
    }

    /// Returns true if the link delays a message that is sent at `now`.
    pub fn is_clogged(&self, now: Time, from: usize, to: usize) -> bool {
        now < self.links[self.link(from, to)].clogged_until
    }

    fn arrival(&mut self, now: Time, from: usize, to: usize) -> Time {
        let options = &self.options;
        let mut delay = exponential(&mut self.rng, options.delay_mean);
        if self.rng.chance(options.slow) {
            delay = (delay + options.delay_min) * 20;
        }
        let in_order = !self.rng.chance(options.reorder);
        let index = self.link(from, to);
        let link = &mut self.links[index];
        let mut arrival = (now + self.options.delay_min + link.lag + delay).max(link.clogged_until);
        if in_order {
            arrival = arrival.max(link.last_arrival);
            link.last_arrival = arrival;
        }
        arrival
    }

    fn link(&self, from: usize, to: usize) -> usize {
        from * self.machines + to
    }
}

/// Samples an exponential distribution, capped at ten times its mean.
pub(crate) fn exponential(rng: &mut Rng, mean: u64) -> u64 {
    let sample = -(1.0 - rng.f64()).ln() * mean as f64;
    (sample as u64).min(mean.saturating_mul(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(change: impl FnOnce(&mut NetworkOptions)) -> Network {
        let mut options = NetworkOptions::healthy(100, 1000);
        change(&mut options);
        Network::new(3, options, Rng::new(5))
    }

    fn arrivals(network: &mut Network, count: u64) -> Vec<Time> {
        (0..count).flat_map(|now| network.send(now, 0, 1)).collect()
    }

    #[test]
    fn healthy_link_delivers_all_messages_in_order() {
        let times = arrivals(&mut network(|_| ()), 500);
        assert_eq!(times.len(), 500);
        assert!(times.is_sorted() && times[0] >= 100);
    }

    #[test]
    fn reordering_lets_messages_overtake() {
        assert!(!arrivals(&mut network(|options| options.reorder = 0.5), 500).is_sorted());
    }

    #[test]
    fn loss_and_duplication_match_configured_rates() {
        let lost = arrivals(&mut network(|options| options.loss = 0.3), 2000).len();
        let duplicated = arrivals(&mut network(|options| options.duplicate = 0.3), 2000).len();
        assert!((1300..1500).contains(&lost) && (2500..2700).contains(&duplicated));
    }

    #[test]
    fn blocked_link_is_one_way_and_drops_in_flight_messages() {
        let mut network = network(|_| ());
        network.set_blocked(0, 1, true);
        assert!(network.send(0, 0, 1).is_empty());
        assert_eq!(network.send(0, 1, 0).len(), 1);
        assert!(!network.try_deliver(0, 1) && network.try_deliver(1, 0));
        network.heal();
        assert!(network.try_deliver(0, 1));
        assert_eq!(network.counters.blocked, 2);
    }

    #[test]
    fn clogged_link_delays_messages() {
        let mut network = network(|_| ());
        network.clog(0, 1, 1_000_000);
        assert!(arrivals(&mut network, 5).iter().all(|time| *time >= 1_000_000));
    }
}
