//! Polls the futures in which `storage` executes transactional requests on a store.
//!
//! As in the multi-threaded server, these futures run outside the store core. They read the
//! published region views and engine snapshots, and their requests reach the store core after a
//! short delay.

use raftstore::store::Token;

use super::{Event, ProcessContext, StoreProcess, read_delay, stop_on_error};

/// The first token used for requests from `storage`. Client requests use lower tokens.
pub(in crate::store) const FIRST_TOKEN: Token = Token(1 << 48);

impl StoreProcess {
    /// Returns true if any future was woken.
    pub(in crate::store) fn is_woken(&self) -> bool {
        self.futures.is_woken()
    }

    /// Polls the woken futures and forwards the resulting `storage` requests to the store.
    pub(in crate::store) fn poll(&mut self, context: &mut ProcessContext<'_>) {
        self.futures.run();
        self.forward_writes(context);
        for input in self.driver.inputs() {
            let delay = read_delay(context);
            context.after(delay, Event::Store(Box::new(input)).into());
        }
        stop_on_error(Ok(()), context);
    }
}
