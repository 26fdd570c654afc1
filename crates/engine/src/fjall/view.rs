//! The memtables and SSTs that a snapshot reads from, captured when the snapshot is published.
//!
//! lsm-tree looks these up in its version list on every read. After each flush or compaction, it
//! keeps that list locked while it persists it with five fsyncs. A read that normally takes
//! microseconds would then wait for the disk, and so would every other request on its thread. The
//! publishing writer therefore does the lookup once, on behalf of all readers.

use std::{ops::Bound, sync::Arc};

use ::fjall::{AbstractTree, Keyspace, Slice};
use lsm_tree::{
    InternalValue, Memtable, SeqNo, Table, Tree, table::filter::standard_bloom::Builder,
};

use super::Core;
use crate::Family;

/// A double-ended iterator over the pairs in a key range.
pub(super) type Pairs = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// The lower and upper bound of a key range.
pub(super) type Bounds = (Bound<Slice>, Bound<Slice>);

/// A point-in-time view of the database.
pub(super) struct View {
    /// Prevents compactions from dropping the versions that this view can see.
    snapshot: ::fjall::Snapshot,
    families: [Held; Family::ALL.len()],
}

/// The memtables and SSTs of one column family. Closures capture lsm-tree's version types, which
/// are not public.
struct Held {
    /// The active memtable followed by the sealed ones, newest first.
    memtables: Vec<Arc<Memtable>>,
    /// True if `memtables` includes every sealed memtable.
    is_whole: bool,
    tables: Box<Tables>,
    range: Box<Range>,
}

/// Visits SSTs, newest first, until the visitor returns true. If a key is given, only visits the
/// SSTs that may contain it.
type Tables = dyn Fn(Option<&[u8]>, &mut Enough<'_>) + Send + Sync;
type Enough<'a> = dyn FnMut(&Table) -> bool + 'a;
type Range = dyn Fn(&Bounds, SeqNo) -> Pairs + Send + Sync;

impl View {
    /// Captures the current state. `previous` is the last published view. There must be no
    /// concurrent writes.
    pub(super) fn of(core: &Core, before: Option<&View>) -> View {
        let snapshot = core.database.snapshot();
        let held = |family| {
            let before = before.map(|view| &*view.family(family).memtables);
            Held::of(core.keyspace(family), before.unwrap_or_default())
        };
        View { snapshot, families: Family::ALL.map(held) }
    }

    fn family(&self, family: Family) -> &Held {
        &self.families[family as usize]
    }

    pub(super) fn get(&self, family: Family, key: &[u8]) -> lsm_tree::Result<Option<Slice>> {
        let (held, seqno) = (self.family(family), self.snapshot.seqno());
        let found = if held.is_whole {
            match held.memtables.iter().find_map(|memtable| memtable.get(key, seqno)) {
                Some(found) => Some(found),
                None => held.in_tables(key, seqno)?,
            }
        } else {
            let only = || Bound::Included(Slice::from(key));
            self.range(family, &(only(), only())).next().transpose()?
        };
        Ok(found.filter(|found| !found.is_tombstone()).map(|found| found.value))
    }

    pub(super) fn range(&self, family: Family, bounds: &Bounds) -> Pairs {
        (self.family(family).range)(bounds, self.snapshot.seqno())
    }

    /// Returns true if any SST of `family` satisfies `predicate`.
    pub(super) fn has_table(&self, family: Family, is_it: impl Fn(&Table) -> bool) -> bool {
        let mut found = false;
        (self.family(family).tables)(None, &mut |table| {
            found = is_it(table);
            found
        });
        found
    }

    /// Returns the memtable that was active when the view was captured.
    pub(super) fn memtable(&self, family: Family) -> &Memtable {
        &self.family(family).memtables[0]
    }
}

impl Held {
    fn of(keyspace: &Keyspace, before: &[Arc<Memtable>]) -> Held {
        let tree = &keyspace.tree;
        let latest = tree.get_version_history_lock().latest_version();
        // Count the sealed memtables before reading the SST list, so that a memtable flushed in
        // between is in that list.
        let waiting = tree.sealed_memtable_count();
        let version = tree.current_version();
        let mut memtables = vec![Arc::clone(&latest.active_memtable)];
        let older = before.iter().filter(|memtable| memtable.id() != latest.active_memtable.id());
        memtables.extend(older.take(waiting).cloned());
        // Memtable IDs are consecutive, so a gap means that one is missing. A large batch can fill
        // several memtables that no earlier view has seen.
        let is_whole = waiting < memtables.len()
            && memtables.windows(2).all(|pair| pair[0].id() == pair[1].id() + 1);
        Held {
            memtables,
            is_whole,
            tables: Box::new(move |key, is_enough| {
                let runs = version.iter_levels().flat_map(|level| level.iter());
                let _ = match key {
                    Some(key) => runs.filter_map(|run| run.get_for_key(key)).any(is_enough),
                    None => runs.flat_map(|run| run.iter()).any(is_enough),
                };
            }),
            range: Box::new(move |bounds, seqno| {
                Box::new(Tree::create_internal_range(latest.clone(), bounds, seqno, None))
            }),
        }
    }

    fn in_tables(&self, key: &[u8], seqno: SeqNo) -> lsm_tree::Result<Option<InternalValue>> {
        let (hash, mut found) = (Builder::get_hash(key), Ok(None));
        (self.tables)(Some(key), &mut |table| {
            found = table.get(key, seqno, hash);
            !matches!(found, Ok(None))
        });
        found
    }
}
