//! The figures of the benchmark `tikv`. Each key starts with the section that measures it.

use super::{Benchmark, Line, RATIO, Scale, Tool, Unit, grid, unit};

const CPU: Line<'_> = ("CPU", ".cpu", RATIO);
const THROUGHPUT: Line<'_> = ("Throughput", ".throughput", RATIO);
const WRITTEN: Line<'_> = ("Written bytes", ".written", RATIO);

/// The share of its CPU quota or its disk that tinykv used. The rest was lost to another limit.
const LIMIT_USED: Line<'_> = ("Limit used", ".limit_used", unit("%"));

const READS: &[Line<'_>] = &[CPU, THROUGHPUT, LIMIT_USED];
const WRITES: &[Line<'_>] = &[CPU, THROUGHPUT, WRITTEN, LIMIT_USED];
const UNLIMITED_READS: &[Line<'_>] = &[CPU, THROUGHPUT];
const UNLIMITED_WRITES: &[Line<'_>] = &[CPU, THROUGHPUT, WRITTEN];

/// The label, key and columns of each row of ratios.
const RATIOS: &[(&str, &str, &[Line<'_>])] = &[
    ("Load, 100 keys per transaction", "txn.load", UNLIMITED_WRITES),
    ("Overwrite, 100 keys per transaction", "txn.overwrite", UNLIMITED_WRITES),
    ("Read 1 key", "txn.get", READS),
    ("Read 10 keys", "txn.get_10", READS),
    ("Write 1 key", "txn.put", WRITES),
    ("Write 10 keys", "txn.put_10", WRITES),
    ("Transfer", "txn.transfer", WRITES),
    ("Transfer in two phases", "txn.transfer_2pc", WRITES),
    ("1,000 regions: load", "regions.load", UNLIMITED_WRITES),
    ("1,000 regions: overwrite", "regions.overwrite", UNLIMITED_WRITES),
    ("1,000 regions: read 1 key", "regions.get", READS),
    ("1,000 regions: read 10 keys", "regions.get_10", READS),
    ("1,000 regions: write 1 key", "regions.put", WRITES),
    ("1,000 regions: write 10 keys", "regions.put_10", WRITES),
    ("1,000 regions: transfer", "regions.transfer", WRITES),
    ("1,000 regions: transfer in two phases", "regions.transfer_2pc", WRITES),
    ("Raw keys: load", "raw.load", UNLIMITED_WRITES),
    ("Raw keys: overwrite", "raw.overwrite", UNLIMITED_WRITES),
    ("Raw keys: read 1 key", "raw.get", READS),
    ("Raw keys: read 10 keys", "raw.get_10", READS),
    ("Raw keys: scan 100 keys", "raw.scan_100", READS),
    ("Raw keys: write 1 key", "raw.put", WRITES),
    ("Raw keys: write 10 keys", "raw.put_10", WRITES),
    ("16 KiB values: load", "large-values.load", UNLIMITED_WRITES),
    ("16 KiB values: overwrite", "large-values.overwrite", UNLIMITED_WRITES),
    ("16 KiB values: read 1 key", "large-values.get", READS),
    ("16 KiB values: write 1 key", "large-values.put", WRITES),
    ("Larger than memory: read 1 key", "cold.get", READS),
    ("Larger than memory: transfer", "cold.transfer", WRITES),
    ("Round trip of 2 ms: read 1 key", "distance.get_2ms", UNLIMITED_READS),
    ("Round trip of 2 ms: write 1 key", "distance.put_2ms", UNLIMITED_WRITES),
    ("Round trip of 2 ms: transfer", "distance.transfer_2ms", UNLIMITED_WRITES),
    ("Round trip of 40 ms: read 1 key", "distance.get_40ms", UNLIMITED_READS),
    ("Round trip of 40 ms: write 1 key", "distance.put_40ms", UNLIMITED_WRITES),
    ("Round trip of 40 ms: transfer", "distance.transfer_40ms", UNLIMITED_WRITES),
    ("Overwrites at the disk's limit", "disk.put", WRITES),
    ("sysbench: point select", "sql.point_select", READS),
    ("sysbench: read only", "sql.read_only", READS),
    ("sysbench: update index", "sql.update_index", WRITES),
    ("sysbench: insert", "sql.insert", WRITES),
    ("sysbench: read and write", "sql.read_write", WRITES),
    ("SQL: count", "sql.count", UNLIMITED_READS),
    ("SQL: count in an index", "sql.index_count", UNLIMITED_READS),
    ("SQL: filtered sum", "sql.filter", UNLIMITED_READS),
    ("SQL: 3 groups", "sql.few_groups", UNLIMITED_READS),
    ("SQL: 20,000 groups", "sql.many_groups", UNLIMITED_READS),
    ("SQL: top 10", "sql.top", UNLIMITED_READS),
    ("SQL: `LIKE` filter", "sql.like", UNLIMITED_READS),
    ("SQL: JSON filter", "sql.json", UNLIMITED_READS),
    ("SQL: index lookup of a tenth", "sql.lookup", UNLIMITED_READS),
    ("SQL: all rows to TiDB", "sql.all_rows", UNLIMITED_READS),
    ("SQL: `INSERT ... SELECT`", "sql.insert_select", UNLIMITED_WRITES),
    ("SQL: `ADD INDEX`", "sql.add_index", UNLIMITED_WRITES),
    ("SQL: `ANALYZE`", "sql.analyze", UNLIMITED_READS),
];

/// The rows that give each product's own value.
const VALUES: &[Line<'_>] = &[
    ("Longest transfer without a fault", "faults.control_s", unit(" s")),
    ("Longest transfer while a store restarts", "faults.restart_s", unit(" s")),
    ("Longest transfer after `kill -9` of a store", "faults.kill_s", unit(" s")),
    ("Longest transfer while a store is frozen", "faults.freeze_s", unit(" s")),
    ("Failed transfers during these faults", "faults.failed", or_zero(unit(""))),
    ("Goodput at twice the capacity", "surge.goodput", or_zero(RATIO)),
    ("Recovery after twice the capacity", "surge.recovery_s", unit(" s")),
    ("Longest write at the disk's limit", "disk.longest_s", unit(" s")),
    ("Idle CPU of an empty cluster, as a share of one core", "txn.idle_percent", unit("%")),
    ("Memory of a store after the transactions", "txn.memory_mib", unit(" MiB")),
];

const fn or_zero(unit: Unit) -> Unit {
    Unit { can_be_zero: true, ..unit }
}

pub(super) fn benchmark(scale: Scale) -> Benchmark {
    let mut figures = Vec::new();
    for &(row, key, columns) in RATIOS {
        figures.extend(grid(&[(row, key)], columns));
    }
    for &(row, key, unit) in VALUES {
        let columns = [("tinykv", ".tinykv", unit), ("TiKV", ".peer", unit)];
        figures.extend(grid(&[(row, key)], &columns));
    }

    let rounds = scale.pick("--rounds 3 --seconds 2", "--rounds 1 --seconds 0.5 --scale-down 200");
    Benchmark {
        name: "tikv",
        tool: Tool::Tikv,
        arguments: format!("{rounds} --quota 0.5"),
        figures,
    }
}
