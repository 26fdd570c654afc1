//! A simple in-memory source and memory quota.

use std::collections::BTreeMap;

use coprocessor::{Budget, Direction, Error, Result, Source};
use types::{Bytes, KeyRange};

/// An in-memory [`Source`].
#[derive(Default)]
pub(crate) struct Pairs {
    pub(crate) all: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The keys that an index lookup may read.
    pub(crate) lookup: Option<KeyRange>,
    pub(crate) is_page_due: bool,
    pub(crate) page_batch_rows_max: Option<usize>,
    /// The unread pairs of the current range, in reverse scan order.
    range: Vec<(Vec<u8>, Vec<u8>)>,
    read: Option<(Vec<u8>, Vec<u8>)>,
}

impl Source for Pairs {
    fn is_page_due(&self) -> bool {
        self.is_page_due
    }

    fn page_batch_rows_max(&self) -> usize {
        self.page_batch_rows_max.unwrap_or(usize::MAX)
    }

    fn seek(&mut self, range: &KeyRange, direction: Direction, keys_only: bool) -> Result<()> {
        let pairs = self.all.iter().filter(|(key, _)| range.contains(key));
        let value = |value: &Vec<u8>| if keys_only { Vec::new() } else { value.clone() };
        self.range = pairs.map(|(key, pair)| (key.clone(), value(pair))).collect();
        if direction == Direction::Forward {
            self.range.reverse();
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        self.read = self.range.pop();
        Ok(self.read.as_ref().map(|(key, value)| (&key[..], &value[..])))
    }

    fn visit(&mut self, _: bool, visitor: &mut coprocessor::Visitor<'_>) -> Result<()> {
        while self.range.pop_if(|(key, value)| visitor(key, value)).is_some() {}
        Ok(())
    }

    fn lookup_range(&self) -> Option<KeyRange> {
        self.lookup.clone()
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.all.get(key).map(|value| value.clone().into()))
    }
}

/// A budget that aborts a request if it uses more than the given number of bytes.
pub(crate) struct Quota(pub(crate) usize);

impl Budget for Quota {
    fn check(&mut self, bytes: usize) -> Result<()> {
        if self.0 < bytes { Err(Error::Aborted("memory quota exceeded".into())) } else { Ok(()) }
    }
}
