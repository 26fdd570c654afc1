//! Random batches, syncs, housekeeping, restarts and power cuts against the model.

use proptest::{prelude::*, test_runner::RngSeed};
use runtime::{Rng, sim::SimFs};

use super::model::{Model, Op, any_len, batch, open, small};

/// What happens to a log.
#[derive(Clone, Copy, Debug)]
enum Event {
    Append {
        seed: u64,
    },
    Sync,
    Maintain {
        budget: u64,
    },
    /// The process ends; what was written stays in the machine.
    Restart,
    /// The machine loses its power.
    PowerCut {
        seed: u64,
    },
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        20 => any::<u64>().prop_map(|seed| Event::Append { seed }),
        12 => Just(Event::Sync),
        12 => (1_u64..3000).prop_map(|budget| Event::Maintain { budget }),
        1 => Just(Event::Restart),
        1 => any::<u64>().prop_map(|seed| Event::PowerCut { seed }),
    ]
}

/// What a log held after each append since the last one that is durable.
struct History {
    durable: Model,
    appended: Vec<Vec<Op>>,
}

impl History {
    fn now(&self) -> Model {
        let mut model = self.durable.clone();
        for ops in &self.appended {
            model.apply(ops);
        }
        model
    }

    /// The first appends have become durable.
    fn settle(&mut self, count: usize) {
        for ops in self.appended.drain(..count) {
            self.durable.apply(&ops);
        }
    }

    /// Takes `found` for what has survived; panics if it can't be.
    fn survive(&mut self, found: &Model) {
        let mut model = self.durable.clone();
        let mut survivors = 0;
        while model != *found {
            let Some(ops) = self.appended.get(survivors) else {
                panic!("no prefix of the appends gives {found:?}");
            };
            model.apply(ops);
            survivors += 1;
        }
        self.settle(survivors);
        self.appended.clear();
    }
}

fn run(events: &[Event]) {
    let mut fs = SimFs::new();
    let (mut log, mut writer) = open(&fs, &small()).unwrap();
    let mut history = History { durable: Model::default(), appended: Vec::new() };
    let mut settled = 0;
    for event in events {
        match *event {
            Event::Append { seed } => {
                let ops = history.now().random_ops(&mut Rng::new(seed), any_len);
                log.append(batch(&ops)).unwrap();
                history.appended.push(ops);
            }
            Event::Sync => {
                writer.sync().unwrap();
            }
            Event::Maintain { budget } => {
                writer.maintain(budget).unwrap();
            }
            Event::Restart | Event::PowerCut { .. } => {
                drop((log, writer));
                if let Event::PowerCut { seed } = *event {
                    fs = fs.crash(&mut Rng::new(seed));
                }
                (log, writer) = open(&fs, &small()).unwrap();
                history.survive(&Model::of(&log).unwrap());
                settled = 0;
                // What a start has found is durable.
                let (after, _writer) = open(&fs.crash(&mut Rng::new(1)), &small()).unwrap();
                assert_eq!(Model::of(&after).unwrap(), history.durable);
            }
        }
        let durable = log.durable().0;
        history.settle((durable - settled) as usize);
        settled = durable;
        assert_eq!(Model::of(&log).unwrap(), history.now());
    }
    // Housekeeping comes to an end, and changes nothing.
    writer.sync().unwrap();
    let mut steps = 0;
    while writer.maintain(1000).unwrap().more {
        steps += 1;
        assert!(steps < 1000, "housekeeping does not end: {:?}", log.statistics());
    }
    assert_eq!(Model::of(&log).unwrap(), history.now());
}

/// The same cases in every run, unless `PROPTEST_RNG_SEED` asks for others.
fn config() -> ProptestConfig {
    let mut config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(0x7a17);
    }
    config
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_log_holds_what_the_model_holds(events in prop::collection::vec(event(), 1..120)) {
        run(&events);
    }
}
