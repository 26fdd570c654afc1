//! The memtables and SSTs that a snapshot reads from, captured when the snapshot is published.
//!
//! lsm-tree, the crate underneath fjall, keeps a version list that records the current memtables
//! and SSTs. It normally locks this list on every read. After each flush or compaction, lsm-tree
//! holds the same lock while it persists the new version with five fsyncs. A read that normally
//! takes microseconds would then wait for the disk, and so would every other request on the same
//! thread. The writer that publishes a snapshot therefore looks up the memtables and SSTs once, on
//! behalf of all readers.

use std::{ops::Bound, sync::Arc};

use ::fjall::{AbstractTree, Keyspace, Slice};
use lsm_tree::{
    InternalValue, Memtable, SeqNo, Table, Tree, table::filter::standard_bloom::Builder,
};

use super::Core;
use crate::ColumnFamily;

/// A double-ended iterator over the pairs in a key range.
pub(super) type Pairs = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// The lower and upper bound of a key range.
pub(super) type Bounds = (Bound<Slice>, Bound<Slice>);

/// A point-in-time view of the database.
pub(super) struct View {
    /// The fjall snapshot. Holding it prevents compactions from dropping the values that this view
    /// can see.
    snapshot: ::fjall::Snapshot,
    cfs: [CfView; ColumnFamily::ALL.len()],
}

/// The memtables and SSTs of one column family. The lsm-tree types that list the SSTs are not
/// public and cannot be used as field types, so closures capture them instead.
struct CfView {
    /// The active memtable followed by the sealed memtables, newest first.
    memtables: Vec<Arc<Memtable>>,
    /// True if `memtables` includes every sealed memtable. If false, a point read cannot rely on
    /// `memtables` and uses a slower range scan instead.
    is_complete: bool,
    tables: Box<VisitTables>,
    range: Box<Range>,
}

/// A function that calls a visitor on each SST, newest first, until the visitor returns true. If a
/// key is given, the function only visits the SSTs that may contain that key.
type VisitTables = dyn Fn(Option<&[u8]>, &mut Visitor<'_>) + Send + Sync;
type Visitor<'a> = dyn FnMut(&Table) -> bool + 'a;
type Range = dyn Fn(&Bounds, SeqNo) -> Pairs + Send + Sync;

impl View {
    /// Captures the database's current memtables and SSTs. There must be no concurrent writes.
    /// `previous` is the last published view, from which the new view takes its references to the
    /// sealed memtables.
    pub(super) fn of(core: &Core, previous: Option<&View>) -> View {
        let snapshot = core.database.snapshot();
        let capture = |cf| {
            let previous = previous.map(|view| &*view.cf_view(cf).memtables);
            CfView::of(core.keyspace(cf), previous.unwrap_or_default())
        };
        View { snapshot, cfs: ColumnFamily::ALL.map(capture) }
    }

    fn cf_view(&self, cf: ColumnFamily) -> &CfView {
        &self.cfs[cf as usize]
    }

    pub(super) fn get(&self, cf: ColumnFamily, key: &[u8]) -> lsm_tree::Result<Option<Slice>> {
        let (cf_view, seqno) = (self.cf_view(cf), self.snapshot.seqno());
        let found = if cf_view.is_complete {
            match cf_view.memtables.iter().find_map(|memtable| memtable.get(key, seqno)) {
                Some(found) => Some(found),
                None => cf_view.get_from_ssts(key, seqno)?,
            }
        } else {
            let only = || Bound::Included(Slice::from(key));
            self.range(cf, &(only(), only())).next().transpose()?
        };
        Ok(found.filter(|found| !found.is_tombstone()).map(|found| found.value))
    }

    pub(super) fn range(&self, cf: ColumnFamily, bounds: &Bounds) -> Pairs {
        (self.cf_view(cf).range)(bounds, self.snapshot.seqno())
    }

    /// Returns true if any SST of column family `cf` satisfies `predicate`.
    pub(super) fn any_sst(&self, cf: ColumnFamily, predicate: impl Fn(&Table) -> bool) -> bool {
        let mut found = false;
        (self.cf_view(cf).tables)(None, &mut |table| {
            found = predicate(table);
            found
        });
        found
    }

    /// Returns the memtable that was active when the view was captured.
    pub(super) fn memtable(&self, cf: ColumnFamily) -> &Memtable {
        &self.cf_view(cf).memtables[0]
    }
}

impl CfView {
    fn of(keyspace: &Keyspace, previous: &[Arc<Memtable>]) -> CfView {
        let tree = &keyspace.tree;
        let latest = tree.get_version_history_lock().latest_version();
        // Count the sealed memtables before reading the SST list. In the opposite order, a memtable
        // that is flushed between the two calls would be missing from both the memtable list and
        // the SST list.
        let sealed = tree.sealed_memtable_count();
        let version = tree.current_version();
        let mut memtables = vec![Arc::clone(&latest.active_memtable)];
        let older = previous.iter().filter(|memtable| memtable.id() != latest.active_memtable.id());
        memtables.extend(older.take(sealed).cloned());
        // Memtable IDs are consecutive, so a gap means that a sealed memtable is missing from
        // `memtables`. This can happen if one large batch fills several memtables, because the
        // previous view has no reference to a memtable that was created after it.
        let is_complete = sealed < memtables.len()
            && memtables.windows(2).all(|pair| pair[0].id() == pair[1].id() + 1);
        CfView {
            memtables,
            is_complete,
            tables: Box::new(move |key, visit| {
                let runs = version.iter_levels().flat_map(|level| level.iter());
                let _ = match key {
                    Some(key) => runs.filter_map(|run| run.get_for_key(key)).any(visit),
                    None => runs.flat_map(|run| run.iter()).any(visit),
                };
            }),
            range: Box::new(move |bounds, seqno| {
                Box::new(Tree::create_internal_range(latest.clone(), bounds, seqno, None))
            }),
        }
    }

    fn get_from_ssts(&self, key: &[u8], seqno: SeqNo) -> lsm_tree::Result<Option<InternalValue>> {
        let (hash, mut found) = (Builder::get_hash(key), Ok(None));
        (self.tables)(Some(key), &mut |table| {
            found = table.get(key, seqno, hash);
            !matches!(found, Ok(None))
        });
        found
    }
}
