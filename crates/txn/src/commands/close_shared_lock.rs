//! The CloseSharedLock command. The executor runs it before an exclusive request waits for a shared
//! lock, so that the request waits only for the current holders.

use engine::Snapshot;
use types::Bytes;

use super::{Command, Outcome};
use crate::{Concurrency, changes::Changes, error::Result, layout::Key, reader::Reader};

/// Stops a shared lock from admitting new holders, until its last holder has released it. The
/// command does nothing if the key has no shared lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CloseSharedLock {
    /// The user key.
    pub key: Bytes,
}

impl Command for CloseSharedLock {
    type Response = ();

    fn keys(&self) -> Vec<Bytes> {
        vec![self.key.clone()]
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<()>> {
        let key = Key::new(self.key.clone());
        let mut changes = Changes::new();
        if let Some(mut lock) = Reader::new(snapshot).load_lock(&key)?
            && let Some(sharing) = &mut lock.sharing
            && !sharing.is_closed
        {
            sharing.is_closed = true;
            changes.put_lock(&key, &lock);
        }
        Ok(Outcome::new(changes, ()))
    }
}
