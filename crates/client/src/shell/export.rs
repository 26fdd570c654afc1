//! Store RPCs used only by backups. They export a snapshot of a region's raw data, and list the
//! transactional keys written since the previous backup.

mod copy;

use std::fmt;

use futures_util::future::BoxFuture;
use proto::{
    errorpb,
    internal::{
        RawExportPart, RawExportRequest, WrittenRequest, raw_export_client::RawExportClient,
        txn_export_client::TxnExportClient,
    },
};
use tonic::{Streaming, transport::Channel};
use types::{Bytes, Cf, Code, KeyRange, TimeStamp};

use super::{Client, send, wire};
use crate::{
    Error, ExpiringPair, KeyLayout, Result, raw,
    request::{Failure, StoreError, Target},
};

/// The `request_source` of a copy's requests.
pub(super) const COPY_SOURCE: &str = "tinykv_copy";

/// A streaming export of the raw data in a key range of one region.
pub struct RawExport {
    client: Client,
    target: Target,
    range: KeyRange,
    parts: Streaming<RawExportPart>,
    is_finished: bool,
}

/// The transactional keys that were written in part of a key range during a time interval.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WrittenKeys {
    /// The part of the requested range that this result covers. The part starts at the requested
    /// start key, and does not extend past the region that contains that key.
    pub range: KeyRange,
    /// The keys that may have been created, updated or deleted, or that have expired, in ascending order.
    pub keys: Vec<Bytes>,
    /// The number of unchanged keys in `range`: keys that exist at `until` and were not written
    /// after `since`. See [`Client::written_keys`].
    pub others: u64,
}

/// The part of a range that falls within one region, and a channel to the region's leader.
struct RegionPart {
    target: Target,
    channel: Channel,
    /// The part of the range within the region, in request keys.
    request_range: KeyRange,
    /// The part of the range within the region, in user keys.
    range: KeyRange,
}

impl fmt::Debug for RawExport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawExport").field("range", &self.range).finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a client whose transactional reads ignore the data that was ingested after their
    /// timestamp. TiDB ingests at timestamps in the past, so other reads can see such data.
    #[must_use]
    pub fn for_backup(&self) -> Client {
        Client { request_source: wire::BACKUP_SOURCE, ..self.clone() }
    }

    /// Returns a client for bulk work, whose requests yield to other clients at a busy store. Its
    /// raw writes are resent after a lost response.
    #[doc(hidden)]
    #[must_use]
    pub fn for_bulk_work(&self) -> Client {
        Client { request_source: "tinykv_bulk", ..self.clone() }
    }

    /// Starts exporting `range`, up to the end of the region that contains `range.start`. The
    /// export reads all column families from one snapshot.
    ///
    /// # Errors
    /// Returns an error if the store does not respond. The request is not retried. After
    /// [`Code::Corrupt`], an intact replica takes over within seconds, if the region has one.
    pub async fn export_raw(&self, range: KeyRange) -> Result<RawExport> {
        let layout = self.layout();
        let RegionPart { target, channel, request_range, range } =
            self.first_part(layout, range).await?;
        let mut store = RawExportClient::new(channel).max_decoding_message_size(usize::MAX);
        let context = Some(self.context_for(&target, layout));
        let KeyRange { start: start_key, end: end_key } = request_range;
        let request_range = store.export(RawExportRequest { context, start_key, end_key }).await;
        let parts = match request_range {
            Ok(parts) => parts.into_inner(),
            Err(status) => return Err(self.rpc_error(&target, &status)),
        };
        Ok(RawExport { client: self.clone(), target, range, parts, is_finished: false })
    }

    /// Lists the transactional keys in `range` that were written or have expired after `since` and
    /// at or before `until`. Only the region that contains `range.start` is searched. The GC safe
    /// point must not have passed `since`.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::export_raw`].
    pub async fn written_keys(
        &self,
        range: KeyRange,
        since: TimeStamp,
        until: TimeStamp,
    ) -> Result<WrittenKeys> {
        let layout = self.txn_layout();
        let RegionPart { target, channel, request_range, mut range } =
            self.first_part(layout, range).await?;
        let context = self.context_for(&target, layout);
        let KeyRange { start: start_key, end: end_key } = request_range;
        let request = WrittenRequest {
            context: Some(context),
            start_key,
            end_key,
            since: since.0,
            until: until.0,
        };

        let mut store = TxnExportClient::new(channel).max_decoding_message_size(usize::MAX);
        let response = match store.written(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return Err(self.rpc_error(&target, &status)),
        };
        self.check_response(&target, response.region_error, &response.error)?;

        let user_key = |key: Bytes| {
            let key = layout.user_key(&key).filter(|key| range.contains(key));
            key.ok_or_else(|| invalid_response(&target, "key outside the requested range"))
        };
        let keys = response.keys.into_iter().map(user_key).collect::<Result<_>>()?;

        // The store stopped early, so the keys cover only a part of the range.
        if !response.next_key.is_empty() {
            range.end = user_key(response.next_key)?;
        }
        Ok(WrittenKeys { range, keys, others: response.others })
    }

    /// Locates the region that contains `range.start`, and restricts `range` to that region.
    fn first_part(&self, layout: KeyLayout, range: KeyRange) -> BoxFuture<'_, Result<RegionPart>> {
        Box::pin(async move {
            let request_range = layout.request_range(range.clone());
            let location = self.locate_first(layout, &request_range).await?;
            let clamped = raw::clamp(&request_range, &location.range, layout)?;
            let end = if clamped.end == request_range.end {
                range.end
            } else {
                layout.user_key(&clamped.end).ok_or_else(|| Error::BadAnswer {
                    who: "the scheduler".to_owned(),
                    what: "region end key is outside the keyspace".to_owned(),
                })?
            };
            let target = location.target;
            let connection = self.inner.connections.get(&target.address);
            let connection = connection.map_err(|reason| unreachable(&target, reason))?;
            let range = KeyRange { start: range.start, end };
            Ok(RegionPart { target, channel: connection.channel(), request_range: clamped, range })
        })
    }

    /// Converts the error fields of a response into an error, and updates the region cache on a
    /// region error.
    pub(super) fn check_response(
        &self,
        target: &Target,
        region_error: Option<Box<errorpb::Error>>,
        error: &str,
    ) -> Result<()> {
        let error = match region_error {
            Some(error) => wire::region_error(*error, &target.context),
            None if error.is_empty() => return Ok(()),
            None => wire::rejection(error),
        };

        self.inner.connections.on_store_error(&target.address, &error);
        Err(match error {
            StoreError::Region(error) => {
                self.inner.routes.lock().on_region_error(target, &error);
                Error::Region(error)
            }
            StoreError::Refused { code: Code::ClusterMismatch, message } => {
                self.inner.routes.lock().on_foreign_store(target, message)
            }
            StoreError::Refused { code, message } => Error::Refused { code, message },
            StoreError::NotNow(reason) => Error::not_now(reason),
            StoreError::Nonsense(what) => invalid_response(target, &what),
        })
    }

    /// Converts the status of a failed RPC or a broken stream into an error.
    pub(super) fn rpc_error(&self, target: &Target, status: &tonic::Status) -> Error {
        match send::classify_status(status) {
            Ok(StoreError::Refused { code: Code::Unsupported, .. }) => {
                let store = target.store;
                let address = &target.address;
                let message = format!("store {store} at {address} does not support this request");
                Error::refused(Code::Unsupported, message)
            }
            Ok(StoreError::Refused { code, message }) => Error::Refused { code, message },
            Ok(StoreError::Region(error)) => Error::Region(error),
            Ok(StoreError::NotNow(reason) | StoreError::Nonsense(reason))
            | Err(Failure::NotSent(reason) | Failure::NoAnswer(reason)) => {
                self.on_store_failure(target);
                unreachable(target, reason)
            }
        }
    }
}

fn invalid_response(target: &Target, what: &str) -> Error {
    Error::BadAnswer { who: format!("store {}", target.store), what: what.to_owned() }
}

pub(super) fn unreachable(target: &Target, reason: String) -> Error {
    Error::StoreUnreachable { store: target.store, address: target.address.to_string(), reason }
}

impl RawExport {
    /// Returns the range that this export covers: the requested range, truncated at the end of the
    /// region.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns whether the whole export has been received.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns the next batch of pairs from one column family, in key order, or `None` at the end
    /// of the export. A batch may be empty.
    ///
    /// # Errors
    /// Returns an error if the stream fails. The caller must then discard the earlier batches,
    /// because a new export would read a different snapshot.
    pub async fn next(&mut self) -> Result<Option<(Cf, Vec<ExpiringPair>)>> {
        if self.is_finished {
            return Ok(None);
        }

        let part = match self.parts.message().await {
            Ok(Some(part)) => part,
            Ok(None) => {
                let reason = "the export stream ended before its last chunk".to_owned();
                return Err(unreachable(&self.target, reason));
            }
            Err(status) => return Err(self.client.rpc_error(&self.target, &status)),
        };
        self.client.check_response(&self.target, part.region_error, &part.error)?;

        let layout = self.client.layout();
        let invalid = |what| invalid_response(&self.target, what);
        let cf = Cf::parse(&part.cf).ok_or_else(|| invalid("unknown column family"))?;
        let mut pairs = Vec::with_capacity(part.records.len());
        for record in part.records {
            let key = layout.user_key(&record.key).filter(|key| self.range.contains(key));
            let key = key.ok_or_else(|| invalid("key outside the requested range"))?;
            let expire_at_ms = (record.expire_at_ms != 0).then_some(record.expire_at_ms);
            pairs.push(ExpiringPair { key, value: record.value, expire_at_ms });
        }

        self.is_finished = part.is_last;
        Ok(Some((cf, pairs)))
    }
}
