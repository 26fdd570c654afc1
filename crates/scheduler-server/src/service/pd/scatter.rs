//! PD's `ScatterRegion` RPC. The response says for which regions an operator was started or none
//! was needed. Clients poll `GetOperator` to wait for the moves.

use proto::pdpb;
use scheduler::Error;
use tonic::{Request, Status};
use types::{KeyRange, RegionId};

use super::{
    PdService,
    barriers::caller_of,
    splits::{RETRIES_MAX, percentage, retry_backoff},
    status,
};

/// The number of retries if the request sets no limit. They take about 1.5 seconds, which is within
/// client-go's 3-second timeout for the call.
const DEFAULT_RETRIES: u64 = 5;

impl PdService {
    pub(super) async fn on_scatter_region(
        &self,
        request: Request<pdpb::ScatterRegionRequest>,
    ) -> Result<pdpb::ScatterRegionResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;

        let ids = region_ids(&request);
        for &id in &ids {
            let found = self.run(move |scheduler, _| scheduler.get_region_by_id(id)).await?;
            let Some(found) = found else {
                let message = format!("region {id} not found");
                return Ok(pdpb::ScatterRegionResponse {
                    header: self.error_header(pdpb::ErrorType::RegionNotFound, message),
                    ..pdpb::ScatterRegionResponse::default()
                });
            };

            // A caller that is limited to a key prefix may scatter a region if either of the
            // region's boundaries is within that prefix. Requiring both would be too strict: after
            // a split, clients scatter the regions on both sides of the split key, and those
            // regions may extend beyond the prefix.
            let KeyRange { start, end } = &found.region.range;
            self.check_bounds(caller.as_ref(), |in_prefix| in_prefix(start) || in_prefix(end))
                .await?;
        }

        let failed =
            self.scatter(&ids, &request.group, request.retry_limit).await.map_err(status)?;
        Ok(pdpb::ScatterRegionResponse {
            header: self.header(),
            finished_percentage: percentage(ids.len() - failed.len(), failed.len()),
            failed_regions_id: failed.into_iter().map(|(id, _)| id.0).collect(),
        })
    }

    /// Starts scattering `regions`, and returns those that failed, each with the reason. A region
    /// that is busy is retried up to `retries` times. A new region is busy until its first
    /// heartbeat.
    ///
    /// # Errors
    /// Fails if this member is not the leader or has stopped.
    pub(crate) async fn scatter(
        &self,
        regions: &[RegionId],
        group: &str,
        retries: u64,
    ) -> Result<Vec<(RegionId, Error)>, Error> {
        let mut backoff = retry_backoff();
        let mut retries = if retries == 0 { DEFAULT_RETRIES } else { retries.min(RETRIES_MAX) };
        let mut pending = regions.to_vec();
        let mut failed = Vec::new();

        loop {
            for id in std::mem::take(&mut pending) {
                match self.scheduler.run(|scheduler, _| scheduler.scatter_region(id, group)).await {
                    Ok(()) => {}
                    Err(Error::Busy { .. }) if retries > 0 => pending.push(id),
                    Err(error @ (Error::Busy { .. } | Error::Invalid { .. })) => {
                        failed.push((id, error));
                    }
                    Err(error) => return Err(error),
                }
                // A long request must not delay other tasks, such as TSO requests.
                tokio::task::yield_now().await;
            }

            if pending.is_empty() {
                return Ok(failed);
            }
            retries -= 1;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns the distinct regions in a request. Older clients send a single ID in `region_id`, and
/// newer clients may send several in `regions_id`.
fn region_ids(request: &pdpb::ScatterRegionRequest) -> Vec<RegionId> {
    let ids = match request.regions_id.as_slice() {
        [] => std::slice::from_ref(&request.region_id),
        several => several,
    };
    let mut seen = std::collections::BTreeSet::new();
    ids.iter().filter(|id| seen.insert(**id)).map(|id| RegionId(*id)).collect()
}
