//! Scans, summarizes and lists regions in batches.
//!
//! Timestamps share the scheduler's lock and threads, so every scan releases both between batches.
//! A scan is therefore not a snapshot. Its memory does not grow with the number of regions.

use std::{
    collections::VecDeque,
    io::{self, Write as _},
    sync::Arc,
};

use axum::{
    body::Body,
    http::{HeaderName, header},
};
use futures_util::stream;
use health::{RegionSummary, Summarizer};
use scheduler::{RegionInfo, Response, Scheduler};
use serde_json::Value;
use tokio::task::yield_now;
use types::KeyRange;

use super::{ApiError, call_core};
use crate::service::pd::PdService;

/// The number of regions per batch when scanning, and when serializing. Each takes about 1 ms.
const SCAN_BATCH_SIZE: usize = 256;
const SERIALIZE_BATCH_SIZE: usize = 32;

/// A longer listing is streamed, in chunks of this many regions or about 750 KB.
const CHUNK_REGIONS: usize = 1024;

pub(super) type ListResult = Result<([(HeaderName, &'static str); 1], Body), ApiError>;

/// Runs under the scheduler's lock, so it must be quick.
type Visitor<'a> = dyn FnMut(&Scheduler, Arc<RegionInfo>) + Send + 'a;
type Select<T> = dyn Fn(&Scheduler, Arc<RegionInfo>) -> Option<T> + Send + Sync;

/// The position of a scan.
pub(super) struct Cursor {
    pub(super) range: KeyRange,
    /// The number of regions that may still be visited. It is 0 once the scan has ended.
    pub(super) remaining: usize,
}

impl Cursor {
    pub(super) fn all() -> Cursor {
        Cursor { range: KeyRange::all(), remaining: usize::MAX }
    }

    /// Visits the next batch on the leader. Returns false if the scan had already ended.
    pub(super) async fn step(
        &mut self,
        pd: &PdService,
        visitor: &mut Visitor<'_>,
    ) -> Result<bool, ApiError> {
        if self.remaining == 0 {
            return Ok(false);
        }
        let visited = call_core(pd, |scheduler, _| {
            let Response { value: batch, after } = self.next_batch(scheduler)?;
            for info in batch {
                visitor(scheduler, info);
            }
            Ok(Response { value: (), after })
        });
        visited.await?;
        yield_now().await;
        Ok(true)
    }

    fn next_batch(
        &mut self,
        scheduler: &Scheduler,
    ) -> scheduler::Result<Response<Vec<Arc<RegionInfo>>>> {
        let batch = scheduler.scan_regions(&self.range, self.remaining.min(SCAN_BATCH_SIZE))?;
        self.remaining -= batch.value.len();
        match batch.value.last().map(|last| &last.region.range.end) {
            Some(end) if !end.is_empty() && self.range.contains(end) => {
                self.range.start = end.clone()
            }
            _ => self.remaining = 0,
        }
        Ok(batch)
    }
}

/// Calls `visitor` for the first `limit` regions that overlap `range`.
pub(super) async fn visit(
    pd: &PdService,
    range: KeyRange,
    limit: usize,
    visitor: &mut Visitor<'_>,
) -> Result<(), ApiError> {
    let mut cursor = Cursor { range, remaining: limit };
    while cursor.step(pd, visitor).await? {}
    Ok(())
}

/// Summarizes the regions as this member knows them, even if it is a follower.
///
/// # Errors
/// Fails if the scheduler has stopped, or the cluster is not bootstrapped.
pub async fn summarize_regions(
    pd: &PdService,
    mut summarizer: Summarizer,
) -> scheduler::Result<RegionSummary> {
    let mut cursor = Cursor::all();
    while cursor.remaining > 0 {
        for info in pd.scheduler().inspect(|member| cursor.next_batch(member.state()))??.value {
            summarizer.add(&health::region_info(&info));
        }
        yield_now().await;
    }
    Ok(summarizer.finish())
}

/// A response that lists the `found` regions, and then those that `select` picks from the scan.
pub(super) struct Listing<T> {
    pub(super) found: VecDeque<T>,
    pub(super) cursor: Cursor,
    pub(super) select: Box<Select<T>>,
    pub(super) to_json: fn(&T) -> Value,
}

impl<T: Send + 'static> Listing<T> {
    /// Builds the response. A long listing advances only as fast as the client reads, and ends with
    /// its count. If it fails midway, the body is aborted, so that it cannot pass for complete.
    pub(super) async fn respond(mut self, pd: PdService) -> ListResult {
        let headers = [(header::CONTENT_TYPE, "application/json")];
        self.fill(&pd).await?;
        if self.found.len() <= CHUNK_REGIONS {
            let mut body = format!("{{\"count\":{},\"regions\":[", self.found.len()).into_bytes();
            self.write_chunk(&mut body, &mut 0).await;
            body.extend_from_slice(b"]}");
            return Ok((headers, body.into()));
        }

        let chunks = stream::try_unfold((self, pd, 0), |(mut listing, pd, mut count)| async move {
            if listing.found.is_empty() {
                return io::Result::Ok(None);
            }
            let mut chunk = if count == 0 { b"{\"regions\":[".to_vec() } else { Vec::new() };
            listing.write_chunk(&mut chunk, &mut count).await;
            if let Err(ApiError(_, error)) = listing.fill(&pd).await {
                tracing::warn!(error, count, "region listing aborted");
                return Err(io::Error::other(error));
            }
            if listing.found.is_empty() {
                write!(chunk, "],\"count\":{count}}}")?;
            }
            Ok(Some((chunk, (listing, pd, count))))
        });
        Ok((headers, Body::from_stream(chunks)))
    }

    /// Scans until more than a chunk is found, or the scan ends.
    async fn fill(&mut self, pd: &PdService) -> Result<(), ApiError> {
        let Listing { found, cursor, select, .. } = self;
        while found.len() <= CHUNK_REGIONS && cursor.remaining > 0 {
            cursor.step(pd, &mut |scheduler, info| found.extend(select(scheduler, info))).await?;
        }
        Ok(())
    }

    async fn write_chunk(&mut self, body: &mut Vec<u8>, count: &mut usize) {
        for region in self.found.drain(..self.found.len().min(CHUNK_REGIONS)) {
            if *count > 0 {
                body.push(b',');
            }
            serde_json::to_writer(&mut *body, &(self.to_json)(&region))
                .expect("writing to a Vec should not fail");
            *count += 1;
            if count.is_multiple_of(SERIALIZE_BATCH_SIZE) {
                yield_now().await;
            }
        }
    }
}
