//! Change feeds in the cluster simulation. The stores and the client's state machine are production
//! code, and [`check::feed`] is the checker.
//!
//! | file | purpose |
//! |---|---|
//! | `consumer.rs` | Drives a feed, checks its events, and pauses or restarts it. |
//! | `transport.rs` | Carries polls to the stores. |
//! | `recorder.rs` | Builds the committed history from the entries that replicas apply. |
//! | `scratch.rs` | Deletes keys and rewrites their history, which the other workloads cannot bear. |

mod consumer;
mod recorder;
pub(super) mod scratch;
mod transport;

use std::{cell::Cell, rc::Rc};

use types::{Bytes, KeyMode, TimeStamp};

use self::{consumer::Consumer, scratch::Writer};
pub(in crate::store) use self::{
    recorder::FeedRecorder,
    transport::{FeedCall, serve_feed},
};
use super::Txns;
use crate::store::{clients, world::World};

/// The number of consumers in a run.
const CONSUMERS: usize = 2;

/// The settings of a run with change feeds.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct FeedWorkload {
    pub(in crate::store) key_mode: KeyMode,
    /// The probability that a write of scratch keys is an ingest or a range deletion.
    pub(in crate::store) rewrite_probability: f64,
    /// Whether keys expire. Scratch keys then get deadlines, and consumers track only a few.
    pub(in crate::store) has_deadlines: bool,
}

/// The progress of a consumer.
#[derive(Debug, Default)]
pub(super) struct Progress {
    checkpoint: Cell<TimeStamp>,
    /// The timestamp that the checkpoint must pass. It is set once the faults have ended.
    goal: Cell<Option<TimeStamp>>,
}

impl Txns {
    /// Starts the consumers and the writer of scratch keys, if the run has feeds.
    pub(super) fn start_feeds(&mut self, world: &World) {
        let Some(workload) = self.options.feed else { return };
        let writer = self.scratch_writer(world, workload);
        self.futures.spawn(self.clients, Box::pin(writer.run()));

        for _ in 0..CONSUMERS {
            let consumer = Consumer {
                client: Rc::new(self.client(world).without_crashes()),
                key_mode: workload.key_mode,
                has_deadlines: workload.has_deadlines,
                keys: self.written_keys(workload.key_mode),
                recorder: world.harness.feed_recorder.clone(),
                barriers: Rc::clone(&self.barriers),
                progress: Rc::default(),
            };
            self.feeds.push(Rc::clone(&consumer.progress));
            self.futures.spawn(self.clients, Box::pin(consumer.run()));
        }
    }

    /// Requires each feed to pass the current time. A region may hold only scratch keys, so those
    /// must accept a write too.
    pub(super) fn require_feed_progress(&mut self, world: &World) {
        let Some(workload) = self.options.feed else { return };
        for progress in &self.feeds {
            progress.goal.set(Some(world.harness.checker.latest_timestamp()));
        }

        for key in scratch::keys(&self.keys) {
            let writer = self.scratch_writer(world, workload);
            let outstanding_keys = Rc::clone(&self.outstanding_keys);
            outstanding_keys.borrow_mut().insert(key.clone());
            let body = Box::pin(async move {
                writer.touch_until_success(&key).await;
                outstanding_keys.borrow_mut().remove(&key);
            });
            self.futures.spawn(self.clients, body);
        }
    }

    /// Describes a feed that has not caught up since the last call to `require_progress`.
    pub(in crate::store) fn lagging_feed(&self) -> Option<String> {
        self.feeds.iter().find_map(|progress| {
            let checkpoint = progress.checkpoint.get();
            let goal = progress.goal.get().filter(|goal| checkpoint <= *goal)?;
            Some(format!("a feed's checkpoint is {checkpoint}, and must pass {goal}"))
        })
    }

    fn scratch_writer(&mut self, world: &World, workload: FeedWorkload) -> Writer {
        let client = Rc::new(self.client(world).without_crashes());
        Writer { client, keys: scratch::keys(&self.keys), workload }
    }

    /// Returns all keys that a feed can report, in order.
    fn written_keys(&self, key_mode: KeyMode) -> Vec<Bytes> {
        let scratch = scratch::keys(&self.keys);
        let mut keys: Vec<Bytes> = match key_mode {
            KeyMode::Txn => {
                [scratch, self.keys.all(), self.keys.of_jobs(self.options.jobs)].concat()
            }
            KeyMode::Raw => {
                let names = (0..self.options.keys).map(clients::name);
                names.chain(scratch.into_iter().map(scratch::raw_key)).collect()
            }
        };
        keys.sort_unstable();
        keys
    }
}
