//! Load-based split tests.

use runtime::Rng;
use types::KeyRange;

use super::*;

const LIMITS: LoadLimits = LoadLimits { requests_per_s: 100, bytes_per_s: 1 << 20 };

fn name(number: u64) -> Bytes {
    format!("k{number:09}").into()
}

fn point(key: Bytes) -> Sample {
    Sample { query: Query::Get, first: key.clone(), last: key, bytes: 10 }
}

fn uniform(_: u64, rng: &mut Rng) -> Sample {
    point(name(rng.range(0..1_000_000)))
}

/// A store that executes its splits at once.
struct Model {
    splitter: LoadSplitter,
    encoding: KeyEncoding,
    regions: Vec<Arc<Region>>,
    has_spare_store: bool,
    rng: Rng,
}

impl Model {
    fn new(limits: LoadLimits) -> Model {
        let splitter = LoadSplitter::new(limits);
        let regions = vec![Arc::default()];
        Model {
            splitter,
            encoding: KeyEncoding::Raw,
            regions,
            has_spare_store: true,
            rng: Rng::new(1),
        }
    }

    /// Serves `rate` requests per second, and returns the new split keys. `request` receives the
    /// number of the request.
    fn run(&mut self, seconds: u64, rate: u64, request: fn(u64, &mut Rng) -> Sample) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for second in 0..seconds {
            let reading = |region: &Arc<Region>| Reading {
                region: region.clone(),
                term: 5,
                traffic: Traffic::default(),
                samples: Vec::new(),
            };
            let mut readings: Vec<_> = self.regions.iter().map(reading).collect();

            for number in second * rate..(second + 1) * rate {
                let sample = request(number, &mut self.rng);
                let at = self.regions.partition_point(|region| region.range.start <= sample.first);
                let reading = &mut readings[at - 1];
                reading.traffic.queries[Query::Get as usize] += 1;
                reading.traffic.bytes_read += sample.bytes;
                if number.checked_rem(self.splitter.stride(reading.region.id)) == Some(0) {
                    reading.samples.push(sample);
                }
            }

            for split in self.splitter.advance(1, readings, self.encoding) {
                if self.has_spare_store || !split.needs_spare_store {
                    self.split(&split.region, &split.key);
                    keys.push(split.key);
                }
            }
        }
        keys
    }

    fn split(&mut self, parent: &Region, key: &Bytes) {
        let at = self.regions.partition_point(|region| region.range.start < key);
        let mut left = parent.clone();
        left.epoch.version += 1;
        let range = KeyRange::new(key.clone(), mem::replace(&mut left.range.end, key.clone()));
        let right = Region { id: RegionId(self.regions.len() as u64), range, ..left.clone() };
        self.regions.splice(at - 1..at, [Arc::new(left), Arc::new(right)]);
    }
}

#[test]
fn uniform_load_splits_in_the_middle_after_ten_hot_seconds() {
    let mut model = Model::new(LIMITS);
    assert!(model.run(9, 101, uniform).is_empty());
    assert!(model.run(1, 100, uniform).is_empty(), "a load at the threshold is not hot");
    assert!(model.run(9, 101, uniform).is_empty(), "the wait should restart");
    let keys = model.run(1, 101, uniform);
    assert!(keys.len() == 1 && (name(400_000)..name(600_000)).contains(&keys[0]), "{keys:?}");
    assert!(model.run(60, 101, uniform).is_empty());
}

#[test]
fn splitting_ends_even_with_the_lowest_threshold() {
    let mut model = Model::new(LoadLimits { requests_per_s: 1, bytes_per_s: 1 });
    let splits = model.run(120, 1000, uniform).len();
    assert!((15..40).contains(&splits), "{splits} splits");
    assert!(model.run(60, 1000, uniform).len() <= 1);
}

#[test]
fn load_that_a_split_cannot_divide_is_not_split() {
    let loads: [fn(u64, &mut Rng) -> Sample; 5] = [
        |_, _| point(name(7)),
        |number, rng| if rng.chance(0.9) { point(name(500_000)) } else { uniform(number, rng) },
        |number, _| point(name(number)),
        |number, _| point(name(1_000_000 - number)),
        |number, rng| Sample { last: name(1_000_000), ..uniform(number, rng) },
    ];
    for (at, load) in loads.into_iter().enumerate() {
        assert_eq!(Model::new(LIMITS).run(60, 200, load), [""; 0], "load {at}");
    }
}

#[test]
fn two_hot_keys_are_separated() {
    let load = |_, rng: &mut Rng| point(name(if rng.chance(0.55) { 1 } else { 2 }));
    assert_eq!(Model::new(LIMITS).run(60, 400, load), [name(2)]);
}

#[test]
fn byte_threshold_divides_the_bytes() {
    // The last fifth of the keys has nearly all of the bytes.
    let load = |number, _: &mut Rng| {
        let bytes = if number % 50 < 40 { 1 } else { 150 << 10 };
        Sample { bytes, ..point(name(number % 50)) }
    };
    let keys = Model::new(LIMITS).run(30, 50, load);
    assert!(keys.len() == 1 && (name(44)..=name(46)).contains(&keys[0]), "{keys:?}");
    assert!(Model::new(LoadLimits { bytes_per_s: 0, ..LIMITS }).run(30, 50, load).is_empty());
    assert!(Model::new(LoadLimits::default()).run(30, 200, uniform).is_empty());
}

#[test]
fn encoded_split_key_has_no_version_and_is_never_raw() {
    let encoded = || Model { encoding: KeyEncoding::Encoded, ..Model::new(LIMITS) };
    fn version(key: u64, rng: &mut Rng) -> Sample {
        point([&key::encode(&name(key))[..], &rng.u64().to_be_bytes()].concat().into())
    }
    assert!(encoded().run(30, 150, |_, rng| version(1, rng)).is_empty());
    let keys = encoded().run(30, 150, |_, rng| version(rng.range(1..=2), rng));
    assert_eq!(keys, [key::encode(&name(2))]);
    assert!(encoded().run(30, 150, uniform).is_empty());
}

/// A transaction on two random keys that are at most `distance` apart.
fn transfer(distance: u64, rng: &mut Rng) -> Sample {
    let group = rng.range(0..1_000_000) / distance * distance;
    let [one, other] = [(); 2].map(|()| group + rng.range(0..distance));
    Sample { query: Query::Prewrite, last: name(one.max(other)), ..point(name(one.min(other))) }
}

#[test]
fn split_does_not_cut_many_transactions() {
    assert!(Model::new(LIMITS).run(3000, 150, |_, rng| transfer(1_000_000, rng)).is_empty());
    assert_eq!(Model::new(LIMITS).run(20, 150, |_, rng| transfer(1000, rng)).len(), 1);
}

#[test]
fn split_needs_a_store_that_can_take_over_work() {
    let splits = |replicas, has_spare_store| {
        let region = Region { peers: vec![Default::default(); replicas], ..Region::default() };
        let mut model =
            Model { regions: vec![region.into()], has_spare_store, ..Model::new(LIMITS) };
        model.run(20, 150, |_, rng| transfer(1, rng)).len()
    };
    assert_eq!([splits(1, false), splits(1, true)], [0, 1]);
    assert_eq!([splits(3, false), splits(3, true)], [0, 1]);
}
