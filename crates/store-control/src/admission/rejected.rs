//! Remembers rejected requests, so that the store recognizes their retries and their rollbacks.
//!
//! Only the order of the queue depends on this memory, so any entry may be lost.

use std::{collections::BTreeMap, time::Duration};

use types::TimeStamp;

use super::{Now, Work, work::OperationId};

/// The limits of a generation. Clients back off for up to 10 s.
const GENERATION: Duration = Duration::from_secs(10);
const GENERATION_LEN: usize = 1 << 15;

#[derive(Debug, Default)]
pub(super) struct Rejected {
    /// The current generation, and the previous one.
    generations: [BTreeMap<OperationId, Request>; 2],
    generation_end: Duration,
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) origin: TimeStamp,
    pub(super) is_secondary: bool,
}

impl Rejected {
    pub(super) fn remember(&mut self, now: Now, work: &Work) {
        if self.generations[0].len() >= GENERATION_LEN || now.monotonic >= self.generation_end {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.generation_end = now.monotonic + GENERATION;
        }
        let request = Request { origin: work.origin(now), is_secondary: work.is_secondary };
        self.generations[0].insert(work.operation_id(), request);
    }

    /// Returns and forgets the rejected request that `work` follows.
    pub(super) fn take(&mut self, work: &Work) -> Option<Request> {
        self.generations.iter_mut().find_map(|generation| generation.remove(&work.operation_id()))
    }
}
