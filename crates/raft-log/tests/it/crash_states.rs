//! Enumerates the disk states that crashes and corruption can produce:
//!
//! - A write group truncated at every byte, or with any subset of its sectors missing.
//! - A bit flipped in every byte of durable data.
//! - Power loss at every I/O operation during syncs, maintenance and the subsequent recovery.
//!
//! Each state must recover to a prefix of the appended batches, and that prefix must include all
//! durable batches. If durable data is corrupt, either recovery or the read of the affected entry
//! must fail with the file and offset. One exception is allowed and counted: if a power cut has
//! taken the sync mark, corruption in the last write group looks like a torn write.
//!
//! Half of the logs are encrypted. `RAFT_LOG_STATES` sets the number of states. CI uses 200,000.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    env,
    ops::Range,
    path::{Path, PathBuf},
};

use encryption::Keyring;
use raft_log::{Error, Options, RaftLog, RaftLogWriter};
use runtime::{Fs, Rng, sim::SimFs};

use crate::model::{Model, Op, batch, dir, open};

/// The default number of disk states, summed over all tests in this file.
const STATES: u64 = 200_000;

/// Returns how many disk states a test must check: `percent` percent of the total.
fn states(percent: u64) -> u64 {
    let states = env::var("RAFT_LOG_STATES").map_or(STATES, |states| states.parse().unwrap());
    states * percent / 100
}

thread_local! {
    /// The keyring of the current seed.
    static KEYRING: RefCell<Keyring> = RefCell::default();
}

/// Enables encryption for every second seed, and returns the seed's generator.
fn start_seed(seed: u64) -> Rng {
    KEYRING.set(if seed.is_multiple_of(2) { Keyring::ephemeral() } else { Keyring::default() });
    Rng::new(seed)
}

fn tiny() -> Options {
    Options {
        segment_bytes: 1024,
        cache_bytes: 256,
        purge_bytes: 4096,
        spares_max: 1,
        grow_bytes: 192,
        keyring: KEYRING.with_borrow(Keyring::clone),
        ..Options::default()
    }
}

fn short_len(rng: &mut Rng) -> usize {
    rng.range(0..40) as usize
}

/// Returns an independent copy of a fully synced file system.
fn copy(fs: &SimFs) -> SimFs {
    // All data is synced, so a simulated crash loses at most the sync mark.
    fs.crash(&mut Rng::new(0))
}

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files(fs: &SimFs) -> Files {
    let read = |path: PathBuf| (path.clone(), fs.read(&path).unwrap().unwrap());
    fs.list(dir()).unwrap().into_iter().map(read).collect()
}

/// Returns the path and write group ranges of the active segment. The active segment is the last
/// segment that contains a write group.
fn active_segment(files: &Files) -> (&Path, Vec<Range<usize>>) {
    let segment_files =
        files.iter().rev().filter(|(path, _)| path.extension() == Some("log".as_ref()));
    segment_files
        .map(|(path, bytes)| (path.as_path(), groups(path, bytes)))
        .find(|(_, groups)| !groups.is_empty())
        .unwrap()
}

/// Returns the byte ranges of a segment's write groups, parsed according to
/// docs/internals/formats.md.
fn groups(path: &Path, bytes: &[u8]) -> Vec<Range<usize>> {
    let name: u64 = path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let mut groups = Vec::new();
    let mut at = 0;
    while let Some(frame) = bytes.get(at..at + 48)
        && frame[..3] == *b"TLG"
        && frame[4..12] == name.to_be_bytes()
        && frame[28..32] == (at as u32).to_be_bytes()
    {
        let len = |at: usize| u32::from_be_bytes(frame[at..at + 4].try_into().unwrap()) as usize;
        let end = at + 48 + (len(32) + len(36)).next_multiple_of(8);
        groups.push(at..end);
        at = end;
    }
    groups
}

/// A log that receives random appends, and the log's expected contents after each append.
struct Run {
    fs: SimFs,
    log: RaftLog,
    writer: RaftLogWriter,
    history: Vec<Model>,
}

impl Run {
    fn new(fs: SimFs) -> Run {
        let (log, writer) = open(&fs, &tiny()).unwrap();
        Run { fs, log, writer, history: vec![Model::default()] }
    }

    fn append(&mut self, rng: &mut Rng, len: fn(&mut Rng) -> usize) {
        let mut model = self.history.last().unwrap().clone();
        let ops = model.random_ops(rng, len);
        model.apply(&ops);
        self.log.append(batch(&ops)).unwrap();
        self.history.push(model);
    }
}

#[derive(Debug, Default)]
struct Counts {
    states: u64,
    /// States that recovered with all batches.
    intact: u64,
    /// States that recovered without some unsynced batches.
    truncated: u64,
    /// States in which recovery detected corruption.
    rejected_by_recovery: u64,
    /// States in which an entry read detected corruption.
    rejected_by_read: u64,
    /// States that recovered without the last write group, although it was durable.
    last_group_lost: u64,
}

#[test]
fn torn_write_group_is_recovered_atomically() {
    let target = states(40);
    let mut counts = Counts::default();
    let mut seed = 0;
    while counts.states < target {
        seed += 1;
        let rng = &mut start_seed(seed);
        let mut run = Run::new(SimFs::new());

        // Vary the number of earlier appends, so that the torn write hits different kinds of
        // segment. The first segment grows on demand, and later segments are preallocated or
        // recycled.
        for _ in 0..rng.range(0..25) {
            run.append(rng, short_len);
            run.writer.sync().unwrap();
            crate::repeat_while(|| run.writer.maintain(300).unwrap().more);
        }
        let before = copy(&run.fs);

        // Make the last write group span either about eight sectors or just one.
        let len: fn(&mut Rng) -> usize =
            if rng.chance(0.5) { |rng| rng.range(200..1200) as usize } else { short_len };
        run.append(rng, len);
        run.writer.sync().unwrap();
        check_torn_writes(&before, &files(&run.fs), &run.history, rng, &mut counts);
    }

    println!("torn writes in {seed} logs: {counts:?}");
    assert!(counts.states >= target && counts.intact > 0 && counts.truncated > 0);
}

/// Simulates partial writes of the last write group in `after` on top of the disk state `before`,
/// and checks recovery from each partial write.
fn check_torn_writes(
    before: &SimFs,
    after: &Files,
    history: &[Model],
    rng: &mut Rng,
    counts: &mut Counts,
) {
    let (path, groups) = active_segment(after);
    let group = groups.last().unwrap().clone();
    let new = &after[path][..group.end];
    let is_new_segment = group.start == 0;

    // A segment's file name is made durable before its first write group is written.
    let mut old = before.read(path).unwrap().unwrap_or_default();
    if is_new_segment && let Some(spare) = used_spare(before) {
        old = before.read(&spare).unwrap().unwrap();
        before.rename(&spare, path).unwrap();
    }
    before.open(path).unwrap();
    before.sync_dir(dir()).unwrap();

    let mut check = |state: Vec<u8>| {
        let fs = copy(before);
        let file = fs.open(path).unwrap();
        file.set_len(state.len() as u64).unwrap();
        file.write_all_at(&state, 0).unwrap();

        counts.states += 1;
        let (log, _writer) = open(&fs, &tiny()).unwrap();
        let found = Model::from_log(&log).unwrap();
        let [.., without_last, with_last] = history else {
            panic!("history should have at least two states")
        };
        if found == *with_last {
            counts.intact += 1;
        } else {
            assert_eq!(found, *without_last);
            counts.truncated += 1;
        }
    };

    for torn_at in group.clone() {
        let mut state = old.clone();
        state.resize(old.len().max(torn_at), 0);
        state[group.start..torn_at].copy_from_slice(&new[group.start..torn_at]);
        check(state.clone());
        if old.len() < group.end {
            // Also check the case where the file length reached the disk but the data did not.
            state.resize(group.end, 0);
            check(state);
        }
    }

    let sectors: Vec<Range<usize>> = (group.start / 512..group.end.div_ceil(512))
        .map(|sector| (sector * 512).max(group.start)..((sector + 1) * 512).min(group.end))
        .collect();
    // Persist every subset of the last eight sectors, each combined with a random subset of the
    // earlier sectors.
    let last = sectors.len().min(8);
    for subset in 0..1_u64 << last {
        let others = rng.u64() << last;
        let mut state = old.clone();
        state.resize(old.len().max(group.end), 0);
        for (i, sector) in sectors.iter().rev().enumerate() {
            if (subset | others) & 1 << (i % 64) != 0 {
                state[sector.clone()].copy_from_slice(&new[sector.clone()]);
            }
        }
        check(state);
    }
}

fn used_spare(fs: &SimFs) -> Option<PathBuf> {
    let mut spares = fs.list(dir()).unwrap();
    spares.retain(|path| path.extension() == Some("spare".as_ref()));
    spares.pop()
}

#[test]
fn corruption_is_detected_or_harmless() {
    let target = states(55);
    let mut counts = Counts::default();
    let mut seed = 0;
    while counts.states < target {
        seed += 1;
        let rng = &mut start_seed(seed);
        let mut run = Run::new(SimFs::new());
        for step in 0..rng.range(2..20) {
            run.append(rng, short_len);
            run.writer.sync().unwrap();
            // Skip maintenance in some runs, to leave full segments without footers.
            if seed % 3 != 0 || step < 6 {
                crate::repeat_while(|| run.writer.maintain(300).unwrap().more);
            }
        }

        run.append(rng, short_len);
        run.writer.sync().unwrap();
        drop((run.log, run.writer));
        check_bit_flips(&run.fs.crash(rng), &run.history, &mut counts);
    }

    println!("bit flips in {seed} logs: {counts:?}");
    let Counts { intact, rejected_by_recovery, rejected_by_read, last_group_lost, .. } = counts;
    assert!(counts.states >= target);
    // Every kind of outcome must have occurred.
    assert!(intact > 0 && rejected_by_recovery > 0 && rejected_by_read > 0 && last_group_lost > 0);
}

/// Checks recovery after single bit flips. Flips every bit of the active segment's write groups,
/// and one bit of every other byte in the segment files.
fn check_bit_flips(fs: &SimFs, history: &[Model], counts: &mut Counts) {
    let files = files(fs);
    let (last_path, last_groups) = active_segment(&files);
    let last_group = last_groups.last().unwrap().clone();
    let name = last_path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let tail = &files[last_path][last_group.end..];
    let has_mark = disk::sync_mark::is_at(tail, name, last_group.end as u64);
    for (path, bytes) in files.iter().filter(|(path, _)| path.extension() == Some("log".as_ref())) {
        let all_bits = if path == last_path { 0..last_group.end } else { 0..0 };
        let should_flip = |bit: &usize| all_bits.contains(&(bit / 8)) || bit / 8 % 8 == bit % 8;
        for bit in (0..bytes.len() * 8).filter(should_flip) {
            let corrupted = copy(fs);
            corrupted.flip_bit(path, bit).unwrap();
            let may_look_torn = path == last_path && last_group.contains(&(bit / 8)) && !has_mark;
            counts.states += 1;
            check_corrupted_state(&corrupted, path, may_look_torn, history, counts, bit);
        }
    }
}

fn check_corrupted_state(
    corrupted: &SimFs,
    path: &Path,
    may_look_torn: bool,
    history: &[Model],
    counts: &mut Counts,
    bit: usize,
) {
    let [.., without_last, with_last] = history else {
        panic!("history should have at least two states")
    };
    let assert_corruption = |error: &Error| match error {
        Error::Failed(disk::Error::Corrupt { path: reported_path, detail }) => {
            assert!(
                reported_path == path && detail.starts_with("at offset "),
                "bit {bit}: {error}"
            );
        }
        error => panic!("unexpected error after flipping bit {bit} of {}: {error}", path.display()),
    };

    let log = match open(corrupted, &tiny()) {
        Ok((log, _writer)) => log,
        Err(error) => {
            assert_corruption(&error);
            assert_eq!(corrupted.operations(), 0, "failed recovery must not modify any file");
            counts.rejected_by_recovery += 1;
            return;
        }
    };

    match Model::from_log(&log) {
        Ok(found) if found == *with_last => counts.intact += 1,
        Ok(found) if found == *without_last && may_look_torn => counts.last_group_lost += 1,
        Ok(found) => panic!("flipped bit {bit} of {} was not detected: {found:?}", path.display()),
        Err(error) => {
            assert_corruption(&error);
            counts.rejected_by_read += 1;
        }
    }
}

/// One step of a test script.
#[derive(Clone, Debug)]
enum Step {
    Append(Vec<Op>),
    Sync,
    Maintain,
}

/// A sequence of steps, with the log's expected contents after each append.
struct Script {
    steps: Vec<Step>,
    history: Vec<Model>,
}

impl Script {
    fn random(rng: &mut Rng) -> Script {
        let mut script = Script { steps: Vec::new(), history: vec![Model::default()] };
        for _ in 0..150 {
            script.steps.push(match rng.range(0..10) {
                0..4 => {
                    let mut model = script.history.last().unwrap().clone();
                    let ops = model.random_ops(rng, short_len);
                    model.apply(&ops);
                    script.history.push(model);
                    Step::Append(ops)
                }
                4..6 => Step::Sync,
                _ => Step::Maintain,
            });
        }
        script
    }

    /// Runs the steps until power is lost. Returns the number of attempted appends and the number
    /// of durable appends.
    fn perform(&self, fs: &SimFs) -> (usize, usize) {
        let mut appended = 0;
        let mut durable = 0;
        let Ok((log, mut writer)) = open(fs, &tiny()) else { return (appended, durable) };

        for step in &self.steps {
            let result = match step {
                Step::Append(ops) => {
                    appended += 1;
                    log.append(batch(ops))
                }
                Step::Sync => writer.sync(),
                Step::Maintain => writer.maintain(200).map(|result| result.durable),
            };
            if result.is_err() {
                break;
            }
            durable = log.durable().0 as usize;
        }
        (appended, durable)
    }
}

#[test]
fn log_survives_power_loss_at_every_operation() {
    let target = states(5);
    let mut counts = Counts::default();
    let mut seed = 0;
    let mut rewritten_bytes = 0;
    while counts.states < target {
        seed += 1;
        let rng = &mut start_seed(seed);
        let script = Script::random(rng);

        for operations in 0.. {
            let fs = SimFs::new();
            fs.cut_power_after(operations);
            let (appended, durable) = script.perform(&fs);
            let allowed = &script.history[durable..=appended];
            for _ in 0..3 {
                check_recovery_after_power_loss(&fs.crash(rng), allowed, rng, &mut counts);
            }
            if fs.operations() <= operations {
                break;
            }
        }
        rewritten_bytes += rewritten_by(&script);
    }

    println!("power loss in {seed} logs, {rewritten_bytes} bytes rewritten: {counts:?}");
    assert!(counts.states >= target && rewritten_bytes > 0);
}

fn rewritten_by(script: &Script) -> u64 {
    let (log, mut writer) = open(&SimFs::new(), &tiny()).unwrap();
    for step in &script.steps {
        match step {
            Step::Append(ops) => drop(log.append(batch(ops)).unwrap()),
            Step::Sync => drop(writer.sync().unwrap()),
            Step::Maintain => drop(writer.maintain(200).unwrap()),
        }
    }
    log.statistics().rewritten_bytes
}

/// Recovers from `crashed`, injecting a second power loss at every I/O operation of the recovery.
/// The recovered contents must be one of `allowed`, and must not change once a recovery has
/// completed. Finally checks that the log accepts new writes.
///
/// An interrupted recovery never exposed its result, so the next recovery may return more batches.
/// For example, zeroing a torn write group can complete the group, if the missing bytes happened to
/// be zeros.
fn check_recovery_after_power_loss(
    crashed: &SimFs,
    allowed: &[Model],
    rng: &mut Rng,
    counts: &mut Counts,
) {
    let mut recovered: Option<Model> = None;
    for operations in 0.. {
        // Start from the same state each time, and lose power one operation later.
        let fs = copy(crashed);
        fs.cut_power_after(operations);
        if let Ok((log, _writer)) = open(&fs, &tiny()) {
            fs.cut_power_after(u64::MAX);
            recovered = Some(Model::from_log(&log).unwrap());
        }

        counts.states += 1;
        let (log, _writer) = open(&fs.crash(rng), &tiny()).unwrap();
        let found = Model::from_log(&log).unwrap();
        assert!(
            allowed.contains(&found),
            "recovered contents are not an allowed prefix: {found:?}"
        );
        if let Some(recovered) = &recovered {
            assert_eq!(*recovered, found);
            break;
        }
    }

    let mut model = recovered.unwrap();
    if allowed.last() == Some(&model) {
        counts.intact += 1;
    } else {
        counts.truncated += 1;
    }

    // The recovered log must accept new writes, and keep them in another crash.
    let fs = copy(crashed);
    {
        let (log, mut writer) = open(&fs, &tiny()).unwrap();
        for _ in 0..2 {
            let ops = model.random_ops(rng, short_len);
            model.apply(&ops);
            log.append(batch(&ops)).unwrap();
            writer.sync().unwrap();
            crate::repeat_while(|| writer.maintain(500).unwrap().more);
        }
    }
    let (log, _writer) = open(&fs.crash(rng), &tiny()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), model);
}
