//! An engine on a simulated disk, and a model test with bit flips, full disks and power failures.

use runtime::{
    Fs,
    sim::{SimClock, SimFs},
};

use super::*;
use crate::{ManualEngine, Work};

pub(super) const DIR: &str = "/engine";

type Content = BTreeMap<Bytes, Bytes>;

/// A complete engine, and the pairs that it must hold in one column family.
pub(super) struct Machine {
    pub(super) fs: SimFs,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) model: Content,
    pub(super) cf: ColumnFamily,
    manual: ManualEngine,
    pub(super) options: Options,
    clock: Arc<SimClock>,
    rng: Rng,
}

impl Machine {
    pub(super) fn new() -> Machine {
        let options = Options {
            memtable_bytes: 32 << 10,
            sst_bytes: 16 << 10,
            block_bytes: 256,
            cache_bytes: 0,
            row_cache_bytes: 16 << 10,
            ..options()
        };
        Machine::with_options(options)
    }

    pub(super) fn with_options(options: Options) -> Machine {
        let fs = SimFs::new();
        fs.set_capacity(Some(32 << 20));
        Machine::open(fs, options)
    }

    fn open(fs: SimFs, options: Options) -> Machine {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let manual =
            ManualEngine::open(Arc::new(fs.clone()), clock.clone(), Path::new(DIR), &options)
                .unwrap();
        Machine {
            fs,
            engine: manual.engine(),
            model: Content::new(),
            cf: CF,
            manual,
            options,
            clock,
            rng: Rng::new(1),
        }
    }

    /// Reopens the engine on `fs`.
    pub(super) fn restart_on(&mut self, fs: SimFs) {
        let model = std::mem::take(&mut self.model);
        let rng = Rng::new(self.rng.u64());
        *self = Machine { model, rng, cf: self.cf, ..Machine::open(fs, self.options.clone()) };
    }

    pub(super) fn restart(&mut self) {
        self.restart_on(self.fs.kill());
    }

    pub(super) fn lose_power(&mut self) {
        let fs = self.fs.crash(&mut self.rng);
        self.restart_on(fs);
    }

    pub(super) fn leave_free(&self, bytes: u64) {
        self.fs.set_capacity(Some(self.fs.used_bytes() + bytes));
    }

    /// Opens the engine on `fs` and runs its background work, until an I/O operation fails.
    pub(super) fn try_settle_on(&self, fs: &SimFs) -> Result<()> {
        let clock = Arc::clone(&self.clock);
        let manual =
            ManualEngine::open(Arc::new(fs.clone()), clock, Path::new(DIR), &self.options)?;
        for _ in 0..100 {
            for work in [Work::Flush, Work::Compact, Work::DeleteFiles] {
                manual.step(work)?;
            }
            self.clock.advance(Duration::from_secs(10));
        }
        Ok(())
    }

    fn new_pairs(&mut self, numbers: impl IntoIterator<Item = u64>) -> Content {
        let pair = |number| (key(number), self.rng.u64().to_be_bytes().repeat(12).into());
        numbers.into_iter().map(pair).collect()
    }

    pub(super) fn put(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let mut batch = WriteBatch::new();
        for (key, value) in self.new_pairs(numbers) {
            batch.put(self.cf, key.clone(), value.clone());
            self.model.insert(key, value);
        }
        self.engine.write(batch).unwrap();
    }

    pub(super) fn put_and_sync(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.put(numbers);
        self.engine.sync().unwrap();
    }

    pub(super) fn delete(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let mut batch = WriteBatch::new();
        for number in numbers {
            batch.delete(self.cf, key(number));
            self.model.remove(&key(number));
        }
        self.engine.write(batch).unwrap();
    }

    pub(super) fn delete_range(&mut self, range: &KeyRange) {
        self.engine.delete_range(self.cf, range).unwrap();
        self.model.retain(|key, _| !range.contains(key));
    }

    /// Writes the stage "s", and returns its pairs.
    pub(super) fn stage(&mut self, numbers: impl IntoIterator<Item = u64>) -> Result<Content> {
        let pairs = self.new_pairs(numbers);
        let mut stager = self.engine.stage("s")?.unwrap();
        for (key, value) in pairs.clone() {
            stager.put(self.cf, key, value)?;
        }
        stager.finish().map(|()| pairs)
    }

    /// Replaces `range` with the stage "s", which holds `pairs`.
    pub(super) fn ingest(&mut self, range: &KeyRange, pairs: &Content) -> Result<()> {
        self.engine.ingest("s", &[(self.cf, range.clone())])?;
        self.model.retain(|key, _| !range.contains(key));
        self.model.extend(pairs.clone().into_iter().filter(|(key, _)| range.contains(key)));
        Ok(())
    }

    /// Runs one step of each kind of work. Returns true if any was due.
    fn step(&self) -> bool {
        [Work::Flush, Work::Compact, Work::DeleteFiles]
            .map(|work| self.manual.step(work).unwrap())
            .contains(&true)
    }

    /// Runs all background work, including the work that waits for a timer.
    pub(super) fn settle(&self) {
        for _ in 0..3 {
            assert!((0..10_000).any(|_| !self.step()), "background work must terminate");
            self.clock.advance(Duration::from_secs(60));
        }
    }

    /// Finishes the current scrub pass, and runs a complete one.
    pub(super) fn scrub(&self) {
        for _ in 0..2 {
            assert!(self.engine.scrub(u64::MAX).unwrap().is_pass_complete);
        }
    }

    pub(super) fn ssts(&self) -> Vec<PathBuf> {
        self.fs.list(&Path::new(DIR).join("tables").join(self.cf.name())).unwrap()
    }

    /// Flips a bit in the stored value of a key, and returns the SST.
    pub(super) fn corrupt(&self, number: u64) -> PathBuf {
        let value = &self.model[&key(number)];
        for path in self.ssts() {
            let file = self.fs.read(&path).unwrap().unwrap();
            if let Some(offset) = file.windows(value.len()).position(|bytes| bytes == value) {
                self.fs.flip_bit(&path, 8 * offset).unwrap();
                return path;
            }
        }
        panic!("key {number} is in no SST");
    }

    pub(super) fn get(&self, number: u64) -> Result<Option<Bytes>> {
        self.engine.snapshot()?.get(self.cf, &key(number))
    }

    /// Asserts that scans of `range` in both directions match the model, as far as they get.
    pub(super) fn scan(&self, range: &KeyRange) -> Result<()> {
        let expected = || self.model.iter().filter(|(key, _)| range.contains(key));
        let mut iter = self.engine.snapshot()?.iter(self.cf, range)?;
        iter.seek_to_first()?;
        for (key, value) in expected() {
            assert!(iter.valid() && iter.key() == key && iter.value() == value, "{key:?}");
            iter.next()?;
        }
        assert!(!iter.valid());

        iter.seek_to_last()?;
        for (key, value) in expected().rev() {
            assert!(iter.valid() && iter.key() == key && iter.value() == value, "{key:?}");
            iter.prev()?;
        }
        assert!(!iter.valid());
        Ok(())
    }

    /// Checks that all keys outside the reported ranges are readable and correct.
    pub(super) fn check(&self) {
        for range in KeyRange::all().subtract(self.engine.corrupt_ranges()) {
            self.scan(&range).unwrap();
        }
    }

    /// Checks that reads are either correct, or fail in a reported range.
    pub(super) fn probe(&self, numbers: Range<u64>) {
        let assert_reported = |error: Error, range| {
            assert!(
                error.is_corrupt_data()
                    && self.engine.corrupt_ranges().iter().any(|corrupt| corrupt.overlaps(&range)),
                "{error}"
            );
        };
        for number in numbers.clone() {
            match self.get(number) {
                Ok(value) => assert_eq!(value.as_ref(), self.model.get(&key(number)), "{number}"),
                Err(error) => assert_reported(error, range(number..number + 1)),
            }
        }
        if let Err(error) = self.scan(&range(numbers.clone())) {
            assert_reported(error, range(numbers));
        }
    }

    fn flip_random_bit(&mut self) {
        let ssts = self.ssts();
        let Some(path) = ssts.get(self.rng.range(0..=ssts.len() as u64) as usize) else { return };
        let bits = 8 * self.fs.open(path).unwrap().len().unwrap();
        self.fs.flip_bit(path, self.rng.range(0..bits) as usize).unwrap();
    }

    /// Applies one random change, and then syncs or not. Returns true if the model is durable.
    fn change_randomly(&mut self, numbers: Range<u64>) -> Result<bool> {
        let stride = self.rng.range(1..10) as usize;
        match self.rng.range(0..10) {
            0..6 => self.put(numbers.step_by(stride)),
            6..8 => self.delete(numbers.step_by(stride)),
            8 => self.delete_range(&range(numbers)),
            _ => {
                let pairs = self.stage(numbers.clone().step_by(stride))?;
                self.ingest(&range(numbers), &pairs)?;
                return self.engine.unstage("s").map(|()| true);
            }
        }
        if self.rng.chance(0.5) { self.engine.sync().map(|()| true) } else { Ok(false) }
    }
}

#[test]
fn reads_match_model_under_bit_flips_full_disks_and_power_failures() {
    for seed in 0..12 {
        println!("seed {seed}");
        let mut machine = Machine::new();
        machine.rng = Rng::new(seed);
        machine.cf = ColumnFamily::ALL[seed as usize % 3];
        run_with_faults(&mut machine);

        machine.fs.set_capacity(None);
        machine.engine.unstage("s").unwrap();
        machine.engine.sync().unwrap();
        machine.settle();
        machine.scrub();
        machine.check();

        for range in machine.engine.corrupt_ranges() {
            machine.delete_range(&range);
        }
        machine.settle();
        machine.lose_power();
        machine.scan(&KeyRange::all()).unwrap();
    }
}

fn run_with_faults(machine: &mut Machine) {
    // The contents after each batch that a crash can still revert to.
    let mut states = BTreeMap::from([(0, Content::new())]);
    for _ in 0..400 {
        let start = machine.rng.range(0..1_000);
        let end = start + machine.rng.range(1..300);
        match machine.rng.range(0..100) {
            0..4 => machine.flip_random_bit(),
            4..8 => machine.leave_free(start * 8),
            8..16 => machine.fs.set_capacity(None),
            16..20 => drop(machine.engine.scrub(start * 30).unwrap()),
            20..22 => {
                machine.model = states.pop_first().unwrap().1;
                machine.lose_power();
                states = BTreeMap::from([(0, machine.model.clone())]);
            }
            22..65 => {
                machine.clock.advance(Duration::from_secs(1));
                machine.step();
            }
            _ => match machine.change_randomly(start..end) {
                Ok(true) => states.clear(),
                Ok(false) | Err(Error::DiskFull { .. }) => {}
                Err(error) => panic!("{error}"),
            },
        }

        let Progress { written, durable } = machine.engine.progress();
        states.entry(written).or_insert_with(|| machine.model.clone());
        states = states.split_off(&durable);
        machine.probe(start.saturating_sub(10)..start + 10);
    }
}
