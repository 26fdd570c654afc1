//! Checks a request's context against the regions on this store.
//!
//! The context names the cluster, store, region, peer and epoch from the client's region cache. All
//! of these fields are checked before any key is accessed, and a mismatch makes the client refresh
//! its cache. Regions can change at any time, so a write is checked again when it is proposed and
//! when it is applied. A read is checked against the region state that was valid for its snapshot
//! ([`Access`]).

use std::sync::Arc;

use raftstore::{
    PeerView,
    shell::{ReadStamp, Views},
};
use types::{
    Bytes, ClusterId, KeyRange, Region, RegionEpoch, RegionError, RegionId, RequestContext, StoreId,
};

use crate::{Error, Result, StoreIdent};

/// A local region, and a `NotLeader` error if this store is not its leader.
type Route = (Arc<Region>, Result<(), RegionError>);

/// The regions that this store serves.
#[derive(Clone, Debug)]
pub(crate) struct Regions {
    cluster_id: ClusterId,
    store_id: StoreId,
    views: Arc<Views>,
}

/// The guarantee that makes it safe to read from a snapshot.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    /// The read relies on the leader lease. The stamp is taken just before the snapshot, and the
    /// lease must have been valid at or after that point.
    Lease(ReadStamp),
    /// The leader granted a read index. The field is the region's state at the time of the
    /// snapshot.
    Granted(Arc<Region>),
}

impl Regions {
    /// Creates the region lookup from the peer views that the raftstore publishes.
    pub(crate) fn new(ident: &StoreIdent, views: Arc<Views>) -> Regions {
        Regions { cluster_id: ident.cluster_id, store_id: ident.store_id, views }
    }

    pub(crate) fn views(&self) -> &Views {
        &self.views
    }

    /// Returns the regions in key order.
    pub(crate) fn in_key_order(&self) -> Vec<Region> {
        self.views.all().into_iter().map(|view| Region::clone(&view.region)).collect()
    }

    /// Returns the local region that contains a stored key, if any.
    pub(crate) fn at(&self, stored_key: &[u8]) -> Option<Arc<Region>> {
        self.views.at(stored_key).map(|view| view.region)
    }

    /// Returns the regions that this store leads.
    pub(crate) fn led(&self) -> Vec<Arc<Region>> {
        let all = self.views.all().into_iter();
        all.filter(|view| view.is_leader()).map(|view| view.region).collect()
    }

    /// Returns the stored key range `range` up to its first region boundary. Also returns the region
    /// of that part, if this store leads it.
    pub(crate) fn first_part(&self, range: &KeyRange) -> (KeyRange, Option<Arc<Region>>) {
        let Some(view) = self.views.first_in(range) else { return (range.clone(), None) };
        let inside = range.intersect(&view.region.range);
        if inside.start > range.start {
            return (KeyRange { start: range.start.clone(), end: inside.start }, None);
        }
        (inside, view.is_leader().then_some(view.region))
    }

    /// Checks the context of a write and returns its region.
    ///
    /// The checks run in the order cluster, store, region, peer, epoch and leader. An empty context
    /// fails with `RegionNotFound`. As in TiKV, a context that has a region but no peer is treated
    /// as addressed to store 0. A wrong peer ID means that the client has cached a different
    /// incarnation of the peer. That case also fails with `RegionNotFound`, which makes the client
    /// refresh its cache.
    pub(crate) fn check(&self, ctx: &RequestContext) -> Result<Arc<Region>> {
        let (region, leader) = self.find(ctx)?;
        leader?;
        Ok(region)
    }

    /// Checks the context of a read and returns its region, provided that `access` allows reading
    /// from the snapshot.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`check`](Regions::check), or [`Error::LeaseExpired`] if the read
    /// needs a read index.
    pub(crate) fn check_read(&self, ctx: &RequestContext, access: &Access) -> Result<Arc<Region>> {
        let read_stamp = match access {
            Access::Granted(region) => {
                self.check_store(ctx)?;
                self.check_peer(ctx, region)?;
                check_epoch(ctx, region, || vec![Region::clone(region)])?;
                return Ok(Arc::clone(region));
            }
            Access::Lease(read_stamp) => *read_stamp,
        };

        // With many regions, each pointer is a CPU cache miss. The usual case follows few of them.
        self.check_store(ctx)?;
        let leased = self.views.check(ctx.region_id, read_stamp, |view, has_lease| {
            let is_current = ctx.epoch.is_some_and(|it| it.version == view.region.epoch.version);
            let is_addressed = view.is_leader() && view.peer_id == ctx.peer_id;
            (has_lease && is_current && is_addressed).then(|| Arc::clone(&view.region))
        });
        if let Some(region) = leased.flatten() {
            return Ok(region);
        }

        match self.find(ctx)? {
            (_, Err(error)) if !ctx.allows_follower_read() => Err(error.into()),
            _ => Err(Error::LeaseExpired),
        }
    }

    /// Returns the request's region, along with a `NotLeader` error if this store is not its
    /// leader.
    pub(crate) fn find(&self, ctx: &RequestContext) -> Result<Route> {
        self.check_store(ctx)?;
        let found = self.views.inspect(ctx.region_id, route);
        let (region, leader) = found.ok_or_else(|| self.missing(ctx.region_id))?;
        self.check_peer(ctx, &region)?;
        check_epoch(ctx, &region, || {
            let version = ctx.epoch.map_or(0, |epoch| epoch.version);
            self.views.regions_since(&region, version)
        })?;
        Ok((region, leader))
    }

    /// Returns the error for a region that is not on this store. If the region was merged, the error
    /// names its successors, so that the client can continue without the scheduler.
    fn missing(&self, region: RegionId) -> RegionError {
        match self.views.successors(region) {
            regions if regions.is_empty() => RegionError::RegionNotFound { region },
            regions => RegionError::EpochNotMatch { regions },
        }
    }

    /// Rejects a request that is addressed to another cluster. The other checks cannot detect such
    /// a request, because a new cluster at the same address reuses the store and region IDs of the
    /// old cluster.
    pub(crate) fn check_cluster(&self, ctx: &RequestContext) -> Result<()> {
        let request = ctx.cluster_id;
        let actual = self.cluster_id;
        if request == actual || request == ClusterId::default() {
            Ok(())
        } else {
            Err(Error::ClusterMismatch { request, actual })
        }
    }

    fn check_store(&self, ctx: &RequestContext) -> Result<()> {
        self.check_cluster(ctx)?;
        if ctx.store_id != self.store_id && !(ctx.store_id.is_none() && ctx.region_id.is_none()) {
            return Err(RegionError::StoreNotMatch {
                request: ctx.store_id,
                actual: self.store_id,
            }
            .into());
        }
        Ok(())
    }

    fn check_peer(&self, ctx: &RequestContext, region: &Region) -> Result<()> {
        if region.peer_on(self.store_id).is_none_or(|peer| peer.id != ctx.peer_id) {
            return Err(RegionError::RegionNotFound { region: ctx.region_id }.into());
        }
        Ok(())
    }
}

fn route(view: &PeerView) -> Route {
    let region = Arc::clone(&view.region);
    if view.is_leader() {
        return (region, Ok(()));
    }
    (region, Err(RegionError::NotLeader { region: view.region.id, leader: view.leader }))
}

/// Checks the version in the request's region epoch, and rejects both older and newer versions.
/// Ignores `conf_ver`, because data requests only depend on the region's key range.
fn check_epoch(
    ctx: &RequestContext,
    region: &Region,
    covering: impl FnOnce() -> Vec<Region>,
) -> Result<()> {
    let Some(RegionEpoch { version, .. }) = ctx.epoch else {
        return Err(Error::InvalidRequest("request context has no region epoch".to_owned()));
    };
    if version != region.epoch.version {
        return Err(RegionError::EpochNotMatch { regions: covering() }.into());
    }
    Ok(())
}

/// Rejects a stored key that is outside `region`.
pub(crate) fn check_key(region: &Region, stored_key: &[u8]) -> Result<()> {
    if region.range.contains(stored_key) {
        Ok(())
    } else {
        Err(key_not_in_region(region, stored_key))
    }
}

/// Returns the `KeyNotInRegion` error for a key or range bound outside `region`.
pub(crate) fn key_not_in_region(region: &Region, stored_key: &[u8]) -> Error {
    let key = Bytes::copy_from_slice(stored_key);
    let region = Box::new(region.clone());
    RegionError::KeyNotInRegion { key, region }.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftstore::{Lease, PeerView, shell::TickTimes};
    use runtime::sim::SimClock;
    use types::{ApiMode, ApiVersion, Peer, PeerId, PeerRole, TimeStamp};

    use super::*;

    /// Returns a region lookup with two regions, both led by this store.
    fn regions() -> Regions {
        let views = Views::new(Arc::new(SimClock::new(Duration::ZERO)), Duration::ZERO);
        for (id, start, end) in [(9, "", "m"), (7, "m", "")] {
            let peer_id = PeerId(id + 100);
            let local_peer = Peer { id: peer_id, store_id: StoreId(1), role: PeerRole::Voter };
            let region = Arc::new(Region {
                id: RegionId(id),
                range: KeyRange::new(start, end),
                epoch: RegionEpoch { conf_ver: 3, version: 5 },
                peers: vec![local_peer],
            });
            let view = PeerView {
                region,
                peer_id,
                leader: Some(local_peer),
                lease: Lease::SoleVoter,
                leader_term: Some(1),
                locks: None,
                installs: Some(0),
                resolved_ts: TimeStamp::ZERO,
            };
            views.put(view, &TickTimes::new(Duration::ZERO));
        }

        let ident = StoreIdent { cluster_id: ClusterId(7), store_id: StoreId(1), api: ApiMode::V1 };
        Regions::new(&ident, Arc::new(views))
    }

    fn context() -> RequestContext {
        RequestContext {
            cluster_id: ClusterId(7),
            region_id: RegionId(7),
            epoch: Some(RegionEpoch { conf_ver: 3, version: 5 }),
            peer_id: PeerId(107),
            store_id: StoreId(1),
            api_version: ApiVersion::V1,
            replica_read: false,
            stale_read: false,
            allowed_on_almost_full: false,
        }
    }

    fn region_error(ctx: RequestContext) -> RegionError {
        match regions().check(&ctx) {
            Err(Error::Region(error)) => error,
            other => panic!("expected a region error, got {other:?}"),
        }
    }

    #[test]
    fn valid_context_finds_region() {
        assert_eq!(regions().check(&context()).unwrap().id, RegionId(7));
        let other_conf_ver = RegionEpoch { conf_ver: 1, version: 5 };
        assert!(
            regions().check(&RequestContext { epoch: Some(other_conf_ver), ..context() }).is_ok()
        );
        assert_eq!(regions().in_key_order()[0].id, RegionId(9));
    }

    #[test]
    fn first_part_ends_at_a_region_boundary_and_names_only_led_regions() {
        let regions = regions();
        let first = |start, end| {
            let (part, region) = regions.first_part(&KeyRange::new(start, end));
            (part, region.map(|region| region.id.0))
        };
        assert_eq!(first("", ""), (KeyRange::new("", "m"), Some(9)));
        assert_eq!(first("c", "d"), (KeyRange::new("c", "d"), Some(9)));
        assert_eq!(first("m", ""), (KeyRange::new("m", ""), Some(7)));
        assert_eq!(first("c", "c").1, None);

        let mut follower = regions.views.find(RegionId(9)).unwrap();
        follower.leader = None;
        regions.views.put(follower, &TickTimes::new(Duration::ZERO));
        assert_eq!(first("c", "n"), (KeyRange::new("c", "m"), None));

        regions.views.remove(RegionId(9));
        assert_eq!(first("c", "n"), (KeyRange::new("c", "m"), None));
        assert_eq!(first("c", "d"), (KeyRange::new("c", "d"), None));
    }

    /// A lookup that copied all regions would make this test run for hours.
    #[test]
    fn garbage_scan_can_step_through_many_regions() {
        const COUNT: u64 = 100_000;
        let regions = regions();
        let mut view = regions.views.find(RegionId(9)).unwrap();
        regions.views.remove(RegionId(9));
        let ticks = TickTimes::new(Duration::ZERO);
        let key = |id: u64| id.to_be_bytes().to_vec();
        let ids = 10..10 + COUNT;
        for id in ids.clone() {
            let region = Arc::make_mut(&mut view.region);
            region.id = RegionId(id);
            region.range = KeyRange::new(key(id), key(id + 1));
            regions.views.put(view.clone(), &ticks);
        }

        for id in ids {
            let (_, region) = regions.first_part(&KeyRange::new(key(id), ""));
            assert_eq!(region.unwrap().id, RegionId(id));
        }
    }

    #[test]
    fn context_fields_are_checked_in_order() {
        let empty = RequestContext::default();
        assert_eq!(region_error(empty), RegionError::RegionNotFound { region: RegionId(0) });

        let no_peer = RequestContext { store_id: StoreId(0), ..context() };
        assert_eq!(
            region_error(no_peer),
            RegionError::StoreNotMatch { request: StoreId(0), actual: StoreId(1) }
        );

        let all_wrong = RequestContext {
            store_id: StoreId(2),
            region_id: RegionId(8),
            peer_id: PeerId(1),
            epoch: None,
            ..context()
        };
        assert!(matches!(region_error(all_wrong), RegionError::StoreNotMatch { .. }));
        let all_but_store = RequestContext { store_id: StoreId(1), ..all_wrong };
        assert_eq!(
            region_error(all_but_store),
            RegionError::RegionNotFound { region: RegionId(8) }
        );
        let wrong_peer = RequestContext { region_id: RegionId(7), ..all_but_store };
        assert_eq!(region_error(wrong_peer), RegionError::RegionNotFound { region: RegionId(7) });

        assert!(matches!(
            regions().check(&RequestContext { epoch: None, ..context() }),
            Err(Error::InvalidRequest(_))
        ));
    }

    #[test]
    fn merged_region_names_its_successors() {
        let regions = regions();
        let template = regions.views.find(RegionId(9)).unwrap();
        let put = |id, start, end, version| {
            let region = Arc::new(Region {
                id: RegionId(id),
                range: KeyRange::new(start, end),
                epoch: RegionEpoch { conf_ver: 3, version },
                ..Region::clone(&template.region)
            });
            let view = PeerView { region, ..template.clone() };
            regions.views.put(view, &TickTimes::new(Duration::ZERO));
        };

        let successors = || match regions.check(&context()) {
            Err(Error::Region(RegionError::RegionNotFound { .. })) => None,
            Err(Error::Region(RegionError::EpochNotMatch { regions })) => {
                Some(regions.iter().map(|region| region.id.0).collect::<Vec<_>>())
            }
            other => panic!("expected a region error, got {other:?}"),
        };

        regions.views.remove(RegionId(7));
        assert_eq!(successors(), None, "a replica that has moved away has no successor");
        put(9, "", "", 6);
        assert_eq!(successors(), Some(vec![9]));

        put(9, "", "c", 8);
        put(11, "c", "p", 8);
        put(12, "p", "", 8);
        assert_eq!(successors(), Some(vec![11, 12]));
    }

    #[test]
    fn older_and_newer_epoch_versions_are_rejected() {
        for version in [4, 6] {
            let epoch = Some(RegionEpoch { conf_ver: 3, version });
            let RegionError::EpochNotMatch { regions } =
                region_error(RequestContext { epoch, ..context() })
            else {
                panic!("expected EpochNotMatch");
            };
            assert_eq!(regions.iter().map(|region| region.id).collect::<Vec<_>>(), [RegionId(7)]);
        }
    }

    #[test]
    fn key_outside_region_is_rejected() {
        let regions = regions();
        let region = regions.check(&context()).unwrap();
        assert!(check_key(&region, b"m").is_ok());
        assert!(matches!(
            check_key(&region, b"l\xff"),
            Err(Error::Region(RegionError::KeyNotInRegion { .. }))
        ));
    }
}
