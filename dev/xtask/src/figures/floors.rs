//! The worst value that each figure may have, and the reason for it.
//!
//! No command writes this file, and no floor depends on a recorded result. Losses therefore add up
//! across releases, instead of each release starting with a new margin. To accept a loss, change the
//! value and its reason in a commit of their own.

use self::Floor::{AtLeast, AtMost, Report};

/// The values that pass, in the published unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Floor {
    AtLeast(f64),
    AtMost(f64),
    /// The figure is published, but any value passes.
    Report,
}

// Each margin is rounded outwards to two digits.
const RATIO: &str = "A margin of 25%, because the figure depends little on the machine's speed.";
const SPEED: &str = "A factor of two, because the figure depends on the machine's speed.";
const LIGHT: &str = "A factor of two. The figure is a ratio of two short latencies.";
const TAIL: &str = "A factor of three, because a tail latency rests on a few requests.";
const OUTAGE: &str = "50%, because the randomized election timeout dominates an outage.";
const STEADY: &str =
    "The requirement for writes at the disk's limit, which the sizing page relies on.";
const GROWTH: &str = "Each doubling must give 1.7 times the reads, and 1.6 times the writes.";
const AGE: &str = "The requirement that a history adds at most half to the cost of an operation.";
const NO_LOSS: &str = "The requirement that tinykv loses no row to TiKV.";
const PREMISE: &str = "The figure shows whether the servers were the limit.";
const BESIDE: &str = "The figure is there to be compared with TiKV's, and not with a constant.";
const CONTROL: &str = "The figure shows the drift of a cluster that does not grow.";
const PEER: &str = "The figure measures another product.";
const SURGE: &str = "The figure is too noisy for a floor.";

/// A figure's name, its floor and the reason. A leading `*` stands for any start of the name.
type Entry = (&'static str, Floor, &'static str);

/// The floors of each benchmark.
#[rustfmt::skip]
pub(super) const FLOORS: &[(&str, &[Entry])] = &[
    ("ageing", &[
        ("*", AtMost(1.5), AGE),
    ]),
    ("backup", &[
        ("Backup throughput", AtLeast(35.0), SPEED),
        ("Put p99 latency during a backup, relative to none", AtMost(15.0),
            "A factor of two. A wider margin would also pass a store without the disk pacer."),
        ("Restore throughput", AtLeast(52.0), SPEED),
    ]),
    ("changes", &[
        ("Largest lag of the backup's checkpoint", AtMost(30.0), SPEED),
        ("Write throughput relative to a cluster without a backup", AtLeast(0.62), RATIO),
    ]),
    ("cold-reads", &[
        ("Gets of 50 keys, one client", AtLeast(12.0), RATIO),
        ("Gets, 32 clients", AtLeast(0.6), RATIO),
        ("Gets, one client", AtLeast(0.55), RATIO),
        ("Half gets and half updates, 32 clients", AtLeast(0.78), RATIO),
    ]),
    ("encryption", &[
        ("Encryption at rest: gets that exceed the cache", AtLeast(0.76), RATIO),
        ("Encryption at rest: puts", AtLeast(0.77), RATIO),
    ]),
    ("etcd", &[
        ("Raw gets: CPU, 1 region", AtMost(0.075), RATIO),
        ("Raw gets: CPU, 1,000 regions", AtMost(0.24), RATIO),
        ("Raw gets: Throughput, 1 region", AtLeast(3.6), RATIO),
        ("Raw gets: Throughput, 1,000 regions", AtLeast(2.2), RATIO),
        ("Raw puts: CPU, 1 region", AtMost(0.2), RATIO),
        ("Raw puts: CPU, 1,000 regions", AtMost(0.5), RATIO),
        ("Raw puts: Throughput, 1 region", AtLeast(2.7), RATIO),
        ("Raw puts: Throughput, 1,000 regions", AtLeast(1.5), RATIO),
        ("Single-key transactions: CPU, 1 region", AtMost(0.36), RATIO),
        ("Single-key transactions: CPU, 1,000 regions", AtMost(0.71), RATIO),
        ("Single-key transactions: Throughput, 1 region", AtLeast(1.4), RATIO),
        ("Single-key transactions: Throughput, 1,000 regions", AtLeast(1.0), RATIO),
        ("Transactional gets: CPU, 1 region", AtMost(0.21), RATIO),
        ("Transactional gets: CPU, 1,000 regions", AtMost(0.42), RATIO),
        ("Transactional gets: Throughput, 1 region", AtLeast(1.7), RATIO),
        ("Transactional gets: Throughput, 1,000 regions", AtLeast(1.2), RATIO),
        ("Transactions that read 10 keys: CPU, 1 region", AtMost(0.21), RATIO),
        ("Transactions that read 10 keys: CPU, 1,000 regions", AtMost(0.82), RATIO),
        ("Transactions that read 10 keys: Throughput, 1 region", AtLeast(2.0), RATIO),
        ("Transactions that read 10 keys: Throughput, 1,000 regions", AtLeast(0.56), RATIO),
        ("Transactions that write 10 keys: CPU, 1 region", AtMost(1.1), RATIO),
        ("Transactions that write 10 keys: CPU, 1,000 regions", AtMost(3.3),
            "A margin of 50%, because the figure is noisier than the other ratios."),
        ("Transactions that write 10 keys: Throughput, 1 region", AtLeast(0.9), RATIO),
        ("Transactions that write 10 keys: Throughput, 1,000 regions", AtLeast(0.27), RATIO),
        ("Transfers between 2 keys: CPU, 1 region", AtMost(0.33), RATIO),
        ("Transfers between 2 keys: CPU, 1,000 regions", AtMost(1.3), RATIO),
        ("Transfers between 2 keys: Throughput, 1 region", AtLeast(1.8), RATIO),
        ("Transfers between 2 keys: Throughput, 1,000 regions", AtLeast(0.6), RATIO),
    ]),
    ("growth", &[
        ("Cold reads, control: 12 stores", Report, CONTROL),
        ("Cold reads, control: 6 stores", Report, CONTROL),
        ("Cold reads: 12 stores", AtLeast(2.8), GROWTH),
        ("Cold reads: 6 stores", AtLeast(1.7), GROWTH),
        ("Writes, control: 12 stores", Report, CONTROL),
        ("Writes, control: 6 stores", Report, CONTROL),
        ("Writes: 12 stores", AtLeast(2.5), GROWTH),
        ("Writes: 6 stores", AtLeast(1.6), GROWTH),
    ]),
    ("idle", &[
        ("First read after `kill -9` of all stores", AtMost(3.2), SPEED),
        ("Idle CPU of all stores, as a share of one core", AtMost(7.7), SPEED),
        ("Memory per idle replica", AtMost(6.8), RATIO),
    ]),
    ("idle-writes", &[
        ("Disk writes per store and minute", AtMost(75.0),
            "A margin of 50 KiB. A few one-time writes can double so small a value."),
    ]),
    ("neighbors", &[
        ("Get p99 latency", AtMost(34.0), TAIL),
        ("Peak memory of the store", AtMost(0.99), RATIO),
        ("Put p99 latency", AtMost(560.0), TAIL),
    ]),
    ("overload", &[
        ("A light client's median get latency, relative to alone", AtMost(3.0), LIGHT),
        ("A light client's median put latency, relative to alone", AtMost(8.7), LIGHT),
        ("Goodput, by default: raw writes of 10 keys", Report, SURGE),
        ("Goodput, by default: transfers", Report, SURGE),
        ("Goodput, failing fast: raw writes of 10 keys", Report, SURGE),
        ("Goodput, failing fast: transactions of 10 keys", Report, SURGE),
        ("Goodput, failing fast: transfers", Report, SURGE),
        ("Recovery, by default: raw writes of 10 keys", Report, SURGE),
        ("Recovery, by default: transfers", Report, SURGE),
        ("Recovery, failing fast: raw writes of 10 keys", Report, SURGE),
        ("Recovery, failing fast: transactions of 10 keys", Report, SURGE),
        ("Recovery, failing fast: transfers", Report, SURGE),
    ]),
    ("overwrites", &[
        ("Longest write: PostgreSQL", Report, PEER),
        ("Longest write: tinykv", AtMost(3.0), STEADY),
        ("Throughput of the worst 10 s, relative to the median: PostgreSQL", Report, PEER),
        ("Throughput of the worst 10 s, relative to the median: tinykv", AtLeast(0.6), STEADY),
        ("Written values, relative to the disk's bandwidth: PostgreSQL", Report, PEER),
        ("Written values, relative to the disk's bandwidth: tinykv", AtLeast(0.1), STEADY),
    ]),
    ("puts", &[
        ("p50 with one client", AtMost(0.66), RATIO),
        ("p99 at half of etcd's capacity", AtMost(0.53), TAIL),
    ]),
    ("python", &[
        ("1 thread: tikv-client 0.0.4", Report, PEER),
        ("1 thread: tinykv", AtLeast(440.0), SPEED),
        ("8 asyncio tasks: tikv-client 0.0.4", Report, PEER),
        ("8 asyncio tasks: tinykv", AtLeast(880.0), SPEED),
        ("8 threads: tikv-client 0.0.4", Report, PEER),
        ("8 threads: tinykv", AtLeast(1100.0), SPEED),
    ]),
    ("replica", &[
        ("Put p99 latency during the move, relative to none", AtMost(3.7), TAIL),
        ("Transfer throughput", AtLeast(28.0), SPEED),
    ]),
    ("scans", &[
        ("Count: PostgreSQL", Report, PEER),
        ("Count: Relative CPU", AtMost(2.0), RATIO),
        ("Count: tinykv", AtMost(300.0), SPEED),
        ("Filtered sum, like query 6 of TPC-H: PostgreSQL", Report, PEER),
        ("Filtered sum, like query 6 of TPC-H: Relative CPU", AtMost(2.3), RATIO),
        ("Filtered sum, like query 6 of TPC-H: tinykv", AtMost(790.0), SPEED),
        ("Grouped sums, like query 1 of TPC-H: PostgreSQL", Report, PEER),
        ("Grouped sums, like query 1 of TPC-H: Relative CPU", AtMost(0.55), RATIO),
        ("Grouped sums, like query 1 of TPC-H: tinykv", AtMost(1500.0), SPEED),
    ]),
    ("scheduler-failover", &[
        ("Timestamp outage after the loss of the scheduler leader: p50", AtMost(2.3), OUTAGE),
        ("Timestamp outage after the loss of the scheduler leader: p99", AtMost(3.5), OUTAGE),
    ]),
    ("serializable", &[
        ("CPU", AtMost(2.0), RATIO),
        ("Throughput", AtLeast(0.44), RATIO),
    ]),
    ("storage", &[
        ("Disk usage after the deletion", AtMost(130.0), RATIO),
        ("Load: disk usage relative to live data", AtMost(1.3), RATIO),
        ("Load: throughput", AtLeast(10000.0), SPEED),
        ("Load: write amplification", AtMost(2.9), RATIO),
        ("Overwrite: disk usage relative to live data", AtMost(1.6), RATIO),
        ("Overwrite: throughput", AtLeast(9500.0), SPEED),
        ("Overwrite: write amplification", AtMost(6.5), RATIO),
        ("Peak resident memory", AtMost(200.0), RATIO),
    ]),
    ("store-failover", &[
        ("Write outage after `kill -9` of the leader's store: p50", AtMost(1.5), OUTAGE),
        ("Write outage after `kill -9` of the leader's store: p99", AtMost(2.3), OUTAGE),
    ]),
    ("tikv", &[
        ("*: CPU", AtMost(1.0), NO_LOSS),
        ("*: Limit used", Report, PREMISE),
        ("*: Throughput", AtLeast(1.0), NO_LOSS),
        ("*: TiKV", Report, PEER),
        ("*: Written bytes", AtMost(1.0), NO_LOSS),
        ("*: tinykv", Report, BESIDE),
    ]),
    ("tls", &[
        ("TLS: batched gets", AtLeast(0.66), RATIO),
        ("TLS: batched puts", AtLeast(0.74), RATIO),
        ("TLS: gets", AtLeast(0.67), RATIO),
        ("TLS: puts", AtLeast(0.78), RATIO),
    ]),
    ("watchers", &[
        ("10,000 HTTP watchers: commit to the last one", AtMost(1.4), SPEED),
        ("10,000 HTTP watchers: peak memory of the scheduler", AtMost(850.0), RATIO),
    ]),
    ("watches", &[
        ("Idle watch of 5,000 regions: added CPU of client and servers", AtMost(0.024),
            "A margin of 0.02 cores. A factor means nothing so near zero."),
        ("Watch of 1,000 regions: commit to watcher, p50", AtMost(34.0), SPEED),
    ]),
];

/// Returns the floor of a figure, and its reason.
pub(super) fn find(benchmark: &str, figure: &str) -> (Floor, &'static str) {
    let mut entries = FLOORS.iter().filter(|it| it.0 == benchmark).flat_map(|it| it.1);
    let entry = entries.find(|entry| covers(entry.0, figure));
    let &(_, floor, reason) = entry.unwrap_or_else(|| panic!("{benchmark}: {figure} has no floor"));
    (floor, reason)
}

/// Returns whether the name of an entry stands for `figure`.
pub(super) fn covers(entry: &str, figure: &str) -> bool {
    entry.strip_prefix('*').map_or(entry == figure, |end| figure.ends_with(end))
}
