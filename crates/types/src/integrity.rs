//! The guard that every decision to delete a replica must pass.
//!
//! Raft's quorum rules protect a region's log, but not its data, because a corrupt replica still
//! votes. docs/internals/sick-stores.md lists the paths that delete a replica.

/// What is known about the data of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Integrity {
    /// The replica's store cannot read some of the data.
    Corrupt,
    /// There is no current report, or the replica may not have all of the data yet.
    Unknown,
    /// The replica has the data, and its store knows of no corruption.
    Intact,
}

/// Returns whether a region that has the replicas `all` may keep only the replicas `kept`.
///
/// While any replica is corrupt, an intact one must remain. Without an intact replica, even a
/// corrupt one is needed, because it may hold the keys that the others have lost.
pub fn may_keep_only(
    all: impl IntoIterator<Item = Integrity>,
    kept: impl IntoIterator<Item = Integrity>,
) -> bool {
    all.into_iter().all(|replica| replica != Integrity::Corrupt)
        || kept.into_iter().any(|replica| replica == Integrity::Intact)
}
