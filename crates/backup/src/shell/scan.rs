//! Scans a key range of a cluster page by page, with retries.

use client::{Client, Direction, ExpiringPair, Pair, RawClient, Snapshot, VersionedPair};
use types::{Code, KeyMode, KeyRange, TimeStamp, limits};

use super::retry::RetryBudget;
use crate::{KeySet, Result, chunk::expiring, pages::Pages};

/// The data that a scan reads.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// Transactional keys in a snapshot.
    Txn(Snapshot),
    /// Like `Txn`, in a TiKV cluster with API v2, which restricts the bounds of a scan.
    TikvV2Txn(Snapshot),
    /// The latest values of raw keys, without their expiry times.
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

    fn key_mode(&self) -> KeyMode {
        match self {
            Source::Txn(_) | Source::TikvV2Txn(_) => KeyMode::Txn,
            Source::Raw(_) => KeyMode::Raw,
        }
    }

    async fn scan(&self, range: KeyRange, limit: usize) -> client::Result<Vec<ExpiringPair>> {
        let (snapshot, range) = match self {
            Source::Txn(snapshot) => (snapshot, range),
            Source::TikvV2Txn(snapshot) => (snapshot, within_first_byte(range)),
            Source::Raw(raw) => {
                let convert = |Pair { key, value }| ExpiringPair { key, value, expire_at_ms: None };
                return Ok(raw.scan(range, limit).await?.into_iter().map(convert).collect());
            }
        };
        let pairs = snapshot.scan_versioned(range, limit, Direction::Forward, false).await?;
        Ok(pairs.into_iter().map(expiring).collect())
    }
}

/// A paginated scan over a key range.
#[derive(Debug)]
pub(super) struct Scanner {
    source: Source,
    pages: Pages,
    /// The client that locates regions, if pages stop at region boundaries.
    regions: Option<Client>,
}

/// All pairs of a key range. Each page of a scan starts at the end of the previous page.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) range: KeyRange,
    pub(super) pairs: Vec<ExpiringPair>,
}

impl Scanner {
    /// Creates a scanner whose pages can span regions. Only its last page can be empty.
    pub(super) fn new(source: Source, range: KeyRange) -> Scanner {
        Scanner { source, pages: Pages::new(range), regions: None }
    }

    /// Creates a scanner whose pages stop at region boundaries, so any page can be empty. The first
    /// page has at most `limit` pairs.
    pub(super) fn by_region(
        client: &Client,
        source: Source,
        range: KeyRange,
        limit: usize,
    ) -> Scanner {
        Scanner { source, pages: Pages::gradual(range, limit), regions: Some(client.clone()) }
    }

    /// Returns true if the whole range has been read.
    pub(super) fn is_done(&self) -> bool {
        self.pages.next().is_none()
    }

    /// Returns the next page, or `None` at the end of the range.
    pub(super) async fn next(&mut self) -> Result<Option<Page>> {
        let mut budget = RetryBudget::new();
        while let Some((range, limit)) = self.pages.next() {
            let error = match self.read(range, limit).await {
                Ok(page) => return Ok(Some(page)),
                Err(error) => error,
            };

            // A large response can also cause a timeout, so every retry asks for fewer pairs.
            // `ResponseTooLarge` is final, because the client has already tried smaller requests.
            let is_smaller = self.pages.reduce_limit();
            if !is_smaller || error.code() != Code::EntryTooLarge {
                budget.wait(error).await?;
            }
        }
        Ok(None)
    }

    async fn read(&mut self, mut range: KeyRange, limit: usize) -> client::Result<Page> {
        if let Some(client) = &self.regions {
            range = client.within_region(self.source.key_mode(), range).await?;
        }
        let pairs = self.source.scan(range.clone(), limit).await?;
        Ok(Page { range: self.pages.advance(range, &pairs), pairs })
    }
}

/// Returns the next page of one of the client's own scanners, with retries.
pub(super) async fn next_page(scanner: &mut client::Scanner) -> Result<Option<Vec<VersionedPair>>> {
    let mut budget = RetryBudget::new();
    loop {
        match scanner.next_versioned_page().await {
            Ok(page) => return Ok(page),
            Err(error) => budget.wait(error).await?,
        }
    }
}

/// In API v2, TiKV rejects a transactional scan whose bounds start with different bytes, even
/// `x..y`. Replaces such an end with a bound above all keys that the range can hold.
fn within_first_byte(range: KeyRange) -> KeyRange {
    match range.start.first() {
        Some(first) if range.end.first() != Some(first) => {
            let mut end = vec![0xff; limits::KEY_BYTES_MAX + 1];
            end[0] = *first;
            KeyRange::new(range.start, end)
        }
        _ => range,
    }
}
