//! The transaction dependency graph, and detection of the cycles that an isolation level forbids.

use crate::{Verdict, Violation};

/// The kind of dependency between two transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    WriteWrite,
    WriteRead,
    ReadWrite,
    /// A real-time dependency: the first transaction completed before the second one began.
    Time,
}

/// A dependency graph. The first `transactions` nodes are transactions, and the remaining nodes are
/// points in time. Real-time edges go through the time nodes, so that the number of edges is linear
/// instead of quadratic.
#[derive(Debug)]
pub(super) struct Graph {
    transactions: usize,
    edges: Vec<Vec<(usize, Edge)>>,
}

/// The properties to check in order, each with the edge kinds that a violating cycle may contain.
const PROPERTIES: [(&str, &[Edge]); 4] = [
    ("G0: no write cycles", &[Edge::WriteWrite]),
    ("G1c: no cyclic information flow", &[Edge::WriteWrite, Edge::WriteRead]),
    (G_SINGLE, &[Edge::WriteWrite, Edge::WriteRead, Edge::ReadWrite]),
    ("transactions see commits that completed before they began", ALL_EDGES),
];

const ALL_EDGES: &[Edge] = &[Edge::WriteWrite, Edge::WriteRead, Edge::ReadWrite, Edge::Time];

/// Whether a cycle may have two consecutive `rw` edges.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteSkew {
    Allowed,
    Forbidden,
}

const G_SINGLE: &str = "G-single: no read skew";
const LONG_FORK: &str = "long fork: readers agree on the order of writes";

/// A search state: a node, and whether the node was reached through an `rw` edge. If write skew is
/// allowed, the search never follows two `rw` edges in a row.
type Visit = (usize, bool);

impl Graph {
    pub(super) fn new(transactions: usize) -> Graph {
        Graph { transactions, edges: vec![Vec::new(); transactions] }
    }

    /// Adds a dependency edge. Self-edges are ignored.
    pub(super) fn add(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.edges[from].push((to, edge));
        }
    }

    /// Adds the real-time edges. `times` holds each transaction's invocation time, and its
    /// completion time if the transaction committed.
    pub(super) fn add_times(&mut self, times: &[(u64, Option<u64>)]) {
        let mut ends: Vec<(u64, usize)> =
            times.iter().enumerate().filter_map(|(node, (_, end))| Some(((*end)?, node))).collect();
        ends.sort_unstable();
        let first = self.transactions;
        for (at, (_, node)) in ends.iter().enumerate() {
            self.edges.push(Vec::new());
            self.add(*node, first + at, Edge::Time);
            if at > 0 {
                self.add(first + at - 1, first + at, Edge::Time);
            }
        }
        for (node, (begin, _)) in times.iter().enumerate() {
            let before = ends.partition_point(|(end, _)| end < begin);
            if before > 0 {
                self.add(first + before - 1, node, Edge::Time);
            }
        }
    }

    /// Checks that the graph has no cycles other than write skew. `show` formats a transaction for
    /// the report.
    pub(super) fn check(&self, show: impl Fn(usize) -> String) -> Verdict {
        for (name, kinds) in PROPERTIES {
            if let Some(cycle) = self.find_cycle(kinds, WriteSkew::Allowed) {
                let is_fork = name == G_SINGLE && !self.has_g_single();
                let name = if is_fork { LONG_FORK } else { name };
                return Err(Violation::new(name, self.describe(&cycle, show)));
            }
        }
        Ok(())
    }

    /// Checks that the graph has no cycles at all.
    pub(super) fn check_acyclic(&self, show: impl Fn(usize) -> String) -> Verdict {
        match self.find_cycle(ALL_EDGES, WriteSkew::Forbidden) {
            Some(cycle) => Err(Violation::new("G2: no write skew", self.describe(&cycle, show))),
            None => Ok(()),
        }
    }

    fn describe(&self, cycle: &[(usize, Edge)], show: impl Fn(usize) -> String) -> String {
        let steps = cycle.iter().filter(|(node, _)| *node < self.transactions);
        let steps: Vec<String> =
            steps.map(|(node, edge)| format!("{} -{edge:?}->", show(*node))).collect();
        steps.join(" ")
    }

    /// Returns true if some cycle has exactly one `rw` edge and otherwise only `ww` and `wr` edges.
    fn has_g_single(&self) -> bool {
        let flows = |edge: Edge| matches!(edge, Edge::WriteWrite | Edge::WriteRead);
        let reaches = |from: usize, to: usize| {
            let mut to_visit = vec![from];
            let mut visited = vec![false; self.edges.len()];
            while let Some(node) = to_visit.pop() {
                let next = self.edges[node].iter().filter(|(_, edge)| flows(*edge));
                to_visit.extend(next.map(|(next, _)| *next).filter(|next| !visited[*next]));
                visited[node] = true;
            }
            visited[to]
        };
        self.edges.iter().enumerate().any(|(reader, edges)| {
            let writers = edges.iter().filter(|(_, edge)| *edge == Edge::ReadWrite);
            writers.into_iter().any(|(writer, _)| reaches(*writer, reader))
        })
    }

    /// Finds a forbidden cycle that uses only the given edge kinds. Returns the cycle's nodes, each
    /// with its outgoing edge.
    fn find_cycle(&self, kinds: &[Edge], write_skew: WriteSkew) -> Option<Vec<(usize, Edge)>> {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum VisitState {
            Unvisited,
            OnStack,
            Done,
        }

        let mut visited = vec![[VisitState::Unvisited; 2]; self.edges.len()];
        for start in 0..self.edges.len() {
            if visited[start][0] != VisitState::Unvisited {
                continue;
            }

            // The DFS stack. Each entry holds a search state and the index of the next edge to try.
            let mut stack: Vec<(Visit, usize)> = vec![((start, false), 0)];
            visited[start][0] = VisitState::OnStack;
            while let Some(((node, after_rw), tried)) = stack.last_mut() {
                let node = *node;
                let after_rw = *after_rw;
                let Some((next, edge)) = self.edges[node].get(*tried).copied() else {
                    visited[node][usize::from(after_rw)] = VisitState::Done;
                    stack.pop();
                    continue;
                };
                *tried += 1;

                let is_rw = edge == Edge::ReadWrite && write_skew == WriteSkew::Allowed;
                if !kinds.contains(&edge) || (is_rw && after_rw) {
                    continue;
                }

                match visited[next][usize::from(is_rw)] {
                    VisitState::Done => {}
                    VisitState::Unvisited => {
                        visited[next][usize::from(is_rw)] = VisitState::OnStack;
                        stack.push(((next, is_rw), 0));
                    }
                    VisitState::OnStack => {
                        let begin = stack.iter().position(|(visit, _)| *visit == (next, is_rw))?;
                        let step = |&((node, _), tried): &(Visit, usize)| {
                            (node, self.edges[node][tried - 1].1)
                        };
                        return Some(stack[begin..].iter().map(step).collect());
                    }
                }
            }
        }
        None
    }
}
