//! A set of in-memory trees, one per column family.

use std::ops::{Index, IndexMut};

use crate::{
    ColumnFamily,
    tree::{Tree, Value},
};

/// Trees indexed by column family. Cloning copies one pointer per tree.
#[derive(Clone, Debug)]
pub(crate) struct CfTrees<V>([Tree<V>; ColumnFamily::ALL.len()]);

impl<V: Value> CfTrees<V> {
    /// Returns the total size of all keys and values.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.iter().map(Tree::bytes).sum()
    }

    /// Returns true if any tree is shared with a clone.
    pub(crate) fn are_shared(&self) -> bool {
        self.0.iter().any(Tree::is_shared)
    }
}

impl<V> Default for CfTrees<V> {
    fn default() -> CfTrees<V> {
        CfTrees(ColumnFamily::ALL.map(|_| Tree::default()))
    }
}

impl<V> Index<ColumnFamily> for CfTrees<V> {
    type Output = Tree<V>;

    fn index(&self, cf: ColumnFamily) -> &Tree<V> {
        &self.0[cf as usize]
    }
}

impl<V> IndexMut<ColumnFamily> for CfTrees<V> {
    fn index_mut(&mut self, cf: ColumnFamily) -> &mut Tree<V> {
        &mut self.0[cf as usize]
    }
}
