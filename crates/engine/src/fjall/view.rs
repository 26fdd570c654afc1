//! What a snapshot reads from: memtables and tables, as they were when it was published.
//!
//! lsm-tree looks them up for each read, in a list that it saves with five syncs, and keeps locked meanwhile, whenever a memtable has
//! become a table or a merge is done. A read of some microseconds would wait for the disk there, and with it whatever its thread has to
//! do for others. So the one who publishes looks them up, once for all readers.

use std::{ops::Bound, sync::Arc};

use ::fjall::{AbstractTree, Keyspace, Slice};
use lsm_tree::{
    InternalValue, Memtable, SeqNo, Table, Tree, table::filter::standard_bloom::Builder,
};

use super::Core;
use crate::Family;

/// Pairs between two bounds, to be read from both ends.
pub(super) type Pairs = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// Bounds of keys.
pub(super) type Bounds = (Bound<Slice>, Bound<Slice>);

/// A state of the database.
pub(super) struct View {
    /// Keeps merges from dropping what this state has.
    snapshot: ::fjall::Snapshot,
    families: [Held; Family::ALL.len()],
}

/// What there is of a family. (The lists themselves have types without names.)
struct Held {
    /// The one that is written to, and before it those that were no tables yet; the newest first.
    memtables: Vec<Arc<Memtable>>,
    /// Whether none of them is missing.
    is_whole: bool,
    tables: Box<Tables>,
    range: Box<Range>,
}

/// Shows tables until one is enough, the newest ones first: those that may have a key, or all.
type Tables = dyn Fn(Option<&[u8]>, &mut Enough<'_>) + Send + Sync;
type Enough<'a> = dyn FnMut(&Table) -> bool + 'a;
type Range = dyn Fn(&Bounds, SeqNo) -> Pairs + Send + Sync;

impl View {
    /// What there is now. `before` is the view that was published last; nobody writes meanwhile.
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

    /// Whether there is a table like that.
    pub(super) fn has_table(&self, family: Family, is_it: impl Fn(&Table) -> bool) -> bool {
        let mut found = false;
        (self.family(family).tables)(None, &mut |table| {
            found = is_it(table);
            found
        });
        found
    }

    /// The memtable that was written to.
    pub(super) fn memtable(&self, family: Family) -> &Memtable {
        &self.family(family).memtables[0]
    }
}

impl Held {
    fn of(keyspace: &Keyspace, before: &[Arc<Memtable>]) -> Held {
        let tree = &keyspace.tree;
        let latest = tree.get_version_history_lock().latest_version();
        // In this order: what leaves the memory meanwhile is in the tables that are asked for last.
        let waiting = tree.sealed_memtable_count();
        let version = tree.current_version();
        let mut memtables = vec![Arc::clone(&latest.active_memtable)];
        let older = before.iter().filter(|memtable| memtable.id() != latest.active_memtable.id());
        memtables.extend(older.take(waiting).cloned());
        // They are numbered. A large batch may fill several at once, of which nobody has seen the first ones.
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
