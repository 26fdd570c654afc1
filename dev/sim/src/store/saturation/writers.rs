//! The clients that saturate the disks. Each writes to a random region, and retries until it succeeds.

use std::time::Duration;

use raftstore::store::{Request, RequestKind, Token};
use runtime::Rng;
use store_control::admission::{Kind, Work};
use types::{Bytes, Peer, Region, RegionError};

use super::WRITE_BYTES;
use crate::{
    rng::{index, pick},
    store::{Action, command::Command, harness::Outcome, process::Event, txn, world::World},
    swarm::SECOND,
    world::Time,
};

/// The number of clients. Their writes take a healthy cluster about 0.7 s, so every leader has a queue.
pub(super) const WRITERS: usize = 16;

/// A client sends its write to another replica after this long.
const ATTEMPT_TIMEOUT: Time = 4 * SECOND;

/// The pause before a retry doubles between these limits.
const BACKOFF_MIN: Time = 10_000;
const BACKOFF_MAX: Time = SECOND / 2;

/// A write that has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) started_at: Time,
    pub(super) finished_at: Time,
    /// The index of the region in the key space.
    pub(super) region: usize,
}

/// The clients, and the record of what they have seen.
pub(super) struct Writers {
    rng: Rng,
    /// The key that the clients write in each region, and their shared route to it.
    routes: Vec<(Bytes, Option<(Region, Peer)>)>,
    writes: Vec<Write>,
    started: u64,
    pub(super) acknowledged: Vec<Acknowledged>,
}

/// The current write of one client.
struct Write {
    number: u64,
    region: usize,
    started_at: Time,
    /// The token and the start of the attempt in flight.
    attempt: Option<(Token, Time)>,
    failures: u32,
}

impl Writers {
    /// Starts clients that write `keys`, which have one region each.
    pub(super) fn start(world: &mut World, keys: Vec<Bytes>, rng: Rng) -> Writers {
        let routes = keys.into_iter().map(|key| (key, None)).collect();
        let mut writers =
            Writers { rng, routes, writes: Vec::new(), started: 0, acknowledged: Vec::new() };
        for writer in 0..WRITERS {
            let write = writers.new_write(world.now());
            writers.writes.push(write);
            writers.send(world, writer);
        }
        writers
    }

    /// Returns the start of the oldest write that has not succeeded.
    pub(super) fn oldest_start(&self) -> Time {
        self.writes.iter().map(|write| write.started_at).min().expect("there should be writers")
    }

    /// Sends the next attempt of a client's write.
    pub(super) fn send(&mut self, world: &mut World, writer: usize) {
        let write = &mut self.writes[writer];
        let (key, route) = &mut self.routes[write.region];
        *route = route.take().or_else(|| world.route(key));
        let Some((region, leader)) = route else { return self.back_off(world, writer) };

        let token = world.harness.token();
        write.attempt = Some((token, world.now()));
        let kind = RequestKind::Write {
            first: key.clone(),
            last: key.clone(),
            command: Command::Put(write.number).encode(key, WRITE_BYTES as usize),
            term: None,
            unlogged_locks: Vec::new(),
            is_urgent: false,
        };
        let store_id = leader.store_id;
        let request = Request { token, region_id: region.id, epoch: region.epoch, store_id, kind };
        let work = Work {
            region: region.id.0,
            operation: write.number,
            is_retry: write.failures > 0,
            bytes: WRITE_BYTES,
            timeout: Some(Duration::from_micros(ATTEMPT_TIMEOUT)),
            ..Work::new(txn::client(0), Kind::New, Duration::ZERO)
        };

        let machine = world.harness.machine_of(store_id).expect("no disk should be lost");
        let delay = world.harness.options.request_delay;
        world.schedule_input(delay, machine, Event::Write(Box::new((request, work))).into());
    }

    pub(super) fn on_response(&mut self, world: &mut World, token: Token, outcome: &Outcome) {
        let is_waiting = |write: &Write| write.attempt.is_some_and(|it| it.0 == token);
        let Some(writer) = self.writes.iter().position(is_waiting) else { return };
        let Write { started_at, region, .. } = self.writes[writer];

        let route = &mut self.routes[region].1;
        match outcome {
            Outcome::Written(_) => {
                let finished_at = world.now();
                self.acknowledged.push(Acknowledged { started_at, finished_at, region });
                self.writes[writer] = self.new_write(finished_at);
                return self.send(world, writer);
            }
            Outcome::Error(RegionError::ServerIsBusy { .. }) => {}
            Outcome::Error(RegionError::NotLeader { leader: Some(leader), .. }) => {
                *route = route.take().map(|(region, _)| (region, *leader));
            }
            _ => *route = None,
        }
        self.back_off(world, writer);
    }

    /// Abandons the attempts that have timed out.
    pub(super) fn check_timeouts(&mut self, world: &mut World) {
        for writer in 0..self.writes.len() {
            let Write { attempt, region, .. } = self.writes[writer];
            if attempt.is_some_and(|(_, sent_at)| world.now() > sent_at + ATTEMPT_TIMEOUT) {
                if let Some((region, leader)) = &mut self.routes[region].1 {
                    *leader = *pick(&mut self.rng, &region.peers);
                }
                self.back_off(world, writer);
            }
        }
    }

    fn back_off(&mut self, world: &mut World, writer: usize) {
        let write = &mut self.writes[writer];
        let backoff = BACKOFF_MIN.saturating_mul(2_u64.saturating_pow(write.failures));
        write.attempt = None;
        write.failures += 1;
        world.schedule(backoff.min(BACKOFF_MAX), Action::Write(writer));
    }

    fn new_write(&mut self, started_at: Time) -> Write {
        self.started += 1;
        let region = index(&mut self.rng, self.routes.len());
        Write { number: self.started, region, started_at, attempt: None, failures: 0 }
    }
}
