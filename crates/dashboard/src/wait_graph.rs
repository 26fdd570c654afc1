//! Lays out the wait-for graph as a forest.
//!
//! A transaction that waits for no other transaction is a root in the left column. Its waiters are
//! in the next column, each in its own row. A deadlock has no root, so its oldest transaction
//! becomes one.

use std::collections::{BTreeMap, BTreeSet};

use crate::{model::Wait, text::shorten};

/// The size of a transaction's box, and the distances between boxes, in pixels.
pub(crate) const BOX_WIDTH: usize = 172;
pub(crate) const BOX_HEIGHT: usize = 32;
const COLUMN_STEP: usize = 340;
const ROW_STEP: usize = 46;
const MARGIN: usize = 8;

/// The number of characters of a key that fit between two columns.
const LABEL_CHARS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Graph {
    pub(crate) width: usize,
    pub(crate) height: usize,
    pub(crate) nodes: Vec<Node>,
    pub(crate) edges: Vec<Edge>,
}

/// A transaction.
#[derive(Clone, Copy)]
pub(crate) struct Node {
    pub(crate) start_ts: u64,
    pub(crate) x: usize,
    pub(crate) y: usize,
    pub(crate) is_waiting: bool,
}

/// An arrow from a waiting transaction to the lock's holder.
pub(crate) struct Edge {
    /// The SVG path.
    pub(crate) path: String,
    /// The shortened key, and the position where that label ends.
    pub(crate) label: String,
    pub(crate) x: usize,
    pub(crate) y: usize,
}

pub(crate) fn lay_out(waits: &[Wait]) -> Graph {
    let mut waiters = BTreeSet::new();
    let mut holders = BTreeSet::new();
    for wait in waits {
        waiters.insert(wait.waiter_ts);
        holders.insert(wait.holder_ts);
    }
    let mut layout = Layout { waits, waiters: &waiters, nodes: BTreeMap::new(), rows: 0 };

    // Place the roots first. A holder that is still unplaced afterwards waits in or behind a
    // deadlock.
    for &root in holders.difference(&waiters).chain(&holders) {
        layout.place(root, 0);
    }

    let edge = |wait: &Wait| {
        let waiter = layout.nodes[&wait.waiter_ts];
        let holder = layout.nodes[&wait.holder_ts];
        let (x, y) = (waiter.x, waiter.y + BOX_HEIGHT / 2);
        let to_x = holder.x + BOX_WIDTH + 2;
        let to_y = holder.y + BOX_HEIGHT / 2;
        let label = shorten(&wait.key, LABEL_CHARS_MAX);
        let path = format!("M{x} {y}H{}V{to_y}H{to_x}", to_x + 22);
        Edge { path, label, x: x - MARGIN, y: y - 6 }
    };
    let edges = waits.iter().map(edge).collect();

    let nodes: Vec<Node> = layout.nodes.into_values().collect();
    let width = nodes.iter().map(|node| node.x + BOX_WIDTH + 32).max().unwrap_or(0);
    Graph { width, height: layout.rows * ROW_STEP + MARGIN, nodes, edges }
}

struct Layout<'a> {
    waits: &'a [Wait],
    waiters: &'a BTreeSet<u64>,
    nodes: BTreeMap<u64, Node>,
    /// The number of rows that are complete.
    rows: usize,
}

impl Layout<'_> {
    /// Places a transaction and its waiters, unless the transaction already has a place.
    fn place(&mut self, start_ts: u64, column: usize) {
        if self.nodes.contains_key(&start_ts) {
            return;
        }
        let row = self.rows;
        let (x, y) = (MARGIN + column * COLUMN_STEP, MARGIN + row * ROW_STEP);
        let is_waiting = self.waiters.contains(&start_ts);
        self.nodes.insert(start_ts, Node { start_ts, x, y, is_waiting });
        for wait in self.waits.iter().filter(|wait| wait.holder_ts == start_ts) {
            self.place(wait.waiter_ts, column + 1);
        }
        self.rows = self.rows.max(row + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each transaction's column and row.
    fn positions(waits: &[(u64, u64)]) -> Vec<(u64, usize, usize)> {
        let wait = |&(waiter_ts, holder_ts)| Wait { waiter_ts, holder_ts, key: "k".to_owned() };
        let graph = lay_out(&waits.iter().map(wait).collect::<Vec<_>>());
        assert_eq!(graph.edges.len(), waits.len());
        let position = |node: &Node| (node.start_ts, node.x / COLUMN_STEP, node.y / ROW_STEP);
        graph.nodes.iter().map(position).collect()
    }

    #[test]
    fn waiters_are_right_of_their_holder() {
        assert_eq!(
            positions(&[(1, 2), (2, 9), (3, 9), (5, 4)]),
            [(1, 2, 1), (2, 1, 1), (3, 1, 2), (4, 0, 0), (5, 1, 0), (9, 0, 1)]
        );
    }

    #[test]
    fn deadlock_places_each_transaction_once() {
        assert_eq!(positions(&[(1, 2), (2, 3), (3, 1)]), [(1, 0, 0), (2, 2, 0), (3, 1, 0)]);
    }
}
