//! What is removed when backups have grown old: they, and the pieces that no other one needs.

use std::collections::BTreeSet;

use crate::{Manifest, PieceId};

/// What goes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Backups, by name.
    pub(crate) backups: Vec<String>,
    /// Pieces that no backup has then.
    pub(crate) pieces: Vec<PieceId>,
}

/// Decides what goes of `backups` and of the `pieces` that are there: backups of before `oldest_ms` (since 1970), but never
/// the newest one. What is under way (`unfinished`) keeps its pieces.
pub(crate) fn plan(
    backups: &[Manifest],
    unfinished: &[Manifest],
    pieces: &BTreeSet<PieceId>,
    oldest_ms: u64,
) -> Plan {
    let newest = backups.iter().map(|backup| backup.head.at).max();
    let (kept, old): (Vec<&Manifest>, Vec<&Manifest>) = backups.iter().partition(|backup| {
        oldest_ms <= backup.head.at.physical_ms() || Some(backup.head.at) == newest
    });
    let needed: BTreeSet<PieceId> =
        kept.into_iter().chain(unfinished).flat_map(Manifest::pieces).map(|p| p.id).collect();
    Plan {
        backups: old.iter().map(|backup| backup.head.name()).collect(),
        pieces: pieces.difference(&needed).copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, KeyRange, TimeStamp};

    use super::*;
    use crate::{Head, Piece, Section, Space};

    fn id(number: u8) -> PieceId {
        PieceId([number; 32])
    }

    fn backup(ms: u64, ids: &[u8]) -> Manifest {
        let head = Head::new(ClusterId(1), ApiMode::V1, TimeStamp::compose(ms, 0));
        let piece = |&number| Piece { id: id(number), start: "a".into(), pairs: 1, bytes: 1 };
        let pieces = ids.iter().map(piece).collect();
        let range = KeyRange::all();
        let section = Section { space: Space::Txn, range, read_at_ms: 0, pieces };
        Manifest { sections: vec![section], ..Manifest::new(head) }
    }

    #[test]
    fn a_piece_stays_as_long_as_one_backup_needs_it() {
        let backups = [backup(1000, &[1, 2]), backup(2000, &[2, 3]), backup(3000, &[3, 4])];
        let there: BTreeSet<PieceId> = (1..=6).map(id).collect();
        let of = |oldest_ms| plan(&backups, &[backup(9, &[5])], &there, oldest_ms);
        assert_eq!(of(0), Plan { backups: vec![], pieces: vec![id(6)] });
        let names = |of: &[Manifest]| of.iter().map(|backup| backup.head.name()).collect();
        let first = Plan { backups: names(&backups[..1]), pieces: vec![id(1), id(6)] };
        assert_eq!(of(2000), first);
        let pieces = vec![id(1), id(2), id(6)];
        assert_eq!(of(u64::MAX), Plan { backups: names(&backups[..2]), pieces });
    }
}
