//! Requests of transactions at a store: `storage` carries them out, in futures that are polled here.
//!
//! As in a process with threads, they are not the store's own steps: they look at views and snapshots, and what they want
//! of the store comes to it a little later.

use raftstore::store::{Input, RequestKind, Token};

use super::{Event, Hands, StoreProcess, read_delay};
use crate::store::command;

/// Requests of `storage` are named from here on; those of clients have smaller numbers.
pub(in crate::store) const FIRST_TOKEN: Token = Token(1 << 48);

impl StoreProcess {
    /// Whether a future was woken.
    pub(in crate::store) fn is_woken(&self) -> bool {
        self.futures.is_woken()
    }

    /// Polls what was woken. What `storage` wants of the store by that is on its way to it.
    pub(in crate::store) fn poll(&mut self, hands: &mut Hands<'_>) {
        self.futures.run();
        for mut input in self.driver.inputs() {
            if let Input::Request(request) = &mut input
                && let RequestKind::Write { command, .. } = &mut request.kind
            {
                *command = command::of_txn(command);
            }
            let delay = read_delay(hands);
            hands.after(delay, Event::Store(Box::new(input)).into());
        }
    }
}
