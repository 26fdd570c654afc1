//! The retention policy, which selects the backups and chunks that a prune removes.

use std::collections::{BTreeMap, BTreeSet};

use types::ClusterId;

use crate::{Manifest, PieceId};

/// Returns the backups taken before `oldest_ms` (Unix time), except the newest backup of each
/// cluster.
///
/// Retention is per cluster, so that the backups of a rebuilt, empty cluster cannot displace the
/// last backup of the lost one. The clusters in `forgotten` lose their newest backup too, unless it
/// is the newest in the repository.
pub(crate) fn expired<'a>(
    backups: &'a [Manifest],
    oldest_ms: u64,
    forgotten: &[ClusterId],
) -> Vec<&'a Manifest> {
    let mut newest = BTreeMap::new();
    for head in backups.iter().map(|backup| backup.head) {
        let at = newest.entry(head.cluster).or_insert(head.at);
        *at = head.at.max(*at);
    }
    let newest_of_all = newest.values().copied().max();
    newest.retain(|cluster, at| !forgotten.contains(cluster) || Some(*at) == newest_of_all);
    let is_expired = |backup: &&Manifest| {
        let head = backup.head;
        head.at.physical_ms() < oldest_ms && newest.get(&head.cluster) != Some(&head.at)
    };
    backups.iter().filter(is_expired).collect()
}

/// Returns the `chunks` that no manifest in `kept` references.
pub(crate) fn unreferenced<'a>(
    mut pieces: BTreeSet<PieceId>,
    kept: impl IntoIterator<Item = &'a Manifest>,
) -> BTreeSet<PieceId> {
    for piece in kept.into_iter().flat_map(Manifest::pieces) {
        pieces.remove(&piece.id);
    }
    pieces
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, KeyRange, TimeStamp};

    use super::*;
    use crate::{Head, Piece, Section, Space};

    fn id(number: u8) -> PieceId {
        PieceId([number; 32])
    }

    fn backup(cluster: u64, ms: u64, ids: &[u8]) -> Manifest {
        let head = Head::new(ClusterId(cluster), ApiMode::V1, TimeStamp::compose(ms, 0));
        let piece = |&number| Piece { id: id(number), start: "a".into(), pairs: 1, bytes: 1 };
        let pieces = ids.iter().map(piece).collect();
        let range = KeyRange::all();
        let section = Section { space: Space::Txn, range, read_at_ms: 0, pieces };
        Manifest { sections: vec![section], ..Manifest::new(head) }
    }

    fn expired_at(backups: &[Manifest], oldest_ms: u64, forgotten: &[ClusterId]) -> Vec<u64> {
        let expired = expired(backups, oldest_ms, forgotten);
        expired.iter().map(|backup| backup.head.at.physical_ms()).collect()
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
    fn a_forgotten_cluster_loses_its_newest_backup_once_it_is_old() {
        let backups = [backup(1, 10, &[]), backup(2, 20, &[])];
        assert_eq!(expired_at(&backups, 10, &[ClusterId(1)]), [0; 0]);
        assert_eq!(expired_at(&backups, u64::MAX, &[ClusterId(1), ClusterId(2)]), [10]);
    }

    #[test]
    fn a_piece_stays_as_long_as_one_backup_needs_it() {
        let kept = [backup(1, 20, &[2, 3]), backup(2, 30, &[3, 4])];
        assert_eq!(unreferenced((1..=5).map(id).collect(), &kept), [id(1), id(5)].into());
    }
}
