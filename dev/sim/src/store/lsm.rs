//! Runs the on-disk engine on a machine's simulated file system, and checks it against a model.
//!
//! Replication would hide most engine bugs, because a store replays lost writes from its Raft log.
//! The engine's content is therefore compared with the model after every recovery, after some
//! background steps, and at the end of the run.
//!
//! The nemesis's disk faults usually hit the Raft log, which does most of the I/O. This module
//! injects further faults into flushes, compactions, file deletions and recoveries.

mod fs;
mod model;
mod options;
mod recorder;

use std::{
    cell::RefCell,
    fmt, io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use engine::{ColumnFamily, Engine, ManualEngine, MemoryEngine, Work};
use runtime::{
    Clock, Fs, Rng,
    sim::{SimClock, SimFs},
};
use types::Cf;

pub(super) use self::options::LsmOptions;
use self::{
    fs::EngineFs,
    model::{Model, read_content},
    recorder::Recorder,
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::{index, pick},
    world::{Files, network::exponential},
};

const DIR: &str = "/store/engine";

/// The probability that the content is checked after a background step. A check reads all data.
const CHECK_PROBABILITY: f64 = 0.01;

/// The probability that another fault occurs during a recovery or right after it.
const RECOVERY_FAULT_PROBABILITY: f64 = 0.3;

/// The probability that a flush or a compaction is interrupted if it continues after a deletion.
const DELETION_FAULT_PROBABILITY: f64 = 0.3;

/// The typical number of I/O operations that modify files in a recovery.
const RECOVERY_OPERATIONS: u64 = 8;

/// An engine without writes must run out of work within this many rounds of steps. It has at most a
/// few thousand SSTs.
const SETTLE_ROUNDS_MAX: usize = 20_000;

/// The bytes that a background step scrubs after a bit flip.
const SCRUB_BYTES: u64 = 32 << 10;

/// The scrub's current pass may have left a flipped bit behind, so only the next one must find it.
const SCRUB_PASSES: usize = 2;

/// The first violation by any engine of a run. Engines recover where no checker is within reach.
#[derive(Clone, Debug, Default)]
pub(super) struct Violations(Rc<RefCell<Option<Violation>>>);

impl Violations {
    /// Takes the violation, if any.
    pub(super) fn verdict(&self) -> Verdict {
        self.0.take().map_or(Ok(()), Err)
    }

    fn record(&self, verdict: Verdict) {
        if let Err(violation) = verdict {
            self.0.borrow_mut().get_or_insert(violation);
        }
    }
}

/// The way in which a process ends. The engine loses its write buffer in both cases.
#[derive(Clone, Copy, Debug)]
pub(super) enum Exit {
    /// Unsynced file changes stay visible, and a later power loss can still undo them.
    Kill,
    /// Unsynced file changes survive, are lost or are torn.
    PowerLoss,
}

impl Exit {
    pub(super) fn random(rng: &mut Rng) -> Exit {
        *pick(rng, &[Exit::Kill, Exit::PowerLoss])
    }

    fn apply(self, files: &mut Files) {
        match self {
            Exit::Kill => files.close_all(),
            Exit::PowerLoss => files.crash(),
        }
    }
}

/// The on-disk engine of one machine.
pub(super) struct Lsm {
    options: LsmOptions,
    violations: Violations,
    clock: Arc<SimClock>,
    stops_after_deletion: Arc<AtomicBool>,
    /// `None` after a failed recovery. An empty memory engine then stands in until the current
    /// event ends and the violation is reported.
    manual: Option<ManualEngine>,
    recorder: Arc<Recorder>,
    /// The number of bits that were ever flipped in the engine's files.
    flipped_bits: usize,
    /// The number of scrub passes that must end before all corruption is known.
    scrub_passes: usize,
}

impl Lsm {
    /// Creates an engine on an empty disk.
    pub(super) fn create(files: &mut Files, options: LsmOptions, violations: Violations) -> Lsm {
        Lsm::open(files, options, violations, Model::default(), 0)
    }

    /// Opens the engine in `files`, which is a crash-consistent copy of this engine's disk.
    pub(super) fn open_copy(&self, files: &mut Files) -> Lsm {
        let model = self.recorder.with_model(Model::clone);
        Lsm::open(files, self.options.clone(), self.violations.clone(), model, self.flipped_bits)
    }

    /// Ends the engine's process, and recovers the engine from its files.
    pub(super) fn restart(&mut self, files: &mut Files, exit: Exit) {
        if !files.fs().has_failed() {
            self.violations.record(self.recorder.check_poison().map_err(unexpected));
        }
        exit.apply(files);
        *self = self.open_copy(files);
    }

    fn open(
        files: &mut Files,
        options: LsmOptions,
        violations: Violations,
        mut model: Model,
        flipped_bits: usize,
    ) -> Lsm {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let stops_after_deletion = Arc::new(AtomicBool::new(false));
        let recovered = recover(files, &mut model, flipped_bits, |files| {
            let keyring = files.open_keys(Path::new("/store"))?.keyring().clone();
            let options = engine::Options { keyring, ..options.engine.clone() };
            let fs = files.fs().clone();
            let fs = EngineFs { fs, stops_after_deletion: stops_after_deletion.clone() };
            ManualEngine::open(Arc::new(fs), clock.clone(), Path::new(DIR), &options)
        });

        let manual = recovered.map_err(|violation| violations.record(Err(violation))).ok();
        let engine = match &manual {
            Some(manual) => {
                violations.record(check_invariants(manual));
                manual.engine()
            }
            None => Arc::new(MemoryEngine::new()),
        };
        let recorder = Arc::new(Recorder::new(engine, model));
        let scrub_passes = if flipped_bits > 0 { SCRUB_PASSES } else { 0 };
        Lsm {
            options,
            violations,
            clock,
            stops_after_deletion,
            manual,
            recorder,
            flipped_bits,
            scrub_passes,
        }
    }

    pub(super) fn engine(&self) -> Arc<dyn Engine> {
        self.recorder.clone()
    }

    /// Advances the engine's clock to `now`, in microseconds.
    pub(super) fn set_clock(&self, now: u64) {
        self.clock.advance(Duration::from_micros(now).saturating_sub(self.clock.monotonic()));
    }

    /// Returns an error if the engine is poisoned or the power is off. The engine does not notice a
    /// power cut during a file deletion, because it tolerates that failure.
    pub(super) fn check_readable(&self, files: &Files) -> engine::Result<()> {
        if !files.fs().has_power() {
            return Err(engine::Error::io(
                "read",
                Path::new(DIR),
                io::Error::other("power is off"),
            ));
        }
        self.recorder.check_poison()
    }

    /// Flips a random bit in an SST with user data. Returns the SST, if there is one.
    pub(super) fn flip_bit(&mut self, files: &mut Files) -> Option<PathBuf> {
        let fs = files.fs().clone();
        let tables = self.recorder.statistics().tables?;
        let mut ssts = Vec::new();
        for cf in Cf::ALL.map(ColumnFamily::from) {
            // The scrub cannot find a flip in an unfinished SST, so all files must be in use.
            let paths = fs.list(&Path::new(DIR).join("tables").join(cf.name())).ok()?;
            if paths.len() as u64 == tables[cf as usize].ssts {
                ssts.extend(paths);
            }
        }
        if ssts.is_empty() {
            return None;
        }

        let path = ssts.swap_remove(index(files.rng(), ssts.len()));
        let bytes = fs.read(&path).ok()?.filter(|bytes| !bytes.is_empty())?;
        fs.flip_bit(&path, index(files.rng(), 8 * bytes.len())).ok()?;
        count("engine_bits_flipped");
        self.flipped_bits += 1;
        self.scrub_passes = SCRUB_PASSES;
        Some(path)
    }

    /// Returns true if the files may have corruption that the engine has not found yet.
    pub(super) fn awaits_scrub(&self) -> bool {
        self.scrub_passes > 0
    }

    /// Runs one step of the scrub. To save time, the scrub only runs after a bit flip.
    pub(super) fn scrub(&mut self) -> engine::Result<()> {
        if self.awaits_scrub() && self.recorder.scrub(SCRUB_BYTES)?.is_pass_complete {
            self.scrub_passes -= 1;
        }
        Ok(())
    }

    /// Runs one background step. Returns true if there was work to do.
    pub(super) fn step(&self, files: &mut Files, work: Work) -> engine::Result<bool> {
        let Some(manual) = &self.manual else { return Ok(false) };
        let has_worked = manual.step(work)?;
        self.check_readable(files)?;

        if has_worked {
            count("engine_steps");
            self.violations.record(check_invariants(manual));
            if files.rng().chance(CHECK_PROBABILITY) {
                // A read that finds corruption writes a marker, which a fault can interrupt.
                let verdict = self.check_content();
                self.check_readable(files)?;
                self.violations.record(verdict);
            }
        }
        Ok(has_worked)
    }

    /// Like [`Lsm::step`], but sometimes interrupts the step with a fault.
    pub(super) fn step_with_faults(&self, files: &mut Files, work: Work) -> engine::Result<bool> {
        if files.is_faulty() || self.options.operations_per_fault == 0 {
            return self.step(files, work);
        }

        inject_fault(files, self.options.operations_per_fault);
        let stops = work != Work::DeleteFiles && files.rng().chance(DELETION_FAULT_PROBABILITY);
        self.stops_after_deletion.store(stops, Ordering::Relaxed);
        let result = self.step(files, work);
        self.stops_after_deletion.store(false, Ordering::Relaxed);
        files.fs().cancel_failures();

        if files.fs().has_failed() {
            count(match work {
                Work::Flush => "engine_flushes_interrupted",
                Work::Compact => "engine_compactions_interrupted",
                _ => "engine_deletions_interrupted",
            });
        }
        result
    }

    /// Runs all remaining background work, and checks the content and the files before and after a
    /// power loss. All snapshots must have been dropped.
    pub(super) fn finish(&mut self, files: &mut Files) -> Verdict {
        // A quiet engine runs further compactions.
        self.recorder.reclaim_space();
        self.settle(files)?;
        self.check_content()?;
        check_files(files.fs(), &*self.recorder)?;
        self.restart(files, Exit::PowerLoss);
        Ok(())
    }

    fn settle(&self, files: &mut Files) -> Verdict {
        for _ in 0..SETTLE_ROUNDS_MAX {
            let mut has_worked = false;
            for work in [Work::Flush, Work::Compact, Work::DeleteFiles] {
                has_worked |= self.step(files, work).map_err(unexpected)?;
            }
            if !has_worked {
                return Ok(());
            }
        }
        let details = format!("still busy after {SETTLE_ROUNDS_MAX} rounds without a write");
        Err(Violation::new("engine becomes idle", details))
    }

    fn check_content(&self) -> Verdict {
        let found = read_content(&*self.recorder, self.flipped_bits).map_err(unexpected)?;
        self.recorder.with_model(|model| model.check(&found))
    }
}

impl fmt::Debug for Lsm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.recorder.fmt(f)
    }
}

/// Opens the engine and checks it against `model`. Faults may make this take several attempts.
fn recover(
    files: &mut Files,
    model: &mut Model,
    flipped_bits: usize,
    open: impl Fn(&Files) -> engine::Result<ManualEngine>,
) -> Result<ManualEngine, Violation> {
    loop {
        let exits_again = files.rng().chance(RECOVERY_FAULT_PROBABILITY);
        if exits_again {
            inject_fault(files, RECOVERY_OPERATIONS);
        }
        let fs = files.fs().clone();
        let opened = open(files);
        fs.cancel_failures();

        if fs.has_failed() {
            count("engine_recoveries_interrupted");
        } else {
            let failed = |error: engine::Error| Violation::new("engine reopens", error.to_string());
            let manual = opened.map_err(failed)?;
            model.on_recovered(&read_content(&*manual.engine(), flipped_bits).map_err(failed)?)?;
            check_files(&fs, &*manual.engine())?;
            count("engine_recoveries");
            if !exits_again {
                return Ok(manual);
            }
        }
        Exit::random(files.rng()).apply(files);
    }
}

/// Makes an fsync fail, or stops all I/O, after `mean` operations on average. The distribution is
/// memoryless, so every operation is equally likely to be hit.
fn inject_fault(files: &mut Files, mean: u64) {
    let operations = exponential(files.rng(), mean);
    if files.rng().chance(0.3) {
        files.fs().fail_sync(operations / 3);
    } else {
        files.fs().cut_power_after(operations);
    }
}

/// Checks that an idle engine without snapshots or stages has no unused SSTs or checkpoints.
fn check_files(fs: &SimFs, engine: &dyn Engine) -> Verdict {
    let list = |dir: &Path| fs.list(dir).expect("engine directory should exist");
    let dir = Path::new(DIR);

    let in_use: u64 = engine.statistics().tables.iter().flatten().map(|tables| tables.ssts).sum();
    let ssts: Vec<_> = list(&dir.join("tables")).iter().flat_map(|cf| list(cf)).collect();
    if ssts.len() as u64 != in_use && engine.staged().is_empty() {
        let details = format!("{in_use} SSTs are in use, but {} exist: {ssts:?}", ssts.len());
        return Err(Violation::new("engine leaks no files", details));
    }

    let mut checkpoints = list(dir);
    checkpoints.retain(|path| path.to_string_lossy().contains("MANIFEST-"));
    if checkpoints.len() > 1 {
        return Err(Violation::new("engine leaks no files", format!("found {checkpoints:?}")));
    }
    Ok(())
}

/// Converts an error that no injected fault explains.
fn unexpected(error: engine::Error) -> Violation {
    Violation::new("engine keeps running", error.to_string())
}

/// Runs the engine's own checks of its current version.
fn check_invariants(engine: &ManualEngine) -> Verdict {
    engine.check_invariants().map_err(|details| Violation::new("engine invariants hold", details))
}
