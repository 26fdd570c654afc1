//! Keeps leases safe while stores have different election timeouts.
//!
//! A follower *promises* to grant no vote for some time after it has heard from its leader. Three
//! rules make a lease rest only on promises that were really made:
//!
//! 1. Every message states its sender's promise. A separate announcement could be lost, or be
//!    overtaken by the responses of a restarted store.
//! 2. All leases of a store are shorter than the shortest promise that it has recently received.
//!    A duration per region would be longer in places, but only during a rolling change.
//! 3. A store persists its promise before it sends a message. After a restart with a shorter
//!    timeout, it takes no part in elections until the persisted promise has expired.

use std::collections::BTreeMap;

use engine::{Engine, WriteBatch};
use raft::{MessageBody as RaftBody, ReadMode};
use types::marks::{mutant, sometimes};

use crate::{
    StoreConfig,
    apply::Task,
    error::Result,
    message::MessageBody,
    state,
    store::{Context, Output},
};

/// The longest promise. It bounds the wait after an operator has corrected a huge election timeout.
pub(crate) const PROMISE_TICKS_MAX: u32 = 60;

/// How long a received promise limits leases. A longer duration also applies to running leases, so
/// each lease that rests on the short promise must first be too old for any duration.
const REMEMBER_TICKS: u64 = 2 * PROMISE_TICKS_MAX as u64;

/// The number of heartbeats that a follower with a shorter election timeout gets within it.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;

/// The promises of this store and of the stores that it hears from. All durations are in ticks.
#[derive(Debug)]
pub(crate) struct Promises {
    own: u32,
    /// The longer promise of the previous process, until it has expired.
    inherited: Option<u32>,
    /// The promises that are shorter than `own`, each with the tick at which it last arrived.
    shorter: BTreeMap<u32, u64>,
    configured_heartbeat: u32,
    configured_read_mode: ReadMode,
}

impl Promises {
    /// Loads the promise of the previous process. Persists the new one if it is longer.
    pub(crate) fn open(config: &StoreConfig, engine: &dyn Engine) -> Result<Promises> {
        assert!(config.core.pre_vote, "only a pre-vote lets the store hold back its candidates");
        let own = config.core.election_ticks.min(PROMISE_TICKS_MAX);
        let previous = state::promise_ticks(&*engine.snapshot()?)?;

        if own > previous {
            let mut batch = WriteBatch::new();
            state::put_promise_ticks(&mut batch, own);
            engine.write(batch)?;
            engine.sync()?;
        }

        Ok(Promises {
            own,
            inherited: (previous > own && !mutant!("restart_forgets_promise")).then_some(previous),
            shorter: BTreeMap::new(),
            configured_heartbeat: config.core.heartbeat_ticks,
            configured_read_mode: config.core.read_mode,
        })
    }

    /// Adds this store's promise to its outgoing messages.
    pub(crate) fn announce<A>(&self, outputs: &mut [Output<A>]) {
        for output in outputs {
            if let Output::Send(message) = output {
                message.promise_ticks = self.own;
            }
        }
    }

    /// Records the promise in a message. Call this before the message can renew a lease.
    pub(crate) fn observe<A>(&mut self, cx: &mut Context<A>, promise: u32) {
        if promise < self.own
            && !mutant!("lease_ignores_shorter_promise")
            && self.shorter.insert(promise, cx.ticks).is_none()
        {
            sometimes!("store: another store has a shorter election timeout");
            self.update_timing(cx);
        }
    }

    /// Returns whether the promise of the previous process still binds this store.
    pub(crate) fn has_inherited(&self) -> bool {
        self.inherited.is_some()
    }

    /// Returns whether a message could make a peer vote, also for itself, against the promise of the
    /// previous process. A leader that transfers its leadership has given up its lease.
    pub(crate) fn forbids(&self, body: &MessageBody) -> bool {
        let MessageBody::Raft { message, .. } = body else { return false };
        self.has_inherited()
            && matches!(
                message.body,
                RaftBody::PreVote { .. }
                    | RaftBody::PreVoteResponse { .. }
                    | RaftBody::Vote { transfer: false, .. }
            )
    }

    /// Expires the inherited promise and the received ones.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>) {
        if self.inherited.take_if(|promise| cx.ticks >= u64::from(*promise)).is_some() {
            sometimes!("store: promise of the previous process expires");
            cx.out.push(Output::Apply(Task::ShortenPromise { ticks: self.own }));
        }

        let count = self.shorter.len();
        self.shorter.retain(|_, received_at| cx.ticks < *received_at + REMEMBER_TICKS);
        if self.shorter.len() < count {
            self.update_timing(cx);
        }
    }

    /// Fits the leases and heartbeats of all current and future peers to the shortest promise.
    pub(crate) fn update_timing<A>(&self, cx: &mut Context<A>) {
        let mut read_mode = self.configured_read_mode;
        if let ReadMode::Lease { ticks, .. } = &mut read_mode {
            // A promise starts in the middle of a tick, so it may end one tick early.
            let shortest = *self.shorter.keys().next().unwrap_or(&self.own);
            *ticks = shortest.saturating_sub(1).min(*ticks);
            cx.out.push(Output::LeaseDuration { ticks: *ticks });
        }

        // A follower would campaign between two slow heartbeats. A promise of 0 reveals no timeout.
        let mut heartbeat = self.configured_heartbeat;
        if let Some(timeout) = self.shorter.keys().find(|promise| **promise > 0) {
            heartbeat = (timeout / HEARTBEATS_PER_TIMEOUT).clamp(1, heartbeat);
        }

        cx.config.core.heartbeat_ticks = heartbeat;
        cx.config.core.read_mode = read_mode;
        for peer in cx.peers.values_mut() {
            peer.node.set_timing(heartbeat, read_mode);
        }
    }
}
