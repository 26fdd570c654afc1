//! Divides the rate of each resource group among the clients that use it. This is a core: the
//! caller passes the time.
//!
//! Each client has its own token bucket, and refills it at the rate that it was last given. Clients
//! therefore keep working without a leader, and a new leader needs no state. The division is
//! max-min fair: a client that needs less than an equal part leaves the rest to the others.
//!
//! A client learns its new share only with its next request. A group can thus exceed its rate for
//! a few seconds after demand has shifted, or after a failover.

use std::{collections::BTreeMap, time::Duration};

use types::Bytes;

/// How long a client keeps its share without a request. Idle clients send one every 20 seconds.
const EXPIRY: Duration = Duration::from_secs(30);

/// The maximum number of tracked clients per group. With 4,096 groups they take about 64 MiB.
const CLIENTS_MAX: usize = 256;

/// A client claims this multiple of its demand. A throttled client cannot consume more than its
/// share, so its demand alone would never show that it needs more.
const HEADROOM: f64 = 2.0;

/// The fraction of an equal part that an idle client claims, so that its next query can start.
const IDLE_CLAIM: f64 = 0.1;

/// The parameters of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Bucket {
    /// The tokens that are added per second.
    pub(super) rate: f64,
    /// The maximum number of unused tokens.
    pub(super) capacity: f64,
}

/// The recent demand of each client, by group key and client ID.
#[derive(Debug, Default)]
pub(super) struct Shares {
    groups: BTreeMap<Bytes, BTreeMap<u64, Demand>>,
    next_sweep: Duration,
}

#[derive(Debug)]
struct Demand {
    rate: f64,
    expires_at: Duration,
}

impl Shares {
    /// Records that `client` needs `demand` tokens per second, and returns its part of the group's
    /// bucket `total`. A demand that is negative or NaN counts as 0.
    pub(super) fn request(
        &mut self,
        now: Duration,
        group: &Bytes,
        total: Bucket,
        client: u64,
        demand: f64,
    ) -> Bucket {
        if now >= self.next_sweep {
            self.next_sweep = now + EXPIRY;
            self.groups.retain(|_, clients| clients.values().any(|known| now < known.expires_at));
        }
        let clients = self.groups.entry(group.clone()).or_default();
        clients.retain(|&id, known| id != client && now < known.expires_at);

        let equal_part = 1.0 / (clients.len() + 1) as f64;
        let claim = |rate: f64| (HEADROOM * rate / total.rate).max(IDLE_CLAIM * equal_part);
        let others = clients.values().map(|known| claim(known.rate));
        let part = fair_part(claim(demand), others.collect());
        if clients.len() < CLIENTS_MAX {
            clients.insert(client, Demand { rate: demand, expires_at: now + EXPIRY });
        }
        Bucket { rate: part * total.rate, capacity: part.max(equal_part) * total.capacity }
    }
}

/// Returns the part that the claim `own` gets if it competes with `claims`. All are fractions of
/// the whole. If every claim can be met, the remainder is divided equally.
fn fair_part(own: f64, mut claims: Vec<f64>) -> f64 {
    claims.push(own);
    claims.sort_unstable_by(f64::total_cmp);
    let mut remainder = 1.0;
    for (met, &claim) in claims.iter().enumerate() {
        let level = remainder / (claims.len() - met) as f64;
        if level <= claim {
            return own.min(level);
        }
        remainder -= claim;
    }
    own + remainder / claims.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOTAL: Bucket = Bucket { rate: 1200.0, capacity: 600.0 };

    /// Returns the rounded rate and capacity that a client gets.
    fn request(shares: &mut Shares, now_s: u64, client: u64, demand: f64) -> (f64, f64) {
        let share = shares.request(Duration::from_secs(now_s), &"g".into(), TOTAL, client, demand);
        (share.rate.round(), share.capacity.round())
    }

    /// Returns the rates of clients that all know of each other.
    fn rates<const N: usize>(demands: [f64; N]) -> [f64; N] {
        let mut shares = Shares::default();
        let mut round = || std::array::from_fn(|i| request(&mut shares, 0, i as u64, demands[i]).0);
        round();
        round()
    }

    #[test]
    fn shares_are_fair_and_add_up_to_the_rate() {
        assert_eq!(rates([0.0]), [1200.0]);
        assert_eq!(rates([1e9]), [1200.0]);
        assert_eq!(rates([0.0, 0.0]), [600.0, 600.0]);
        assert_eq!(rates([500.0, 1e9, 700.0]), [400.0, 400.0, 400.0]);
        assert_eq!(rates([100.0, 1e9, 700.0]), [200.0, 500.0, 500.0]);
        assert_eq!(rates([100.0, 300.0]), [400.0, 800.0]);
        assert_eq!(rates([0.0, 1e9]), [60.0, 1140.0]);
        assert_eq!(rates([f64::NAN, -5.0, f64::INFINITY]), [40.0, 40.0, 1120.0]);
    }

    #[test]
    fn throttled_client_reaches_an_equal_part() {
        let mut shares = Shares::default();
        request(&mut shares, 0, 1, 1e9);
        let mut rate = 0.0;
        let rates = [(); 6].map(|()| {
            rate = request(&mut shares, 0, 2, rate).0;
            rate
        });
        assert_eq!(rates, [60.0, 120.0, 240.0, 480.0, 600.0, 600.0]);
    }

    #[test]
    fn clients_and_groups_without_requests_expire() {
        let mut shares = Shares::default();
        assert_eq!(shares.request(Duration::ZERO, &"other".into(), TOTAL, 3, 1e9), TOTAL);
        assert_eq!(request(&mut shares, 0, 1, 1e9), (1200.0, 600.0));
        assert_eq!(request(&mut shares, 29, 2, 1e9), (600.0, 300.0));
        assert_eq!(request(&mut shares, 30, 2, 1e9), (1200.0, 600.0));
        assert_eq!(Vec::from_iter(shares.groups.keys()), ["g"]);
    }

    #[test]
    fn clients_above_the_limit_get_a_share_but_are_not_tracked() {
        let mut shares = Shares::default();
        let last = (0..1000).map(|client| request(&mut shares, 0, client, 1e9)).last();
        assert_eq!(last, Some((5.0, 2.0)));
        assert_eq!(shares.groups[&b"g"[..]].len(), CLIENTS_MAX);
    }
}
