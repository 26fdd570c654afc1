//! How a store is, as metrics that somebody is woken by: regions, disk, and how long writes take in the log and in the engine.
//! Names are TiKV's, so that its dashboards fill.

use std::{fmt, path::PathBuf, sync::Arc};

use engine::Engine;
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use storage::Storage;

use crate::{
    disk,
    metrics::{Scale, gauges, histograms},
};

/// A store's metrics under TiKV's names.
#[derive(Debug)]
pub(crate) struct StoreHealth {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
    /// `None`: nothing is kept.
    pub(crate) dir: Option<PathBuf>,
}

impl Collector for StoreHealth {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let kind = |name: &str| vec![("type", name.to_owned())];
        let views = self.storage.raft().views().all();
        let leaders = views.iter().filter(|view| view.leads()).count();
        gauges(
            &mut encoder,
            "tikv_raftstore_region_count",
            "Regions with a replica here, and those that are led here",
            [(kind("region"), views.len() as f64), (kind("leader"), leaders as f64)],
        )?;
        let leaderless = views.iter().filter(|view| view.leader.is_none()).count();
        gauges(
            &mut encoder,
            "tikv_raftstore_leader_missing",
            "Replicas here that know no leader",
            [(Vec::new(), leaderless as f64)],
        )?;
        let of_engine = |name: &str| vec![("db", "kv".to_owned()), ("type", name.to_owned())];
        let engine::Statistics { disk_bytes, stalls, .. } = self.engine.statistics();
        let average = stalls.total.as_micros() as f64 / stalls.count.max(1) as f64;
        gauges(
            &mut encoder,
            "tikv_engine_write_stall",
            "Microseconds that a write waited when the engine was behind, since the start",
            [
                (of_engine("write_stall_average"), average),
                (of_engine("write_stall_max"), stalls.longest.as_micros() as f64),
            ],
        )?;
        // A counter would get the suffix `_total`, which TiKV's name does not have.
        gauges(
            &mut encoder,
            "tikv_engine_stall_micro_seconds",
            "The sum of these waits",
            [(vec![("db", "kv".to_owned())], stalls.total.as_micros() as f64)],
        )?;
        let used = disk_bytes as f64;
        gauges(
            &mut encoder,
            "tikv_engine_size_bytes",
            "Bytes in the engine's files, of all column families",
            [(of_engine("all"), used)],
        )?;
        let space = |dir: &PathBuf| disk::space_for_data(dir, &*self.engine);
        let (capacity, available) = self.dir.as_ref().map_or((0, 0), space);
        gauges(
            &mut encoder,
            "tikv_store_size_bytes",
            "The disk, what is free for data, and what the data take",
            [
                (kind("capacity"), capacity as f64),
                (kind("available"), available as f64),
                (kind("used"), used),
            ],
        )?;
        let statistics = self.storage.statistics();
        histograms(
            &mut encoder,
            "tikv_raftstore_append_log_duration_seconds",
            "Time until entries of the Raft log are on the disk",
            Scale::Micros,
            [(Vec::new(), &statistics.sync_micros)].into_iter(),
        )?;
        histograms(
            &mut encoder,
            "tikv_raftstore_apply_log_duration_seconds",
            "Time to apply what is committed; a stall of the engine shows here",
            Scale::Micros,
            [(Vec::new(), &statistics.apply_micros)].into_iter(),
        )
    }
}
