//! Scans for expired raw keys in bounded batches.
//!
//! Reads already hide expired values, so expired keys are deleted only to reclaim space. The scan
//! finds candidate keys, and a replicated command checks each candidate again at apply time before
//! deleting it (`command.rs`). Unlike a per-replica compaction filter, this approach keeps replicas
//! byte-identical. The second check preserves keys that were rewritten after the scan.

use engine::Snapshot;
use types::{Bytes, Cf, KeyRange};

use crate::{layout::Layout, value};

/// A scan batch ends once its expired keys total this many bytes. This bounds the size of the
/// command that deletes them.
const REMOVED_BYTES_MAX: usize = 1 << 20;

/// The position at which a scan resumes: the first key that has not been examined yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    cf: Cf,
    key: Bytes,
}

/// The result of one scan batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScanBatch {
    /// The expired keys, which are candidates for deletion.
    pub(crate) expired: Vec<(Cf, Bytes)>,
    /// The number of keys examined.
    pub(crate) examined: usize,
    /// The earliest expiry time among the examined keys that have not expired yet.
    pub(crate) next_expiry_ms: Option<u64>,
    /// Where to resume, or `None` if the scan has reached the end of the range.
    pub(crate) next: Option<Cursor>,
}

/// The result of a call to [`crate::Storage::sweep_expired`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The number of keys examined.
    pub examined: u64,
    /// The number of expired keys deleted.
    pub removed: u64,
    /// Whether the sweep reached the end of the data. If so, the next call starts over.
    pub finished: bool,
}

/// Scans for expired raw keys in the range `within`, across all column families. Starts at `cursor`
/// and examines up to `keys_max` keys.
pub(crate) fn find_expired(
    layout: Layout,
    snapshot: &dyn Snapshot,
    within: &KeyRange,
    cursor: Option<Cursor>,
    keys_max: usize,
    now_ms: u64,
) -> Result<ScanBatch, engine::Error> {
    let mut batch = ScanBatch::default();
    let mut removed_bytes = 0;
    let (first_cf, mut start) =
        cursor.map_or((Cf::Default, Bytes::new()), |cursor| (cursor.cf, cursor.key));

    for cf in Cf::ALL.into_iter().filter(|cf| *cf >= first_cf) {
        let range = layout.raw_key_range().intersect(within);
        let range = range.intersect(&KeyRange::new(std::mem::take(&mut start), ""));
        let mut iter = snapshot.iter(cf.into(), &range)?;
        let mut valid = iter.seek_to_first()?;

        while valid {
            if batch.examined == keys_max || removed_bytes >= REMOVED_BYTES_MAX {
                batch.next = Some(Cursor { cf, key: iter.key_bytes() });
                return Ok(batch);
            }

            batch.examined += 1;
            let parts = value::decode(layout.api(), iter.value());
            let parts = parts.map_err(|error| value::corruption_error(cf, iter.key(), error))?;
            if parts.is_expired(now_ms) {
                removed_bytes += iter.key().len();
                batch.expired.push((cf, iter.key_bytes()));
            } else {
                let expiries = batch.next_expiry_ms.into_iter().chain(parts.expire_at_ms);
                batch.next_expiry_ms = expiries.min();
            }
            valid = iter.next()?;
        }
    }

    Ok(batch)
}
