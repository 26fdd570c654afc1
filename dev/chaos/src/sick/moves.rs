//! Moves replicas between stores, as an administrator would, and counts the moves that complete.

use std::{collections::BTreeMap, convert::Infallible, ops::Range, time::Duration};

use tokio::time::sleep;
use types::{Region, RegionId, StoreId};

use crate::{admin::Admin, direct::Regions};

/// The range of the delay between two requests, in milliseconds.
const REQUEST_DELAY_MS: Range<u64> = 1000..5000;

/// Counts the replicas that leave a store in successive region lists. This is a move's last step.
#[derive(Debug, Default)]
pub(crate) struct MoveCounter {
    previous: BTreeMap<RegionId, Region>,
    pub(crate) count: u64,
}

impl MoveCounter {
    pub(crate) fn observe(&mut self, regions: &[Region]) {
        for new in regions {
            let Some(old) = self.previous.get(&new.id) else { continue };
            let has_left = old.peers.iter().any(|peer| new.peer_on(peer.store_id).is_none());
            self.count += u64::from(has_left && new.epoch.conf_ver > old.epoch.conf_ver);
        }
        self.previous = regions.iter().map(|region| (region.id, region.clone())).collect();
    }
}

/// Requests random moves, also from and to a sick store, until the task is aborted.
pub(super) async fn request(
    admin: Admin,
    regions: Regions,
    stores: Vec<StoreId>,
    mut rng: fastrand::Rng,
) -> Infallible {
    loop {
        sleep(Duration::from_millis(rng.u64(REQUEST_DELAY_MS))).await;
        let Some(region) = regions.choose(&mut rng) else { continue };
        let Some(source) = rng.choice(&region.peers) else { continue };
        let Some(target) = stores.iter().find(|id| region.peer_on(**id).is_none()) else {
            continue;
        };

        // Errors are ignored. Faults and other operators cause them.
        let _ = admin.move_replica(region.id, source.store_id.0, target.0).await;
    }
}
