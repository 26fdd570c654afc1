//! Streams the pairs of a key range in order, for export.

use client::{Client, LastingPair, RawExport};
use types::{Cf, KeyRange};

use super::{
    patience::Patience,
    walk::{Source, Walk},
};
use crate::{Error, Result, Space};

/// A reader that returns the pairs of a key range in batches.
#[derive(Debug)]
pub struct Pairs(Kind);

#[derive(Debug)]
enum Kind {
    Txn(Box<Walk>),
    Raw(Box<Raw>),
}

#[derive(Debug)]
struct Raw {
    client: Client,
    cf: Cf,
    left: KeyRange,
    is_over: bool,
    region: Option<RawExport>,
    patience: Patience,
}

impl Pairs {
    /// Starts reading `range`. Transactional data is read at the current timestamp. Raw data is
    /// read region by region.
    ///
    /// # Errors
    /// Returns an error if a timestamp cannot be fetched from the scheduler.
    pub async fn new(client: &Client, space: Space, range: KeyRange) -> Result<Pairs> {
        Ok(Pairs(match space {
            Space::Txn => {
                let at = client.timestamp().await?;
                Kind::Txn(Box::new(Walk::new(Source::new(client, space, at), range)))
            }
            Space::Raw(cf) => Kind::Raw(Box::new(Raw {
                client: client.clone(),
                cf,
                left: range,
                is_over: false,
                region: None,
                patience: Patience::new(),
            })),
        }))
    }

    /// Returns the next batch of pairs, or `None` at the end of the range.
    ///
    /// # Errors
    /// Returns an error if the cluster rejects the read or retries are exhausted.
    pub async fn next(&mut self) -> Result<Option<Vec<LastingPair>>> {
        match &mut self.0 {
            Kind::Txn(walk) => Ok(walk.next().await?.map(|page| {
                let lasting = |pair: client::Pair| LastingPair {
                    key: pair.key,
                    value: pair.value,
                    expire_at_ms: None,
                };
                page.pairs.into_iter().map(lasting).collect()
            })),
            Kind::Raw(raw) => raw.next().await,
        }
    }
}

impl Raw {
    async fn next(&mut self) -> Result<Option<Vec<LastingPair>>> {
        while !self.is_over && !self.left.is_empty() {
            match self.part().await {
                Ok(Some(pairs)) => {
                    self.patience.renew();
                    return Ok(Some(pairs));
                }
                Ok(None) => {}
                // Resume after the last returned key. The rest of the region then comes from a
                // newer snapshot.
                Err(Error::Cluster(error)) => {
                    self.region = None;
                    self.patience.wait(error).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Reads the next batch of the region export. Returns `None` if the batch belongs to another
    /// column family or the region is exhausted.
    async fn part(&mut self) -> Result<Option<Vec<LastingPair>>> {
        let region = match &mut self.region {
            Some(region) => region,
            none => none.insert(self.client.export_raw(self.left.clone()).await?),
        };
        match region.next().await? {
            Some((cf, pairs)) if cf == self.cf => {
                if let Some(last) = pairs.last() {
                    self.left.start = [&last.key[..], &[0]].concat().into();
                }
                Ok(Some(pairs))
            }
            Some(_) => Ok(None),
            None => {
                let end = region.range().end.clone();
                self.is_over = end == self.left.end;
                self.left.start = end;
                self.region = None;
                Ok(None)
            }
        }
    }
}
