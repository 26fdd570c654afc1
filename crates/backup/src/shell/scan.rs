//! Scans a key range of a cluster page by page, with retries.

use client::{Client, Error, Pair, RawClient, Snapshot};
use types::{Bytes, Code, KeyRange, TimeStamp};

use super::retry::RetryBudget;
use crate::{KeySet, Result, pages::Pages};

/// The data that a scan reads.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// Transactional keys in a snapshot.
    Txn(Snapshot),
    /// The latest values of raw keys.
    Raw(RawClient),
}

impl Source {
    /// Creates a source for `key_set`. Transactional keys are read at `read_ts`.
    pub(super) fn new(client: &Client, key_set: KeySet, read_ts: TimeStamp) -> Source {
        match key_set {
            KeySet::Txn => Source::Txn(client.txn().snapshot(read_ts)),
            KeySet::Raw(cf) => Source::Raw(client.raw().with_cf(cf)),
        }
    }
}

/// A paginated scan over a key range.
#[derive(Debug)]
pub(super) struct Scanner {
    source: Source,
    pages: Pages,
    end: Bytes,
    budget: RetryBudget,
}

/// One page of a scan. It holds all pairs from the end of the previous page up to `end`.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) pairs: Vec<Pair>,
    /// The exclusive end key of the page. An empty key means unbounded.
    pub(super) end: Bytes,
}

impl Scanner {
    pub(super) fn new(source: Source, range: KeyRange) -> Scanner {
        let end = range.end.clone();
        let budget = RetryBudget::new();
        Scanner { source, end, pages: Pages::new(range), budget }
    }

    /// Returns true if the whole range has been read.
    pub(super) fn is_done(&self) -> bool {
        self.pages.next().is_none()
    }

    /// Returns the next page, or `None` at the end of the range. The last page may be empty.
    pub(super) async fn next(&mut self) -> Result<Option<Page>> {
        while let Some((range, limit)) = self.pages.next() {
            let read = match &self.source {
                Source::Txn(snapshot) => snapshot.scan(range, limit).await,
                Source::Raw(raw) => raw.scan(range, limit).await,
            };
            match read {
                Ok(pairs) => {
                    self.budget.reset();
                    self.pages.advance(&pairs);
                    let end = self.pages.position().unwrap_or(&self.end).clone();
                    return Ok(Some(Page { pairs, end }));
                }
                Err(error) if is_too_large(&error) && self.pages.reduce_limit() => {}
                Err(error) => self.budget.wait(error).await?,
            }
        }
        Ok(None)
    }
}

/// Returns true if the store may have rejected the scan because the response was too large. There
/// is no specific error code for this case, so any `InvalidRequest` error counts.
fn is_too_large(error: &Error) -> bool {
    error.code() == Code::InvalidRequest
}
