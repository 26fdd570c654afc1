//! Keeps the applier from waiting for the disk.
//!
//! A few commands read before they write, such as a compare-and-swap. If such a read misses the
//! caches, the applier defers the region's remaining entries, and continues with other regions. The
//! driver meanwhile reads what the deferred commands need.

use engine::{Engine, Snapshot};
use types::Bytes;

use super::{Applier, StateMachine};
use crate::command::Payload;

/// The reads of deferred commands. The driver runs them on another thread, and then passes
/// [`Task::Prefetched`](super::Task::Prefetched) to the applier.
#[derive(Debug)]
pub struct Prefetch {
    commands: Vec<Bytes>,
    touch: fn(&Bytes, &dyn Snapshot) -> engine::Result<()>,
}

impl Prefetch {
    /// Brings the commands' data into the engine's caches. The applier meets any error again.
    pub fn run(self, engine: &dyn Engine) -> engine::Result<()> {
        let snapshot = engine.snapshot()?;
        let touch = |command: &Bytes| (self.touch)(command, &*snapshot);
        engine::prefetch(&self.commands, touch);

        // The parallel reads omit large values.
        self.commands.iter().try_for_each(touch)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Returns the next prefetch, if entries need one and none is in flight.
    pub fn take_prefetch(&mut self) -> Option<Prefetch> {
        let entries = self.deferred.start_prefetch()?;
        let commands =
            entries.iter().filter_map(|entry| Some(entry.slice_ref(Payload::command_of(entry)?)));
        Some(Prefetch { commands: commands.collect(), touch: M::touch })
    }
}
