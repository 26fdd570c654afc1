//! The persistent state of a region that takes part in a merge. `admin/merge.rs` describes the
//! protocol.

use engine::{ColumnFamily, Snapshot, WriteBatch};
use types::{
    Region, RegionId,
    codec::{DecodeError, Reader, Writer},
};

use crate::state::{self, MERGE_STATE, get_region, meta_key, put_region};

const TARGET: u8 = 1;
const SEALED: u8 = 2;

/// Identifies one attempt to merge two regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeId {
    /// The left region, which survives the merge.
    pub target: RegionId,
    /// The index of the `Begin` entry in the target's log.
    pub index: u64,
}

/// The point in the source's log at which a merge takes over the source's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergePoint {
    /// The merge.
    pub id: MergeId,
    /// The index of the last source entry whose writes the merge includes.
    pub last: u64,
}

/// A region's role in a pending merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeState {
    /// The region waits to absorb its right neighbour. It serves reads and writes, but rejects
    /// splits, conf changes and other merges.
    Target {
        /// The right neighbour, at the only epoch at which it can be sealed.
        source: Region,
        /// The index of the `Begin` entry in this region's log.
        index: u64,
    },
    /// The region serves nothing, and its left neighbour will absorb it.
    Sealed(MergePoint),
}

impl MergePoint {
    pub(crate) fn encode(&self, writer: &mut Writer) {
        writer.u64(self.id.target.0).u64(self.id.index).u64(self.last);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<MergePoint, DecodeError> {
        let id = MergeId { target: RegionId(reader.u64()?), index: reader.u64()? };
        Ok(MergePoint { id, last: reader.u64()? })
    }
}

impl MergeState {
    /// Returns the region that this region waits to absorb, if any.
    pub fn source(&self) -> Option<&Region> {
        match self {
            MergeState::Target { source, .. } => Some(source),
            MergeState::Sealed(_) => None,
        }
    }

    /// Returns whether the region is the sealed source of a merge.
    pub fn is_sealed(&self) -> bool {
        matches!(self, MergeState::Sealed(_))
    }

    pub(crate) fn encode(&self, writer: &mut Writer) {
        match self {
            MergeState::Target { source, index } => {
                put_region(writer.u8(TARGET).u64(*index), source)
            }
            MergeState::Sealed(point) => point.encode(writer.u8(SEALED)),
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<MergeState, DecodeError> {
        match reader.u8()? {
            TARGET => Ok(MergeState::Target { index: reader.u64()?, source: get_region(reader)? }),
            SEALED => MergePoint::decode(reader).map(MergeState::Sealed),
            _ => Err(DecodeError::NewerKind("a merge state")),
        }
    }

    /// Reads a region's merge state. Returns `None` if the region takes part in no merge.
    pub fn load(
        snapshot: &dyn Snapshot,
        region: RegionId,
    ) -> Result<Option<MergeState>, engine::Error> {
        state::read(snapshot, &meta_key(region, MERGE_STATE), |bytes| {
            let mut reader = state::payload(bytes)?;
            let merge = MergeState::decode(&mut reader)?;
            reader.finish().map(|()| merge)
        })
    }

    /// Writes a region's merge state to `batch`, or deletes the state if `merge` is `None`.
    pub(crate) fn save(batch: &mut WriteBatch, region: RegionId, merge: Option<&MergeState>) {
        let key = meta_key(region, MERGE_STATE);
        let Some(merge) = merge else { return batch.delete(ColumnFamily::Meta, key) };
        let mut writer = Writer::new();
        merge.encode(&mut writer);
        batch.put(ColumnFamily::Meta, key, state::record(&writer.finish()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(merge: &MergeState) -> Vec<u8> {
        let mut writer = Writer::new();
        merge.encode(&mut writer);
        writer.finish()
    }

    #[test]
    fn merge_states_match_golden_bytes() {
        let id = MergeId { target: RegionId(7), index: 8 };
        let sealed = MergeState::Sealed(MergePoint { id, last: 9 });
        let words = |words: &[u64]| words.iter().flat_map(|word| word.to_be_bytes()).collect();
        assert_eq!(encoded(&sealed), [vec![2], words(&[7, 8, 9])].concat());
        let source = Region { id: RegionId(3), ..Region::default() };
        let target = MergeState::Target { source, index: 8 };
        // The index, then the region: its ID, two empty keys, the epoch and no peers.
        assert_eq!(encoded(&target), [vec![1], words(&[8, 3, 0, 0, 0]), vec![0; 4]].concat());
        for merge in [sealed, target] {
            let bytes = encoded(&merge);
            assert_eq!(MergeState::decode(&mut Reader::new(&bytes)), Ok(merge));
            for len in 0..bytes.len() {
                assert!(MergeState::decode(&mut Reader::new(&bytes[..len])).is_err());
            }
        }
    }
}
