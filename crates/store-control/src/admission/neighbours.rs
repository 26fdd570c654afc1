//! Detects light clients beside heavy ones.
//!
//! A light client skips the queue, but still waits for the writes in flight. A smaller window
//! shortens that wait. It also costs throughput, so the store uses it only while a client benefits.

use std::{collections::BTreeMap, time::Duration};

use super::{Client, Kind, Work};

/// The period after which clients are compared, and their costs are halved.
const PERIOD: Duration = Duration::from_millis(500);

/// A connection is light if the heaviest one costs this many times as much.
const LIGHT_RATIO: u64 = 16;

/// The requests per period that light clients must send together. Probes and idle TiDBs send fewer.
const LIGHT_REQUESTS_MIN: u64 = 10;

/// How long light clients count as present after they were seen.
const PRESENCE: Duration = Duration::from_secs(2);

/// The number of connections that are compared.
const CLIENTS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Neighbours {
    usage: BTreeMap<Client, Usage>,
    /// The highest cost of a light client, or 0 if no client is heavy.
    light_cost_max: u64,
    period_end: Duration,
    present_until: Duration,
}

#[derive(Debug, Default)]
struct Usage {
    cost: u64,
    /// The number of first attempts in this period.
    requests: u64,
}

impl Neighbours {
    pub(super) fn count(&mut self, work: &Work) {
        if self.usage.len() < CLIENTS_MAX || self.usage.contains_key(&work.client) {
            let usage = self.usage.entry(work.client).or_default();
            usage.cost += work.cost;
            usage.requests += u64::from(work.kind == Kind::New);
        }
    }

    pub(super) fn tick(&mut self, now: Duration) {
        if now < self.period_end {
            return;
        }
        self.period_end = now + PERIOD;

        let heaviest = self.usage.values().map(|usage| usage.cost).max().unwrap_or(0);
        self.light_cost_max = heaviest / LIGHT_RATIO;
        let light = || self.usage.values().filter(|usage| usage.cost <= self.light_cost_max);
        let light_cost: u64 = light().map(|usage| usage.cost).sum();
        let light_requests: u64 = light().map(|usage| usage.requests).sum();

        // Many light connections together are a heavy load.
        if light_cost > heaviest {
            self.light_cost_max = 0;
        } else if light_requests >= LIGHT_REQUESTS_MIN {
            self.present_until = now + PRESENCE;
        }

        self.usage.retain(|_, usage| {
            *usage = Usage { cost: usage.cost / 2, requests: 0 };
            usage.cost > 0
        });
    }

    pub(super) fn is_light(&self, work: &Work) -> bool {
        let usage = self.usage.get(&work.client).filter(|_| work.kind != Kind::Background);
        usage.is_some_and(|usage| usage.cost <= self.light_cost_max)
    }

    pub(super) fn are_present(&self, now: Duration) -> bool {
        now < self.present_until
    }
}
