//! Cuts the regions of a cluster at keys of the data set, so that each has about as many of them.

use std::rc::Rc;

use bytes::Bytes;
use proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};

use super::{
    routes::{Routes, recover},
    wire::{self, UnaryClient},
};
use crate::{error::OpError, generator::keys::Dataset};

/// Keys of one request.
const KEYS_PER_REQUEST: usize = 1000;

/// Where `regions` regions begin, but the first, so that each has as many keys.
pub(super) fn split_keys(dataset: &Dataset, regions: u64) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (1..regions)
        .map(|region| {
            let index = u128::from(region) * u128::from(dataset.count()) / u128::from(regions);
            dataset.key(index as u64)
        })
        .collect();
    // There may be more regions than keys.
    keys.dedup();
    keys
}

/// Cuts regions at `keys`, which ascend. From the right to the left: what is left of a region goes on under the leader
/// that it has.
pub(super) async fn split(routes: &Routes, keys: &[Bytes]) -> Result<(), OpError> {
    for keys in keys.rchunks(KEYS_PER_REQUEST) {
        let mut rest = keys;
        let mut attempt = 0;
        let mut turned_away = None;
        while let Some(last) = rest.last() {
            let route = match turned_away.take() {
                Some((route, error)) => recover(routes, last, route, error, attempt).await?,
                None => routes.of_key(last).await?,
            };
            let elsewhere = rest.partition_point(|key| !route.contains(key));
            let request = SplitRegionRequest {
                context: Some(route.context.clone()),
                split_keys: rest[elsewhere..].to_vec(),
                is_raw_kv: true,
                ..Default::default()
            };
            let mut client: UnaryClient = route.store.unary_client(0);
            let response: SplitRegionResponse =
                wire::unary(&mut client, "/tikvpb.Tikv/SplitRegion", proto::frame(&request))
                    .await?;
            if let Some(error) = response.region_error {
                attempt += 1;
                turned_away = Some((Rc::clone(&route), *error));
                continue;
            }
            attempt = 0;
            rest = &rest[..elsewhere];
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_get_as_many_keys_each() {
        let dataset = Dataset::new(b"", 100, 16);
        assert_eq!(split_keys(&dataset, 1), [] as [Bytes; 0]);
        assert_eq!(split_keys(&dataset, 4), [25, 50, 75].map(|index| dataset.key(index)));
        assert_eq!(split_keys(&dataset, 100).len(), 99);
        let all = split_keys(&dataset, 1000);
        assert_eq!((all.len(), &all[99]), (100, &dataset.key(99)), "no key comes twice");
    }
}
