//! The state machine of the etcd API.

use types::codec::{DecodeError, Reader, Writer};

use crate::{Now, Scheduler};

/// A change to the keys or leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {}

impl Change {
    pub(crate) fn encode_into(&self, _: &mut Writer) {
        match *self {}
    }

    pub(crate) fn decode(_: &mut Reader<'_>) -> Result<Change, DecodeError> {
        Err(DecodeError::NewerKind("a record"))
    }
}

/// The keys and leases.
#[derive(Debug, Default)]
pub(crate) struct Etcd {}

impl Etcd {
    pub(crate) fn apply(&mut self, change: &Change) -> Result<(), String> {
        match *change {}
    }

    pub(crate) fn snapshot(&self) -> Vec<Change> {
        Vec::new()
    }

    pub(crate) fn become_leader(&mut self) {}

    /// Returns the keys that start with `prefix`, with their values.
    #[allow(dead_code)]
    pub(crate) fn with_prefix<'a>(
        &'a self,
        _prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        std::iter::empty()
    }
}

impl Scheduler {
    pub(crate) fn tick_etcd(&mut self, _: Now) {}
}
