//! A property test that compares the log with the model under random appends, syncs, maintenance,
//! restarts and power loss.

use proptest::prelude::*;
use runtime::{Rng, sim::SimFs};

use super::model::{Model, Op, any_len, batch, open, small};

/// An action to perform on the log.
#[derive(Clone, Copy, Debug)]
enum Event {
    Append {
        seed: u64,
    },
    Sync,
    Maintain {
        budget: u64,
    },
    /// The process restarts. Written data survives even if it was not fsynced.
    Restart,
    /// The machine loses power, which may drop unsynced writes.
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

/// The durable contents of the log, and the appended batches that are not yet known to be durable.
struct History {
    durable: Model,
    appended: Vec<Vec<Op>>,
}

impl History {
    fn current(&self) -> Model {
        let mut model = self.durable.clone();
        for ops in &self.appended {
            model.apply(ops);
        }
        model
    }

    /// Marks the first `count` appended batches as durable.
    fn mark_durable(&mut self, count: usize) {
        for ops in self.appended.drain(..count) {
            self.durable.apply(&ops);
        }
    }

    /// Checks that the recovered contents `found` equal the durable contents plus a prefix of the
    /// appended batches, and makes `found` the new durable contents. Panics on a mismatch.
    fn check_recovered(&mut self, found: &Model) {
        let mut model = self.durable.clone();
        let mut survivors = 0;
        while model != *found {
            let Some(ops) = self.appended.get(survivors) else {
                panic!("recovered contents match no prefix of the appended batches: {found:?}");
            };
            model.apply(ops);
            survivors += 1;
        }
        self.mark_durable(survivors);
        self.appended.clear();
    }
}

fn run(events: &[Event]) {
    let mut fs = SimFs::new();
    let (mut log, mut writer) = open(&fs, &small()).unwrap();
    let mut history = History { durable: Model::default(), appended: Vec::new() };
    let mut durable_count = 0;

    for event in events {
        match *event {
            Event::Append { seed } => {
                let ops = history.current().random_ops(&mut Rng::new(seed), any_len);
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
                history.check_recovered(&Model::from_log(&log).unwrap());
                durable_count = 0;

                // Everything that recovery found must survive another crash.
                let (after, _writer) = open(&fs.crash(&mut Rng::new(1)), &small()).unwrap();
                assert_eq!(Model::from_log(&after).unwrap(), history.durable);
            }
        }

        let durable = log.durable().0;
        history.mark_durable((durable - durable_count) as usize);
        durable_count = durable;
        assert_eq!(Model::from_log(&log).unwrap(), history.current());
    }

    // Maintenance must terminate and must not change the log's contents.
    writer.sync().unwrap();
    let mut steps = 0;
    while writer.maintain(1000).unwrap().more {
        steps += 1;
        assert!(steps < 1000, "maintenance did not terminate: {:?}", log.statistics());
    }
    assert_eq!(Model::from_log(&log).unwrap(), history.current());
}

fn config() -> ProptestConfig {
    ProptestConfig { failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn log_matches_model(events in prop::collection::vec(event(), 1..120)) {
        run(&events);
    }
}
