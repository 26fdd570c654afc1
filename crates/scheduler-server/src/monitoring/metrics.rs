//! Cluster metrics: the number of stores and regions in each state.
//!
//! Metrics use PD's names where PD has an equivalent, so that PD's dashboards work. Values are
//! computed on each scrape. Regions are scanned in batches because TSO requests are blocked during
//! a scan.

use std::{collections::BTreeSet, fmt, time::Duration};

use futures_util::FutureExt;
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::monitoring::metrics::gauges;
use scheduler::{
    Answer, LogPosition, Now, RegionInfo, Scheduler, SchedulerHandle, StoreFilter, StoreInfo,
    StoreState,
};
use types::{KeyRange, Peer, PeerRole, StoreId, limits::REGION_WEIGHT_MIN};

use super::store_states::{Presence, presence};

/// Number of regions scanned per batch.
const PART: usize = 1024;

/// Collects the scheduler's metrics.
#[derive(Debug)]
pub(crate) struct ClusterMetrics {
    scheduler: SchedulerHandle,
    /// Monotonic start time, used in place of the last heartbeat for stores that have not sent one.
    began: Duration,
}

/// Region counts by health condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Regions {
    all: u64,
    led: u64,
    missing: u64,
    extra: u64,
    down: u64,
    pending: u64,
    learning: u64,
    /// Regions with a peer on a store that is being decommissioned.
    leaving: u64,
    empty: u64,
    /// Regions with no leader on a connected store.
    leaderless: u64,
    /// Regions in which at least half of the voters are down or disconnected.
    without_majority: u64,
}

/// The cluster state that regions are classified against.
#[derive(Debug)]
struct Stores {
    /// The configured number of replicas per region.
    replicas: usize,
    present: BTreeSet<StoreId>,
    leaving: BTreeSet<StoreId>,
}

impl ClusterMetrics {
    pub(crate) fn new(scheduler: SchedulerHandle, began: Duration) -> ClusterMetrics {
        ClusterMetrics { scheduler, began }
    }

    /// Runs `call` on the scheduler core without waiting for durability, so the result is available
    /// immediately. Returns `None` if the call fails.
    fn ask<T>(&self, call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<T>) -> Option<T> {
        let asked = self.scheduler.submit(|scheduler, now| {
            call(scheduler, now).map(|value| Answer { value, after: LogPosition::default() })
        });
        asked.now_or_never()?.ok()
    }

    /// Encodes the metrics of this member.
    fn encode_member(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        // Every member exports this metric, not only the leader.
        let is_leader = f64::from(self.scheduler.check_leads().is_ok());
        gauges(
            encoder,
            "tinykv_scheduler_is_leader",
            "1 if this scheduler is the leader and serves requests, else 0",
            [(Vec::new(), is_leader)],
        )?;
        if let Some(last_ms) = self.ask(|scheduler, _| Ok(scheduler.last_backup_ms())) {
            gauges(
                encoder,
                "tinykv_backup_last_success_timestamp_seconds",
                "Unix time at which the last backup completed, or 0 if none has",
                [(Vec::new(), (last_ms.unwrap_or(0) / 1000) as f64)],
            )?;
        }
        Ok(())
    }

    /// Encodes the per-store metrics.
    fn encode_stores(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        stores: &[&StoreInfo],
        now: Duration,
    ) -> fmt::Result {
        let of_store = |info: &StoreInfo| {
            vec![("address", info.store.address.clone()), ("store", info.store.id.to_string())]
        };
        let status = stores.iter().flat_map(|info| {
            let stats = info.stats.clone().unwrap_or_default();
            let value = move |(name, value): (&str, u64)| {
                let mut labels = of_store(info);
                labels.push(("type", name.to_owned()));
                (labels, value as f64)
            };
            let values = [
                ("region_count", info.regions.regions),
                ("leader_count", info.regions.leaders),
                ("region_size", info.regions.region_bytes >> 20),
                ("leader_size", info.regions.leader_bytes >> 20),
                ("store_capacity", stats.capacity),
                ("store_available", stats.available),
                ("store_used", stats.used),
            ];
            values.map(value)
        });
        gauges(encoder, "pd_scheduler_store_status", "Region count, leader count, data size and disk space of each store", status)?;
        let silence = stores.iter().map(|info| {
            let heard = info.last_heartbeat.map_or(self.began, |heard| heard.monotonic);
            (of_store(info), now.saturating_sub(heard).as_secs_f64())
        });
        gauges(
            encoder,
            "tinykv_scheduler_store_silence_seconds",
            "Time since the last heartbeat of each store",
            silence,
        )
    }

    fn regions(&self, stores: &Stores) -> Regions {
        let mut regions = Regions::default();
        let mut rest = KeyRange::all();
        loop {
            let part = self.ask(|scheduler, _| Ok(scheduler.scan_regions(&rest, PART)?.value));
            let Some(part) = part else { return regions };
            part.iter().for_each(|info| regions.count(info, stores));
            match part.last().map(|last| last.region.range.end.clone()) {
                Some(end) if !end.is_empty() => rest.start = end,
                _ => return regions,
            }
        }
    }
}

impl Regions {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        gauges(
            encoder,
            "pd_regions_status",
            "Number of regions in each abnormal state",
            [
                (kind("miss-peer-region-count"), self.missing as f64),
                (kind("extra-peer-region-count"), self.extra as f64),
                (kind("down-peer-region-count"), self.down as f64),
                (kind("pending-peer-region-count"), self.pending as f64),
                (kind("learner-peer-region-count"), self.learning as f64),
                (kind("offline-peer-region-count"), self.leaving as f64),
                (kind("empty-region-count"), self.empty as f64),
            ],
        )?;
        gauges(
            encoder,
            "tinykv_scheduler_regions_unavailable",
            "Number of regions that cannot serve reads or writes, by cause",
            [
                (vec![("missing", "leader".to_owned())], self.leaderless as f64),
                (vec![("missing", "majority".to_owned())], self.without_majority as f64),
            ],
        )
    }

    fn count(&mut self, info: &RegionInfo, stores: &Stores) {
        let &Stores { replicas, ref present, ref leaving } = stores;
        let is_down = |peer: &Peer| info.down_peers.iter().any(|(down, _)| down.id == peer.id);
        let (mut voters, mut living) = (0, 0);
        for peer in info.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner) {
            voters += 1;
            living += usize::from(present.contains(&peer.store_id) && !is_down(peer));
        }
        let is_led = info.leader.is_some_and(|leader| present.contains(&leader.store_id));
        for (counter, counts) in [
            (&mut self.all, true),
            (&mut self.led, info.leader.is_some()),
            (&mut self.missing, info.region.peers.len() < replicas),
            (&mut self.extra, replicas < info.region.peers.len()),
            (&mut self.down, !info.down_peers.is_empty()),
            (&mut self.pending, !info.pending_peers.is_empty()),
            (&mut self.learning, voters < info.region.peers.len()),
            (
                &mut self.leaving,
                info.region.peers.iter().any(|peer| leaving.contains(&peer.store_id)),
            ),
            (&mut self.empty, info.approximate_size <= REGION_WEIGHT_MIN),
            (&mut self.leaderless, !is_led),
            (&mut self.without_majority, 2 * living <= voters),
        ] {
            *counter += u64::from(counts);
        }
    }
}

/// Returns a label set with `type` set to `name`.
fn kind(name: &str) -> Vec<(&'static str, String)> {
    vec![("type", name.to_owned())]
}

impl Collector for ClusterMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        self.encode_member(&mut encoder)?;
        let asked = self.ask(|scheduler, now| {
            let stores = scheduler.all_stores(StoreFilter::All)?.value;
            let replicas = scheduler.cluster_config()?.value.max_peer_count;
            Ok((stores, replicas, scheduler.schedule_config().clone(), now.monotonic))
        });
        // The cluster is not bootstrapped yet, or this member is not serving. Failures are reported
        // elsewhere.
        let Some((stores, replicas, config, now)) = asked else { return Ok(()) };
        let seen: Vec<(&StoreInfo, Presence)> =
            stores.iter().map(|info| (info, presence(info, &config, self.began, now))).collect();
        let in_service = |info: &StoreInfo| info.store.state == StoreState::Up;
        let is_there = |(info, presence): &&(&StoreInfo, Presence)| {
            info.store.state != StoreState::Tombstone && *presence == Presence::There
        };
        let present = seen.iter().filter(is_there).map(|(info, _)| info.store.id).collect();
        let in_state = |state| stores.iter().filter(move |info| info.store.state == state);
        let leaving = in_state(StoreState::Offline).map(|info| info.store.id).collect();
        let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
        let regions = self.regions(&Stores { replicas, present, leaving });

        let up = |wanted: Presence| {
            seen.iter().filter(|(info, presence)| in_service(info) && *presence == wanted).count()
                as f64
        };
        let living = stores.iter().filter(|info| info.store.state != StoreState::Tombstone);
        let disks = living.clone().filter_map(|info| info.stats.as_ref());
        let space =
            |of: fn(&scheduler::StoreStats) -> u64| disks.clone().map(of).sum::<u64>() as f64;
        let low = disks.clone().filter(|stats| config.is_low_on_space(stats)).count();
        gauges(
            &mut encoder,
            "pd_cluster_status",
            "Number of stores in each state, number of regions and leaders, and total disk space in bytes",
            [
                (kind("store_up_count"), up(Presence::There)),
                (kind("store_disconnected_count"), up(Presence::Silent)),
                (kind("store_down_count"), up(Presence::Down)),
                (kind("store_offline_count"), in_state(StoreState::Offline).count() as f64),
                (kind("store_tombstone_count"), in_state(StoreState::Tombstone).count() as f64),
                (kind("store_low_space_count"), low as f64),
                (kind("region_count"), regions.all as f64),
                (kind("leader_count"), regions.led as f64),
                (kind("storage_capacity"), space(|stats| stats.capacity)),
                (kind("storage_size"), space(|stats| stats.used)),
            ],
        )?;
        regions.encode(&mut encoder)?;
        self.encode_stores(&mut encoder, &living.collect::<Vec<_>>(), now)
    }
}

#[cfg(test)]
mod tests {
    use types::PeerId;

    use super::*;

    #[test]
    fn regions_are_counted_by_what_is_wrong() {
        let region = |stores: &[u64], leader: Option<u64>, down: &[u64]| {
            let peer =
                |id: &u64| Peer { id: PeerId(*id), store_id: StoreId(*id), ..Peer::default() };
            let mut info =
                RegionInfo { leader: leader.as_ref().map(peer), ..RegionInfo::default() };
            info.region.peers = stores.iter().map(peer).collect();
            info.down_peers = down.iter().map(|id| (peer(id), 9)).collect();
            info
        };
        let stores = Stores {
            replicas: 3,
            present: [1, 2, 3].map(StoreId).into(),
            leaving: [StoreId(5)].into(),
        };
        let mut regions = Regions::default();
        for info in [
            region(&[1, 2, 3], Some(1), &[]),
            region(&[1, 2, 3], Some(1), &[3]),
            region(&[1, 2], Some(2), &[]),
            region(&[1, 4, 5], Some(4), &[]),
            region(&[1, 2, 3], None, &[]),
        ] {
            regions.count(&info, &stores);
        }
        let expected = Regions {
            all: 5,
            led: 4,
            missing: 1,
            down: 1,
            leaving: 1,
            empty: 5,
            leaderless: 2,
            without_majority: 1,
            ..Regions::default()
        };
        assert_eq!(regions, expected);
    }
}
