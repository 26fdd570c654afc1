//! Exports a store's health to Prometheus.

use std::fmt;

use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::monitoring::metrics::{counter, gauge, gauges};
use store_control::Condition;

use super::Health;

impl Collector for Health {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let conditions = Condition::ALL.map(|(condition, name)| {
            (vec![("condition", name.to_owned())], f64::from(self.monitor.lock().has(condition)))
        });
        gauges(
            &mut encoder,
            "tinykv_store_condition",
            "1 while the store is unhealthy in the given way, and 0 otherwise",
            conditions,
        )?;

        let report = self.report();
        for (name, help, value) in [
            (
                "tinykv_store_disk_latency_seconds",
                "Median fsync latency of the last ten seconds, or the age of a hung fsync",
                report.disk_latency.as_secs_f64(),
            ),
            (
                "tinykv_store_fsync_age_seconds",
                "Age of the oldest fsync in flight",
                report.fsync_age.as_secs_f64(),
            ),
            (
                "tinykv_store_corrupt_replicas",
                "Replicas on this store that have corrupt data",
                report.corrupt_count as f64,
            ),
            (
                "tinykv_raft_log_bytes",
                "Size of the Raft log's entries that have not been truncated, in bytes",
                report.log_bytes as f64,
            ),
            (
                "tinykv_apply_backlog_bytes",
                "Size of the committed entries that wait for the applier, in bytes",
                report.apply_backlog_bytes as f64,
            ),
        ] {
            gauge(&mut encoder, name, help, None, value)?;
        }

        counter(
            &mut encoder,
            "tinykv_store_rebuilt_replicas",
            "Corrupt replicas that this store has rebuilt from healthy ones",
            report.rebuilt_replicas,
        )
    }
}
