//! The context of an envelope, which binds the envelope to its place.

use ring::digest::{SHA256, digest};

/// The kind of file that holds an envelope. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileKind {
    /// A `KEYS` file.
    Keys = 1,
    /// A segment of the Raft log.
    RaftLog = 2,
    /// An SST.
    Sst = 3,
    /// A manifest, a stage or the scrub position of the engine.
    EngineMetadata = 4,
    /// The snapshot or the log of a scheduler.
    Scheduler = 5,
    /// A received region snapshot.
    Snapshot = 6,
    /// A file in a backup repository.
    Backup = 7,
    /// A temporary file.
    Temporary = 8,
}

/// The place of an envelope. It is authenticated and not stored, so an envelope that is moved to
/// another place cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    pub(crate) kind: FileKind,
    pub(crate) place: [u8; 32],
}

impl Context {
    /// Identifies a place by up to four numbers.
    pub fn numbered<const N: usize>(kind: FileKind, numbers: [u64; N]) -> Context {
        const { assert!(N <= 4) };
        let mut place = [0; 32];
        for (field, number) in place.as_chunks_mut().0.iter_mut().zip(numbers) {
            *field = number.to_be_bytes();
        }
        Context { kind, place }
    }

    /// Identifies a place by a name.
    pub fn named(kind: FileKind, name: &str) -> Context {
        let mut place = [0; 32];
        place.copy_from_slice(digest(&SHA256, name.as_bytes()).as_ref());
        Context { kind, place }
    }
}
