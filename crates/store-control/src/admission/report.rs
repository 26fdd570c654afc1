//! Tells operators about lasting overload, and about the clients that cause it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use super::Client;

/// Overload is sustained if it occurred in `SUSTAINED_SECONDS` of the last `RECENT_SECONDS`.
const SUSTAINED_SECONDS: usize = 5;
const RECENT_SECONDS: u64 = 10;

/// The number of clients whose demand is counted, and the number that a report names.
const CLIENTS_MAX: usize = 1024;
const NAMED_CLIENTS_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Report {
    /// The latest seconds that had a rejection or a standing queue, oldest first.
    seconds: VecDeque<u64>,
    /// The demand of each client, over all connections of its host. It halves every second.
    demand: BTreeMap<Client, Demand>,
    demand_second: u64,
}

#[derive(Debug, Default)]
struct Demand {
    cost: u64,
    /// The port of a heavy connection, which identifies the process. A majority vote elects it.
    port: u16,
    votes: u64,
}

impl Report {
    /// Counts work that had to wait.
    pub(super) fn on_demand(&mut self, now: Duration, client: &Client, cost: u64) {
        if now.as_secs() > self.demand_second {
            let halvings = (now.as_secs() - self.demand_second).min(63);
            self.demand_second = now.as_secs();
            self.demand.retain(|_, demand| {
                demand.cost >>= halvings;
                demand.votes >>= halvings;
                demand.cost > 0
            });
        }

        let mut host = *client;
        host.addr.set_port(0);
        let is_worker = host.addr.ip().is_unspecified();
        if is_worker || (self.demand.len() >= CLIENTS_MAX && !self.demand.contains_key(&host)) {
            return;
        }

        let demand = self.demand.entry(host).or_default();
        demand.cost += cost;
        if demand.port == client.addr.port() || demand.votes == 0 {
            demand.port = client.addr.port();
            demand.votes += cost;
        } else {
            demand.votes = demand.votes.saturating_sub(cost);
        }
    }

    pub(super) fn on_overload(&mut self, now: Duration) {
        if self.seconds.back().is_none_or(|last| now.as_secs() > *last) {
            self.seconds.push_back(now.as_secs());
        }
        if self.seconds.len() > SUSTAINED_SECONDS {
            self.seconds.pop_front();
        }
    }

    pub(super) fn is_sustained(&self, now: Duration) -> bool {
        self.seconds.len() == SUSTAINED_SECONDS && now.as_secs() < self.seconds[0] + RECENT_SECONDS
    }

    pub(super) fn heaviest_host(&self) -> Option<IpAddr> {
        let (client, _) = self.demand.iter().min_by_key(|(_, demand)| Reverse(demand.cost))?;
        Some(client.addr.ip().to_canonical())
    }

    /// Describes the clients with the most demand, heaviest first.
    pub(super) fn heaviest_clients(&self) -> Vec<String> {
        let total: u64 = self.demand.values().map(|demand| demand.cost).sum();
        let mut clients: Vec<_> = self.demand.iter().collect();
        clients.sort_by_key(|(_, demand)| Reverse(demand.cost));

        let describe = |(&(mut client), demand): (&Client, &Demand)| {
            client.addr.set_port(demand.port);
            format!("{client} ({}%)", 100 * demand.cost / total.max(1))
        };
        clients.into_iter().take(NAMED_CLIENTS_MAX).map(describe).collect()
    }
}
