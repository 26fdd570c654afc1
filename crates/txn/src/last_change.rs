//! A pointer to a key's latest put or delete, which lets readers skip long runs of lock and
//! rollback records.

use types::{
    TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

/// A pointer to the latest put or delete of a key. It is stored in locks and write records that do
/// not change the key's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastChange {
    /// The latest change was not looked up.
    #[default]
    Unknown,
    /// The key had no put or delete.
    None,
    /// The latest put or delete has this commit timestamp.
    At(TimeStamp),
}

impl LastChange {
    /// Encodes a tag byte, followed by the timestamp for [`LastChange::At`].
    pub(crate) fn write(self, out: &mut Writer) {
        match self {
            LastChange::Unknown => out.u8(0),
            LastChange::None => out.u8(1),
            LastChange::At(ts) => out.u8(2).u64(ts.0),
        };
    }

    /// Returns the number of bytes that [`write`](LastChange::write) produces.
    pub(crate) fn encoded_len(self) -> usize {
        match self {
            LastChange::Unknown | LastChange::None => 1,
            LastChange::At(_) => 9,
        }
    }

    /// Decodes a value that was encoded by [`write`](LastChange::write).
    #[inline(always)]
    pub(crate) fn read(from: &mut Reader<'_>) -> Result<LastChange, DecodeError> {
        match from.u8()? {
            0 => Ok(LastChange::Unknown),
            1 => Ok(LastChange::None),
            2 => Ok(LastChange::At(TimeStamp(from.u64()?))),
            _ => Err(DecodeError::Invalid("last_change tag")),
        }
    }
}
