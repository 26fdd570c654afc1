//! The published figures: how each one is measured and labelled. `floors.rs` judges them.
//!
//! Each release waits over an hour for the benchmarks, so add only figures that a reader needs.

mod tikv;

/// The size and duration of the benchmarks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    Full,
    /// Just enough to show that a benchmark runs.
    Trial,
}

/// One run of a tool, and the figures that it yields.
#[derive(Debug)]
pub(super) struct Benchmark {
    pub name: &'static str,
    pub tool: Tool,
    /// The arguments other than paths, the stage and the output format.
    pub arguments: String,
    /// The cells of the benchmark's table, row by row.
    pub figures: Vec<Figure>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Tool {
    /// The stage of `release-bench` that has the name of the benchmark.
    Stage,
    StageWithEtcd,
    GoBench,
    Chaos,
    Python,
    Scans,
    /// A script that emulates disks.
    Disk(&'static str),
    /// The comparison with TiKV. It runs only on request, because TiKV takes hours to build.
    Tikv,
}

#[derive(Debug)]
pub(super) struct Figure {
    pub row: &'static str,
    /// `None` in a table with one value per row.
    pub column: Option<&'static str>,
    /// The name of the value in the tool's JSON report.
    pub key: String,
    pub unit: Unit,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    pub suffix: &'static str,
    /// Converts the tool's value to the published unit.
    pub divisor: f64,
    /// Otherwise, zero only means that the tool has measured nothing.
    pub can_be_zero: bool,
}

const RATIO: Unit = unit("×");

/// The successful operations of a period, relative to the capacity.
const GOODPUT: Unit = Unit { can_be_zero: true, ..RATIO };

/// The time after a surge, in steps of 5 s, until a normal load has been served.
const RECOVERY: Unit = unit(" s");

const OUTAGE: Unit = Unit { divisor: 1e3, ..unit(" s") };

const fn unit(suffix: &'static str) -> Unit {
    Unit { suffix, divisor: 1.0, can_be_zero: false }
}

/// The label, key and unit of a row or a column.
type Line<'a> = (&'static str, &'a str, Unit);

/// The stages of `release-bench`, and their figures.
#[rustfmt::skip]
const STAGES: &[(&str, Tool, &[Line<'_>])] = &[
    ("puts", Tool::StageWithEtcd, &[
        ("p50 with one client", "puts.p50_ratio", RATIO),
        ("p99 at half of etcd's capacity", "puts.p99_ratio_at_half_of_etcd", RATIO),
    ]),
    ("storage", Tool::Stage, &[
        ("Load: write amplification", "storage.load_amplification", RATIO),
        ("Load: disk usage relative to live data", "storage.load_disk_ratio", RATIO),
        ("Load: throughput", "storage.load_per_s", unit(" puts/s")),
        ("Overwrite: write amplification", "storage.overwrite_amplification", RATIO),
        ("Overwrite: disk usage relative to live data", "storage.overwrite_disk_ratio", RATIO),
        ("Overwrite: throughput", "storage.overwrite_per_s", unit(" puts/s")),
        ("Disk usage after the deletion", "storage.deleted_disk_mib", unit(" MiB")),
        ("Peak resident memory", "storage.peak_mib", unit(" MiB")),
    ]),
    ("backup", Tool::Stage, &[
        ("Backup throughput", "backup.mb_per_s", unit(" MB/s")),
        ("Put p99 latency during a backup, relative to none", "backup.p99_ratio", RATIO),
        ("Restore throughput", "backup.restore_mb_per_s", unit(" MB/s")),
    ]),
    ("serializable", Tool::Stage, &[
        ("Throughput", "serializable.throughput_ratio", RATIO),
        ("CPU", "serializable.cpu_ratio", RATIO),
    ]),
    ("idle", Tool::Stage, &[
        ("Memory per idle replica", "idle.kib_per_replica", unit(" KiB")),
        ("Idle CPU of all stores, as a share of one core", "idle.cpu_percent", unit("%")),
        ("First read after `kill -9` of all stores", "idle.first_read_s", unit(" s")),
    ]),
    ("idle-writes", Tool::Stage, &[
        ("Disk writes per store and minute", "idle_writes.kib_per_minute",
            Unit { can_be_zero: true, ..unit(" KiB") }),
    ]),
    ("replica", Tool::Stage, &[
        ("Transfer throughput", "replica.mb_per_s", unit(" MB/s")),
        ("Put p99 latency during the move, relative to none", "replica.p99_ratio", RATIO),
    ]),
    ("watches", Tool::Stage, &[
        ("Watch of 1,000 regions: commit to watcher, p50",
            "watches.p50_ms_1000_regions", unit(" ms")),
        ("Idle watch of 5,000 regions: added CPU of client and servers", "watches.idle_cores",
            Unit { can_be_zero: true, ..unit(" cores") }),
    ]),
    ("watchers", Tool::Stage, &[
        ("10,000 HTTP watchers: peak memory of the scheduler", "watchers.peak_mib", unit(" MiB")),
        ("10,000 HTTP watchers: commit to the last one", "watchers.last_ms",
            Unit { divisor: 1e3, ..unit(" s") }),
    ]),
    ("changes", Tool::Stage, &[
        ("Largest lag of the backup's checkpoint", "changes.lag_s", unit(" s")),
        ("Write throughput relative to a cluster without a backup",
            "changes.throughput_ratio", RATIO),
    ]),
    ("neighbors", Tool::Stage, &[
        ("Peak memory of the store", "neighbors.peak_mib",
            Unit { divisor: 1024.0, ..unit(" GiB") }),
        // The p99 of an idle store varies severalfold between runs, and would dominate a ratio.
        ("Get p99 latency", "neighbors.gets_p99_ms", unit(" ms")),
        ("Put p99 latency", "neighbors.puts_p99_ms", unit(" ms")),
    ]),
    ("tls", Tool::Stage, &[
        ("TLS: gets", "tls.gets.throughput_ratio", RATIO),
        ("TLS: batched gets", "tls.batched_gets.throughput_ratio", RATIO),
        ("TLS: puts", "tls.puts.throughput_ratio", RATIO),
        ("TLS: batched puts", "tls.batched_puts.throughput_ratio", RATIO),
    ]),
    ("encryption", Tool::Stage, &[
        ("Encryption at rest: gets that exceed the cache",
            "encryption.uncached_gets.throughput_ratio", RATIO),
        ("Encryption at rest: puts", "encryption.puts.throughput_ratio", RATIO),
    ]),
];

/// Returns all benchmarks. Those that need other products come first, so that they fail early.
pub(super) fn all(scale: Scale) -> Vec<Benchmark> {
    let mut benchmarks = vec![
        tikv::benchmark(scale),
        scans(scale),
        cold_reads(scale),
        overwrites(scale),
        growth(scale),
        etcd(scale),
        overload(scale),
        python(scale),
    ];
    benchmarks.extend(failovers(scale));
    for &(name, tool, rows) in STAGES {
        benchmarks.push(Benchmark { name, tool, arguments: scale.stage(), figures: list(rows) });
    }
    benchmarks.push(ageing(scale));
    benchmarks
}

/// Returns the benchmarks that run if none is named.
pub(super) fn by_default(scale: Scale) -> Vec<Benchmark> {
    all(scale).into_iter().filter(|benchmark| !matches!(benchmark.tool, Tool::Tikv)).collect()
}

fn scans(scale: Scale) -> Benchmark {
    let rows = [
        ("Count", "count"),
        ("Filtered sum, like query 6 of TPC-H", "filter"),
        ("Grouped sums, like query 1 of TPC-H", "group"),
    ];
    let columns = [
        ("tinykv", ".tinykv_ns", unit(" ns")),
        ("PostgreSQL", ".postgres_ns", unit(" ns")),
        ("Relative CPU", ".cpu_ratio", RATIO),
    ];
    let arguments = format!("{} --rows {}", scale.rounds(), scale.pick(400_000, 10_000));
    Benchmark { name: "scans", tool: Tool::Scans, arguments, figures: grid(&rows, &columns) }
}

fn cold_reads(scale: Scale) -> Benchmark {
    let figures = list(&[
        ("Gets, one client", "single", RATIO),
        ("Gets, 32 clients", "concurrent", RATIO),
        ("Gets of 50 keys, one client", "batch", RATIO),
        ("Half gets and half updates, 32 clients", "mixed", RATIO),
    ]);
    let arguments = format!("{} --rows {}", scale.rounds(), scale.pick(800_000, 10_000));
    let tool = Tool::Disk("dev/bench/disk_bench.py");
    Benchmark { name: "cold-reads", tool, arguments, figures }
}

fn overwrites(scale: Scale) -> Benchmark {
    let mut figures = Vec::new();
    for (row, key, unit) in [
        ("Written values, relative to the disk's bandwidth", "share", RATIO),
        ("Throughput of the worst 10 s, relative to the median", "worst", GOODPUT),
        ("Longest write", "longest", unit(" s")),
    ] {
        let columns = [("tinykv", ".tinykv", unit), ("PostgreSQL", ".postgres", unit)];
        figures.extend(grid(&[(row, key)], &columns));
    }
    let arguments = scale.pick("--seconds 300 --rows 200000", "--seconds 10 --rows 10000").into();
    let tool = Tool::Disk("dev/bench/overwrite_bench.py");
    Benchmark { name: "overwrites", tool, arguments, figures }
}

fn growth(scale: Scale) -> Benchmark {
    let rows = [
        ("Cold reads", "reads"),
        ("Cold reads, control", "reads_control"),
        ("Writes", "writes"),
        ("Writes, control", "writes_control"),
    ];
    let columns = [("6 stores", ".6", RATIO), ("12 stores", ".12", RATIO)];
    let arguments = scale.pick("--seconds 90 --rows 200000", "--seconds 10 --rows 10000").into();
    let tool = Tool::Disk("dev/bench/growth_bench.py");
    Benchmark { name: "growth", tool, arguments, figures: grid(&rows, &columns) }
}

fn etcd(scale: Scale) -> Benchmark {
    let regions = scale.pick(1000, 2);
    let many = format!(".{regions}_regions.uniform");
    let rows = [
        ("Raw gets", "raw-get"),
        ("Transactional gets", "txn-read"),
        ("Raw puts", "raw-put"),
        ("Single-key transactions", "txn-write"),
        ("Transfers between 2 keys", "txn-transfer"),
        ("Transactions that read 10 keys", "txn-get10"),
        ("Transactions that write 10 keys", "txn-put10"),
    ];
    let columns = [
        ("Throughput, 1 region", ".1_regions.uniform.throughput_ratio", RATIO),
        ("CPU, 1 region", ".1_regions.uniform.cpu_ratio", RATIO),
        ("Throughput, 1,000 regions", &format!("{many}.throughput_ratio"), RATIO),
        ("CPU, 1,000 regions", &format!("{many}.cpu_ratio"), RATIO),
    ];
    let rounds = scale.pick("-rounds 5 -duration 3s", "-rounds 1 -duration 1s -warmup 0s");
    let arguments = format!("{rounds} -regions 1,{regions} -keys uniform");
    Benchmark { name: "etcd", tool: Tool::GoBench, arguments, figures: grid(&rows, &columns) }
}

fn overload(scale: Scale) -> Benchmark {
    let figures = list(&[
        ("Recovery, by default: raw writes of 10 keys", "raw_batches.default.recovery", RECOVERY),
        ("Recovery, by default: transfers", "transfers.default.recovery", RECOVERY),
        (
            "Recovery, failing fast: raw writes of 10 keys",
            "raw_batches.fail_fast.recovery",
            RECOVERY,
        ),
        ("Recovery, failing fast: transfers", "transfers.fail_fast.recovery", RECOVERY),
        (
            "Recovery, failing fast: transactions of 10 keys",
            "wide_txns.fail_fast.recovery",
            RECOVERY,
        ),
        ("Goodput, by default: raw writes of 10 keys", "raw_batches.default.goodput", GOODPUT),
        ("Goodput, by default: transfers", "transfers.default.goodput", GOODPUT),
        ("Goodput, failing fast: raw writes of 10 keys", "raw_batches.fail_fast.goodput", GOODPUT),
        ("Goodput, failing fast: transfers", "transfers.fail_fast.goodput", GOODPUT),
        ("Goodput, failing fast: transactions of 10 keys", "wide_txns.fail_fast.goodput", GOODPUT),
        ("A light client's median get latency, relative to alone", "light.get_ratio", RATIO),
        ("A light client's median put latency, relative to alone", "light.put_ratio", RATIO),
    ]);
    let arguments =
        format!("-overload {}", scale.pick("-rounds 3 -duration 5s", "-rounds 1 -duration 1s"));
    Benchmark { name: "overload", tool: Tool::GoBench, arguments, figures }
}

fn python(scale: Scale) -> Benchmark {
    let rows =
        [("1 thread", "1_threads"), ("8 threads", "8_threads"), ("8 asyncio tasks", "8_tasks")];
    let columns = [
        ("tinykv", ".tinykv_per_s", unit("/s")),
        ("tikv-client 0.0.4", ".tikv_client_per_s", unit("/s")),
    ];
    let arguments = scale.rounds().to_owned();
    Benchmark { name: "python", tool: Tool::Python, arguments, figures: grid(&rows, &columns) }
}

fn ageing(scale: Scale) -> Benchmark {
    let rows = [
        ("Gets", "get"),
        ("Gets of a hot key", "get_hot"),
        ("Scans of 100 keys", "scan"),
        ("Counts of 1,000 keys", "count"),
        ("Listings among deleted keys", "list_deleted"),
        ("Listings among expired keys", "list_expired"),
        ("Queue", "queue"),
        ("Queue with random IDs", "random_queue"),
        ("Inserts", "insert"),
        ("Inserts of an existing key", "failed_insert"),
        ("Puts", "put"),
        ("Transactions of 1 key", "update_1"),
        ("Transactions of 10 keys", "update_10"),
    ];
    let columns = [("Raw keys", ".raw", RATIO), ("Transactional keys", ".txn", RATIO)];
    let figures = grid(&rows, &columns);
    Benchmark { name: "ageing", tool: Tool::Stage, arguments: scale.stage(), figures }
}

fn failovers(scale: Scale) -> [Benchmark; 2] {
    let failover = |name, arguments, row| {
        let columns = [("p50", "_p50_ms", OUTAGE), ("p99", "_p99_ms", OUTAGE)];
        Benchmark { name, tool: Tool::Chaos, arguments, figures: grid(&[row], &columns) }
    };
    let kills = format!("--kills {} --only kill-leader", scale.pick(40, 3));
    let losses = format!("--losses {} --every 5", scale.pick(21, 1));
    let writes = ("Write outage after `kill -9` of the leader's store", "unavailable");
    let timestamps = ("Timestamp outage after the loss of the scheduler leader", "pause");
    [failover("store-failover", kills, writes), failover("scheduler-failover", losses, timestamps)]
}

/// Returns the figures of a table with one value per row.
fn list(rows: &[Line<'_>]) -> Vec<Figure> {
    let figure =
        |&(row, key, unit): &Line<'_>| Figure { row, column: None, key: key.to_owned(), unit };
    rows.iter().map(figure).collect()
}

/// Returns a figure for each row and column. The column's key follows the row's.
fn grid(rows: &[(&'static str, &str)], columns: &[Line<'_>]) -> Vec<Figure> {
    let mut figures = Vec::new();
    for &(row, start) in rows {
        for &(column, end, unit) in columns {
            let key = format!("{start}{end}");
            figures.push(Figure { row, column: Some(column), key, unit });
        }
    }
    figures
}

impl Scale {
    fn pick<T>(self, full: T, trial: T) -> T {
        if self == Scale::Full { full } else { trial }
    }

    /// Returns the options of a comparison. Rounds of one second differ by up to 40%.
    fn rounds(self) -> &'static str {
        self.pick("--rounds 5 --seconds 3", "--rounds 1 --seconds 0.5")
    }

    /// Returns the options of a stage of `release-bench`.
    fn stage(self) -> String {
        format!("{}{}", self.rounds(), self.pick("", " --scale-down 1000"))
    }
}

impl Figure {
    /// Returns the header of the figure's column.
    pub(super) fn header(&self) -> &'static str {
        self.column.unwrap_or("Result")
    }

    /// Returns the key of the figure in the results of its benchmark.
    pub(super) fn name(&self) -> String {
        self.column.map_or_else(|| self.row.to_owned(), |column| format!("{}: {column}", self.row))
    }
}
