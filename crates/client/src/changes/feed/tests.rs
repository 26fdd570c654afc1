//! Counts the requests of a feed on a mock cluster of empty regions, in virtual time.

mod expiry;

use std::collections::VecDeque;

use types::{
    Peer, RegionId,
    changes::{CheckKind, Page, Position},
};

use super::*;
use crate::request::Route;

const STORES: u64 = 3;

#[derive(Debug, Default, PartialEq)]
struct Cost {
    routes: u64,
    requests: u64,
    polls: u64,
    fresh_polls: u64,
    checks: u64,
}

struct Mock {
    regions: u64,
    declines_waits: bool,
    feed: Feed,
    cache: RegionCache,
    now: Duration,
    inputs: VecDeque<Input>,
    waits: Vec<(StoreId, u64)>,
    /// The transactional keys, which must be in one region.
    keys: expiry::Keys,
}

impl Mock {
    fn new(regions: u64, configure: fn(&mut FeedOptions)) -> Mock {
        let mut options = FeedOptions::new(KeyMode::Raw, vec![KeyRange::all()]);
        configure(&mut options);
        let layout =
            if options.key_mode == KeyMode::Raw { KeyLayout::RawV1 } else { KeyLayout::TxnV1 };
        Mock {
            regions,
            declines_waits: false,
            feed: Feed::new(options, Start::Snapshot, layout, 1).unwrap(),
            cache: RegionCache::new(),
            now: Duration::from_secs(1),
            inputs: VecDeque::new(),
            waits: Vec::new(),
            keys: expiry::Keys::default(),
        }
    }

    /// Runs the feed up to its next checkpoint.
    fn round(&mut self) -> Cost {
        let mut cost = Cost::default();
        let checkpoint = self.feed.checkpoint.max(TimeStamp::compose(1_001, 0));
        while self.feed.checkpoint <= checkpoint {
            let input = self.inputs.pop_front().unwrap_or_else(|| {
                self.now = self.now.max(self.feed.wake_at().unwrap());
                Input::Tick
            });
            let mut outputs = Vec::new();
            self.feed.step(self.now, input, &mut self.cache, &mut outputs);
            for output in outputs {
                let input = self.respond(output, &mut cost);
                self.inputs.extend(input);
            }
        }
        cost
    }

    fn respond(&mut self, output: Output, cost: &mut Cost) -> Option<Input> {
        cost.routes += u64::from(matches!(output, Output::Ask(_) | Output::ScanRoutes(_)));
        Some(match output {
            Output::Timestamp => {
                self.now += Duration::from_millis(1);
                Input::Timestamp(Ok(TimeStamp::compose(self.now.as_millis() as u64, 0)))
            }
            Output::Ask(RouteQuery::Store(store)) => {
                Input::Route(Ok(Route::Store { store, address: "mock".to_owned() }))
            }
            Output::Ask(RouteQuery::RegionOf(key)) => Input::Routes(Ok(self.routes(&key, 1))),
            Output::ScanRoutes(range) => Input::Routes(Ok(self.routes(&range.start, 1024))),
            Output::Send { id, request, .. } => {
                cost.requests += 1;
                cost.polls += request.polls.len() as u64;
                cost.fresh_polls += request.polls.iter().filter(|it| it.is_fresh).count() as u64;
                let outcomes = request.polls.iter().map(|poll| match request.key_mode {
                    KeyMode::Raw => Ok(outcome(&request, poll)),
                    KeyMode::Txn => Ok(self.keys.outcome(&request, poll)),
                });
                Input::Reply(id, Ok(outcomes.collect()))
            }
            Output::Check { id, target, check }
                if check.kind == CheckKind::Wait && self.declines_waits =>
            {
                Input::Checked(target.store, id, Ok(None))
            }
            Output::Check { id, target, check } if check.kind == CheckKind::Wait => {
                self.waits.push((target.store, id));
                return None;
            }
            Output::Check { id, target, check } => {
                cost.checks += 1;
                let changed = if self.keys.has_changed(&check) { vec![0] } else { Vec::new() };
                let checked = Checked { changed, until: check.until_max };
                Input::Checked(target.store, id, Ok(Some(checked)))
            }
            Output::Event(event) => {
                self.keys.on_event(event, self.now);
                return None;
            }
            other => panic!("unexpected output {other:?}"),
        })
    }

    fn routes(&self, start: &[u8], count: usize) -> Vec<(Region, Option<StoreId>)> {
        let bound = |number: u64| match number % self.regions {
            0 => Vec::new(),
            _ => number.to_be_bytes().to_vec(),
        };
        let route = |number: u64| {
            let range = KeyRange::new(bound(number), bound(number + 1));
            let peers = vec![Peer { store_id: StoreId(1 + number % STORES), ..Peer::default() }];
            (Region { id: RegionId(number + 1), range, epoch: Default::default(), peers }, None)
        };
        let first = start.try_into().map_or(0, u64::from_be_bytes);
        (first..self.regions).take(count).map(route).collect()
    }
}

fn outcome(request: &Request, poll: &Poll) -> Outcome {
    if poll.position.is_none() && !request.may_scan {
        return Outcome::NeedsScan;
    }
    let zero = Position::decode(&[0; 48]).unwrap().unwrap();
    Outcome::Page(Page::new(poll.until_max, Position { region_id: poll.context.region_id, ..zero }))
}

fn watch(options: &mut FeedOptions) {
    options.aligned = true;
    options.low_latency = true;
    options.interval = Duration::from_millis(100);
}

#[test]
fn start_loads_routes_in_pages_and_later_rounds_only_check() {
    for (regions, routes_max) in [(600, 4), (10_000, 30)] {
        let mut mock = Mock::new(regions, |_| {});
        let start = mock.round();
        assert!(start.routes <= routes_max && start.requests <= regions / 25, "{start:?}");
        assert_eq!(start.polls, 2 * regions);
        assert_eq!(mock.round(), Cost { checks: STORES, ..Cost::default() });
    }
}

#[test]
fn feed_that_exceeds_the_route_cache_needs_few_route_requests() {
    let mut mock = Mock::new(200_000, |_| {});
    for cost in [mock.round(), mock.round()] {
        assert!(cost.routes < 400, "{cost:?}");
    }
}

#[test]
fn wait_starts_a_round_early_at_any_number_of_regions() {
    for regions in [1, 17, 1_000] {
        let mut mock = Mock::new(regions, watch);
        mock.round();
        let idle_since = mock.now;
        mock.round();
        assert!(mock.now >= idle_since + Duration::from_secs(1));
        assert_eq!(mock.waits.len() as u64, regions.min(STORES));

        let (store, id) = mock.waits[0];
        let changed = Checked { changed: vec![0], ..Checked::default() };
        mock.inputs.push_back(Input::Checked(store, id, Ok(Some(changed))));
        let changed_at = mock.now;
        mock.round();
        assert!(mock.now <= changed_at + Duration::from_millis(25));
    }
}

#[test]
fn stores_that_decline_to_wait_are_checked_at_the_interval() {
    let mut mock = Mock { declines_waits: true, ..Mock::new(100, watch) };
    mock.round();
    let started_at = mock.now;
    assert_eq!(mock.round(), Cost { checks: STORES, ..Cost::default() });
    assert_eq!(mock.now - started_at, Duration::from_millis(100));
}
