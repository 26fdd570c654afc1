//! What only backups ask of stores: raw data of whole regions, each as it is at one moment, and which transactional keys
//! were written since the last backup.

use std::fmt;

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
    Error, KeyLayout, LastingPair, Result, raw,
    request::{Failure, StoreError, Target},
};

/// The raw data of a range of one region, while they arrive.
pub struct RawExport {
    client: Client,
    target: Target,
    range: KeyRange,
    parts: Streaming<RawExportPart>,
    is_over: bool,
}

/// Which keys were written, in a part of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The part: from the beginning of the range to somewhere in a region, or to its end.
    pub range: KeyRange,
    /// Those that may have another value than before, or none, or are new. In order.
    pub keys: Vec<Bytes>,
    /// How many others there are.
    pub others: u64,
}

/// The part of a range that one region holds, and the connection to its leader.
struct RegionPart {
    target: Target,
    channel: Channel,
    /// The part, as requests name it.
    asked: KeyRange,
    /// The part, as users do.
    range: KeyRange,
}

impl fmt::Debug for RawExport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawExport").field("range", &self.range).finish_non_exhaustive()
    }
}

impl Client {
    /// Begins to read what the region of `range.start` has of `range`, in all column families, as it is at one moment.
    ///
    /// # Errors
    /// The store does not answer, or is older than such requests ([`Code::Unsupported`]). Nothing is tried twice.
    pub async fn export_raw(&self, range: KeyRange) -> Result<RawExport> {
        let layout = self.layout();
        let RegionPart { target, channel, asked, range } = self.first_part(layout, range).await?;
        let mut store = RawExportClient::new(channel).max_decoding_message_size(usize::MAX);
        let context = Some(wire::context(&target.context, layout));
        let KeyRange { start: start_key, end: end_key } = asked;
        let asked = store.export(RawExportRequest { context, start_key, end_key }).await;
        let parts = match asked {
            Ok(parts) => parts.into_inner(),
            Err(status) => return Err(self.failed(&target, &status)),
        };
        Ok(RawExport { client: self.clone(), target, range, parts, is_over: false })
    }

    /// Finds out which transactional keys of `range` were written after `since` and not after `until`, as far as the region
    /// of `range.start` has them. No garbage collection may have passed `since`.
    ///
    /// # Errors
    /// As of [`Client::export_raw`].
    pub async fn written(
        &self,
        range: KeyRange,
        since: TimeStamp,
        until: TimeStamp,
    ) -> Result<Written> {
        let layout = self.txn_layout();
        let RegionPart { target, channel, asked, mut range } =
            self.first_part(layout, range).await?;
        let context = Some(wire::context(&target.context, layout));
        let KeyRange { start: start_key, end: end_key } = asked;
        let (since, until) = (since.0, until.0);
        let request = WrittenRequest { context, start_key, end_key, since, until };
        let mut store = TxnExportClient::new(channel).max_decoding_message_size(usize::MAX);
        let answer = match store.written(request).await {
            Ok(answer) => answer.into_inner(),
            Err(status) => return Err(self.failed(&target, &status)),
        };
        self.check(&target, answer.region_error, &answer.error)?;
        let user_key = |key: Bytes| {
            let key = layout.user_key(&key).filter(|key| range.contains(key));
            key.ok_or_else(|| nonsense(&target, "a key that was not asked for"))
        };
        let keys = answer.keys.into_iter().map(user_key).collect::<Result<_>>()?;
        if !answer.next_key.is_empty() {
            range.end = user_key(answer.next_key)?;
        }
        Ok(Written { range, keys, others: answer.others })
    }

    /// Finds the store that leads the region of `range.start`.
    async fn first_part(&self, layout: KeyLayout, range: KeyRange) -> Result<RegionPart> {
        let asked = layout.request_range(range.clone());
        let location = self.locate(layout, &asked.start).await?;
        let of_region = raw::clamp(&asked, &location.range, layout)?;
        let end = match of_region.end == asked.end {
            true => range.end,
            false => layout.user_key(&of_region.end).ok_or_else(|| Error::BadAnswer {
                who: "the scheduler".to_owned(),
                what: "a region ends outside of the keys that were asked for".to_owned(),
            })?,
        };
        let target = location.target;
        let connection = self.inner.connections.get(&target.address);
        let connection = connection.map_err(|reason| unreachable(&target, reason))?;
        let range = KeyRange { start: range.start, end };
        Ok(RegionPart { target, channel: connection.channel(), asked: of_region, range })
    }

    /// What the errors of an answer say, if it has any.
    fn check(
        &self,
        target: &Target,
        region_error: Option<Box<errorpb::Error>>,
        error: &str,
    ) -> Result<()> {
        if let Some(error) = region_error {
            return Err(match wire::region_error(*error, &target.context) {
                StoreError::Region(error) => {
                    self.inner.routes().on_region_error(target, &error);
                    Error::Region(error)
                }
                StoreError::Refused { code, message } => Error::Refused { code, message },
                StoreError::NotNow(reason) | StoreError::Nonsense(reason) => {
                    unreachable(target, reason)
                }
            });
        }
        if !error.is_empty() {
            let (code, message) = wire::coded(error);
            return Err(Error::refused(code.unwrap_or(Code::InvalidRequest), message));
        }
        Ok(())
    }

    /// A stream to a store did not begin, or broke.
    fn failed(&self, target: &Target, status: &tonic::Status) -> Error {
        match send::judge(status) {
            Ok(StoreError::Refused { code: Code::Unsupported, .. }) => {
                let (store, address) = (target.store, &target.address);
                let message =
                    format!("store {store} at {address} does not know this request of backups");
                Error::refused(Code::Unsupported, message)
            }
            Ok(StoreError::Refused { code, message }) => Error::Refused { code, message },
            Ok(StoreError::Region(error)) => Error::Region(error),
            Ok(StoreError::NotNow(reason) | StoreError::Nonsense(reason))
            | Err(Failure::NotSent(reason) | Failure::NoAnswer(reason)) => {
                self.unanswered(target);
                unreachable(target, reason)
            }
        }
    }
}

fn nonsense(target: &Target, what: &str) -> Error {
    Error::BadAnswer { who: format!("store {}", target.store), what: what.to_owned() }
}

fn unreachable(target: &Target, reason: String) -> Error {
    Error::StoreUnreachable { store: target.store, address: target.address.to_string(), reason }
}

impl RawExport {
    /// Which of the keys that were asked for it is about: those up to the end of a region.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Whether all of it has arrived.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// The next pairs of a column family, in order; some may be none. `None`: that was all of them.
    ///
    /// # Errors
    /// It broke off. What came before is worth nothing: the rest would be of another moment.
    pub async fn next(&mut self) -> Result<Option<(Cf, Vec<LastingPair>)>> {
        if self.is_over {
            return Ok(None);
        }
        let part = match self.parts.message().await {
            Ok(Some(part)) => part,
            Ok(None) => {
                let reason = "the answer ended before its last part".to_owned();
                return Err(unreachable(&self.target, reason));
            }
            Err(status) => return Err(self.client.failed(&self.target, &status)),
        };
        self.client.check(&self.target, part.region_error, &part.error)?;
        let layout = self.client.layout();
        let nonsense = |what| nonsense(&self.target, what);
        let cf = Cf::parse(&part.cf).ok_or_else(|| nonsense("an unknown column family"))?;
        let mut pairs = Vec::with_capacity(part.records.len());
        for record in part.records {
            let key = layout.user_key(&record.key).filter(|key| self.range.contains(key));
            let key = key.ok_or_else(|| nonsense("a key that was not asked for"))?;
            let expire_at_ms = (record.expire_at_ms != 0).then_some(record.expire_at_ms);
            pairs.push(LastingPair { key, value: record.value, expire_at_ms });
        }
        self.is_over = part.is_last;
        Ok(Some((cf, pairs)))
    }
}
