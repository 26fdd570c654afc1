//! Drives a scan in pages.
//!
//! The protocol limits a scan by its number of pairs, whose size the client cannot know. A read
//! therefore has a quota in bytes. If it exceeds the quota, it starts again with fewer pairs.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use types::{Cf, Code, TimeStamp, limits};

use super::{Client, RawClient, TxnClient, gc_barrier::Protection};
use crate::{
    CallOptions, Error, Pair, Response, Result, ScanOptions,
    request::{Reply, StoreError},
    scan::{Cursor, size_of_pair},
    txn::{Command, command, read, transaction::Reads},
};

/// A scan that returns one page at a time. It buffers at most 32 MiB, whatever the size of the values.
#[derive(Debug)]
#[must_use = "a scanner reads nothing until a page is requested"]
pub struct Scanner {
    client: Client,
    options: CallOptions,
    /// `None` after the last page, so that a finished scan does not hold GC back.
    source: Option<Source>,
    cursor: Cursor,
}

/// The data that a scan reads.
#[derive(Debug)]
pub(super) enum Source {
    Raw(Cf),
    Snapshot { version: TimeStamp, _protection: Arc<Protection> },
    Txn { version: TimeStamp, reads: Weak<Reads>, record: fn(&Reads, &Command, &[Pair]) },
}

/// The bytes that one read has received from all regions.
#[derive(Clone, Debug, Default)]
pub(super) struct ScanQuota(Arc<AtomicUsize>);

impl ScanQuota {
    /// Counts the pairs of `response`, and rejects it if the read has become too large.
    pub(super) fn charge(&self, response: Response) -> Reply {
        let pairs = match &response {
            Response::Pairs(pairs) => pairs,
            Response::Txn(txn) if let command::Reply::Pairs(pairs) = &txn.reply => pairs,
            _ => return Ok(response),
        };

        let bytes = pairs.iter().map(size_of_pair).sum();
        if self.0.fetch_add(bytes, Ordering::Relaxed) + bytes > limits::MESSAGE_BYTES_MAX {
            let message = "a page of the scan is too large".to_owned();
            return Err(StoreError::Refused { code: Code::EntryTooLarge, message });
        }
        Ok(response)
    }
}

impl Scanner {
    pub(super) fn new(
        client: &Client,
        options: CallOptions,
        source: Source,
        cursor: Cursor,
    ) -> Scanner {
        Scanner { client: client.clone(), options, source: Some(source), cursor }
    }

    /// Returns the next pairs, or `None` at the end. A failed or cancelled call can be repeated.
    ///
    /// # Errors
    /// Returns an error if a read fails or times out, or if the scan's transaction has ended.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Pair>>> {
        self.advance(self.deadline(), true).await
    }

    /// Returns all pairs, within one timeout.
    pub(super) async fn collect(mut self) -> Result<Vec<Pair>> {
        let deadline = self.deadline();
        let mut pairs = Vec::new();
        while let Some(page) = self.advance(deadline, false).await? {
            pairs.extend(page);
        }
        Ok(pairs)
    }

    fn deadline(&self) -> Duration {
        self.client.inner.epoch.elapsed().saturating_add(self.options.timeout)
    }

    fn advance(
        &mut self,
        deadline: Duration,
        has_quota: bool,
    ) -> BoxFuture<'_, Result<Option<Vec<Pair>>>> {
        Box::pin(async move {
            loop {
                if let Some(page) = self.cursor.take_page() {
                    return Ok(Some(page));
                }
                let (Some(source), Some(scan)) = (&self.source, self.cursor.next_read()) else {
                    self.source = None;
                    return Ok(None);
                };

                let limit = scan.limit;
                let can_shrink = has_quota && limit > 1;
                let scan_quota = can_shrink.then(ScanQuota::default);
                let client = Client { scan_quota, ..self.client.clone() };
                let timeout = deadline.saturating_sub(client.inner.epoch.elapsed());

                match source.read(client, CallOptions { timeout, ..self.options }, scan).await {
                    Err(error) if can_shrink && error.code() == Code::EntryTooLarge => {
                        self.cursor.on_too_large(limit);
                    }
                    pairs => self.cursor.on_read(limit, pairs?),
                }
            }
        })
    }
}

impl Source {
    async fn read(
        &self,
        client: Client,
        options: CallOptions,
        scan: ScanOptions,
    ) -> Result<Vec<Pair>> {
        let ScanOptions { range, limit, direction, keys_only, .. } = scan;
        let (version, reads) = match self {
            Source::Raw(cf) => {
                let raw = RawClient::new(client, options).with_cf(*cf);
                return raw.scan_with(range, limit, direction, keys_only).await;
            }
            Source::Snapshot { version, .. } => (*version, None),
            Source::Txn { version, reads, record } => {
                let ended =
                    || Error::refused(Code::InvalidRequest, "the scan's transaction has ended");
                (*version, Some((reads.upgrade().ok_or_else(ended)?, record)))
            }
        };

        let command = Command::Scan { range, limit, keys_only, direction, at: read::at(version) };
        let pairs = TxnClient::new(client, options).read(command.clone()).await?;
        if let Some((reads, record)) = reads {
            record(&reads, &command, &pairs);
        }
        Ok(pairs)
    }
}
