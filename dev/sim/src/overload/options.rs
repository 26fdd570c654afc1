//! The cluster and the workload of one seed.

use std::{net::SocketAddr, ops::Range};

use runtime::Rng;
use store_control::admission::Caller;

use crate::{rng::pick, runner::Settings, swarm::SECOND, world::Time};

/// The time at which the disks of some seeds become slow.
const SLOWDOWN: Time = 2 * SECOND;

/// The time at which the surge starts.
const SURGE_START: Time = 6 * SECOND;

/// How long the clients keep running after the surge.
const AFTERMATH: Time = 18 * SECOND;

/// A kind of client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The application that causes the surge. It gives up at its timeout.
    Heavy,
    /// A caller on the heavy application's connections that never gives up.
    Persistent,
    /// Another process on the same host, with few requests.
    Light,
    /// An import.
    Background,
}

impl Role {
    pub(super) const ALL: [Role; 4] =
        [Role::Heavy, Role::Persistent, Role::Light, Role::Background];

    /// Returns the address of one of the role's connections.
    pub(super) fn address(self, connection: u16) -> SocketAddr {
        match self {
            Role::Heavy | Role::Persistent => ([10, 0, 0, 1], 1000 + connection).into(),
            Role::Light => ([10, 0, 0, 1], 2000 + connection).into(),
            Role::Background => ([10, 0, 0, 2], 1000 + connection).into(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Options {
    pub(super) stores: usize,
    /// The CPU time of a write on its leader. Each of two followers needs half as much.
    pub(super) cost: Time,
    /// The number of keys in a heavy operation.
    pub(super) width: usize,
    pub(super) has_transactions: bool,
    /// The client of the heavy application. A native one tells the stores its timeout.
    pub(super) caller: Caller,
    pub(super) surge: Range<Time>,
    /// The offered load relative to the capacity, outside the surge and in it.
    normal_load: f64,
    surge_load: f64,
    round_trip: Time,
    /// The fsync latency from [`SLOWDOWN`] on.
    late_fsync: Time,
}

impl Options {
    pub(super) fn sample(rng: &mut Rng, settings: Settings) -> Options {
        Options {
            stores: settings.machines.unwrap_or(*pick(rng, &[3, 3, 5])),
            cost: rng.range(500..1000),
            width: *pick(rng, &[1, 2, 10, 10]),
            has_transactions: rng.chance(0.5),
            caller: *pick(rng, &[Caller::Native, Caller::Tikv, Caller::FailFast]),
            surge: SURGE_START..SURGE_START + settings.chaos,
            normal_load: 0.3 + 0.4 * rng.f64(),
            surge_load: 1.5 + 1.5 * rng.f64(),
            round_trip: *pick(rng, &[200, 200, 20_000, 200_000]),
            late_fsync: *pick(rng, &[500, 500, 10_000, 150_000]),
        }
    }

    /// A transaction of one key commits in one phase, and needs no rollback.
    pub(super) fn has_two_phases(&self) -> bool {
        self.has_transactions && self.width > 1
    }

    /// Returns the share of the capacity that failed operations leave in the surge. The rollbacks of
    /// primaries cannot be delayed. Retries without a stated timeout can take a third of the rest.
    pub(super) fn usable_share(&self) -> f64 {
        // A failed transaction costs one write, and a twentieth of a write for each rejection.
        let width = self.width as f64;
        let failed = if self.has_two_phases() { self.surge_load } else { 0.0 };
        let rest = 1.0 - failed * (1.0 + width / 20.0) / (2.0 * width);
        if self.caller == Caller::Tikv { rest * 2.0 / 3.0 } else { rest }
    }

    /// Returns the heavy operations per second that would use all CPU time.
    pub(super) fn capacity(&self) -> f64 {
        let writes = self.width * if self.has_two_phases() { 2 } else { 1 };
        (self.stores as u64 * SECOND) as f64 / (2 * self.cost * writes as u64) as f64
    }

    /// Returns the operations per second that `role` starts.
    pub(super) fn rate(&self, role: Role, now: Time) -> f64 {
        match role {
            Role::Heavy if self.surge.contains(&now) => self.surge_load * self.capacity(),
            Role::Heavy => self.normal_load * self.capacity(),
            Role::Persistent | Role::Light | Role::Background => 5.0,
        }
    }

    pub(super) fn fsync(&self, now: Time) -> Time {
        if now < SLOWDOWN { 500 } else { self.late_fsync }
    }

    /// Returns the time that a write spends without using a CPU.
    pub(super) fn latency(&self, now: Time) -> Time {
        self.round_trip + self.fsync(now)
    }

    /// Returns the timeout of a heavy operation.
    pub(super) fn timeout(&self) -> Time {
        SECOND + 4 * self.latency(SLOWDOWN)
    }

    /// Returns the time at which the clients start no more operations.
    pub(super) fn end(&self) -> Time {
        self.surge.end + AFTERMATH
    }
}
