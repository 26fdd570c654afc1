//! Per-seed settings that the cluster simulation needs in addition to the [`Swarm`]: store and
//! scheduler configuration, delays and workloads.

use std::time::Duration;

use raft::ReadMode;
use raftstore::{StoreConfig, split_check::SplitLimits};
use runtime::Rng;
use scheduler::{ChangeStyle, ScheduleConfig};
use storage::{LockDurability, LockPolicy};
use types::StoreId;

use super::{
    liveness::{APPLY_BYTES_MAX, LOG_BYTES_MAX},
    lsm::LsmOptions,
    saturation::Plan,
    sickness::{LastingFault, Service},
    txn::{FeedWorkload, GcOptions, JobMix, OverloadOptions},
};
use crate::{
    rng::{Seed, index, log_uniform, pick},
    runner::{EngineKind, Scope, Sickness},
    swarm::{SECOND, Swarm},
};

/// The election timeouts that an operator may give a store when it restarts, in ticks.
const ELECTION_TICKS: [u32; 5] = [3, 5, 8, 12, 40];

/// The settings of one run. All durations are in microseconds.
#[derive(Clone, Debug)]
pub(super) struct Options {
    /// The tick interval, measured by each store's own clock.
    pub(super) tick: u64,
    /// The store configuration. Each process varies it in [`Options::store_config`].
    pub(super) store: StoreConfig,
    /// The target number of replicas per region.
    pub(super) replicas: usize,
    /// The number of keys that non-transactional clients use.
    pub(super) keys: usize,
    /// The number of filler bytes in each value.
    pub(super) padding: usize,
    /// The number of filler bytes in each command that adds data. They only take space in the log.
    pub(super) command_padding: usize,
    /// The number of non-transactional clients.
    pub(super) clients: usize,
    /// The load that group commit sees beside the clients, which are too few to make writes wait.
    pub(super) background_requests: usize,
    /// The number of transactional clients.
    pub(super) txn_clients: usize,
    /// The timeout for a single transactional RPC. The timeout exceeds the write latency of a
    /// healthy cluster.
    pub(super) txn_rpc_timeout: u64,
    /// The timeout for a transactional operation. A commit may take up to twice this timeout to
    /// determine its outcome.
    pub(super) txn_timeout: u64,
    /// The time that is added to the short lock TTLs of transactional clients.
    pub(super) extra_lock_ttl: Duration,
    /// The MVCC garbage collection settings. `None` disables GC.
    pub(super) gc: Option<GcOptions>,
    /// The long-running jobs beside the transactional workloads.
    pub(super) jobs: JobMix,
    /// The number of accounts in the bank workload.
    pub(super) accounts: usize,
    /// The mean think time between two operations of a client.
    pub(super) think_time: u64,
    /// The mean think time while a liveness check is waiting for the clients.
    pub(super) retry_time: u64,
    /// The request timeout of non-transactional clients.
    pub(super) client_timeout: u64,
    /// The probability that a client deliberately uses a stale route.
    pub(super) stale_routes: f64,
    /// The mean request delay. A few requests take 100 times as long.
    pub(super) request_delay: u64,
    /// The probability that a read is a follower read.
    pub(super) follower_reads: f64,
    /// The maximum number of regions.
    pub(super) regions_max: usize,
    /// The mean interval between admin splits.
    pub(super) split_interval: u64,
    /// The mean interval between admin merges. 0 disables them.
    pub(super) merge_interval: u64,
    /// The probability that a store fails between the seal and the commit of a merge.
    pub(super) merge_fault_probability: f64,
    /// The mean interval at which the admin considers moving a peer.
    pub(super) move_interval: u64,
    /// The probability that the admin makes a random conf change each time it considers moving a
    /// peer.
    pub(super) move_probability: f64,
    /// The mean interval between region round trips (see `placement::round_trip`). 0 disables them.
    pub(super) round_trip_interval: u64,
    /// The mean interval between leader transfers.
    pub(super) transfer_interval: u64,
    /// The time without heartbeats after which the scheduler considers a store down.
    pub(super) down_after: u64,
    /// The mean latency of an engine fsync, in addition to the disk latency.
    pub(super) engine_sync: u64,
    /// The mean delay before the applier processes a task.
    pub(super) apply_lag: u64,
    /// The mean delay before an apply result reaches the store.
    pub(super) applied_delay: u64,
    /// The mean delay between the store admitting a read and the read taking its engine snapshot.
    pub(super) read_delay: u64,
    /// The mean time to build a snapshot.
    pub(super) snapshot_delay: u64,
    /// The maximum number of snapshots that a store sends, or receives, concurrently.
    pub(super) snapshots_max: usize,
    /// The size from which a received snapshot is written to SSTs.
    pub(super) stage_bytes_min: u64,
    /// The size of a Raft log segment in bytes.
    pub(super) segment_bytes: u32,
    /// The size of the Raft log's entry cache.
    pub(super) log_cache_bytes: usize,
    /// The Raft log's `purge_bytes`, in segments.
    pub(super) purge_segments: u64,
    /// The maximum number of log maintenance steps per tick.
    pub(super) maintenance_steps: usize,
    /// The probability per tick that an engine flushes by itself.
    pub(super) flush_probability: f64,
    /// The settings of the on-disk engine. With `None`, the stores use the memory engine.
    pub(super) lsm: Option<LsmOptions>,
    /// The number of scheduler members.
    pub(super) schedulers: usize,
    /// The mean interval between scheduler member replacements. 0 disables them.
    pub(super) replace_interval: u64,
    /// The scheduling configuration.
    pub(super) schedule: ScheduleConfig,
    /// Whether the scheduler's operator steps are executed during the chaos phase.
    pub(super) executes_operators: bool,
    /// The interval at which stores persist the highest timestamp they have seen.
    pub(super) persist_timestamp_interval: u64,
    /// Whether the run ends by permanently losing at least half of the stores and recovering the
    /// cluster from the surviving stores.
    pub(super) ends_with_quorum_loss: bool,
    /// Whether stores lose their Raft logs.
    pub(super) loses_logs: bool,
    /// Whether the last phase leaves some regions with a single intact replica.
    pub(super) ends_with_corruption: bool,
    /// The two ways to keep pessimistic locks from which each process picks one.
    lock_durability: [LockDurability; 2],
    /// The memory for the pessimistic locks of a region. A store has twice as much.
    lock_bytes_max: usize,
    /// The settings of admission control and lock cleanup, if the run overloads its stores.
    pub(super) overload: Option<OverloadOptions>,
    /// The lasting fault of a run in liveness mode.
    pub(super) sickness: Option<LastingFault>,
    /// The regions and the disks of a run whose lasting fault is a throttled disk.
    pub(super) saturation: Option<Plan>,
    /// The settings of the change feeds, if the run has any.
    pub(super) feed: Option<FeedWorkload>,
    /// Whether the clients run the serializable workloads.
    pub(super) has_serializable_txns: bool,
    /// Whether the clients run the workloads with TTLs and counters.
    pub(super) has_expiry: bool,
    /// Whether the stores report their wall clocks to the scheduler.
    pub(super) stores_report_clocks: bool,
    /// Whether the stores report their activity, so that the cluster can become idle.
    pub(super) has_idle_periods: bool,
    /// Whether every store has either the shortest or the longest election timeout.
    has_extreme_timeouts: bool,
}

impl Options {
    /// Samples the options for `seed`. `engine` overrides the seed's choice of engine.
    pub(super) fn sample(seed: Seed, swarm: &Swarm, engine: Option<EngineKind>) -> Options {
        let rng = &mut seed.stream("store options");
        let replicas = match swarm.machines {
            1 | 2 => 1,
            3 | 4 => *pick(rng, &[1, 3, 3, 3, 3]),
            _ => *pick(rng, &[1, 3, 3, 3, 3, 5]),
        };
        let tick = 100_000;
        let store = Self::sample_store(rng, swarm);

        let client_timeout = log_uniform(rng, 0.2e6, 3e6) as u64;
        let [apply_lag, applied_delay, read_delay] =
            [500_000.0, 100_000.0, 100_000.0].map(|max| lag(rng, max));
        let txn_rpc_timeout = client_timeout + 6 * (apply_lag + applied_delay + 2 * read_delay);
        let txn_timeout = 2 * txn_rpc_timeout + log_uniform(rng, 1e6, 6e6) as u64;

        let mut options = Options {
            tick,
            store,
            replicas,
            keys: log_uniform(rng, 3.0, 1_000.0) as usize,
            padding: *pick(rng, &[0, 0, 20, 300]),
            command_padding: 0,
            background_requests: 0,
            clients: 1 + index(rng, 8),
            txn_clients: *pick(rng, &[0, 2, 4, 8]),
            accounts: *pick(rng, &[4, 6, 12]),
            txn_rpc_timeout,
            txn_timeout,
            extra_lock_ttl: Duration::ZERO,
            gc: rng.chance(0.7).then(|| GcOptions {
                interval: log_uniform(rng, 0.2e6, 5e6) as u64,
                // Keep MVCC versions long enough that a client with an unknown commit outcome can
                // still find the commit record.
                lifetime_ms: 2 * txn_timeout / 1_000 + log_uniform(rng, 500.0, 10_000.0) as u64,
            }),
            jobs: *pick(
                &mut seed.stream("jobs"),
                &[
                    JobMix::None,
                    JobMix::None,
                    JobMix::IngestAndBackup,
                    JobMix::IngestAndBackup,
                    JobMix::Flashback,
                ],
            ),
            think_time: log_uniform(rng, 4_000.0, 150_000.0) as u64,
            retry_time: 2_000,
            client_timeout,
            stale_routes: zero_or_log_uniform(rng, 0.01, 0.3),
            request_delay: log_uniform(rng, 20.0, 3_000.0) as u64,
            follower_reads: *pick(rng, &[0.0, 0.2, 0.5]),
            regions_max: log_uniform(rng, 3.0, 40.0) as usize,
            split_interval: log_uniform(rng, 0.3e6, 4e6) as u64,
            merge_interval: 0,
            merge_fault_probability: 0.0,
            move_interval: log_uniform(rng, 0.1e6, 2e6) as u64,
            move_probability: *pick(rng, &[0.0, 0.2, 0.5, 0.9]),
            round_trip_interval: if rng.chance(0.3) { 5_000_000 } else { 0 },
            transfer_interval: log_uniform(rng, 0.3e6, 10e6) as u64,
            down_after: log_uniform(rng, 2e6, 20e6) as u64,
            engine_sync: lag(rng, 2_000_000.0),
            apply_lag,
            applied_delay,
            read_delay,
            snapshot_delay: log_uniform(rng, 1_000.0, 2_000_000.0) as u64,
            snapshots_max: 1 + index(rng, 4),
            stage_bytes_min: 0,
            segment_bytes: *pick(rng, &[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
            log_cache_bytes: 16 << 10,
            purge_segments: 4,
            maintenance_steps: 1,
            flush_probability: 0.0,
            lsm: LsmOptions::sample(seed, engine),
            schedulers: *pick(&mut seed.stream("schedulers"), &[1, 3]),
            replace_interval: 0,
            schedule: ScheduleConfig::default(),
            executes_operators: false,
            persist_timestamp_interval: SECOND,
            ends_with_quorum_loss: false,
            loses_logs: false,
            ends_with_corruption: false,
            lock_durability: [LockDurability::InMemory; 2],
            lock_bytes_max: 0,
            overload: None,
            sickness: None,
            saturation: None,
            feed: None,
            has_serializable_txns: false,
            has_expiry: false,
            stores_report_clocks: false,
            has_idle_periods: false,
            has_extreme_timeouts: false,
        };
        options.sample_from_other_streams(seed, swarm);
        options
    }

    fn sample_store(rng: &mut Rng, swarm: &Swarm) -> StoreConfig {
        let log_gc_entries = log_uniform(rng, 5.0, 500.0) as u64;
        let max_keys = log_uniform(rng, 6.0, 300.0) as u64;

        StoreConfig {
            report_ticks: rng.range(5..=100) as u32,
            log_gc_bytes: log_uniform(rng, 1_000.0, 1e6) as u64,
            snapshots_generating_max: 1 + index(rng, 3),
            snapshots_sending_max: 1 + index(rng, 4),
            snapshots_receiving_max: 1 + index(rng, 3),
            snapshot_ticks: rng.range(5..=100),
            down_ticks: rng.range(20..=200),
            split_check_ticks: rng.range(1..=50) as u32,
            split: SplitLimits {
                max_bytes: log_uniform(rng, 200.0, 100_000.0) as u64,
                split_bytes: log_uniform(rng, 100.0, 200.0) as u64,
                max_keys,
                split_keys: 1 + max_keys / 2,
            },
            split_checks_max: 1 + index(rng, 4),
            log_gc_ticks: rng.range(1..=20) as u32,
            log_gc_entries,
            log_gc_retain_entries: (log_gc_entries as f64 * rng.f64()) as u64,
            log_entries_max: if log_gc_entries.is_multiple_of(4) { 200 } else { 0 },
            ..store(rng, swarm)
        }
    }

    /// Samples the groups of options that have their own random streams.
    fn sample_from_other_streams(&mut self, seed: Seed, swarm: &Swarm) {
        let rng = &mut seed.stream("schedule");
        self.executes_operators = rng.chance(0.7);
        self.schedule = schedule(rng, self.down_after);
        self.store.hibernate_ticks = *pick(rng, &[1, 2, 24]);

        let rng = &mut seed.stream("group commit");
        self.background_requests = *pick(rng, &[0, 7, 30]);
        self.store.group_commit_delay_max = Duration::from_millis(*pick(rng, &[4, 20]));

        let rng = &mut seed.stream("log gc");
        self.purge_segments = *pick(rng, &[4, 8]);
        self.flush_probability = *pick(rng, &[0.0, 0.02, 0.2]);
        if self.lsm.is_some() {
            // The on-disk engine decides for itself when to flush.
            self.flush_probability = 0.0;
        }
        self.store.log_idle_ticks = rng.range(2..=50);
        self.store.log_idle_bytes = log_uniform(rng, 100.0, 100_000.0) as u64;

        let rng = &mut seed.stream("health");
        self.store.probe_ticks = 100;
        self.schedule.sick_store_time = Duration::from_secs(rng.range(2..=5));
        self.schedule.eviction_probation = Duration::from_secs(rng.range(4..=10));
        self.stage_bytes_min = *pick(rng, &[0, 0, 1 << 10, 1 << 20]);
        if rng.chance(0.3) {
            self.store.log_bytes_max = LOG_BYTES_MAX;
            self.store.apply_bytes_max = *pick(rng, &[1 << 10, 16 << 10]);
        }

        let rng = &mut seed.stream("large writes");
        if rng.chance(0.3) {
            self.store.large_write_bytes = rng.range(16..=128) as usize;
        }

        let rng = &mut seed.stream("losses");
        self.persist_timestamp_interval = log_uniform(rng, 1e6, 10e6) as u64;
        self.ends_with_quorum_loss = swarm.machines > 1 && rng.chance(0.25);
        self.ends_with_corruption = self.replicas >= 3 && rng.chance(0.6);
        if self.ends_with_quorum_loss && self.ends_with_corruption && swarm.machines >= 5 {
            // Recovery has a choice only if two replicas survive without a quorum.
            self.replicas = 5;
        }

        let rng = &mut seed.stream("merges");
        if rng.chance(0.75) {
            self.merge_interval = log_uniform(rng, 0.1e6, 4e6) as u64;
        }
        if rng.chance(0.3) {
            // The scheduler merges small regions too, soon after they have split.
            self.schedule.split_merge_interval = Duration::from_secs(rng.range(1..=10));
        }
        self.merge_fault_probability = *pick(rng, &[0.0, 0.3, 0.9]);
        self.store.merge_pause_ticks = *pick(rng, &[3, 10, 10, 40]);

        let rng = &mut seed.stream("replacements");
        if self.schedulers > 1 && rng.chance(0.6) {
            self.replace_interval = log_uniform(rng, 1e6, 20e6) as u64;
        }

        let rng = &mut seed.stream("locks");
        self.lock_bytes_max = *pick(rng, &[600, 512 << 10, 512 << 10]);
        if rng.chance(0.3) {
            let all =
                [LockDurability::Durable, LockDurability::Pipelined, LockDurability::InMemory];
            self.lock_durability = [*pick(rng, &all), *pick(rng, &all)];
        }

        let rng = &mut seed.stream("overload");
        if self.txn_clients > 0 && rng.chance(0.5) {
            self.overload = Some(OverloadOptions::sample(rng));
        }

        let rng = &mut seed.stream("watchers");
        self.store.resolve_ticks = 0;
        if self.txn_clients > 0 {
            // Vary the resolved-ts interval. Frequent updates keep each leader's max timestamp
            // high. A high max timestamp would hide bugs that let a transaction commit below the
            // timestamp of an earlier read.
            self.store.resolve_ticks = *pick(rng, &[0, 1, 10, 50]);
        }
    }

    /// Adapts the options to the liveness mode.
    pub(super) fn set_sickness(&mut self, seed: Seed, fault: LastingFault) {
        let rng = &mut seed.stream("liveness options");
        self.sickness = Some(fault);
        self.replicas = self.replicas.max(3);
        self.ends_with_quorum_loss = false;
        self.ends_with_corruption = false;
        self.round_trip_interval = 0;
        self.replace_interval = 0;

        // Few but large writes reach the limits in few events.
        self.keys = self.keys.clamp(8, 40);
        self.command_padding = 1 << 10;
        self.clients = 2;
        self.think_time = 80_000;
        self.retry_time = 40_000;
        self.regions_max = self.regions_max.min(3 + index(rng, 4));
        self.split_interval = self.split_interval.min(SECOND);
        self.jobs = JobMix::None;
        self.txn_clients =
            usize::from(self.txn_clients > 4 && !fault.starts_idle && !fault.is_drill);
        // The workload's short timeouts would fill the latch queues of slow stores with retries.
        if fault.service() == Service::Slow {
            self.txn_clients = 0;
        }
        self.overload =
            (self.txn_clients > 0).then(|| OverloadOptions::sample(&mut seed.stream("overload")));
        if self.txn_clients == 0 {
            self.gc = None;
            self.store.resolve_ticks = 0;
        }

        // Only growing data fills a disk.
        if fault.kind == Sickness::Full && fault.service() == Service::Full {
            self.keys = 300;
            self.padding = self.command_padding;
        }

        // The stores that are not sick must keep up with the writers.
        for lag in [&mut self.apply_lag, &mut self.applied_delay, &mut self.read_delay] {
            *lag = (*lag).min(5_000);
        }
        self.engine_sync = self.engine_sync.min(50_000);
        self.snapshot_delay = self.snapshot_delay.min(100_000);
        self.client_timeout = self.client_timeout.min(SECOND);
        self.maintenance_steps = 32;
        self.store.log_gc_ticks = self.store.log_gc_ticks.min(5);

        // As in production, the limits of a single region usually exceed the store's limits.
        self.segment_bytes = 8 << 10;
        self.purge_segments = 4;
        self.store.log_bytes_max = LOG_BYTES_MAX;
        self.store.apply_bytes_max = APPLY_BYTES_MAX as usize;
        self.store.core.max_apply_bytes = self.store.core.max_apply_bytes.min(8 << 10);
        self.store.core.max_message_bytes = self.store.core.max_message_bytes.min(8 << 10);
        if rng.chance(0.8) {
            self.store.log_gc_bytes = 1 << 20;
            self.store.log_gc_entries = 10_000;
            self.store.log_gc_retain_entries = 10_000;
        }

        if matches!(fault.scope, Scope::Zone | Scope::SchedulerLeader) {
            self.schedulers = 3;
            self.replicas = 3;
            self.schedule.location_labels = vec!["zone".to_owned()];
        }
        // With so few regions, the prober would soon wake them all.
        if fault.kind == Sickness::Deaf {
            self.store.probe_ticks = 0;
        }
        // Three clients retry a write of 1 KiB once a second, and a round trip takes up to three
        // seconds. Any window can shrink to one append, so that append must carry all those writes
        // and the entries of the transactions.
        if fault.service() == Service::Slow || fault.kind == Sickness::SlowNetwork {
            self.store.core.max_message_bytes = 16 << 10;
            self.client_timeout = SECOND;
        }
        if fault.is_harmless() {
            self.store.resolve_ticks = 10;
        }
        if fault.loses_data() {
            self.lsm = None;
        }
        // A short interval would wake the followers of a lost leader within the time limits.
        if fault.starts_idle {
            self.store.hibernate_recheck_ticks =
                StoreConfig::new(StoreId(0)).hibernate_recheck_ticks;
        }
    }

    /// Adapts the options of the liveness mode to a drill, which measures the documented durations.
    pub(super) fn set_drill(&mut self, swarm: &Swarm) {
        self.store =
            StoreConfig { probe_ticks: self.store.probe_ticks, ..StoreConfig::new(StoreId(0)) };
        let ticks = self.store.core.election_ticks - 1;
        self.store.core.read_mode = ReadMode::Lease { ticks, drift_percent: swarm.drift_percent };
        self.store.log_bytes_max = LOG_BYTES_MAX;
        self.store.apply_bytes_max = APPLY_BYTES_MAX as usize;
        // The simulated network loses region heartbeats, which a real stream does not.
        self.store.report_ticks = 20;
        self.schedule = ScheduleConfig {
            max_store_down_time: Duration::from_secs(30),
            location_labels: self.schedule.location_labels.clone(),
            ..ScheduleConfig::default()
        };

        self.regions_max = 3;
        self.merge_interval = 0;
        self.move_probability = 0.0;
        self.client_timeout = SECOND / 4;
        self.command_padding = 0;
    }

    /// Makes it likely that a client reaches a deposed leader after another client has committed
    /// through the new one. Random options rarely combine all the conditions for that.
    pub(super) fn set_stale_leaders(&mut self, swarm: &Swarm) {
        // A store with a long timeout steps down late, but it becomes a leader only by a transfer.
        self.has_extreme_timeouts = true;
        self.transfer_interval = 300_000;
        self.replicas = swarm.machines.min(3);
        self.regions_max = 3;
        self.merge_interval = 0;
        self.move_probability = 0.0;
        self.round_trip_interval = 0;

        // Many clients contend for few keys, and soon try another store.
        self.clients = 1;
        self.txn_clients = 8;
        self.accounts = 4;
        self.overload = None;
        self.jobs = JobMix::None;
        self.think_time = 150_000;
        self.txn_rpc_timeout = 200_000;
        for lag in [&mut self.apply_lag, &mut self.applied_delay, &mut self.read_delay] {
            *lag = 20;
        }
    }

    /// Makes stores lose their Raft logs. A region needs three replicas to tolerate that.
    pub(super) fn set_lost_logs(&mut self) {
        self.loses_logs = true;
        self.replicas = self.replicas.max(3);
    }

    /// Returns the configuration of a starting store. In safety mode, half of the starts change the
    /// settings that an operator can change. The liveness mode derives its time limits from them.
    pub(super) fn store_config(&self, store_id: StoreId, rng: &mut Rng) -> StoreConfig {
        let mut config = StoreConfig { store_id, ..self.store.clone() };
        if self.has_extreme_timeouts {
            let [shortest, .., longest] = ELECTION_TICKS;
            config.set_timing(raftstore::TICK, 1, *pick(rng, &[shortest, longest]));
            return config;
        }
        if self.sickness.is_some() || rng.chance(0.5) {
            return config;
        }

        config.set_timing(raftstore::TICK, *pick(rng, &[1, 2, 10]), *pick(rng, &ELECTION_TICKS));
        config.group_commit_delay_max = Duration::from_millis(*pick(rng, &[0, 4, 20]));
        config.report_ticks = rng.range(5..=100) as u32;
        config.log_gc_ticks = rng.range(1..=20) as u32;
        config.log_gc_entries *= rng.range(1..=3);
        config.log_hold_bytes *= rng.range(0..=1);
        config.split_check_ticks *= rng.range(0..=3) as u32;
        config.split.max_keys *= rng.range(1..=3);
        config.resolve_ticks *= rng.range(0..=2);
        config
    }

    /// Returns the policy for pessimistic locks of a starting store.
    pub(super) fn lock_policy(&self, rng: &mut Rng) -> LockPolicy {
        let durability = *pick(rng, &self.lock_durability);
        LockPolicy::new(durability, self.lock_bytes_max, 2 * self.lock_bytes_max)
    }

    /// Returns the maximum election timeout of a store with unchanged settings.
    pub(super) fn election_max(&self) -> u64 {
        2 * u64::from(self.store.core.election_ticks) * self.tick
    }

    /// Returns the time within which a healed cluster must converge. The bound allows for a dozen
    /// failed elections, resending lost snapshots, detecting stale peers, slow disks and appliers,
    /// and replica repair by the scheduler.
    pub(super) fn liveness_bound(&self) -> u64 {
        let snapshot = u64::from(self.store.core.snapshot_ticks) * self.tick;
        let stale = u64::from(self.store.stale_ticks) * self.tick;
        let hibernate = self.store.hibernate_recheck_ticks * self.tick;
        let lags = self.apply_lag + self.applied_delay + self.read_delay + self.snapshot_delay;
        12 * self.election_max()
            + 4 * snapshot
            + 4 * stale
            + 2 * hibernate
            + 40 * lags
            + 2 * self.down_after
            + 60 * SECOND
    }
}

fn store(rng: &mut Rng, swarm: &Swarm) -> StoreConfig {
    let mut config = StoreConfig::new(StoreId(0));
    let core = &mut config.core;
    core.election_ticks = *pick(rng, &[5, 8, 8, 12]);
    core.heartbeat_ticks = 1 + index(rng, 2) as u32;
    if rng.chance(0.5) {
        let ticks = core.election_ticks - 1;
        core.read_mode = ReadMode::Lease { ticks, drift_percent: swarm.drift_percent };
    }

    core.max_message_bytes = *pick(rng, &[0, 1_000, 1 << 20]);
    core.max_apply_bytes = *pick(rng, &[0, 1_000, 1 << 20]);
    core.max_inflight_messages = *pick(rng, &[1, 8, 256]);
    core.max_uncommitted_bytes = *pick(rng, &[10_000, 1 << 20]);
    core.snapshot_ticks = rng.range(10..=60) as u32;
    core.lazy_commit = rng.chance(0.7);

    config.stale_ticks = core.election_ticks * (2 + index(rng, 4) as u32);
    config.early_votes_max = *pick(rng, &[1, 8, 256]);
    config.tombstones_max = config.early_votes_max - 1;
    config.hibernate_recheck_ticks = *pick(rng, &[100, 600]);
    config
}

/// Samples a scheduling configuration whose timeouts are short enough for the stores to be balanced
/// within a run.
fn schedule(rng: &mut Rng, down_after: u64) -> ScheduleConfig {
    ScheduleConfig {
        max_store_down_time: Duration::from_micros(down_after),
        store_disconnect_time: Duration::from_secs(rng.range(1..4)),
        region_heartbeat_timeout: Duration::from_secs(20),
        prepare_timeout: Duration::from_secs(5),
        leader_tolerance: rng.range(1..=3),
        change_style: *pick(rng, &[ChangeStyle::Joint, ChangeStyle::OneByOne]),
        ..ScheduleConfig::default()
    }
}

/// Samples a delay that is either negligible or up to `max` microseconds.
fn lag(rng: &mut Rng, max: f64) -> u64 {
    if rng.chance(0.5) { log_uniform(rng, 100.0, max) as u64 } else { 20 }
}

fn zero_or_log_uniform(rng: &mut Rng, low: f64, high: f64) -> f64 {
    let strength = log_uniform(rng, low, high);
    if rng.chance(0.7) { strength } else { 0.0 }
}
