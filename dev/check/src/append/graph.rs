//! The graph of who came before whom, and the circles in it that no snapshots explain.

use crate::{Verdict, Violation};

/// Why one transaction comes before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    WriteWrite,
    WriteRead,
    ReadWrite,
    /// It was answered before the other one began.
    Time,
}

/// The first nodes are transactions. The others stand for moments, so that "before" takes as many edges as there are
/// transactions and not their square.
#[derive(Debug)]
pub(super) struct Graph {
    transactions: usize,
    edges: Vec<Vec<(usize, Edge)>>,
}

/// The anomalies, each with the edges that it is made of.
const NAMES: [(&str, &[Edge]); 4] = [
    ("G0: writes have one order", &[Edge::WriteWrite]),
    ("G1c: information flows one way", &[Edge::WriteWrite, Edge::WriteRead]),
    (G_SINGLE, &[Edge::WriteWrite, Edge::WriteRead, Edge::ReadWrite]),
    (
        "who begins after a commit sees it",
        &[Edge::WriteWrite, Edge::WriteRead, Edge::ReadWrite, Edge::Time],
    ),
];

const G_SINGLE: &str = "G-single: a transaction reads one moment";
const LONG_FORK: &str = "long fork: readers agree about who was first";

/// A node on a walk, and whether the walk reached it over an `rw` edge. Two `rw` edges may not follow each other.
type Visit = (usize, bool);

impl Graph {
    pub(super) fn new(transactions: usize) -> Graph {
        Graph { transactions, edges: vec![Vec::new(); transactions] }
    }

    /// One transaction comes before another. That it comes before itself says nothing.
    pub(super) fn add(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.edges[from].push((to, edge));
        }
    }

    /// When each transaction began, and when it was answered, if it was.
    pub(super) fn add_times(&mut self, times: &[(u64, Option<u64>)]) {
        let mut ends: Vec<(u64, usize)> =
            times.iter().enumerate().filter_map(|(node, (_, end))| Some(((*end)?, node))).collect();
        ends.sort_unstable();
        let first = self.transactions;
        for (at, (_, node)) in ends.iter().enumerate() {
            self.edges.push(Vec::new());
            self.add(*node, first + at, Edge::Time);
            if 0 < at {
                self.add(first + at - 1, first + at, Edge::Time);
            }
        }
        for (node, (begin, _)) in times.iter().enumerate() {
            let before = ends.partition_point(|(end, _)| end < begin);
            if 0 < before {
                self.add(first + before - 1, node, Edge::Time);
            }
        }
    }

    /// Whether there is no circle but those of write skew.
    pub(super) fn check(&self, show: impl Fn(usize) -> String) -> Verdict {
        for (name, kinds) in NAMES {
            if let Some(circle) = self.circle(kinds) {
                let is_fork = name == G_SINGLE && !self.has_single();
                let name = if is_fork { LONG_FORK } else { name };
                let steps = circle.iter().filter(|(node, _)| *node < self.transactions);
                let steps: Vec<String> =
                    steps.map(|(node, edge)| format!("{} -{edge:?}->", show(*node))).collect();
                return Err(Violation::new(name, steps.join(" ")));
            }
        }
        Ok(())
    }

    /// Whether some circle has one `rw`, and information flows along the rest of it.
    fn has_single(&self) -> bool {
        let flows = |edge: Edge| matches!(edge, Edge::WriteWrite | Edge::WriteRead);
        let reaches = |from: usize, to: usize| {
            let (mut left, mut seen) = (vec![from], vec![false; self.edges.len()]);
            while let Some(node) = left.pop() {
                let next = self.edges[node].iter().filter(|(_, edge)| flows(*edge));
                left.extend(next.map(|(next, _)| *next).filter(|next| !seen[*next]));
                seen[node] = true;
            }
            seen[to]
        };
        self.edges.iter().enumerate().any(|(reader, edges)| {
            let writers = edges.iter().filter(|(_, edge)| *edge == Edge::ReadWrite);
            writers.into_iter().any(|(writer, _)| reaches(*writer, reader))
        })
    }

    /// A circle of edges of these kinds in which no two `rw` follow each other: its nodes, each with the edge that leaves it.
    fn circle(&self, kinds: &[Edge]) -> Option<Vec<(usize, Edge)>> {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum Seen {
            Never,
            OnTheWay,
            Done,
        }
        let mut seen = vec![[Seen::Never; 2]; self.edges.len()];
        for start in 0..self.edges.len() {
            if seen[start][0] != Seen::Never {
                continue;
            }
            // Each place on the way, with the number of the edge that is tried next.
            let mut way: Vec<(Visit, usize)> = vec![((start, false), 0)];
            seen[start][0] = Seen::OnTheWay;
            while let Some(((node, after_rw), tried)) = way.last_mut() {
                let (node, after_rw) = (*node, *after_rw);
                let Some((next, edge)) = self.edges[node].get(*tried).copied() else {
                    seen[node][usize::from(after_rw)] = Seen::Done;
                    way.pop();
                    continue;
                };
                *tried += 1;
                let is_rw = edge == Edge::ReadWrite;
                if !kinds.contains(&edge) || (is_rw && after_rw) {
                    continue;
                }
                match seen[next][usize::from(is_rw)] {
                    Seen::Done => {}
                    Seen::Never => {
                        seen[next][usize::from(is_rw)] = Seen::OnTheWay;
                        way.push(((next, is_rw), 0));
                    }
                    Seen::OnTheWay => {
                        let begin = way.iter().position(|(place, _)| *place == (next, is_rw))?;
                        let step = |&((node, _), tried): &(Visit, usize)| {
                            (node, self.edges[node][tried - 1].1)
                        };
                        return Some(way[begin..].iter().map(step).collect());
                    }
                }
            }
        }
        None
    }
}
