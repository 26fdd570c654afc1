//! Reads a range in pages, which start small and grow up to a size in bytes.

use std::sync::Arc;

use client::{Direction, Pair};
use pyo3::prelude::*;
use tokio::sync::Mutex;
use types::{Bytes, KeyRange, key::successor};

use crate::{
    call::Call,
    convert::{Failure, to_tuples},
    process::Local,
    txn::Source,
};

const FIRST_PAGE_PAIRS: usize = 16;
const PAGE_PAIRS_MAX: usize = 1024;
const PAGE_BYTES: usize = 4 << 20;

#[pyclass(frozen)]
pub(crate) struct Scan(Local<Arc<Mutex<Cursor>>>);

struct Cursor {
    source: Source,
    /// The keys that have not been read yet.
    range: KeyRange,
    /// The number of pairs that may still be returned.
    limit: usize,
    direction: Direction,
    keys_only: bool,
    page_pairs: usize,
}

impl Scan {
    pub(crate) fn new(
        source: Source,
        range: KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Scan {
        let page_pairs = FIRST_PAGE_PAIRS;
        let cursor = Cursor { source, range, limit, direction, keys_only, page_pairs };
        Scan(Local::new(Arc::new(Mutex::new(cursor))))
    }
}

#[pymethods]
impl Scan {
    /// Returns the next page, which is empty at the end. A failed call can be repeated.
    fn next_page(&self) -> PyResult<Call> {
        let cursor = Arc::clone(self.0.get()?);
        Ok(Call::new(async move { cursor.lock().await.next_page().await.map(to_tuples) }))
    }
}

impl Cursor {
    async fn next_page(&mut self) -> Result<Vec<Pair>, Failure> {
        let count = self.page_pairs.min(self.limit);
        if count == 0 || self.range.is_empty() {
            return Ok(Vec::new());
        }
        let page =
            self.source.scan(self.range.clone(), count, self.direction, self.keys_only).await?;

        self.limit -= page.len();
        match (page.get(count - 1), self.direction) {
            (Some(last), Direction::Forward) => self.range.start = successor(&last.key),
            // An empty end would be unbounded.
            (Some(last), Direction::Reverse) if !last.key.is_empty() => {
                self.range.end = Bytes::copy_from_slice(&last.key);
            }
            _ => self.limit = 0,
        }

        let largest = page.iter().map(|pair| pair.key.len() + pair.value.len()).fold(1, usize::max);
        self.page_pairs = (PAGE_BYTES / largest).min(4 * count).clamp(1, PAGE_PAIRS_MAX);
        Ok(page)
    }
}
