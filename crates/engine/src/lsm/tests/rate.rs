//! Tests a writer that keeps to the engine's write limit.

use runtime::Clock;

use super::*;
use crate::lsm;

/// A clock that advances whenever it is read. The engine reads it for each chunk of I/O, so its time
/// is that of a disk with a constant bandwidth.
#[derive(Debug, Default)]
struct DiskClock(AtomicU64);

impl Clock for DiskClock {
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.0.fetch_add(1, Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        self.monotonic()
    }
}

#[test]
fn writer_at_the_limit_keeps_an_even_rate_and_level_space() {
    const BUFFER_BYTES: u64 = 512 << 10;
    const PAIRS_PER_FLUSH: u64 = BUFFER_BYTES / PAIR_BYTES;
    const KEYS: u64 = 30 * PAIRS_PER_FLUSH;

    let clock = Arc::<DiskClock>::default();
    let env = Environment { clock: clock.clone(), has_threads: false, ..Environment::real() };
    let options =
        Options { memtable_bytes: BUFFER_BYTES, sst_bytes: 2 * BUFFER_BYTES, ..options() };
    let mut fixture = Fixture::in_environment(&env, &options);
    for start in (0..KEYS).step_by(PAIRS_PER_FLUSH as usize) {
        fixture.put(start..start + PAIRS_PER_FLUSH);
    }

    // Without a limit, the writer fills two buffers during each step, which is far too much.
    let mut credit = 0.0;
    let mut samples = Vec::new();
    while samples.len() < 120 {
        let start = clock.monotonic();
        fixture.step(Load::Busy);
        let rate = fixture.lsm.write_rate();
        let seconds = (clock.monotonic() - start).as_secs_f64();
        credit += rate.limit.map_or(2.0 * BUFFER_BYTES as f64, |limit| limit as f64 * seconds);

        while credit >= BUFFER_BYTES as f64 {
            credit -= BUFFER_BYTES as f64;
            let keys: Vec<u64> = (0..PAIRS_PER_FLUSH).map(|_| fixture.rng.range(0..KEYS)).collect();
            fixture.put(keys);
            assert_eq!(lsm::rate::excess_runs(&fixture.runs(), 10), 0, "a flush would wait");
            samples.push((rate.limit, fixture.space_amplification()));
        }
    }

    // The first overwrite of the data builds up the debt.
    let mut limits: Vec<u64> = samples[30..].iter().map(|(limit, _)| limit.unwrap()).collect();
    limits.sort_unstable();
    assert!(10 * limits[0] >= 6 * limits[limits.len() / 2], "{samples:?}");

    let space =
        |range: Range<usize>| samples[range].iter().map(|(_, space)| space).sum::<f64>() / 30.0;
    assert!(space(90..120) <= 1.1 * space(30..60), "{samples:?}");
    assert!(samples.iter().all(|(_, space)| *space <= 2.5), "{samples:?}");
}

#[test]
fn only_transactional_values_keep_more_runs_while_the_sweep_is_behind() {
    let fixture = Fixture::new(&Options { memtable_bytes: 1 << 20, ..options() });
    let core = &fixture.lsm.core;
    let runs_max = |cf| planner::sweeping_runs_max(cf, &core.version(), &core.files.options);
    assert_eq!(runs_max(CF), 10);

    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Write, key(1), key(1));
    fixture.lsm.write(batch).unwrap();
    assert_eq!((runs_max(CF), runs_max(ColumnFamily::Write)), (48, 4));
}
