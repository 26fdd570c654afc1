//! Builds the store's components from the configuration.

use std::sync::Arc;

use config::{Config, Machine, StartError, SyncMode, bytes};
use raftstore::{SplitConfig, StoreConfig, split_check::SplitLimits, traffic::LoadLimits};
use rpc::process::Process;
use storage::{LockDurability, LockPolicy, Storage};
use transport::StoreTransport;
use types::{Code, StoreId};

use super::{Context, StoreResources};
use crate::{
    kv::{admission::Admission, latency::RpcLatency, reads::Reads},
    scheduler_client::settings::SettingsSync,
};

/// Connects the store to the read pool, which runs long reads.
pub(super) fn read_pool(
    config: &Config,
    process: &Process,
    resources: &StoreResources,
    admission: Admission,
) -> Result<Reads, StartError> {
    let clock = process.clock.clone();
    let pool = resources.read_pool(config, &clock).map_err(|error| {
        StartError::new(Code::DiskIo, format!("cannot start read pool threads: {error}"))
    })?;
    let memory = process.response_quota.clone();
    Ok(Reads::new(
        pool,
        admission,
        clock,
        config.server.end_point_request_max_handle_duration,
        memory,
    ))
}

/// Creates the store's admission control.
pub(super) fn admission(config: &Config, process: &Process) -> Admission {
    let threads = config.readpool.threads(Machine::processors());
    let limits = store_control::admission::Limits {
        write_queue_bytes: config.memory.admission_queue().0,
        read_queue_len: threads.saturating_mul(config.readpool.max_tasks_per_worker) as u64,
        read_threads: threads as u64,
    };
    Admission::new(limits, config.memory.disk_threads() as u64, process.clock.clone())
}

/// Builds the raftstore configuration.
pub(super) fn store_config(config: &Config, store_id: StoreId, log_bytes_max: u64) -> StoreConfig {
    let raftstore = &config.raftstore;
    let ticks = StoreConfig::ticks;

    let mut settings = StoreConfig::new(store_id);
    settings.set_timing(
        raftstore.raft_base_tick_interval,
        u32::try_from(raftstore.raft_heartbeat_ticks).unwrap_or(u32::MAX),
        u32::try_from(raftstore.raft_election_timeout_ticks).unwrap_or(u32::MAX),
    );

    settings.group_commit_delay_max = raftstore.group_commit_max_delay;
    settings.log_bytes_max = log_bytes_max;
    settings.log_hold_bytes = raftstore.change_feed_log_size.0;
    settings.log_gc_ticks = ticks(raftstore.raft_log_gc_tick_interval);
    // An operator who has lowered the count limit wants short logs.
    if raftstore.raft_log_gc_count_limit as u64 >= settings.log_gc_entries {
        const INDEX_BYTES_PER_ENTRY: u64 = 24;
        settings.log_entries_max = config.memory.raft_log().0 / INDEX_BYTES_PER_ENTRY;
    }
    settings.log_gc_entries = raftstore.raft_log_gc_count_limit as u64;
    settings.log_gc_retain_entries = raftstore.raft_log_gc_count_limit as u64;
    settings.report_ticks =
        ticks(raftstore.pd_heartbeat_tick_interval.min(config::REGION_HEARTBEAT_INTERVAL_MAX));

    settings.resolve_ticks = ticks(config.resolved_ts.advance_ts_interval).into();
    settings.probe_ticks = ticks(types::health::PROBE_INTERVAL).into();
    settings.stall_ticks = ticks(types::health::PROGRESS_TIMEOUT).max(1).into();
    settings.apply_bytes_max = bytes(config.memory.apply_backlog());
    settings.inbox_request_bytes_max = bytes(config.memory.writes());
    settings.inbox_message_bytes_max = bytes(config.memory.messages());

    // An embedded store has no witness that outlives it.
    settings.has_log_mark =
        config.storage.sync == SyncMode::Always && !config.server.addr.is_empty();

    settings.set_splits(split_config(config));
    settings
}

/// Connects the running components to the cluster's live settings.
pub(super) fn sync(
    context: &Context<'_>,
    storage: &Storage,
    transport: &Arc<StoreTransport>,
    latency: &RpcLatency,
) -> Arc<SettingsSync> {
    let raft = storage.raft().clone();
    let transport = Arc::clone(transport);
    let latency = latency.clone();
    let reconfigure = Box::new(move |config: &Config| {
        raft.configure_splits(split_config(config));
        transport.set_snapshot_rate(config.server.snap_io_max_bytes_per_sec.0);
        latency.set_slow_threshold(config.log.slow_threshold);
    });

    let Context { meta, scheduler, live, fence, .. } = context;
    Arc::new(SettingsSync::new(
        meta.id,
        scheduler.clone(),
        live.clone(),
        Arc::clone(fence),
        context.cluster_clock.clone(),
        reconfigure,
    ))
}

fn split_config(config: &Config) -> SplitConfig {
    let regions = &config.coprocessor;
    SplitConfig {
        check_ticks: StoreConfig::ticks(config.raftstore.split_region_check_tick_interval),
        size: SplitLimits {
            max_bytes: regions.region_max_size.0,
            split_bytes: regions.region_split_size.0,
            max_keys: regions.region_max_keys as u64,
            split_keys: regions.region_split_keys as u64,
        },
        load: LoadLimits {
            requests_per_s: config.split.qps_threshold as u64,
            bytes_per_s: config.split.byte_threshold.0,
        },
    }
}

/// Resolves the `auto` values of the lock settings, given the default of the cluster.
pub(super) fn with_lock_defaults(config: &Config, default: LockDurability) -> Config {
    let mut config = config.clone();
    let storage = &mut config.storage;
    let in_memory = *storage.locks_in_memory.get_or_insert(default == LockDurability::InMemory);
    storage.locks_pipelined.get_or_insert(in_memory);
    config
}

/// Builds the policy for pessimistic locks from the result of [`with_lock_defaults`].
pub(super) fn lock_policy(config: &Config) -> LockPolicy {
    let storage = &config.storage;
    let store_limit = storage.lock_memory_per_store.min(config.memory.pessimistic_locks());
    LockPolicy::new(
        lock_durability(config),
        bytes(storage.lock_memory_per_region),
        bytes(store_limit),
    )
}

fn lock_durability(config: &Config) -> LockDurability {
    match (config.storage.locks_pipelined, config.storage.locks_in_memory) {
        (Some(true), Some(true)) => LockDurability::InMemory,
        (Some(true), _) => LockDurability::Pipelined,
        _ => LockDurability::Durable,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn base_tick_changes_only_heartbeats_and_elections() {
        let default = store_config(&Config::default(), StoreId(1), 0);
        for (tick_ms, heartbeat_ticks, election_ticks) in [
            (10, 1, 3),
            (50, 1, 4),
            (100, 2, 8),
            (150, 3, 12),
            (1_000, 4, 80),
            (u64::MAX, 4, 36_000),
        ] {
            let mut config = Config::default();
            config.raftstore.raft_base_tick_interval = Duration::from_millis(tick_ms);
            let actual = store_config(&config, StoreId(1), 0);
            actual.core.validate().unwrap();

            let mut expected = default.clone();
            expected.core.heartbeat_ticks = heartbeat_ticks;
            expected.core.election_ticks = election_ticks;
            expected.stale_ticks = 4 * election_ticks;
            assert_eq!(format!("{actual:?}"), format!("{expected:?}"));
        }
    }

    #[test]
    fn lock_settings_override_the_default_of_the_cluster() {
        use LockDurability::{Durable, InMemory, Pipelined};

        for (in_memory, pipelined, if_durable, if_in_memory) in [
            (None, None, Durable, InMemory),
            (Some(true), None, InMemory, InMemory),
            (Some(false), None, Durable, Durable),
            (None, Some(true), Pipelined, InMemory),
            (Some(false), Some(true), Pipelined, Pipelined),
            (Some(true), Some(false), Durable, Durable),
        ] {
            let mut config = Config::default();
            config.storage.locks_in_memory = in_memory;
            config.storage.locks_pipelined = pipelined;
            let at = |default| lock_durability(&with_lock_defaults(&config, default));
            assert_eq!(at(Durable), if_durable);
            assert_eq!(at(InMemory), if_in_memory);
        }
    }
}
