//! The raw key-value API.

use std::time::Duration;

use types::{Bytes, Cf, KeyRange};

use super::{Client, Scanner, scanner::Source, send::Ttls};
use crate::{
    CallOptions, Checksum, Direction, Error, Pair, Previous, Request, Response, Result,
    ScanOptions, SwapValue, TimeToLive,
    call::AmbiguousWrites,
    request::{copy, ttl_secs},
    scan::Cursor,
};

/// A client for raw key-value operations on one column family. Clones are cheap.
///
/// An empty value is valid, and is distinct from a missing key.
///
/// # Errors
/// Operations are retried until their timeout expires. A write that fails with
/// [`Error::Undetermined`] may have taken effect, or may take effect later. After any other error,
/// a single-key write has not taken effect, but a batch or range operation may be partially
/// applied.
#[derive(Clone, Debug)]
pub struct RawClient {
    client: Client,
    cf: Cf,
    options: CallOptions,
}

impl RawClient {
    pub(super) fn new(client: Client, options: CallOptions) -> RawClient {
        RawClient { client, cf: Cf::Default, options }
    }

    /// Returns a client that operates on column family `cf`.
    #[must_use]
    pub fn with_cf(mut self, cf: Cf) -> RawClient {
        self.cf = cf;
        self
    }

    /// Returns a client with the given timeout for each operation, including retries.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> RawClient {
        self.options.timeout = timeout;
        self
    }

    /// Returns a client with the given policy for writes that receive no response.
    #[must_use]
    pub fn with_ambiguous_writes(mut self, ambiguous_writes: AmbiguousWrites) -> RawClient {
        self.options.ambiguous_writes = ambiguous_writes;
        self
    }

    async fn run(&self, request: Request) -> Result<Response> {
        self.client.run(request, self.options).await
    }

    async fn run_write(&self, request: Request) -> Result<()> {
        match self.run(request).await? {
            Response::Done => Ok(()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        match self.run(Request::Get { cf: self.cf, key: copy(key) }).await? {
            Response::Value(value) => Ok(value),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Reads `keys` and returns their pairs, in the order of `keys`. Keys that do not exist are
    /// omitted.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys = keys.into_iter().map(copy).collect();
        match self.run(Request::BatchGet { cf: self.cf, keys }).await? {
            Response::Pairs(pairs) => Ok(pairs),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sets `key` to `value`, with no expiry.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, None).await
    }

    /// Sets `key` to `value`, with an optional TTL. The TTL is rounded up to whole seconds, and
    /// requires API mode v1ttl or v2.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Option<Duration>,
    ) -> Result<()> {
        let key = copy(key);
        let value = copy(value);
        self.run_write(Request::Put { cf: self.cf, key, value, ttl_secs: ttl_secs(ttl) }).await
    }

    /// Writes all `pairs`, with an optional TTL. If a key appears more than once, its last value
    /// wins.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn batch_put(
        &self,
        pairs: impl IntoIterator<Item = Pair>,
        ttl: Option<Duration>,
    ) -> Result<()> {
        let pairs = pairs.into_iter().collect();
        self.run_write(Request::BatchPut { cf: self.cf, pairs, ttl_secs: ttl_secs(ttl) }).await
    }

    /// Writes all `pairs`, each with its own TTL. If a key appears more than once, its last pair
    /// wins.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn batch_put_with_ttls(
        &self,
        pairs: impl IntoIterator<Item = (Pair, Option<Duration>)>,
    ) -> Result<()> {
        let (pairs, ttls): (Vec<Pair>, Vec<Option<Duration>>) = pairs.into_iter().unzip();
        if ttls.iter().all(|ttl| *ttl == ttls[0]) {
            return self.batch_put(pairs, ttls.first().copied().flatten()).await;
        }
        self.client.wait_for_scope(self.options.timeout).await?;
        let layout = self.client.layout();
        let keys = pairs.iter().map(|pair| layout.request_key(pair.key.clone()));
        let ttls: Ttls = keys.zip(ttls.into_iter().map(ttl_secs)).collect();
        let request = Request::BatchPut { cf: self.cf, pairs, ttl_secs: 0 };
        self.client.run_with_ttls(request, self.options, Some(&ttls)).await.map(drop)
    }

    /// Deletes `key` if it exists.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.run_write(Request::Delete { cf: self.cf, key: copy(key) }).await
    }

    /// Deletes `keys`. Keys that do not exist are ignored.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn batch_delete<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        let keys = keys.into_iter().map(copy).collect();
        self.run_write(Request::BatchDelete { cf: self.cf, keys }).await
    }

    /// Deletes all keys in `range`. The deletion is not atomic, because regions are processed one
    /// at a time.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn delete_range(&self, range: impl Into<KeyRange>) -> Result<()> {
        self.run_write(Request::DeleteRange { cf: self.cf, range: range.into() }).await
    }

    /// Returns the first `limit` pairs in `range`, in ascending key order. Each region is read at a
    /// different time, so the result is not a consistent snapshot.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn scan(&self, range: impl Into<KeyRange>, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Forward, false).await
    }

    /// Scans like [`RawClient::scan`], but in the given `direction`. Omits the values if
    /// `keys_only` is set.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn scan_with(
        &self,
        range: impl Into<KeyRange>,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        let range = range.into();
        match self.run(Request::Scan { cf: self.cf, range, limit, keys_only, direction }).await? {
            Response::Pairs(pairs) => Ok(pairs),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the number of keys in `range`. Each region is counted at a different time. In column
    /// family `default`, the stores send no keys.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range: KeyRange = range.into();
        if self.cf == Cf::Default {
            return Ok(self.checksum(range).await?.pairs);
        }

        let mut scanner = self.scanner(ScanOptions { keys_only: true, ..ScanOptions::new(range) });
        let mut keys = 0;
        while let Some(page) = scanner.next_page().await? {
            keys += page.len() as u64;
        }
        Ok(keys)
    }

    /// Starts a scan in pages. Each page is read at a different time.
    pub fn scanner(&self, options: ScanOptions) -> Scanner {
        let cursor = Cursor::new(options, Default::default());
        Scanner::new(&self.client, self.options, Source::Raw(self.cf), cursor)
    }

    /// Atomically sets `key` to `new` if its current value is `expected`. If `expected` is `None`,
    /// the key must not exist. If `new` is `None`, the key is deleted. Returns whether the swap
    /// happened, and the previous value.
    ///
    /// The operation is linearizable with respect to every other write that sets the key's value,
    /// including plain puts.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: impl SwapValue,
        new: impl SwapValue,
        ttl: Option<Duration>,
    ) -> Result<(bool, Previous)> {
        let key = copy(key);
        let expected = expected.into_value();
        let new = new.into_value();
        let request =
            Request::CompareAndSwap { cf: self.cf, key, expected, new, ttl_secs: ttl_secs(ttl) };
        match self.run(request).await? {
            Response::Swapped { swapped, previous } => Ok((swapped, Previous(previous))),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the remaining TTL of `key`.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        match self.run(Request::Ttl { cf: self.cf, key: copy(key) }).await? {
            Response::Ttl(ttl) => Ok(ttl),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns a checksum of the pairs in `range`, in column family `default`.
    ///
    /// # Errors
    /// See [`RawClient`].
    pub async fn checksum(&self, range: impl Into<KeyRange>) -> Result<Checksum> {
        match self.run(Request::Checksum { range: range.into() }).await? {
            Response::Checksum(sum) => Ok(sum),
            other => Err(unexpected_response(&other)),
        }
    }
}

/// Returns the error for a response that does not match its request type. A mismatch indicates a
/// bug in `raw::Merge`.
fn unexpected_response(response: &Response) -> Error {
    Error::BadAnswer { who: "this client".to_owned(), what: format!("{response:?}") }
}
