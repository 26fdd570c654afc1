//! The execution details of a read. TiDB shows them in `EXPLAIN ANALYZE` and in its slow query log,
//! and charges them to a resource group.

use std::time::Duration;

use proto::kvrpcpb::{Context, ExecDetailsV2, ScanDetailV2, TimeDetailV2};
use raftstore::traffic::Served;

/// Returns whether the client uses the details of a response.
pub(super) fn wants_details(context: Option<&Context>) -> bool {
    context.is_some_and(|context| {
        let group = context.resource_control_context.as_ref();
        context.record_scan_stat
            || context.record_time_stat
            || group.is_some_and(|group| !group.resource_group_name.is_empty())
    })
}

/// Returns the details of a read that visited `versions` MVCC versions and took `time`.
pub(super) fn details(served: &Served, versions: u64, time: Duration) -> ExecDetailsV2 {
    let scan = ScanDetailV2 {
        processed_versions: served.keys as u64,
        processed_versions_size: served.bytes as u64,
        total_versions: versions.max(served.keys as u64),
        ..ScanDetailV2::default()
    };
    let time =
        TimeDetailV2 { process_wall_time_ns: time.as_nanos() as u64, ..TimeDetailV2::default() };
    ExecDetailsV2 {
        scan_detail_v2: Some(scan),
        time_detail_v2: Some(time),
        ..ExecDetailsV2::default()
    }
}
