//! Records the writes and reads of concurrent sessions, so that the reads can be checked after all
//! sessions have finished.

use std::collections::BTreeMap;

use proto::tipb::DagRequest;
use sql_oracle::{
    expect,
    table::{Row, Table},
};

use super::request::Part;

/// Commits and read results, each with its timestamp.
#[derive(Default)]
pub(super) struct History {
    commits: BTreeMap<u64, Vec<Row>>,
    reads: Vec<(u64, DagRequest, Part)>,
}

impl History {
    /// Records that `rows` were committed at timestamp `at`.
    pub(super) fn record_commit(&mut self, at: u64, rows: Vec<Row>) {
        assert!(self.commits.insert(at, rows).is_none(), "two commits at {at}");
    }

    pub(super) fn record_read(&mut self, at: u64, plan: &DagRequest, parts: Vec<Part>) {
        self.reads.extend(parts.into_iter().map(|part| (at, plan.clone(), part)));
    }

    /// Checks every read against the rows committed as of its timestamp. Returns the number of
    /// reads checked.
    pub(super) fn check(mut self, table: &Table) -> usize {
        self.reads.sort_by_key(|(at, ..)| *at);
        let mut commits = self.commits.into_iter().peekable();
        let mut rows = BTreeMap::new();
        for (at, plan, part) in &self.reads {
            while let Some((_, written)) = commits.next_if(|(commit, _)| commit <= at) {
                rows.extend(written.into_iter().map(|row| (row.handle, row)));
            }
            let rows: Vec<_> = rows.values().cloned().collect();
            let expected = expect(plan, &part.ranges, &table.entries(&rows), &[]);
            assert!(!expected.is_unspecified(), "{:?}", expected.failure);
            let verdict = expected.check(&part.outcome);
            verdict.unwrap_or_else(|wrong| panic!("at {at}: {wrong}\n{plan:?}"));
        }
        self.reads.len()
    }
}
