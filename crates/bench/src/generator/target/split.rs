//! Splits regions at dataset keys, so that each region holds about the same number of keys.

use std::rc::Rc;

use bytes::Bytes;
use proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};

use super::{
    routes::{Routes, recover},
    wire::{self, UnaryClient},
};
use crate::{error::OpError, generator::keys::Dataset};

/// The maximum number of split keys per request.
const KEYS_PER_REQUEST: usize = 1000;

/// Returns the split keys that divide the dataset into `regions` regions of equal size.
pub(super) fn split_keys(dataset: &Dataset, regions: u64) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (1..regions)
        .map(|region| {
            let index = u128::from(region) * u128::from(dataset.count()) / u128::from(regions);
            dataset.key(index as u64)
        })
        .collect();
    // Keys repeat if there are more regions than keys.
    keys.dedup();
    keys
}

/// Splits regions at `keys`, which must be sorted. Splits from right to left, so that the range
/// that still needs splitting keeps its current leader.
pub(super) async fn split(routes: &Routes, keys: &[Bytes]) -> Result<(), OpError> {
    for keys in keys.rchunks(KEYS_PER_REQUEST) {
        let mut rest = keys;
        let mut attempt = 0;
        let mut last_rejection = None;
        while let Some(last) = rest.last() {
            let route = match last_rejection.take() {
                Some((route, error)) => recover(routes, last, route, error, attempt).await?,
                None => routes.of_key(last).await?,
            };

            let first_in_region = rest.partition_point(|key| !route.contains(key));
            let request = SplitRegionRequest {
                context: Some(route.context.clone()),
                split_keys: rest[first_in_region..].to_vec(),
                is_raw_kv: true,
                ..Default::default()
            };
            let mut client: UnaryClient = route.store.unary_client(0);
            let response: SplitRegionResponse =
                wire::unary(&mut client, "/tikvpb.Tikv/SplitRegion", proto::frame(&request))
                    .await?;
            if let Some(error) = response.region_error {
                attempt += 1;
                last_rejection = Some((Rc::clone(&route), *error));
                continue;
            }

            attempt = 0;
            rest = &rest[..first_in_region];
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keys_divide_dataset_evenly() {
        let dataset = Dataset::new(b"", 100, 16);
        assert_eq!(split_keys(&dataset, 1), [] as [Bytes; 0]);
        assert_eq!(split_keys(&dataset, 4), [25, 50, 75].map(|index| dataset.key(index)));
        assert_eq!(split_keys(&dataset, 100).len(), 99);
        let all = split_keys(&dataset, 1000);
        assert_eq!((all.len(), &all[99]), (100, &dataset.key(99)), "split keys should be distinct");
    }
}
