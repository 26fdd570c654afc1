//! Drives a scan in pages.
//!
//! The protocol limits a scan by its number of pairs, whose size the client cannot know. A read
//! therefore has a quota in bytes. If it exceeds the quota, it starts again with fewer pairs. A
//! tinykv store usually prevents that, because it pauses a transactional scan after a full page.

use std::{
    fmt,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt as _, Stream, future::BoxFuture};
use types::{Cf, Code, TimeStamp, limits, sync::Mutex};

use super::{Client, RawClient, TxnClient, gc_barrier::Protection};
use crate::{
    CallOptions, Error, Pair, Response, Result, ScanOptions, VersionedPair,
    request::{Reply, StoreError},
    scan::{Cursor, PAGE_BYTES},
    txn::{Command, Detail, command, read, reads::Reads},
};

/// A scan that returns one page at a time. It buffers at most 32 MiB, whatever the size of the values.
///
/// A scanner is also a [`Stream`] of single pairs, which ends after its first error.
#[must_use = "a scanner reads nothing until a page is requested"]
pub struct Scanner {
    client: Client,
    options: CallOptions,
    /// `None` after the last page, so that a finished scan does not hold GC back.
    source: Option<Source>,
    cursor: Cursor,
    /// How much of its pairs the scan has shown, which a transaction records with each read.
    detail: Detail,
    /// The read that the stream is waiting for. The mutex only keeps the scanner `Sync`.
    pending: Option<Mutex<BoxFuture<'static, Result<Fetched>>>>,
    has_stream_failed: bool,
}

/// The outcome of one read.
enum Fetched {
    /// The first pairs of the remaining range. Fewer than `limit` mean that the range ends there.
    Pairs { limit: usize, pairs: Vec<VersionedPair> },
    /// A read of `limit` pairs has exceeded its quota.
    TooLarge { limit: usize },
}

/// The data that a scan reads.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Raw(Cf),
    Snapshot { version: TimeStamp, _protection: Arc<Protection> },
    Txn { version: TimeStamp, reads: Weak<Reads> },
}

/// The bytes that one read has received from all regions.
#[derive(Clone, Debug, Default)]
pub(super) struct ScanQuota(Arc<AtomicUsize>);

impl ScanQuota {
    /// Counts the pairs of `response`, and rejects it if the read has become too large.
    pub(super) fn charge(&self, response: Response) -> Reply {
        let bytes: usize = match &response {
            Response::Pairs(pairs) => pairs.iter().map(|it| it.key.len() + it.value.len()).sum(),
            Response::Txn(txn) if let command::Reply::Pairs(pairs) = &txn.reply => size(pairs),
            _ => return Ok(response),
        };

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
        Scanner {
            client: client.clone(),
            options,
            source: Some(source),
            cursor,
            detail: Detail::Values,
            pending: None,
            has_stream_failed: false,
        }
    }

    /// Returns the next pairs, or `None` at the end. A failed or cancelled call can be repeated.
    ///
    /// # Errors
    /// Returns an error if a read fails or times out, or if the scan's transaction has ended.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Pair>>> {
        Ok(self.advance(self.deadline(), true).await?.map(plain))
    }

    /// Like [`Scanner::next_page`], with the keys' versions and deadlines. Raw keys have neither.
    pub async fn next_versioned_page(&mut self) -> Result<Option<Vec<VersionedPair>>> {
        // A transaction has recorded only the values of the pairs that were read ahead.
        if self.detail == Detail::Values && matches!(self.source, Some(Source::Txn { .. })) {
            self.detail = Detail::Versions;
            self.cursor.forget_read_ahead();
        }
        self.advance(self.deadline(), true).await
    }

    /// Returns all pairs, within one timeout.
    pub(super) async fn read_all(mut self) -> Result<Vec<Pair>> {
        let deadline = self.deadline();
        let mut pairs = Vec::new();
        while let Some(page) = self.advance(deadline, false).await? {
            pairs.extend(page.into_iter().map(Pair::from));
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
    ) -> BoxFuture<'_, Result<Option<Vec<VersionedPair>>>> {
        self.pending = None;
        Box::pin(async move {
            loop {
                if let Some(page) = self.cursor.take_page(usize::MAX) {
                    return Ok(Some(page));
                }
                let Some(read) = self.next_read(deadline, has_quota) else { return Ok(None) };
                let fetched = read.await?;
                self.on_fetched(fetched);
            }
        })
    }

    /// Returns the next read, or `None` if the scan has ended.
    fn next_read(
        &mut self,
        deadline: Duration,
        has_quota: bool,
    ) -> Option<BoxFuture<'static, Result<Fetched>>> {
        let Some((source, scan)) = self.source.clone().zip(self.cursor.next_read()) else {
            self.source = None;
            return None;
        };

        let limit = scan.limit;
        let can_shrink = has_quota && limit > 1;
        let scan_quota = can_shrink.then(ScanQuota::default);
        let client = Client { scan_quota, ..self.client.clone() };
        let timeout = deadline.saturating_sub(client.inner.epoch.elapsed());
        let options = CallOptions { timeout, ..self.options };
        let detail = self.detail;

        Some(Box::pin(async move {
            match source.read(client, options, scan, detail).await {
                Err(error) if can_shrink && error.code() == Code::EntryTooLarge => {
                    Ok(Fetched::TooLarge { limit })
                }
                fetched => fetched,
            }
        }))
    }

    fn on_fetched(&mut self, fetched: Fetched) {
        match fetched {
            Fetched::Pairs { limit, pairs } => self.cursor.on_read(limit, pairs),
            Fetched::TooLarge { limit } => self.cursor.on_too_large(limit),
        }
    }
}

impl Stream for Scanner {
    type Item = Result<Pair>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Pair>>> {
        let scanner = self.get_mut();
        while !scanner.has_stream_failed {
            let Some(pending) = &scanner.pending else {
                if let Some(pair) = scanner.cursor.take_page(1).and_then(|mut page| page.pop()) {
                    return Poll::Ready(Some(Ok(pair.into())));
                }
                let Some(read) = scanner.next_read(scanner.deadline(), true) else { break };
                scanner.pending = Some(Mutex::new(read));
                continue;
            };

            let fetched = ready!(pending.lock().poll_unpin(cx));
            scanner.pending = None;
            match fetched {
                Ok(fetched) => scanner.on_fetched(fetched),
                Err(error) => {
                    scanner.has_stream_failed = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        Poll::Ready(None)
    }
}

impl fmt::Debug for Scanner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scanner")
            .field("source", &self.source)
            .field("cursor", &self.cursor)
            .finish_non_exhaustive()
    }
}

impl Source {
    async fn read(
        self,
        client: Client,
        options: CallOptions,
        scan: ScanOptions,
        detail: Detail,
    ) -> Result<Fetched> {
        let ScanOptions { range, mut limit, direction, keys_only, .. } = scan;
        let (version, reads) = match &self {
            Source::Raw(cf) => {
                let raw = RawClient::new(client, options).with_cf(*cf);
                let pairs = raw.scan_with(range, limit, direction, keys_only).await?;
                let pairs = pairs.into_iter().map(VersionedPair::from).collect();
                return Ok(Fetched::Pairs { limit, pairs });
            }
            Source::Snapshot { version, .. } => (*version, None),
            Source::Txn { version, reads } => {
                let ended =
                    || Error::refused(Code::InvalidRequest, "the scan's transaction has ended");
                (*version, Some(reads.upgrade().ok_or_else(ended)?))
            }
        };

        // A read with a quota stops at a full page, as if that had been its limit.
        let bytes_max = if client.scan_quota.is_some() { PAGE_BYTES } else { usize::MAX };
        let scan = |limit| Command::Scan {
            range: range.clone(),
            limit,
            keys_only,
            direction,
            at: read::at(version),
        };
        let pairs = TxnClient::new(client, options).read_up_to(scan(limit), bytes_max).await?;
        if size(&pairs) >= bytes_max {
            limit = pairs.len();
        }

        if let Some(reads) = reads {
            reads.record(&scan(limit), &pairs, detail);
        }
        Ok(Fetched::Pairs { limit, pairs })
    }
}

/// Drops the versions and the deadlines of `pairs`.
pub(super) fn plain(pairs: Vec<VersionedPair>) -> Vec<Pair> {
    pairs.into_iter().map(Pair::from).collect()
}

fn size(pairs: &[VersionedPair]) -> usize {
    pairs.iter().map(VersionedPair::size).sum()
}
