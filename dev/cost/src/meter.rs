//! Counts allocations, and controls callgrind.
//!
//! Callgrind finds the functions of this module by name, so they must not be inlined or merged.

use std::{
    alloc::System,
    fmt,
    hint::black_box,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
};

use mimalloc as _;
use runtime::sim::CountingAllocator;

use crate::{Result, workload::Workload};

/// As in the product, mimalloc replaces the system's `malloc`.
#[global_allocator]
static ALLOCATOR: CountingAllocator<System> = CountingAllocator::new(System);

static EXCLUDED_ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

/// The caches are fixed, so that all machines report the same misses. The last level is as small as
/// one core's L2 cache.
const CALLGRIND_ARGS: [&str; 12] = [
    "--tool=callgrind",
    "--quiet",
    "--fair-sched=yes",
    "--instr-atstart=no",
    "--toggle-collect=cost::meter::without_instructions",
    "--collect-atstart=yes",
    "--zero-before=cost::meter::mark_start",
    "--dump-before=cost::meter::mark_end",
    "--cache-sim=yes",
    "--I1=32768,8,64",
    "--D1=32768,8,64",
    "--LL=2097152,16,64",
];

/// Callgrind would count each byte of a `rep movsb` as an instruction.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff";

/// The counts of all three stores.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    pub(crate) allocations: f64,
    pub(crate) messages: f64,
    pub(crate) engine_operations: f64,
}

impl Counts {
    /// Returns the mean of the `operations` since `start`.
    pub(crate) fn mean_since(self, start: Counts, operations: usize) -> Counts {
        let operations = operations as f64;
        Counts {
            allocations: (self.allocations - start.allocations) / operations,
            messages: (self.messages - start.messages) / operations,
            engine_operations: (self.engine_operations - start.engine_operations) / operations,
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} allocations, {:.2} messages, ", self.allocations, self.messages)?;
        write!(f, "{:.2} engine operations", self.engine_operations)
    }
}

/// Returns the number of allocations and reallocations so far.
pub(crate) fn allocations() -> usize {
    ALLOCATOR.count() - EXCLUDED_ALLOCATIONS.load(Ordering::Relaxed)
}

/// Discounts allocations that the meter itself has made.
pub(crate) fn exclude_allocations(count: usize) {
    EXCLUDED_ALLOCATIONS.fetch_add(count, Ordering::Relaxed);
}

/// Runs `work` without counting anything. All other threads must be idle.
pub(crate) fn exclude(work: &mut dyn FnMut()) {
    let before = allocations();
    without_instructions(work);
    exclude_allocations(allocations() - before);
}

/// Runs `work` without counting this thread's instructions.
#[inline(never)]
pub(crate) fn without_instructions(work: &mut dyn FnMut()) {
    work();
    black_box("prevents a tail call");
}

#[inline(never)]
pub(crate) fn mark_start() {
    black_box("start");
}

#[inline(never)]
pub(crate) fn mark_end() {
    black_box("end");
}

/// Tells callgrind to instrument this process. The setup runs ten times faster without that.
pub(crate) fn instrument() -> Result<()> {
    let pid = format!("--pid={}", std::process::id());
    let mut command = Command::new("vgdb");
    command.args([&pid, "--max-invoke-ms=0", "instrumentation", "on"]);
    let mut vgdb = command.stderr(Stdio::null()).spawn()?;

    // Valgrind receives the command only while the process is running.
    loop {
        match vgdb.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("vgdb failed with {status}").into()),
            None => std::thread::yield_now(),
        }
    }
}

/// Runs a workload in a new process under callgrind, and describes its cost.
pub(crate) fn run_under_callgrind(
    workload: Workload,
    regions: usize,
    dir: &Path,
) -> Result<String> {
    std::fs::create_dir_all(dir)?;
    let profile = dir.join(workload.to_string());
    let output = Command::new("valgrind")
        .env("GLIBC_TUNABLES", GLIBC_TUNABLES)
        .args(CALLGRIND_ARGS)
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(std::env::current_exe()?)
        .args([&workload.to_string(), "--regions", &regions.to_string(), "--instrumented"])
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run valgrind: {error}"))?;
    if !output.status.success() {
        return Err(format!("{workload} failed under callgrind with {}", output.status).into());
    }

    // The first dump has the measurement. The last one has only the shutdown.
    std::fs::rename(profile.with_extension("1"), &profile)?;
    let text = std::fs::read_to_string(&profile)?;
    let totals = text.lines().find_map(|line| line.strip_prefix("totals:")).unwrap_or_default();
    let totals: Vec<f64> = totals.split_whitespace().flat_map(str::parse).collect();
    let &[instructions, _, _, _, _, _, code_misses, read_misses, write_misses] = &totals[..] else {
        return Err(format!("{} has no totals", profile.display()).into());
    };

    let units = workload.units(regions) as f64;
    let counts = String::from_utf8(output.stdout)?;
    let instructions = instructions / units;
    let misses = (code_misses + read_misses + write_misses) / units;
    Ok(format!("{}, {instructions:.0} instructions, {misses:.0} cache misses", counts.trim_end()))
}
