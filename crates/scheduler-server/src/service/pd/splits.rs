//! PD's region split RPCs. Stores call them to allocate IDs for new regions and to report completed
//! splits. Clients call them to request splits at given keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proto::pdpb;
use rpc::{convert, net::acceptor::Caller};
use runtime::Backoff;
use scheduler::{Change, Error, LogPosition, Scheduler};
use tonic::{Request, Status};
use types::{Bytes, RegionId, limits::SPLIT_REGIONS_MAX};

use super::{PdService, barriers::caller_of, messages::split_ids_to_proto, status};

/// Maximum number of times that a client's split request is retried. A higher retry limit in the
/// request is reduced to this value.
pub(super) const RETRIES_MAX: u64 = 30;

/// The progress of a client's split request.
#[derive(Debug, Default)]
struct SplitProgress {
    /// The regions whose start key is one of the requested split keys. Each of them represents a
    /// completed split.
    done: Vec<RegionId>,
    /// Number of requested split keys that are not yet the start key of a region.
    missing: usize,
}

impl SplitProgress {
    fn percentage(&self) -> u64 {
        percentage(self.done.len(), self.missing)
    }

    fn regions(&self) -> Vec<u64> {
        self.done.iter().map(|region| region.0).collect()
    }
}

impl PdService {
    pub(super) async fn on_ask_split(
        &self,
        request: pdpb::AskSplitRequest,
    ) -> Result<pdpb::AskSplitResponse, Status> {
        self.check_header(&request.header)?;
        let region = required_region(request.region)?;
        let ids =
            self.scheduler.run_after_recovery(|scheduler, _| scheduler.ask_split(&region)).await;
        let (header, ids) = self.split_result(ids.map(Some))?;
        let pdpb::SplitId { new_region_id, new_peer_ids } =
            ids.map(split_ids_to_proto).unwrap_or_default();
        Ok(pdpb::AskSplitResponse { header, new_region_id, new_peer_ids })
    }

    pub(super) async fn on_ask_batch_split(
        &self,
        request: pdpb::AskBatchSplitRequest,
    ) -> Result<pdpb::AskBatchSplitResponse, Status> {
        self.check_header(&request.header)?;
        let region = required_region(request.region)?;
        let count = request.split_count;
        let ids = self
            .scheduler
            .run_after_recovery(|scheduler, _| scheduler.ask_batch_split(&region, count))
            .await;
        let (header, ids) = self.split_result(ids)?;
        let ids = ids.into_iter().map(split_ids_to_proto).collect();
        Ok(pdpb::AskBatchSplitResponse { header, ids })
    }

    pub(super) async fn on_report_split(
        &self,
        request: pdpb::ReportSplitRequest,
    ) -> Result<pdpb::ReportSplitResponse, Status> {
        self.check_header(&request.header)?;
        let (Some(left), Some(right)) = (request.left, request.right) else {
            return Err(Status::unknown(
                "invalid split report: the left or right region is missing",
            ));
        };
        let left = convert::region(left);
        let right = convert::region(right);
        let result =
            self.scheduler.run(move |scheduler, _| scheduler.report_split(left, right)).await;
        Ok(pdpb::ReportSplitResponse { header: self.header_of(result)? })
    }

    pub(super) async fn on_report_batch_split(
        &self,
        request: pdpb::ReportBatchSplitRequest,
    ) -> Result<pdpb::ReportBatchSplitResponse, Status> {
        self.check_header(&request.header)?;
        let regions = request.regions.into_iter().map(convert::region).collect();
        let result =
            self.scheduler.run(move |scheduler, _| scheduler.report_batch_split(regions)).await;
        Ok(pdpb::ReportBatchSplitResponse { header: self.header_of(result)? })
    }

    pub(super) async fn on_split_regions(
        &self,
        request: Request<pdpb::SplitRegionsRequest>,
    ) -> Result<pdpb::SplitRegionsResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        self.check_bounds(caller.as_ref(), |in_prefix| {
            request.split_keys.iter().all(|key| in_prefix(key))
        })
        .await?;
        let progress = self.split_at(request.split_keys, request.retry_limit).await;
        let (header, progress) = self.split_result(progress)?;
        let finished_percentage = progress.percentage();
        let regions_id = progress.regions();
        Ok(pdpb::SplitRegionsResponse { header, finished_percentage, regions_id })
    }

    pub(super) async fn on_split_and_scatter_regions(
        &self,
        request: Request<pdpb::SplitAndScatterRegionsRequest>,
    ) -> Result<pdpb::SplitAndScatterRegionsResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        self.check_bounds(caller.as_ref(), |in_prefix| {
            request.split_keys.iter().all(|key| in_prefix(key))
        })
        .await?;

        let progress = self.split_at(request.split_keys, request.retry_limit).await;
        let (header, progress) = self.split_result(progress)?;

        let failed = self.scatter(&progress.done, &request.group, request.retry_limit).await;
        let failed = failed.map_err(status)?.len();
        let scattered = progress.done.len() - failed;
        Ok(pdpb::SplitAndScatterRegionsResponse {
            header,
            split_finished_percentage: progress.percentage(),
            scatter_finished_percentage: percentage(scattered, failed + progress.missing),
            regions_id: progress.regions(),
        })
    }

    /// Authorizes a split or scatter request from a caller that is limited to a key prefix. Callers
    /// without such a limit always pass.
    ///
    /// `is_allowed` makes the decision. It is passed a function that tests whether a region
    /// boundary key is within the caller's prefix.
    pub(super) async fn check_bounds(
        &self,
        caller: Option<&Caller>,
        is_allowed: impl FnOnce(&dyn Fn(&[u8]) -> bool) -> bool,
    ) -> Result<(), Status> {
        let Some((caller, scope)) = caller.and_then(|caller| Some((caller, caller.scope()?)))
        else {
            return Ok(());
        };
        let mode = self.run(|scheduler, _| scheduler.key_mode()).await?;
        if is_allowed(&|bound| scope.contains_stored(bound, mode)) {
            Ok(())
        } else {
            Err(caller.reject_out_of_scope(&scope))
        }
    }

    /// Splits regions until each of `keys` is the start key of a region, and returns how many
    /// splits have completed. Retries up to `retries` times, or for about 30 seconds if `retries`
    /// is 0. Splits that are still in progress continue after this function returns.
    async fn split_at(&self, keys: Vec<Bytes>, retries: u64) -> Result<SplitProgress, Error> {
        if keys.len() > SPLIT_REGIONS_MAX as usize {
            return Err(Error::invalid(format!(
                "cannot split at {} keys: at most {SPLIT_REGIONS_MAX} are allowed per request",
                keys.len()
            )));
        }

        let keys: BTreeSet<Bytes> = keys.into_iter().filter(|key| !key.is_empty()).collect();
        let mut backoff = retry_backoff();
        let mut attempts_left =
            1 + if retries == 0 { RETRIES_MAX } else { retries.min(RETRIES_MAX) };

        loop {
            let progress =
                self.scheduler.run(|scheduler, _| start_splits(scheduler, &keys)).await?;
            attempts_left -= 1;
            if progress.missing == 0 || attempts_left == 0 {
                return Ok(progress);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns the delays between the retries of a split or a scatter that a client has requested.
pub(super) fn retry_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_secs(1))
}

/// Checks which keys are already region start keys, and creates split operators for the remaining
/// keys.
fn start_splits(
    scheduler: &mut Scheduler,
    keys: &BTreeSet<Bytes>,
) -> Result<scheduler::Response<SplitProgress>, Error> {
    scheduler.check_split_keys(keys)?;

    let mut progress = SplitProgress::default();
    let mut keys_by_region: BTreeMap<RegionId, Vec<Bytes>> = BTreeMap::new();
    for key in keys {
        let region = scheduler.get_region(key)?.value;
        if let Some(info) = region.as_ref().filter(|info| info.region.range.start == key) {
            progress.done.push(info.region.id);
            continue;
        }
        progress.missing += 1;
        if let Some(info) = region {
            keys_by_region.entry(info.region.id).or_default().push(key.clone());
        }
    }

    for (region, keys) in keys_by_region {
        // Adding the split operator fails if another operator is running on the region. Ignore the
        // failure, because `split_at` calls this function again.
        let _ = scheduler.add_operator(region, Change::Split { keys });
    }
    Ok(scheduler::Response { value: progress, after: LogPosition::default() })
}

/// Returns how much of a request is done, in percent.
pub(super) fn percentage(done: usize, missing: usize) -> u64 {
    (100 * done).checked_div(done + missing).map_or(100, |percentage| percentage as u64)
}

fn required_region(region: Option<proto::metapb::Region>) -> Result<types::Region, Status> {
    region
        .map(convert::region)
        .ok_or_else(|| Status::unknown("invalid split request: the region is missing"))
}
