//! The states of a peer between its creation and its destruction.

use crate::snapshot::Descriptor;

/// The lifecycle state of a peer.
#[derive(Debug)]
pub(crate) enum Lifecycle {
    /// A Raft message created the peer. It can vote, but it has no range, members or data until a
    /// snapshot arrives.
    Uninitialized,
    /// A snapshot is replacing the peer's data. The peer serves no reads until the installation
    /// finishes.
    Installing { snapshot: Box<Descriptor>, was_initialized: bool },
    /// The peer is a member of its region and has the region's data.
    Active,
    /// The peer has applied its own removal. A removed leader keeps running until it steps down, so
    /// that the followers learn that the removal is committed. `snapshot` is set if a snapshot
    /// installation is still in progress.
    Removed { snapshot: Option<Box<Descriptor>> },
}

impl Lifecycle {
    /// Returns whether the peer knows its region's range and members.
    pub(crate) fn is_initialized(&self) -> bool {
        !matches!(self, Self::Uninitialized | Self::Installing { was_initialized: false, .. })
    }

    /// Returns whether the peer has no data and is not installing any.
    pub(crate) fn is_uninitialized(&self) -> bool {
        matches!(self, Self::Uninitialized)
    }

    pub(crate) fn is_active(&self) -> bool {
        matches!(self, Self::Active)
    }

    pub(crate) fn is_removed(&self) -> bool {
        matches!(self, Self::Removed { .. })
    }

    /// Returns the snapshot that the peer is installing, if any.
    pub(crate) fn installing(&self) -> Option<&Descriptor> {
        match self {
            Self::Installing { snapshot, .. } => Some(snapshot),
            Self::Removed { snapshot } => snapshot.as_deref(),
            Self::Uninitialized | Self::Active => None,
        }
    }

    pub(crate) fn start_install(&mut self, snapshot: Box<Descriptor>) {
        *self = match self {
            Self::Removed { .. } => Self::Removed { snapshot: Some(snapshot) },
            _ => Self::Installing { snapshot, was_initialized: self.is_initialized() },
        };
    }

    pub(crate) fn finish_install(&mut self) {
        *self = if self.is_removed() { Self::Removed { snapshot: None } } else { Self::Active };
    }

    pub(crate) fn mark_removed(&mut self) {
        *self = Self::Removed { snapshot: self.installing().cloned().map(Box::new) };
    }
}
