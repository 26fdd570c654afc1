//! The retention policy, which selects the backups and chunks that a prune removes.

use std::collections::{BTreeMap, BTreeSet};

use types::ClusterId;

use crate::{ChunkId, Header, Manifest};

/// Returns the backups taken before `oldest_ms` (Unix time), except the newest backup of each
/// cluster.
///
/// Retention is per cluster. If a lost cluster is replaced by a new, empty cluster, the new backups
/// therefore cannot displace the last backup of the lost cluster. For a cluster in `forgotten`, the
/// newest backup can expire too, unless that backup is the newest in the whole repository.
pub(crate) fn expired<'a>(
    backups: &'a [Manifest],
    oldest_ms: u64,
    forgotten: &[ClusterId],
) -> Vec<&'a Manifest> {
    let mut newest = BTreeMap::new();
    for header in backups.iter().map(|backup| backup.header) {
        let newest_ts = newest.entry(header.cluster).or_insert(header.backup_ts);
        *newest_ts = header.backup_ts.max(*newest_ts);
    }
    let newest_of_all = newest.values().copied().max();
    newest.retain(|cluster, newest_ts| {
        !forgotten.contains(cluster) || Some(*newest_ts) == newest_of_all
    });
    let is_expired = |backup: &&Manifest| {
        let header = backup.header;
        header.backup_ts.physical_ms() < oldest_ms
            && newest.get(&header.cluster) != Some(&header.backup_ts)
    };
    backups.iter().filter(is_expired).collect()
}

/// Returns the newest backup of each cluster that has all its sections and chunks. An older backup
/// is not worthless until a newer one can be restored.
pub(crate) fn newest_complete(backups: &[Manifest], stored: &BTreeSet<ChunkId>) -> Vec<Header> {
    let mut found: Vec<Header> = Vec::new();
    for backup in backups.iter().rev() {
        if found.iter().all(|newer| newer.cluster != backup.header.cluster)
            && backup.defect().is_none()
            && backup.chunks().all(|chunk| stored.contains(&chunk.id))
        {
            found.push(backup.header);
        }
    }
    found
}

/// Returns the `chunks` that no manifest in `retained` references.
pub(crate) fn unreferenced<'a>(
    mut chunks: BTreeSet<ChunkId>,
    retained: impl IntoIterator<Item = &'a Manifest>,
) -> BTreeSet<ChunkId> {
    for chunk in retained.into_iter().flat_map(Manifest::chunks) {
        chunks.remove(&chunk.id);
    }
    chunks
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, KeyRange, TimeStamp};

    use super::*;
    use crate::{Chunk, KeySet, Section};

    fn id(number: u8) -> ChunkId {
        ChunkId([number; 32])
    }

    fn backup(cluster: u64, ms: u64, ids: &[u8]) -> Manifest {
        let header = Header::new(ClusterId(cluster), ApiMode::V1, TimeStamp::compose(ms, 0));
        let chunk = |&number| Chunk {
            id: id(number),
            start: "a".into(),
            pairs: 1,
            bytes: 1,
            has_deadlines: false,
        };
        let chunks = ids.iter().map(chunk).collect();
        let range = KeyRange::all();
        let section = Section { key_set: KeySet::Txn, range, read_at_ms: 0, chunks };
        Manifest { sections: vec![section], ..Manifest::new(header) }
    }

    fn expired_at(backups: &[Manifest], oldest_ms: u64, forgotten: &[ClusterId]) -> Vec<u64> {
        let expired = expired(backups, oldest_ms, forgotten);
        expired.iter().map(|backup| backup.header.backup_ts.physical_ms()).collect()
    }

    #[test]
    fn each_cluster_keeps_its_newest_backup() {
        let backups =
            [backup(1, 10, &[]), backup(1, 20, &[]), backup(2, 30, &[]), backup(2, 40, &[])];
        assert_eq!(expired_at(&backups, 10, &[]), [0; 0]);
        assert_eq!(expired_at(&backups, 11, &[]), [10]);
        assert_eq!(expired_at(&backups, u64::MAX, &[]), [10, 30]);
    }

    #[test]
    fn forgotten_cluster_loses_newest_backup_on_expiry() {
        let backups = [backup(1, 10, &[]), backup(2, 20, &[])];
        assert_eq!(expired_at(&backups, 10, &[ClusterId(1)]), [0; 0]);
        assert_eq!(expired_at(&backups, u64::MAX, &[ClusterId(1), ClusterId(2)]), [10]);
    }

    #[test]
    fn referenced_chunks_are_retained() {
        let retained = [backup(1, 20, &[2, 3]), backup(2, 30, &[3, 4])];
        assert_eq!(unreferenced((1..=5).map(id).collect(), &retained), [id(1), id(5)].into());
    }
}
