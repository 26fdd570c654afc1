//! The HTTP handler that lists the faults of running nodes, for `tinykv status` and the dashboard.

use std::{collections::BTreeMap, time::Duration};

use axum::{Extension, Json, extract::State};
use config::KeyWatch;
use futures_util::future::join_all;
use health::{DiskSpeed, Encryption, Faults, NodeKeys, Placement, ReportedProblem, StoreFaults};
use rpc::net::connections::CONNECTIONS;
use scheduler::{LogPosition, Response, Scheduler, StoreFilter, StoreInfo};

use super::{ApiError, call_core};
use crate::{
    members::join::introduce,
    monitoring::member_disk,
    service::pd::{Member, PdService},
    settings::{Settings, mixes},
};

/// How long to wait for another member. Callers detect unreachable members by themselves, and the
/// dashboard waits 1.2 s for the whole response.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(600);

/// Lists the faults. Does not wait for durability, because this member's disk may hang.
pub(super) async fn list(
    State(pd): State<PdService>,
    Extension(keys): Extension<KeyWatch>,
    Extension(settings): Extension<Settings>,
) -> Result<Json<Faults>, ApiError> {
    let disks = member_disks(&pd, &keys, &settings, &pd.members()?.0).await;
    let mixed_settings = settings.mixes(disks.iter().map(|(id, member)| (*id, &member.settings)));

    let mut scheduler_disk_delay_ms = BTreeMap::new();
    for (id, disk) in disks.iter().filter(|(_, disk)| disk.delay_ms > 0) {
        scheduler_disk_delay_ms.insert(*id, disk.delay_ms);
    }

    let slow = pd.scheduler().inspect(|core| core.slow_members())?;
    let scheduler_round_trip_ms =
        slow.into_iter().map(|(id, time)| (id, time.as_millis() as u64)).collect();

    let members_with = |has_fault: fn(&MemberDisk) -> bool| -> Vec<u64> {
        disks.iter().filter(|(_, disk)| has_fault(disk)).map(|(id, _)| *id).collect()
    };

    let faults = call_core(&pd, |scheduler, now| {
        let stores = scheduler.all_stores(StoreFilter::ExceptTombstone)?.value;
        let encryption = encryption(&stores, &disks);
        let speeds = stores.iter().filter_map(|info| Some((info.store.id.0, disk_speed(info)?)));
        let speeds = speeds.collect();
        let mut faulty = BTreeMap::new();
        for info in stores.into_iter().filter(|info| !info.faults.is_empty()) {
            faulty.insert(info.store.id.0, store_faults(scheduler, info));
        }

        let regions = scheduler.regions_without_intact_replica();
        let value = Faults {
            stores: faulty,
            disks: speeds,
            problems: scheduler.problems(now).into_iter().map(ReportedProblem::new).collect(),
            stalled_regions: scheduler.stalled_regions(now).iter().map(|id| id.0).collect(),
            clocks: crate::monitoring::clocks::report(scheduler, now),
            scheduler_disk_delay_ms,
            scheduler_round_trip_ms,
            schedulers_with_full_disk: members_with(|disk| disk.is_full),
            schedulers_at_connection_limit: members_with(|disk| disk.is_at_connection_limit),
            schedulers_with_missing_files: members_with(|disk| disk.lacks_files),
            regions_without_intact_replica: regions.iter().map(|id| id.0).collect(),
            placement: Placement::of(scheduler)?,
            encryption,
            mixed_settings,
            rebalancing: scheduler.rebalancing().map(|it| it.total.into()),
            is_settled: Some(scheduler.is_settled()),
        };
        Ok(Response { value, after: LogPosition::default() })
    });
    Ok(Json(faults.await?))
}

fn store_faults(scheduler: &Scheduler, info: StoreInfo) -> StoreFaults {
    let report = info.stats.unwrap_or_default().health;
    StoreFaults {
        faults: info.faults.iter().map(|fault| fault.name().to_owned()).collect(),
        disk_latency_ms: u64::try_from(report.disk_latency.as_millis()).unwrap_or(u64::MAX),
        round_trip_ms: report.network.map_or(0, |it| it.current.as_millis() as u64),
        corrupt_replicas: usize::try_from(report.corrupt_count).unwrap_or(usize::MAX),
        corrupt_regions: report.corrupt_regions.iter().map(|id| id.0).collect(),
        unreachable_stores: scheduler.broken_links(info.store.id).iter().map(|id| id.0).collect(),
    }
}

fn disk_speed(info: &StoreInfo) -> Option<DiskSpeed> {
    let report = &info.stats.as_ref()?.health;
    let limits_writes = report.limits_writes;
    Some(DiskSpeed { disk_speed_percent: report.disk_speed_percent?, limits_writes })
}

/// Returns the state of encryption at rest, or `None` if no node is encrypted. A node that has not
/// reported its state is left out.
fn encryption(stores: &[StoreInfo], members: &BTreeMap<u64, MemberDisk>) -> Option<Encryption> {
    let mut encryption = Encryption::default();
    for info in stores {
        if let Some(stats) = &info.stats {
            encryption.stores.insert(info.store.id.0, stats.health.stale_key_bytes);
            let keys = NodeKeys::new(&stats.health.master_key, &stats.health.listed_keys);
            encryption.store_keys.extend(keys.map(|keys| (info.store.id.0, keys)));
        }
    }
    for (id, disk) in members {
        encryption.schedulers.insert(*id, disk.is_encrypted.then_some(0));
        encryption.scheduler_keys.extend(disk.keys.clone().map(|keys| (*id, keys)));
    }
    encryption.is_in_use().then_some(encryption)
}

/// What a member reports about its disk, its connections and its settings.
struct MemberDisk {
    /// The duration of a write if the disk is slow or hung, and otherwise 0.
    delay_ms: u64,
    is_full: bool,
    is_at_connection_limit: bool,
    lacks_files: bool,
    is_encrypted: bool,
    keys: Option<NodeKeys>,
    settings: mixes::Values,
}

/// Asks each member about its disk. Omits the members that do not respond in time.
async fn member_disks(
    pd: &PdService,
    watch: &KeyWatch,
    settings: &Settings,
    members: &[Member],
) -> BTreeMap<u64, MemberDisk> {
    let disks = members.iter().map(|member| async {
        if member.id == pd.member().id {
            let delay_ms = member_disk::delay_ms(pd.scheduler());
            let is_encrypted = pd.scheduler().is_encrypted();
            watch.refresh().await;
            let keys = NodeKeys::new(&watch.master_key(), &watch.listed_keys());
            let is_full = pd.scheduler().is_disk_full();
            let is_at_connection_limit = CONNECTIONS.statistics().is_near_limit();
            let settings = mixes::member_values(settings.config().base());
            let disk = MemberDisk {
                delay_ms,
                is_full,
                is_at_connection_limit,
                lacks_files: pd.lacks_files(),
                is_encrypted,
                keys,
                settings,
            };
            return Some((member.id, disk));
        }

        let call = introduce(&member.client_address, pd.security());
        let response = tokio::time::timeout(MEMBER_TIMEOUT, call).await.ok()??;
        let disk = MemberDisk {
            delay_ms: response.disk_delay_ms,
            is_full: response.is_disk_full,
            is_at_connection_limit: response.is_at_connection_limit,
            lacks_files: response.lacks_files,
            is_encrypted: response.is_encrypted,
            keys: NodeKeys::new(&response.master_key, &response.listed_keys),
            settings: response.settings,
        };
        (response.member_id == member.id).then_some((member.id, disk))
    });
    let mut by_member = BTreeMap::new();
    by_member.extend(join_all(disks).await.into_iter().flatten());
    by_member
}
