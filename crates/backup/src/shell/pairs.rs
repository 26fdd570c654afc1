//! Streams the pairs of a key range in order, for export.

use client::{Client, ExpiringPair, RawExport, ScanOptions, Scanner};
use types::{Cf, KeyRange, key::successor};

use super::{retry::RetryBudget, scan::next_page};
use crate::{Error, KeySet, Result, chunk::expiring};

/// A reader that returns the pairs of a key range in batches.
#[derive(Debug)]
pub struct PairReader(Kind);

#[derive(Debug)]
enum Kind {
    Txn(Box<Scanner>),
    Raw(Box<Raw>),
}

#[derive(Debug)]
struct Raw {
    client: Client,
    cf: Cf,
    remaining: KeyRange,
    is_done: bool,
    region: Option<RawExport>,
    budget: RetryBudget,
}

impl PairReader {
    /// Starts reading `range`. Transactional data is read at the current timestamp. Raw data is
    /// read region by region.
    ///
    /// # Errors
    /// Returns an error if a timestamp cannot be fetched from the scheduler.
    pub async fn new(client: &Client, key_set: KeySet, range: KeyRange) -> Result<PairReader> {
        Ok(PairReader(match key_set {
            KeySet::Txn => {
                let read_ts = client.timestamp().await?;
                let snapshot = client.for_backup().txn().snapshot(read_ts);
                Kind::Txn(Box::new(snapshot.scanner(ScanOptions::new(range))))
            }
            KeySet::Raw(cf) => Kind::Raw(Box::new(Raw {
                client: client.for_backup(),
                cf,
                remaining: range,
                is_done: false,
                region: None,
                budget: RetryBudget::new(),
            })),
        }))
    }

    /// Returns the next batch of pairs, or `None` at the end of the range.
    ///
    /// # Errors
    /// Returns an error if the cluster rejects the read or retries are exhausted.
    pub async fn next(&mut self) -> Result<Option<Vec<ExpiringPair>>> {
        match &mut self.0 {
            Kind::Txn(scanner) => {
                let page = next_page(scanner).await?;
                Ok(page.map(|page| page.into_iter().map(expiring).collect()))
            }
            Kind::Raw(raw) => raw.next().await,
        }
    }
}

impl Raw {
    async fn next(&mut self) -> Result<Option<Vec<ExpiringPair>>> {
        while !self.is_done && !self.remaining.is_empty() {
            match self.read_batch().await {
                Ok(Some(pairs)) => {
                    self.budget.reset();
                    return Ok(Some(pairs));
                }
                Ok(None) => {}
                // Resume after the last returned key. The rest of the region then comes from a
                // newer snapshot.
                Err(Error::Cluster(error)) => {
                    self.region = None;
                    self.budget.wait(error).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads the next batch of the region export. Returns `None` if the batch belongs to another
    /// column family or the region is exhausted.
    async fn read_batch(&mut self) -> Result<Option<Vec<ExpiringPair>>> {
        let region = match &mut self.region {
            Some(region) => region,
            none => none.insert(self.client.export_raw(self.remaining.clone()).await?),
        };

        match region.next().await? {
            Some((cf, pairs)) if cf == self.cf => {
                if let Some(last) = pairs.last() {
                    self.remaining.start = successor(&last.key);
                }
                Ok(Some(pairs))
            }
            Some(_) => Ok(None),
            None => {
                let end = region.range().end.clone();
                self.is_done = end == self.remaining.end;
                self.remaining.start = end;
                self.region = None;
                Ok(None)
            }
        }
    }
}
