//! The protobuf fields that the plan reader does not interpret.
//!
//! Protobuf lets a reader skip fields that it does not know. A skipped field of a plan can change
//! the meaning of a query, so each message lists the fields that are safe to ignore. Any other
//! field fails the request.

use super::wire::Field;
use crate::{Error, Result};

/// The uninterpreted fields of one message type, by tag and name.
pub(crate) struct OtherFields {
    message: &'static str,
    /// Fields that cannot affect the result.
    ignored: &'static [(u32, &'static str)],
    /// Fields that request a missing feature. TiDB also sends numbers and flags that are zero,
    /// which request nothing.
    unsupported: &'static [(u32, &'static str)],
}

pub(super) const DAG_REQUEST: OtherFields = OtherFields {
    message: "DAGRequest",
    ignored: &[
        // The enclosing request has the timestamp.
        (1, "start_ts_fallback"),
        // Only TiDB's own cluster tables check privileges.
        (16, "user"),
    ],
    unsupported: &[(15, "is_rpn_expr"), (17, "root_executor")],
};

pub(super) const MEMORY_LAYOUT: OtherFields =
    OtherFields { message: "ChunkMemoryLayout", ignored: &[], unsupported: &[] };

pub(super) const EXECUTOR: OtherFields = OtherFields {
    message: "Executor",
    // A label, and the parallelism of TiFlash.
    ignored: &[
        (10, "executor_id"),
        (17, "fine_grained_shuffle_stream_count"),
        (18, "fine_grained_shuffle_batch_size"),
    ],
    unsupported: &[
        (8, "exchange_receiver"),
        (9, "join"),
        (11, "kill"),
        (12, "exchange_sender"),
        (14, "partition_table_scan"),
        (15, "sort"),
        (16, "window"),
        (19, "expand"),
        (20, "expand2"),
        (21, "broadcast_query"),
        (22, "cte_sink"),
        (23, "cte_source"),
    ],
};

pub(super) const TABLE_SCAN: OtherFields = OtherFields {
    message: "TableScan",
    // Every scan keeps the key order. The other fields tune TiFlash.
    ignored: &[
        (5, "next_read_engine"),
        (8, "keep_order"),
        (9, "is_fast_scan"),
        (12, "max_wait_time_ms"),
    ],
    unsupported: &[
        (6, "ranges"),
        (10, "pushed_down_filter_conditions"),
        (11, "runtime_filter_list"),
        (13, "deprecated_ann_query"),
        (14, "used_columnar_indexes"),
    ],
};

pub(super) const INDEX_SCAN: OtherFields =
    OtherFields { message: "IndexScan", ignored: &[], unsupported: &[(7, "fts_query_info")] };

pub(super) const INDEX_LOOKUP: OtherFields = OtherFields {
    message: "IndexLookUp",
    // The store takes the handle from the stored entry.
    ignored: &[(1, "index_handle_offsets")],
    unsupported: &[(3, "children")],
};

pub(super) const OUTPUT_CHANNEL: OtherFields =
    OtherFields { message: "IntermediateOutputChannel", ignored: &[], unsupported: &[] };

pub(super) const SELECTION: OtherFields = OtherFields {
    message: "Selection",
    // The backfill of a partial index repeats the preceding executor here.
    ignored: &[(3, "child")],
    unsupported: &[(2, "rpn_conditions")],
};

pub(super) const PROJECTION: OtherFields = OtherFields {
    message: "Projection",
    // TiDB repeats the preceding executor here.
    ignored: &[(3, "child")],
    unsupported: &[(2, "rpn_exprs")],
};

pub(super) const AGGREGATION: OtherFields = OtherFields {
    message: "Aggregation",
    // A strategy of TiFlash.
    ignored: &[(7, "pre_agg_mode")],
    unsupported: &[(4, "rpn_group_by"), (5, "rpn_agg_func"), (6, "child")],
};

pub(super) const TOP_N: OtherFields =
    OtherFields { message: "TopN", ignored: &[], unsupported: &[(3, "child")] };

pub(super) const LIMIT: OtherFields =
    OtherFields { message: "Limit", ignored: &[], unsupported: &[(2, "child")] };

pub(super) const BY_ITEM: OtherFields =
    OtherFields { message: "ByItem", ignored: &[], unsupported: &[(3, "rpn_expr")] };

pub(super) const COLUMN_INFO: OtherFields =
    OtherFields { message: "ColumnInfo", ignored: &[], unsupported: &[(22, "array")] };

pub(super) const EXPR: OtherFields = OtherFields {
    message: "Expr",
    ignored: &[],
    unsupported: &[(6, "rpn_args_len"), (8, "order_by")],
};

pub(super) const FIELD_TYPE: OtherFields =
    OtherFields { message: "FieldType", ignored: &[], unsupported: &[(8, "array")] };

impl OtherFields {
    /// Returns `Unsupported` with the name of the field, unless the field is safe to ignore.
    pub(crate) fn check(&self, tag: u32, field: Field<'_>) -> Result<()> {
        let name_in = |fields: &[(u32, &'static str)]| {
            fields.iter().find(|(number, _)| *number == tag).map(|(_, name)| *name)
        };
        let message = self.message;
        match (name_in(self.ignored), name_in(self.unsupported), field) {
            (Some(_), ..) | (_, Some(_), Field::Number(0)) => Ok(()),
            (_, Some(name), _) => Err(Error::Unsupported(format!("field {message}.{name}"))),
            _ => Err(Error::Unsupported(format!("unknown field {tag} of {message}"))),
        }
    }
}
