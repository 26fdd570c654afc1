//! The calls of [`TxnClient`] that are a whole transaction.

use std::time::Duration;

use futures_util::future::BoxFuture;
use types::{Bytes, Code, KeyRange, TimeStamp};

use super::{Core, Retries, Snapshot, Transaction, TxnClient};
use crate::{
    Error, Result, TimeToLive, VersionedPair,
    request::copy,
    txn::{Expiry, Locking},
};

/// A write of one key.
#[derive(Debug)]
enum Write {
    /// Puts the value, or deletes the key.
    Set(Option<Bytes>, Expiry),
    /// Like `Set`, if the key has this version.
    SetIf(Option<TimeStamp>, Option<Bytes>, Expiry),
    Ttl(Option<Duration>),
}

impl TxnClient {
    /// Returns the current value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        self.current().await?.get(key).await
    }

    /// Like [`TxnClient::get`], with the key's version and deadline.
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<VersionedPair>> {
        self.current().await?.get_versioned(key).await
    }

    /// Returns the remaining TTL of `key`.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        self.current().await?.ttl(key).await
    }

    /// Returns the current number of keys in `range`. The stores count them.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        self.current().await?.count(range).await
    }

    async fn current(&self) -> Result<Snapshot> {
        Ok(self.snapshot(self.timestamp().await?))
    }

    /// Sets `key` to `value` without a deadline, and returns the key's new version.
    ///
    /// # Errors
    /// Retries conflicts until the timeout. Returns the other errors of [`Transaction::commit`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<TimeStamp> {
        self.set(copy(key), Some(copy(value)), Expiry::Never).await
    }

    /// Like [`TxnClient::put`], for a key that expires after `ttl`.
    ///
    /// # Errors
    /// Also returns the errors of [`Transaction::put_with_ttl`].
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<TimeStamp> {
        self.set(copy(key), Some(copy(value)), Expiry::After(ttl)).await
    }

    /// Deletes `key` if it exists, and returns the commit timestamp.
    ///
    /// # Errors
    /// See [`TxnClient::put`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<TimeStamp> {
        self.set(copy(key), None, Expiry::Never).await
    }

    pub(super) async fn set(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        expiry: Expiry,
    ) -> Result<TimeStamp> {
        let commit_ts = self.write(key, Write::Set(value, expiry)).await?;
        Ok(commit_ts.expect("an unconditional write should have a commit timestamp"))
    }

    /// Makes `key` expire after `ttl`, or never. Returns the key's new version, or `None` if the key
    /// does not exist.
    ///
    /// # Errors
    /// See [`TxnClient::put_with_ttl`].
    pub async fn set_ttl(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Option<Duration>,
    ) -> Result<Option<TimeStamp>> {
        self.write(copy(key), Write::Ttl(ttl)).await
    }

    /// Sets `key` to `value` if the key has this `version`. If `version` is `None`, the key must not
    /// exist. If `value` is `None`, the key is deleted. Returns the commit timestamp, or `None` if
    /// the key has another version.
    ///
    /// # Errors
    /// Returns [`Code::InvalidRequest`] for a version from the future, and for a TTL without a value.
    /// Also returns the errors of [`TxnClient::put_with_ttl`].
    pub async fn put_if_version(
        &self,
        key: impl AsRef<[u8]>,
        version: Option<TimeStamp>,
        value: Option<&[u8]>,
        ttl: Option<Duration>,
    ) -> Result<Option<TimeStamp>> {
        if value.is_none() && ttl.is_some() {
            let message = "cannot give a TTL to a deletion; pass a value, or omit the TTL";
            return Err(Error::refused(Code::InvalidRequest, message));
        }
        self.write(copy(key), Write::SetIf(version, value.map(copy), Expiry::from_ttl(ttl))).await
    }

    /// Checks a version or a read timestamp that comes from outside the program.
    ///
    /// # Errors
    /// Returns [`Code::InvalidRequest`] if the TSO has not reached `ts`, or another error if the
    /// scheduler is unreachable.
    pub async fn check_not_future(&self, ts: TimeStamp) -> Result<()> {
        check_reached(ts, self.timestamp().await?)
    }

    /// Commits `write`. Returns `None` if its condition does not hold.
    fn write(&self, key: Bytes, write: Write) -> BoxFuture<'_, Result<Option<TimeStamp>>> {
        Box::pin(async move {
            let mut retries = Retries::new(self);
            let mut locking = Locking::Optimistic;
            loop {
                let start_ts = self.timestamp().await?;
                let core = Core::new(start_ts, locking, self.mode, self.now());
                let mut txn = Transaction::open(self, core.with_short_lock_ttl());

                let result = match write.apply(&mut txn, &key).await {
                    Ok(true) => txn.commit().await,
                    Ok(false) => return Ok(None),
                    Err(error) => {
                        drop(txn);
                        Err(error)
                    }
                };
                match result {
                    Err(error) if error.is_conflict() && retries.has_time() => {
                        retries.back_off().await
                    }
                    result => return result,
                }

                // An optimistic write could lose against the writers of a busy key for ever. A stale
                // version cannot become current again, so a comparison needs no place in the queue.
                if !matches!(write, Write::SetIf(..)) {
                    locking = Locking::Pessimistic;
                }
            }
        })
    }
}

impl Write {
    /// Buffers the write in `txn`. Returns false if its condition does not hold.
    async fn apply(&self, txn: &mut Transaction, key: &Bytes) -> Result<bool> {
        let (value, expiry) = match self {
            Write::Ttl(ttl) => return txn.set_ttl(key, *ttl).await,
            Write::Set(value, expiry) => (value, *expiry),
            Write::SetIf(version, value, expiry) => {
                txn.check_expiry(*expiry).await?;
                check_reached(version.unwrap_or_default(), txn.start_ts())?;

                // A store that does not report versions must not match every key.
                let current = txn.get_versioned(key).await?.map(|pair| pair.version);
                if current != *version || current == Some(TimeStamp::ZERO) {
                    txn.report_conflict(key);
                    return Ok(false);
                }
                (value, *expiry)
            }
        };

        match value {
            Some(value) => txn.write(key.clone(), value.clone(), expiry).await?,
            None => txn.delete(key).await?,
        }
        Ok(true)
    }
}

fn check_reached(ts: TimeStamp, now: TimeStamp) -> Result<()> {
    if ts > now {
        let message = format!(
            "timestamp {ts} is in the future: the cluster has only reached {now}; use a version or \
             a timestamp that this cluster has returned"
        );
        return Err(Error::refused(Code::InvalidRequest, message));
    }
    Ok(())
}
