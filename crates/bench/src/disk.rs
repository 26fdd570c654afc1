//! Measures the fsync latency of a small log file, first on an idle disk and then while another
//! thread writes a large file. Then measures random reads of that file. No server is involved, so
//! the result is the best that a store could achieve on this disk.

use std::{
    fmt,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use clap::Args;
use hdrhistogram::Histogram;
use runtime::{Fs, real::RealFs};
use serde::Serialize;

use crate::error::Error;
use crate::{
    args::parse_seconds, clock, interrupt::unless_signalled, progress::Progress, record::histogram,
    report::print,
};

/// The size of the log file, which is overwritten circularly.
const LOG_BYTES: u64 = 16 << 20;

/// The bytes written to the log per fsync, about the size of a few dozen small writes.
const LOG_WRITE_BYTES: usize = 16 << 10;

/// The maximum size of the large file. On reaching this size, the writer starts again at offset 0.
const FILE_BYTES: u64 = 1 << 30;

/// The bytes written to the large file per fsync, chosen to mimic how a store writes SSTs.
const FILE_WRITE_BYTES: usize = 1 << 20;

/// The size of a random read, which is that of an SST's block.
const READ_BYTES: u64 = 4 << 10;

/// The number of concurrent readers that saturate the disk.
const READERS: u64 = 64;

/// A counter that makes file names unique within this process.
static FILE_COUNTER: AtomicU32 = AtomicU32::new(0);

/// Arguments of `bench disk`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DiskArgs {
    /// Directory on the disk to measure. Up to 1 GiB is written there and deleted afterwards.
    /// Defaults to the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Duration of each of the four measurements, in seconds.
    #[arg(long, default_value = "5", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
}

/// The rate and latency of fsyncs or reads.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct IoStats {
    pub(crate) per_second: f64,
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

impl IoStats {
    fn new(latencies: &Histogram<u64>, elapsed: Duration) -> IoStats {
        IoStats {
            per_second: latencies.len() as f64 / elapsed.as_secs_f64(),
            p50_us: latencies.value_at_quantile(0.5),
            p99_us: latencies.value_at_quantile(0.99),
        }
    }
}

/// The report of `bench disk`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DiskReport {
    pub(crate) folder: PathBuf,
    pub(crate) seconds: f64,
    /// Log fsyncs with no concurrent writer.
    pub(crate) alone: IoStats,
    /// Log fsyncs while the large file is being written.
    pub(crate) beside: IoStats,
    /// The write throughput of the large file, in MB/s (10^6 bytes per second).
    pub(crate) mb_per_s: f64,
    /// Random reads, one at a time.
    pub(crate) serial_reads: IoStats,
    /// Random reads by [`READERS`] threads.
    pub(crate) parallel_reads: IoStats,
}

impl DiskReport {
    /// Returns the p99 fsync latency during the large write, divided by the p99 on the idle disk.
    pub(crate) fn p99_ratio(&self) -> f64 {
        self.beside.p99_us as f64 / self.alone.p99_us.max(1) as f64
    }
}

/// Runs `tinykv bench disk`.
pub(crate) async fn run(args: DiskArgs, json: bool) -> Result<(), Error> {
    let directory = args.data_dir.unwrap_or_else(std::env::temp_dir);
    warn_if_in_memory(&directory);
    let measured = tokio::task::spawn_blocking(move || {
        let failed = |source| Error::File { path: directory.clone(), source };
        measure(&directory, args.seconds).map_err(failed)
    });

    let report = unless_signalled(async {
        measured.await.map_err(|error| Error::Os {
            what: "run the disk benchmark thread",
            source: io::Error::other(error),
        })?
    });
    print(&report.await?, json)
}

/// Prints a warning if `directory` is on tmpfs, where fsync is a no-op and results would be too
/// optimistic.
pub fn warn_if_in_memory(directory: &Path) {
    if runtime::platform::is_in_memory(directory) {
        eprintln!(
            "warning: {} is on tmpfs, where fsync is free; use --data-dir to choose a directory \
             on disk",
            directory.display()
        );
    }
}

fn measure(directory: &Path, length: Duration) -> io::Result<DiskReport> {
    let (log, _) = unlinked_file(directory)?;
    for offset in (0..LOG_BYTES).step_by(LOG_WRITE_BYTES) {
        log.write_all_at(&[0; LOG_WRITE_BYTES], offset)?;
    }
    log.sync_all()?;
    let alone = sync_for(&log, length, &Progress::new("idle disk"))?;

    let (file, reader) = unlinked_file(directory)?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(&file, &stop));
        let beside = sync_for(&log, length, &Progress::new("during large write"));
        stop.store(true, Ordering::Relaxed);
        let mb_per_s = writer.join().map_err(|_| io::Error::other("writer thread panicked"))??;
        Ok(DiskReport {
            folder: directory.to_owned(),
            seconds: length.as_secs_f64(),
            alone,
            beside: beside?,
            mb_per_s,
            serial_reads: read_for(&*reader, 1, length)?,
            parallel_reads: read_for(&*reader, READERS, length)?,
        })
    })
}

/// Creates a file and unlinks it immediately, so that its disk space is freed even if the process
/// crashes. The second handle reads as a store does.
fn unlinked_file(directory: &Path) -> io::Result<(File, Arc<dyn runtime::File>)> {
    let number = FILE_COUNTER.fetch_add(1, Ordering::Relaxed);
    let path = directory.join(format!("tinykv-bench-disk-{}-{number}", std::process::id()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    let reader = RealFs.open_existing(&path);
    fs::remove_file(&path)?;
    Ok((file, reader?))
}

/// Repeatedly writes a chunk to the log and fsyncs it, for `length`.
fn sync_for(log: &File, length: Duration, progress: &Progress) -> io::Result<IoStats> {
    let mut latencies: Histogram<u64> = histogram();
    let mut offset = 0;
    let started = clock::now();
    while latencies.is_empty() || started.elapsed() < length {
        let before = clock::now();
        log.write_all_at(&[1; LOG_WRITE_BYTES], offset)?;
        log.sync_data()?;
        latencies.saturating_record(before.elapsed().as_micros() as u64);
        offset = (offset + LOG_WRITE_BYTES as u64) % LOG_BYTES;
        progress.window(started.elapsed(), length, latencies.len(), 0);
    }
    Ok(IoStats::new(&latencies, started.elapsed()))
}

/// Reads random blocks past the page cache on `readers` threads, for `length`.
fn read_for(file: &dyn runtime::File, readers: u64, length: Duration) -> io::Result<IoStats> {
    // Not every file system has direct I/O.
    file.evict_from(0);
    file.disable_readahead();

    let blocks = file.len()? / READ_BYTES;
    let started = clock::now();
    let read = |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut latencies = histogram();
        while latencies.is_empty() || started.elapsed() < length {
            let before = clock::now();
            file.read_direct(&mut [0; READ_BYTES as usize], rng.u64(..blocks) * READ_BYTES)?;
            latencies.saturating_record(before.elapsed().as_micros() as u64);
        }
        io::Result::Ok(latencies)
    };

    thread::scope(|scope| {
        let threads: Vec<_> =
            (0..readers).map(|n| scope.spawn(move || read(readers + n))).collect();
        let mut latencies = histogram();
        for thread in threads {
            latencies +=
                thread.join().map_err(|_| io::Error::other("reader thread panicked"))??;
        }
        Ok(IoStats::new(&latencies, started.elapsed()))
    })
}

/// Writes the large file until `stop` is set, and returns the throughput in MB/s. Writes at least
/// one chunk.
fn write_until(file: &File, stop: &AtomicBool) -> io::Result<f64> {
    // Use random data, because some disks optimise writes of zeros.
    let mut chunk = vec![0; FILE_WRITE_BYTES];
    fastrand::Rng::with_seed(1).fill(&mut chunk);
    let started = clock::now();
    let mut written = 0;
    loop {
        file.write_all_at(&chunk, written % FILE_BYTES)?;
        file.sync_data()?;
        written += FILE_WRITE_BYTES as u64;
        if stop.load(Ordering::Relaxed) {
            return Ok(written as f64 / 1e6 / started.elapsed().as_secs_f64());
        }
    }
}

impl fmt::Display for DiskReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {:.0} s per measurement", self.folder.display(), self.seconds)?;

        let beside = format!("during {:.0} MB/s write", self.mb_per_s);
        writeln!(f, "{:<28} {:>9} {:>9} {:>9}", "", "fsyncs/s", "p50 ms", "p99 ms")?;
        writeln!(f, "{:<28} {}", "idle disk", self.alone)?;
        writeln!(f, "{beside:<28} {}", self.beside)?;
        writeln!(f, "p99 during the large write is {:.1}x the idle p99", self.p99_ratio())?;

        writeln!(f, "{:<28} {:>9} {:>9} {:>9}", "", "reads/s", "p50 ms", "p99 ms")?;
        writeln!(f, "{:<28} {}", "1 random reader", self.serial_reads)?;
        write!(f, "{:<28} {}", format!("{READERS} random readers"), self.parallel_reads)
    }
}

impl fmt::Display for IoStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |us: u64| us as f64 / 1e3;
        write!(f, "{:>9.0} {:>9.2} {:>9.2}", self.per_second, ms(self.p50_us), ms(self.p99_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_all_phases_and_leaves_no_files() {
        let directory =
            std::env::temp_dir().join(format!("bench-disk-test-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let report = measure(&directory, Duration::from_millis(50)).unwrap();
        assert!(report.alone.per_second > 0.0 && report.beside.per_second > 0.0, "{report:?}");
        assert!(report.mb_per_s > 0.0 && report.p99_ratio() > 0.0, "{report:?}");
        assert!(report.serial_reads.per_second > 0.0 && report.parallel_reads.per_second > 0.0);
        fs::remove_dir(&directory).expect("directory should be empty");
    }

    #[test]
    fn report_shows_impact_of_large_write() {
        let syncs = |p99_us| IoStats { per_second: 1200.0, p50_us: 800, p99_us };
        let report = DiskReport {
            folder: "/data".into(),
            seconds: 5.0,
            alone: syncs(2_000),
            beside: syncs(25_000),
            mb_per_s: 180.4,
            serial_reads: syncs(1_000),
            parallel_reads: syncs(9_000),
        };
        let lines = [
            "/data, 5 s per measurement",
            "                              fsyncs/s    p50 ms    p99 ms",
            "idle disk                         1200      0.80      2.00",
            "during 180 MB/s write             1200      0.80     25.00",
            "p99 during the large write is 12.5x the idle p99",
            "                               reads/s    p50 ms    p99 ms",
            "1 random reader                   1200      0.80      1.00",
            "64 random readers                 1200      0.80      9.00",
        ];
        assert_eq!(report.to_string(), lines.join("\n"));
    }
}
